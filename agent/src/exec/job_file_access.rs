//! Opens files on behalf of a job, with only the access that the job's steps have.
//!
//! As on GitHub, an artifact may come from any path on the machine, and the agent can read more
//! than the job's user. The agent therefore resolves paths in the job's own root directory, and
//! checks that user's permissions for every file. It never opens devices or sockets.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat};
use steading_cas::tree::UserView;

use crate::exec::workspace::Workspace;

/// Maximum number of symlinks to follow in one path. The kernel has the same limit.
const LINKS_MAX: u32 = 40;

const READ: OFlag = OFlag::O_RDONLY.union(OFlag::O_NOCTTY).union(OFlag::O_CLOEXEC);

const LOOK_UP: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Opens the file or directory that steps see at the absolute `path`, following symlinks. Returns
/// `None` if there is neither. If the job has a dedicated user, that user must be able to read it.
pub(crate) fn open_for(workspace: &Workspace, path: &Path) -> io::Result<Option<OwnedFd>> {
    match find(workspace, path).and_then(|found| read(&found)) {
        Ok(opened) => Ok(opened),
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Like `open_for`, but returns `None` unless the target is inside the job's directories.
pub(crate) fn open_within_job(workspace: &Workspace, path: &Path) -> io::Result<Option<File>> {
    let Some(opened) = open_for(workspace, path)? else { return Ok(None) };
    let place = std::fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd()))?;
    let place = workspace.host_path(&place);
    let is_inside =
        place.starts_with(workspace.root()) || place.starts_with(workspace.root().canonicalize()?);
    Ok(is_inside.then(|| opened.into()))
}

/// Applies the permissions and the mounts of the job's steps.
impl UserView for Workspace {
    fn may_read(&self, about: &FileStat) -> bool {
        let is_folder = about.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFDIR.bits();
        self.user()
            .is_none_or(|user| has_permission(about, user, if is_folder { 0o5 } else { 0o4 }))
    }

    fn is_redirected(&self, place: &Path) -> bool {
        // Directories that were opened in the job's root already have the job's mounts below them.
        self.namespaces().is_none() && self.host_path(place) != place
    }

    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>> {
        open_for(self, &folder.join(target))
    }
}

/// Reopens `found` for reading if it is a regular file or a directory. Merely opening a device,
/// such as a terminal, can have side effects.
fn read(found: &OwnedFd) -> Result<Option<OwnedFd>, Errno> {
    let kind = fstat(found)?.st_mode & SFlag::S_IFMT.bits();
    if ![SFlag::S_IFREG.bits(), SFlag::S_IFDIR.bits()].contains(&kind) {
        return Ok(None);
    }
    open(format!("/proc/self/fd/{}", found.as_raw_fd()).as_str(), READ, Mode::empty()).map(Some)
}

/// Resolves `path` one component at a time. A plain `open` would check the agent's permissions and
/// resolve absolute symlinks in the agent's root directory.
fn find(workspace: &Workspace, path: &Path) -> Result<OwnedFd, Errno> {
    let identity = |about: &FileStat| (about.st_dev, about.st_ino);
    let root = workspace.namespaces().map(|it| fstat(it.root())).transpose()?;
    let (mut at, path) = start(workspace, path)?;
    let mut ahead: Vec<_> = names(&path).rev().map(OsStr::to_owned).collect();
    let mut links = 0;
    while let Some(name) = ahead.pop() {
        let about = fstat(&at)?;
        if !workspace.user().is_none_or(|user| has_permission(&about, user, 0o1)) {
            return Err(Errno::EACCES);
        }
        if name == ".." && root.as_ref().map(identity) == Some(identity(&about)) {
            continue;
        }
        let next = openat(&at, name.as_os_str(), LOOK_UP, Mode::empty())?;
        if fstat(&next)?.st_mode & SFlag::S_IFMT.bits() != SFlag::S_IFLNK.bits() {
            at = next;
            continue;
        }
        links += 1;
        if links > LINKS_MAX {
            return Err(Errno::ELOOP);
        }
        let mut target = PathBuf::from(readlinkat(&next, "")?);
        if target.is_absolute() {
            (at, target) = start(workspace, &target)?;
        }
        ahead.extend(names(&target).rev().map(OsStr::to_owned));
    }
    if workspace.may_read(&fstat(&at)?) { Ok(at) } else { Err(Errno::EACCES) }
}

/// Returns the directory at which the lookup of an absolute path starts, and the rest of the path.
fn start(workspace: &Workspace, path: &Path) -> Result<(OwnedFd, PathBuf), Errno> {
    if let Some(namespaces) = workspace.namespaces() {
        return Ok((openat(namespaces.root(), ".", LOOK_UP, Mode::empty())?, path.to_owned()));
    }
    // A container reaches the job's directory regardless of the permissions of its ancestors.
    let path = workspace.host_path(path);
    let (dir, rest) = match path.strip_prefix(workspace.root()) {
        Ok(inside) => (workspace.root(), inside),
        Err(_) => (Path::new("/"), path.as_path()),
    };
    Ok((open(dir, LOOK_UP, Mode::empty())?, rest.to_owned()))
}

fn names(path: &Path) -> impl DoubleEndedIterator<Item = &OsStr> {
    path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(name),
        Component::ParentDir => Some(OsStr::new("..")),
        _ => None,
    })
}

/// Whether the file's mode grants the bits `right` to the user: 1 for search, 4 for read.
fn has_permission(about: &FileStat, (user, group): (u32, u32), right: u32) -> bool {
    let whose = match () {
        () if about.st_uid == user => 6,
        () if about.st_gid == group => 3,
        () => 0,
    };
    about.st_mode >> whose & right == right
}
