//! A persistent cache of file digests, keyed by path, device, inode, size and timestamps. It is
//! stored in one file next to the blob store.
//!
//! The cache is only an optimization. If its file is missing, truncated or from another version,
//! every file is hashed again.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, SystemTime};

use steading_model::Digest;
use steading_model::codec::{Decode as _, DecodeError, Encode as _, Reader};

use crate::fs::name_encoding::to_os_name;
use crate::fs::syscalls::{self, FileStamp};
use crate::fs::timestamp_trust::file_system_fingerprint;

/// The first bytes of the cache file. The last byte is the format version.
const MAGIC: &[u8; 8] = b"stmemo\0\x01";

/// A file modified this recently is not cached, because another write within the same tick of the
/// file system's clock would not change its timestamps.
const MIN_FILE_AGE: Duration = Duration::from_secs(2);

/// A cache file larger than this is ignored.
const CACHE_BYTES_MAX: u64 = 1 << 30;

/// A regular file to be hashed and added to the store.
#[derive(Clone, Debug)]
pub(crate) struct FileToHash {
    /// Path relative to the root directory.
    pub(crate) path: String,
    pub(crate) stamp: FileStamp,
    pub(crate) mode: u32,
}

/// The cached digests for one directory tree.
#[derive(Debug)]
pub(crate) struct HashCache {
    rows: HashMap<String, (FileStamp, Digest)>,
    /// Files changed at or after this time are not cached. In nanoseconds since the Unix epoch.
    settled_ns: i64,
    changed: bool,
    /// The result of [`file_system_fingerprint`] for each device number.
    fingerprints: HashMap<u64, Option<u64>>,
}

impl HashCache {
    /// Loads the cache, or returns an empty cache if there is none. `now` must be taken before any
    /// file is examined.
    pub(crate) fn load(path: &Path, now: SystemTime) -> Self {
        let settled = now
            .checked_sub(MIN_FILE_AGE)
            .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
            .map_or(0, |since| since.as_nanos() as i64);
        let rows = match std::fs::metadata(path) {
            Ok(metadata) if metadata.len() <= CACHE_BYTES_MAX => {
                std::fs::read(path).ok().and_then(|bytes| parse(&bytes).ok()).unwrap_or_default()
            }
            _ => HashMap::new(),
        };
        Self { rows, settled_ns: settled, changed: false, fingerprints: HashMap::new() }
    }

    /// Determines which of these files' devices have trustworthy timestamps. Files on other devices
    /// bypass the cache.
    pub(crate) fn probe_devices(&mut self, root: &OwnedFd, files: &[FileToHash]) {
        for file in files {
            self.fingerprints.entry(file.stamp.dev).or_insert_with(|| {
                let opened =
                    syscalls::open_beneath(root, &to_os_name(&file.path), syscalls::READ).ok()?;
                let dev = nix::sys::stat::fstat(&opened).ok()?.st_dev;
                if dev == file.stamp.dev { file_system_fingerprint(opened) } else { None }
            });
        }
    }

    /// Returns the cached digest if the file's metadata is unchanged.
    pub(crate) fn get(&self, path: &str, stamp: &FileStamp) -> Option<Digest> {
        let (known, digest) = self.rows.get(path)?;
        (*known == self.fingerprinted(stamp)?).then_some(*digest)
    }

    /// Mixes the file system's fingerprint into the device number in `stamp`, because different
    /// file systems can reuse a device number. Returns `None` if the file system's timestamps
    /// cannot be trusted.
    fn fingerprinted(&self, stamp: &FileStamp) -> Option<FileStamp> {
        let mark = self.fingerprints.get(&stamp.dev).copied().flatten()?;
        Some(FileStamp { dev: stamp.dev ^ mark, ..*stamp })
    }

    /// Replaces the cache's content with these files. `read` is the number of files that missed the
    /// cache.
    pub(crate) fn replace(&mut self, files: &[FileToHash], digests: &[Digest], read: usize) {
        if read == 0 && files.len() == self.rows.len() {
            return;
        }
        self.changed = true;
        let settled = |file: &FileToHash| {
            file.stamp.mtime_ns.max(file.stamp.ctime_ns) < self.settled_ns
                || self.get(&file.path, &file.stamp).is_some()
        };
        self.rows = files
            .iter()
            .zip(digests)
            .filter(|(file, _)| settled(file))
            .filter_map(|(file, digest)| {
                Some((file.path.clone(), (self.fingerprinted(&file.stamp)?, *digest)))
            })
            .collect();
    }

    /// Saves the cache if it has changed. A failure is only logged, because it affects speed but
    /// not correctness.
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
