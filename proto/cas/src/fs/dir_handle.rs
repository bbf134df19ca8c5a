//! [`Dir`], an open directory handle. The kernel resolves paths relative to the handle and prevents
//! them from escaping the directory.
//!
//! Use it for directories that another process may modify at any time. Code that checks a path and
//! then opens it by name can be redirected between the two steps. A handle refers to the same
//! directory even after a rename.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag};
use nix::sys::time::TimeSpec;
use rustix::fs::FileType;

use crate::fs::recursive_remove;
use crate::fs::syscalls::{self, FileStamp};

/// Maximum depth that [`usage`] descends to. Each level holds one open file descriptor.
const USAGE_DEPTH_MAX: usize = 200;

/// The type of a directory entry. Symbolic links are not followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    File,
    Directory,
    Symlink,
    Other,
}

/// An open directory handle.
#[derive(Debug)]
pub struct Dir {
    fd: OwnedFd,
    /// Used only in messages.
    path: PathBuf,
}

impl Dir {
    /// Opens the directory at `path`. The path must be trusted: an untrusted process must not be
    /// able to redirect it.
    ///
    /// # Errors
    ///
    /// Any file system error.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { fd: syscalls::open_root(path)?, path: path.to_owned() })
    }

    /// Opens a directory without following a symbolic link in the last path component, which may be
    /// untrusted.
    ///
    /// # Errors
    ///
    /// `ELOOP` for a symbolic link, or any other file system error.
    pub fn open_nofollow(path: &Path) -> io::Result<Self> {
        let flags = syscalls::READ | nix::fcntl::OFlag::O_DIRECTORY;
        let fd = nix::fcntl::open(path, flags, Mode::empty())?;
        Ok(Self { fd, path: path.to_owned() })
    }

    /// Wraps an open directory descriptor. `path` is used only in messages.
    pub fn from_fd(fd: OwnedFd, path: PathBuf) -> Self {
        Self { fd, path }
    }

    /// Opens a subdirectory. Symbolic links are followed only if they stay inside this directory.
    ///
    /// # Errors
    ///
    /// `EXDEV` if the path escapes this directory, or any other file system error.
    pub fn beneath(&self, relative: &Path) -> io::Result<Self> {
        let fd = syscalls::open_directory_beneath(&self.fd, relative)?;
        Ok(Self { fd, path: self.path.join(relative) })
    }

    /// Opens a subdirectory, creating any missing directories with `owner` as their user and group.
    ///
    /// # Errors
    ///
    /// Same as [`Self::beneath`].
    pub fn make_beneath(&self, relative: &Path, owner: Option<(u32, u32)>) -> io::Result<Self> {
        let mut done = PathBuf::new();
        let mut at = self.beneath(Path::new("."))?;
        for part in relative.components() {
            let name = match part {
                Component::Normal(name) => name,
                Component::CurDir => continue,
                _ => return Err(Errno::EXDEV.into()),
            };
            done.push(name);
            let made = match nix::sys::stat::mkdirat(&at.fd, name, Mode::from_bits_truncate(0o755))
            {
                Ok(()) => true,
                Err(Errno::EEXIST) => false,
                Err(errno) => return Err(errno.into()),
            };
            let next = self.beneath(&done)?;
            if made {
                // Change the owner through the descriptor, because the name may already refer to a
                // different file.
                syscalls::init_new_directory(&next.fd, owner)?;
            }
            at = next;
        }
        Ok(Self { fd: at.fd, path: self.path.join(relative) })
    }

    /// The path that the directory had when it was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Lists the directory's entries, sorted by name.
    ///
    /// # Errors
    ///
    /// Any file system error.
    pub fn entries(&self) -> io::Result<Vec<(OsString, Kind)>> {
        let mut entries = Vec::new();
        for (name, listed) in syscalls::listing(&self.fd)? {
            let name = OsString::from_vec(name.into_bytes());
            let kind = match listed {
                FileType::RegularFile => Some(Kind::File),
                FileType::Directory => Some(Kind::Directory),
                FileType::Symlink => Some(Kind::Symlink),
                // `None` means that the entry was deleted after the listing.
                _ => self.kind(&name)?,
            };
            entries.extend(kind.map(|kind| (name, kind)));
        }
        entries.sort();
        Ok(entries)
    }

    /// Whether the directory has no entries other than `name`. This is fast even for a large
    /// directory.
    pub fn has_only(&self, name: &str) -> bool {
        let names = syscalls::first_names(&self.fd, 2);
        names.is_ok_and(|names| names.iter().all(|(it, _)| it.as_bytes() == name.as_bytes()))
    }

    /// Returns the type of the entry `name`, or `None` if the entry does not exist.
    ///
    /// # Errors
    ///
    /// Any file system error.
    pub fn kind(&self, name: &OsStr) -> io::Result<Option<Kind>> {
        match syscalls::stat_at(&self.fd, name) {
            Ok(stat) => Ok(Some(match syscalls::kind(&stat) {
                SFlag::S_IFREG => Kind::File,
                SFlag::S_IFDIR => Kind::Directory,
                SFlag::S_IFLNK => Kind::Symlink,
                _ => Kind::Other,
            })),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens a regular file inside this directory for reading, without following symbolic links.
    ///
    /// # Errors
    ///
    /// `InvalidInput` if the path is not a regular file, or any file system error.
    pub fn file(&self, relative: &Path) -> io::Result<File> {
        // The open is non-blocking, so it does not hang if the file has been replaced by a FIFO.
        regular(syscalls::open_beneath(&self.fd, relative.as_os_str(), syscalls::READ)?)
    }

    /// Like [`Self::file`], but follows symbolic links that stay inside this directory.
    ///
    /// # Errors
    ///
    /// Same as [`Self::file`], and `EXDEV` if a link escapes this directory.
    pub fn linked_file(&self, relative: &Path) -> io::Result<File> {
        let flags = syscalls::READ.difference(nix::fcntl::OFlag::O_NOFOLLOW);
        regular(syscalls::open_linked(&self.fd, relative, flags)?)
    }

    /// Sets the directory's modification time to now, and returns that time in nanoseconds since
    /// the Unix epoch.
    ///
    /// The time comes from the kernel's file timestamp clock, which lags the system clock by up to
    /// 10 ms. Files written later therefore never have an older timestamp.
    ///
    /// # Errors
    ///
    /// Any file system error.
    pub fn touch(&self) -> io::Result<i64> {
        nix::sys::stat::futimens(&self.fd, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW)?;
        Ok(FileStamp::new(&nix::sys::stat::fstat(&self.fd)?).mtime_ns)
    }

    /// Returns a path that refers to this directory's descriptor, so the path stays valid after a
    /// rename.
    pub fn fd_path(&self) -> PathBuf {
        syscalls::path_to(&self.fd)
    }

    /// Recursively removes the entry `name`, if it exists. Mounts inside it are detached, and their
    /// files are not deleted.
    ///
    /// # Errors
    ///
    /// The error for an entry that could not be removed.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name).map_err(|_| io::Error::from(Errno::EINVAL))?;
        recursive_remove::detach_and_remove(&self.fd, &name)
    }

    /// Removes every entry as [`Self::remove`] does, and makes the directory writable by its owner.
    ///
    /// # Errors
    ///
    /// The error for the first entry that could not be removed.
    pub fn clear(&self) -> io::Result<()> {
        let mode = Mode::from_bits_truncate(nix::sys::stat::fstat(&self.fd)?.st_mode);
        if !mode.contains(Mode::S_IRWXU) {
            // Ignore a failure, because a directory owned by another user may still be writable by
            // this process.
            let _ = nix::sys::stat::fchmod(&self.fd, mode | Mode::S_IRWXU);
        }
        self.clear_except("")
    }

    /// Removes every entry except `kept`. The directory's own mode is not changed.
    ///
    /// # Errors
    ///
    /// Same as [`Self::clear`].
    pub fn clear_except(&self, kept: &str) -> io::Result<()> {
        let mut entries = syscalls::listing(&self.fd)?;
        entries.retain(|(name, _)| name.as_bytes() != kept.as_bytes());
        recursive_remove::remove_in_parallel(&self.fd, entries.clone());
        entries.iter().try_for_each(|(name, _)| recursive_remove::detach_and_remove(&self.fd, name))
    }

    pub(crate) fn fd(&self) -> &OwnedFd {
        &self.fd
    }
}

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The disk usage of a directory tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    /// Number of files, directories and symbolic links.
    pub files: u64,
}

