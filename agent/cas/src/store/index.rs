//! What the store knows of its blobs without asking the disk.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};

use steading_base::since_epoch;
use steading_model::{Digest, DigestFunction, Space};

/// Names a blob file: the size is not part of it, because a verified hash has one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) space: Space,
    pub(super) function: DigestFunction,
    pub(super) hash: [u8; 32],
}

impl Key {
    /// The empty blob is everybody's, so that a space takes nothing to begin.
    pub(super) fn new(space: Space, function: DigestFunction, digest: &Digest) -> Self {
        let space = if digest.size == 0 { Space::UNDIVIDED } else { space };
        Self { space, function, hash: digest.hash }
    }

    /// The blob's file, relative to `blobs/`.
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

/// What a file takes of the disk at least, bytes: its share of the inodes, of which ext4
/// makes one for so many bytes.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// Files take whole blocks of the disk, bytes.
const BLOCK_BYTES: u64 = 4096;

/// A blob that was not used for so long is hashed again, microseconds: by then it may come from the disk and not
/// from memory, and a disk's rot changes no date.
const UNUSED_US_MAX: u64 = 3_600_000_000;

/// About 70 bytes a blob with its key: a million blobs cost less than 160 MiB.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Meta {
    pub(super) size: u64,
    /// Microseconds since the Unix epoch; zero: not used since the store was opened,
    /// the file's access time knows more.
    pub(super) used: u64,
    /// Has a second, executable file, made since the store was opened.
    pub(super) twin: Option<Twin>,
    /// Its content was seen to be right since the store was opened, and since it last lay unused for long.
    pub(super) checked: bool,
    /// CRC-32C of that content, where it was read so: enough to tell rot, and cheaper than its digest.
    pub(super) sum: Option<NonZeroU32>,
    /// Nobody wants it but who put it on trial.
    pub(super) on_trial: bool,
    /// Goes when nobody needs it any more, if it is on trial still.
    pub(super) condemned: bool,
}

/// The executable file of a blob, which is never hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Twin {
    Believed,
    /// It lay unused for long, and is made anew where it is wanted.
    Stale,
}

impl Meta {
    /// What its files take of the disk, bytes.
    pub(super) fn bytes(&self) -> u64 {
        let file = match self.size {
            // Always there, so it does not count.
            0 => 0,
            size => size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES).max(FILE_BYTES_MIN),
        };
        if self.twin.is_some() { file.saturating_mul(2) } else { file }
    }
}

/// What a look at the index says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known {
    /// There, and its content is right.
    Present,
    /// Not there.
    Absent,
    /// Not looked at since the store was opened, or for long: the disk knows.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    blobs: HashMap<Key, Meta>,
    pins: HashMap<Key, u32>,
    bytes: u64,
    /// The scan of the disk is through.
    pub(super) complete: bool,
}

impl Index {
    pub(super) fn look(&mut self, key: &Key, size: u64, now: u64) -> Known {
        match self.blobs.get_mut(key) {
            Some(meta) if meta.size == size => {
                if now.saturating_sub(meta.used) >= UNUSED_US_MAX {
                    (meta.checked, meta.twin) = (false, meta.twin.and(Some(Twin::Stale)));
                }
                meta.used = meta.used.max(now);
                if meta.checked { Known::Present } else { Known::Unknown }
            }
            // The hash of a blob that has another size: such a blob cannot exist.
            Some(_) => Known::Absent,
            None if self.complete => Known::Absent,
            None => Known::Unknown,
        }
    }

    pub(super) fn insert(&mut self, key: Key, mut meta: Meta) {
        // A new file for the same content leaves the second one as it is.
        if let Some(old) = self.blobs.get(&key) {
            meta.twin = meta.twin.or(old.twin);
            meta.on_trial &= old.on_trial;
            meta.condemned |= old.condemned;
        }
        self.bytes += meta.bytes();
        if let Some(old) = self.blobs.insert(key, meta) {
            self.bytes -= old.bytes();
        }
    }

