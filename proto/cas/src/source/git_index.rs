//! Writes Git's index file, which lists the tracked files with their object IDs and stat data.
//!
//! The index in a snapshot has no stat data. [`refresh_stat_data`] adds it after the files have
//! been written to a job's workspace.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use nix::sys::stat::FileStat;

use crate::fs::name_encoding::to_os_name;
use crate::fs::syscalls;

/// File modes used by Git.
pub(super) const EXECUTABLE: u32 = 0o100_755;
pub(super) const FILE: u32 = 0o100_644;
pub(super) const SYMLINK: u32 = 0o120_000;
pub(super) const SUBMODULE: u32 = 0o160_000;

/// Size of an entry's stat data: times, device, inode, mode, owner and size.
const STAT_BYTES: usize = 40;
/// Offset of the mode within the stat data.
const MODE_AT: usize = 24;

/// Offset of a stat data byte that is borrowed as a marker. In a snapshot's index, the byte is 1
/// for a [`Filtered::Lfs`] file. Filling in the stat data overwrites the marker.
const LFS_MARKER_AT: usize = 0;

/// The "assume unchanged" flag.
const ASSUME_UNCHANGED: u16 = 0x8000;
/// The flag indicating that two bytes of extended flags follow.
const EXTENDED: u16 = 0x4000;
/// The extended "skip worktree" flag, for files omitted by a sparse checkout.
const SKIP_WORKTREE: u16 = 0x4000;
/// Maximum path length that fits in the flags. Longer paths store this value.
const PATH_BYTES_MAX: u16 = 0x0fff;

/// One tracked path in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) path: String,
    pub(super) mode: u32,
    /// The object ID in hexadecimal.
    pub(super) object: String,
    /// Whether a sparse checkout omits the file, so that Git does not report it as deleted.
    pub(super) skipped: bool,
    pub(super) filtered: Filtered,
}

/// Whether a Git filter makes a file's content differ from its object. Only the user's Git has the
/// filter that is needed to compare the two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Filtered {
    #[default]
    No,
    /// The file was written by Git LFS. A job's Git treats the file as unchanged until its stat
    /// data changes.
    Lfs,
    /// The file was written by a filter other than LFS, such as git-crypt. A job's Git treats the
    /// file as always unchanged, so that it cannot commit decrypted content.
    Other,
}

/// Computes the Git object ID of a blob, using the same hash algorithm as the object ID `like`.
pub(super) fn blob_object_id(bytes: &[u8], like: &str) -> String {
    let blob = [format!("blob {}\0", bytes.len()).as_bytes(), bytes].concat();
    hex::encode(digest(if like.len() == 40 { &SHA1_FOR_LEGACY_USE_ONLY } else { &SHA256 }, &blob))
}

/// Encodes rows as an index without stat data. Returns `None` if an object ID is invalid.
pub(super) fn encode(mut rows: Vec<Row>) -> Option<Vec<u8>> {
    rows.sort_by_cached_key(|row| to_os_name(&row.path).into_owned());
    let extended = rows.iter().any(|row| row.skipped);
    let mut bytes = b"DIRC".to_vec();
    bytes.extend(if extended { 3_u32 } else { 2 }.to_be_bytes());
    bytes.extend(u32::try_from(rows.len()).ok()?.to_be_bytes());
    let mut hash_bytes = 20;
    for row in &rows {
        let begin = bytes.len();
        bytes.resize(begin + STAT_BYTES, 0);
        bytes[begin + MODE_AT..begin + MODE_AT + 4].copy_from_slice(&row.mode.to_be_bytes());
        bytes[begin + LFS_MARKER_AT] = u8::from(row.filtered == Filtered::Lfs);
        let object = hex::decode(&*row.object).ok().filter(|id| matches!(id.len(), 20 | 32))?;
        hash_bytes = object.len();
        bytes.extend(object);
        let path = to_os_name(&row.path);
        let length = u16::try_from(path.len()).map_or(PATH_BYTES_MAX, |l| l.min(PATH_BYTES_MAX));
        let skipped = if row.skipped { EXTENDED } else { 0 };
        let assumed = if row.filtered == Filtered::No { 0 } else { ASSUME_UNCHANGED };
        bytes.extend((length | skipped | assumed).to_be_bytes());
        if row.skipped {
            bytes.extend(SKIP_WORKTREE.to_be_bytes());
        }
        bytes.extend(path.as_bytes());
        // Pad the entry with one to eight NUL bytes, to a multiple of eight bytes.
        let length = bytes.len() - begin;
        bytes.resize(begin + (length / 8 + 1) * 8, 0);
    }
    bytes.resize(bytes.len() + hash_bytes, 0);
    Some(bytes)
}

