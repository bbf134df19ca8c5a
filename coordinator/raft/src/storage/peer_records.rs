//! The data that a coordinator stores beside its Raft log to detect disks that reverted to an
//! earlier state:
//!
//! - The last term and committed entry that each other coordinator is known to have had. With these
//!   values, this coordinator can notify any coordinator whose disk has lost data.
//! - Whether this coordinator's own data directory was restored from a copy.
//! - If this coordinator must never run again, the reason why (`verdict.txt`).
//!
//! A coordinator whose disk lost acknowledged data never continues under its ID. Neither does a
//! coordinator whose directory is a copy that is behind the cluster. The two cases cannot be
//! distinguished, and joining as a new coordinator is quick.
//!
//! `recall.json` records its own creation time. If the file was restored from a copy, the file
//! system reports a later creation time, which reveals the copy. A disk that reverts as a whole, as
//! with a machine snapshot, is not detected this way. See the node's `disk_rollback_check` module.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use steading_base::if_exists;

use super::file_system::{Vfs, read_all};

const FILE: &str = "recall.json";

const VERDICT: &str = "verdict.txt";

/// The record for each peer, by replica ID.
pub(crate) type PeerRecords = BTreeMap<u64, PeerRecord>;

/// A lower bound on the data that a peer has stored durably.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    /// The highest term in any message from the peer.
    pub(crate) term: u64,
    /// The index of the last committed entry that the peer acknowledged.
    pub(crate) index: u64,
    /// True if the peer reported that it has stopped permanently. Its messages are then ignored.
    pub(crate) condemned: bool,
}

/// The content of `recall.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct RecordsFile {
    /// This file's own inode number and creation time, or `None` if the file system does not
    /// provide them. A mismatch shows that the file is a copy.
    born: Option<(u64, u64)>,
    /// True if the directory was restored from a copy and has not been confirmed as complete.
    copied: bool,
    others: PeerRecords,
}

/// Reads and writes `recall.json` and `verdict.txt` in the replica's directory.
#[derive(Clone, Debug)]
pub(crate) struct PeerRecordStore {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
}

impl PeerRecordStore {
    pub(crate) const fn new(vfs: Arc<dyn Vfs>, dir: PathBuf) -> Self {
        Self { vfs, dir }
    }

    /// Returns the records about peers, and whether the directory was restored from a copy.
    pub(crate) fn load(&self) -> (PeerRecords, bool) {
        let path = self.dir.join(FILE);
        let bytes = match self.vfs.open(&path).and_then(|file| read_all(&*file)) {
            Ok(bytes) => bytes,
            // The directory is new, or was written by a version without this file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Default::default(),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "cannot read this file, assuming that the data directory was restored from \
                     a copy"
                );
                return (PeerRecords::new(), true);
            }
        };
        let Ok(row) = serde_json::from_slice::<RecordsFile>(&bytes) else {
            tracing::warn!(
                path = %path.display(),
                "this file is corrupt, assuming that the data directory was restored from a copy"
            );
            return (PeerRecords::new(), true);
        };
        let moved = row.born.is_some() && row.born != self.vfs.creation_stamp(&path);
        (row.others, row.copied || moved)
    }

    /// Replaces `recall.json` with a new file, so that any earlier copy has an outdated creation
    /// stamp.
    ///
    /// # Errors
    ///
    /// An I/O error, in which case the previous file remains.
    pub(crate) fn save(&self, others: &PeerRecords, copied: bool) -> io::Result<()> {
        let tmp = self.dir.join("recall.tmp");
        let mut file = self.vfs.create(&tmp)?;
        let row =
            RecordsFile { born: self.vfs.creation_stamp(&tmp), copied, others: others.clone() };
        file.write_at(0, &serde_json::to_vec(&row)?)?;
        file.sync_all()?;
        self.vfs.rename(&tmp, &self.dir.join(FILE))?;
        self.vfs.sync_dir(&self.dir)
    }

    /// Returns the recorded reason why this replica must never start again, if any.
    ///
    /// # Errors
    ///
    /// An I/O error.
    pub(crate) fn verdict(&self) -> io::Result<Option<String>> {
        let Some(file) = if_exists(self.vfs.open(&self.verdict_path()))? else { return Ok(None) };
        Ok(Some(String::from_utf8_lossy(&read_all(&*file)?).into_owned()))
    }

    /// Durably records that this replica must never start again.
    ///
    /// # Errors
    ///
    /// An I/O error.
    pub(crate) fn write_verdict(&self, why: &str) -> io::Result<()> {
        let mut file = self.vfs.create(&self.verdict_path())?;
        file.write_at(0, why.as_bytes())?;
        file.sync_all()?;
        self.vfs.sync_dir(&self.dir)
    }

    pub(crate) fn verdict_path(&self) -> PathBuf {
        Path::join(&self.dir, VERDICT)
    }
}

/// A copy of the last known term and log index of each peer, ready to be saved.
#[derive(Clone, Debug)]
pub(crate) struct UnsavedRecords {
    pub(crate) recall: PeerRecordStore,
    pub(crate) others: PeerRecords,
    pub(crate) copied: bool,
}

impl UnsavedRecords {
    /// Saves the records. A failure is only logged, because older records are still valid lower
    /// bounds.
    pub(crate) fn save(&self) {
        if let Err(error) = self.recall.save(&self.others, self.copied) {
            tracing::warn!(%error, "cannot save the log positions of the other coordinators");
        }
    }
}
