//! When the image and the snapshots are brought up to date: the node's half of the keeper.

use std::path::PathBuf;

use steading_core::State;

use super::super::image::BATCH_ROWS_MAX;
use super::super::keeper::{Job, Kept, Writes};
use super::super::membership::Membership;
use super::super::snapshot::Header;
use super::super::wal::Position;
use super::{Node, ReplicaError};

/// When the image and the snapshots are brought up to date.
#[derive(Clone, Copy, Debug)]
pub struct Cadence {
    /// Entries after which the image is due.
    pub checkpoint_entries: u64,
    /// Milliseconds after which the image is due if anything changed.
    pub checkpoint_ms: u64,
    /// Bytes of log after which a snapshot is due.
    pub snapshot_bytes: u64,
}

/// Where the image and the snapshots stand.
#[derive(Debug)]
pub(super) struct Keeping {
    cadence: Cadence,
    keeps_image: bool,
    /// A job is under way.
    busy: bool,
    /// Entries applied since the image was written, and when the first of them was.
    pub(super) entries: u64,
    since_ms: Option<u64>,
    /// The image must be written as a whole. Without one: no snapshot has stood in for it yet.
    whole: bool,
    /// The state was replaced while a job was under way, which is of no use then.
    replaced: bool,
    /// Segments to remove.
    remove: Vec<PathBuf>,
    /// The snapshot that the log begins with since it was received.
    adopt: Option<Position>,
    /// Not before this, after a snapshot that failed: bytes of log.
    snapshot_at_bytes: u64,
    /// Nor before this, however much it is wanted.
    snapshot_at_ms: u64,
    /// The last one failed a moment ago.
    failed: bool,
}

/// Row writes after which a checkpoint is due. Unsaved writes wait in memory, and one entry can write
/// thousands of rows. At this number, a checkpoint usually fits into one atomic batch.
const CHECKPOINT_WRITES: usize = BATCH_ROWS_MAX / 2;

/// How long a snapshot that failed is not tried again, milliseconds: each is all of the state.
const FAILED_MS: u64 = 5_000;

impl Node {
    /// See [`crate::replica::Options::keeps_image`].
    pub(crate) const fn set_keeps_image(&mut self, keeps_image: bool) {
        self.keeping.keeps_image = keeps_image;
    }

    /// Whether the log wants to be sealed once there is nothing else to do.
    pub(crate) fn wants_seal(&self) -> bool {
        self.raw.store().wants_seal()
    }

    /// Seals the log.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Wal`]: the replica must stop.
    pub(crate) fn seal(&mut self) -> Result<(), ReplicaError> {
        Ok(self.raw.mut_store().seal()?)
    }

    /// What the keeper should do next, one thing at a time. `clock_ms` is any clock that
    /// does not go back.
    pub(crate) fn due(&mut self, clock_ms: u64) -> Option<Job> {
        let keeping = &mut self.keeping;
        if keeping.busy {
            return None;
        }
        if std::mem::take(&mut keeping.failed) {
            keeping.snapshot_at_ms = clock_ms + FAILED_MS;
        }
        let may_try = clock_ms >= keeping.snapshot_at_ms;
        let log = self.raw.raft.raft_log.store.bytes();
        let header = || Header {
            at: self.applied,
            membership: Membership::from(self.raw.raft.raft_log.store.conf_state()),
            chain: self.state.chain(),
            hashed_by: self.hashed_by,
        };
        let job = if let Some(at) = keeping.adopt.take() {
            Job::Adopt(at)
        } else if !keeping.remove.is_empty() {
            Job::Remove(std::mem::take(&mut keeping.remove))
        } else if may_try && (self.raw.store().take_wanted() || log >= keeping.snapshot_at_bytes) {
            Job::Snapshot { header: header(), state: Box::new(self.state.clone()) }
        } else if keeping.checkpoint_is_due(clock_ms, &self.state) {
            let meta = header();
            (keeping.entries, keeping.since_ms) = (0, None);
            // Taken in any case, so that they do not pile up.
            let changes = self.state.take_writes();
            let (state, remembered) = (|| Box::new(self.state.clone()), self.memory.remembered());
            match (keeping.keeps_image, keeping.whole) {
                (true, true) => Job::Checkpoint { meta, writes: Writes::All(state()), remembered },
                (true, false) => {
                    Job::Checkpoint { meta, writes: Writes::Changes(changes), remembered }
                }
                (false, true) if may_try => Job::Snapshot { header: meta, state: state() },
                // All of the state each time would cost a long run more than it saves the next start.
                (false, _) => return None,
            }
        } else {
            return None;
        };
        self.keeping.busy = true;
        Some(job)
    }

