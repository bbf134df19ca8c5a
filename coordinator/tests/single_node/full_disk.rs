//! Tests a coordinator whose disk or object store runs out of space.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use steading_capabilities::skip;
use steading_coordinator::{Config, ObjectStore};
use steading_model::DigestFunction::Blake3;
use steading_proto::v1::Conclusion::Success;
use steading_proto::v1::GetClusterStatusRequest;
use steading_proto::v1::cluster_client::ClusterClient;
use tonic::Code;

use crate::single_node::ONE_JOB;
use crate::single_node::support::{Agent, Farm, conclusions};

/// Low-disk threshold in bytes of free space. Free space below one eighth of this value is
/// critical.
const LOW_DISK_BYTES: u64 = 24 << 20;

#[tokio::test]
async fn full_disk_rejects_submissions_but_lets_running_jobs_finish() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path()) else { return };
    let farm = Farm::start_with(config(dir.path())).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;

    disk.fill_up_to(LOW_DISK_BYTES / 2);
    let refused = farm.pipelines().submit(farm.request("r2", ONE_JOB)).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("disk is nearly full"), "{refused}");
    agent.complete(lease, farm.put_result(&[])).await.unwrap();
    assert_eq!(conclusions(&farm.run(run).await).1, Success);
    farm.stop().await;

    // Fill the disk completely, so that deleting the ballast file is the only way to free space.
    disk.fill_up_to(0);
    assert!(dir.path().join("ballast").exists());
    let farm = Farm::start_with(config(dir.path())).await;
    assert!(!dir.path().join("ballast").exists());
    assert_eq!(conclusions(&farm.run(run).await).1, Success);
    disk.free();
    farm.submit("r2", ONE_JOB).await;
    farm.stop().await;
}

#[tokio::test]
async fn blob_store_evicts_on_a_small_disk_and_keeps_a_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path()) else { return };
    let farm = Farm::start_with(Config { segment_bytes: 1 << 20, ..config(dir.path()) }).await;
    let put = |byte: u8, bytes: usize| farm.store().put(Blake3, &vec![byte; bytes]);
    farm.store().wait_scanned();
    // Write more data than the disk can hold.
    for byte in 1..=25 {
        put(byte, 4 << 20).unwrap();
    }
    disk.fill_up_to(LOW_DISK_BYTES / 3);
    let refused = put(26, 2 << 20).unwrap_err();
    assert!(format!("{refused:?}").contains("StorageFull"), "{refused:?}");
    put(26, 1 << 10).unwrap();
    farm.stop().await;
}

#[tokio::test]
async fn full_object_store_is_reported_before_any_write() {
    let (dir, objects) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let Some(disk) = SmallDisk::mount(objects.path()) else { return };
    let mut config = config(dir.path());
    let directory = Some(objects.path().join("objects"));
    config.object_store = Some(ObjectStore { directory, ..ObjectStore::default() });
    config.advertise = Some(format!("unix:{}", dir.path().join("socket").display()));
    let farm = Farm::start_with(config).await;
    let cluster = ClusterClient::new(farm.channel());
    let trouble = async || {
        let status = cluster.clone().get_cluster_status(GetClusterStatusRequest {}).await;
        status.unwrap().into_inner().object_store_error
    };
    assert_eq!(trouble().await, "");
    disk.fill_up_to(0);
    assert_eq!(trouble().await, "the object store has only 0 MiB left: free up space");
    disk.free();
    assert_eq!(trouble().await, "");
    // Use a bind remount, which makes only this mount read-only and works while files are open.
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(None::<&str>, objects.path(), None::<&str>, flags, None::<&str>).unwrap();
    assert_eq!(trouble().await, "the object store is mounted read-only");
    farm.stop().await;
}

fn config(dir: &Path) -> Config {
    let mut config = Config::new(dir);
    config.disk_low_bytes = Some(LOW_DISK_BYTES);
    config.ballast_bytes = 12 << 20;
    config
}

/// A small tmpfs mount that a test can fill.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(dir: &'a Path) -> Option<Self> {
        let mounted = mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some("size=96m"));
        match mounted {
            Ok(()) => Some(Self(dir)),
            Err(why) => {
                skip("root", format!("cannot mount a small disk: {why}"));
                None
            }
        }
    }

    /// Writes to a filler file until at most `free` bytes are available.
    fn fill_up_to(&self, free: u64) {
        let mut file =
            File::options().append(true).create(true).open(self.0.join("filler")).unwrap();
        let piece = [7; 64 << 10];
        loop {
            let stat = nix::sys::statvfs::statvfs(self.0).unwrap();
            if stat.blocks_available() * stat.fragment_size() <= free {
                return;
            }
            if file.write(&piece).is_err() {
                return;
            }
        }
    }

    fn free(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}
