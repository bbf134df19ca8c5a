//! Tests the store's disk accounting, its behaviour on a full disk, and concurrent removal.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::AtomicUsize;

use steading_capabilities::skip;

use super::*;
use crate::pin_local_tree;
use crate::tree::{Directory, Entry, FileEntry, Materialize, materialize, save};

#[test]
fn small_blobs_are_accounted_by_blocks_and_inodes() {
    let bytes_max = 4 << 20;
    let (dir, store) = store(bytes_max);
    store.wait_scanned();
    let blobs: Vec<Vec<u8>> =
        (0..2_000_u32).map(|number| [number.to_le_bytes(); 25].concat()).collect();
    for some in blobs.chunks(100) {
        store.put_many(BLAKE3, some.iter().map(Vec::as_slice)).unwrap();
    }
    let files = files_below(&dir.path().join("blobs"));
    let on_disk: u64 = files.iter().map(|about| about.blocks() * 512).sum();
    assert!(on_disk <= bytes_max, "{on_disk} bytes on disk");
    // By default, ext4 allocates one inode per 16 KiB.
    assert!(files.len() as u64 <= bytes_max / (16 << 10) + 2, "{} files", files.len());
}

#[test]
fn writes_in_progress_count_toward_the_limit() {
    let (_dir, store) = store(10 << 20);
    store.wait_scanned();
    let digest = store.put(BLAKE3, &vec![1; 8 << 20]).unwrap();
    let mut writer = store.writer(BLAKE3, None).unwrap();
    writer.push(&vec![2; 4 << 20]).unwrap();
    assert!(!store.contains(BLAKE3, &digest));
    assert_eq!(store.bytes(), 4 << 20);
    drop(writer);
    assert_eq!(store.bytes(), 0);
}

#[test]
fn concurrent_lookup_does_not_unindex_a_blob_being_written() {
    const BLOBS: usize = 5_000;
    let (_dir, store) = store(u64::MAX);
    store.wait_scanned();
    // Simulate the startup scan, during which lookups check the disk.
    store.0.shared.index().complete = false;
    let blobs: Vec<Vec<u8>> = (0..BLOBS).map(|number| number.to_string().into_bytes()).collect();
    let digests: Vec<Digest> =
        blobs.iter().map(|bytes| crate::hash::digest_of(BLAKE3, bytes)).collect();
    let at = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(digest) = digests.get(at.load(Ordering::Relaxed)) {
                store.contains(BLAKE3, digest);
            }
        });
        for (number, bytes) in blobs.iter().enumerate() {
            at.store(number, Ordering::Relaxed);
            store.put(BLAKE3, bytes).unwrap();
        }
        at.store(BLOBS, Ordering::Relaxed);
    });
    store.0.shared.index().complete = true;
    assert_eq!(store.missing(BLAKE3, &digests).len(), 0);
}

#[test]
fn freeing_space_evicts_least_recently_used_blobs() {
    let (_dir, store) = store(u64::MAX);
    store.wait_scanned();
    let [old, pinned, new] = [1, 2, 3].map(|byte| store.put(BLAKE3, &vec![byte; 1 << 20]).unwrap());
    let _pin = store.pin(BLAKE3, &[pinned]);
    store.free_space(1);
    assert_eq!(store.missing(BLAKE3, &[old, pinned, new]), [old]);
    store.free_space(u64::MAX);
    assert_eq!(store.missing(BLAKE3, &[old, pinned, new]), [old, new]);
}

#[test]
fn pinning_handle_protects_blobs_until_dropped() {
    let (_dir, store) = store(u64::MAX);
    store.wait_scanned();
    let [other, known] = [1, 2].map(|byte| store.put(BLAKE3, &vec![byte; 1 << 20]).unwrap());
    let keeping = store.pinning();
    assert!(keeping.contains(BLAKE3, &known));
    let new = keeping.clone().put(BLAKE3, &vec![3; 1 << 20]).unwrap();
    store.free_space(u64::MAX);
    assert_eq!(store.missing(BLAKE3, &[other, known, new]), [other]);
    drop(keeping);
    store.free_space(u64::MAX);
    assert_eq!(store.missing(BLAKE3, &[known, new]), [known, new]);
}

#[test]
fn write_to_a_full_disk_evicts_old_blobs() {
    let Some(disk) = SmallDisk::mount() else { return };
    let other = TempDir::new().unwrap();
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    let store = Store::open(&disk.0.join("cas"), options).unwrap();
    store.wait_scanned();
    let content = |byte| vec![byte; 5 << 20];
    let mut last = store.put(BLAKE3, &content(0)).unwrap();
    let file = other.path().join("file");
    fs::write(&file, content(1)).unwrap();
    let by_file = || store.put_file(BLAKE3, &file);
    let whole = || store.put(BLAKE3, &content(2));
    let in_pieces = || {
        let mut writer = store.writer(BLAKE3, None)?;
        content(3).chunks(1 << 20).try_for_each(|piece| writer.push(piece))?;
        writer.commit()
    };
    let ways: [&dyn Fn() -> Result<Digest, StoreError>; 3] = [&by_file, &whole, &in_pieces];
    for put in ways {
        let new = put().unwrap();
        assert_eq!(store.missing(BLAKE3, &[last, new]), [last]);
        last = new;
    }
}