/// Measures the disk usage of the directory tree at `path`. An untrusted process must not be able
/// to replace `path` itself. Entries that are deleted or become unreadable during the walk are
/// skipped. This function blocks.
///
/// # Errors
///
/// Any error from opening `path` itself.
pub fn usage(path: &Path) -> io::Result<Usage> {
    let mut usage = Usage::default();
    add_usage(&syscalls::open_root(path)?, USAGE_DEPTH_MAX, &mut usage);
    Ok(usage)
}

fn add_usage(folder: &OwnedFd, depth: usize, usage: &mut Usage) {
    for name in syscalls::names(folder).unwrap_or_default() {
        let Ok(stat) = syscalls::stat_at(folder, name.as_c_str()) else { continue };
        // A hard-linked file's size is divided among its links.
        let links = stat.st_nlink.max(1);
        let is_folder = syscalls::kind(&stat) == SFlag::S_IFDIR;
        let bytes = u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
        usage.bytes += if is_folder { bytes } else { bytes / links };
        usage.files += 1;
        if is_folder
            && depth > 0
            && let Ok(inner) = syscalls::open_named(folder, &name)
        {
            add_usage(&inner, depth - 1, usage);
        }
    }
}

fn regular(opened: OwnedFd) -> io::Result<File> {
    let file = File::from(opened);
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(file)
}

