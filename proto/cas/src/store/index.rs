//! The in-memory index of the local store: each blob's size, last use, verification state and pins.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};

use steading_base::since_epoch;
use steading_model::{Digest, DigestFunction, Space};

/// Identifies a blob's file. The size is not part of the key, because a verified hash determines
/// the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) space: Space,
    pub(super) function: DigestFunction,
    pub(super) hash: [u8; 32],
}

impl Key {
    /// All namespaces share the empty blob, so that a new namespace needs no setup.
    pub(super) fn new(space: Space, function: DigestFunction, digest: &Digest) -> Self {
        let space = if digest.size == 0 { Space::UNDIVIDED } else { space };
        Self { space, function, hash: digest.hash }
    }

    /// Returns the path of the blob's file, relative to `blobs/`.
    pub(super) fn path(&self, size: u64) -> String {
        use std::fmt::Write as _;
        let hex = Digest { hash: self.hash, size }.hash_hex();
        let mut path = String::with_capacity(120);
        if self.space != Space::UNDIVIDED {
            let _ = write!(path, "{}/", self.space);
        }
        let _ = write!(path, "{}/{}/{hex}-{size}", self.function.as_str(), &hex[..2]);
        path
    }
}

/// Minimum disk usage accounted per file. By default, ext4 allocates one inode for this many bytes
/// of disk.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// File sizes are rounded up to a multiple of this block size.
const BLOCK_BYTES: u64 = 4096;

/// A blob that has been unused for this many microseconds is hashed again. By then its content may
/// come from the disk instead of the page cache, and bit rot does not change timestamps.
const UNUSED_US_MAX: u64 = 3_600_000_000;

/// The index entry of one blob. An entry takes about 70 bytes with its key, so a million blobs need
/// less than 160 MiB.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BlobMeta {
    pub(super) size: u64,
    /// Time of last use, in microseconds since the Unix epoch. Zero means unused since the store
    /// was opened, in which case the file's access time applies.
    pub(super) used: u64,
    /// The state of the blob's executable copy, if one was created since the store was opened.
    pub(super) executable_copy: Option<ExecutableCopy>,
    /// Whether the content has been verified since the store was opened and since the blob's last
    /// long idle period.
    pub(super) is_verified: bool,
    /// The CRC-32C of the verified content, if computed. It detects bit rot more cheaply than the
    /// digest.
    pub(super) crc: Option<NonZeroU32>,
    /// Whether the blob's write can still be rolled back, because only provisional handles have
    /// accessed the blob. See `Store::provisional`.
    pub(super) is_provisional: bool,
    /// Whether a rollback was requested. The blob is then removed once it is unpinned, unless a
    /// regular handle has used it in the meantime.
    pub(super) is_rolled_back: bool,
}

/// The state of a blob's executable copy, which is never hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExecutableCopy {
    Trusted,
    /// The copy has been unused for a long time, and is recreated when it is next needed.
    Stale,
}

impl BlobMeta {
    /// Returns the disk usage of the blob's files, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let file = match self.size {
            // The empty blob always exists and is not counted.
            0 => 0,
            size => size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES).max(FILE_BYTES_MIN),
        };
        if self.executable_copy.is_some() { file.saturating_mul(2) } else { file }
    }
}

/// The result of an index lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The blob exists and has been verified.
    Present,
    /// The blob does not exist.
    Absent,
    /// The disk must be checked, because the blob has not been verified since startup or since a
    /// long idle period.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    blobs: HashMap<Key, BlobMeta>,
    pins: HashMap<Key, u32>,
    bytes: u64,
    /// Whether the startup scan has finished.
    pub(super) complete: bool,
}

impl Index {
    pub(super) fn lookup(&mut self, key: &Key, size: u64, now: u64) -> Presence {
        match self.blobs.get_mut(key) {
            Some(meta) if meta.size == size => {
                if now.saturating_sub(meta.used) >= UNUSED_US_MAX {
                    (meta.is_verified, meta.executable_copy) =
                        (false, meta.executable_copy.and(Some(ExecutableCopy::Stale)));
                }
                meta.used = meta.used.max(now);
                if meta.is_verified { Presence::Present } else { Presence::Unknown }
            }
            // The hash belongs to a blob of a different size, so the requested blob cannot exist.
            Some(_) => Presence::Absent,
            None if self.complete => Presence::Absent,
            None => Presence::Unknown,
        }
    }

    pub(super) fn insert(&mut self, key: Key, mut meta: BlobMeta) {
        // Rewriting a blob does not affect its executable copy.
        if let Some(old) = self.blobs.get(&key) {
            meta.executable_copy = meta.executable_copy.or(old.executable_copy);
            meta.is_provisional &= old.is_provisional;
            meta.is_rolled_back |= old.is_rolled_back;
        }
        self.bytes += meta.bytes();
        if let Some(old) = self.blobs.insert(key, meta) {
            self.bytes -= old.bytes();
        }
    }

