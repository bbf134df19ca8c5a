//! Snapshots of the source tree that a run builds.
//!
//! In a Git repository, a snapshot contains the tracked files and the untracked files that are not
//! ignored, including the files of submodules. Outside a repository, it contains every file that no
//! `.gitignore` excludes, including hidden files but not `.git`. Files that are unchanged since the
//! last snapshot are not read again.
//!
//! A snapshot can also include as much of the Git history as the workflow's checkouts need. See
//! [`History`] and [`write_git_dir`].

mod checkout;
mod checkout_reuse;
mod git_command;
mod git_dir_writer;
mod git_index;
mod git_listing;
mod history;
mod pack_cache;
mod plain_listing;
mod submodules;
#[cfg(test)]
mod tests;
mod unpushed_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::sys::stat::SFlag;

use crate::fs::hash_cache::{FileToHash, HashCache};
use crate::fs::name_encoding::{to_os_name, to_tree_name};
use crate::fs::syscalls::{self, FileStamp};
use crate::store::Store;
use crate::tree::{
    self, Directory, Entry, FileEntry, FileHasher, TreeError, TreeSummary, read_link, unsupported,
};
use steading_model::Digest;

pub use checkout::{CheckoutInfo, CheckoutSpec, Depth, write_git_dir};
pub use checkout_reuse::{is_checkout_of, reuse};
pub use git_dir_writer::quoted;
pub use git_listing::GitDirs;
pub use history::History;
pub use submodules::write_submodule_git_dirs;
pub use unpushed_changes::{PushRefusal, Upstream};

/// Steading's local state directory, which is always excluded from a snapshot, and its parent.
const STATE_DIR: &str = ".steading/state";
const STEADING_DIR: &str = ".steading";

/// A snapshot of a source tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Digest of the root `Directory` message.
    pub root: Digest,
    /// Number of regular files and symbolic links.
    pub files: u32,
    pub bytes: u64,
    /// Number of files that had to be read. The digests of the other files came from the hash
    /// cache.
    pub rehashed: u32,
    /// Whether the tree differs from the checked-out commit, or there is no commit. Always true
    /// outside a Git repository.
    pub dirty: bool,
    /// The checked-out commit, as 40 or 64 hexadecimal digits.
    pub head: Option<String>,
    /// The checked-out branch, as `refs/heads/NAME`.
    pub git_ref: Option<String>,
    /// Root digest of the stored Git objects, refs and index, from which [`write_git_dir`] builds a
    /// `.git` directory. `None` if no history was requested or the source directory is not a Git
    /// repository.
    pub repository: Option<Digest>,
    /// Why `repository` is `None` even though the source directory is a Git repository.
    pub no_history_reason: Option<String>,
    /// Number of tracked files that the snapshot lacks because the user's checkout is sparse.
    pub sparse_omitted: usize,
}

/// An error from taking a source snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("cannot read source directory `{path}`")]
    Dir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error("`git {command}` failed in `{dir}`: {message}")]
    Git { command: &'static str, dir: PathBuf, message: String },
    #[error("cannot write input for git to a temporary directory")]
    Scratch {
        #[source]
        source: io::Error,
    },
    #[error("cannot list the files in the source directory")]
    Walk(#[source] ignore::Error),
}

/// How a listed path is to be captured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListedPath {
    /// A file or symbolic link. `executable` overrides a file's mode, and `None` means that the
    /// mode is read from disk.
    Entry { executable: Option<bool> },
    /// A directory that is included even if it is empty.
    Directory,
}

/// The paths to capture, sorted and relative to the source root.
type Listing = BTreeMap<String, ListedPath>;

/// The Git state of a source directory.
#[derive(Clone, Debug, Default)]
struct GitState {
    dirty: bool,
    head: Option<String>,
    git_ref: Option<String>,
    /// The directory's path, if it is the root of a repository.
    top: Option<PathBuf>,
    /// Output of `git ls-files`.
    index: Vec<u8>,
    /// Tracked paths that differ from the last commit.
    changed: BTreeSet<String>,
    /// Paths of the repositories nested in this repository.
    nested: Vec<String>,
    /// The state of each checked-out submodule, by path.
    submodules: BTreeMap<String, Self>,
    /// Output of `git for-each-ref`.
    refs: Vec<u8>,
}

