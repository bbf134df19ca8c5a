//! A fast path that writes small blobs directly under their final names, in a store that is not
//! durable. It avoids the rename from `tmp/`, which takes a lock on the whole file system and
//! accounts for a fifth of the cost of a small blob.
//!
//! # Rules
//!
//! 1. A blob is written directly only if the index shows it as absent and no file has its name.
//! 2. The writer holds the shard's exclusive lock until the file is complete and indexed, or has
//!    been removed again.
//! 3. A reader that opens or links a blob's file without hashing it holds the shard's shared lock
//!    while doing so.
//!
//! # Failure cases
//!
//! - The writer is killed: the file is truncated, as it can be after a power failure, and is
//!   removed at its first use.
//! - The blob is evicted and written again after a reader's lookup: by rule 3, the reader finds
//!   either no file or a complete file.
//! - The disk is full: the write falls back to the normal path, which frees space or reports the
//!   error.

use std::fs::File;
use std::io::Write as _;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use parking_lot::RwLockReadGuard;
use steading_model::{Digest, DigestFunction};

use super::index::Presence;
use super::write::{BLOB_MODE, set_blob_attributes};
use super::{Store, StoreError, eviction};

/// Maximum size of a directly written blob. A larger blob would block its shard's readers for no
/// measurable gain.
const DIRECT_BYTES_MAX: usize = 1 << 20;

impl Store {
    /// Takes the shard's shared lock, which excludes direct writers. A durable store has no direct
    /// writes and skips the lock, to avoid waiting for other threads' syncs.
    pub(super) fn exclude_direct_writers(
        &self,
        digest: &Digest,
    ) -> Option<RwLockReadGuard<'_, ()>> {
        (!self.is_durable()).then(|| self.0.shared.lock_shard_shared(digest.hash[0]))
    }

    /// Stores one already hashed blob without checking the size limit. Call
    /// [`Store::evict_if_full`] once after the whole batch, because eviction may scan every blob.
    pub(crate) fn put_one_of_batch(
        &self,
        function: DigestFunction,
        digest: &Digest,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        if self.contains(function, digest) || self.put_directly(function, digest, bytes) {
            return Ok(());
        }
        self.put_hashed(function, &[(*digest, bytes)])
    }

    pub(crate) fn evict_if_full(&self) {
        eviction::evict_if_full(&self.0.shared);
    }

    /// Tries to write a blob directly. Returns false if the caller must write the blob through
    /// `tmp/` instead.
    pub(super) fn put_directly(
        &self,
        function: DigestFunction,
        digest: &Digest,
        bytes: &[u8],
    ) -> bool {
        if self.is_durable() || bytes.len() > DIRECT_BYTES_MAX {
            return false;
        }
        let shared = &self.0.shared;
        let _place = shared.lock_shard_exclusive(digest.hash[0]);
        if shared.index().lookup(&self.key(function, digest), digest.size, 0) != Presence::Absent {
            return false;
        }
        let path = self.blob_path(function, digest);
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(BLOB_MODE);
        let create = || openat(shared.directories.blobs(), path.as_str(), flags, mode);
        let created = match create() {
            Err(Errno::ENOENT) => shared.create_parents(&path).and_then(|_| create()),
            created => created,
        };
        let Ok(mut file) = created.map(File::from) else { return false };
        let is_whole =
            file.write_all(bytes).is_ok() && set_blob_attributes(&file, BLOB_MODE).is_ok();
        if is_whole {
            self.add_to_index(function, digest, &mut shared.index());
        } else {
            let _ = unlinkat(shared.directories.blobs(), path.as_str(), UnlinkatFlags::NoRemoveDir);
        }
        is_whole
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read as _;
    use std::os::unix::fs::MetadataExt as _;
    use std::path::Path;

    use steading_model::DigestFunction::Blake3;

    use super::super::{FIXED_TIME_S, StoreOptions};
    use super::*;
    use crate::hash::digest_of;

    #[test]
    fn killed_writer_leaves_a_missing_or_complete_blob() {
        let dir = tempfile::tempdir().unwrap();
        let (bytes, digest) = (b"a layer", digest_of(Blake3, b"a layer"));
        let file = dir.path().join("blobs").join(open(dir.path()).blob_path(Blake3, &digest));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        for written in 0..=bytes.len() {
            fs::write(&file, &bytes[..written]).unwrap();
            let store = open(dir.path());
            assert_eq!(store.contains(Blake3, &digest), written == bytes.len());
            assert_eq!(store.put_directly(Blake3, &digest, bytes), written < bytes.len());
            let about = fs::metadata(&file).unwrap();
            assert_eq!((about.mode() & 0o777, about.mtime()), (BLOB_MODE, FIXED_TIME_S));
            assert_eq!(fs::read(&file).unwrap(), bytes);
            fs::remove_file(&file).unwrap();
        }
    }

    #[test]
    fn first_blob_of_a_shard_is_written_directly() {
        let dir = tempfile::tempdir().unwrap();
        assert!(open(dir.path()).put_directly(Blake3, &digest_of(Blake3, b"one"), b"one"));
    }

    #[test]
    fn readers_never_see_a_partially_rewritten_blob() {
        let dir = tempfile::tempdir().unwrap();
        let (store, bytes) = (open(dir.path()), vec![7; 100_000]);
        let digest = digest_of(Blake3, &bytes);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for _ in 0..300 {
                    store.put(Blake3, &bytes).unwrap();
                    store.free_space(u64::MAX);
                }
            });
            while !writer.is_finished() {
                // Simulate a reader that found the blob in the index a moment ago and opens the
                // file only now.
                let file = store.open_file(Blake3, &digest, Presence::Present).unwrap();
                let read = file.map(|mut it| it.read_to_end(&mut Vec::new()).unwrap());
                assert!(read.is_none_or(|it| it == bytes.len()), "{read:?} bytes");
            }
        });
    }

    fn open(dir: &Path) -> Store {
        let store = Store::open(dir, StoreOptions { bytes_max: 1 << 30, durable: false }).unwrap();
        store.wait_scanned();
        store
    }
}
