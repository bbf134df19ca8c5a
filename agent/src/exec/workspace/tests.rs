//! Tests that a job's directories are clean, confined, and isolated from earlier jobs.

use std::fs::{File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

use nix::unistd::getegid;
use steading_capabilities::skip;

use super::layout::{FILES, TEMP, TOOLS};
use super::reset::TOOLS_MAX;
use super::*;

#[test]
fn tool_cache_is_made_writable_and_symlinked_tools_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (root, own) = (dir.path().join("0"), dir.path().join("own/node"));
    (0..=TOOLS_MAX).for_each(|it| fs::create_dir_all(own.join(it.to_string())).unwrap());
    let (job, tools) = (Workspace::create(root.clone(), None).unwrap(), root.join(TOOLS));
    fs::set_permissions(&tools, Permissions::from_mode(0o555)).unwrap();
    job.clear().unwrap();
    assert_eq!(fs::metadata(&tools).unwrap().mode() & 0o777, 0o755);
    fs::remove_dir(&tools).unwrap();
    symlink(dir.path().join("own"), &tools).unwrap();
    job.clear().unwrap();
    assert_eq!(fs::read_dir(own).unwrap().count(), TOOLS_MAX + 1);
    fs::remove_dir_all(dir.path().join("own")).unwrap();
    job.clear().unwrap();
    assert!(tools.is_dir(), "a link that leads nowhere goes");
}

#[test]
fn a_script_is_written_whatever_the_step_before_has_put_in_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let job = Workspace::create(dir.path().join("0"), None).unwrap();
    let script = dir.path().join("0").join(FILES).join("script.sh");
    nix::unistd::mkfifo(&script, nix::sys::stat::Mode::S_IRWXU).unwrap();
    job.put_shared("script.sh", b"true", false).unwrap();
    assert_eq!(fs::read(script).unwrap(), b"true");
}

#[test]
fn a_new_job_finds_nothing_of_the_one_before() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("0");
    let elsewhere = dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("kept"), "").unwrap();
    let job = Workspace::create(root.clone(), None).unwrap();
    fs::create_dir_all(job.dir().join("a/b")).unwrap();
    fs::write(job.dir().join("a/b/c"), "").unwrap();
    fs::set_permissions(job.dir().join("a/b"), Permissions::from_mode(0o555)).unwrap();
    symlink(&elsewhere, job.step_paths().temp.clone().join("link")).unwrap();
    fs::remove_dir(job.step_paths().home.clone()).unwrap();
    symlink(&elsewhere, job.step_paths().home.clone()).unwrap();
    job.put_shared("set_env", b"A=1", true).unwrap();
    assert_eq!(job.take_shared("set_env").unwrap(), b"A=1");

    let next = Workspace::create(root, None).unwrap();
    next.put_shared("set_env", b"", true).unwrap();
    assert_eq!(next.take_shared("set_env").unwrap(), b"");
    for folder in [next.dir(), next.step_paths().temp.clone(), next.step_paths().home.clone()] {
        assert!(!fs::symlink_metadata(&folder).unwrap().is_symlink());
        assert_eq!(fs::read_dir(folder).unwrap().count(), 0);
    }
    assert!(elsewhere.join("kept").exists());
}

#[test]
fn a_script_keeps_nothing_of_a_longer_one() {
    let dir = tempfile::tempdir().unwrap();
    let job = Workspace::create(dir.path().join("0"), None).unwrap();
    for script in ["echo one two", "echo", ""] {
        let file = job.put_shared("script.sh", script.as_bytes(), false).unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), script);
    }
}

#[test]
fn paths_of_a_dedicated_user_cannot_escape() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let job = Workspace::create(dir.path().join("0"), some_user()).unwrap();
    symlink(&elsewhere, job.dir().join("out")).unwrap();
    symlink("w", job.dir().join("in")).unwrap();
    fs::create_dir(job.dir().join("w")).unwrap();

    for inside in
        [Path::new("in"), &job.dir(), &job.step_paths().temp.clone(), &job.dir().join("w")]
    {
        job.open_dir(inside).unwrap();
    }
    job.create_dir(Path::new("in/new/deep")).unwrap();
    assert!(job.dir().join("w/new/deep").is_dir());
    for outside in
        [Path::new("out"), Path::new("../../.."), &elsewhere, &job.dir().join("../../../files")]
    {
        assert!(leaves_workspace(&job.open_dir(outside).unwrap_err()), "{outside:?}");
        job.create_dir(&outside.join("new")).unwrap_err();
    }
    assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 0);
}

