//! [`BlobWriter`], which stores a blob that arrives as a stream of chunks.

use std::io::{self, Write};
use std::sync::atomic::Ordering;

use steading_model::{Digest, DigestFunction};

use super::write::TmpFile;
use super::{Store, StoreError, eviction};
use crate::fs::sparse_files;
use crate::hash::Hasher;

impl Store {
    /// Starts writing a blob in chunks. If `expected` is given, the content must match that digest.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error.
    pub fn writer(
        &self,
        function: DigestFunction,
        expected: Option<Digest>,
    ) -> Result<BlobWriter, StoreError> {
        let (tmp, hasher) = (self.tmp()?, Hasher::new(function));
        let arriving = PendingBytes { store: self.clone(), bytes: 0 };
        Ok(BlobWriter { store: self.clone(), tmp, hasher, function, expected, arriving })
    }
}

/// Counts the bytes of an unfinished write toward the store's size until this guard is dropped.
#[derive(Debug)]
struct PendingBytes {
    store: Store,
    bytes: u64,
}

impl PendingBytes {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        let shared = &self.store.0.shared;
        shared.arriving.fetch_add(bytes, Ordering::Relaxed);
        eviction::evict_if_full(shared);
    }
}

impl Drop for PendingBytes {
    fn drop(&mut self) {
        self.store.0.shared.arriving.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Writes one blob in chunks. Dropping the writer before [`BlobWriter::commit`] discards the data.
#[derive(Debug)]
pub struct BlobWriter {
    store: Store,
    tmp: TmpFile,
    hasher: Hasher,
    function: DigestFunction,
    expected: Option<Digest>,
    arriving: PendingBytes,
}

impl BlobWriter {
    /// The store that the blob is written to.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the number of bytes written so far.
    pub fn written(&self) -> u64 {
        self.arriving.bytes
    }

    /// Appends a chunk.
    ///
    /// # Errors
    ///
    /// [`StoreError::TooLong`] as soon as the data exceeds the expected size.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        if let Some(expected) = self.expected
            && self.written() + bytes.len() as u64 > expected.size
        {
            return Err(StoreError::TooLong { size: expected.size });
        }
        let at = self.written();
        let left = self.expected.map_or(0, |expected| expected.size.saturating_sub(at));
        if sparse_files::is_zeros(bytes) {
            self.tmp.leave_hole(at + bytes.len() as u64)?;
        } else {
            self.store.retry_if_disk_full(left, || self.tmp.write_at(bytes, at))?;
        }
        self.hasher.update(bytes);
        self.arriving.add(bytes.len() as u64);
        Ok(())
    }

    /// Verifies and stores the blob, and returns its digest.
    ///
    /// # Errors
    ///
    /// [`StoreError::Mismatch`] if the content does not match the expected digest, or
    /// [`StoreError::Io`] on a disk error.
    pub fn commit(self) -> Result<Digest, StoreError> {
        let actual = self.hasher.finish();
        // Stop counting the bytes as pending, because the index accounts for them from here on.
        drop(self.arriving);
        if let Some(expected) = self.expected
            && expected != actual
        {
            return Err(StoreError::Mismatch { expected, actual });
        }
        if !self.store.contains(self.function, &actual) {
            self.store.commit_staged(self.function, vec![(actual, self.tmp)])?;
        }
        Ok(actual)
    }
}

impl Write for BlobWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
