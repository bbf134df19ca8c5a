//! Snapshot files, which hold the whole state so that the log before them can be deleted.
//!
//! A file starts with a magic number, followed by chunks of the form
//! `length u32 | BLAKE3 of the payload | zstd payload`. The first chunk holds the [`Header`], and
//! the others hold rows. A final chunk of length zero holds the digest of all chunk digests.
//!
//! A snapshot is relied on only after it has been written, renamed, synced, read back and compared
//! with the original state.

use std::io;
use std::path::{Path, PathBuf};

use steading_base::{FileError, io_error};
use steading_core::State;
use steading_model::codec::{Decode, DecodeError, Encode, Reader, encode_bytes, record};

use super::file_system::{Vfs, VfsFile};
use super::write_ahead_log::Position;
use crate::membership::Membership;

const MAGIC: &[u8; 8] = b"STSNAP\x00\x01";

/// A chunk is closed once its rows reach this size.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum chunk size, compressed or uncompressed. It leaves space for the largest possible row on
/// top of `CHUNK_BYTES`.
const CHUNK_BYTES_MAX: usize = 4 << 20;

/// At this level, compression is still faster than the disk.
const ZSTD_LEVEL: i32 = 1;

/// An error in reading or writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("the snapshot is corrupt: {0}")]
    Damaged(&'static str),
    #[error("cannot decode the snapshot")]
    Decode(#[from] DecodeError),
    #[error("the snapshot does not contain a valid state")]
    State(#[from] steading_core::ImageError),
    #[error("a snapshot chunk is too large: {0} bytes, the limit is {CHUNK_BYTES_MAX}")]
    ChunkTooLarge(usize),
}

/// The log position, membership and hash chain that a snapshot or state image corresponds to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub at: Position,
    pub membership: Membership,
    pub chain: [u8; 32],
    /// The highest feature level that the binaries that computed `chain` supported, or 0 if they
    /// supported different levels. Binaries with different levels may hash different bytes, so
    /// their chains cannot be compared.
    pub hashed_by: u32,
}

record! { Header { at, membership, chain, hashed_by } }

/// Writes a snapshot of `state`, and verifies it by reading it back.
///
/// # Errors
///
/// [`SnapshotError`]. The caller must not rely on the snapshot, and a retry starts from scratch.
pub(crate) fn write(
    vfs: &dyn Vfs,
    dir: &Path,
    header: &Header,
    state: &State,
) -> Result<PathBuf, SnapshotError> {
    let path = dir.join(name_of(header.at));
    let tmp = path.with_extension("tmp");
    let mut writer = ChunkWriter::new(vfs.create(&tmp).map_err(io_error("make", &tmp))?, &tmp)?;
    writer.chunk(&header.to_bytes())?;
    let mut chunk = Vec::new();
    for (key, value) in state.rows() {
        encode_bytes(&mut chunk, &key);
        encode_bytes(&mut chunk, &value);
        if chunk.len() >= CHUNK_BYTES {
            writer.chunk(&chunk)?;
            chunk.clear();
        }
    }
    if !chunk.is_empty() {
        writer.chunk(&chunk)?;
    }
    writer.finish()?;
    vfs.rename(&tmp, &path).map_err(io_error("rename", &tmp))?;
    vfs.sync_dir(dir).map_err(io_error("sync", dir))?;
    verify(vfs, &path, header, state)?;
    Ok(path)
}

/// Reads a snapshot and builds its state. The data may come from the page cache, which could hide
/// corruption on the disk. That is safe here, because no log segment or older snapshot is deleted
/// on the strength of this read.
///
/// # Errors
///
/// [`SnapshotError`].
pub(crate) fn load(vfs: &dyn Vfs, path: &Path) -> Result<(Header, State), SnapshotError> {
    let mut rows = Vec::new();
    let header = read(vfs, path, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        true
    })?;
    let state = State::from_rows(rows)?;
    if state.chain() != header.chain {
        return Err(SnapshotError::Damaged("the state does not match the checksum in the header"));
    }
    Ok((header, state))
}

/// Lists the snapshots in `dir`, newest first, without verifying them.
///
/// # Errors
///
/// [`SnapshotError::Io`].
pub(crate) fn list(vfs: &dyn Vfs, dir: &Path) -> Result<Vec<(Position, PathBuf)>, SnapshotError> {
    let names = vfs.list(dir).map_err(io_error("read", dir))?;
    let mut found: Vec<(Position, PathBuf)> =
        names.iter().filter_map(|name| Some((position_of(name)?, dir.join(name)))).collect();
    found.sort_by_key(|(at, _)| std::cmp::Reverse((at.index, at.term)));
    Ok(found)
}

/// Returns the path at which a verified snapshot from another replica waits until the log restarts
/// at its position.
pub(crate) fn staged_path(dir: &Path, at: Position) -> PathBuf {
    dir.join(name_of(at)).with_extension("staged")
}

