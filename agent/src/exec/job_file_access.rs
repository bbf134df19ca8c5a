//! Opens files on behalf of a job, with only the access that the job's steps have.
//!
//! As on GitHub, an artifact may come from any path on the machine, and the agent can read more
//! than the job's user. The agent therefore checks that user's permissions for every file. It never
//! opens devices or sockets.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat};
use steading_cas::tree::UserView;

use crate::exec::workspace::Workspace;

/// Maximum number of symlinks to follow in one path. The kernel has the same limit.
const LINKS_MAX: u32 = 40;

const READ: OFlag = OFlag::O_RDONLY.union(OFlag::O_NOCTTY).union(OFlag::O_CLOEXEC);

/// Opens the file or directory at the host path `path`, following symlinks. Returns `None` if there
/// is neither. The target must be visible to the job, and readable by the job's user if the job has
/// a dedicated user.
pub(crate) fn open_for(workspace: &Workspace, path: &Path) -> io::Result<Option<OwnedFd>> {
    match find(workspace, path).and_then(|found| read(&found)) {
        Ok(opened) => Ok(opened),
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Like `open_for`, but returns `None` unless the target is inside the job's directories. Symlinks
/// may refer to those directories by the paths that steps see.
pub(crate) fn open_within_job(workspace: &Workspace, path: &Path) -> io::Result<Option<File>> {
    let Some(opened) = open_for(workspace, path)? else { return Ok(None) };
    let place = std::fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd()))?;
    Ok(place.starts_with(workspace.root().canonicalize()?).then(|| opened.into()))
}

/// Applies the permissions and the mounts of the job's steps.
impl UserView for Workspace {
    fn may_read(&self, about: &FileStat) -> bool {
        let is_folder = about.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFDIR.bits();
        self.user()
            .is_none_or(|user| has_permission(about, user, if is_folder { 0o5 } else { 0o4 }))
    }

    fn is_redirected(&self, place: &Path) -> bool {
        self.host_path(place) != place
    }

    fn follow(&self, folder: &Path, target: &Path) -> io::Result<Option<OwnedFd>> {
        open_for(self, &self.host_path(&folder.join(target)))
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
/// resolve symlinks in the agent's mount namespace, not the job's.
fn find(workspace: &Workspace, path: &Path) -> Result<OwnedFd, Errno> {
    let step = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    // Start at the job's root if possible. The job can access its own directories regardless of the
    // permissions of their ancestors.
    let begin = |path: &Path| match path.strip_prefix(workspace.root()) {
        Ok(inside) => Ok((open(workspace.root(), step, Mode::empty())?, inside.to_owned())),
        Err(_) => open("/", step, Mode::empty()).map(|root| (root, path.to_owned())),
    };
    let (mut at, path) = begin(path)?;
    let mut ahead: Vec<_> = names(&path).map(OsStr::to_owned).collect();
    ahead.reverse();
    let (mut links, job) = (0, std::fs::metadata(workspace.root()).map(|it| it.ino()).ok());
    while let Some(name) = ahead.pop() {
        let about = fstat(&at)?;
        let is_job = Some(about.st_ino) == job;
        if !is_job && !workspace.user().is_none_or(|user| has_permission(&about, user, 0o1)) {
            return Err(Errno::EACCES);
        }
        let next = openat(&at, name.as_os_str(), step, Mode::empty())?;
        if fstat(&next)?.st_mode & SFlag::S_IFMT.bits() != SFlag::S_IFLNK.bits() {
            at = next;
            continue;
        }
        links += 1;
        if links > LINKS_MAX {
            return Err(Errno::ELOOP);
        }
        let target = readlinkat(&next, "")?;
        let mut target = Path::new(&target).to_owned();
        if target.is_absolute() {
            (at, target) = begin(&workspace.host_path(&target))?;
        }
        let names: Vec<_> = names(&target).map(OsStr::to_owned).collect();
        ahead.extend(names.into_iter().rev());
    }
    if !workspace.may_read(&fstat(&at)?) {
        return Err(Errno::EACCES);
    }
    let place = format!("/proc/self/fd/{}", at.as_raw_fd());
    let place = std::fs::read_link(place).map_err(|_| Errno::ENOENT)?;
    if workspace.is_redirected(&place) {
        return Err(Errno::ENOENT);
    }
    Ok(at)
}

fn names(path: &Path) -> impl Iterator<Item = &OsStr> {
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
