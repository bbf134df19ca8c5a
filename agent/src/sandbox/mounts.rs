//! The mounts of a sandbox, one function for each kind.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::pivot_root;
use steading_cas::mounts_below;

use super::{Bind, Cover, SandboxError, at};

/// Of the new root, which holds mount points, links and a few small files. KiB.
const ROOT_KIB_MAX: u32 = 16 << 10;

const NONE: Option<&str> = None;

/// Devices that a program may expect. None of them reaches anything of the machine.
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

pub(crate) fn private() -> Result<(), SandboxError> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)
        .map_err(at("cannot stop mount propagation to the host under", Path::new("/")))
}

pub(super) fn root(root: &Path) -> Result<(), SandboxError> {
    tmpfs(root, &format!("mode=0755,size={ROOT_KIB_MAX}k"))
}

pub(crate) fn tmpfs(target: &Path, options: &str) -> Result<(), SandboxError> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options))
        .map_err(at("cannot mount a tmpfs at", target))
}

/// `/proc` of the pid namespace that this process is in.
pub(super) fn proc(root: &Path) -> Result<(), SandboxError> {
    let target = folder(root, Path::new("/proc"))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), &target, Some("proc"), flags, NONE)
        .map_err(at("cannot mount proc at", &target))
}

pub(super) fn devices(root: &Path) -> Result<(), SandboxError> {
    let dev = folder(root, Path::new("/dev"))?;
    for name in DEVICES {
        let source = Path::new("/dev").join(name);
        let target = dev.join(name);
        fs::write(&target, b"").map_err(at("cannot create", &target))?;
        mount(Some(&source), &target, NONE, MsFlags::MS_BIND, NONE)
            .map_err(at("cannot bind-mount the device", &source))?;
    }
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
        ("ptmx", "pts/ptmx"),
    ] {
        symlink(target, dev.join(name))
            .map_err(at("cannot create the symlink", &dev.join(name)))?;
    }
    tmpfs(&folder(root, Path::new("/dev/shm"))?, "mode=1777")?;
    let pts = folder(root, Path::new("/dev/pts"))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    // Few programs want a terminal; a kernel that refuses costs those only.
    let options = Some("newinstance,ptmxmode=0666,mode=0620");
    let _ = mount(Some("devpts"), &pts, Some("devpts"), flags, options);
    Ok(())
}

