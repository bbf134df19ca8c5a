//! Recursively removes a tree below an open directory. Removal works at any depth and with any
//! permissions, and never deletes files on another mount.

use std::collections::VecDeque;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;

use nix::errno::Errno;
use nix::fcntl::{OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;
use nix::unistd::UnlinkatFlags;
use rustix::fs::FileType;

use crate::fs::mounts;
use crate::fs::syscalls::{DIRECTORY, listing, names, open_named};
use crate::util::threads;

/// Maximum recursion depth. Deeper directories are first moved to the top of the tree. Each level
/// holds a file descriptor, and a process may be limited to 1024.
const REMOVE_DEPTH_MAX: usize = 100;

/// The number of threads that remove a large tree, and the number of entries that a thread takes at
/// a time. The threads spend about half their time waiting for the disk.
const REMOVE_THREADS: (usize, usize) = (4, 8);

/// Limits on the search for parallel work: the number of directories that are listed and kept open,
/// and the number of entries collected.
const PARALLEL_DIRS_MAX: usize = 32;
const PARALLEL_ENTRIES_MAX: usize = 10_000;

/// A tree is removed on a single thread if it has fewer than this many entries and fewer than
/// `PARALLEL_DIRS_MAX` directories.
const PARALLEL_ENTRIES_MIN: usize = 256;

/// Maximum number of renames in one removal. Only a process that keeps creating directories can
/// cause this limit to be reached.
const RENAMES_MAX: usize = 1_000_000;

/// Like [`remove_at`], but first detaches any mounts that block the removal. Use it only for trees
/// that are no longer in use.
pub(crate) fn detach_and_remove(directory: impl AsFd, name: &CStr) -> io::Result<()> {
    match remove_at(&directory, name) {
        Err(Errno::EBUSY) => {
            mounts::detach(&directory, OsStr::from_bytes(name.to_bytes()))?;
            Ok(remove_at(&directory, name)?)
        }
        removed => Ok(removed?),
    }
}

/// Recursively removes the entry `name`, if it exists. Fails with `EBUSY` at a mount point, without
/// deleting any mounted file.
pub(crate) fn remove_at(directory: impl AsFd, name: &CStr) -> Result<(), Errno> {
    let Some(top) = open_unless_removed(directory.as_fd(), name)? else { return Ok(()) };
    remove_in_parallel(&top, retry_with_access(&top, || listing(&top))?);
    remove_open(directory.as_fd(), name, &top, REMOVE_DEPTH_MAX)
}

/// Removes most of a large tree below `entries` using several threads. Errors are ignored, and the
/// caller must remove whatever remains.
pub(crate) fn remove_in_parallel(top: &OwnedFd, entries: Vec<(CString, FileType)>) {
    let mut ahead = VecDeque::from_iter(entries.into_iter().map(|entry| (None, entry)));
    // Each work item is an entry of `top` or of a directory in `opened`. No work item contains
    // another.
    let (mut opened, mut shares) = (Vec::<OwnedFd>::new(), Vec::new());
    while let Some((above, (name, kind))) = ahead.pop_front() {
        if kind == FileType::Directory
            && opened.len() < PARALLEL_DIRS_MAX
            && ahead.len() + shares.len() < PARALLEL_ENTRIES_MAX
            && let Ok(inner) =
                open_unmounted(above.map_or(top, |at: usize| &opened[at]).as_fd(), &name)
            && let Ok(entries) = listing(&inner)
        {
            ahead.extend(entries.into_iter().map(|entry| (Some(opened.len()), entry)));
            opened.push(inner);
        } else {
            shares.push((above, name));
        }
    }
    if opened.len() == PARALLEL_DIRS_MAX || shares.len() >= PARALLEL_ENTRIES_MIN {
        threads::map(&shares, REMOVE_THREADS, |(above, name)| {
            let directory = above.map_or(top, |at| &opened[at]);
            let open = || open_unless_removed(directory.as_fd(), name);
            // Do not change the mode of `top`, which the caller may keep.
            if let Ok(Some(inner)) =
                if above.is_some() { retry_with_access(directory, open) } else { open() }
            {
                let _ = remove_open(
                    directory.as_fd(),
                    name,
                    &inner,
                    REMOVE_DEPTH_MAX / REMOVE_THREADS.0,
                );
            }
        });
    }
}

/// Removes the open directory `top`, which is the entry `name` of `directory`.
fn remove_open(
    directory: BorrowedFd<'_>,
    name: &CStr,
    top: &OwnedFd,
    depth_max: usize,
) -> Result<(), Errno> {
    let mut removal = Removal { top, depth_max, moved: 0 };
    loop {
        let moved = removal.moved;
        removal.empty(top, 1)?;
        // Repeat if deep directories were moved to the top during this pass.
        if removal.moved == moved {
            break;
        }
    }
    nix::unistd::unlinkat(directory, name, UnlinkatFlags::RemoveDir)
}

/// Unlinks `name` if it is not a directory. Otherwise opens and returns the directory.
fn open_unless_removed(directory: BorrowedFd<'_>, name: &CStr) -> Result<Option<OwnedFd>, Errno> {
    let refused = match nix::unistd::unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => return Ok(None),
        // For a directory, Linux returns `EISDIR` and POSIX specifies `EPERM`.
        Err(error @ (Errno::EISDIR | Errno::EPERM)) => error,
        Err(error) => return Err(error),
    };
    match open_unmounted(directory, name) {
        // The directory's mode denies access to its owner.
        Err(Errno::EACCES) => {
            grant_owner_access(directory, name)?;
            open_unmounted(directory, name).map(Some)
        }
        // The entry is a file that cannot be removed, such as an immutable file.
        Err(Errno::ENOTDIR) => Err(refused),
        opened => opened.map(Some),
    }
}

