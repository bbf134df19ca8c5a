//! Tests the local store: writes, restarts, corruption, pins, eviction and cache namespaces.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use tempfile::TempDir;

use super::*;

mod corruption;
mod disk_space;

const BLAKE3: DigestFunction = DigestFunction::Blake3;

/// The disk usage that the store accounts for a small blob, in bytes.
const FILE: u64 = 16 << 10;

#[test]
fn what_is_put_can_be_got_under_either_function() {
    let (_dir, store) = store(u64::MAX);
    for function in [BLAKE3, DigestFunction::Sha256] {
        let digest = store.put(function, b"hello").unwrap();
        assert_eq!(digest.size, 5);
        assert_eq!(store.get(function, &digest).unwrap().as_deref(), Some(&b"hello"[..]));
    }
    let sha = store.put(DigestFunction::Sha256, b"hello").unwrap();
    assert_eq!(sha.hash_hex(), "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824");
    assert!(!store.contains(BLAKE3, &sha));
}

#[test]
fn the_empty_blob_is_always_there() {
    let (_dir, store) = store(0);
    store.wait_scanned();
    store.put(BLAKE3, b"too much").unwrap();
    let empty = crate::hash::digest_of(BLAKE3, b"");
    assert_eq!(store.get(BLAKE3, &empty).unwrap().as_deref(), Some(&b""[..]));
    assert_eq!(store.missing(BLAKE3, &[empty]), []);
}

#[test]
fn digest_with_wrong_size_is_missing_and_leaves_the_blob_intact() {
    let (_dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"hello").unwrap();
    let other = Digest { size: 6, ..digest };
    assert!(!store.contains(BLAKE3, &other));
    assert!(store.get(BLAKE3, &other).unwrap().is_none());
    assert!(store.contains(BLAKE3, &digest));
}

#[test]
fn missing_blobs_are_named_once_and_in_order() {
    let (_dir, store) = store(u64::MAX);
    let held = store.put(BLAKE3, b"held").unwrap();
    let (a, b) = (Digest { hash: [1; 32], size: 1 }, Digest { hash: [2; 32], size: 2 });
    assert_eq!(store.missing(BLAKE3, &[b, held, a, b]), [b, a]);
}

#[test]
fn a_store_that_was_closed_has_everything_when_it_opens_again() {
    let dir = TempDir::new().unwrap();
    let digests = {
        let store = Store::open(dir.path(), OPTIONS).unwrap();
        let blobs: Vec<Vec<u8>> = (0..100_u8).map(|n| vec![n; 10]).collect();
        store.put_many(BLAKE3, blobs.iter().map(Vec::as_slice)).unwrap()
    };
    let store = Store::open(dir.path(), OPTIONS).unwrap();
    assert_eq!(store.missing(BLAKE3, &digests), []);
    store.wait_scanned();
    assert_eq!(store.missing(BLAKE3, &digests), []);
    // The count includes the empty blob of each digest function.
    assert_eq!((store.len(), store.bytes()), (102, 100 * FILE));
}

#[test]
fn leftover_temp_files_are_removed_on_open() {
    let (dir, store) = store(u64::MAX);
    let mut writer = store.writer(BLAKE3, None).unwrap();
    writer.push(b"half a blo").unwrap();
    // Simulate a process that dies here without running destructors.
    std::mem::forget(writer);
    let tmp = dir.path().join("tmp");
    assert_eq!(fs::read_dir(&tmp).unwrap().count(), 1);
    let _again = Store::open(dir.path(), OPTIONS).unwrap();
    assert_eq!(fs::read_dir(&tmp).unwrap().count(), 0);
}

