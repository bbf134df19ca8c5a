//! Low-level file system helpers: directory handles that paths cannot escape, recursive removal,
//! syncing, sparse files and change detection.

pub(crate) mod dir_handle;
pub(crate) mod fsync;
pub(crate) mod hash_cache;
pub(crate) mod mounts;
pub mod name_encoding;
pub(crate) mod recursive_remove;
pub mod sparse_files;
pub(crate) mod syscalls;
pub(crate) mod timestamp_trust;
