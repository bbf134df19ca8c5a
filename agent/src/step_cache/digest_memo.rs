//! Caches the hashes of files, so that a lookup needs only `stat` for a file that is unchanged.
//!
//! The memo is persisted as a sequence of fixed-size records. A record never spans two pages, so a
//! crash can lose records but cannot leave a partially written record.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

use parking_lot::Mutex;

/// The memo is cleared when it reaches this many entries, which take 16 MiB on disk.
const ENTRIES_MAX: usize = 1 << 18;

const RECORD_BYTES: usize = 64;
const KEY_BYTES: usize = 24;

/// A hash of everything that identifies one version of a file.
pub(super) type Key = [u8; KEY_BYTES];

/// What the step cache needs to know about a file's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) hash: [u8; 32],
    /// One bit for each per-run variable whose name the file contains.
    pub(super) mentions: u64,
}

/// The digests of the files that cached steps have read on this agent.
#[derive(Debug)]
pub struct DigestMemo {
    file: Option<PathBuf>,
    entries: OnceLock<Mutex<HashMap<Key, Contents>>>,
    unsaved: Mutex<Vec<u8>>,
}

impl DigestMemo {
    /// Creates a memo that is kept in `file`, or only in memory. The file is read on first use.
    pub fn new(file: Option<PathBuf>) -> Self {
        Self { file, entries: OnceLock::new(), unsaved: Mutex::default() }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Contents> {
        self.entries().lock().get(key).copied()
    }

    /// Adds an entry. The entry is persisted only if `outlives_job` is true, meaning that later
    /// jobs may see the same file.
    pub(super) fn insert(&self, key: Key, contents: Contents, outlives_job: bool) {
        let mut entries = self.entries().lock();
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(key, contents);
        if outlives_job && self.file.is_some() {
            let record = [&key[..], &contents.hash, &contents.mentions.to_le_bytes()].concat();
            self.unsaved.lock().extend(record);
        }
    }

    /// Appends the new entries to the memo's file. A failure only means that files are hashed
    /// again, so the error is just logged.
    pub(super) fn save(&self) {
        let records = std::mem::take(&mut *self.unsaved.lock());
        let Some(path) = self.file.as_ref().filter(|_| !records.is_empty()) else { return };
        let append = || -> io::Result<()> {
            let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
            let length = file.metadata()?.len() as usize;
            if !length.is_multiple_of(RECORD_BYTES) || length >= ENTRIES_MAX * RECORD_BYTES {
                file.set_len(0)?;
            }
            file.write_all(&records)
        };
        if let Err(error) = append() {
            tracing::debug!(%error, "cannot save the digests of files");
        }
    }

    fn entries(&self) -> &Mutex<HashMap<Key, Contents>> {
        self.entries.get_or_init(|| {
            let bytes = self.file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
            Mutex::new(bytes.as_chunks::<RECORD_BYTES>().0.iter().filter_map(parse).collect())
        })
    }
}

fn parse(record: &[u8; RECORD_BYTES]) -> Option<(Key, Contents)> {
    let (key, rest) = record.split_first_chunk()?;
    let (hash, mentions) = rest.split_first_chunk()?;
    Some((*key, Contents { hash: *hash, mentions: u64::from_le_bytes(mentions.try_into().ok()?) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_outlive_the_job_are_loaded_again() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DigestMemo::new(Some(dir.path().join("memo")));
        let (memo, contents) = (open(), Contents { hash: [7; 32], mentions: 5 });
        memo.insert([1; KEY_BYTES], contents, true);
        memo.insert([2; KEY_BYTES], contents, false);
        memo.save();
        assert_eq!(memo.get(&[2; KEY_BYTES]), Some(contents));
        assert_eq!([1, 2].map(|it| open().get(&[it; KEY_BYTES])), [Some(contents), None]);
    }
}