    /// Milliseconds until [`Node::due`] may have something, if time alone brings it.
    pub(crate) fn due_in_ms(&self, clock_ms: u64) -> Option<u64> {
        let due = self.keeping.since_ms? + self.keeping.cadence.checkpoint_ms;
        (!self.keeping.busy).then(|| due.saturating_sub(clock_ms))
    }

    /// Writes down what is remembered of the others, while the keeper does not.
    pub(crate) fn remember(&self) {
        if let Some(remembered) = self.memory.remembered() {
            remembered.keep();
        }
    }

    /// Hears how the keeper's job ended.
    pub(crate) fn kept(&mut self, kept: Kept) {
        let replaced = std::mem::take(&mut self.keeping.replaced);
        self.keeping.busy = false;
        match kept {
            Kept::Checkpoint { done } => self.keeping.whole = !done || replaced,
            // It is of an earlier state than the one that the log begins with now.
            Kept::Snapshot { .. } if replaced => (),
            Kept::Snapshot { made, covered } => {
                let cadence = self.keeping.cadence.snapshot_bytes;
                let alone = self.is_alone();
                let log = self.raw.mut_store();
                if let Some(header) = made {
                    log.compact(header.at, (&header.membership).into(), alone);
                    self.keeping.snapshot_at_bytes = cadence;
                    self.keeping.whole &= self.keeping.keeps_image;
                } else {
                    self.keeping.snapshot_at_bytes = log.bytes() + cadence;
                    self.keeping.failed = true;
                }
                if let Some(covered) = covered {
                    self.keeping.remove = self.raw.mut_store().cut(covered.index);
                }
            }
            Kept::Removed => (),
        }
    }
}

impl Keeping {
    pub(super) const fn new(cadence: Cadence, image_is_current: bool) -> Self {
        Self {
            cadence,
            keeps_image: true,
            busy: false,
            entries: 0,
            since_ms: None,
            whole: !image_is_current,
            replaced: false,
            remove: Vec::new(),
            adopt: None,
            snapshot_at_bytes: cadence.snapshot_bytes,
            snapshot_at_ms: 0,
            failed: false,
        }
    }

    /// The state is now that of a snapshot from another replica.
    pub(super) const fn replaced(&mut self, at: Position) {
        self.whole = true;
        self.replaced = self.busy;
        self.entries += 1;
        self.adopt = Some(at);
        self.snapshot_at_bytes = self.cadence.snapshot_bytes;
    }

    /// Something is to be on the disk soon.
    pub(super) fn hurry(&mut self) {
        self.entries = self.entries.max(self.cadence.checkpoint_entries).max(1);
    }

    fn checkpoint_is_due(&mut self, clock_ms: u64, state: &State) -> bool {
        if self.entries == 0 {
            return false;
        }
        let since = *self.since_ms.get_or_insert(clock_ms);
        self.entries >= self.cadence.checkpoint_entries
            || clock_ms.saturating_sub(since) >= self.cadence.checkpoint_ms
            || self.keeps_image && state.unsaved_writes() >= CHECKPOINT_WRITES
    }
}
