//! Snapshots of a source: what a run is built from.
//!
//! In a git repository: the tracked files and the untracked ones that it does not
//! ignore, submodules with theirs. Elsewhere: everything that no `.gitignore` ignores,
//! hidden files too, `.git` not. A file that has not changed since the last snapshot is
//! only looked at.
//!
//! With a source its repository may go along, as much of it as checkouts ask for: see
//! [`History`] and [`lay_out`].

mod files;
mod git;
mod history;
mod index;
mod local;
mod memory;
mod plain;
mod program;
mod repository;
mod reuse;
mod submodules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::sys::stat::SFlag;

use crate::memo::{Memo, Wanted};
use crate::name::{os, text_of};
use crate::store::Store;
use crate::sys::{self, FileStamp};
use crate::tree::{
    self, Entry, FileEntry, Folder, Hashing, TreeError, TreeSummary, read_link, unsupported,
};
use steading_model::Digest;

pub use files::quoted;
pub use git::GitDirs;
pub use history::History;
pub use local::{PushRefusal, Upstream};
pub use repository::{Depth, Head, Laid, lay_out};
pub use reuse::{is_checkout_of, reuse};
pub use submodules::lay_out_submodules;

/// What a source tree never holds: the farm's own state.
const STATE_FOLDER: &str = ".steading/state";
const OWN_FOLDER: &str = ".steading";

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Of the root `Directory`.
    pub root: Digest,
    /// Regular files and symbolic links.
    pub files: u32,
    pub bytes: u64,
    /// Files that were read; the others were known from their times.
    pub rehashed: u32,
    /// The tree differs from the commit, or there is no commit. Always true outside git.
    pub dirty: bool,
    /// The commit checked out, 40 hexadecimal digits, or 64.
    pub head: Option<String>,
    /// The branch checked out, as `refs/heads/NAME`.
    pub git_ref: Option<String>,
    /// What [`lay_out`] makes a `.git` of, if that was asked for and there is a repository.
    pub repository: Option<Digest>,
    /// Why there is none although the source is a repository.
    pub without: Option<String>,
    /// Files of the commit that it lacks, because the person's checkout is sparse.
    pub left_out: usize,
}

/// Why no snapshot could be taken.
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

/// A path of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listed {
    /// Whatever stands there; of a file's mode, what `executable` says unless it is none:
    /// then the disk knows.
    Entry { executable: Option<bool> },
    /// A folder that is kept although nothing is in it.
    Folder,
}

/// Relative paths with what they are, sorted.
type Listing = BTreeMap<String, Listed>;

/// What git knows of a folder.
#[derive(Clone, Debug, Default)]
struct State {
    dirty: bool,
    head: Option<String>,
    git_ref: Option<String>,
    /// The folder, where it is a repository's own.
    top: Option<PathBuf>,
    /// Answer of `git ls-files`.
    index: Vec<u8>,
    /// Tracked paths that are not as the last commit has them.
    changed: BTreeSet<String>,
    /// Repositories in this one.
    nested: Vec<String>,
    /// Those of them that are submodules and checked out, by their paths.
    submodules: BTreeMap<String, Self>,
    /// Answer of `git for-each-ref`.
    refs: Vec<u8>,
}

/// Takes a snapshot of the source in `dir` into the store. `memo` is a file that
/// remembers what its files hashed to. The store's own folder never belongs to a source.
///
/// # Errors
///
/// [`SourceError`] says what stands in the way, by name.
pub fn snapshot(store: &Store, dir: &Path, memo: &Path) -> Result<Source, SourceError> {
    let history = History::default();
    snapshot_with(store, Files::of(dir, &history)?, memo, &history)
}

/// [`snapshot`] with what is wanted of the source's repository. Where git cannot give that, the
/// snapshot says why, and is one all the same.
///
/// # Errors
///
/// As [`snapshot`].
pub fn snapshot_with(
    store: &Store,
    files: Files,
    memo: &Path,
    history: &History,
) -> Result<Source, SourceError> {
    snapshot_at(SystemTime::now(), store, files, memo, history)
}

/// The names of a source's files, and what git says of them: all that needs no store.
#[derive(Debug)]
pub struct Files {
    dir: PathBuf,
    listing: Listing,
    state: State,
}

impl Files {
    /// Lists them.
    ///
    /// # Errors
    ///
    /// As [`snapshot`].
    pub fn of(dir: &Path, history: &History) -> Result<Self, SourceError> {
        let dir_error = |source| SourceError::Dir { path: dir.to_owned(), source };
        let dir = dir.canonicalize().map_err(dir_error)?;
        let (listing, state) = match git::list(&dir, &history.refs())? {
            Some(listed) => listed,
            None => (plain::list(&dir)?, State { dirty: true, ..State::default() }),
        };
        Ok(Self { dir, listing, state })
    }
}