/// Shows `bind.source` at `bind.target`, with all that is mounted below it.
pub(super) fn bind(root: &Path, bind: &Bind) -> Result<(), SandboxError> {
    let source = &bind.source;
    let about = fs::metadata(source).map_err(at("cannot find", source))?;
    let target =
        if about.is_dir() { folder(root, &bind.target)? } else { file(root, &bind.target, "")? };
    let opened = bind.exact.then(|| open_exact(source)).transpose()?;
    let from = opened.as_ref().map_or_else(|| source.clone(), path_of);
    mount(Some(&from), &target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
        .map_err(at("cannot bind-mount", source))?;
    restrict(&target, bind.writable)?;
    if about.is_dir() {
        for below in mounts_below(&target).map_err(at("cannot list mounts in", &target))? {
            restrict(&below, bind.writable)?;
        }
    }
    Ok(())
}

/// Puts something empty over what a bind shows.
pub(super) fn cover(root: &Path, cover: &Cover) -> Result<(), SandboxError> {
    let target = below(root, &cover.target);
    // By no link: what that leads to is shown or covered by itself.
    match fs::symlink_metadata(&target) {
        Ok(about) if about.is_dir() == cover.folder && !about.is_symlink() => (),
        // Gone since it was looked at; the look after the command sees that, too.
        _ => return Ok(()),
    }
    if cover.folder {
        return tmpfs(&target, "mode=0755,size=4k,nr_inodes=1,ro");
    }
    mount(Some("/dev/null"), &target, NONE, MsFlags::MS_BIND, NONE)
        .map_err(at("cannot hide", &target))
}

/// Opens what stands at a path, unless a link has come in its way since it was looked at.
fn open_exact(path: &Path) -> Result<OwnedFd, SandboxError> {
    let opened = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
        .map_err(at("cannot open", path))?;
    let is = fs::read_link(path_of(&opened)).map_err(at("cannot resolve", path))?;
    if is == path {
        return Ok(opened);
    }
    let moved = io::Error::other("the path was replaced by a symlink");
    Err(at("cannot bind-mount", path)(moved))
}

/// A path that leads to an open file, whatever its names are.
fn path_of(file: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// No set-uid, no devices and, unless `writable`, no writes through this mount.
fn restrict(target: &Path, writable: bool) -> Result<(), SandboxError> {
    let mut flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    if !writable {
        flags |= MsFlags::MS_RDONLY;
    }
    let now = statvfs(target).map_err(at("cannot read the mount flags of", target))?.flags();
    // A user namespace may not take these off what the outside mounted with them.
    for (have, keep) in [
        (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ] {
        if now.contains(have) {
            flags |= keep;
        }
    }
    mount(NONE, target, NONE, flags, NONE).map_err(at("cannot set the mount flags of", target))
}

/// Makes `root` the root, and the outside unreachable.
pub(crate) fn pivot(root: &Path) -> Result<(), SandboxError> {
    let step = at("cannot change the root directory to", root);
    std::env::set_current_dir(root).map_err(at("cannot enter", root))?;
    // The old root lands on top of the new one, and is taken off again.
    pivot_root(".", ".").map_err(&step)?;
    umount2(".", MntFlags::MNT_DETACH).map_err(&step)?;
    std::env::set_current_dir("/").map_err(at("cannot enter", root))
}

/// The same, and nobody writes to it.
pub(super) fn enter(root: &Path) -> Result<(), SandboxError> {
    pivot(root)?;
    let flags = MsFlags::MS_BIND
        | MsFlags::MS_REMOUNT
        | MsFlags::MS_RDONLY
        | MsFlags::MS_NOSUID
        | MsFlags::MS_NODEV;
    mount(NONE, "/", NONE, flags, NONE)
        .map_err(at("cannot remount the root directory read-only at", root))
}

/// Makes sure of the folder `inside` below `root`, and returns where it is.
pub(super) fn folder(root: &Path, inside: &Path) -> Result<PathBuf, SandboxError> {
    let path = straight(root, inside)?;
    fs::create_dir_all(&path).map_err(at("cannot create the directory", &path))?;
    Ok(path)
}

/// Makes sure of the file `inside` below `root`, and returns where it is.
pub(super) fn file(root: &Path, inside: &Path, content: &str) -> Result<PathBuf, SandboxError> {
    if let Some(parent) = inside.parent() {
        folder(root, parent)?;
    }
    let path = straight(root, inside)?;
    if !path.exists() {
        fs::write(&path, content).map_err(at("cannot write", &path))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
            .map_err(at("cannot set the permissions of", &path))?;
    }
    Ok(path)
}

pub(super) fn link(root: &Path, inside: &Path, target: &Path) -> Result<(), SandboxError> {
    if let Some(parent) = inside.parent() {
        folder(root, parent)?;
    }
    let path = straight(root, inside)?;
    symlink(target, &path).map_err(at("cannot create the symlink", &path))
}

/// The path of `inside`, which no link may lead elsewhere: what is made there is made with this
/// process's rights, and folders of a job are below. Only those at the top, as `/bin`, are the
/// sandbox's own.
fn straight(root: &Path, inside: &Path) -> Result<PathBuf, SandboxError> {
    let path = below(root, inside);
    if inside.components().any(|part| part == Component::ParentDir) {
        return Err(at("cannot create a mount point at", inside)(io::Error::other(
            "the path contains `..`",
        )));
    }
    let parts = path.ancestors().take_while(|above| above.parent() != Some(root) && *above != root);
    for above in parts {
        if above.is_symlink() {
            let why = io::Error::other("the path is a symlink");
            return Err(at("cannot create a mount point at", above)(why));
        }
    }
    Ok(path)
}

fn below(root: &Path, inside: &Path) -> PathBuf {
    root.join(inside.strip_prefix("/").unwrap_or(inside))
}

/// Hears of what is mounted or detached where it was made.
#[derive(Debug)]
pub(crate) struct Changes(File);

impl Changes {
    /// Of this process's mounts.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub(crate) fn hear() -> io::Result<Self> {
        File::open("/proc/self/mounts").map(Self)
    }

    /// Whether there were any since this was asked last.
    pub(crate) fn were_any(&self) -> bool {
        let mut mounts = [PollFd::new(self.0.as_fd(), PollFlags::POLLPRI)];
        poll(&mut mounts, PollTimeout::ZERO) != Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_made_where_a_link_of_a_job_leads() {
        let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir_all(root.path().join("home/runner")).unwrap();
        symlink(other.path(), root.path().join("home/runner/tools")).unwrap();
        symlink("usr/bin", root.path().join("bin")).unwrap();
        fs::create_dir_all(root.path().join("usr/bin")).unwrap();
        for inside in [
            "/home/runner/tools/a",
            "/home/runner/tools/a/b",
            "/home/runner/tools",
            "/home/new/../../../x",
        ] {
            folder(root.path(), Path::new(inside)).unwrap_err();
            file(root.path(), Path::new(inside), "").unwrap_err();
        }
        assert_eq!(fs::read_dir(other.path()).unwrap().count(), 0);
        folder(root.path(), Path::new("/home/runner/more/a")).unwrap();
        folder(root.path(), Path::new("/bin/more")).unwrap();
    }
}