#[test]
fn materializing_on_a_full_disk_evicts_only_from_a_cache() {
    for (bytes_max, has_room) in [(1 << 30, true), (u64::MAX, false)] {
        let Some(disk) = SmallDisk::mount() else { return };
        let options = StoreOptions { bytes_max, durable: false };
        let store = Store::open(&disk.0.join("cas"), options).unwrap();
        store.wait_scanned();
        let old = store.put(BLAKE3, &vec![0; 3 << 20]).unwrap();
        let digest = store.put(BLAKE3, &vec![1; 3 << 20]).unwrap();
        let file = Entry::File(FileEntry { digest, executable: false, mode: None });
        let root =
            save(&store, &Directory { entries: [("f".to_owned(), file)].into(), mode: None });
        let root = root.unwrap().root;
        let _pin = pin_local_tree(&store, &root).unwrap();
        let dest = disk.0.join("workspace");
        fs::create_dir(&dest).unwrap();
        let written = materialize(&store, &root, &dest, &Materialize::WRITABLE);
        assert_eq!(written.is_ok(), has_room, "{written:?}");
        assert_eq!(store.contains(BLAKE3, &old), !has_room);
    }
}

#[test]
fn sparse_files_stay_sparse_in_store_and_workspace() {
    let dir = TempDir::new().unwrap();
    for size in [3 << 20, 80 << 20] {
        let mut content = vec![0; size];
        content[1 << 20..][..5000].fill(1);
        let digest = crate::hash::digest_of(BLAKE3, &content);
        let image = dir.path().join("image");
        let file = fs::File::create(&image).unwrap();
        file.write_all_at(&content[1 << 20..][..5000], 1 << 20).unwrap();
        file.set_len(size as u64).unwrap();
        let (here, by_file) = store(u64::MAX);
        let (there, in_pieces) = store(u64::MAX);
        for _ in 0..2 {
            assert_eq!(by_file.put_file(BLAKE3, &image).unwrap(), digest);
        }
        let mut writer = in_pieces.writer(BLAKE3, Some(digest)).unwrap();
        content.chunks(1 << 20).for_each(|piece| writer.push(piece).unwrap());
        writer.commit().unwrap();
        for (at, store) in [(here, by_file), (there, in_pieces)] {
            let file = Entry::File(FileEntry { digest, executable: false, mode: None });
            let folder = Directory { entries: [("f".to_owned(), file)].into(), mode: None };
            let root = save(&store, &folder).unwrap().root;
            let dest = at.path().join("workspace");
            materialize(&store, &root, &dest, &Materialize::WRITABLE).unwrap();
            assert!(fs::read(dest.join("f")).unwrap() == content);
            let on_disk: u64 =
                files_below(at.path()).iter().map(|about| about.blocks() * 512).sum();
            assert!(on_disk < 3 << 20, "{on_disk} bytes on disk");
        }
    }
}

#[test]
fn large_rollback_does_not_block_other_writes() {
    let (_dir, store) = store(u64::MAX);
    store.wait_scanned();
    let blobs: Vec<Vec<u8>> = (0..5_000_u32).map(|n| n.to_le_bytes().to_vec()).collect();
    let digests = store.provisional().put_many(BLAKE3, blobs.iter().map(Vec::as_slice)).unwrap();
    let all = store.len();
    std::thread::scope(|scope| {
        scope.spawn(|| store.roll_back(BLAKE3, &digests));
        while store.len() == all {
            std::thread::yield_now();
        }
        store.put(BLAKE3, b"new").unwrap();
        assert!(store.len() > all / 2, "the put waited for {} removals", all - store.len());
    });
    assert_eq!(store.len(), all - digests.len() + 1);
}

/// An 8 MiB tmpfs mount.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Reruns the current test in a separate process, and mounts the disk there. Returns `None` in
    /// the parent after the child has passed, or if mounting is not possible, which is reported as
    /// a skip.
    ///
    /// The separate process is needed because a program spawned by another test briefly inherits
    /// all open files, which keeps deleted files' space in use.
    fn mount() -> Option<Self> {
        const ALONE: &str = "STEADING_TEST_IS_ALONE";
        if std::env::var_os(ALONE).is_none() {
            let mut own = std::process::Command::new(std::env::current_exe().unwrap());
            own.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]);
            let out = own.env(ALONE, "1").output().unwrap();
            let [said, complained] =
                [out.stdout, out.stderr].map(|it| String::from_utf8(it).unwrap());
            println!("{said}{complained}");
            assert!(said.contains("ok. 1 passed"));
            return None;
        }
        let dir = TempDir::new().unwrap().keep();
        let mount = ["-t", "tmpfs", "-o", "size=8m", "none"];
        let mounted = std::process::Command::new("mount").args(mount).arg(&dir).status();
        if mounted.is_ok_and(|status| status.success()) {
            return Some(Self(dir));
        }
        skip("root", "cannot mount a file system");
        None
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg(&self.0).status();
        let _ = fs::remove_dir(&self.0);
    }
}

fn files_below(dir: &Path) -> Vec<fs::Metadata> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let about = fs::symlink_metadata(&path).unwrap();
        if about.is_dir() { files.extend(files_below(&path)) } else { files.push(about) }
    }
    files
}
