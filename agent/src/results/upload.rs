//! What a client uploads: in one piece, or in blocks that come in any order and are put together
//! as it says in the end.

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

/// Largest archive, and most that a job uploads at once, bytes: what all entries of a project have
/// together.
const BYTES_MAX: u64 = 10 << 30;

/// What a block counts at least, bytes: its name is in memory.
const BLOCK_BYTES_MIN: u64 = 64 << 10;

/// Read at once when blocks are put together, bytes.
const READ_BYTES: u64 = 4 << 20;

/// Bytes of all uploads of a job that are on the disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Room(Arc<AtomicU64>);

impl Room {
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

/// Content that is on its way. Dropped, it leaves nothing.
#[derive(Debug)]
pub(super) struct Upload {
    /// Its key and version.
    pub(super) name: (String, String),
    /// Without a name: blocks as they came.
    file: File,
    room: Room,
    blocks: Mutex<Blocks>,
}

#[derive(Debug, Default)]
struct Blocks {
    /// Where each begins in the file, and its length.
    known: HashMap<String, (u64, u64)>,
    /// Those that it is made of, once the client said so.
    whole: Option<Vec<(u64, u64)>>,
    bytes: u64,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.room.0.fetch_sub(self.blocks.lock().bytes, Ordering::Relaxed);
    }
}

/// A block that is being written.
#[derive(Debug)]
pub(super) struct Block {
    at: u64,
    room: u64,
    written: u64,
}

impl Upload {
    pub(super) fn new(scratch: &Path, room: Room, name: (String, String)) -> io::Result<Self> {
        let file = tempfile::tempfile_in(scratch)?;
        Ok(Self { name, file, room, blocks: Mutex::default() })
    }

    /// Makes room for a block of so many bytes.
    pub(super) fn begin(&self, bytes: u64) -> io::Result<Block> {
        let mut blocks = self.blocks.lock();
        let taken = bytes.max(BLOCK_BYTES_MIN);
        self.room.take(taken)?;
        let at = blocks.bytes;
        blocks.bytes += taken;
        Ok(Block { at, room: bytes, written: 0 })
    }

    /// Writes the next bytes of the block. Blocks.
    pub(super) fn write(&self, block: &mut Block, bytes: &[u8]) -> io::Result<()> {
        if block.written + bytes.len() as u64 > block.room {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the block is longer than its declared length",
            ));
        }
        self.file.write_all_at(bytes, block.at + block.written)?;
        block.written += bytes.len() as u64;
        Ok(())
    }

    /// The block is all there.
    pub(super) fn end(&self, block: &Block, id: &str) {
        self.blocks.lock().known.insert(id.to_owned(), (block.at, block.written));
    }

    /// It is made of these blocks, in this order. Not so where one was never sent, or is named
    /// twice: a small upload could become as large as one likes.
    pub(super) fn compose(&self, ids: &[String]) -> bool {
        let mut blocks = self.blocks.lock();
        let found: Option<Vec<_>> = ids.iter().map(|id| blocks.known.get(id).copied()).collect();
        let is_whole = found.is_some() && ids.iter().collect::<HashSet<_>>().len() == ids.len();
        if is_whole {
            blocks.whole = found;
        }
        is_whole
    }

    /// Its bytes, once it is composed.
    pub(super) fn size(&self) -> Option<u64> {
        Some(self.blocks.lock().whole.as_ref()?.iter().map(|(_, length)| length).sum())
    }

    /// Puts it into the store.
    pub(super) async fn join(self: &Arc<Self>, store: &Store) -> io::Result<Digest> {
        let whole = self.blocks.lock().whole.clone().unwrap_or_default();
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

    /// The blocks of a client that says where each belongs, in order; none where there is a gap.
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
