//! Options for writing a tree to disk.

/// Selects between copies and hard links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaterializeMode {
    /// Copies that their owner may modify, with mode 0644 or 0755. All copies get the same
    /// modification time, the start of materialization, so that build tools do not see the order in
    /// which threads wrote the files.
    Writable,
    /// Hard links to the store's files, with mode 0444 or 0555 and dated 2000-01-01. Use this only
    /// for directories that jobs see through a read-only mount, because writing to such a file
    /// would corrupt the store.
    ReadOnlyLower,
}

/// Options for writing a tree to disk.
#[derive(Clone, Copy, Debug)]
pub struct Materialize {
    pub mode: MaterializeMode,
    /// The user and group ID of every entry except hard links. `None` keeps this process's IDs.
    pub owner: Option<(u32, u32)>,
}

impl Materialize {
    /// Writable copies, owned by this process's user.
    pub const WRITABLE: Self = Self { mode: MaterializeMode::Writable, owner: None };
    /// Hard links, for a read-only directory.
    pub const LOWER: Self = Self { mode: MaterializeMode::ReadOnlyLower, ..Self::WRITABLE };
}
