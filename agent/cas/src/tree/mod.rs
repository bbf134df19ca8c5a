//! Trees: REAPI `Directory` messages in the store, in their one canonical form.
//!
//! Entries are sorted by name; a mode is written only where it is not the usual one
//! (0644, or 0755 for executables and folders), so that equal trees have equal digests
//! whoever made them. Trees come from hostile places: every message is checked when it
//! is read, and nothing here follows a symbolic link.

pub mod braces;
mod capture;
mod edit;
mod follow;
mod hashing;
mod layer;
mod links;
mod materialize;
pub(crate) mod named;
mod options;
mod patterns;
mod wire;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use steading_base::FileError;
use steading_model::Digest;

use crate::store::StoreError;

pub use capture::{Capture, CaptureOptions, Modes, capture, capture_in, snapshot_dir};
pub(crate) use capture::{read_link, unsupported};
pub(crate) use edit::load_with_messages;
pub use edit::{Selection, load, save, select, walk};
pub use follow::{Eyes, Stopped, capture_file, capture_followed};
pub(crate) use hashing::Hashing;
pub use hashing::Refuse;
pub use layer::{Change, apply_layer};
pub use links::{file_at, is_at, without_links};
pub use materialize::{materialize, materialize_in};
pub(crate) use named::wire_digest;
pub use options::{Materialize, MaterializeMode, Mtime};
pub use patterns::{NOTES_OF_BUILDS, PatternError, Patterns, Progress};
pub(crate) use wire::Reader as TreeReader;
pub use wire::{blobs_below, decode_directory, tree_message};

/// Deepest nesting of folders. Paths this deep exceed what Linux takes long before.
pub const DEPTH_MAX: usize = 256;

/// Most entries of one tree. A few messages can name a tree of any size, by naming one
/// folder many times.
pub const ENTRIES_MAX: usize = 2_000_000;

/// Most folders that links lead to, where these are followed, each as often as it is searched:
/// through folders that link to one another there are many more ways than files.
pub const FOLLOWED_MAX: usize = 10_000;

/// Longest name of an entry, bytes: what Linux takes.
pub const NAME_BYTES_MAX: usize = 255;

/// Longest target of a symbolic link, bytes: what Linux takes.
pub const TARGET_BYTES_MAX: usize = 4095;

/// The permission bits: read, write and execute for three, setuid, setgid and sticky.
const MODE_BITS: u32 = 0o7777;

/// When what stands at a path was last written, nanoseconds since the Unix epoch: files,
/// links and folders. The folder itself, whose tree it is, stands at the empty path.
pub type Times = BTreeMap<String, i64>;

/// A regular file of a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileEntry {
    pub digest: Digest,
    pub executable: bool,
    /// Permission bits, where they are not 0644, or 0755 if executable.
    pub mode: Option<u32>,
}

impl FileEntry {
    /// The entry of a file with these permission bits.
    pub fn with_mode(digest: Digest, mode: u32) -> Self {
        let mode = mode & MODE_BITS;
        let executable = mode & 0o100 != 0;
        let usual = if executable { 0o755 } else { 0o644 };
        Self { digest, executable, mode: (mode != usual).then_some(mode) }
    }

    /// With nothing of `mode` but whether its owner may execute it.
    pub(crate) fn plain(digest: Digest, mode: u32) -> Self {
        Self { digest, executable: mode & 0o100 != 0, mode: None }
    }

    /// Permission bits.
    pub fn permissions(&self) -> u32 {
        self.mode.unwrap_or(if self.executable { 0o755 } else { 0o644 })
    }
}

/// What stands under a name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    File(FileEntry),
    Symlink { target: String },
    Folder(Folder),
}

impl Entry {
    /// A link to one is none.
    pub fn is_folder(&self) -> bool {
        matches!(self, Self::Folder(_))
    }
}

/// A folder with all that is below it, in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Folder {
    pub entries: BTreeMap<String, Entry>,
    /// Permission bits, where they are not 0755.
    pub mode: Option<u32>,
}

/// A tree in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeSummary {
    /// Of the root's `Directory`.
    pub root: Digest,
    /// Regular files and symbolic links.
    pub files: u32,
    /// Of the regular files.
    pub bytes: u64,
}

