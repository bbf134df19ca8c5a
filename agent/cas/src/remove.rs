//! Removing trees below an open folder: however deep, whatever their modes, and nothing of what is mounted in them.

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

use crate::sys::{FOLDER, listing, names, open_named};
use crate::{mounts, threads};

/// Deepest folder that is removed where it stands; what is deeper is brought up first.
/// Each level takes an open file, of which a process may have 1024.
const REMOVE_DEPTH_MAX: usize = 100;

/// Threads that remove a large tree, which wait for the disk as much as they work, and how many names
/// each takes at a time.
const REMOVERS: (usize, usize) = (4, 8);

/// Most folders that are listed, and stay open, to find work for them; none once so many names are known.
const SHARED_FOLDERS_MAX: usize = 32;
const SHARED_NAMES_MAX: usize = 10_000;

/// A tree with fewer folders than that, and fewer names than these, is not worth a thread.
const SHARED_NAMES_MIN: usize = 256;

/// Most folders that one removal brings up. Only somebody who makes new ones all the
/// while gets there.
const RENAMES_MAX: usize = 1_000_000;

/// [`remove_at`] for what nobody works with any more: what is mounted there is detached.
pub(crate) fn clear_away(folder: impl AsFd, name: &CStr) -> io::Result<()> {
    match remove_at(&folder, name) {
        Err(Errno::EBUSY) => {
            mounts::detach(&folder, OsStr::from_bytes(name.to_bytes()))?;
            Ok(remove_at(&folder, name)?)
        }
        removed => Ok(removed?),
    }
}

/// Removes what stands under a name, with all below it, however deep; nothing there is
/// fine. `EBUSY` where something is mounted, of which nothing is removed.
pub(crate) fn remove_at(folder: impl AsFd, name: &CStr) -> Result<(), Errno> {
    let Some(top) = open_unless_removed(folder.as_fd(), name)? else { return Ok(()) };
    thin_out(&top, opened_up(&top, || listing(&top))?);
    remove_open(folder.as_fd(), name, &top, REMOVE_DEPTH_MAX)
}

/// Removes most of what is below these entries of a folder, where that is much, by several threads. What they
/// leave, or cannot remove, is for the caller to find.
pub(crate) fn thin_out(top: &OwnedFd, entries: Vec<(CString, FileType)>) {
    let mut ahead = VecDeque::from_iter(entries.into_iter().map(|entry| (None, entry)));
    // Each share lies in one of these, or in `top`, and none in another.
    let (mut opened, mut shares) = (Vec::<OwnedFd>::new(), Vec::new());
    while let Some((above, (name, kind))) = ahead.pop_front() {
        if kind == FileType::Directory
            && opened.len() < SHARED_FOLDERS_MAX
            && ahead.len() + shares.len() < SHARED_NAMES_MAX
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
    if opened.len() == SHARED_FOLDERS_MAX || shares.len() >= SHARED_NAMES_MIN {
        threads::map(&shares, REMOVERS, |(above, name)| {
            let folder = above.map_or(top, |at| &opened[at]);
            let open = || open_unless_removed(folder.as_fd(), name);
            // `top` may stay, with its mode.
            if let Ok(Some(inner)) = if above.is_some() { opened_up(folder, open) } else { open() }
            {
                let _ = remove_open(folder.as_fd(), name, &inner, REMOVE_DEPTH_MAX / REMOVERS.0);
            }
        });
    }
}

/// Removes `top`, which has this name in the folder.
fn remove_open(
    folder: BorrowedFd<'_>,
    name: &CStr,
    top: &OwnedFd,
    depth_max: usize,
) -> Result<(), Errno> {
    let mut removal = Removal { top, depth_max, moved: 0 };
    loop {
        let moved = removal.moved;
        removal.empty(top, 1)?;
        // What was brought up is looked at again.
        if removal.moved == moved {
            break;
        }
    }
    nix::unistd::unlinkat(folder, name, UnlinkatFlags::RemoveDir)
}

/// Removes what is no folder; a folder is opened.
fn open_unless_removed(folder: BorrowedFd<'_>, name: &CStr) -> Result<Option<OwnedFd>, Errno> {
    let refused = match nix::unistd::unlinkat(folder, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => return Ok(None),
        // Linux says EISDIR, POSIX would say EPERM.
        Err(error @ (Errno::EISDIR | Errno::EPERM)) => error,
        Err(error) => return Err(error),
    };
    match open_unmounted(folder, name) {
        // A folder that its owner closed to itself.
        Err(Errno::EACCES) => {
            open_up(folder, name)?;
            open_unmounted(folder, name).map(Some)
        }
        // A file that nobody may remove.
        Err(Errno::ENOTDIR) => Err(refused),
        opened => opened.map(Some),
    }
}

/// Opens a folder by its name in a folder; `EBUSY` where something is mounted there.
fn open_unmounted(folder: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let how = OpenHow::new().flags(FOLDER).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    match openat2(folder, name, how) {
        Err(Errno::EXDEV) => Err(Errno::EBUSY),
        Err(Errno::ENOSYS | Errno::EPERM) => open_compared(folder, name),
        opened => opened,
    }
}

fn open_compared(folder: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let inner = open_named(folder, name)?;
    let same = mounts::mount_of(folder)? == mounts::mount_of(&inner)?;
    if same { Ok(inner) } else { Err(Errno::EBUSY) }
}

struct Removal<'a> {
    /// Of what is removed. Folders from deep down are moved here, to be removed from here.
    top: &'a OwnedFd,
    /// See [`REMOVE_DEPTH_MAX`].
    depth_max: usize,
    moved: usize,
}

