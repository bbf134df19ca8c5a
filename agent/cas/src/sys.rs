//! File-system calls relative to an open folder, none of which follows a symbolic link.

use std::collections::VecDeque;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{FileStat, Mode, SFlag};
use nix::unistd::{Gid, Uid, UnlinkatFlags};
use rustix::fs::{FileType, RawDir};

use crate::{mounts, threads};

/// How a folder is opened.
const FOLDER: OFlag =
    OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// How a file is opened for reading; without waiting for the other end of a pipe.
pub(crate) const READ: OFlag = OFlag::O_RDONLY
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_NONBLOCK)
    .union(OFlag::O_NOCTTY)
    .union(OFlag::O_CLOEXEC);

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

/// How often a path is looked up again on which something was renamed meanwhile.
const RACES_MAX: usize = 100;

/// How much of a folder's listing is asked for at once, bytes.
const LISTING_BYTES: usize = 16 << 10;

/// Opens a path below a folder; no component of it may be a symbolic link. The empty
/// path is the folder itself.
pub(crate) fn open_beneath(
    folder: impl AsFd,
    path: &OsStr,
    flags: OFlag,
) -> Result<OwnedFd, Errno> {
    let path = if path.is_empty() { OsStr::new(".") } else { path };
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    match openat2(folder.as_fd(), path, how) {
        // An old kernel, or a seccomp filter that does not know the call.
        Err(Errno::ENOSYS | Errno::EPERM) => open_stepwise(folder, path, flags),
        result => result,
    }
}

fn open_stepwise(folder: impl AsFd, path: &OsStr, flags: OFlag) -> Result<OwnedFd, Errno> {
    let mut parent = openat(folder.as_fd(), ".", FOLDER, Mode::empty())?;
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
        parent = openat(&parent, name, FOLDER, Mode::empty())?;
    }
    Err(Errno::ENOENT)
}

/// Opens a folder below a folder.
pub(crate) fn open_folder(folder: impl AsFd, path: &OsStr) -> Result<OwnedFd, Errno> {
    open_beneath(folder, path, FOLDER)
}

/// Opens a folder by its name in a folder, which may be no UTF-8.
pub(crate) fn open_named(folder: impl AsFd, name: &CStr) -> Result<OwnedFd, Errno> {
    openat(folder, name, FOLDER, Mode::empty())
}

/// Opens the folder at a trusted path, which may be a symbolic link.
pub(crate) fn open_root(path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    nix::fcntl::open(path, flags, Mode::empty())
}

/// What stands at a path, itself if it is a symbolic link.
pub(crate) fn stat_at(
    folder: impl AsFd,
    path: &(impl nix::NixPath + ?Sized),
) -> Result<FileStat, Errno> {
    nix::sys::stat::fstatat(folder, path, AtFlags::AT_SYMLINK_NOFOLLOW)
}

/// The kind bits of a file's mode.
pub(crate) fn kind(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits())
}

/// The names in an open folder, without `.` and `..`, in no order.
pub(crate) fn names(folder: &OwnedFd) -> Result<Vec<CString>, Errno> {
    Ok(listing(folder)?.into_iter().map(|(name, _)| name).collect())
}

/// The same, each with its type, which some file systems leave [`FileType::Unknown`].
pub(crate) fn listing(folder: &OwnedFd) -> Result<Vec<(CString, FileType)>, Errno> {
    // Opened anew: reading moves the descriptor's position.
    let folder = openat(folder, ".", FOLDER, Mode::empty())?;
    let mut buffer = [MaybeUninit::uninit(); LISTING_BYTES];
    let (mut entries, mut all) = (RawDir::new(folder, &mut buffer), Vec::new());
    while let Some(entry) = entries.next() {
        match entry {
            Ok(entry) if [c".", c".."].contains(&entry.file_name()) => (),
            Ok(entry) => all.push((entry.file_name().to_owned(), entry.file_type())),
            // It was removed meanwhile, so it is empty.
            Err(rustix::io::Errno::NOENT) => break,
            Err(errno) => return Err(Errno::from_raw(errno.raw_os_error())),
        }
    }
    Ok(all)
}

/// Opens a folder below a folder. Symbolic links are followed as long as they stay
/// below it, where the kernel can see to that; else none is.
pub(crate) fn open_folder_beneath(folder: impl AsFd, path: &Path) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    open_linked(folder, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
}

/// The same for anything.
pub(crate) fn open_linked(folder: impl AsFd, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH);
    for _ in 0..RACES_MAX {
        match openat2(folder.as_fd(), path, how) {
            // Something was renamed on the way: the kernel cannot tell where it led.
            Err(Errno::EAGAIN) => (),
            Err(Errno::ENOSYS | Errno::EPERM) => {
                return open_stepwise(folder, path.as_os_str(), flags);
            }
            result => return result,
        }
    }
    Err(Errno::EAGAIN)
}

/// Gives a folder that was just made its usual mode, whatever the umask, and its owner.
pub(crate) fn own_new_folder(folder: &OwnedFd, owner: Option<(u32, u32)>) -> Result<(), Errno> {
    nix::sys::stat::fchmod(folder, Mode::from_bits_truncate(0o755))?;
    give(folder, owner)
}

/// Makes the file that of `owner`, a user and a group, where there is one.
pub(crate) fn give(file: impl AsFd, owner: Option<(u32, u32)>) -> Result<(), Errno> {
    let Some((uid, gid)) = owner else { return Ok(()) };
    nix::unistd::fchown(file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
}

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