impl TreeSummary {
    /// Adds a file or a link, but nothing that is in a folder.
    pub(crate) fn count(&mut self, entry: &Entry) {
        self.files += u32::from(!matches!(entry, Entry::Folder(_)));
        if let Entry::File(file) = entry {
            self.bytes += file.digest.size;
        }
    }
}

/// Why a tree could not be made, read or written.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Evicted, or never there: fetch it, or make it again.
    #[error("blob `{0}` is not in the store")]
    Missing(Digest),
    /// The sender's mistake.
    #[error("directory `{digest}` is malformed: {why}")]
    Malformed { digest: Digest, why: String },
    #[error("`{path}` is a {what}, which cannot be stored; remove or exclude it")]
    Unsupported { path: String, what: &'static str },
    /// By whoever asked for the capture.
    #[error("`{path}` is not allowed in the blob store")]
    Refused { path: String },
    #[error("directories are nested more than {DEPTH_MAX} levels deep at `{path}`")]
    TooDeep { path: String },
    #[error("the directory tree has more than {ENTRIES_MAX} entries")]
    TooLarge,
    /// More than whoever asked for the capture wants.
    #[error("the files total {mib} MiB, which exceeds the limit of {mib_max} MiB")]
    Heavy { mib: u64, mib_max: u64 },
    #[error(
        "followed symlinks to more than {FOLLOWED_MAX} directories, most recently at `{path}`; \
         exclude directories that link to each other (for example with `!**/node_modules/**`), or \
         put them in an archive, which preserves the symlinks"
    )]
    Followed { path: PathBuf },
    #[error("`{0}` is not a valid path inside a directory tree")]
    Path(String),
    #[error(transparent)]
    Io(#[from] FileError),
}

impl Folder {
    /// What stands at this path (`a/b/c`); none where nothing does.
    pub fn get(&self, path: &str) -> Option<&Entry> {
        let (mut folder, mut parts) = (self, path.split('/'));
        let name = parts.next_back()?;
        for part in parts {
            let Entry::Folder(inner) = folder.entries.get(part)? else { return None };
            folder = inner;
        }
        folder.entries.get(name)
    }

    /// Puts an entry at this path; whatever stood there or in its way is replaced.
    ///
    /// # Errors
    ///
    /// [`TreeError::Path`] for a path that is empty, absolute, or has `.` or `..` in it.
    pub fn insert(&mut self, path: &str, entry: Entry) -> Result<(), TreeError> {
        if path.split('/').count() > DEPTH_MAX {
            return Err(TreeError::TooDeep { path: path.to_owned() });
        }
        let mut folder = self;
        let mut parts = path.split('/').peekable();
        while let Some(part) = parts.next() {
            if wire::check_name(part).is_err() {
                return Err(TreeError::Path(path.to_owned()));
            }
            if parts.peek().is_none() {
                folder.entries.insert(part.to_owned(), entry);
                return Ok(());
            }
            let slot = folder
                .entries
                .entry(part.to_owned())
                .or_insert_with(|| Entry::Folder(Self::default()));
            if !matches!(slot, Entry::Folder(_)) {
                *slot = Entry::Folder(Self::default());
            }
            let Entry::Folder(inner) = slot else { return Err(TreeError::Path(path.to_owned())) };
            folder = inner;
        }
        Err(TreeError::Path(path.to_owned()))
    }

    /// Puts what `layer` holds over this: folders join, everything else replaces.
    pub fn merge(&mut self, layer: Self) {
        if layer.mode.is_some() {
            self.mode = layer.mode;
        }
        for (name, entry) in layer.entries {
            match (self.entries.get_mut(&name), entry) {
                (Some(Entry::Folder(below)), Entry::Folder(above)) => below.merge(above),
                (_, entry) => {
                    self.entries.insert(name, entry);
                }
            }
        }
    }

    /// Visits everything below, folders before what is in them, in the order of names.
    pub fn visit(&self, visitor: &mut dyn FnMut(&str, &Entry)) {
        fn inner(folder: &Folder, path: &mut String, visitor: &mut dyn FnMut(&str, &Entry)) {
            let len = path.len();
            for (name, entry) in &folder.entries {
                if len > 0 {
                    path.push('/');
                }
                path.push_str(name);
                visitor(path, entry);
                if let Entry::Folder(below) = entry {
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

#[cfg(test)]
mod tests;
