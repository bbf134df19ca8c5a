//! Tests how coordinators share blobs, action results and named objects through the object store,
//! including corruption, loss and an unmounted directory.

pub(crate) mod bucket;
mod damage;
mod packs;

use std::fs::File;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use object_store::memory::InMemory;
use steading_model::DigestFunction::{Blake3, Sha256};
use steading_proto::reapi;
use steading_proto::reapi_digest;
use tempfile::TempDir;

use super::*;
use crate::actions::ActionCache;
use crate::entry::ActionEntry;
use crate::front::Front;
use crate::hash::digest_of;
use crate::store::{Store, StoreOptions};
use crate::tree::{Entry, FileEntry, Folder};

#[tokio::test]
async fn what_one_coordinator_took_another_has() {
    for places in both_kinds() {
        let (one, other) = (places.coordinator(), places.coordinator());
        let blobs = [&b"small"[..], &vec![7; 9 << 20], b""];
        let digests = put(&one, &blobs).await;
        assert_eq!(other.missing(Blake3, digests.clone()).await.unwrap(), []);
        for (digest, bytes) in digests.iter().zip(blobs) {
            let _pin = other.bring(Blake3, &[*digest]).await.unwrap();
            let held = other.store().get(Blake3, digest).unwrap();
            assert!(held.is_some_and(|held| held == bytes), "{digest} of {}", places.name);
        }
        // Each digest function has a separate set of blobs.
        let sha = digest_of(Sha256, b"small");
        assert_eq!(other.missing(Sha256, vec![sha]).await.unwrap(), [sha]);
    }
}