impl Removal<'_> {
    fn empty(&mut self, folder: &OwnedFd, depth: usize) -> Result<(), Errno> {
        let names = opened_up(folder, || names(folder))?;
        names.iter().try_for_each(|name| self.remove(folder, name, depth))
    }

    fn remove(&mut self, folder: &OwnedFd, name: &CStr, depth: usize) -> Result<(), Errno> {
        let opened = opened_up(folder, || open_unless_removed(folder.as_fd(), name))?;
        let Some(inner) = opened else { return Ok(()) };
        if depth < self.depth_max {
            self.empty(&inner, depth + 1)?;
            return nix::unistd::unlinkat(folder, name, UnlinkatFlags::RemoveDir);
        }
        for below in opened_up(&inner, || names(&inner))? {
            if opened_up(&inner, || open_unless_removed(inner.as_fd(), &below))?.is_some() {
                self.bring_up(&inner, &below)?;
            }
        }
        nix::unistd::unlinkat(folder, name, UnlinkatFlags::RemoveDir)
    }

    /// Moves a folder to the top. A tree has no bound to its depth; open files and this
    /// thread's stack have one.
    fn bring_up(&mut self, folder: &OwnedFd, name: &CStr) -> Result<(), Errno> {
        loop {
            self.moved += 1;
            let up = CString::new(format!(".steading-{}", self.moved))
                .expect("letters and digits hold no NUL");
            let rename = || nix::fcntl::renameat(folder, name, self.top, up.as_c_str());
            let moved = match rename() {
                // Moving a folder writes to it, for its `..`.
                Err(Errno::EACCES) => {
                    open_up(folder.as_fd(), name)?;
                    nix::sys::stat::fchmod(folder, Mode::S_IRWXU)?;
                    nix::sys::stat::fchmod(self.top, Mode::S_IRWXU)?;
                    rename()
                }
                moved => moved,
            };
            match moved {
                // Something of that name was there before.
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR)
                    if self.moved < RENAMES_MAX => {}
                moved => return moved,
            }
        }
    }
}

/// Does something right in a folder that is to go, and again where its mode was in the way. Nothing that
/// goes further down: tried twice on each level, that would not end.
fn opened_up<T>(folder: &OwnedFd, act: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    match act() {
        Err(Errno::EACCES) => nix::sys::stat::fchmod(folder, Mode::S_IRWXU).and_then(|()| act()),
        done => done,
    }
}

/// Lets the owner into a folder, and nobody else.
pub(crate) fn open_up(folder: impl AsFd, name: &CStr) -> Result<(), Errno> {
    let flags = nix::sys::stat::FchmodatFlags::NoFollowSymlink;
    nix::sys::stat::fchmodat(folder.as_fd(), name, Mode::S_IRWXU, flags)
}
