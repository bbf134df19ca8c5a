//! Options for writing a tree to disk.

use std::ops::Bound;

use super::{FileEntry, Modes, Times};

/// Selects between copies and hard links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaterializeMode {
    /// Copies that their owner may modify.
    Writable,
    /// Hard links to the store's files, with mode 0444 or 0555 and dated 2000-01-01. Use this only
    /// for directories that jobs see through a read-only mount, because writing to such a file
    /// would corrupt the store.
    ReadOnlyLower,
}

/// The modification times of a writable tree. Build tools compare timestamps, so the times must not
/// depend on the order in which threads write.
#[derive(Clone, Copy, Debug)]
pub enum Mtime<'a> {
    /// Every entry gets the time at which writing began.
    Now,
    /// Each entry gets its listed time. Unlisted entries keep the time of writing.
    Each(&'a Times),
}

/// Options for writing a tree to disk.
#[derive(Clone, Copy, Debug)]
pub struct Materialize<'a> {
    pub mode: MaterializeMode,
    /// The permission bits to apply to a writable tree. Do not use [`Modes::All`] for an untrusted
    /// tree, because a setuid file would run as the user who owns the copy.
    pub modes: Modes,
    pub mtime: Mtime<'a>,
    /// The user and group ID of every entry except hard links. `None` keeps this process's IDs.
    pub owner: Option<(u32, u32)>,
}

impl Materialize<'_> {
    /// Writable copies with the current time, owned by this process's user.
    pub const WRITABLE: Self = Self {
        mode: MaterializeMode::Writable,
        modes: Modes::Executable,
        mtime: Mtime::Now,
        owner: None,
    };
    /// Hard links, for a read-only directory.
    pub const LOWER: Self = Self { mode: MaterializeMode::ReadOnlyLower, ..Self::WRITABLE };

    /// Returns the permission bits of a file in a writable tree.
    pub(super) fn permissions(&self, file: &FileEntry) -> u32 {
        match self.modes {
            Modes::All => file.permissions(),
            Modes::Executable => FileEntry { mode: None, ..*file }.permissions(),
        }
    }

    /// Whether `path` is to be written when a cached step's outputs are applied. Only paths with a
    /// listed modification time are written.
    pub(super) fn lists(&self, path: &str) -> bool {
        match self.mtime {
            Mtime::Each(times) => times.contains_key(path),
            Mtime::Now => true,
        }
    }

    /// Whether any path below this directory is to be written.
    pub(super) fn lists_below(&self, folder: &str) -> bool {
        let Mtime::Each(times) = self.mtime else { return true };
        let inside = format!("{folder}/");
        let first = times.range::<str, _>((Bound::Included(inside.as_str()), Bound::Unbounded));
        first.map(|(path, _)| path).next().is_some_and(|path| path.starts_with(&inside))
    }
}
