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
//! with a machine snapshot, is not detected this way. See `node/returning.rs`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use steading_base::if_there;

use super::vfs::{Vfs, read_all};

const FILE: &str = "recall.json";

const VERDICT: &str = "verdict.txt";

/// What is known for certain of another member, by its id.
pub(crate) type Others = BTreeMap<u64, Known>;

/// Of one member. It was durable there before it was said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// The latest term in which it spoke.
    pub(crate) term: u64,
    /// The last committed entry that it acknowledged.
    pub(crate) index: u64,
    /// It stopped for good, as it said: nothing that comes from it counts.
    pub(crate) condemned: bool,
}

/// The file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Row {
    /// Which file this is, as the file system has it. None where it does not say.
    born: Option<(u64, u64)>,
    /// The directory was put back, and nobody has said yet that nothing is missing.
    copied: bool,
    others: Others,
}

/// The two files, in the replica's directory.
#[derive(Clone, Debug)]
pub(crate) struct Recall {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
}

impl Recall {
    pub(crate) const fn new(vfs: Arc<dyn Vfs>, dir: PathBuf) -> Self {
        Self { vfs, dir }
    }

    /// What was known of the others, and whether the directory was put back from a copy.
    pub(crate) fn load(&self) -> (Others, bool) {
        let path = self.dir.join(FILE);
        let bytes = match self.vfs.open(&path).and_then(|file| read_all(&*file)) {
            Ok(bytes) => bytes,
            // A new directory, or one of a version that knew of no such file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Default::default(),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "cannot read this file, assuming that the data directory was restored from \
                     a copy"
                );
                return (Others::new(), true);
            }
        };
        let Ok(row) = serde_json::from_slice::<Row>(&bytes) else {
            tracing::warn!(
                path = %path.display(),
                "this file is corrupt, assuming that the data directory was restored from a copy"
            );
            return (Others::new(), true);
        };
        let moved = row.born.is_some() && row.born != self.vfs.born(&path);
        (row.others, row.copied || moved)
    }

    /// Writes the file anew, so that what is put back later is older than it.
    ///
    /// # Errors
    ///
    /// The disk's. What was written before stays.
    pub(crate) fn keep(&self, others: &Others, copied: bool) -> io::Result<()> {
        let tmp = self.dir.join("recall.tmp");
        let mut file = self.vfs.create(&tmp)?;
        let row = Row { born: self.vfs.born(&tmp), copied, others: others.clone() };
        file.write_at(0, &serde_json::to_vec(&row)?)?;
        file.sync_all()?;
        self.vfs.rename(&tmp, &self.dir.join(FILE))?;
        self.vfs.sync_dir(&self.dir)
    }

    /// Why this replica must never go on, if that was found before.
    ///
    /// # Errors
    ///
    /// The disk's.
    pub(crate) fn verdict(&self) -> io::Result<Option<String>> {
        let Some(file) = if_there(self.vfs.open(&self.verdict_path()))? else { return Ok(None) };
        Ok(Some(String::from_utf8_lossy(&read_all(&*file)?).into_owned()))
    }

    /// Makes it so that this replica never goes on.
    ///
    /// # Errors
    ///
    /// The disk's.
    pub(crate) fn condemn(&self, why: &str) -> io::Result<()> {
        let mut file = self.vfs.create(&self.verdict_path())?;
        file.write_at(0, why.as_bytes())?;
        file.sync_all()?;
        self.vfs.sync_dir(&self.dir)
    }

    pub(crate) fn verdict_path(&self) -> PathBuf {
        Path::join(&self.dir, VERDICT)
    }
}

/// What a replica remembers now, for who writes it down.
#[derive(Clone, Debug)]
pub(crate) struct Remembered {
    pub(crate) recall: Recall,
    pub(crate) others: Others,
    pub(crate) copied: bool,
}

impl Remembered {
    /// Writes it down. What is older than it says less, and nothing wrong.
    pub(crate) fn keep(&self) {
        if let Err(error) = self.recall.keep(&self.others, self.copied) {
            tracing::warn!(%error, "cannot save the log positions of the other coordinators");
        }
    }
}
