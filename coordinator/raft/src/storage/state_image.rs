//! The state image: an on-disk checkpoint of the state, which startup loads before replaying the
//! log.
//!
//! The image can always be rebuilt from a snapshot and the log. It is therefore used only if every
//! row passes its checksum, and is moved aside otherwise.
#![cfg_attr(
    not(any(test, feature = "testkit")),
    allow(unreachable_pub, reason = "reached from outside by tests only")
)]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

use steading_core::State;
use steading_model::codec::{Decode, DecodeError, Encode, record};

use super::snapshot::Header;
use super::write_ahead_log::Position;
use crate::membership::Membership;

/// Maximum size of a row. sled would store larger values in separate files, which it never syncs.
pub(crate) const ROW_BYTES_MAX: usize = 256 << 10;

/// Limit on the rows of one write to the store. sled frees nothing during a batch and needs several
/// KiB for each row, and the allocator never returns that memory.
pub(crate) const BATCH_ROWS_MAX: usize = 4_096;

/// Key of the metadata row.
const META_KEY: &[u8] = b"m";

/// Key prefix of the state's rows.
const ROW_PREFIX: u8 = b's';

/// Length of the digest that precedes each row's value.
const DIGEST_BYTES: usize = 16;

/// A row's key and new value. `None` deletes the row.
pub(crate) type Write = (Vec<u8>, Option<Vec<u8>>);

/// The reason why the image is unusable. The replica can still start from a snapshot and the log.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("state image storage error: {0}")]
    Store(String),
    #[error("a row of the state image is corrupt")]
    RowDamaged,
    #[error("the state image has missing or extra rows")]
    RowsDiffer,
    #[error("the state image has no metadata row")]
    NoMeta,
    #[error("a row of the state image is too large: {0} bytes, the limit is {ROW_BYTES_MAX}")]
    RowTooLarge(usize),
    #[error("cannot decode the state image")]
    Decode(#[from] DecodeError),
    #[error("the state image does not contain a valid state")]
    State(#[from] steading_core::ImageError),
    #[error("the state image does not match its checksum")]
    ChainDiffers,
}

/// Key-value storage for the image. Production uses `SledStore`.
pub trait ImageStore: Debug + Send {
    /// Calls `each` for every row, in key order.
    ///
    /// # Errors
    ///
    /// [`ImageError`], as for all methods of this trait.
    fn scan(&self, each: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), ImageError>;

    /// Returns the value of one row.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ImageError>;

    /// Writes a batch atomically and durably.
    fn write(&mut self, batch: Vec<Write>) -> Result<(), ImageError>;

    /// Moves the current data aside for inspection, and leaves the store empty.
    fn set_aside(&mut self) -> Result<(), ImageError>;
}

/// The value stored under [`META_KEY`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MetaRow {
    at: Position,
    membership: Membership,
    chain: [u8; 32],
    hashed_by: u32,
    /// The number of state rows. `sum_low` and `sum_high` are the two halves of the sum of the
    /// rows' digests.
    rows: u64,
    sum_low: u64,
    sum_high: u64,
}

record! { MetaRow { at, membership, chain, rows, sum_low, sum_high, hashed_by } }

/// The state image, with a running checksum over all rows.
#[derive(Debug)]
pub(crate) struct Image {
    store: Box<dyn ImageStore>,
    rows: u64,
    sum: u128,
}

impl Image {
    pub(crate) fn new(store: Box<dyn ImageStore>) -> Self {
        Self { store, rows: 0, sum: 0 }
    }

