//! How full the coordinator's disk is, and what follows.
//!
//! A leader on a full disk keeps its lead and takes nothing, which stops the whole group.
//! So one that runs low hands its lead away and refuses submissions, and one that is about
//! to fail stops by itself, cleanly, before a write does it. A file that holds nothing is
//! kept meanwhile: when it is removed, a stopped coordinator can start and compact its log.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;
use steading_proto::v1;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::blocking::blocking;
use crate::replica::{Bar, Replica};

/// Low: less than this part of the disk is free, in hundredths.
const LOW_PERCENT: u64 = 10;
/// Above this the part does not matter, bytes: on a large disk a tenth is plenty.
const LOW_BYTES_MAX: u64 = 4 << 30;
/// Critical: less than this part is free, in hundredths.
const CRITICAL_PERCENT: u64 = 2;
/// As for low, bytes.
const CRITICAL_BYTES_MAX: u64 = 512 << 20;
/// What is critical where low is configured, as a part of it.
const CRITICAL_OF_LOW: u64 = 8;
/// What has to be free besides, before a disk that was low is so no more: a part of low.
/// Else leadership would come and go with every blob.
const RECOVERED_OF_LOW: u64 = 4;
/// Where the store's bound is more than fits until the disk is low: the part of that which blobs get, in hundredths.
const STORE_PERCENT: u64 = 75;
/// The share of the space above the low mark that live logs may take, in percent. With
/// [`STORE_PERCENT`], it leaves space for the Raft log and the state.
const LOGS_PERCENT: u64 = 15;
/// So many more files must fit.
const FILES_MIN: u64 = 100;
/// How often the task looks.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a coordinator that starts on a critical disk may try to compact.
const GRACE: Duration = Duration::from_secs(90);

const BALLAST: &str = "ballast";

/// How much room there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    /// Every write may be the one that fails.
    Critical,
    /// There may be room, but no file can be made.
    Unwritable,
    Low,
    Enough,
}

/// Below which numbers of free bytes there is how much room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marks {
    low: u64,
    critical: u64,
}

impl Marks {
    /// For a disk of so many bytes. `low`: what the configuration says, if it does.
    pub(crate) fn of(total: u64, low: Option<u64>) -> Self {
        let part = |percent: u64| total / 100 * percent;
        match low {
            Some(low) => Self { low, critical: low / CRITICAL_OF_LOW },
            None => Self {
                low: part(LOW_PERCENT).min(LOW_BYTES_MAX),
                critical: part(CRITICAL_PERCENT).min(CRITICAL_BYTES_MAX),
            },
        }
    }

    /// The free bytes above which a disk that was low has enough space again.
    const fn recovered(self) -> u64 {
        self.low.saturating_add(self.low / RECOVERED_OF_LOW)
    }

    /// How much room there is now, which was `before`.
    pub(crate) fn room(self, before: Room, free: u64) -> Room {
        if free < self.critical {
            Room::Critical
        } else if free < self.low || (before != Room::Enough && free < self.recovered()) {
            Room::Low
        } else {
            Room::Enough
        }
    }
}

/// The disk of a data directory.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    dir: PathBuf,
    /// Bytes; zero: nobody looks.
    low: Option<u64>,
    ballast_bytes: u64,
    /// Why no file could be made when that was last tried.
    fault: Arc<Mutex<Option<String>>>,
}

impl Disk {
    /// `low` in bytes: zero is never low, none is a part of the disk.
    pub(crate) fn new(dir: &Path, low: Option<u64>, ballast_bytes: u64) -> Self {
        Self { dir: dir.to_owned(), low, ballast_bytes, fault: Arc::default() }
    }

    /// A disk that always has enough space.
    #[cfg(test)]
    pub(crate) fn unwatched() -> Self {
        Self::new(Path::new(""), Some(0), 0)
    }

    /// How much room there is, and the free bytes. A disk that cannot be asked has enough.
    fn look(&self, before: Room) -> (Room, u64) {
        match self.look_without(0, before) {
            (Room::Enough | Room::Low, free) if self.fault.lock().is_some() => {
                (Room::Unwritable, free)
            }
            looked => looked,
        }
    }

    /// Tries to make files where all but the log lies: a write to that which fails ends the coordinator. Blocks.
    fn try_writing(&self) {
        let fault = ["cas/tmp", "logs"].map(|it| self.dir.join(it)).iter().find_map(|dir| {
            let error = steading_base::check_writable(dir).err();
            // Whoever can connect could bring that about.
            let error = error.filter(|it| it.raw_os_error() != Some(nix::libc::EMFILE))?;
            Some(format!("the coordinator cannot write to `{}`: {error}", dir.display()))
        });
        // Some file systems count none.
        let is_short =
            statvfs(&self.dir).is_ok_and(|it| it.files() > 0 && it.files_available() < FILES_MIN);
        let short = || {
            is_short.then(|| {
                format!("the file system of `{}` is running out of inodes", self.dir.display())
            })
        };
        *self.fault.lock() = fault.or_else(short);
    }

