//! Tests how the store detects and repairs blobs that were corrupted on disk.

use std::os::fd::AsFd as _;

use super::*;

/// One blob that is small enough to be read whole, and one larger blob.
const SIZES: [usize; 2] = [100, 3 << 20];

#[test]
fn blob_corrupted_while_closed_is_missing_for_every_accessor() {
    type Ask = fn(&Store, &Digest) -> bool;
    let asks: [(&str, Ask); 6] = [
        ("contains", |store, digest| store.contains(BLAKE3, digest)),
        ("missing", |store, digest| store.missing(BLAKE3, &[*digest]).is_empty()),
        ("open", |store, digest| store.open_blob(BLAKE3, digest).unwrap().is_some()),
        ("get", |store, digest| store.get(BLAKE3, digest).unwrap().is_some()),
        ("lent", |store, digest| store.untracked().get(BLAKE3, digest).unwrap().is_some()),
        ("link", |store, digest| {
            let dir = TempDir::new().unwrap();
            let folder = open_dir(dir.path()).unwrap();
            store.link(digest, false, folder.as_fd(), "name").unwrap() == LinkOutcome::Created
        }),
    ];
    for size in SIZES {
        for scanned in [false, true] {
            for (name, is_there) in asks {
                let (dir, store, digest) = reopened_with_rot(size, scanned);
                let _pin = store.pin(BLAKE3, &[digest]);
                assert!(!is_there(&store, &digest), "{name} {size} {scanned}");
                assert!(!file_of(&dir, &digest).exists(), "{name} {size} {scanned}");
            }
        }
    }
}

#[tokio::test]
async fn nonblocking_read_also_verifies_the_blob() {
    let (dir, store, digest) = reopened_with_rot(SIZES[0], true);
    let rotten = fs::read(file_of(&dir, &digest)).unwrap();
    let digest = store.put(BLAKE3, &vec![b'n'; rotten.len()]).unwrap();
    assert_eq!(store.get_async(BLAKE3, digest).await.unwrap().unwrap(), vec![b'n'; rotten.len()]);
    fs::remove_file(file_of(&dir, &digest)).unwrap();
    fs::write(file_of(&dir, &digest), rotten).unwrap();
    assert_eq!(store.get_async(BLAKE3, digest).await.unwrap(), None);
    assert!(!file_of(&dir, &digest).exists());
}

#[test]
fn blob_corrupted_after_serving_a_peer_is_not_served_again() {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"whole").unwrap();
    assert_eq!(store.untracked().get(BLAKE3, &digest).unwrap().unwrap(), &b"whole"[..]);
    overwrite(&file_of(&dir, &digest), b"whale");
    assert_eq!(store.untracked().get(BLAKE3, &digest).unwrap(), None);
    assert!(!file_of(&dir, &digest).exists());
}

#[test]
fn put_replaces_a_corrupt_blob() {
    type Put = fn(&Store, &Path, &[u8]);
    let puts: [(&str, Put); 3] = [
        ("put", |store, _, bytes| {
            store.put(BLAKE3, bytes).unwrap();
        }),
        ("put_file", |store, path, bytes| {
            fs::write(path, bytes).unwrap();
            store.put_file(BLAKE3, path).unwrap();
        }),
        ("writer", |store, _, bytes| {
            let mut writer = store.writer(BLAKE3, None).unwrap();
            writer.push(bytes).unwrap();
            writer.commit().unwrap();
        }),
    ];
    for size in SIZES {
        for (name, put) in puts {
            let (dir, store, digest) = reopened_with_rot(size, true);
            put(&store, &dir.path().join("file"), &content(size));
            let held = store.get(BLAKE3, &digest).unwrap();
            assert_eq!(held.as_deref(), Some(&content(size)[..]), "{name} {size}");
        }
    }
}

