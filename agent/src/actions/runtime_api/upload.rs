//! Buffers an upload on disk. The data arrives either in one request, or as blocks in any order
//! followed by a list that gives their final order.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use steading_base::blocking;
use steading_cas::Store;
use steading_model::{Digest, DigestFunction};

/// Maximum total size in bytes of a job's open uploads, and therefore of one archive. It equals the
/// size limit of a project's whole cache.
const BYTES_MAX: u64 = 10 << 30;

/// Minimum number of bytes that a block counts against the quota. This bounds the memory used for
/// block IDs.
const BLOCK_BYTES_MIN: u64 = 64 << 10;

/// Buffer size for assembling blocks, in bytes.
const READ_BYTES: u64 = 4 << 20;

/// Tracks the disk space in bytes that a job's open uploads use.
#[derive(Clone, Debug, Default)]
pub(super) struct UploadQuota(Arc<AtomicU64>);

impl UploadQuota {
    fn take(&self, bytes: u64) -> io::Result<()> {
        let add = |taken: u64| taken.checked_add(bytes).filter(|taken| *taken <= BYTES_MAX);
        let taken = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        taken.map(|_| ()).map_err(|_| too_large())
    }
}

fn too_large() -> io::Error {
    let message = format!("this job's uploads in progress exceed the limit of {BYTES_MAX} bytes");
    io::Error::new(io::ErrorKind::FileTooLarge, message)
}

/// An upload in progress. Dropping it deletes its data.
#[derive(Debug)]
pub(super) struct Upload {
    /// The key and version of the entry being uploaded.
    pub(super) name: (String, String),
    /// An anonymous temporary file that holds the blocks in arrival order.
    file: File,
    quota: UploadQuota,
    blocks: Mutex<Blocks>,
}

#[derive(Debug, Default)]
struct Blocks {
    /// File offset and length of each received block, by block ID.
    known: HashMap<String, (u64, u64)>,
    /// Offset and length of the blocks that form the content, in order. Set when the client commits
    /// its block list.
    committed: Option<Vec<(u64, u64)>>,
    bytes: u64,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.quota.0.fetch_sub(self.blocks.lock().bytes, Ordering::Relaxed);
    }
}

/// A block that is being written.
#[derive(Debug)]
pub(super) struct Block {
    at: u64,
    capacity: u64,
    written: u64,
}

impl Upload {
    pub(super) fn new(
        scratch: &Path,
        room: UploadQuota,
        name: (String, String),
    ) -> io::Result<Self> {
        let file = tempfile::tempfile_in(scratch)?;
        Ok(Self { name, file, quota: room, blocks: Mutex::default() })
    }

    /// Reserves space for a block of `bytes` bytes.
    pub(super) fn begin(&self, bytes: u64) -> io::Result<Block> {
        let mut blocks = self.blocks.lock();
        let taken = bytes.max(BLOCK_BYTES_MIN);
        self.quota.take(taken)?;
        let at = blocks.bytes;
        blocks.bytes += taken;
        Ok(Block { at, capacity: bytes, written: 0 })
    }

    /// Appends `bytes` to the block. Performs blocking I/O.
    pub(super) fn write(&self, block: &mut Block, bytes: &[u8]) -> io::Result<()> {
        if block.written + bytes.len() as u64 > block.capacity {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the block is longer than its declared length",
            ));
        }
        self.file.write_all_at(bytes, block.at + block.written)?;
        block.written += bytes.len() as u64;
        Ok(())
    }

    /// Records the block as complete under `id`.
    pub(super) fn end(&self, block: &Block, id: &str) {
        self.blocks.lock().known.insert(id.to_owned(), (block.at, block.written));
    }

    /// Sets the content to these blocks, in this order. Returns false if a block is unknown or
    /// listed twice, since repeats would let a small upload expand without limit.
    pub(super) fn compose(&self, ids: &[String]) -> bool {
        let mut blocks = self.blocks.lock();
        let found: Option<Vec<_>> = ids.iter().map(|id| blocks.known.get(id).copied()).collect();
        let is_whole = found.is_some() && ids.iter().collect::<HashSet<_>>().len() == ids.len();
        if is_whole {
            blocks.committed = found;
        }
        is_whole
    }

    /// Returns the size of the content in bytes, or `None` before the block list is committed.
    pub(super) fn size(&self) -> Option<u64> {
        Some(self.blocks.lock().committed.as_ref()?.iter().map(|(_, length)| length).sum())
    }

    /// Concatenates the committed blocks into a blob in `store`.
    pub(super) async fn write_to_store(self: &Arc<Self>, store: &Store) -> io::Result<Digest> {
        let whole = self.blocks.lock().committed.clone().unwrap_or_default();
        let mut writer = store.writer(DigestFunction::Blake3, None).map_err(io::Error::other)?;
        for (start, length) in whole {
            for at in (start..start + length).step_by(READ_BYTES as usize) {
                let (upload, bytes) = (Arc::clone(self), READ_BYTES.min(start + length - at));
                let copy = move || {
                    let mut piece = vec![0; bytes as usize];
                    upload.file.read_exact_at(&mut piece, at)?;
                    writer.push(&piece).map(|()| writer).map_err(io::Error::other)
                };
                writer = blocking(copy).await.map_err(io::Error::other)??;
            }
        }
        let committed = blocking(|| writer.commit()).await.map_err(io::Error::other)?;
        committed.map_err(io::Error::other)
    }

    /// Returns the block IDs in order, for clients that use byte offsets as IDs. Returns `None` if
    /// the blocks are not contiguous.
    pub(super) fn in_order(&self) -> Option<Vec<String>> {
        let blocks = self.blocks.lock();
        let mut ids: Vec<(u64, u64, &String)> = Vec::with_capacity(blocks.known.len());
        for (id, (_, length)) in &blocks.known {
            ids.push((id.parse().ok()?, *length, id));
        }
        ids.sort();
        let mut next = 0;
        for (at, length, _) in &ids {
            if *at != next {
                return None;
            }
            next += length;
        }
        Some(ids.into_iter().map(|(.., id)| id.clone()).collect())
    }
}
