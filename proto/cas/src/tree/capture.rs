//! Captures a directory on disk as a tree in the store.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::SystemTime;

use nix::errno::Errno;
use nix::sys::stat::{FileStat, SFlag};

use super::file_hasher::{Appends, FileHasher, RejectFilter};
use super::in_memory::save;
use super::{DEPTH_MAX, Directory, ENTRIES_MAX, Entry, FileEntry, MODE_BITS, Patterns};
use super::{TreeError, TreeSummary, io_error};
use crate::fs::dir_handle::Dir;
use crate::fs::hash_cache::{FileToHash, HashCache};
use crate::fs::name_encoding::{to_os_name, to_tree_name};
use crate::fs::syscalls::{self, FileStamp};
use crate::store::Store;

/// Options for capturing a directory.
#[derive(Clone, Copy)]
pub(super) struct CaptureOptions<'a> {
    pub(super) patterns: &'a Patterns,
    /// The file that caches digests between captures; see `HashCache`.
    pub(super) hash_cache: Option<&'a Path>,
    /// A filter that sees every entry, and sees each file before it is stored. If it returns true,
    /// the capture fails with [`TreeError::Refused`].
    pub(super) refuse: Option<RejectFilter<'a>>,
}

/// How to handle a file or directory in a capture that follows symbolic links.
pub(super) enum Traversal {
    Enter,
    /// The user for whom the tree is captured may not read the entry.
    Denied,
    /// The directory was already visited on the way here, so entering it would form a cycle.
    Cycle,
    /// The user sees a different directory at this path, so treat the entry as a symbolic link to
    /// the given path.
    Redirect(String),
}

/// Decides how to handle each file and directory. For a directory, it also receives the open
/// descriptor.
pub(super) type TraversalFn<'a> = &'a dyn Fn(&FileStat, Option<&OwnedFd>) -> Traversal;

/// Stores the files of a directory that `patterns` selects, along with the tree's `Directory`
/// messages. Of the permission bits, only the executable bit is recorded.
///
/// No symbolic link below `dir` is followed, so a hostile directory cannot expose files outside
/// itself.
///
/// # Errors
///
/// - [`TreeError::Unsupported`] for a special file
/// - [`TreeError::Io`] for an unreadable entry
pub fn snapshot_dir(
    store: &Store,
    dir: &Path,
    patterns: &Patterns,
    memo: Option<&Path>,
) -> Result<TreeSummary, TreeError> {
    let root = Dir::open(dir).map_err(|source| io_error("open", dir, source))?;
    let options = CaptureOptions { patterns, hash_cache: memo, refuse: None };
    save(store, &capture_with(store, &root, &options, None)?)
}

/// Stores the selected files of a directory, and returns their tree without storing it.
///
/// If `following` is set, the result also keeps symbolic links that may lead to selected paths, and
/// skips special files.
pub(super) fn capture_with(
    store: &Store,
    dir: &Dir,
    options: &CaptureOptions<'_>,
    following: Option<TraversalFn<'_>>,
) -> Result<Directory, TreeError> {
    let started = SystemTime::now();
    let (root, dir) = (dir.fd(), dir.path());
    let mut walk = Walk { dir, options, following, wanted: Vec::new(), entries: 0 };
    let above = options.patterns.above();
    let mut directory = match options.patterns.is_empty() {
        true => Directory::default(),
        false => walk.directory(root, &mut String::new(), 0, above)?.unwrap_or_default(),
    };
    let wanted = walk.wanted;
    let mut memo = options.hash_cache.map(|path| HashCache::load(path, started));
    let hashing = FileHasher {
        store,
        root,
        dir,
        wanted: &wanted,
        inspect: &|_, _| Ok(()),
        refuse: options.refuse,
    };
    // Only uploads such as artifacts follow links. They often include the log of a running server,
    // so tolerate files that are being appended to.
    let appends = if following.is_some() { Appends::Ignored } else { Appends::Refused };
    let stored = hashing.store_with(memo.as_mut(), appends)?;
    if let (Some(memo), Some(path)) = (memo, options.hash_cache) {
        memo.save(path);
    }
    for (wanted, digest) in wanted.iter().zip(&stored.digests) {
        directory.insert(&wanted.path, Entry::File(FileEntry::plain(*digest, wanted.mode)))?;
    }
    Ok(directory)
}

struct Walk<'a> {
    dir: &'a Path,
    options: &'a CaptureOptions<'a>,
    following: Option<TraversalFn<'a>>,
    wanted: Vec<FileToHash>,
    entries: usize,
}