/// Takes a snapshot of the source tree in `dir` and writes it to `store`. `hash_cache` is the file
/// that caches file digests between snapshots. The store's own directory is always excluded.
///
/// # Errors
///
/// [`SourceError`], which names the path or command that failed.
pub fn snapshot(store: &Store, dir: &Path, hash_cache: &Path) -> Result<Source, SourceError> {
    let history = History::default();
    snapshot_with(store, Files::list(dir, &history)?, hash_cache, &history)
}

/// Like [`snapshot`], but also captures the Git history requested by `history`. If Git cannot
/// provide the history, the snapshot still succeeds and records the reason.
///
/// # Errors
///
/// Same as [`snapshot`].
pub fn snapshot_with(
    store: &Store,
    files: Files,
    hash_cache: &Path,
    history: &History,
) -> Result<Source, SourceError> {
    snapshot_at(SystemTime::now(), store, files, hash_cache, history)
}

/// The file listing and Git state of a source tree. It can be collected before the store is open.
#[derive(Debug)]
pub struct Files {
    dir: PathBuf,
    listing: Listing,
    state: GitState,
}

impl Files {
    /// Lists the source files in `dir`.
    ///
    /// # Errors
    ///
    /// Same as [`snapshot`].
    pub fn list(dir: &Path, history: &History) -> Result<Self, SourceError> {
        let dir_error = |source| SourceError::Dir { path: dir.to_owned(), source };
        let dir = dir.canonicalize().map_err(dir_error)?;
        let (listing, state) = match git_listing::list(&dir, &history.refs())? {
            Some(listed) => listed,
            None => (plain_listing::list(&dir)?, GitState { dirty: true, ..GitState::default() }),
        };
        Ok(Self { dir, listing, state })
    }
}

/// `now` must be taken before any file is examined.
fn snapshot_at(
    now: SystemTime,
    store: &Store,
    files: Files,
    hash_cache: &Path,
    history: &History,
) -> Result<Source, SourceError> {
    let mut memory = HashCache::load(hash_cache, now);
    let Files { dir, mut listing, state } = files;
    let dir = &dir;
    let own = store.dir().canonicalize().unwrap_or_else(|_| store.dir().to_owned());
    let own = own.strip_prefix(dir).ok().map(|path| to_tree_name(path.as_os_str().as_bytes()));
    for hidden in [STATE_DIR].into_iter().chain(own.as_deref().filter(|it| !it.is_empty())) {
        listing.retain(|path, _| !is_below(path, hidden));
    }
    // Omit `.steading` if it holds only the state directory. Otherwise the first run, which creates
    // that directory, would change the snapshot.
    if !listing.keys().any(|path| path != STEADING_DIR && is_below(path, STEADING_DIR)) {
        listing.remove(STEADING_DIR);
    }

    let (folder, wanted) = stat_listing(dir, &listing)?;
    let (folder, rehashed) = store_files(store, dir, &mut memory, folder, &wanted)?;
    let TreeSummary { root, files, bytes } = tree::save(store, &folder)?;
    memory.save(hash_cache);
    let (mut repository, mut without) = (None, None);
    if !history.depths.is_empty() {
        let memory = &history_cache_path(hash_cache);
        let add = |own| submodules::add(store, (own, &folder), &state, history, memory);
        let taken = history::capture(store, (&root, &folder), &state, history, memory);
        match taken.and_then(|own| own.map(add).transpose()) {
            Ok(found) => repository = found,
            Err(SourceError::Git { message, .. }) => without = Some(message),
            Err(error) => return Err(error),
        }
        if state.top.is_none() && dir.join(".git").exists() {
            without = Some(git_command::NO_GIT.to_owned());
        }
    }
    let skipped = git_listing::IndexEntry::all(&state.index).filter(|tracked| tracked.skipped);
    let left_out =
        skipped.filter(|tracked| folder.get(&to_tree_name(tracked.path)).is_none()).count();
    let GitState { dirty, head, git_ref, .. } = state;
    Ok(Source {
        root,
        files,
        bytes,
        rehashed,
        dirty,
        head,
        git_ref,
        repository,
        no_history_reason: without,
        sparse_omitted: left_out,
    })
}

fn history_cache_path(hash_cache: &Path) -> PathBuf {
    let name = hash_cache.file_name().unwrap_or_default().to_string_lossy();
    hash_cache.with_file_name(format!("{name}-git"))
}

