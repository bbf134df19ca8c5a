//! Tests how a step's outputs are captured and applied: layers, timestamps, modes and the reject
//! filter.

use super::*;
use crate::fs::hash_cache::FileToHash;
use crate::fs::syscalls::FileStamp;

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
fn layer_removes_only_paths_that_its_step_saw_and_removed() {
    let fixture = Fixture::new();
    fixture.write("out/new.o", "new", 0o644);
    let layer = fixture.capture(&["**"]);
    let target = Fixture { dir: TempDir::new().unwrap(), ..fixture.share() };
    target.write("out/old.o", "old", 0o444);
    target.write("out/deep/old.o", "old", 0o444);
    target.write("out/keep.txt", "keep", 0o644);
    target.write("src/a.c", "a", 0o644);
    let replaced = Patterns::parse(&["out", "!out/keep.txt"]).unwrap();
    let given = load(&fixture.store, &target.capture(&["**"]).root).unwrap();
    target.write("out/of others", "", 0o644);
    target.write("out/deep/.git/HEAD", "", 0o644);
    let (dest, made) = (target.dir.path(), load(&fixture.store, &layer.root).unwrap());
    let change =
        Change { given: &given, chosen: &Patterns::all(), made: &made, replaced: &replaced };
    apply_layer(
        &fixture.store,
        &layer.root,
        &Dir::open(dest).unwrap(),
        &change,
        &Materialize::WRITABLE,
    )
    .unwrap();
    let paths = describe(dest).into_iter().map(|(path, _)| path);
    let paths: Vec<String> = paths.filter(|path| !path.starts_with("out/deep/")).collect();
    // A `.git` directory and files that the step did not see are kept.
    let out = ["out", "out/deep", "out/keep.txt", "out/new.o", "out/of others"];
    assert_eq!(paths, [&out[..], &["src", "src/a.c"]].concat());
    assert!(dest.join("out/deep/.git/HEAD").exists() && !dest.join("out/deep/old.o").exists());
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
fn all_times_come_back_as_they_were_captured() {
    let fixture = Fixture::new();
    for (path, time) in
        [("in/a.c", -5), ("in/b/c.h", 1_000_000_001), ("z", 1_700_000_000_123_456_789)]
    {
        fixture.write(path, path, 0o644);
        date(&fixture.dir.path().join(path), time);
    }
    symlink("z", fixture.dir.path().join("in/link")).unwrap();
    date(&fixture.dir.path().join("in/b"), 3);
    date(&fixture.dir.path().join("in"), 2);
    let captured = fixture.capture_all();
    assert_eq!(captured.times, times_in(fixture.dir.path()));
    assert_eq!((captured.times["in/a.c"], captured.times["in/b"]), (-5, 3));
    let out = TempDir::new().unwrap();
    let options = Materialize { mtime: Mtime::Each(&captured.times), ..EXACT };
    materialize(&fixture.store, &captured.summary.root, out.path(), &options).unwrap();
    assert_eq!(times_in(out.path()), captured.times);
}

#[test]
fn a_layer_changes_what_its_step_changed_and_nothing_else() {
    let fixture = Fixture::new();
    let paths = ["d/below", "d/server.log", "same", "touched", "edited", "closed", "gone"];
    paths.iter().for_each(|path| fixture.write(path, "1234", 0o644));
    let (dest, given) = (fixture.dir.path(), fixture.capture_all());
    let inode = |path: &str| fs::metadata(dest.join(path)).map(|about| about.ino()).unwrap();
    let before = paths[..6].iter().map(|path| inode(path)).collect::<Vec<_>>();

    let sandbox = fixture.share();
    let options = Materialize { mtime: Mtime::Each(&given.times), ..EXACT };
    let (step, root) = (sandbox.dir.path(), &given.summary.root);
    materialize(&fixture.store, root, step, &options).unwrap();
    date(&step.join("touched"), 7);
    // Change the content but restore the modification time.
    sandbox.write("edited", "4321", 0o644);
    date(&step.join("edited"), given.times["edited"]);
    fs::set_permissions(step.join("closed"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::remove_file(step.join("gone")).unwrap();
    sandbox.write("d/new", "new", 0o644);
    sandbox.write("out/new", "new", 0o644);
    let made = sandbox.capture_all();

    let mut log = fs::File::options().append(true).open(dest.join("d/server.log")).unwrap();
    io::Write::write_all(&mut log, b"56").unwrap();
    fixture.write("d/of others", "", 0o644);
    fixture.write("out/of others", "", 0o644);
    let all = Patterns::all();
    let change =
        Change { given: &given.directory, chosen: &all, made: &made.directory, replaced: &all };
    let changed = |(path, time): &(&String, &i64)| {
        let is_new = |entry| change.is_new(path, entry);
        given.times.get(*path) != Some(*time) || made.directory.get(path).is_some_and(is_new)
    };
    let times: Times =
        made.times.iter().filter(changed).map(|(path, time)| (path.clone(), *time)).collect();
    let options = Materialize { mtime: Mtime::Each(&times), ..EXACT };
    apply_layer(&fixture.store, &made.summary.root, &Dir::open(dest).unwrap(), &change, &options)
        .unwrap();
    io::Write::write_all(&mut log, b"78").unwrap();

    let text = |path: &str| fs::read_to_string(dest.join(path)).unwrap();
    assert_eq!(["edited", "d/new", "d/server.log"].map(text), ["4321", "new", "12345678"]);
    assert_eq!(times_in(dest)["touched"], 7);
    assert_eq!(fs::metadata(dest.join("closed")).unwrap().mode() & 0o777, 0o600);
    assert!(!dest.join("gone").exists() && dest.join("out/of others").exists());
    // Files with unchanged content keep their inodes, so open handles stay valid.
    for (path, before) in paths.iter().zip(before).filter(|(path, _)| **path != "edited") {
        assert_eq!(inode(path), before, "{path}");
    }
}

#[test]
fn read_only_directory_is_restored_and_can_be_overwritten() {
    let fixture = Fixture::new();
    fixture.write("mod/cache/a.go", "a", 0o444);
    fixture.write("mod/shared", "s", 0o640);
    for (path, mode) in [("mod/cache", 0o555), ("mod", 0o2770)] {
        fs::set_permissions(fixture.dir.path().join(path), fs::Permissions::from_mode(mode))
            .unwrap();
    }
    let layer = fixture.capture_all();
    let out = TempDir::new().unwrap();
    let all = Patterns::all();
    let change = Change {
        given: &Directory::default(),
        chosen: &all,
        made: &layer.directory,
        replaced: &all,
    };
    let dest = Dir::open(out.path()).unwrap();
    for _ in 0..2 {
        apply_layer(&fixture.store, &layer.summary.root, &dest, &change, &EXACT).unwrap();
        assert_eq!(describe(out.path()), describe(fixture.dir.path()));
    }
}

#[test]
fn default_options_strip_the_setuid_bit() {
    let fixture = Fixture::new();
    fixture.write("tool", "t", 0o4755);
    let tree = fixture.capture_all().summary;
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
    let options = CaptureOptions {
        patterns: &all,
        modes: Modes::All,
        hash_cache: None,
        refuse: Some(&refuse),
        bytes_max: None,
    };
    let store = fixture.store.provisional();
    // This file is stored before the rejected file is reached, and must then be rolled back.
    let large = "large".repeat(100_000);
    fixture.write("a", &large, 0o600);
    let large = crate::hash::digest_of(BLAKE3, large.as_bytes());
    let refused = |path: &str| {
        let captured = capture(&store, fixture.dir.path(), &options);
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
fn capture_reports_newly_stored_blobs() {
    let fixture = Fixture::new();
    fixture.write("a", "new", 0o644);
    fixture.write("b", &"large and new".repeat(100_000), 0o644);
    let first = fixture.capture_all();
    assert_eq!(first.added.len(), 3, "two files and a folder");
    assert_eq!(fixture.capture_all().added, []);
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

impl Fixture {
    fn capture_all(&self) -> Capture {
        let patterns = Patterns::all();
        let options = CaptureOptions {
            patterns: &patterns,
            modes: Modes::All,
            hash_cache: None,
            refuse: None,
            bytes_max: None,
        };
        capture(&self.store, self.dir.path(), &options).unwrap()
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

fn times_in(dir: &Path) -> Times {
    let paths = describe(dir).into_iter().map(|(path, _)| path);
    let time = |path: &String| {
        let about = fs::symlink_metadata(dir.join(path)).unwrap();
        about.mtime() * 1_000_000_000 + about.mtime_nsec()
    };
    paths.chain([String::new()]).map(|path| (path.clone(), time(&path))).collect()
}

#[test]
fn layer_keeps_unseen_files_and_removes_from_read_only_directories() {
    let fixture = Fixture::new();
    for path in ["a/1.c", "a/x.h", "a/q/2.c", "a/q/keep", "a/r/3.c"] {
        fixture.write(path, path, 0o644);
    }
    let closed = fixture.dir.path().join("a/r");
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o555)).unwrap();
    let chosen = Patterns::parse(&["a/**/*.c"]).unwrap();
    let given = load(&fixture.store, &fixture.capture(&["a/**/*.c"]).root).unwrap();
    let made = Directory::default();
    let nothing = save(&fixture.store, &made).unwrap().root;
    let dest = Dir::open(fixture.dir.path()).unwrap();
    let change = Change { given: &given, chosen: &chosen, made: &made, replaced: &Patterns::all() };
    apply_layer(&fixture.store, &nothing, &dest, &change, &EXACT).unwrap();
    let left: Vec<String> =
        describe(fixture.dir.path()).into_iter().map(|(path, _)| path).collect();
    assert_eq!(left, ["a", "a/q", "a/q/keep", "a/x.h"]);
}