#[test]
fn the_executable_file_of_a_blob_is_made_again_after_a_restart() {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, b"#!/bin/sh").unwrap();
    let out = TempDir::new().unwrap();
    let folder = open_dir(out.path()).unwrap();
    let link = |store: &Store, name: &str| store.link(&digest, true, folder.as_fd(), name);
    assert_eq!(link(&store, "before").unwrap(), LinkOutcome::Created);
    drop(store);
    let twin = executable_copy_of(&dir, &digest);
    overwrite(&twin, b"#!/bin/no");
    for scanned in [false, true] {
        let store = Store::open(dir.path(), OPTIONS).unwrap();
        if scanned {
            store.wait_scanned();
        }
        let name = format!("after-{scanned}");
        assert_eq!(link(&store, &name).unwrap(), LinkOutcome::Created);
        assert_eq!(fs::read(out.path().join(name)).unwrap(), b"#!/bin/sh");
        drop(store);
        overwrite(&twin, b"#!/bin/no");
    }
}

fn reopened_with_rot(size: usize, scanned: bool) -> (TempDir, Store, Digest) {
    let (dir, store) = store(u64::MAX);
    let digest = store.put(BLAKE3, &content(size)).unwrap();
    drop(store);
    let mut rotten = content(size);
    rotten[size / 2] ^= 1;
    overwrite(&file_of(&dir, &digest), &rotten);
    let store = Store::open(dir.path(), OPTIONS).unwrap();
    if scanned {
        store.wait_scanned();
    }
    (dir, store, digest)
}

fn content(size: usize) -> Vec<u8> {
    (0..size).map(|at| at as u8).collect()
}

fn executable_copy_of(dir: &TempDir, digest: &Digest) -> PathBuf {
    let path = file_of(dir, digest);
    path.with_file_name(format!("{}.x", path.file_name().unwrap().to_str().unwrap()))
}

#[test]
fn provisional_blob_written_during_the_scan_can_be_rolled_back() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    let store = Store::open(dir.path(), options).unwrap().provisional();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                eviction::run(&store.0.shared);
            }
        });
        let stays = (0..500).find(|_| {
            let digest = store.put(DigestFunction::Blake3, b"a secret").unwrap();
            store.roll_back(DigestFunction::Blake3, &[digest]);
            store.contains(DigestFunction::Blake3, &digest)
        });
        done.store(true, Ordering::Relaxed);
        assert_eq!(stays, None);
    });
}

#[test]
fn external_damage_is_detected_and_repaired_by_put() {
    type Harm = fn(&TempDir, &Digest);
    fn remove(dir: &TempDir, below: &str) {
        fs::remove_dir_all(dir.path().join(below)).unwrap();
    }
    let harms: [(&str, bool, Harm); 6] = [
        ("written", false, |dir, it| overwrite(&file_of(dir, it), b"whale")),
        ("program written", true, |dir, it| overwrite(&executable_copy_of(dir, it), b"whale")),
        ("removed", false, |dir, it| fs::remove_file(file_of(dir, it)).unwrap()),
        ("no blobs", false, |dir, _| remove(dir, "blobs")),
        ("no tmp", true, |dir, _| remove(dir, "tmp")),
        ("no store", false, |dir, _| remove(dir, "")),
    ];
    for (name, stays, harm) in harms {
        for is_opened in [false, true] {
            let ((dir, store), out) = (store(u64::MAX), TempDir::new().unwrap());
            let (digest, folder) =
                (store.put(BLAKE3, b"whole").unwrap(), open_dir(out.path()).unwrap());
            store.link(&digest, true, &folder, "before").unwrap();
            harm(&dir, &digest);
            if is_opened {
                assert_eq!(store.open_blob(BLAKE3, &digest).unwrap().is_some(), stays, "{name}");
            }
            store.put(BLAKE3, b"whole").unwrap();
            store.put(BLAKE3, &content(SIZES[1])).unwrap();
            for (executable, file) in [(false, "file"), (true, "program")] {
                store.link(&digest, executable, &folder, file).unwrap();
                assert_eq!(fs::read(out.path().join(file)).unwrap(), b"whole", "{name}");
            }
            assert!(store.contains(BLAKE3, &crate::hash::digest_of(BLAKE3, b"")), "{name}");
        }
    }
}