/// Opens the subdirectory `name`. Fails with `EBUSY` if it is a mount point.
fn open_unmounted(directory: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let how = OpenHow::new().flags(DIRECTORY).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    match openat2(directory, name, how) {
        Err(Errno::EXDEV) => Err(Errno::EBUSY),
        Err(Errno::ENOSYS | Errno::EPERM) => open_if_same_mount(directory, name),
        opened => opened,
    }
}

fn open_if_same_mount(directory: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let inner = open_named(directory, name)?;
    let same = mounts::mount_id(directory)? == mounts::mount_id(&inner)?;
    if same { Ok(inner) } else { Err(Errno::EBUSY) }
}

struct Removal<'a> {
    /// The root of the tree being removed. Deeply nested directories are moved here and removed
    /// later.
    top: &'a OwnedFd,
    /// See [`REMOVE_DEPTH_MAX`].
    depth_max: usize,
    moved: usize,
}

impl Removal<'_> {
    fn empty(&mut self, directory: &OwnedFd, depth: usize) -> Result<(), Errno> {
        let names = retry_with_access(directory, || names(directory))?;
        names.iter().try_for_each(|name| self.remove(directory, name, depth))
    }

    fn remove(&mut self, directory: &OwnedFd, name: &CStr, depth: usize) -> Result<(), Errno> {
        let opened = retry_with_access(directory, || open_unless_removed(directory.as_fd(), name))?;
        let Some(inner) = opened else { return Ok(()) };
        if depth < self.depth_max {
            self.empty(&inner, depth + 1)?;
            return nix::unistd::unlinkat(directory, name, UnlinkatFlags::RemoveDir);
        }
        for below in retry_with_access(&inner, || names(&inner))? {
            if retry_with_access(&inner, || open_unless_removed(inner.as_fd(), &below))?.is_some() {
                self.move_to_top(&inner, &below)?;
            }
        }
        nix::unistd::unlinkat(directory, name, UnlinkatFlags::RemoveDir)
    }

    /// Moves a directory to the root of the tree. A tree's depth is unbounded, but file descriptors
    /// and stack space are limited.
    fn move_to_top(&mut self, directory: &OwnedFd, name: &CStr) -> Result<(), Errno> {
        loop {
            self.moved += 1;
            let up = CString::new(format!(".steading-{}", self.moved))
                .expect("letters and digits hold no NUL");
            let rename = || nix::fcntl::renameat(directory, name, self.top, up.as_c_str());
            let moved = match rename() {
                // Moving a directory requires write access to it, because its `..` entry changes.
                Err(Errno::EACCES) => {
                    grant_owner_access(directory.as_fd(), name)?;
                    nix::sys::stat::fchmod(directory, Mode::S_IRWXU)?;
                    nix::sys::stat::fchmod(self.top, Mode::S_IRWXU)?;
                    rename()
                }
                moved => moved,
            };
            match moved {
                // The name is already taken, so try the next number.
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR)
                    if self.moved < RENAMES_MAX => {}
                moved => return moved,
            }
        }
    }
}

/// Runs `act`, and retries once after making `directory` accessible if the first attempt fails with
/// `EACCES`. `act` must not recurse, because a retry at every level would take exponential time.
fn retry_with_access<T>(
    directory: &OwnedFd,
    act: impl Fn() -> Result<T, Errno>,
) -> Result<T, Errno> {
    match act() {
        Err(Errno::EACCES) => nix::sys::stat::fchmod(directory, Mode::S_IRWXU).and_then(|()| act()),
        done => done,
    }
}

/// Sets the mode of the subdirectory `name` to `0700`.
pub(crate) fn grant_owner_access(directory: impl AsFd, name: &CStr) -> Result<(), Errno> {
    let flags = nix::sys::stat::FchmodatFlags::NoFollowSymlink;
    nix::sys::stat::fchmodat(directory.as_fd(), name, Mode::S_IRWXU, flags)
}
