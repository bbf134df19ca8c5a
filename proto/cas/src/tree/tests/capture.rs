//! Tests merged trees, timestamps, modes, the reject filter, and files that change during a
//! capture.

use super::*;
use crate::fs::hash_cache::FileToHash;
use crate::fs::syscalls::FileStamp;
use crate::tree::capture::{CaptureOptions, capture_with};

#[test]
fn layers_replace_files_and_join_folders() {
    let fixture = Fixture::new();
    fixture.write("a", "old", 0o644);
    fixture.write("d/x", "x", 0o644);
    fixture.write("e", "file", 0o644);
    let base = fixture.capture(&["**"]);
    let above = Fixture { dir: TempDir::new().unwrap(), ..fixture.share() };
    above.write("a", "new", 0o755);
    above.write("d/y", "y", 0o644);
    above.write("e/now/a/folder", "f", 0o644);
    let layer = above.capture(&["**"]);
    let mut merged = load(&fixture.store, &base.root).unwrap();
    merged.merge(load(&fixture.store, &layer.root).unwrap());
    let merged = save(&fixture.store, &merged).unwrap();
    assert_eq!(
        fixture.paths(&merged.root),
        ["a", "d/", "d/x", "d/y", "e/", "e/now/", "e/now/a/", "e/now/a/folder"]
    );
    // Materializing one tree over the other gives the same result.
    let out = TempDir::new().unwrap();
    for root in [&base.root, &layer.root] {
        materialize(&fixture.store, root, out.path(), &Materialize::WRITABLE).unwrap();
    }
    assert_eq!(fixture.capture_of(out.path(), &["**"]), merged);
}

#[test]
fn materialized_tree_has_one_timestamp_and_later_files_are_not_older() {
    let fixture = Fixture::new();
    for number in 0..1_000 {
        fixture.write(&format!("src/{}/{number}.c", number % 7), "int x;", 0o644);
    }
    symlink("src", fixture.dir.path().join("link")).unwrap();
    let tree = fixture.capture(&["**"]);
    let out = TempDir::new().unwrap();
    materialize(&fixture.store, &tree.root, out.path(), &Materialize::WRITABLE).unwrap();
    let times: BTreeSet<i64> = times_in(out.path()).into_values().collect();
    assert_eq!(times.len(), 1);
    fs::write(out.path().join("main.o"), "").unwrap();
    assert!(times_in(out.path())["main.o"] >= *times.first().unwrap());
}

#[test]
fn materializing_strips_the_setuid_bit() {
    let fixture = Fixture::new();
    let file = FileEntry::with_mode(fixture.store.put(BLAKE3, b"t").unwrap(), 0o4755);
    let mut directory = Directory::default();
    directory.insert("tool", Entry::File(file)).unwrap();
    let tree = save(&fixture.store, &directory).unwrap();
    let out = TempDir::new().unwrap();
    materialize(&fixture.store, &tree.root, out.path(), &Materialize::WRITABLE).unwrap();
    assert_eq!(fs::metadata(out.path().join("tool")).unwrap().mode() & 0o7777, 0o755);
}

#[test]
fn rejected_content_of_any_size_is_never_stored() {
    let fixture = Fixture::new();
    let all = Patterns::all();
    let refuse = |path: &str, _: Option<&Digest>, content: &mut dyn io::Read| {
        let mut text = path.to_owned();
        content.read_to_string(&mut text)?;
        Ok(text.contains("hunter2"))
    };
    let options = CaptureOptions { patterns: &all, hash_cache: None, refuse: Some(&refuse) };
    let store = fixture.store.provisional();
    // This file is stored before the rejected file is reached, and must then be rolled back.
    let large = "large".repeat(100_000);
    fixture.write("a", &large, 0o600);
    let large = crate::hash::digest_of(BLAKE3, large.as_bytes());
    let refused = |path: &str| {
        let captured =
            capture_with(&store, &Dir::open(fixture.dir.path()).unwrap(), &options, None);
        matches!(captured, Err(TreeError::Refused { path: ref it }) if it == path)
    };
    for length in [1, 200 << 10, 2 << 20] {
        let content = format!("{}hunter2", "x".repeat(length));
        let digest = crate::hash::digest_of(BLAKE3, content.as_bytes());
        fixture.write("deep/password", &content, 0o600);
        assert!(refused("deep/password"), "{length}");
        assert!(!store.contains(BLAKE3, &digest), "{length}");
        assert!(!store.contains(BLAKE3, &large), "{length}");
        // The content may have been stored before it was known to be secret.
        store.put(BLAKE3, content.as_bytes()).unwrap();
        assert!(refused("deep/password"), "{length}");
        store.roll_back(BLAKE3, &[digest]);
        assert!(!store.contains(BLAKE3, &digest), "{length}");
        // A rollback removes a pinned blob only once the pin is dropped. It never removes a blob
        // that was also written non-provisionally.
        let other = fixture.store.pinning().provisional();
        other.put(BLAKE3, content.as_bytes()).unwrap();
        store.roll_back(BLAKE3, &[digest]);
        assert!(store.contains(BLAKE3, &digest), "{length}");
        drop(other);
        assert!(!store.contains(BLAKE3, &digest), "{length}");
        store.put(BLAKE3, content.as_bytes()).unwrap();
        fixture.store.put(BLAKE3, content.as_bytes()).unwrap();
        store.roll_back(BLAKE3, &[digest]);
        assert!(store.contains(BLAKE3, &digest), "{length}");
    }
    fs::remove_file(fixture.dir.path().join("deep/password")).unwrap();
    symlink("hunter2", fixture.dir.path().join("deep/link")).unwrap();
    assert!(refused("deep/link"));
    fs::remove_file(fixture.dir.path().join("deep/link")).unwrap();
    fixture.write("deep/hunter2", "", 0o644);
    assert!(refused("deep/hunter2"));
    fs::remove_file(fixture.dir.path().join("deep/hunter2")).unwrap();
    fs::create_dir(fixture.dir.path().join("deep/hunter2")).unwrap();
    assert!(refused("deep/hunter2"));
}

