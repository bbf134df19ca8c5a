//! Directory trees, stored as Merkle trees of REAPI `Directory` messages in canonical form.
//!
//! Entries are sorted by name, and a mode is recorded only if it differs from the default (0644, or
//! 0755 for executables and directories). Equal trees therefore have equal digests, regardless of
//! who created them.
//!
//! Trees are untrusted input. Every message is validated when it is read, and symbolic links are
//! followed only by [`capture_followed`].

pub mod brace_expansion;
mod capture;
pub(crate) mod child_digests;
mod encoding;
mod file_hasher;
mod follow_symlinks;
mod in_memory;
mod materialize;
mod materialize_options;
mod patterns;
mod resolve_symlinks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use steading_base::FileError;
use steading_model::Digest;

use crate::store::StoreError;

pub use capture::snapshot_dir;
pub(crate) use capture::{read_link, unsupported};
pub(crate) use child_digests::wire_digest;
pub(crate) use encoding::Reader as TreeReader;
pub use encoding::{blobs_below, decode_directory, tree_message};
pub(crate) use file_hasher::FileHasher;
pub use file_hasher::RejectFilter;
pub use follow_symlinks::{CancelCheck, UserView, capture_file, capture_followed};
pub(crate) use in_memory::load_with_messages;
pub use in_memory::{load, save, walk};
pub use materialize::{materialize, materialize_in};
pub use materialize_options::{Materialize, MaterializeMode};
pub use patterns::{PatternError, Patterns, Progress};
pub use resolve_symlinks::{entry_exists, file_at, without_links};

/// Maximum nesting depth of directories. Realistic paths exceed Linux's path length limit well
/// before this depth.
pub const DEPTH_MAX: usize = 256;

/// Maximum number of entries in one tree. A few messages can describe an arbitrarily large tree by
/// referencing one directory many times.
pub const ENTRIES_MAX: usize = 2_000_000;

/// Maximum number of directory visits through symbolic links in one capture. Directories that link
/// to each other produce far more paths than there are files.
pub const FOLLOWED_MAX: usize = 10_000;

/// Maximum length of an entry's name, which is Linux's limit.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum length of a symbolic link's target, which is Linux's limit.
pub const TARGET_BYTES_MAX: usize = 4095;

/// The twelve permission bits, including setuid, setgid and sticky.
const MODE_BITS: u32 = 0o7777;

/// A regular file in a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileEntry {
    pub digest: Digest,
    pub executable: bool,
    /// The permission bits, if they differ from the default of 0644, or 0755 for an executable.
    pub mode: Option<u32>,
}

impl FileEntry {
    /// Creates an entry that keeps all permission bits of `mode`.
    pub fn with_mode(digest: Digest, mode: u32) -> Self {
        let mode = mode & MODE_BITS;
        let executable = mode & 0o100 != 0;
        let usual = if executable { 0o755 } else { 0o644 };
        Self { digest, executable, mode: (mode != usual).then_some(mode) }
    }

    /// Creates an entry that keeps only the owner's executable bit of `mode`.
    pub(crate) fn plain(digest: Digest, mode: u32) -> Self {
        Self { digest, executable: mode & 0o100 != 0, mode: None }
    }

    /// Returns the file's effective permission bits.
    pub fn permissions(&self) -> u32 {
        self.mode.unwrap_or(if self.executable { 0o755 } else { 0o644 })
    }
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    File(FileEntry),
    Symlink { target: String },
    Directory(Directory),
}

impl Entry {
    /// Returns false for a symbolic link to a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self, Self::Directory(_))
    }
}

/// An in-memory directory with all of its descendants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Directory {
    pub entries: BTreeMap<String, Entry>,
    /// The permission bits, if they differ from 0755.
    pub mode: Option<u32>,
}

/// The root digest and totals of a stored tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeSummary {
    /// Digest of the root `Directory` message.
    pub root: Digest,
    /// Number of regular files and symbolic links.
    pub files: u32,
    /// Total size of the regular files.
    pub bytes: u64,
}

impl TreeSummary {
    /// Adds a file or symbolic link to the totals. A directory's content is not counted.
    pub(crate) fn count(&mut self, entry: &Entry) {
        self.files += u32::from(!matches!(entry, Entry::Directory(_)));
        if let Entry::File(file) = entry {
            self.bytes += file.digest.size;
        }
    }
}