#[test]
fn directories_of_a_dedicated_user_are_private_and_new() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("0");
    let job = Workspace::create(root.clone(), some_user()).unwrap();
    let meta = fs::metadata(&root).unwrap();
    assert_eq!((meta.mode() & 0o7777, Some(meta.gid())), (0o710, some_user().map(|u| u.1)));
    job.put_shared("set_env", b"", true).unwrap();
    // Simulate an earlier job that kept these files open or passed them to another process.
    let kept = [
        job.dir(),
        job.step_paths().temp.clone(),
        job.step_paths().home.clone(),
        job.shared_file("set_env"),
    ]
    .map(|path| (File::open(&path).unwrap(), path));

    let next = Workspace::create(root, some_user()).unwrap();
    next.put_shared("set_env", b"", true).unwrap();
    for (file, path) in kept {
        let (old, new) = (file.metadata().unwrap(), fs::metadata(&path).unwrap());
        assert_ne!(old.ino(), new.ino(), "{}", path.display());
    }
}

#[test]
fn workspace_is_named_after_the_repository() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("0");
    let slot = Workspace::create(root.clone(), None).unwrap().with_home();
    let view = slot.clone().with_mounts(true).view();
    let long = "n".repeat(300);
    for (repository, name) in [
        ("octo/hello.js", "hello.js"),
        ("group/subgroup/w", "w"),
        ("octo/a b\n\0é", "a-b---"),
        ("octo/..", "workspace"),
        (&long, &long[..100]),
        ("", "workspace"),
    ] {
        let job = slot.clone().for_repository(repository).unwrap().with_mounts(true);
        assert_eq!(job.step_paths().workspace, Path::new("/runner/work").join(name).join(name));
        assert_eq!(job.dir(), root.join("work").join(name).join(name));
        assert_eq!(job.view(), view, "{repository}");
        let inode = fs::metadata(job.dir()).unwrap().ino();
        let next = slot.create_again(StaleFiles::FailIfPresent).unwrap();
        assert_eq!(fs::metadata(next.dir()).unwrap().ino(), inode, "{repository}");
    }
}

#[test]
fn every_spelling_of_a_job_directory_is_translated() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("0");
    let job = Workspace::create(root.clone(), some_user()).unwrap().for_repository("o/n").unwrap();
    let job = job.with_mounts(true);
    let StepPaths { temp, home, files, tools, .. } = job.step_paths();
    let constants = [CONSTANT_TEMP, CONSTANT_HOME, CONSTANT_FILES, CONSTANT_TOOLS];
    assert_eq!([temp, home, files, tools].map(|it| it.to_str().unwrap()), constants);
    for (seen, inside) in [
        ("/runner/work/n/n", "work/n/n"),
        (CONSTANT_WORK, "work"),
        (CONSTANT_HOME, "home/runner"),
        (CONSTANT_REAL_HOME, "home/runner"),
        (CONSTANT_TEMP, "_temp"),
        ("/tmp", "tmp"),
        ("/runner/tmp", "tmp"),
        ("/var/tmp", "var/tmp"),
    ] {
        assert_eq!(job.host_path(Path::new(seen)), root.join(inside));
        job.create_dir(&Path::new(seen).join("new")).unwrap();
        fs::remove_dir(root.join(inside).join("new")).unwrap();
    }
    for other in [Path::new("/home/runner2"), Path::new("/opt"), &job.dir()] {
        assert_eq!(job.host_path(other), other);
    }
}

#[test]
fn paths_in_old_cache_entries_lead_to_the_new_directories() {
    let dir = tempfile::tempdir().unwrap();
    // The temporary directory stands for the job's `/`.
    let root = dir.path().canonicalize().unwrap().join("runner");
    fs::create_dir(root.with_file_name("usr")).unwrap();
    let job = Workspace::create(root.clone(), None).unwrap().for_repository("o/n").unwrap();
    let paths = job.step_paths();
    for (old, new) in [
        (root.join("work/w"), &paths.workspace),
        (root.join("temp"), &paths.temp),
        (root.join("tools"), &paths.tools),
        (job.dir().join("../../../home/runner"), &paths.home),
        (job.dir().join("../../../var/tmp"), &root.join("var/tmp")),
        (job.dir().join("../../../usr"), &root.with_file_name("usr")),
    ] {
        assert_eq!(old.canonicalize().unwrap(), *new);
    }
}

#[test]
fn files_next_to_the_job_directories_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("0");
    let job = Workspace::create(root.clone(), None).unwrap();
    for left in ["left", "home/left", "var/left", "work/left", "work/w", "temp"] {
        let path = root.join(left);
        if_exists(fs::remove_file(&path)).unwrap();
        fs::write(&path, "").unwrap();
        job.create_again(StaleFiles::FailIfPresent).expect_err(left);
        job.create_again(StaleFiles::Delete).unwrap();
        assert!(!path.is_file(), "{left}");
    }
}