    /// The same as if so many bytes more were taken.
    fn look_without(&self, taken: u64, before: Room) -> (Room, u64) {
        if self.low == Some(0) {
            return (Room::Enough, u64::MAX);
        }
        match statvfs(&self.dir) {
            Ok(stat) => {
                let unit = stat.fragment_size();
                let free = (stat.blocks_available() * unit).saturating_sub(taken);
                let marks = Marks::of(stat.blocks() * unit, self.low);
                (marks.room(before, free), free)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot determine free disk space");
                (Room::Enough, u64::MAX)
            }
        }
    }

    /// Its size, and its marks; none where nobody looks.
    fn marks(&self) -> Option<(u64, Marks)> {
        let stat = statvfs(&self.dir).ok().filter(|it| self.low != Some(0) && it.blocks() > 0)?;
        let total = stat.blocks() * stat.fragment_size();
        Some((total, Marks::of(total, self.low)))
    }

    /// What blobs leave free, bytes: no upload is to stop the coordinator.
    pub(crate) fn left_by_blobs(&self) -> u64 {
        self.marks().map_or(0, |(_, it)| it.critical.saturating_add(it.critical / 2))
    }

    /// The store's bound, bytes. One that the disk cannot hold would never be reached, so that nothing would go.
    pub(crate) fn bound_of_store(&self, configured: u64) -> u64 {
        // At least a tenth, where the mark is beyond all reason.
        let room = self.marks().map(|(total, it)| total.saturating_sub(it.low).max(total / 10));
        let Some(room) = room.filter(|room| configured > *room) else { return configured };
        let bytes = room / 100 * STORE_PERCENT;
        tracing::info!(
            store_bytes_max = configured,
            bytes,
            "the disk is too small for `store_bytes_max`, using a lower limit"
        );
        bytes
    }

    /// Lowers `bytes_max` to the share of this disk that live logs may take.
    pub(crate) fn bound_of_logs(&self, bytes_max: u64) -> u64 {
        let share = |(total, it): (u64, Marks)| total.saturating_sub(it.low) / 100 * LOGS_PERCENT;
        self.marks().map_or(bytes_max, share).min(bytes_max)
    }

    /// How many bytes can be written now without making the disk low or keeping it low. Blocks.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let spare =
            |(_, it): (u64, Marks)| self.look(Room::Enough).1.saturating_sub(it.recovered());
        self.marks().map_or(u64::MAX, spare)
    }

    /// What is wrong with another folder's disk, whose room is judged by the same marks. Blocks.
    pub(crate) fn trouble_of(&self, dir: &Path) -> Option<String> {
        if statvfs(dir).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY)) {
            return Some("is mounted read-only".to_owned());
        }
        let (room, free) = Self::new(dir, self.low, 0).look(Room::Enough);
        (room == Room::Critical).then(|| format!("has only {} MiB left: free up space", free >> 20))
    }

    /// What others are told of it; nothing where nobody looks.
    pub(crate) fn told(&self) -> Option<v1::Disk> {
        let (room, free_bytes) = self.look(Room::Enough);
        let room = match room {
            Room::Enough => v1::disk::Room::Enough,
            Room::Low => v1::disk::Room::Low,
            Room::Unwritable => v1::disk::Room::Unwritable,
            Room::Critical => v1::disk::Room::Critical,
        };
        (self.low != Some(0)).then(|| v1::Disk { free_bytes, room: room.into() })
    }

    /// Before a submission is taken.
    ///
    /// # Errors
    ///
    /// RESOURCE_EXHAUSTED where room is low, with what to do.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match self.look(Room::Enough) {
            (Room::Enough, _) => Ok(()),
            (Room::Unwritable, _) => {
                Err(Status::resource_exhausted(self.fault.lock().clone().unwrap_or_default()))
            }
            (Room::Low | Room::Critical, free) => Err(Status::resource_exhausted(format!(
                "the coordinator's disk is nearly full ({free} bytes free): free up space in \
                 `{}`, or lower `store_bytes_max` and `finished_runs_kept` in the --config file \
                 and restart the coordinator",
                self.dir.display()
            ))),
        }
    }

    /// Before anything is opened: gives up the ballast where the disk is too full to start,
    /// and takes it where there is room. Blocks.
    pub(crate) fn make_room_to_start(&self) {
        let path = self.dir.join(BALLAST);
        let room = self.look(Room::Enough).0;
        if room == Room::Enough {
            self.keep_ballast();
        }
        if room == Room::Critical && path.exists() {
            tracing::error!(path = %path.display(), "the disk is full, deleting the ballast \
                 file to free space");
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::error!(%error, "cannot delete the ballast file");
            }
        }
    }

    /// Takes room where that leaves enough. Blocks.
    fn keep_ballast(&self) {
        let path = self.dir.join(BALLAST);
        if self.ballast_bytes == 0 || path.exists() {
            return;
        }
        // As much as a disk that was low needs, or giving it up and taking it would alternate.
        if self.look_without(self.ballast_bytes, Room::Low).0 != Room::Enough {
            return;
        }
        let made = File::create(&path).and_then(|file| {
            let size = i64::try_from(self.ballast_bytes).unwrap_or(i64::MAX);
            posix_fallocate(&file, 0, size)?;
            file.sync_all()
        });
        if let Err(error) = made {
            tracing::warn!(%error, "cannot create the ballast file");
            // What there is of it helps nobody.
            let _ = std::fs::remove_file(&path);
        }
    }

    /// Looks until `stop`. Ends by itself where the next write may fail.
    pub(crate) async fn run(self, replica: Replica, stop: CancellationToken) -> anyhow::Result<()> {
        let started = tokio::time::Instant::now();
        let mut ticks = tokio::time::interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut room, first) = (Room::Enough, Arc::new(OnceLock::new()));
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let (disk, first) = (self.clone(), Arc::clone(&first));
            let looked = blocking(move || {
                if disk.low != Some(0) {
                    disk.try_writing();
                }
                let (now, free) = disk.look(room);
                if now == Room::Enough {
                    disk.keep_ballast();
                }
                (now, free, is_gone(&disk.dir, &first))
            });
            let (now, free, is_gone) = looked.await.context("cannot check the disk")?;
            if is_gone {
                let cure = match replica.membership().is_single(replica.id()) {
                    true => "or the next start will create an empty farm",
                    false => {
                        "or start the coordinator with an empty directory so that it joins the \
                         cluster again"
                    }
                };
                let dir = self.dir.display();
                anyhow::bail!(
                    "the data directory `{dir}` was removed or replaced while in use: restore \
                     it, {cure}"
                );
            }
            if now != room {
                let dir = self.dir.display();
                match now {
                    Room::Enough => tracing::info!(free, "the disk has enough free space again"),
                    Room::Unwritable => {
                        tracing::error!(why = *self.fault.lock(), "the disk is not writable")
                    }
                    Room::Low => {
                        tracing::error!(free, %dir, "the disk is nearly full: free up space")
                    }
                    Room::Critical => {
                        tracing::error!(free, %dir, "the disk is full: free up space")
                    }
                }
                room = now;
            }
            // Said again each time: it may have been lost. Who is alone has nobody to lead.
            let alone = replica.membership().is_single(replica.id());
            replica.bar(Bar::Disk, room != Room::Enough && !alone);
            if room == Room::Critical && started.elapsed() > GRACE {
                anyhow::bail!(
                    "the disk of `{}` has only {free} bytes left, so the coordinator is \
                     stopping before a write fails: free up space and restart it",
                    self.dir.display()
                );
            }
        }
        Ok(())
    }
}

