//! What files hashed to when they were last read: (path, device, inode, size, times) →
//! digest, in one file beside the store.
//!
//! Only a memory: where it is missing, torn or of another version, everything is read
//! again.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, SystemTime};

use steading_model::Digest;
use steading_model::codec::{Decode as _, DecodeError, Encode as _, Reader};

use crate::name::os;
use crate::sys::{self, FileStamp};
use crate::witness::change_mark;

/// First bytes of the file; the last one is the version.
const MAGIC: &[u8; 8] = b"stmemo\0\x01";

/// A file that was younger than this when it was read is read again: it may have been
/// written once more within one tick of the file system's clock.
const YOUNG: Duration = Duration::from_secs(2);

/// Largest memory that is read, bytes.
const MEMO_BYTES_MAX: u64 = 1 << 30;

/// A regular file that is to be in the store.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    /// Relative to the root.
    pub(crate) path: String,
    pub(crate) stamp: FileStamp,
    pub(crate) mode: u32,
}

/// A memory of one folder.
#[derive(Debug)]
pub(crate) struct Memo {
    rows: HashMap<String, (FileStamp, Digest)>,
    /// Nanoseconds since the Unix epoch; what changed later is not remembered.
    settled_ns: i64,
    changed: bool,
    /// What [`change_mark`] says, by device.
    marks: HashMap<u64, Option<u64>>,
}

impl Memo {
    /// Reads the memory; an empty one if there is none. `now` is a time before any of
    /// the files is looked at.
    pub(crate) fn load(path: &Path, now: SystemTime) -> Self {
        let settled = now
            .checked_sub(YOUNG)
            .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
            .map_or(0, |since| since.as_nanos() as i64);
        let rows = match std::fs::metadata(path) {
            Ok(metadata) if metadata.len() <= MEMO_BYTES_MAX => {
                std::fs::read(path).ok().and_then(|bytes| parse(&bytes).ok()).unwrap_or_default()
            }
            _ => HashMap::new(),
        };
        Self { rows, settled_ns: settled, changed: false, marks: HashMap::new() }
    }

    /// Finds out on which devices the times of these files can be believed. What is on
    /// others is neither known nor remembered.
    pub(crate) fn ask_about(&mut self, root: &OwnedFd, files: &[Wanted]) {
        for file in files {
            self.marks.entry(file.stamp.dev).or_insert_with(|| {
                let opened = sys::open_beneath(root, &os(&file.path), sys::READ).ok()?;
                let dev = nix::sys::stat::fstat(&opened).ok()?.st_dev;
                if dev == file.stamp.dev { change_mark(opened) } else { None }
            });
        }
    }

    /// What the file hashed to, if it is the same file.
    pub(crate) fn get(&self, path: &str, stamp: &FileStamp) -> Option<Digest> {
        let (known, digest) = self.rows.get(path)?;
        (*known == self.marked(stamp)?).then_some(*digest)
    }

    /// The stamp with what tells its device from others of the same number.
    fn marked(&self, stamp: &FileStamp) -> Option<FileStamp> {
        let mark = self.marks.get(&stamp.dev).copied().flatten()?;
        Some(FileStamp { dev: stamp.dev ^ mark, ..*stamp })
    }

    /// Remembers these files and no others. `read`: how many of them were not known.
    pub(crate) fn replace(&mut self, files: &[Wanted], digests: &[Digest], read: usize) {
        if read == 0 && files.len() == self.rows.len() {
            return;
        }
        self.changed = true;
        let settled = |file: &Wanted| {
            file.stamp.mtime_ns.max(file.stamp.ctime_ns) < self.settled_ns
                || self.get(&file.path, &file.stamp).is_some()
        };
        self.rows = files
            .iter()
            .zip(digests)
            .filter(|(file, _)| settled(file))
            .filter_map(|(file, digest)| {
                Some((file.path.clone(), (self.marked(&file.stamp)?, *digest)))
            })
            .collect();
    }

    /// Writes the memory if it changed. That it cannot be written costs time, not truth.
    pub(crate) fn save(&self, path: &Path) {
        if !self.changed {
            return;
        }
        if let Err(error) = self.write(path) {
            tracing::warn!(path = %path.display(), %error, "cannot save the file hash cache");
        }
    }

    fn write(&self, path: &Path) -> std::io::Result<()> {
        let mut out = Vec::with_capacity(64 + self.rows.len() * 160);
        out.extend_from_slice(MAGIC);
        (self.rows.len() as u64).encode(&mut out);
        for (name, (stamp, digest)) in &self.rows {
            name.encode(&mut out);
            for field in [stamp.dev, stamp.ino, stamp.size] {
                field.encode(&mut out);
            }
            out.extend_from_slice(&stamp.mtime_ns.to_le_bytes());
            out.extend_from_slice(&stamp.ctime_ns.to_le_bytes());
            digest.encode(&mut out);
        }
        let sum = blake3::hash(&out);
        out.extend_from_slice(sum.as_bytes());
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
        steading_base::replace(path, &out)
    }
}

fn parse(bytes: &[u8]) -> Result<HashMap<String, (FileStamp, Digest)>, DecodeError> {
    let (body, sum) =
        bytes.split_last_chunk::<32>().ok_or(DecodeError::Invalid("file hash cache"))?;
    if blake3::hash(body).as_bytes() != sum || !body.starts_with(MAGIC) {
        return Err(DecodeError::Invalid("file hash cache"));
    }
    let mut reader = Reader::new(&body[MAGIC.len()..]);
    let count = u64::decode(&mut reader)?;
    let mut rows = HashMap::with_capacity(count.min(1 << 20) as usize);
    for _ in 0..count {
        let name = String::decode(&mut reader)?;
        let stamp = FileStamp {
            dev: u64::decode(&mut reader)?,
            ino: u64::decode(&mut reader)?,
            size: u64::decode(&mut reader)?,
            mtime_ns: i64::from_le_bytes(reader.array()?),
            ctime_ns: i64::from_le_bytes(reader.array()?),
        };
        rows.insert(name, (stamp, Digest::decode(&mut reader)?));
    }
    Ok(rows)
}
