//! git's index: which files a repository tracks, and how they stood when they were looked at.
//!
//! The one that goes with a source knows no disk yet: see [`look_at`].

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use nix::sys::stat::FileStat;

use crate::name::os;
use crate::sys;

/// Modes as git has them.
pub(super) const EXECUTABLE: u32 = 0o100_755;
pub(super) const FILE: u32 = 0o100_644;
pub(super) const SYMLINK: u32 = 0o120_000;
pub(super) const SUBMODULE: u32 = 0o160_000;

/// Bytes of an entry's times, numbers, mode, owner and size.
const STAT_BYTES: usize = 40;
/// Where the mode is among them.
const MODE_AT: usize = 24;

/// Of a file that is [`Filtered::Large`], this byte of its times is 1 until it is looked at. Who does not know that overwrites it.
const LARGE_AT: usize = 0;

/// In the flags: git is not to look whether the file was changed.
const ASSUMED: u16 = 0x8000;
/// In the flags: two more bytes of them follow.
const EXTENDED: u16 = 0x4000;
/// In those: the file is missing because a sparse checkout left it out.
const SKIPPED: u16 = 0x4000;
/// In the flags: length of the path, or this for longer ones.
const PATH_BYTES_MAX: u16 = 0x0fff;

/// A tracked path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) path: String,
    pub(super) mode: u32,
    /// The object's name, hexadecimal.
    pub(super) object: String,
    /// Not on the disk, and not missed.
    pub(super) skipped: bool,
    pub(super) filtered: Filtered,
}

/// Whether there are other bytes on the disk than in the object, which only the person's git can compare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Filtered {
    #[default]
    No,
    /// By Git LFS. A job's git believes it to be unchanged as long as nothing touches it.
    Large,
    /// A job's git never looks at it: it would commit in the clear what the filter encrypts.
    Otherwise,
}

/// The name that git gives to a file of these bytes, by the hash of the name `like`.
pub(super) fn name_of_blob(bytes: &[u8], like: &str) -> String {
    let blob = [format!("blob {}\0", bytes.len()).as_bytes(), bytes].concat();
    hex::encode(digest(if like.len() == 40 { &SHA1_FOR_LEGACY_USE_ONLY } else { &SHA256 }, &blob))
}

/// Writes rows as an index that has seen none of the files. None: an object's name is none.
pub(super) fn encode(mut rows: Vec<Row>) -> Option<Vec<u8>> {
    rows.sort_by_cached_key(|row| os(&row.path).into_owned());
    let extended = rows.iter().any(|row| row.skipped);
    let mut bytes = b"DIRC".to_vec();
    bytes.extend(if extended { 3_u32 } else { 2 }.to_be_bytes());
    bytes.extend(u32::try_from(rows.len()).ok()?.to_be_bytes());
    let mut hash_bytes = 20;
    for row in &rows {
        let begin = bytes.len();
        bytes.resize(begin + STAT_BYTES, 0);
        bytes[begin + MODE_AT..begin + MODE_AT + 4].copy_from_slice(&row.mode.to_be_bytes());
        bytes[begin + LARGE_AT] = u8::from(row.filtered == Filtered::Large);
        let object = hex::decode(&*row.object).ok().filter(|id| matches!(id.len(), 20 | 32))?;
        hash_bytes = object.len();
        bytes.extend(object);
        let path = os(&row.path);
        let length = u16::try_from(path.len()).map_or(PATH_BYTES_MAX, |l| l.min(PATH_BYTES_MAX));
        let skipped = if row.skipped { EXTENDED } else { 0 };
        let assumed = if row.filtered == Filtered::No { 0 } else { ASSUMED };
        bytes.extend((length | skipped | assumed).to_be_bytes());
        if row.skipped {
            bytes.extend(SKIPPED.to_be_bytes());
        }
        bytes.extend(path.as_bytes());
        // One to eight NULs, up to a multiple of eight.
        let length = bytes.len() - begin;
        bytes.resize(begin + (length / 8 + 1) * 8, 0);
    }
    bytes.resize(bytes.len() + hash_bytes, 0);
    Some(bytes)
}

/// Notes how the files stand below `root`, so that git need not read them to know that they are
/// what was checked out. `hash_bytes`: of an object's name. None: the bytes are no index.
///
/// Answers the newest second that a [large](Filtered::Large) file is dated with, or 0: git reads those again that are of
/// the same second as the index.
pub(super) fn look_at(root: &OwnedFd, index: &mut [u8], hash_bytes: usize) -> Option<u64> {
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
        let stat = if inside { sys::stat_at(root, OsStr::from_bytes(path)).ok() } else { None };
        let mode = index.get(at + MODE_AT..at + MODE_AT + 4)?;
        if mode != SUBMODULE.to_be_bytes()
            && let Some(stat) = stat
        {
            let is_large = index[at + LARGE_AT] == 1;
            note(&mut index[at..at + STAT_BYTES], &stat);
            if is_large {
                newest_s = newest_s.max(u64::try_from(stat.st_mtime).unwrap_or_default());
                index[flags_at..flags_at + 2].copy_from_slice(&(flags & !ASSUMED).to_be_bytes());
            }
        }
        at += ((path_at + length - at) / 8 + 1) * 8;
    }
    let algorithm = if hash_bytes == 20 { &SHA1_FOR_LEGACY_USE_ONLY } else { &SHA256 };
    let hash = digest(algorithm, &index[..end]);
    index[end..].copy_from_slice(hash.as_ref().get(..hash_bytes)?);
    Some(newest_s)
}

/// All numbers are cut to 32 bits, as git cuts them.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "git does the same")]
fn note(entry: &mut [u8], stat: &FileStat) {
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