#[test]
fn writer_accepts_only_the_expected_content() {
    let (dir, store) = store(u64::MAX);
    let expected = crate::hash::digest_of(BLAKE3, b"hello");

    let mut writer = store.writer(BLAKE3, Some(expected)).unwrap();
    writer.push(b"hel").unwrap();
    writer.push(b"lo").unwrap();
    assert!(matches!(writer.push(b"!"), Err(StoreError::TooLong { size: 5 })));
    assert_eq!(writer.commit().unwrap(), expected);

    let other = crate::hash::digest_of(BLAKE3, b"other");
    let mut writer = store.writer(BLAKE3, Some(other)).unwrap();
    writer.push(b"never").unwrap();
    assert!(matches!(writer.commit(), Err(StoreError::Mismatch { .. })));
    assert!(!store.contains(BLAKE3, &other));
    assert_eq!(fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
}

#[test]
fn a_corrupt_blob_is_removed_and_counts_as_missing() {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"hello").unwrap();
    overwrite(&file_of(&dir, &digest), b"hellO");
    assert!(store.get(BLAKE3, &digest).unwrap().is_none());
    assert!(!store.contains(BLAKE3, &digest));
    store.put(BLAKE3, b"hello").unwrap();
    assert_eq!(store.get(BLAKE3, &digest).unwrap().as_deref(), Some(&b"hello"[..]));
}

#[test]
fn a_blob_that_a_power_cut_shortened_is_missing_after_a_restart() {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"hello").unwrap();
    drop(store);
    overwrite(&file_of(&dir, &digest), b"");
    let store = Store::open(dir.path(), OPTIONS).unwrap();
    store.wait_scanned();
    assert!(!store.contains(BLAKE3, &digest));
    assert!(store.open_blob(BLAKE3, &digest).unwrap().is_none());
}

#[test]
fn a_blob_that_somebody_deleted_is_missing() {
    let (dir, store) = store(u64::MAX);
    store.wait_scanned();
    let digest = store.put(BLAKE3, b"hello").unwrap();
    fs::remove_file(file_of(&dir, &digest)).unwrap();
    assert!(store.get(BLAKE3, &digest).unwrap().is_none());
    assert!(!store.contains(BLAKE3, &digest));
}

#[test]
fn the_least_recently_used_goes_first_and_pins_stay() {
    let (_dir, store) = store(5 * FILE);
    store.wait_scanned();
    let put = |byte: u8| store.put(BLAKE3, &[byte; 200]).unwrap();
    let digests: Vec<Digest> = (1..=5).map(put).collect();
    let pin = store.pin(BLAKE3, &digests[..1]);
    assert!(store.contains(BLAKE3, &digests[1]));
    // The sixth blob triggers eviction down to 90% of the limit. The first blob is pinned, and the
    // second was just used.
    let sixth = put(6);
    assert_eq!(store.missing(BLAKE3, &digests), digests[2..4]);
    assert!(store.contains(BLAKE3, &sixth));

    drop(pin);
    for byte in 7..=10 {
        put(byte);
    }
    assert!(!store.contains(BLAKE3, &digests[0]));
    assert!(store.bytes() <= 5 * FILE);
}

#[test]
fn pinned_blobs_may_exceed_the_bound() {
    let (_dir, store) = store(FILE * 3 / 2);
    store.wait_scanned();
    let blobs: Vec<Vec<u8>> = (1..=4_u8).map(|byte| vec![byte; 200]).collect();
    let digests: Vec<Digest> =
        blobs.iter().map(|blob| crate::hash::digest_of(BLAKE3, blob)).collect();
    let pin = store.pin(BLAKE3, &digests);
    store.put_many(BLAKE3, blobs.iter().map(Vec::as_slice)).unwrap();
    assert_eq!(store.missing(BLAKE3, &digests), []);
    assert_eq!(store.bytes(), 4 * FILE);
    drop(pin);
    store.evict();
    assert!(store.bytes() <= FILE * 3 / 2);
}

