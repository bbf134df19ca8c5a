//! Blobs that are written under their own names at once, in a store that is not durable. A rename between folders takes a
//! lock of the whole file system, and a fifth of what a small blob costs.
//!
//! 1. Only what the index knows to be absent, and only where no file has that name.
//! 2. The writer has the blob's folder to itself until the file is whole and in the index, or gone again.
//! 3. Who opens or links a blob's file without hashing it shares that folder meanwhile.
//!
//! Attacked. *Killed*: the file is short, as it may be after a power cut, and goes at its first use. *Evicted and put again
//! behind a reader's look*: by 3 the reader finds no file, or a whole one. *Disk full*: the long way makes room, or says so.

use std::fs::File;
use std::io::Write as _;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use parking_lot::RwLockReadGuard;
use steading_model::{Digest, DigestFunction};

use super::index::Known;
use super::write::{BLOB_MODE, finish};
use super::{Store, StoreError, scan};

/// A larger blob would keep readers of its folder waiting, and gain nothing, bytes.
const DIRECT_BYTES_MAX: usize = 1 << 20;

impl Store {
    /// See 3. Not in a durable store, where it would wait for others' syncs in vain.
    pub(super) fn no_writer(&self, digest: &Digest) -> Option<RwLockReadGuard<'_, ()>> {
        (!self.is_durable()).then(|| self.0.shared.put_into(digest.hash[0]))
    }

    /// Puts a blob that was hashed. [`Store::evict_if_full`] follows the last of a batch: it may look at every blob.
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
        scan::evict_if_full(&self.0.shared);
    }

    /// False where it is not done: the blob has to go through `tmp/`.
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
        let _place = shared.remove_from(digest.hash[0]);
        if shared.index().look(&self.key(function, digest), digest.size, 0) != Known::Absent {
            return false;
        }
        let path = self.blob_path(function, digest);
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(BLOB_MODE);
        let create = || openat(shared.folders.blobs(), path.as_str(), flags, mode);
        let created = match create() {
            Err(Errno::ENOENT) => shared.make_folders(&path).and_then(|_| create()),
            created => created,
        };
        let Ok(mut file) = created.map(File::from) else { return false };
        let is_whole = file.write_all(bytes).is_ok() && finish(&file, BLOB_MODE).is_ok();
        if is_whole {
            self.enter(function, digest, &mut shared.index());
        } else {
            let _ = unlinkat(shared.folders.blobs(), path.as_str(), UnlinkatFlags::NoRemoveDir);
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
    fn what_a_killed_writer_left_is_missing_or_as_good_as_any_blob() {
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
    fn the_first_blob_of_a_folder_takes_the_short_way_too() {
        let dir = tempfile::tempdir().unwrap();
        assert!(open(dir.path()).put_directly(Blake3, &digest_of(Blake3, b"one"), b"one"));
    }

    #[test]
    fn nobody_opens_a_part_of_a_blob_that_is_evicted_and_put_again_and_again() {
        let dir = tempfile::tempdir().unwrap();
        let (store, bytes) = (open(dir.path()), vec![7; 100_000]);
        let digest = digest_of(Blake3, &bytes);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for _ in 0..300 {
                    store.put(Blake3, &bytes).unwrap();
                    store.make_room(u64::MAX);
                }
            });
            while !writer.is_finished() {
                // As one who was told a moment ago that it is there.
                let file = store.open_file(Blake3, &digest, Known::Present).unwrap();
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
