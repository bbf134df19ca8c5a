//! Tests that a job's directories are clean, confined, and isolated from earlier jobs.

use std::fs::File;

use steading_capabilities::skip;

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
    std::os::unix::fs::symlink(dir.path().join("own"), &tools).unwrap();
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
    std::os::unix::fs::symlink(&elsewhere, job.step_paths().temp.clone().join("link")).unwrap();
    fs::remove_dir(job.step_paths().home.clone()).unwrap();
    std::os::unix::fs::symlink(&elsewhere, job.step_paths().home.clone()).unwrap();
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
fn mount_path_in_tmp_is_distinguished_from_job_files() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let (name, root) = (dir.path().file_name().unwrap(), dir.path().join("work/0"));
    for left in ["left", "work/left", "work/0/left"] {
        let job = Workspace::create(root.clone(), None).unwrap();
        assert_eq!(job.mount_path_in_tmp(), name.to_str());
        fs::write(root.join("tmp").join(name).join(left), "").unwrap();
        assert_eq!(job.mount_path_in_tmp(), None, "{left}");
    }
}

#[test]
fn paths_of_a_dedicated_user_cannot_escape() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let job = Workspace::create(dir.path().join("0"), some_user()).unwrap();
    std::os::unix::fs::symlink(&elsewhere, job.dir().join("out")).unwrap();
    std::os::unix::fs::symlink("w", job.dir().join("in")).unwrap();
    fs::create_dir(job.dir().join("w")).unwrap();

    for inside in
        [Path::new("in"), &job.dir(), &job.step_paths().temp.clone(), &job.dir().join("w")]
    {
        job.open_dir(inside).unwrap();
    }
    job.create_dir(Path::new("in/new/deep")).unwrap();
    assert!(job.dir().join("w/new/deep").is_dir());
    for outside in [Path::new("out"), Path::new("../.."), &elsewhere, &job.dir().join("../../c")] {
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

/// Returns the current user, who needs no privileges to become the owner of the test's files.
fn some_user() -> Option<(u32, u32)> {
    Some((geteuid().as_raw(), getegid().as_raw()))
}

#[test]
fn extended_attributes_and_hard_links_are_removed_with_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("job"), None).unwrap();
    let (own, event) = (dir.path().join("own"), workspace.root().join("c/event.json"));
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
