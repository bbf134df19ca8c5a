//! Backups of the replicated state, and their file format.
//!
//! A file starts with a magic number, followed by frames of the form
//! `length u32 | BLAKE3 of the payload | zstd payload`. The first frame holds the [`Manifest`] as
//! JSON, so that an operator can read it with `zstd`. The other frames hold rows. A final frame of
//! length zero holds the digest of all frame digests, so any truncation or modification is
//! detected.

mod automatic;
mod recovery_key;
mod retention;
mod service;
mod store;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use serde::{Deserialize, Serialize};
use steading_core::{FEATURE_LEVEL, State, UnsupportedLevel, check_level_supported};
use steading_model::codec::{DecodeError, Reader, encode_bytes};

pub(crate) use automatic::{AutomaticBackups, BackupController};
pub(crate) use service::BackupsService;
pub use store::{FetchedBackup, fetch};

const MAGIC: &[u8; 8] = b"STBACK\0\x01";

/// The only backup format that this version reads.
const FORMAT: u32 = 1;

/// A frame is closed once its rows reach this size.
const FRAME_BYTES: usize = 1 << 20;

/// Maximum frame size, compressed or uncompressed. It leaves space for the largest possible row on
/// top of `FRAME_BYTES`.
const FRAME_BYTES_MAX: usize = 3 << 20;

/// At this level, compression is still faster than the network.
const ZSTD_LEVEL: i32 = 3;

/// An error in reading or writing a backup file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot read the backup")]
    Io(#[from] io::Error),
    #[error("the backup is corrupt: {0}")]
    Damaged(&'static str),
    #[error("the backup has format {0}, but this version reads only format {FORMAT}")]
    Format(u32),
    #[error("cannot read the backup: {0}")]
    Level(UnsupportedLevel),
    #[error("cannot decode the backup")]
    Decode(#[from] DecodeError),
    #[error("the backup does not contain a valid state")]
    State(#[from] steading_core::ImageError),
}

/// Metadata that identifies the state in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    /// The cluster from which the backup was taken.
    pub cluster_id: String,
    /// The Raft term in which the backup was taken.
    pub term: u64,
    /// The number of proposals applied to the state, including rejected proposals.
    pub index: u64,
    /// The hash chain over all applied proposals, in hexadecimal.
    pub chain: String,
    /// The farm's feature level. Versions that do not support this level cannot read the rows.
    pub feature_level: u32,
    /// True if the cluster kept its blobs in a shared object store. The backup itself contains no
    /// blobs.
    pub shared_origin: bool,
    /// Milliseconds since the Unix epoch, according to the replicated state's clock.
    pub taken_ms: u64,
}

impl Manifest {
    pub(crate) fn of(state: &State, cluster_id: String, term: u64, shared_origin: bool) -> Self {
        Self {
            format: FORMAT,
            cluster_id,
            term,
            index: state.applied(),
            chain: blake3::Hash::from_bytes(state.chain()).to_hex().to_string(),
            feature_level: state.feature_level(),
            shared_origin,
            taken_ms: state.now().as_ms(),
        }
    }
}

/// Encodes a backup and passes it to `each` in chunks, stopping early if `each` returns false.
/// `state` is an immutable snapshot, so a slow consumer does not block the replica.
pub(crate) fn pack(
    manifest: &Manifest,
    state: &State,
    each: &mut dyn FnMut(Vec<u8>) -> bool,
) -> Result<(), BackupError> {
    let mut digests = blake3::Hasher::new();
    let mut frame = |raw: &[u8]| -> Result<Vec<u8>, BackupError> {
        if raw.len() > FRAME_BYTES_MAX {
            return Err(BackupError::Damaged("a row is too large"));
        }
        let packed = zstd::bulk::compress(raw, ZSTD_LEVEL)?;
        let digest = blake3::hash(&packed);
        digests.update(digest.as_bytes());
        Ok([&(packed.len() as u32).to_le_bytes(), &digest.as_bytes()[..], &packed].concat())
    };
    let json = serde_json::to_vec_pretty(manifest).map_err(io::Error::from)?;
    if !each([MAGIC, &frame(&json)?[..]].concat()) {
        return Ok(());
    }
    let mut rows = Vec::new();
    for (key, value) in state.rows() {
        encode_bytes(&mut rows, &key);
        encode_bytes(&mut rows, &value);
        if rows.len() >= FRAME_BYTES {
            if !each(frame(&rows)?) {
                return Ok(());
            }
            rows.clear();
        }
    }
    if !rows.is_empty() && !each(frame(&rows)?) {
        return Ok(());
    }
    each([&0u32.to_le_bytes()[..], digests.finalize().as_bytes()].concat());
    Ok(())
}

/// Reads a whole backup file and verifies its checksums and hash chain. Blocks.
///
/// # Errors
///
/// [`BackupError`].
pub fn read(path: &Path) -> Result<(Manifest, State), BackupError> {
    let mut source =
        FrameReader { file: BufReader::new(File::open(path)?), digests: blake3::Hasher::new() };
    if source.take(MAGIC.len())? != MAGIC {
        return Err(BackupError::Damaged("the file does not start with a backup header"));
    }
    let first = source.frame()?.ok_or(BackupError::Damaged("the file is empty"))?;
    let manifest: Manifest = serde_json::from_slice(&first)
        .map_err(|_| BackupError::Damaged("the manifest is unreadable"))?;
    if manifest.format != FORMAT {
        return Err(BackupError::Format(manifest.format));
    }
    check_level_supported(manifest.feature_level, FEATURE_LEVEL).map_err(BackupError::Level)?;
    let mut rows = Vec::new();
    while let Some(frame) = source.frame()? {
        let mut reader = Reader::new(&frame);
        while !reader.is_empty() {
            rows.push((reader.bytes()?.to_vec(), reader.bytes()?.to_vec()));
        }
    }
    let state = State::from_rows(rows)?;
    check_level_supported(state.feature_level(), FEATURE_LEVEL).map_err(BackupError::Level)?;
    if Manifest::of(&state, String::new(), 0, false).chain != manifest.chain {
        return Err(BackupError::Damaged("the state does not match the checksum in the manifest"));
    }
    Ok((manifest, state))
}

struct FrameReader {
    file: BufReader<File>,
    digests: blake3::Hasher,
}

impl FrameReader {
    /// Returns the next decompressed frame, or `None` after the final frame.
    fn frame(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        let head = self.take(4 + 32)?;
        let (len, digest) = head.split_at(4);
        let len = len.try_into().map_or(0, u32::from_le_bytes) as usize;
        if len == 0 {
            let nothing_follows = self.file.read(&mut [0])? == 0;
            let whole = nothing_follows && digest == self.digests.finalize().as_bytes();
            return if whole {
                Ok(None)
            } else {
                Err(BackupError::Damaged("the end of the file is invalid"))
            };
        }
        if len > FRAME_BYTES_MAX {
            return Err(BackupError::Damaged("a chunk is too large"));
        }
        let packed = self.take(len)?;
        if digest != blake3::hash(&packed).as_bytes() {
            return Err(BackupError::Damaged("a chunk does not match its checksum"));
        }
        self.digests.update(digest);
        zstd::bulk::decompress(&packed, FRAME_BYTES_MAX)
            .map(Some)
            .map_err(|_| BackupError::Damaged("a chunk cannot be decompressed"))
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = vec![0; len];
        match self.file.read_exact(&mut bytes) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(BackupError::Damaged("the file is truncated"))
            }
            Err(error) => Err(error.into()),
        }
    }
}
