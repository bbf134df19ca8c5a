use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;

use super::*;
use crate::cached::platform::walk::look;

#[test]
fn content_names_modes_and_links_count() {
    type Change = (&'static str, fn(&Path));
    let changes: [Change; 8] = [
        ("content", |dir| fs::write(dir.join("bin/cc"), "other").unwrap()),
        ("content deep below", |dir| fs::write(dir.join("lib/a/b/c"), "other").unwrap()),
        ("a new file", |dir| fs::write(dir.join("bin/ld"), "ld").unwrap()),
        ("a file less", |dir| fs::remove_file(dir.join("lib/libc")).unwrap()),
        ("another name", |dir| fs::rename(dir.join("bin/cc"), dir.join("bin/c")).unwrap()),
        ("an executable bit", |dir| mode(&dir.join("lib/libc"), 0o755)),
        ("a link", |dir| {
            fs::remove_file(dir.join("bin/c99")).unwrap();
            symlink("gcc", dir.join("bin/c99")).unwrap();
        }),
        ("an empty folder", |dir| fs::create_dir(dir.join("etc")).unwrap()),
    ];
    for (what, change) in changes {
        let (memos, tools) = tools();
        let before = of(&memos, &tools);
        change(tools.path());
        assert_ne!(before, of(&memos, &tools), "{what}");
    }
}

#[test]
fn what_may_only_be_passed_or_run_counts_as_well() {
    let (memos, tools) = tools();
    mode(&tools.path().join("lib/a"), 0o711);
    mode(&tools.path().join("bin/cc"), 0o711);
    for path in ["lib/a/b/c", "bin/cc"] {
        let before = of(&memos, &tools);
        fs::write(tools.path().join(path), "another length").unwrap();
        assert_ne!(before, of(&memos, &tools), "{path}");
    }
}

#[test]
fn a_program_that_this_agent_cannot_read_counts_by_its_own_times_alone() {
    let (memos, tools) = tools();
    let of = || {
        let mut looked = look(tools.path(), None).unwrap();
        let all = looked.listings.iter_mut().flat_map(|listing| &mut listing.entries);
        all.filter(|entry| entry.name == b"cc").for_each(|entry| entry.kind = Kind::Sealed);
        digest(memos.path(), tools.path(), &looked, &CancellationToken::new()).unwrap().digest
    };
    let before = of();
    fs::write(tools.path().join("lib/libc"), "libc").unwrap();
    assert_eq!(before, of(), "another file was written again");
    fs::write(tools.path().join("bin/cc"), "cc").unwrap();
    assert_ne!(before, of(), "nobody knows what it is now");
}

#[test]
fn programs_that_nobody_may_read_and_that_gain_rights_do_not_count() {
    let (memos, tools) = tools();
    let sudo = tools.path().join("bin/sudo");
    fs::write(&sudo, "1.0").unwrap();
    mode(&sudo, 0o4111);
    let before = of(&memos, &tools);
    fs::write(&sudo, "1.1").unwrap();
    mode(&sudo, 0o4111);
    assert_eq!(before, of(&memos, &tools));
}

#[test]
fn times_places_bytecode_logs_and_sockets_do_not_count() {
    let (memos, tools) = tools();
    fs::write(tools.path().join("lib/tool.log"), "started").unwrap();
    let before = of(&memos, &tools);
    fs::write(tools.path().join("bin/cc"), "cc").unwrap();
    fs::write(tools.path().join("lib/tool.log"), "started and stopped").unwrap();
    fs::create_dir(tools.path().join("lib/__pycache__")).unwrap();
    fs::write(tools.path().join("lib/__pycache__/a.pyc"), "a").unwrap();
    assert_eq!(before, of(&memos, &tools));
    let (_, elsewhere) = self::tools();
    fs::write(elsewhere.path().join("lib/tool.log"), "").unwrap();
    assert_eq!(before, of(&memos, &elsewhere));
    // What it says is nobody's file; that it is there can be seen.
    let _listener = UnixListener::bind(tools.path().join("daemon")).unwrap();
    assert_ne!(before, of(&memos, &tools));
}

#[test]
fn what_was_hashed_is_not_read_again() {
    let (memos, tools) = tools();
    let looked = look(tools.path(), None).unwrap();
    // Hashes that no content has: if they come back, nothing was read.
    let known = files(&looked).map(|place| (place, [7; 32])).collect();
    let file = memos.path().join(memo_name(tools.path()));
    save(memos.path(), &file, &looked.listings, &known, &|_| true).unwrap();
    let want = combine(&looked.listings, |_, entry, out| {
        if entry.kind == Kind::File {
            out.extend([7; 32]);
        }
    });
    assert_eq!(of(&memos, &tools), want);
    save(memos.path(), &file, &looked.listings, &known, &|_| false).unwrap();
    assert_ne!(of(&memos, &tools), want, "what has just changed may change again");
}

#[test]
fn what_stood_in_a_folders_place_while_it_was_read_is_not_remembered() {
    for stands_there in [None, Some("another release")] {
        let ((memos, tools), (no_memos, aside)) = (tools(), tools());
        let (folder, aside) = (tools.path().join("lib/a/b"), aside.path().join("b"));
        let looked = look(tools.path(), None).unwrap();
        fs::rename(&folder, &aside).unwrap();
        fs::create_dir(&folder).unwrap();
        stands_there.inspect(|text| fs::write(folder.join("c"), text).unwrap());
        digest_at(
            memos.path(),
            tools.path(),
            &looked,
            &CancellationToken::new(),
            now_ns() + RACY_NS,
        )
        .unwrap();
        fs::remove_dir_all(&folder).unwrap();
        fs::rename(&aside, &folder).unwrap();
        assert_eq!(of(&memos, &tools), of(&no_memos, &tools), "{stands_there:?}");
    }
}

#[test]
fn a_reading_that_is_cancelled_gives_no_digest_and_is_not_lost() {
    let ((memos, tools), (no_memos, _)) = (tools(), tools());
    let many = 2 * threads::file_thread_count() * TAKE_FILES;
    (0..many).for_each(|number| fs::write(tools.path().join(format!("lib/{number}")), "").unwrap());
    let (looked, cancel) = (look(tools.path(), None).unwrap(), CancellationToken::new());
    cancel.cancel();
    let cancelled = digest_at(memos.path(), tools.path(), &looked, &cancel, now_ns() + RACY_NS);
    assert!(matches!(cancelled, Err(PlatformError::Cancelled)), "{cancelled:?}");
    assert!(!knows(memos.path(), tools.path()));
    let known = load(&memos.path().join(memo_name(tools.path()) + ".part")).unwrap().len();
    assert!((TAKE_FILES..many).contains(&known), "{known}");
    assert_eq!(of(&memos, &tools), of(&no_memos, &tools));
}

#[test]
fn a_damaged_memo_is_as_good_as_none() {
    let (memos, tools) = tools();
    let before = of(&memos, &tools);
    let file = memos.path().join(memo_name(tools.path()));
    let mut bytes = fs::read(&file).unwrap();
    bytes[20] ^= 1;
    fs::write(&file, bytes).unwrap();
    assert!(load(&file).is_none());
    assert_eq!(before, of(&memos, &tools));
}

#[test]
fn old_memos_go_and_so_do_too_many() {
    let memos = tempfile::tempdir().unwrap();
    let write = |name: &str, age: Duration| {
        let file = File::create(memos.path().join(name)).unwrap();
        file.set_modified(SystemTime::now() - age).unwrap();
    };
    let names = || fs::read_dir(memos.path()).unwrap().count();
    fs::create_dir(memos.path().join("job")).unwrap();
    write("old", MEMO_AGE_MAX + Duration::from_secs(60));
    write("new", Duration::ZERO);
    forget_old(memos.path());
    assert_eq!(names(), 2);
    (0..=MEMOS_MAX).for_each(|number| write(&number.to_string(), Duration::from_secs(9)));
    forget_old(memos.path());
    assert!(memos.path().join("new").exists());
    assert_eq!(names(), MEMOS_MAX + 1);
}

#[test]
fn what_is_not_there_has_a_digest_too() {
    let memos = tempfile::tempdir().unwrap();
    let missing = memos.path().join("none");
    let looked = look(&missing, None).unwrap();
    let sums = digest(memos.path(), &missing, &looked, &CancellationToken::new()).unwrap();
    assert_eq!(sums.digest, combine(&[], |_, _, _| ()));
}

fn files(looked: &Looked) -> impl Iterator<Item = Spot> {
    looked.listings.iter().enumerate().flat_map(|(folder, listing)| {
        let entries = listing.entries.iter().enumerate();
        let files = entries.filter(|(_, entry)| entry.kind == Kind::File);
        files.map(move |(index, _)| (folder, index))
    })
}

fn tools() -> (tempfile::TempDir, tempfile::TempDir) {
    let tools = tempfile::tempdir().unwrap();
    mode(tools.path(), 0o755);
    for folder in ["bin", "lib", "lib/a/b", "share"] {
        fs::create_dir_all(tools.path().join(folder)).unwrap();
    }
    for file in ["bin/cc", "lib/libc", "lib/a/b/c"] {
        fs::write(tools.path().join(file), file.rsplit('/').next().unwrap()).unwrap();
    }
    mode(&tools.path().join("bin/cc"), 0o755);
    symlink("cc", tools.path().join("bin/c99")).unwrap();
    (tempfile::tempdir().unwrap(), tools)
}

fn of(memos: &tempfile::TempDir, tools: &tempfile::TempDir) -> Hash {
    let looked = look(tools.path(), None).unwrap();
    digest(memos.path(), tools.path(), &looked, &CancellationToken::new()).unwrap().digest
}

fn mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}