#[test]
fn oversized_store_warns_once_per_backoff() {
    // Exceed the limit once with pinned blobs, and once with GC roots.
    for is_named in [false, true] {
        let (_dir, store) = store(if is_named { u64::MAX } else { FILE * 3 / 2 });
        store.wait_scanned();
        let blobs: Vec<Vec<u8>> = (1..=6_u8).map(|byte| vec![byte; 200]).collect();
        let digests: Vec<Digest> =
            blobs.iter().map(|blob| crate::hash::digest_of(BLAKE3, blob)).collect();
        let _pin = (!is_named).then(|| store.pin(BLAKE3, &digests));
        let warnings = Warnings::default();
        tracing::subscriber::with_default(warnings.clone(), || {
            if is_named {
                let named = digests
                    .iter()
                    .map(|digest| (Space::UNDIVIDED, BLAKE3, *digest))
                    .collect::<Vec<_>>();
                store.set_size_limit(FILE * 3 / 2, Box::new(move || Some(named.clone())));
            }
            for blob in &blobs {
                store.put(BLAKE3, blob).unwrap();
            }
        });
        assert_eq!(store.missing(BLAKE3, &digests), []);
        assert_eq!(warnings.0.load(Ordering::Relaxed), 1, "named: {is_named}");
    }
}

#[test]
fn newest_unreferenced_blobs_survive_when_roots_fill_the_store() {
    let (_dir, store) = store(u64::MAX);
    let digests: Vec<Digest> =
        (1..=12_u8).map(|byte| store.put(BLAKE3, &[byte; 200]).unwrap()).collect();
    store.wait_scanned();
    let named: Vec<_> = digests[..8].iter().map(|it| (Space::UNDIVIDED, BLAKE3, *it)).collect();
    store.set_size_limit(FILE * 9, Box::new(move || Some(named.clone())));
    store.evict();
    assert_eq!(store.missing(BLAKE3, &digests), digests[8..10]);
}

#[test]
fn gc_roots_survive_and_unknown_roots_block_eviction() {
    let (_dir, store) = store(u64::MAX);
    let digests: Vec<Digest> =
        (1..=5_u8).map(|byte| store.put(BLAKE3, &[byte; 200]).unwrap()).collect();
    store.wait_scanned();
    let can_tell = Arc::new(AtomicBool::new(false));
    let (tells, named) = (Arc::clone(&can_tell), vec![(Space::UNDIVIDED, BLAKE3, digests[0])]);
    let named = move || tells.load(Ordering::Relaxed).then(|| named.clone());
    store.set_size_limit(FILE * 5 / 2, Box::new(named));
    assert_eq!(store.missing(BLAKE3, &digests), []);
    can_tell.store(true, Ordering::Relaxed);
    store.evict();
    // The GC root survives even though it is the oldest blob.
    assert_eq!(store.missing(BLAKE3, &digests), digests[1..4]);
}

#[test]
fn eviction_after_a_restart_goes_by_the_files_access_times() {
    let dir = TempDir::new().unwrap();
    let options = StoreOptions { bytes_max: 5 * FILE - 1, durable: false };
    let digests: Vec<Digest> = {
        let store = Store::open(dir.path(), options).unwrap();
        (1..=4_u8).map(|byte| store.put(BLAKE3, &[byte; 200]).unwrap()).collect()
    };
    for (digest, age_s) in digests.iter().zip([100_i64, 400, 200, 300]) {
        let time = nix::sys::time::TimeSpec::new(1_700_000_000 - age_s, 0);
        let path = file_of(&dir, digest);
        let cwd = nix::fcntl::AT_FDCWD;
        let flag = nix::sys::stat::UtimensatFlags::NoFollowSymlink;
        nix::sys::stat::utimensat(cwd, &path, &time, &time, flag).unwrap();
    }
    let store = Store::open(dir.path(), options).unwrap();
    store.wait_scanned();
    store.put(BLAKE3, &[5; 200]).unwrap();
    assert_eq!(store.missing(BLAKE3, &digests), [digests[1]]);
}