    /// As the scan found it: what is known already is newer.
    pub(super) fn found(&mut self, key: Key, size: u64) {
        if !self.blobs.contains_key(&key) {
            self.insert(key, Meta { size, ..Meta::default() });
        }
    }

    /// Notes that the blob's content is right. False: it went away meanwhile.
    pub(super) fn set_checked(&mut self, key: Key, size: u64, now: u64) -> bool {
        match self.blobs.get_mut(&key) {
            Some(meta) => meta.checked = true,
            None if self.complete => return false,
            None => self.insert(key, Meta { size, used: now, checked: true, ..Meta::default() }),
        }
        true
    }

    pub(super) fn set_sum(&mut self, key: &Key, sum: Option<NonZeroU32>) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.sum = sum;
        }
    }

    pub(super) fn set_wanted(&mut self, key: &Key) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.on_trial = false;
        }
    }

    pub(super) fn set_twin(&mut self, key: Key) {
        if let Some(meta) = self.get(&key) {
            self.insert(key, Meta { twin: Some(Twin::Believed), ..meta });
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Meta> {
        let meta = self.blobs.remove(key)?;
        self.bytes -= meta.bytes();
        Some(meta)
    }

    pub(super) fn get(&self, key: &Key) -> Option<Meta> {
        self.blobs.get(key).copied()
    }

    /// Whether some blob of this size may be there. Looks at all of them.
    pub(super) fn may_have(&self, size: u64) -> bool {
        !self.complete || self.blobs.values().any(|meta| meta.size == size)
    }

    pub(super) fn pin(&mut self, key: Key) {
        *self.pins.entry(key).or_insert(0) += 1;
    }

    /// Whether it is to go now.
    pub(super) fn unpin(&mut self, key: &Key) -> bool {
        if let Some(count) = self.pins.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.pins.remove(key);
            }
        }
        self.is_to_go(key)
    }

    pub(super) fn is_to_go(&self, key: &Key) -> bool {
        let meta = self.blobs.get(key).filter(|meta| meta.condemned && meta.on_trial);
        meta.is_some() && !self.is_pinned(key)
    }

    pub(super) fn condemn(&mut self, key: &Key) {
        if let Some(meta) = self.blobs.get_mut(key) {
            meta.condemned = true;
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
        let digest = |(key, meta): (&Key, &Meta)| {
            (key.space, key.function, Digest { hash: key.hash, size: meta.size })
        };
        self.blobs.iter().map(digest).collect()
    }

    /// What may go, in no order.
    pub(super) fn unpinned(&self) -> Vec<(Key, Meta)> {
        let free = |(key, _): &(&Key, &Meta)| !self.pins.contains_key(*key);
        self.blobs.iter().filter(free).map(|(key, meta)| (*key, *meta)).collect()
    }
}

/// Gives out times of use: microseconds since the Unix epoch, each larger than the
/// one before, so that two uses have an order even within a microsecond.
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
    fn a_blob_that_lay_unused_for_long_is_not_believed_until_it_was_read_again() {
        let mut index = Index::default();
        let key = Key { space: Space::UNDIVIDED, function: DigestFunction::Blake3, hash: [1; 32] };
        let hours = |tenths: u64| tenths * UNUSED_US_MAX / 10;
        index.set_checked(key, 7, hours(0));
        index.set_twin(key);
        for (at, want) in
            [(9, Known::Present), (18, Known::Present), (29, Known::Unknown), (30, Known::Unknown)]
        {
            assert_eq!(index.look(&key, 7, hours(at)), want, "{at}");
        }
        index.set_checked(key, 7, hours(30));
        assert_eq!(index.look(&key, 7, hours(31)), Known::Present);
        assert_eq!(
            (index.get(&key).unwrap().twin, index.bytes),
            (Some(Twin::Stale), 2 * FILE_BYTES_MIN)
        );
    }
}