#[test]
fn slot_directory_keeps_the_job_private() {
    if !geteuid().is_root() {
        return skip("root", "only root can change the owner of a file");
    }
    let slot = tempfile::tempdir().unwrap();
    fs::set_permissions(slot.path(), Permissions::from_mode(0o700)).unwrap();
    let root = slot.path().join(JOB_DIR);
    let access = |path: &Path| {
        let meta = fs::metadata(path).unwrap();
        (meta.mode() & 0o7777, meta.uid(), meta.gid())
    };
    let job = Workspace::create(root.clone(), Some((60_001, 60_001))).unwrap();
    job.put_shared(EVENT_FILE, b"{}", false).unwrap();
    for (trusted, mode) in
        [("", 0o755), ("home", 0o755), ("var", 0o755), (FILES, 0o711), ("files/event.json", 0o644)]
    {
        assert_eq!(access(&root.join(trusted)), (mode, KEEPER, 0), "{trusted}");
    }
    assert_eq!(access(slot.path()), (0o710, 0, 60_001));
    job.clone().for_container(Some((60_002, 60_002))).unwrap();
    assert_eq!(access(slot.path()), (0o710, 0, 60_002));
    assert_eq!(access(&job.dir()), (0o755, 60_002, 60_002));
    job.clear().unwrap();
    assert_eq!(access(slot.path()), (0o710, 0, 60_001));
}

#[test]
fn parent_that_is_not_a_slot_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).unwrap();
    let job = Workspace::create(dir.path().join(JOB_DIR), None).unwrap();
    let job = job.for_container(some_user()).unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
    assert_eq!((mode(dir.path()), mode(job.root())), (0o1777, 0o710));
}

#[test]
fn action_cannot_be_written_over_the_shared_files() {
    let dir = tempfile::tempdir().unwrap();
    let job = Workspace::create(dir.path().join("0"), some_user()).unwrap();
    let (_, owner) = job.create_action_dir(Path::new("owner")).unwrap();
    symlink("../..", owner.join("repository")).unwrap();
    let error = job.create_action_dir(Path::new("owner/repository")).unwrap_err();
    assert!(leaves_workspace(&error), "{error}");
}

/// Returns the current user, who needs no privileges to become the owner of the test's files.
fn some_user() -> Option<(u32, u32)> {
    Some((geteuid().as_raw(), getegid().as_raw()))
}

#[test]
fn extended_attributes_and_hard_links_are_removed_with_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("job"), None).unwrap();
    let (own, event) = (dir.path().join("own"), workspace.root().join("files/event.json"));
    fs::write(&own, "a person's").unwrap();
    fs::hard_link(&own, event).unwrap();
    let flags = rustix::fs::XattrFlags::empty();
    let folders = [workspace.dir(), workspace.root().join(FILES)];
    let noted =
        folders.iter().try_for_each(|it| rustix::fs::setxattr(it, "user.note", b"left", flags));
    workspace.clear().unwrap();
    assert_eq!(fs::read_to_string(own).unwrap(), "a person's");
    if let Err(error) = noted {
        return skip("xattr", format!("the file system has no extended attributes: {error}"));
    }
    for folder in folders {
        assert!(
            folder.is_dir() && rustix::fs::getxattr(folder, "user.note", &mut [0; 8][..]).is_err()
        );
    }
}

#[test]
fn shared_file_with_another_owner_is_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let job = Workspace::create(dir.path().join("0"), None).unwrap();
    let event = job.put_shared(EVENT_FILE, b"{}", false).unwrap();
    if let Err(error) = chown(&event, Some(geteuid().as_raw() + 1), None) {
        return skip("root", format!("cannot change the owner of a file: {error}"));
    }
    job.clear().unwrap();
    job.put_shared(EVENT_FILE, b"{}", false).unwrap();
    assert_eq!(fs::metadata(event).unwrap().uid(), geteuid().as_raw());
}

#[test]
fn append_only_directory_is_not_reused() {
    [TEMP, FILES].into_iter().for_each(check_locked);
}

fn check_locked(name: &str) {
    let dir = tempfile::tempdir().unwrap();
    let job = Workspace::create(dir.path().join("0"), None).unwrap();
    let folder = File::open(job.root().join(name)).unwrap();
    let lock = |flags| {
        let had = rustix::fs::ioctl_getflags(&folder)? - rustix::fs::IFlags::APPEND;
        rustix::fs::ioctl_setflags(&folder, had | flags)
    };
    if let Err(error) = lock(rustix::fs::IFlags::APPEND) {
        return skip("file-flags", format!("cannot make a directory append-only: {error}"));
    }
    let cleared = job.clear();
    lock(rustix::fs::IFlags::empty()).unwrap();
    cleared.unwrap_err();
}
