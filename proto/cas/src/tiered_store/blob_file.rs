//! An open blob, which may be too large for the local store.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use steading_model::{Digest, DigestFunction};
use tokio::runtime::Handle;

use crate::durable_store::DurableStore;

/// A blob that is open for reading. Reads block, so use it only on a blocking thread.
#[derive(Debug)]
pub struct BlobFile {
    source: Source,
    /// The offset of the next [`Read::read`].
    position: u64,
}

#[derive(Debug)]
enum Source {
    Local(File),
    /// Each read is a request to the object store, and is not checked against the digest.
    DurableStore(DurableStore, DigestFunction, Digest),
}

impl BlobFile {
    pub(super) const fn in_durable_store(
        origin: DurableStore,
        function: DigestFunction,
        digest: Digest,
    ) -> Self {
        Self { source: Source::DurableStore(origin, function, digest), position: 0 }
    }

    /// The current length in bytes.
    ///
    /// # Errors
    ///
    /// The local file cannot be examined.
    pub fn size(&self) -> io::Result<u64> {
        match &self.source {
            Source::Local(file) => Ok(file.metadata()?.len()),
            Source::DurableStore(_, _, digest) => Ok(digest.size),
        }
    }

    /// The file in the local store, if the blob is read from there.
    pub(crate) const fn local(&self) -> Option<&File> {
        match &self.source {
            Source::Local(file) => Some(file),
            Source::DurableStore(..) => None,
        }
    }
}

impl From<File> for BlobFile {
    fn from(file: File) -> Self {
        Self { source: Source::Local(file), position: 0 }
    }
}

impl FileExt for BlobFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let (origin, function, digest) = match &self.source {
            Source::Local(file) => return file.read_at(buffer, offset),
            Source::DurableStore(origin, function, digest) => (origin, *function, digest),
        };
        let range = offset..digest.size.min(offset.saturating_add(buffer.len() as u64));
        if range.is_empty() {
            return Ok(0);
        }
        let bytes = Handle::current().block_on(origin.read_range(function, digest, range));
        let bytes = bytes.map_err(io::Error::other)?;
        (&bytes[..]).read(buffer)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Read for BlobFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.read_at(buffer, self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}