/// `now`: a time before any file is looked at.
fn snapshot_at(
    now: SystemTime,
    store: &Store,
    files: Files,
    memo: &Path,
    history: &History,
) -> Result<Source, SourceError> {
    let mut memory = Memo::load(memo, now);
    let Files { dir, mut listing, state } = files;
    let dir = &dir;
    let own = store.dir().canonicalize().unwrap_or_else(|_| store.dir().to_owned());
    let own = own.strip_prefix(dir).ok().map(|path| text_of(path.as_os_str().as_bytes()));
    for hidden in [STATE_FOLDER].into_iter().chain(own.as_deref().filter(|it| !it.is_empty())) {
        listing.retain(|path, _| !is_below(path, hidden));
    }
    // A folder that was made for the state is no source either: the first run did not find it.
    if !listing.keys().any(|path| path != OWN_FOLDER && is_below(path, OWN_FOLDER)) {
        listing.remove(OWN_FOLDER);
    }

    let (folder, wanted) = look(dir, &listing)?;
    let (folder, rehashed) = take(store, dir, &mut memory, folder, &wanted)?;
    let TreeSummary { root, files, bytes } = tree::save(store, &folder)?;
    memory.save(memo);
    let (mut repository, mut without) = (None, None);
    if !history.depths.is_empty() {
        let memory = &memo_of_history(memo);
        let add = |own| submodules::add(store, (own, &folder), &state, history, memory);
        let taken = history::take(store, (&root, &folder), &state, history, memory);
        match taken.and_then(|own| own.map(add).transpose()) {
            Ok(found) => repository = found,
            Err(SourceError::Git { message, .. }) => without = Some(message),
            Err(error) => return Err(error),
        }
        if state.top.is_none() && dir.join(".git").exists() {
            without = Some(program::NO_GIT.to_owned());
        }
    }
    let skipped = git::Tracked::all(&state.index).filter(|tracked| tracked.skipped);
    let left_out = skipped.filter(|tracked| folder.get(&text_of(tracked.path)).is_none()).count();
    let State { dirty, head, git_ref, .. } = state;
    Ok(Source { root, files, bytes, rehashed, dirty, head, git_ref, repository, without, left_out })
}

fn memo_of_history(memo: &Path) -> PathBuf {
    let name = memo.file_name().unwrap_or_default().to_string_lossy();
    memo.with_file_name(format!("{name}-git"))
}

fn is_below(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Looks at what is listed: the tree without its regular files, and those.
fn look(dir: &Path, listing: &Listing) -> Result<(Folder, Vec<Wanted>), SourceError> {
    let io_error = |path: &str, source: Errno| tree::io_error("stat", dir.join(path), source);
    let root = sys::open_root(dir).map_err(|source| io_error("", source))?;
    let (mut folder, mut wanted) = (Folder::default(), Vec::with_capacity(listing.len()));
    let mut parents = Parents::default();
    for (path, listed) in listing {
        // A parent that has become a symbolic link leads elsewhere: what was listed
        // below it is gone.
        if !parents.are_folders(&root, path).map_err(|source| io_error(path, source))? {
            continue;
        }
        let stat = match sys::stat_at(&root, &*os(path)) {
            Ok(stat) => stat,
            // Tracked, and deleted.
            Err(Errno::ENOENT | Errno::ENOTDIR) => continue,
            Err(source) => return Err(io_error(path, source).into()),
        };
        let kind = sys::kind(&stat);
        match (kind, listed) {
            (SFlag::S_IFREG, Listed::Entry { executable }) => {
                let mode = match executable {
                    Some(true) => 0o755,
                    Some(false) => 0o644,
                    None => stat.st_mode & 0o777,
                };
                wanted.push(Wanted { path: path.clone(), stamp: FileStamp::new(&stat), mode });
            }
            (SFlag::S_IFLNK, _) => {
                let entry = read_link(&root, path, path, dir)?;
                folder.insert(path, entry)?;
            }
            (SFlag::S_IFDIR, Listed::Folder) => {
                if !matches!(folder.get(path), Some(Entry::Folder(_))) {
                    folder.insert(path, Entry::Folder(Folder::default()))?;
                }
            }
            // Tracked as a file, and now a folder: what is in it is listed by itself.
            (SFlag::S_IFDIR, Listed::Entry { .. }) => (),
            (SFlag::S_IFREG, Listed::Folder) => (),
            // Left by something that runs: it would be of no use elsewhere.
            (kind, _) => {
                tracing::warn!("omitted from the source snapshot: {}", unsupported(kind, path))
            }
        }
    }
    Ok((folder, wanted))
}

/// Which folders were seen to be folders. Paths come sorted, so the last one's parents
/// are most of what is asked.
#[derive(Default)]
struct Parents {
    known: std::collections::HashMap<String, bool>,
}

impl Parents {
    fn are_folders(&mut self, root: &std::os::fd::OwnedFd, path: &str) -> Result<bool, Errno> {
        let Some((parent, _)) = path.rsplit_once('/') else { return Ok(true) };
        if let Some(&known) = self.known.get(parent) {
            return Ok(known);
        }
        let fine = self.are_folders(root, parent)?
            && match sys::stat_at(root, &*os(parent)) {
                Ok(stat) => sys::kind(&stat) == SFlag::S_IFDIR,
                Err(Errno::ENOENT | Errno::ENOTDIR) => false,
                Err(error) => return Err(error),
            };
        self.known.insert(parent.to_owned(), fine);
        Ok(fine)
    }
}

/// Puts the files into the store, and into the folder.
fn take(
    store: &Store,
    dir: &Path,
    memory: &mut Memo,
    mut folder: Folder,
    wanted: &[Wanted],
) -> Result<(Folder, u32), SourceError> {
    let root = sys::open_root(dir).map_err(|source| tree::io_error("open", dir, source))?;
    // Also what only points to a file, as Git LFS leaves it: jobs get that on GitHub too.
    let inspect = |_: &str, _: &[u8]| Ok(());
    let hashing = Hashing { store, root: &root, dir, wanted, inspect: &inspect, refuse: None };
    let stored = hashing.store_wanted(Some(memory))?;
    for (wanted, digest) in wanted.iter().zip(&stored.digests) {
        folder.insert(&wanted.path, Entry::File(FileEntry::plain(*digest, wanted.mode)))?;
    }
    Ok((folder, stored.rehashed))
}

#[cfg(test)]
mod tests;