fn is_below(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Stats every listed path. Returns a tree of the directories and symbolic links, and the regular
/// files that still need to be hashed.
fn stat_listing(
    dir: &Path,
    listing: &Listing,
) -> Result<(Directory, Vec<FileToHash>), SourceError> {
    let io_error = |path: &str, source: Errno| tree::io_error("stat", dir.join(path), source);
    let root = syscalls::open_root(dir).map_err(|source| io_error("", source))?;
    let (mut folder, mut wanted) = (Directory::default(), Vec::with_capacity(listing.len()));
    let mut parents = Parents::default();
    for (path, listed) in listing {
        // Skip a path whose parent directory has been replaced by a symbolic link. The listed file
        // no longer exists in the source directory.
        if !parents.are_directories(&root, path).map_err(|source| io_error(path, source))? {
            continue;
        }
        let stat = match syscalls::stat_at(&root, &*to_os_name(path)) {
            Ok(stat) => stat,
            // The file is tracked but has been deleted.
            Err(Errno::ENOENT | Errno::ENOTDIR) => continue,
            Err(source) => return Err(io_error(path, source).into()),
        };
        let kind = syscalls::kind(&stat);
        match (kind, listed) {
            (SFlag::S_IFREG, ListedPath::Entry { executable }) => {
                let mode = match executable {
                    Some(true) => 0o755,
                    Some(false) => 0o644,
                    None => stat.st_mode & 0o777,
                };
                wanted.push(FileToHash { path: path.clone(), stamp: FileStamp::new(&stat), mode });
            }
            (SFlag::S_IFLNK, _) => {
                let entry = read_link(&root, path, path, dir)?;
                folder.insert(path, entry)?;
            }
            (SFlag::S_IFDIR, ListedPath::Directory) => {
                if !matches!(folder.get(path), Some(Entry::Directory(_))) {
                    folder.insert(path, Entry::Directory(Directory::default()))?;
                }
            }
            // A tracked file has been replaced by a directory, whose entries are listed separately.
            (SFlag::S_IFDIR, ListedPath::Entry { .. }) => (),
            (SFlag::S_IFREG, ListedPath::Directory) => (),
            // Special files such as sockets belong to a running process and are useless on another
            // machine.
            (kind, _) => {
                tracing::warn!("omitted from the source snapshot: {}", unsupported(kind, path))
            }
        }
    }
    Ok((folder, wanted))
}

/// Caches whether each parent path is a real directory. Consecutive paths share most of their
/// parents.
#[derive(Default)]
struct Parents {
    known: std::collections::HashMap<String, bool>,
}

impl Parents {
    fn are_directories(&mut self, root: &std::os::fd::OwnedFd, path: &str) -> Result<bool, Errno> {
        let Some((parent, _)) = path.rsplit_once('/') else { return Ok(true) };
        if let Some(&known) = self.known.get(parent) {
            return Ok(known);
        }
        let fine = self.are_directories(root, parent)?
            && match syscalls::stat_at(root, &*to_os_name(parent)) {
                Ok(stat) => syscalls::kind(&stat) == SFlag::S_IFDIR,
                Err(Errno::ENOENT | Errno::ENOTDIR) => false,
                Err(error) => return Err(error),
            };
        self.known.insert(parent.to_owned(), fine);
        Ok(fine)
    }
}

/// Stores the regular files and adds them to the tree. Also returns the number of files that were
/// read.
fn store_files(
    store: &Store,
    dir: &Path,
    memory: &mut HashCache,
    mut folder: Directory,
    wanted: &[FileToHash],
) -> Result<(Directory, u32), SourceError> {
    let root = syscalls::open_root(dir).map_err(|source| tree::io_error("open", dir, source))?;
    // Accept every file, including Git LFS pointer files, which jobs on GitHub also receive.
    let inspect = |_: &str, _: &[u8]| Ok(());
    let hashing = FileHasher { store, root: &root, dir, wanted, inspect: &inspect, refuse: None };
    let stored = hashing.store_files(Some(memory))?;
    for (wanted, digest) in wanted.iter().zip(&stored.digests) {
        folder.insert(&wanted.path, Entry::File(FileEntry::plain(*digest, wanted.mode)))?;
    }
    Ok((folder, stored.rehashed))
}