#[tokio::test]
async fn what_only_a_store_has_is_not_durable_until_it_is_published() {
    for places in both_kinds() {
        let (one, other) = (places.coordinator(), places.coordinator());
        let small = one.store().put(Blake3, b"streamed").unwrap();
        let large = one.store().put(Blake3, &vec![1; 20 << 20]).unwrap();
        let nowhere = digest_of(Blake3, b"never put");
        assert_eq!(one.missing(Blake3, vec![small, large]).await.unwrap(), [small, large]);
        let left = one.publish(Blake3, vec![small, large, nowhere]).await.unwrap();
        assert_eq!(left, [nowhere]);
        assert_eq!(other.missing(Blake3, vec![small, large]).await.unwrap(), []);
        let _pin = other.bring(Blake3, &[small, large, nowhere]).await.unwrap();
        assert_eq!(other.store().missing(Blake3, &[small, large, nowhere]), [nowhere]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_hangs_is_told_until_it_ends() {
    use object_store::throttle::{ThrottleConfig, ThrottledStore};
    let minute = Duration::from_secs(60);
    let slow = ThrottleConfig { wait_put_per_call: minute, ..ThrottleConfig::default() };
    let origin = Origin::over(Arc::new(ThrottledStore::new(InMemory::new(), slow)), "");
    let write = || origin.put_object(&["a"], Bytes::new());
    assert!(tokio::time::timeout(minute / 2, write()).await.is_err());
    assert_eq!(origin.refusal().as_deref(), Some("writing `a` has stalled"));
    write().await.unwrap();
    assert_eq!(origin.refusal(), None);
}

#[tokio::test(start_paused = true)]
async fn a_read_that_hangs_is_told_until_it_ends() {
    use object_store::throttle::{ThrottleConfig, ThrottledStore};
    let minute = Duration::from_secs(60);
    let slow = ThrottleConfig { wait_get_per_call: minute, ..ThrottleConfig::default() };
    let origin = Origin::over(Arc::new(ThrottledStore::new(InMemory::new(), slow)), "");
    assert!(tokio::time::timeout(minute / 2, origin.object(&["a"])).await.is_err());
    assert_eq!(origin.read_failure().as_deref(), Some("reading `a` has stalled"));
    origin.object(&["a"]).await.unwrap();
    assert_eq!(origin.read_failure(), None);
}

#[tokio::test]
async fn a_sound_object_stays_though_one_read_of_it_went_wrong() {
    let places = Places::directory();
    let one = places.coordinator();
    let digest = put(&one, &[b"right"]).await[0];
    let doubted = one.origin().unwrap().discard(Blake3, &digest).await;
    assert!(matches!(doubted, Err(OriginError::Busy(_))) && places.file(&digest).exists());
}

#[tokio::test]
async fn many_who_want_one_blob_at_once_all_get_it() {
    let places = Places::directory();
    let (one, other) = (places.coordinator(), places.coordinator());
    let digest = put(&one, &[b"wanted"]).await[0];
    let mut wanting = tokio::task::JoinSet::new();
    for _ in 0..40 {
        let other = other.clone();
        wanting.spawn(async move {
            let _pin = other.bring(Blake3, &[digest]).await.unwrap();
            assert!(other.store().contains(Blake3, &digest));
        });
    }
    while let Some(ended) = wanting.join_next().await {
        ended.unwrap();
    }
    // No transfer lock is left behind.
    assert!(other.origin().unwrap().0.moving.is_empty());
}

#[tokio::test]
async fn an_object_that_is_not_what_its_name_says_goes_and_may_come_again() {
    let places = Places::directory();
    let one = places.coordinator();
    let digest = put(&one, &[b"right"]).await[0];
    let file = places.file(&digest);
    for wrong in ["wrong", "longer than it says", ""] {
        std::fs::write(&file, wrong).unwrap();
        let other = places.coordinator();
        let _pin = other.bring(Blake3, &[digest]).await.unwrap();
        assert!(!other.store().contains(Blake3, &digest), "{wrong}");
        assert!(!file.exists(), "{wrong}");
        assert_eq!(other.missing(Blake3, vec![digest]).await.unwrap(), [digest]);
        put(&other, &[b"right"]).await;
        assert_eq!(std::fs::read(&file).unwrap(), b"right");
    }
}

#[tokio::test]
async fn a_result_is_shared_and_goes_when_a_blob_of_it_is_gone() {
    for places in both_kinds() {
        let (one, other) = (places.coordinator(), places.coordinator());
        let action = digest_of(Blake3, b"action");
        let entry = tree_result(&one);
        one.put_action("project", Blake3, &action, entry.clone()).await.unwrap();
        let found = other.action("project", Blake3, &action).await.unwrap();
        assert_eq!(found.as_ref(), Some(&entry), "{}", places.name);
        let found = other.find("project", vec![digest_of(Blake3, b"none"), action]).await.unwrap();
        assert_eq!(found, [(action, entry.clone())]);
        for (scope, function) in [("other", Blake3), ("project", Sha256), ("Pro/ject", Blake3)] {
            assert_eq!(other.action(scope, function, &action).await.unwrap(), None);
        }
        // Delete a blob from the object store, and use a third coordinator that has no local copy.
        let file = digest_of(Blake3, b"deep");
        let third = places.coordinator();
        let origin = third.origin().unwrap();
        origin.remove(&origin.blob_path(Blake3, &file)).await.unwrap();
        assert!(
            third.action("project", Blake3, &action).await.unwrap().is_some(),
            "a hit asks for no blob"
        );
        third.bring(Blake3, &[file]).await.unwrap();
        assert_eq!(third.action("project", Blake3, &action).await.unwrap(), None);
        let fourth = places.coordinator();
        assert_eq!(fourth.action("project", Blake3, &action).await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_blob_that_is_gone_is_put_back_by_whoever_still_has_it() {
    let places = Places::directory();
    let one = places.coordinator();
    let action = digest_of(Blake3, b"action");
    one.put_action("project", Blake3, &action, tree_result(&one)).await.unwrap();
    std::fs::remove_file(places.file(&digest_of(Blake3, b"deep"))).unwrap();
    // Simulate a restart: the in-memory caches are empty, but the local store remains.
    let origin = Some(Origin::directory(places.dir.path()).unwrap());
    let actions = ActionCache::open(one.store()).unwrap();
    let again = Front::new(one.store().clone(), actions, origin);
    again.bring(Blake3, &[digest_of(Blake3, b"another that is gone")]).await.unwrap();
    assert!(again.action("project", Blake3, &action).await.unwrap().is_some());
    assert!(places.file(&digest_of(Blake3, b"deep")).exists());
}

#[tokio::test]
async fn what_a_directory_lacks_since_it_was_restored_is_put_there_again() {
    let places = Places::directory();
    let (one, two) = (places.coordinator(), places.coordinator());
    let blob = put(&one, &[b"today's"]).await;
    assert_eq!(two.missing(Blake3, blob.clone()).await.unwrap(), []);
    assert_eq!(one.missing(Blake3, blob.clone()).await.unwrap(), []);
    // Simulate restoring yesterday's backup: the new blob is gone, and the epoch marker is a day
    // old.
    std::fs::remove_file(places.file(&blob[0])).unwrap();
    let since = File::options().write(true).open(places.dir.path().join("known/since")).unwrap();
    since.set_modified(SystemTime::now() - Duration::from_secs(86_400)).unwrap();
    for front in [&one, &two] {
        assert_eq!(front.missing(Blake3, blob.clone()).await.unwrap(), blob);
    }
    put(&two, &[b"today's"]).await;
    assert_eq!(one.missing(Blake3, blob.clone()).await.unwrap(), []);

    // When one coordinator finds a blob corrupt, all coordinators report the blob as missing.
    std::fs::write(places.file(&blob[0]), b"tod@y's").unwrap();
    let three = places.coordinator();
    three.bring(Blake3, &blob).await.unwrap();
    for front in [&one, &two, &three] {
        assert_eq!(front.missing(Blake3, blob.clone()).await.unwrap(), blob);
    }
}

#[tokio::test]
async fn a_result_that_names_what_is_nowhere_is_refused() {
    let places = Places::directory();
    let one = places.coordinator();
    let lost = digest_of(Blake3, b"lost");
    let result = reapi::ActionResult { stdout_digest: Some(reapi_digest(&lost)), ..<_>::default() };
    let entry = ActionEntry { result, written_ms: 1, ..ActionEntry::default() };
    let refused = one.put_action("project", Blake3, &lost, entry).await;
    assert!(matches!(refused, Err(crate::ActionCacheError::Incomplete(named)) if named == [lost]));
}

#[tokio::test]
async fn what_a_store_knew_while_it_was_the_origin_goes_along_to_one() {
    for places in both_kinds() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(dir.path(), options).unwrap();
        let actions = ActionCache::open(&store).unwrap();
        let alone = Front::new(store.clone(), actions.clone(), None);
        let [action, broken] = [b"action", b"broken"].map(|name| digest_of(Blake3, name));
        let entry = ActionEntry { writer: "agent/a".to_owned(), ..tree_result(&alone) };
        alone.put_action("project", Blake3, &action, entry.clone()).await.unwrap();
        // Add a result whose blob is lost, and a stray file that is not an entry.
        let (lost, held) = (digest_of(Blake3, b"lost"), b"lost");
        store.put(Blake3, held).unwrap();
        let result =
            reapi::ActionResult { stdout_digest: Some(reapi_digest(&lost)), ..<_>::default() };
        let gone = ActionEntry { result, ..entry.clone() };
        alone.put_action("project", Blake3, &broken, gone).await.unwrap();
        let hex = lost.hash_hex();
        let file = format!("blobs/blake3/{}/{hex}-4", &hex[..2]);
        std::fs::remove_file(dir.path().join(file)).unwrap();
        std::fs::write(dir.path().join("actions/junk"), "").unwrap();
        drop((alone, actions, store));

        let store = Store::open(dir.path(), options).unwrap();
        let actions = ActionCache::open(&store).unwrap();
        let origin = places.coordinator().origin().unwrap().clone();
        let shared = Front::new(store, actions, Some(origin));
        assert_eq!(shared.publish_all().await.unwrap().1, 1);
        let other = places.coordinator();
        let found = other.action("project", Blake3, &action).await.unwrap();
        assert_eq!(found.as_ref(), Some(&entry), "{}", places.name);
        assert_eq!(other.action("project", Blake3, &broken).await.unwrap(), None);
    }
}

#[tokio::test]
async fn objects_of_other_kinds_are_put_read_and_removed_by_folder() {
    for places in both_kinds() {
        let origin = places.coordinator().origin().unwrap().clone();
        for (folder, name) in [("1", "a"), ("1", "b"), ("12", "a")] {
            origin.put_object(&["logs", folder, name], name.into()).await.unwrap();
        }
        let again = places.coordinator().origin().unwrap().clone();
        let read = async |folder, name| again.object(&["logs", folder, name]).await.unwrap();
        assert_eq!(read("1", "b").await.as_deref(), Some(&b"b"[..]), "{}", places.name);
        again.remove_objects(["logs", "1"]).await.unwrap();
        again.remove_objects(["logs", "1"]).await.unwrap();
        assert_eq!((read("1", "a").await, read("1", "b").await), (None, None));
        // Removing the directory `1` must not affect the directory `12`.
        assert!(read("12", "a").await.is_some(), "{}", places.name);
        again.adopt("a1b2").await.unwrap();
        assert!(origin.is_adopted("a1b2").await.unwrap());
        assert!(!origin.is_adopted("a1").await.unwrap());
    }
}

#[tokio::test]
async fn an_object_takes_its_folders_along_and_none_that_another_comes_into() {
    let places = Places::directory();
    let origin = places.coordinator().origin().unwrap().clone();
    let mut comings = tokio::task::JoinSet::new();
    for number in 0..8 {
        let origin = origin.clone();
        comings.spawn(async move {
            let name = ["caches", "p", "a", "b", &number.to_string()];
            for _ in 0..20 {
                assert!(origin.create_object(&name, "x".into()).await.unwrap());
                origin.remove_object(&name).await.unwrap();
            }
        });
    }
    while let Some(ended) = comings.join_next().await {
        ended.unwrap();
    }
    let left = std::fs::read_dir(places.dir.path().join("caches")).unwrap();
    assert_eq!(left.count(), 0);
}

#[tokio::test]
async fn only_the_groups_own_origin_knows_it() {
    let (one, other) = (Places::directory(), Places::directory());
    let origin = Origin::directory(one.dir.path()).unwrap();
    origin.adopt("a1b2").await.unwrap();
    origin.adopt("a1b2").await.unwrap();
    assert!(Origin::directory(one.dir.path()).unwrap().is_adopted("a1b2").await.unwrap());
    origin.leave_sign("new").await.unwrap();
    let same = Origin::directory(one.dir.path()).unwrap();
    assert!(same.is_seen_by("new").await.unwrap());
    assert!(!Origin::directory(other.dir.path()).unwrap().is_seen_by("new").await.unwrap());
    same.remove_sign("new").await.unwrap();
    same.remove_sign("new").await.unwrap();
    assert!(!origin.is_seen_by("new").await.unwrap());
    assert!(!origin.is_adopted("c3d4").await.unwrap());
    assert!(!Origin::directory(other.dir.path()).unwrap().is_adopted("a1b2").await.unwrap());
}

#[tokio::test]
async fn a_directory_that_is_not_mounted_any_more_is_away_and_not_empty() {
    let places = Places::directory();
    let front = places.coordinator();
    let origin = front.origin().unwrap();
    origin.adopt("a1b2").await.unwrap();
    let digests = put(&front, &[b"kept"]).await;

    let (dir, aside) = (places.dir.path(), tempfile::tempdir().unwrap());
    std::fs::rename(dir, aside.path().join("unmounted")).unwrap();
    std::fs::create_dir(dir).unwrap();
    let away = |error: OriginError| error.to_string().contains("still mounted");
    let name: &[&str] = &["logs", "run-1", "index"];
    assert!(away(origin.object(name).await.unwrap_err()));
    assert!(away(origin.put_object(name, Bytes::from_static(b"lost")).await.unwrap_err()));
    let new = Origin::directory(dir).unwrap();
    assert!(!new.is_adopted("a1b2").await.unwrap(), "an origin that was never here");
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(aside.path().join("unmounted"), dir).unwrap();
    assert_eq!(origin.object(name).await.unwrap(), None);
    assert!(places.file(&digests[0]).exists());
}

#[test]
fn other_users_do_not_look_into_a_directory_that_was_made_here() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("farm").join("origin");
    let mode = || std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    Origin::directory(&path).unwrap();
    assert_eq!(mode() & 0o027, 0);
    // An existing directory keeps its permissions.
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o775)).unwrap();
    Origin::directory(&path).unwrap();
    assert_eq!(mode(), 0o775);
}

#[test]
fn a_tree_that_cannot_be_read_now_is_not_taken_for_one_that_names_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    let store = Store::open(dir.path(), options).unwrap();
    let front = Front::new(store.clone(), ActionCache::open(&store).unwrap(), None);
    let result = tree_result(&front).result;
    let root = result.output_directories[0].root_directory_digest.as_ref();
    let root = crate::tree::wire_digest(root).unwrap();
    // Two directories and one file.
    assert_eq!(front.tree_blobs(Blake3, &root).unwrap().len(), 3);
    // Replace the blob with a symbolic link. Opening it then fails with an I/O error instead of
    // reporting a missing blob.
    let hex = root.hash_hex();
    let file = dir.path().join(format!("blobs/blake3/{}/{hex}-{}", &hex[..2], root.size));
    let aside = dir.path().join("aside");
    std::fs::rename(&file, &aside).unwrap();
    std::os::unix::fs::symlink(&aside, &file).unwrap();
    let failed = front.tree_blobs(Blake3, &root);
    assert!(matches!(failed, Err(crate::tree::TreeError::Store(_))), "{failed:?}");
    std::fs::rename(&aside, &file).unwrap();
    let others = [root, store.put(Blake3, b"deep").unwrap()];
    let blobs = front.tree_blobs(Blake3, &root).unwrap();
    let inner = blobs.into_iter().find(|it| !others.contains(it)).unwrap();
    store.discard(Blake3, &inner, &store.open_blob(Blake3, &inner).unwrap().unwrap());
    assert_eq!(front.tree_blobs(Blake3, &root).unwrap(), [root, inner], "what is lost is named");
    // A missing root and a malformed root each yield only the root itself.
    std::fs::remove_file(&file).unwrap();
    assert_eq!(front.tree_blobs(Blake3, &root).unwrap(), [root]);
    let none = store.put(Blake3, b"no tree").unwrap();
    assert_eq!(front.tree_blobs(Blake3, &none).unwrap(), [none]);
}

#[test]
fn a_scope_is_a_part_of_a_path_whatever_it_holds() {
    for (scope, plain) in
        [("project-1", true), ("", false), ("../up", false), ("a/b", false), ("Caps", false)]
    {
        let part = scope_part(scope);
        assert_eq!(part == scope, plain, "{scope}");
        assert!(!part.is_empty() && !part.contains(['/', '.']), "{part}");
    }
}

#[test]
fn a_bucket_is_told_only_the_variables_of_clouds() {
    use std::os::unix::ffi::OsStringExt as _;

    let names = ["TOKEN", "AWS_REGION", "ENDPOINT", "BASE_URL", "GOOGLE_BASE_URL"];
    let all = names.into_iter().map(|name| (name.into(), "x".into()));
    let no_text = ("AWS_TOKEN".into(), OsString::from_vec(vec![0xff]));
    let told: Vec<_> = of_clouds(all.chain([no_text])).map(|(name, _)| name).collect();
    assert_eq!(told, ["AWS_REGION", "GOOGLE_BASE_URL"]);
}

/// An object store backend, with a temporary directory for the coordinators' local stores.
struct Places {
    name: &'static str,
    dir: TempDir,
    objects: Option<Arc<InMemory>>,
    /// The URL of a real bucket, and a prefix that is unique to this test.
    bucket: Option<(String, String)>,
}

/// A directory, a bucket in memory, and the real bucket in `STEADING_TEST_BUCKET`. The credentials
/// for the real bucket come from the environment.
fn both_kinds() -> Vec<Places> {
    let objects = Some(Arc::new(InMemory::new()));
    let mut places =
        vec![Places::directory(), Places { name: "memory", objects, ..Places::directory() }];
    if let Some(url) = steading_capabilities::tool("STEADING_TEST_BUCKET", "s3") {
        let url = url.display().to_string();
        let directory = Places::directory();
        let prefix = directory.dir.path().file_name().unwrap().to_string_lossy().into_owned();
        places.push(Places { name: "bucket", bucket: Some((url, prefix)), ..directory });
    }
    places
}

impl Places {
    fn directory() -> Self {
        Self { name: "directory", dir: tempfile::tempdir().unwrap(), objects: None, bucket: None }
    }

    /// Returns the tiered store of a newly started coordinator with an empty disk.
    fn coordinator(&self) -> Front {
        let origin = match (&self.objects, &self.bucket) {
            (Some(objects), _) => Origin::over(Arc::clone(objects) as _, "farm"),
            (None, Some((url, prefix))) => Origin::bucket(url, prefix).unwrap(),
            (None, None) => Origin::directory(self.dir.path()).unwrap(),
        };
        let dir = tempfile::tempdir_in(self.dir.path()).unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(&dir.keep(), options).unwrap();
        let actions = ActionCache::open(&store).unwrap();
        Front::new(store, actions, Some(origin))
    }

    /// Returns the path of a blob's file in a directory store.
    fn file(&self, digest: &Digest) -> PathBuf {
        let hex = digest.hash_hex();
        let name = format!("{hex}-{}", digest.size);
        self.dir.path().join("cas/blake3").join(&hex[..2]).join(name)
    }
}

async fn put(front: &Front, blobs: &[&[u8]]) -> Vec<Digest> {
    let hashed: Vec<(Digest, Bytes)> = blobs
        .iter()
        .map(|bytes| (digest_of(Blake3, bytes), Bytes::copy_from_slice(bytes)))
        .collect();
    let digests = hashed.iter().map(|(digest, _)| *digest).collect();
    front.put_hashed(Blake3, hashed).await.unwrap();
    digests
}

/// Builds a result with one file in nested directories. Its blobs exist only in the local store.
fn tree_result(front: &Front) -> ActionEntry {
    let digest = front.store().put(Blake3, b"deep").unwrap();
    let file = Entry::File(FileEntry { digest, executable: false, mode: None });
    let inner = Folder { entries: [("file".to_owned(), file)].into(), mode: None };
    let outer = Folder { entries: [("inner".to_owned(), Entry::Folder(inner))].into(), mode: None };
    let root = crate::tree::save(front.store(), &outer).unwrap().root;
    let directory = reapi::OutputDirectory {
        path: "out".to_owned(),
        root_directory_digest: Some(reapi_digest(&root)),
        ..<_>::default()
    };
    let result = reapi::ActionResult { output_directories: vec![directory], ..<_>::default() };
    ActionEntry { result, written_ms: 1, ..ActionEntry::default() }
}
