//! File system calls relative to an open directory. They do not follow symbolic links unless their
//! documentation says so.

use std::ffi::{CStr, CString, OsStr};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{FileStat, Mode, SFlag};
use nix::unistd::{Gid, Uid};
use rustix::fs::{FileType, RawDir};

/// Flags for opening a directory.
pub(crate) const DIRECTORY: OFlag =
    OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Flags for opening a file for reading. `O_NONBLOCK` keeps the call from hanging on a FIFO.
pub(crate) const READ: OFlag = OFlag::O_RDONLY
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_NONBLOCK)
    .union(OFlag::O_NOCTTY)
    .union(OFlag::O_CLOEXEC);

/// Maximum number of retries for a path lookup that races with a rename.
const RACES_MAX: usize = 100;

/// Buffer size for reading directory entries.
const LISTING_BYTES: usize = 16 << 10;

/// The file metadata that is compared to detect a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileStamp {
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    pub(crate) size: u64,
    /// Modification and change times, in nanoseconds since the Unix epoch.
    pub(crate) mtime_ns: i64,
    pub(crate) ctime_ns: i64,
}

impl FileStamp {
    pub(crate) fn new(stat: &FileStat) -> Self {
        Self {
            dev: stat.st_dev,
            ino: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mtime_ns: stat.st_mtime.wrapping_mul(1_000_000_000).wrapping_add(stat.st_mtime_nsec),
            ctime_ns: stat.st_ctime.wrapping_mul(1_000_000_000).wrapping_add(stat.st_ctime_nsec),
        }
    }
}

/// Opens a path inside `directory`, and fails if any component is a symbolic link. The empty path
/// opens the directory itself.
pub(crate) fn open_beneath(
    directory: impl AsFd,
    path: &OsStr,
    flags: OFlag,
) -> Result<OwnedFd, Errno> {
    let path = if path.is_empty() { OsStr::new(".") } else { path };
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    match openat2(directory.as_fd(), path, how) {
        // `openat2` is unavailable on old kernels and under some seccomp filters.
        Err(Errno::ENOSYS | Errno::EPERM) => open_stepwise(directory, path, flags),
        result => result,
    }
}

fn open_stepwise(directory: impl AsFd, path: &OsStr, flags: OFlag) -> Result<OwnedFd, Errno> {
    let mut parent = openat(directory.as_fd(), ".", DIRECTORY, Mode::empty())?;
    let mut parts = Path::new(path).components().peekable();
    while let Some(part) = parts.next() {
        let name = match part {
            Component::Normal(name) => name,
            Component::CurDir => OsStr::new("."),
            _ => return Err(Errno::EXDEV),
        };
        if parts.peek().is_none() {
            return openat(&parent, name, flags | OFlag::O_NOFOLLOW, Mode::empty());
        }
        parent = openat(&parent, name, DIRECTORY, Mode::empty())?;
    }
    Err(Errno::ENOENT)
}

/// Opens a subdirectory without following symbolic links.
pub(crate) fn open_directory(directory: impl AsFd, path: &OsStr) -> Result<OwnedFd, Errno> {
    open_beneath(directory, path, DIRECTORY)
}

/// Opens an immediate subdirectory by its raw name, which need not be UTF-8.
pub(crate) fn open_named(directory: impl AsFd, name: &CStr) -> Result<OwnedFd, Errno> {
    openat(directory, name, DIRECTORY, Mode::empty())
}

/// Opens the directory at a trusted path, following symbolic links.
pub(crate) fn open_root(path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    nix::fcntl::open(path, flags, Mode::empty())
}

/// Returns the metadata of `path`, without following a final symbolic link.
pub(crate) fn stat_at(
    directory: impl AsFd,
    path: &(impl nix::NixPath + ?Sized),
) -> Result<FileStat, Errno> {
    nix::sys::stat::fstatat(directory, path, AtFlags::AT_SYMLINK_NOFOLLOW)
}

/// Returns a `/proc/self/fd` path for an open file, which stays valid after a rename.
pub(crate) fn path_to(file: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Returns the file type bits of a file's mode.
pub(crate) fn kind(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits())
}

/// Lists a directory's entry names in arbitrary order, excluding `.` and `..`.
pub(crate) fn names(directory: &OwnedFd) -> Result<Vec<CString>, Errno> {
    Ok(listing(directory)?.into_iter().map(|(name, _)| name).collect())
}

/// Lists a directory's entries with their types. Some file systems report [`FileType::Unknown`].
pub(crate) fn listing(directory: &OwnedFd) -> Result<Vec<(CString, FileType)>, Errno> {
    first_names(directory, usize::MAX)
}

/// Like [`listing`], but returns at most `most` entries.
pub(crate) fn first_names(
    directory: &OwnedFd,
    most: usize,
) -> Result<Vec<(CString, FileType)>, Errno> {
    // Reopen the directory, because reading entries moves the descriptor's position.
    let directory = openat(directory, ".", DIRECTORY, Mode::empty())?;
    let mut buffer = [MaybeUninit::uninit(); LISTING_BYTES];
    let (mut entries, mut all) = (RawDir::new(directory, &mut buffer), Vec::new());
    while all.len() < most
        && let Some(entry) = entries.next()
    {
        match entry {
            Ok(entry) if [c".", c".."].contains(&entry.file_name()) => (),
            Ok(entry) => all.push((entry.file_name().to_owned(), entry.file_type())),
            // The directory was removed concurrently, so it has no more entries.
            Err(rustix::io::Errno::NOENT) => break,
            Err(errno) => return Err(Errno::from_raw(errno.raw_os_error())),
        }
    }
    Ok(all)
}

/// Opens a subdirectory, following symbolic links that stay inside `directory`. Without `openat2`,
/// no links are followed.
pub(crate) fn open_directory_beneath(directory: impl AsFd, path: &Path) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    open_linked(directory, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
}

/// Like [`open_directory_beneath`], for any type of file.
pub(crate) fn open_linked(
    directory: impl AsFd,
    path: &Path,
    flags: OFlag,
) -> Result<OwnedFd, Errno> {
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH);
    for _ in 0..RACES_MAX {
        match openat2(directory.as_fd(), path, how) {
            // A concurrent rename kept the kernel from verifying that the path stays inside the
            // directory.
            Err(Errno::EAGAIN) => (),
            Err(Errno::ENOSYS | Errno::EPERM) => {
                return open_stepwise(directory, path.as_os_str(), flags);
            }
            result => return result,
        }
    }
    Err(Errno::EAGAIN)
}

/// Sets a new directory's mode to 0755, regardless of the umask, and sets its owner.
pub(crate) fn init_new_directory(
    directory: &OwnedFd,
    owner: Option<(u32, u32)>,
) -> Result<(), Errno> {
    nix::sys::stat::fchmod(directory, Mode::from_bits_truncate(0o755))?;
    set_owner(directory, owner)
}

/// Changes a file's user and group to `owner`, if given.
pub(crate) fn set_owner(file: impl AsFd, owner: Option<(u32, u32)>) -> Result<(), Errno> {
    let Some((uid, gid)) = owner else { return Ok(()) };
    nix::unistd::fchown(file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
}