    /// Adds a blob that the startup scan found. An existing entry is more recent and is kept.
    pub(super) fn insert_scanned(&mut self, key: Key, size: u64) {
        if !self.blobs.contains_key(&key) {
            self.insert(key, BlobMeta { size, ..BlobMeta::default() });
        }
    }

    /// Marks a blob as verified. Returns false if the blob has been removed in the meantime.
    pub(super) fn set_verified(&mut self, key: Key, size: u64, now: u64) -> bool {
        match self.blobs.get_mut(&key) {
            Some(meta) => meta.is_verified = true,
            None if self.complete => return false,
            None => self.insert(
                key,
                BlobMeta { size, used: now, is_verified: true, ..BlobMeta::default() },
            ),
        }
        true
    }

    pub(super) fn set_crc(&mut self, key: &Key, sum: Option<NonZeroU32>) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.crc = sum;
        }
    }

    pub(super) fn set_permanent(&mut self, key: &Key) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.is_provisional = false;
        }
    }

    pub(super) fn set_executable_copy(&mut self, key: Key) {
        if let Some(meta) = self.get(&key) {
            self.insert(key, BlobMeta { executable_copy: Some(ExecutableCopy::Trusted), ..meta });
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<BlobMeta> {
        let meta = self.blobs.remove(key)?;
        self.bytes -= meta.bytes();
        Some(meta)
    }

    pub(super) fn get(&self, key: &Key) -> Option<BlobMeta> {
        self.blobs.get(key).copied()
    }

    /// Whether a blob of this size might exist. This scans the whole index.
    pub(super) fn may_have(&self, size: u64) -> bool {
        !self.complete || self.blobs.values().any(|meta| meta.size == size)
    }

    pub(super) fn pin(&mut self, key: Key) {
        *self.pins.entry(key).or_insert(0) += 1;
    }

    /// Releases one pin. Returns whether the blob must now be removed because it was rolled back.
    pub(super) fn unpin(&mut self, key: &Key) -> bool {
        if let Some(count) = self.pins.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.pins.remove(key);
            }
        }
        self.should_remove(key)
    }

    pub(super) fn should_remove(&self, key: &Key) -> bool {
        let meta = self.blobs.get(key).filter(|meta| meta.is_rolled_back && meta.is_provisional);
        meta.is_some() && !self.is_pinned(key)
    }

    pub(super) fn mark_rolled_back(&mut self, key: &Key) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.is_rolled_back = true;
        }
    }

    pub(super) fn is_pinned(&self, key: &Key) -> bool {
        self.pins.contains_key(key)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.blobs.len()
    }

    pub(super) fn digests(&self) -> Vec<(Space, DigestFunction, Digest)> {
        let digest = |(key, meta): (&Key, &BlobMeta)| {
            (key.space, key.function, Digest { hash: key.hash, size: meta.size })
        };
        self.blobs.iter().map(digest).collect()
    }

    /// Lists the eviction candidates in arbitrary order.
    pub(super) fn unpinned(&self) -> Vec<(Key, BlobMeta)> {
        let free = |(key, _): &(&Key, &BlobMeta)| !self.pins.contains_key(*key);
        self.blobs.iter().filter(free).map(|(key, meta)| (*key, *meta)).collect()
    }
}

/// Generates strictly increasing timestamps in microseconds since the Unix epoch, so that uses
/// within the same microsecond are still ordered.
#[derive(Debug, Default)]
pub(super) struct UseClock(AtomicU64);

impl UseClock {
    pub(super) fn tick(&self) -> u64 {
        let wall = since_epoch().as_micros() as u64;
        let next = |last: u64| Some(wall.max(last + 1));
        match self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, next) {
            Ok(last) | Err(last) => wall.max(last + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_unused_blob_must_be_verified_again() {
        let mut index = Index::default();
        let key = Key { space: Space::UNDIVIDED, function: DigestFunction::Blake3, hash: [1; 32] };
        let hours = |tenths: u64| tenths * UNUSED_US_MAX / 10;
        index.set_verified(key, 7, hours(0));
        index.set_executable_copy(key);
        for (at, want) in [
            (9, Presence::Present),
            (18, Presence::Present),
            (29, Presence::Unknown),
            (30, Presence::Unknown),
        ] {
            assert_eq!(index.lookup(&key, 7, hours(at)), want, "{at}");
        }
        index.set_verified(key, 7, hours(30));
        assert_eq!(index.lookup(&key, 7, hours(31)), Presence::Present);
        assert_eq!(
            (index.get(&key).unwrap().executable_copy, index.bytes),
            (Some(ExecutableCopy::Stale), 2 * FILE_BYTES_MIN)
        );
    }
}