/// Verifies a received, synced snapshot file and renames it to its staged path. Startup uses a
/// staged snapshot only if the log starts at its position.
///
/// # Errors
///
/// [`SnapshotError`].
pub(crate) fn stage(
    vfs: &dyn Vfs,
    dir: &Path,
    incoming: &Path,
    at: Position,
) -> Result<(Header, State), SnapshotError> {
    forget_cache(vfs, incoming)?;
    let (header, state) = load(vfs, incoming)?;
    if header.at != at {
        return Err(SnapshotError::Damaged("its index differs from the announced index"));
    }
    vfs.rename(incoming, &staged_path(dir, at)).map_err(io_error("rename", incoming))?;
    vfs.sync_dir(dir).map_err(io_error("sync", dir))?;
    Ok((header, state))
}

/// Turns the staged snapshot at `at` into a regular snapshot. The log must already start at that
/// position.
///
/// # Errors
///
/// [`SnapshotError::Io`]. The next startup repeats the operation.
pub(crate) fn adopt(vfs: &dyn Vfs, dir: &Path, at: Position) -> Result<(), SnapshotError> {
    let staged = staged_path(dir, at);
    vfs.rename(&staged, &dir.join(name_of(at))).map_err(io_error("rename", &staged))?;
    Ok(vfs.sync_dir(dir).map_err(io_error("sync", dir))?)
}

/// Cleans up snapshots received from other replicas, at startup. If the log starts at the position
/// of a staged (verified but not yet active) snapshot, that one becomes a regular snapshot. All
/// other staged or partly received snapshots are removed.
///
/// # Errors
///
/// [`SnapshotError::Io`].
pub(crate) fn clean_up_staged(
    vfs: &dyn Vfs,
    dir: &Path,
    base: Position,
) -> Result<(), SnapshotError> {
    let names = vfs.list(dir).map_err(io_error("read", dir))?;
    for name in names.iter().filter(|name| name.ends_with(".staged") || name.ends_with(INCOMING)) {
        let path = dir.join(name);
        if path == staged_path(dir, base) {
            adopt(vfs, dir, base)?;
        } else {
            vfs.remove(&path).map_err(io_error("remove", &path))?;
        }
    }
    Ok(())
}

/// Returns the path of the snapshot at `index`.
///
/// # Errors
///
/// [`SnapshotError::Io`] if no such snapshot exists.
pub(crate) fn find(vfs: &dyn Vfs, dir: &Path, index: u64) -> Result<PathBuf, SnapshotError> {
    let found = list(vfs, dir)?.into_iter().find(|(at, _)| at.index == index);
    let missing = || io_error("find", dir)(io::ErrorKind::NotFound.into()).into();
    found.map(|(_, path)| path).ok_or_else(missing)
}

/// File name suffix of a snapshot that is being received.
pub(crate) const INCOMING: &str = ".incoming";

/// Removes unfinished files, and all old snapshots except the latest intact one before `newest`.
///
/// Returns the position of that older snapshot, which is verified first. The log must be kept back
/// to this position, so that corruption of either snapshot loses no data.
///
/// # Errors
///
/// [`SnapshotError::Io`].
pub(crate) fn prune(
    vfs: &dyn Vfs,
    dir: &Path,
    newest: Position,
) -> Result<Option<Position>, SnapshotError> {
    let mut older = None;
    for (at, path) in list(vfs, dir)? {
        // Keep any newer snapshot that was received from another replica in the meantime.
        if at.index >= newest.index {
            continue;
        }
        if older.is_none() {
            match check(vfs, &path) {
                Ok(()) => {
                    older = Some(at);
                    continue;
                }
                // The file may be intact and readable later, so keep it.
                Err(error @ SnapshotError::Io(_)) => {
                    tracing::warn!(
                        path = %path.display(), %error,
                        "cannot read a snapshot, skipping it"
                    );
                    continue;
                }
                Err(error) => {
                    tracing::error!(
                        path = %path.display(), %error,
                        "snapshot is corrupt, removing it"
                    );
                }
            }
        }
        vfs.remove(&path).map_err(io_error("remove", &path))?;
    }
    let names = vfs.list(dir).map_err(io_error("read", dir))?;
    for name in names.iter().filter(|name| name.ends_with(".tmp")) {
        let path = dir.join(name);
        vfs.remove(&path).map_err(io_error("remove", &path))?;
    }
    Ok(older)
}

/// Verifies a snapshot's checksums by reading it from the disk, without building its state.
///
/// # Errors
///
/// [`SnapshotError`].
pub(crate) fn check(vfs: &dyn Vfs, path: &Path) -> Result<(), SnapshotError> {
    forget_cache(vfs, path)?;
    read(vfs, path, &mut |_, _| true).map(drop)
}

/// Compares the file on disk with the state, row by row.
fn verify(vfs: &dyn Vfs, path: &Path, header: &Header, state: &State) -> Result<(), SnapshotError> {
    forget_cache(vfs, path)?;
    let mut rows = state.rows();
    let found = read(vfs, path, &mut |key, value| {
        rows.next().is_some_and(|(want_key, want)| want_key == key && want == value)
    })?;
    if found != *header || rows.next().is_some() {
        return Err(SnapshotError::Damaged("the state read back differs from the state written"));
    }
    Ok(())
}