/// An error from capturing, reading or materializing a tree.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A blob was evicted or never stored. The caller must fetch or recreate it.
    #[error("blob `{0}` is not in the store")]
    Missing(Digest),
    /// A `Directory` message is invalid.
    #[error("directory `{digest}` is malformed: {why}")]
    Malformed { digest: Digest, why: String },
    #[error("`{path}` is a {what}, which cannot be stored; remove or exclude it")]
    Unsupported { path: String, what: &'static str },
    /// The capture's [`RejectFilter`] rejected this path.
    #[error("`{path}` is not allowed in the blob store")]
    Refused { path: String },
    #[error("directories are nested more than {DEPTH_MAX} levels deep at `{path}`")]
    TooDeep { path: String },
    #[error("the directory tree has more than {ENTRIES_MAX} entries")]
    TooLarge,
    #[error(
        "followed symlinks to more than {FOLLOWED_MAX} directories, most recently at `{path}`; \
         exclude directories that link to each other (for example with `!**/node_modules/**`), or \
         put them in an archive, which preserves the symlinks"
    )]
    TooManySymlinks { path: PathBuf },
    #[error("`{0}` is not a valid path inside a directory tree")]
    Path(String),
    #[error(transparent)]
    Io(#[from] FileError),
}

impl Directory {
    /// Returns the entry at `path` (such as `a/b/c`), if there is one.
    pub fn get(&self, path: &str) -> Option<&Entry> {
        let (mut directory, mut parts) = (self, path.split('/'));
        let name = parts.next_back()?;
        for part in parts {
            let Entry::Directory(inner) = directory.entries.get(part)? else { return None };
            directory = inner;
        }
        directory.entries.get(name)
    }

    /// Inserts an entry at `path`, replacing any existing entry and any non-directory parent.
    ///
    /// # Errors
    ///
    /// [`TreeError::Path`] if the path is empty or absolute, or contains `.` or `..`.
    pub fn insert(&mut self, path: &str, entry: Entry) -> Result<(), TreeError> {
        if path.split('/').count() > DEPTH_MAX {
            return Err(TreeError::TooDeep { path: path.to_owned() });
        }
        let mut directory = self;
        let mut parts = path.split('/').peekable();
        while let Some(part) = parts.next() {
            if encoding::check_name(part).is_err() {
                return Err(TreeError::Path(path.to_owned()));
            }
            if parts.peek().is_none() {
                directory.entries.insert(part.to_owned(), entry);
                return Ok(());
            }
            let slot = directory
                .entries
                .entry(part.to_owned())
                .or_insert_with(|| Entry::Directory(Self::default()));
            if !matches!(slot, Entry::Directory(_)) {
                *slot = Entry::Directory(Self::default());
            }
            let Entry::Directory(inner) = slot else {
                return Err(TreeError::Path(path.to_owned()));
            };
            directory = inner;
        }
        Err(TreeError::Path(path.to_owned()))
    }

    /// Overlays `layer` on this directory. Directories are merged, and all other entries are
    /// replaced.
    pub fn merge(&mut self, layer: Self) {
        if layer.mode.is_some() {
            self.mode = layer.mode;
        }
        for (name, entry) in layer.entries {
            match (self.entries.get_mut(&name), entry) {
                (Some(Entry::Directory(below)), Entry::Directory(above)) => below.merge(above),
                (_, entry) => {
                    self.entries.insert(name, entry);
                }
            }
        }
    }

    /// Visits all descendants in name order, each directory before its content.
    pub fn visit(&self, visitor: &mut dyn FnMut(&str, &Entry)) {
        fn inner(directory: &Directory, path: &mut String, visitor: &mut dyn FnMut(&str, &Entry)) {
            let len = path.len();
            for (name, entry) in &directory.entries {
                if len > 0 {
                    path.push('/');
                }
                path.push_str(name);
                visitor(path, entry);
                if let Entry::Directory(below) = entry {
                    inner(below, path, visitor);
                }
                path.truncate(len);
            }
        }
        inner(self, &mut String::new(), visitor);
    }
}

pub(crate) fn io_error(
    doing: &'static str,
    path: impl Into<PathBuf>,
    source: impl Into<io::Error>,
) -> TreeError {
    TreeError::Io(FileError { doing, path: path.into(), source: source.into() })
}