/// Recursively removes `path`, at any depth and including directories that their owner cannot read.
/// A missing path is not an error.
///
/// Symbolic links are followed only in the parent path. Mounts inside the tree are detached, and
/// their files are not deleted.
///
/// # Errors
///
/// The error for the first entry that could not be removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let name = CString::new(name.as_bytes())?;
    match syscalls::open_root(parent) {
        Ok(parent) => recursive_remove::detach_and_remove(&parent, &name),
        Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use steading_capabilities::skip;

    use nix::unistd::{Uid, setfsuid};

    use super::*;

    #[test]
    fn paths_cannot_escape_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, theirs) = (dir.path().join("ours"), dir.path().join("theirs"));
        fs::create_dir_all(ours.join("a/b")).unwrap();
        fs::create_dir(&theirs).unwrap();
        fs::write(theirs.join("secret"), "x").unwrap();
        symlink("a", ours.join("inside")).unwrap();
        symlink("../theirs", ours.join("relative")).unwrap();
        symlink(&theirs, ours.join("absolute")).unwrap();
        symlink("a/../../theirs/secret", ours.join("file")).unwrap();
        let folder = Dir::open(&ours).unwrap();
        for path in ["", ".", "a/b", "inside/b", "a/../a"] {
            folder.beneath(Path::new(path)).unwrap();
        }
        for path in ["..", "../theirs", "relative", "absolute", "a/../../theirs", "/tmp"] {
            assert!(folder.beneath(Path::new(path)).is_err(), "{path}");
            assert!(folder.make_beneath(&Path::new(path).join("new"), None).is_err(), "{path}");
        }
        assert!(folder.file(Path::new("file")).is_err());
        assert!(folder.file(Path::new("relative/secret")).is_err());
        folder.make_beneath(Path::new("a/new/deep"), None).unwrap();
        assert!(ours.join("a/new/deep").is_dir());
        folder.clear().unwrap();
        assert_eq!(fs::read_dir(&ours).unwrap().count(), 0);
        assert_eq!(fs::read_dir(&theirs).unwrap().count(), 1, "links are not followed");
    }

    #[test]
    fn a_pipe_in_the_place_of_a_file_is_not_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe"), Mode::S_IRWXU).unwrap();
        assert!(Dir::open(dir.path()).unwrap().file(Path::new("pipe")).is_err());
    }

    #[test]
    fn a_tree_is_removed_however_deep_it_is_and_whatever_its_modes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("tree");
        fs::create_dir(&root).unwrap();
        // Create each directory relative to its parent's descriptor. A job can do the same to nest
        // directories to any depth.
        let mut at = syscalls::open_root(&root).unwrap();
        for depth in 0..3_000 {
            nix::sys::stat::mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            let below = syscalls::open_directory(&at, "d".as_ref()).unwrap();
            if depth % 70 == 0 {
                nix::sys::stat::mkdirat(&at, ".steading-1", Mode::empty()).unwrap();
                nix::sys::stat::fchmod(&at, Mode::from_bits_truncate(0o500)).unwrap();
            }
            at = below;
        }
        remove_tree(&root).unwrap();
        assert!(!root.exists());
        remove_tree(&root).unwrap();
    }

    #[test]
    fn inaccessible_directories_are_removed_at_every_depth() {
        let dir = unprivileged_temp_dir();
        for (mode, depth) in [(0o644, 1), (0o644, 40), (0o555, 70), (0o555, 250), (0o400, 250)] {
            let deepest = dir.path().join("d/".repeat(depth));
            fs::create_dir_all(&deepest).unwrap();
            fs::write(deepest.join("file"), "").unwrap();
            for folder in deepest.ancestors().take(depth) {
                fs::set_permissions(folder, fs::Permissions::from_mode(mode)).unwrap();
            }
            remove_tree(&dir.path().join("d")).unwrap();
            assert!(!dir.path().join("d").exists(), "{depth} of mode {mode:o}");
        }
    }

    #[test]
    fn clearing_a_large_tree_preserves_excluded_entry_and_link_targets() {
        let dir = unprivileged_temp_dir();
        let kept = dir.path().join("kept");
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "").unwrap();
        for number in 0..300 {
            let package = dir.path().join(format!("{}/{number}", number % 3));
            fs::create_dir_all(package.join("d/".repeat(if number % 50 == 0 { 130 } else { 1 })))
                .unwrap();
            symlink(&kept, package.join("link")).unwrap();
            let mode = [0o700, 0o500, 0o300, 0][number % 4];
            fs::set_permissions(package, fs::Permissions::from_mode(mode)).unwrap();
        }
        Dir::open(dir.path()).unwrap().clear_except("kept").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(kept.join("file").exists());

        // Simulate a workspace in which a step ran `chmod -R a-w .` before a second checkout.
        fs::set_permissions(&kept, fs::Permissions::from_mode(0o555)).unwrap();
        Dir::open(&kept).unwrap().clear().unwrap();
        File::create_new(kept.join("file")).unwrap();
    }

    #[test]
    fn removing_an_immutable_file_reports_eperm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tree/file");
        fs::create_dir(dir.path().join("tree")).unwrap();
        fs::write(&path, "").unwrap();
        let change = |flag| std::process::Command::new("chattr").arg(flag).arg(&path).status();
        if !change("+i").is_ok_and(|status| status.success()) {
            skip("file-flags", "cannot make a file immutable");
            return;
        }
        let removed = remove_tree(&dir.path().join("tree"));
        change("-i").unwrap();
        assert_eq!(removed.unwrap_err().raw_os_error(), Some(Errno::EPERM as i32));
    }

    /// Creates a temporary directory, and makes this thread subject to file permissions until the
    /// guard is dropped.
    fn unprivileged_temp_dir() -> Unprivileged {
        let before = setfsuid(Uid::from_raw(65_534));
        Unprivileged(tempfile::tempdir_in("/tmp").unwrap(), before)
    }

    struct Unprivileged(tempfile::TempDir, Uid);

    impl Unprivileged {
        fn path(&self) -> &Path {
            self.0.path()
        }
    }

    impl Drop for Unprivileged {
        fn drop(&mut self) {
            setfsuid(self.1);
        }
    }
}