#[test]
fn a_file_that_changes_while_it_is_read_is_read_again() {
    let fixture = Fixture::new();
    fixture.write("log", "half", 0o644);
    let root = crate::fs::syscalls::open_root(fixture.dir.path()).unwrap();
    let wanted = FileToHash { path: "log".to_owned(), stamp: FileStamp::default(), mode: 0o644 };
    let reads = std::sync::atomic::AtomicU32::new(0);
    let capture = |writes: u32| {
        let inspect = |_: &str, _: &[u8]| {
            let read = reads.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            if read < writes {
                fixture.write("log", "full", 0o644);
                date(&fixture.dir.path().join("log"), i64::from(read));
            }
            Ok(())
        };
        let (dir, wanted) = (fixture.dir.path(), std::slice::from_ref(&wanted));
        let hashing = FileHasher {
            store: &fixture.store,
            root: &root,
            dir,
            wanted,
            inspect: &inspect,
            refuse: None,
        };
        hashing.store_files(None)
    };
    let stored = capture(1).unwrap();
    assert_eq!(stored.digests, [crate::hash::digest_of(BLAKE3, b"full")]);
    let never = capture(u32::MAX).unwrap_err();
    assert!(matches!(never, TreeError::Store(StoreError::Changing { .. })));
}

#[test]
fn a_growing_file_is_cut_at_its_first_length_and_an_overwritten_one_is_read_again() {
    use std::os::unix::fs::FileExt as _;

    let fixture = Fixture::new();
    let path = fixture.dir.path().join("log");
    for size in [10, 2 << 20] {
        for (byte, write_at) in [(b'a', size), (b'b', 0)] {
            let mut want = vec![byte; size];
            fs::write(&path, &want).unwrap();
            let writer = fs::File::options().write(true).open(&path).unwrap();
            let write = |_: &mut dyn io::Read| {
                writer.write_all_at(b"!", write_at as u64).unwrap();
                date(&path, 1);
                Ok::<_, StoreError>(())
            };
            let mut file = fs::File::open(&path).unwrap();
            let digest = fixture.store.put_growing_file(BLAKE3, &mut file, &path, &write).unwrap();
            want.get_mut(write_at).into_iter().for_each(|it| *it = b'!');
            assert_eq!(digest, crate::hash::digest_of(BLAKE3, &want), "{size} {write_at}");
        }
    }
}

fn date(path: &Path, time: i64) {
    let time = nix::sys::time::TimeSpec::new(
        time.div_euclid(1_000_000_000),
        time.rem_euclid(1_000_000_000),
    );
    let follow = nix::sys::stat::UtimensatFlags::NoFollowSymlink;
    nix::sys::stat::utimensat(nix::fcntl::AT_FDCWD, path, &time, &time, follow).unwrap();
}

fn times_in(dir: &Path) -> BTreeMap<String, i64> {
    let paths = describe(dir).into_iter().map(|(path, _)| path);
    let time = |path: &String| {
        let about = fs::symlink_metadata(dir.join(path)).unwrap();
        about.mtime() * 1_000_000_000 + about.mtime_nsec()
    };
    paths.chain([String::new()]).map(|path| (path.clone(), time(&path))).collect()
}