    /// Reads and verifies the whole image. Returns `None` if the image is empty.
    ///
    /// # Errors
    ///
    /// [`ImageError`], after which the caller should move the image aside.
    pub(crate) fn load(&mut self) -> Result<Option<(Header, State)>, ImageError> {
        let mut meta = None;
        let mut rows = Vec::new();
        let mut sum = 0u128;
        let mut damaged = false;
        self.store.scan(&mut |key, value| match key.split_first() {
            Some((&ROW_PREFIX, key)) => match value.split_first_chunk::<DIGEST_BYTES>() {
                Some((digest, value)) if *digest == row_digest(key, value) => {
                    sum = sum.wrapping_add(u128::from_le_bytes(*digest));
                    rows.push((key.to_vec(), value.to_vec()));
                }
                _ => damaged = true,
            },
            _ if key == META_KEY => meta = Some(value.to_vec()),
            _ => damaged = true,
        })?;
        if damaged {
            return Err(ImageError::RowDamaged);
        }
        let Some(meta) = meta else {
            return if rows.is_empty() { Ok(None) } else { Err(ImageError::NoMeta) };
        };
        let (digest, value) =
            meta.split_first_chunk::<DIGEST_BYTES>().ok_or(ImageError::RowDamaged)?;
        if *digest != row_digest(META_KEY, value) {
            return Err(ImageError::RowDamaged);
        }
        let row = MetaRow::from_bytes(value)?;
        if (row.rows, row.sum_low, row.sum_high) != (rows.len() as u64, low(sum), high(sum)) {
            return Err(ImageError::RowsDiffer);
        }
        (self.rows, self.sum) = (row.rows, sum);
        let state = State::from_rows(rows)?;
        if state.chain() != row.chain {
            return Err(ImageError::ChainDiffers);
        }
        let MetaRow { at, membership, chain, hashed_by, .. } = row;
        Ok(Some((Header { at, membership, chain, hashed_by }, state)))
    }

    /// Applies `writes`, whose keys must be distinct, and records `meta` as the image's header.
    ///
    /// Up to [`BATCH_ROWS_MAX`] rows are written atomically. More rows take several batches, with
    /// the metadata row in the last. After a crash between batches, the rows do not match the
    /// metadata, so [`Image::load`] rejects the image and the state is rebuilt from the log.
    ///
    /// # Errors
    ///
    /// [`ImageError`], after which the caller should move the image aside.
    pub(crate) fn write(
        &mut self,
        meta: &Header,
        writes: impl IntoIterator<Item = Write>,
    ) -> Result<(), ImageError> {
        let mut batch = Vec::new();
        let (mut rows, mut sum) = (self.rows, self.sum);
        for (key, value) in writes {
            if batch.len() == BATCH_ROWS_MAX {
                self.store.write(std::mem::take(&mut batch))?;
            }
            let stored_key = [&[ROW_PREFIX], key.as_slice()].concat();
            if let Some(old) = self.store.get(&stored_key)? {
                let digest = old.first_chunk().ok_or(ImageError::RowDamaged)?;
                sum = sum.wrapping_sub(u128::from_le_bytes(*digest));
                rows = rows.checked_sub(1).ok_or(ImageError::RowsDiffer)?;
            }
            let stored = value.map(|value| {
                let digest = row_digest(&key, &value);
                sum = sum.wrapping_add(u128::from_le_bytes(digest));
                rows += 1;
                [&digest[..], &value].concat()
            });
            if let Some(stored) = &stored
                && stored.len() > ROW_BYTES_MAX
            {
                return Err(ImageError::RowTooLarge(stored.len()));
            }
            batch.push((stored_key, stored));
        }
        let row = MetaRow {
            at: meta.at,
            membership: meta.membership.clone(),
            chain: meta.chain,
            hashed_by: meta.hashed_by,
            rows,
            sum_low: low(sum),
            sum_high: high(sum),
        }
        .to_bytes();
        let digest = row_digest(META_KEY, &row);
        batch.push((META_KEY.to_vec(), Some([&digest[..], &row].concat())));
        self.store.write(batch)?;
        (self.rows, self.sum) = (rows, sum);
        Ok(())
    }