#[test]
fn files_are_put_small_and_large() {
    let (dir, store) = store(u64::MAX);
    for size in [0, 1, 1 << 20, (1 << 20) + 1, 3 << 20] {
        let path = dir.path().join("file");
        let content = vec![7; size];
        fs::write(&path, &content).unwrap();
        let digest = store.put_file(BLAKE3, &path).unwrap();
        assert_eq!(digest, crate::hash::digest_of(BLAKE3, &content));
        assert_eq!(store.put_file(BLAKE3, &path).unwrap(), digest);
        assert_eq!(store.get(BLAKE3, &digest).unwrap().as_deref(), Some(&content[..]));
    }
}

#[test]
fn a_durable_batch_of_any_size_is_there_afterwards() {
    let dir = TempDir::new().unwrap();
    let options = StoreOptions { bytes_max: u64::MAX, durable: true };
    let store = Store::open(dir.path(), options).unwrap();
    // These counts cover both per-file syncs and a single sync for the batch. Each batch contains
    // one duplicate.
    for count in [1_u16, 7, 8, 300] {
        let mut blobs: Vec<Vec<u8>> =
            (0..count).map(|n| format!("{count}/{n}").into_bytes()).collect();
        blobs.push(blobs[0].clone());
        let digests = store.put_many(BLAKE3, blobs.iter().map(Vec::as_slice)).unwrap();
        assert_eq!(store.missing(BLAKE3, &digests), []);
        for (digest, blob) in digests.iter().zip(&blobs) {
            assert_eq!(store.get(BLAKE3, digest).unwrap().as_deref(), Some(&blob[..]));
        }
    }
}

#[test]
fn nobody_else_may_look_into_the_store() {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"secret").unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    for folder in ["", "blobs", "tmp", "blobs/blake3"] {
        assert_eq!(mode(&dir.path().join(folder)) & 0o077, 0, "{folder}");
    }
    assert_eq!(mode(&file_of(&dir, &digest)), 0o444);
}

/// A tracing subscriber that counts the current thread's warnings.
#[derive(Clone, Default)]
struct Warnings(Arc<AtomicU64>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::WARN
    }

    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

const OPTIONS: StoreOptions = StoreOptions { bytes_max: u64::MAX, durable: false };

fn store(bytes_max: u64) -> (TempDir, Store) {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), StoreOptions { bytes_max, durable: false }).unwrap();
    (dir, store)
}

fn file_of(dir: &TempDir, digest: &Digest) -> PathBuf {
    dir.path().join("blobs").join(Key::new(Space::UNDIVIDED, BLAKE3, digest).path(digest.size))
}

fn overwrite(path: &Path, content: &[u8]) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    let mut file = fs::OpenOptions::new().write(true).truncate(true).open(path).unwrap();
    file.write_all(content).unwrap();
}

#[test]
fn namespaces_share_the_size_limit_but_not_blobs() {
    let (dir, store) = store(u64::MAX);
    let [web, shop] = [7, 8].map(|number| store.for_space(Space::from_number(number)));
    let digest = web.put(BLAKE3, b"of web").unwrap();
    let nothing = crate::hash::digest_of(BLAKE3, b"");
    assert!(!shop.contains(BLAKE3, &digest) && !store.contains(BLAKE3, &digest));
    assert!(shop.contains(BLAKE3, &nothing));
    shop.put(BLAKE3, b"of shop").unwrap();
    drop((store, web, shop));

    let options = StoreOptions { bytes_max: u64::MAX, durable: true };
    let store = Store::open(dir.path(), options).unwrap();
    let [web, shop] = [7, 8].map(|number| store.for_space(Space::from_number(number)));
    store.wait_scanned();
    assert_eq!(store.bytes(), 2 * FILE);
    assert_eq!(shop.get(BLAKE3, &digest).unwrap(), None);
    // A pin in one namespace does not protect the same digest in another.
    let _pin = shop.pin(BLAKE3, &[digest]);
    assert!(web.contains(BLAKE3, &digest));
    shop.free_space(u64::MAX);
    assert_eq!((store.bytes(), web.contains(BLAKE3, &digest)), (0, false));
}