impl Walk<'_> {
    /// Walks a directory. Returns its selected subdirectories and links, or `None` if nothing is
    /// selected. Regular files are added to `wanted` instead.
    fn directory(
        &mut self,
        fd: &OwnedFd,
        path: &mut String,
        depth: usize,
        above: Option<usize>,
    ) -> Result<Option<Directory>, TreeError> {
        if depth > DEPTH_MAX {
            return Err(TreeError::TooDeep { path: path.clone() });
        }
        let names = syscalls::names(fd).map_err(|source| self.error("list", path, source))?;
        self.entries += names.len();
        if self.entries > ENTRIES_MAX {
            return Err(TreeError::TooLarge);
        }
        let mut directory = Directory::default();
        let mut chosen = false;
        let len = path.len();
        for name in names {
            if len > 0 {
                path.push('/');
            }
            let text = to_tree_name(name.to_bytes());
            path.push_str(&text);
            chosen |= self.entry((fd, &text), path, depth, above, &mut directory)?;
            path.truncate(len);
        }
        Ok(chosen.then_some(directory))
    }

    /// Processes one directory entry. Returns whether the entry or any descendant is selected.
    fn entry(
        &mut self,
        (fd, name): (&OwnedFd, &str),
        path: &mut String,
        depth: usize,
        above: Option<usize>,
        directory: &mut Directory,
    ) -> Result<bool, TreeError> {
        let patterns = self.options.patterns;
        let stat = match syscalls::stat_at(fd, &*to_os_name(name)) {
            Ok(stat) => stat,
            // The entry was deleted after the listing.
            Err(Errno::ENOENT) => return Ok(false),
            Err(source) => return Err(self.error("stat", path, source)),
        };
        let kind = syscalls::kind(&stat);
        let is_file = kind == SFlag::S_IFREG || kind == SFlag::S_IFLNK;
        let deciding = patterns.deciding_in(above, (path, is_file));
        let matched = patterns.is_selected(deciding);
        if kind == SFlag::S_IFDIR {
            if !patterns.may_select_below(path, deciding) {
                return Ok(false);
            }
            let inner = syscalls::open_directory(fd, &to_os_name(name))
                .map_err(|source| self.error("open", path, source))?;
            match self.traversal(&inner, path)? {
                Traversal::Enter => (),
                // An unreadable directory is an error only if it is selected.
                Traversal::Denied if matched => {
                    return Err(self.error("open", path, Errno::EACCES));
                }
                Traversal::Denied | Traversal::Cycle => return Ok(false),
                Traversal::Redirect(target) => {
                    directory.entries.insert(name.to_owned(), Entry::Symlink { target });
                    return Ok(true);
                }
            }
            let below = match self.directory(&inner, path, depth + 1, deciding)? {
                Some(below) => below,
                None if matched => Directory::default(),
                None => return Ok(false),
            };
            self.check_allowed(path, "")?;
            directory.entries.insert(name.to_owned(), Entry::Directory(below));
            return Ok(true);
        }
        let may_lead_on = self.following.is_some() && kind == SFlag::S_IFLNK;
        if !(matched || may_lead_on && patterns.may_select_below(path, deciding)) {
            return Ok(false);
        }
        if kind == SFlag::S_IFREG {
            if self.following.is_some_and(|ask| matches!(ask(&stat, None), Traversal::Denied)) {
                return Err(self.error("open", path, Errno::EACCES));
            }
            let (stamp, mode) = (FileStamp::new(&stat), stat.st_mode & MODE_BITS);
            self.wanted.push(FileToHash { path: path.clone(), stamp, mode });
            return Ok(true);
        }
        if kind != SFlag::S_IFLNK && self.following.is_some() {
            return Ok(false);
        }
        if kind != SFlag::S_IFLNK {
            return Err(unsupported(kind, path));
        }
        let link = read_link(fd, name, path, self.dir)?;
        if let Entry::Symlink { target } = &link {
            self.check_allowed(path, target)?;
        }
        directory.entries.insert(name.to_owned(), link);
        Ok(true)
    }

    fn traversal(&self, directory: &OwnedFd, path: &str) -> Result<Traversal, TreeError> {
        let Some(ask) = self.following else { return Ok(Traversal::Enter) };
        let about = nix::sys::stat::fstat(directory);
        let about = about.map_err(|source| self.error("stat", path, source))?;
        Ok(ask(&about, Some(directory)))
    }

    /// Applies the reject filter to a directory or symbolic link. Regular files are checked when
    /// they are read.
    fn check_allowed(&self, path: &str, target: &str) -> Result<(), TreeError> {
        let Some(refuse) = self.options.refuse else { return Ok(()) };
        match refuse(path, None, &mut target.as_bytes()) {
            Ok(false) => Ok(()),
            Ok(true) => Err(TreeError::Refused { path: path.to_owned() }),
            Err(source) => Err(io_error("stat", self.dir.join(path), source)),
        }
    }

    fn error(&self, what: &'static str, path: &str, source: Errno) -> TreeError {
        io_error(what, self.dir.join(path), source)
    }
}

/// Reads the symbolic link `name` in the directory `fd` as a tree entry.
pub(crate) fn read_link(
    fd: &OwnedFd,
    name: &str,
    path: &str,
    dir: &Path,
) -> Result<Entry, TreeError> {
    let target = nix::fcntl::readlinkat(fd, &*to_os_name(name))
        .map_err(|source| io_error("read symlink", dir.join(path), source))?;
    Ok(Entry::Symlink { target: to_tree_name(target.as_bytes()).into_owned() })
}

/// Builds the error for a special file that a tree cannot represent.
pub(crate) fn unsupported(kind: SFlag, path: &str) -> TreeError {
    let what = match kind {
        SFlag::S_IFSOCK => "socket",
        SFlag::S_IFIFO => "named pipe",
        SFlag::S_IFBLK | SFlag::S_IFCHR => "device",
        _ => "special file",
    };
    TreeError::Unsupported { path: path.to_owned(), what }
}