/// Files that are open go on, so that it would seem well. `first`: the folder that was there at the first look. Blocks.
fn is_gone(dir: &Path, first: &OnceLock<Option<File>>) -> bool {
    match first.get_or_init(|| File::open(dir).ok()) {
        Some(first) => steading_base::is_replaced(first, dir),
        None => matches!(dir.try_exists(), Ok(false)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    #[test]
    fn room_is_a_part_of_the_disk_or_a_number_of_bytes() {
        use Room::{Critical, Enough, Low};
        // (disk, configured, before, free) -> room
        for (total, low, before, free, want) in [
            (10 * GB, None, Enough, 2 * GB, Enough),
            (10 * GB, None, Enough, GB - GB / 10, Low),
            (10 * GB, None, Enough, GB / 10, Critical),
            // A tenth of a large disk is plenty.
            (1_000 * GB, None, Enough, 5 * GB, Enough),
            (1_000 * GB, None, Enough, 3 * GB, Low),
            (1_000 * GB, None, Enough, GB / 4, Critical),
            // Not back and forth with every blob.
            (10 * GB, None, Low, GB + GB / 10, Low),
            (10 * GB, None, Critical, GB + GB / 10, Low),
            (10 * GB, None, Low, GB + GB / 2, Enough),
            (10 * GB, Some(800), Enough, 801, Enough),
            (10 * GB, Some(800), Enough, 799, Low),
            (10 * GB, Some(800), Low, 99, Critical),
            (0, None, Enough, 0, Enough),
        ] {
            let room = Marks::of(total, low).room(before, free);
            assert_eq!(room, want, "{free} of {total} ({low:?}), was {before:?}");
        }
    }

    #[test]
    fn the_ballast_is_given_up_only_where_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let ballast = dir.path().join(BALLAST);
        let disk = |low| Disk::new(dir.path(), low, 1 << 20);
        disk(Some(0)).keep_ballast();
        assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20);
        disk(Some(0)).make_room_to_start();
        assert!(ballast.exists());
        // No disk is as large as this.
        disk(Some(u64::MAX)).make_room_to_start();
        assert!(!ballast.exists());
        let refused = disk(Some(u64::MAX)).check().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert!(refused.message().contains("free up space in"), "{refused}");
    }
}