    /// Ensures that the image is empty, moving any existing data aside.
    ///
    /// # Errors
    ///
    /// [`ImageError::Store`].
    pub(crate) fn empty(&mut self) -> Result<(), ImageError> {
        let mut found = false;
        match self.store.scan(&mut |_, _| found = true) {
            Ok(()) if !found => {
                (self.rows, self.sum) = (0, 0);
                Ok(())
            }
            Ok(()) | Err(_) => self.set_aside(),
        }
    }

    /// Moves the current data aside and leaves the image empty.
    ///
    /// # Errors
    ///
    /// [`ImageError::Store`].
    pub(crate) fn set_aside(&mut self) -> Result<(), ImageError> {
        (self.rows, self.sum) = (0, 0);
        self.store.set_aside()
    }
}

fn row_digest(key: &[u8], value: &[u8]) -> [u8; DIGEST_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    let mut digest = [0; DIGEST_BYTES];
    digest.copy_from_slice(&hasher.finalize().as_bytes()[..DIGEST_BYTES]);
    digest
}

const fn low(sum: u128) -> u64 {
    sum as u64
}

const fn high(sum: u128) -> u64 {
    (sum >> 64) as u64
}

/// Returns an unused path for moving `dir` aside, such as `image.bad.3`. Its number is higher than
/// every existing copy's number, so the numbers order the copies by age.
pub fn quarantine_path(dir: &Path) -> PathBuf {
    let mut number = quarantined_copies(dir).last_key_value().map_or(1, |it| u64::from(*it.0) + 1);
    loop {
        let path = dir.with_added_extension(format!("bad.{number}"));
        // The listing is empty if the parent directory cannot be read.
        if !path.exists() {
            return path;
        }
        number += 1;
    }
}

/// Lists the copies of `dir` that were moved aside, by number.
pub(super) fn quarantined_copies(dir: &Path) -> BTreeMap<u32, PathBuf> {
    let prefix = dir.with_added_extension("bad");
    let parent = dir.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let paths = std::fs::read_dir(parent).into_iter().flatten().flatten().map(|it| it.path());
    let copies = paths.filter(|path| path.file_stem() == prefix.file_name());
    copies.filter_map(|path| Some((path.extension()?.to_str()?.parse().ok()?, path))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::memory_store::MemStore;

    /// Accepts a number of batches, each of bounded size, and then fails.
    #[derive(Debug)]
    struct Bounded {
        rows: MemStore,
        batches_left: usize,
    }

    impl ImageStore for Bounded {
        fn scan(&self, each: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), ImageError> {
            self.rows.scan(each)
        }

        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ImageError> {
            self.rows.get(key)
        }

        fn write(&mut self, batch: Vec<Write>) -> Result<(), ImageError> {
            assert!(batch.len() <= BATCH_ROWS_MAX + 1, "a batch has {} rows", batch.len());
            let crashed = || ImageError::Store("crashed".into());
            self.batches_left = self.batches_left.checked_sub(1).ok_or_else(crashed)?;
            self.rows.write(batch)
        }

        fn set_aside(&mut self) -> Result<(), ImageError> {
            self.rows.set_aside()
        }
    }

    #[test]
    fn a_large_checkpoint_is_written_in_batches_and_rejected_if_it_is_interrupted() {
        let (rows, state) = (MemStore::default(), State::default());
        let (at, membership) = (Position::default(), Membership::default());
        let header = Header { at, membership, chain: state.chain(), hashed_by: 0 };
        let mut image = Image::new(Box::new(Bounded { rows: rows.clone(), batches_left: 2 }));
        image.write(&header, state.rows().map(|(key, value)| (key, Some(value)))).unwrap();
        let load = || Image::new(Box::new(rows.clone())).load().map(drop);
        load().unwrap();

        let many = (0..2 * BATCH_ROWS_MAX).map(|key| (key.to_be_bytes().to_vec(), Some(vec![1])));
        image.write(&header, many).unwrap_err();
        assert!(matches!(load(), Err(ImageError::RowsDiffer)), "{:?}", load());
    }
}