/// Fills in each entry's stat data from the files under `root`, so that Git sees the files as
/// unchanged without reading them. `hash_bytes` is the length of an object ID. Returns `None` if
/// `index` is malformed.
///
/// Returns the latest modification time, in seconds, of any [LFS](Filtered::Lfs) file, or 0 if
/// there is none. Git rereads files that were modified in the same second as the index.
pub(super) fn refresh_stat_data(
    root: &OwnedFd,
    index: &mut [u8],
    hash_bytes: usize,
) -> Option<u64> {
    let end = index.len().checked_sub(hash_bytes)?;
    if index.get(..4)? != b"DIRC" {
        return None;
    }
    let count = u32::from_be_bytes(index.get(8..12)?.try_into().ok()?);
    let (mut at, mut newest_s) = (12, 0);
    for _ in 0..count {
        let flags_at = at + STAT_BYTES + hash_bytes;
        let flags = u16::from_be_bytes(index.get(flags_at..flags_at + 2)?.try_into().ok()?);
        let path_at = flags_at + if flags & EXTENDED == 0 { 2 } else { 4 };
        let length = index.get(path_at..end)?.iter().position(|byte| *byte == 0)?;
        let path = &index[path_at..path_at + length];
        let inside =
            !path.starts_with(b"/") && path.split(|b| *b == b'/').all(|part| part != b"..");
        let stat =
            if inside { syscalls::stat_at(root, OsStr::from_bytes(path)).ok() } else { None };
        let mode = index.get(at + MODE_AT..at + MODE_AT + 4)?;
        if mode != SUBMODULE.to_be_bytes()
            && let Some(stat) = stat
        {
            let is_large = index[at + LFS_MARKER_AT] == 1;
            write_stat_data(&mut index[at..at + STAT_BYTES], &stat);
            if is_large {
                newest_s = newest_s.max(u64::try_from(stat.st_mtime).unwrap_or_default());
                index[flags_at..flags_at + 2]
                    .copy_from_slice(&(flags & !ASSUME_UNCHANGED).to_be_bytes());
            }
        }
        at += ((path_at + length - at) / 8 + 1) * 8;
    }
    let algorithm = if hash_bytes == 20 { &SHA1_FOR_LEGACY_USE_ONLY } else { &SHA256 };
    let hash = digest(algorithm, &index[..end]);
    index[end..].copy_from_slice(hash.as_ref().get(..hash_bytes)?);
    Some(newest_s)
}

/// Writes stat data into an index entry. Every value is truncated to 32 bits, as Git does.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "git does the same")]
fn write_stat_data(entry: &mut [u8], stat: &FileStat) {
    let before = [
        stat.st_ctime as u32,
        stat.st_ctime_nsec as u32,
        stat.st_mtime as u32,
        stat.st_mtime_nsec as u32,
        stat.st_dev as u32,
        stat.st_ino as u32,
    ];
    let after = [stat.st_uid, stat.st_gid, stat.st_size as u32];
    let mut put = |at: usize, numbers: &[u32]| {
        for (number, place) in numbers.iter().zip(entry[at..].as_chunks_mut().0) {
            *place = number.to_be_bytes();
        }
    };
    put(0, &before);
    put(MODE_AT + 4, &after);
}