/// Evicts the file from the page cache, so that the next read tests the disk.
fn forget_cache(vfs: &dyn Vfs, path: &Path) -> Result<(), SnapshotError> {
    vfs.open(path).map_err(io_error("open", path))?.forget_cache();
    Ok(())
}

/// Calls `each` for every row. Fails if `each` returns false.
fn read(
    vfs: &dyn Vfs,
    path: &Path,
    each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> Result<Header, SnapshotError> {
    let file = vfs.open(path).map_err(io_error("open", path))?;
    let mut source = ChunkReader { file: &*file, path, at: 0, digests: blake3::Hasher::new() };
    if source.take(MAGIC.len())? != MAGIC {
        return Err(SnapshotError::Damaged("the file has an unknown format"));
    }
    let first = source.chunk()?.ok_or(SnapshotError::Damaged("the file is empty"))?;
    let header = Header::from_bytes(&first)?;
    while let Some(chunk) = source.chunk()? {
        let mut reader = Reader::new(&chunk);
        while !reader.is_empty() {
            let key = reader.bytes()?;
            let value = reader.bytes()?;
            if !each(key, value) {
                return Err(SnapshotError::Damaged(
                    "the state read back differs from the state written",
                ));
            }
        }
    }
    Ok(header)
}

struct ChunkWriter<'a> {
    file: Box<dyn VfsFile>,
    path: &'a Path,
    at: u64,
    digests: blake3::Hasher,
}

impl<'a> ChunkWriter<'a> {
    fn new(file: Box<dyn VfsFile>, path: &'a Path) -> Result<Self, SnapshotError> {
        let mut writer = Self { file, path, at: 0, digests: blake3::Hasher::new() };
        writer.put(MAGIC)?;
        Ok(writer)
    }

    fn chunk(&mut self, raw: &[u8]) -> Result<(), SnapshotError> {
        if raw.len() > CHUNK_BYTES_MAX {
            return Err(SnapshotError::ChunkTooLarge(raw.len()));
        }
        let packed =
            zstd::bulk::compress(raw, ZSTD_LEVEL).map_err(io_error("compress", self.path))?;
        let digest = blake3::hash(&packed);
        self.digests.update(digest.as_bytes());
        let mut bytes = Vec::with_capacity(packed.len() + CHUNK_HEAD_BYTES);
        bytes.extend_from_slice(&(packed.len() as u32).to_le_bytes());
        bytes.extend_from_slice(digest.as_bytes());
        bytes.extend_from_slice(&packed);
        self.put(&bytes)
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        let mut end = 0u32.to_le_bytes().to_vec();
        end.extend_from_slice(self.digests.finalize().as_bytes());
        self.put(&end)?;
        Ok(self.file.sync_all().map_err(io_error("sync", self.path))?)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.file.write_at(self.at, bytes).map_err(io_error("write", self.path))?;
        self.at += bytes.len() as u64;
        Ok(())
    }
}

/// Size of a chunk's header: its length and digest.
const CHUNK_HEAD_BYTES: usize = 4 + 32;

struct ChunkReader<'a> {
    file: &'a dyn VfsFile,
    path: &'a Path,
    at: u64,
    digests: blake3::Hasher,
}

impl ChunkReader<'_> {
    /// Returns the next decompressed chunk, or `None` after the final chunk.
    fn chunk(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        let head = self.take(CHUNK_HEAD_BYTES)?;
        let (len, digest) = head.split_at(4);
        let len = len.try_into().map_or(0, u32::from_le_bytes) as usize;
        if len == 0 {
            let size = self.file.size().map_err(io_error("read", self.path))?;
            let whole = digest == self.digests.finalize().as_bytes() && size == self.at;
            return if whole {
                Ok(None)
            } else {
                Err(SnapshotError::Damaged("the end of the file is invalid"))
            };
        }
        if len > CHUNK_BYTES_MAX {
            return Err(SnapshotError::ChunkTooLarge(len));
        }
        let packed = self.take(len)?;
        if digest != blake3::hash(&packed).as_bytes() {
            return Err(SnapshotError::Damaged("a chunk does not match its checksum"));
        }
        self.digests.update(digest);
        zstd::bulk::decompress(&packed, CHUNK_BYTES_MAX)
            .map(Some)
            .map_err(|_| SnapshotError::Damaged("a chunk cannot be decompressed"))
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; len];
        let read = self.file.read_at(self.at, &mut bytes).map_err(io_error("read", self.path))?;
        if read < len {
            return Err(SnapshotError::Damaged("the file is truncated"));
        }
        self.at += len as u64;
        Ok(bytes)
    }
}

fn name_of(at: Position) -> String {
    format!("{:016}-{:08}.snap", at.index, at.term)
}

fn position_of(name: &str) -> Option<Position> {
    let (index, term) = name.strip_suffix(".snap")?.split_once('-')?;
    Some(Position { index: index.parse().ok()?, term: term.parse().ok()? })
}
