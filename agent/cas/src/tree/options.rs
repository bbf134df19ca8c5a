//! How a tree is written to disk.

use std::ops::Bound;

use super::{FileEntry, Modes, Times};

/// What kind of tree is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaterializeMode {
    /// Copies, that whoever owns them may change.
    Writable,
    /// Hard links out of the store, 0444 or 0555, dated 2000-01-01. Only for folders that
    /// jobs see through a read-only mount: who writes to a file there rewrites the store.
    ReadOnlyLower,
}

/// How a writable tree is dated. Tools compare times, so nothing here depends on the order
/// in which two threads write.
#[derive(Clone, Copy, Debug)]
pub enum Mtime<'a> {
    /// One time for all: when the writing begins.
    Now,
    /// What is not listed is dated as it is written.
    Each(&'a Times),
}

/// How a tree is written.
#[derive(Clone, Copy, Debug)]
pub struct Materialize<'a> {
    pub mode: MaterializeMode,
    /// Which permission bits a writable tree gets. Not all for what comes from others: a
    /// setuid file would run as whoever takes it.
    pub modes: Modes,
    pub mtime: Mtime<'a>,
    /// Uid and gid of everything but hard links; none: whoever writes.
    pub owner: Option<(u32, u32)>,
}

impl Materialize<'_> {
    /// Copies, dated now, owned by whoever writes.
    pub const WRITABLE: Self = Self {
        mode: MaterializeMode::Writable,
        modes: Modes::Executable,
        mtime: Mtime::Now,
        owner: None,
    };
    /// Hard links, for a folder that is only read.
    pub const LOWER: Self = Self { mode: MaterializeMode::ReadOnlyLower, ..Self::WRITABLE };

    /// Permission bits of a file in a writable tree.
    pub(super) fn permissions(&self, file: &FileEntry) -> u32 {
        match self.modes {
            Modes::All => file.permissions(),
            Modes::Executable => FileEntry { mode: None, ..*file }.permissions(),
        }
    }

    /// Whether a layer's path is written: it is dated.
    pub(super) fn lists(&self, path: &str) -> bool {
        match self.mtime {
            Mtime::Each(times) => times.contains_key(path),
            Mtime::Now => true,
        }
    }

    /// Whether anything below this folder is.
    pub(super) fn lists_below(&self, folder: &str) -> bool {
        let Mtime::Each(times) = self.mtime else { return true };
        let inside = format!("{folder}/");
        let first = times.range::<str, _>((Bound::Included(inside.as_str()), Bound::Unbounded));
        first.map(|(path, _)| path).next().is_some_and(|path| path.starts_with(&inside))
    }
}
