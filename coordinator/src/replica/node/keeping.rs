//! Decides when the checkpointer writes a checkpoint or snapshot, and handles the results.

use std::path::PathBuf;

use steading_core::State;

use super::super::image::BATCH_ROWS_MAX;
use super::super::keeper::{Job, Kept, Writes};
use super::super::membership::Membership;
use super::super::snapshot::Header;
use super::super::wal::Position;
use super::{Node, ReplicaError};

/// Thresholds for writing checkpoints and snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Cadence {
    /// A checkpoint is due after this many entries.
    pub checkpoint_entries: u64,
    /// A checkpoint is due this long after the first unsaved change.
    pub checkpoint_ms: u64,
    /// A snapshot is due after this many bytes of log.
    pub snapshot_bytes: u64,
}

/// The state of checkpoint and snapshot scheduling.
#[derive(Debug)]
pub(super) struct Keeping {
    cadence: Cadence,
    keeps_image: bool,
    /// True while the checkpointer is running a job.
    busy: bool,
    /// Number of entries applied since the last checkpoint. `since_ms` is the time of the first of
    /// them.
    pub(super) entries: u64,
    since_ms: Option<u64>,
    /// True if the next checkpoint must write the whole state. Without an image, true until a
    /// snapshot has replaced the first checkpoint.
    whole: bool,
    /// True if a received snapshot replaced the state during the current job, which makes the job's
    /// result obsolete.
    replaced: bool,
    /// Log segments waiting to be deleted.
    remove: Vec<PathBuf>,
    /// The position of a received snapshot that is waiting to be activated.
    adopt: Option<Position>,
    /// The log size at which the next snapshot is due. A failed snapshot raises it.
    snapshot_at_bytes: u64,
    /// The earliest time for the next snapshot, even if a follower needs one.
    snapshot_at_ms: u64,
    /// True if the last snapshot failed and its backoff has not been scheduled yet.
    failed: bool,
}

/// Row writes after which a checkpoint is due. Unsaved writes wait in memory, and one entry can write
/// thousands of rows. At this number, a checkpoint usually fits into one atomic batch.
const CHECKPOINT_WRITES: usize = BATCH_ROWS_MAX / 2;

/// Backoff after a failed snapshot, since each attempt writes the whole state.
const FAILED_MS: u64 = 5_000;

impl Node {
    /// See [`crate::replica::Options::keeps_image`].
    pub(crate) const fn set_keeps_image(&mut self, keeps_image: bool) {
        self.keeping.keeps_image = keeps_image;
    }

    /// Whether the log should be sealed when the replica is next idle.
    pub(crate) fn wants_seal(&self) -> bool {
        self.raw.store().wants_seal()
    }

    /// Seals the log.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Wal`]. The replica must then stop.
    pub(crate) fn seal(&mut self) -> Result<(), ReplicaError> {
        Ok(self.raw.mut_store().seal()?)
    }

    /// Returns the checkpointer's next job, unless a job is already running. `clock_ms` may come
    /// from any monotonic clock.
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
            // Always take the pending writes, so that they do not accumulate in memory.
            let changes = self.state.take_writes();
            let (state, remembered) = (|| Box::new(self.state.clone()), self.memory.remembered());
            match (keeping.keeps_image, keeping.whole) {
                (true, true) => Job::Checkpoint { meta, writes: Writes::All(state()), remembered },
                (true, false) => {
                    Job::Checkpoint { meta, writes: Writes::Changes(changes), remembered }
                }
                (false, true) if may_try => Job::Snapshot { header: meta, state: state() },
                // Without an image, a snapshot per checkpoint would cost a long run more time than
                // it saves at the next start.
                (false, _) => return None,
            }
        } else {
            return None;
        };
        self.keeping.busy = true;
        Some(job)
    }

    /// Returns the milliseconds until a time-based checkpoint becomes due, if one is pending.
    pub(crate) fn due_in_ms(&self, clock_ms: u64) -> Option<u64> {
        let due = self.keeping.since_ms? + self.keeping.cadence.checkpoint_ms;
        (!self.keeping.busy).then(|| due.saturating_sub(clock_ms))
    }

    /// Saves the records about peers directly. The checkpointer must not be writing them at the
    /// same time.
    pub(crate) fn remember(&self) {
        if let Some(remembered) = self.memory.remembered() {
            remembered.keep();
        }
    }

    /// Handles the result of the checkpointer's job.
    pub(crate) fn kept(&mut self, kept: Kept) {
        let replaced = std::mem::take(&mut self.keeping.replaced);
        self.keeping.busy = false;
        match kept {
            Kept::Checkpoint { done } => self.keeping.whole = !done || replaced,
            // This snapshot is older than the received snapshot at which the log now starts.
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

    /// Records that a snapshot from another replica has replaced the state.
    pub(super) const fn replaced(&mut self, at: Position) {
        self.whole = true;
        self.replaced = self.busy;
        self.entries += 1;
        self.adopt = Some(at);
        self.snapshot_at_bytes = self.cadence.snapshot_bytes;
    }

    /// Makes a checkpoint due immediately.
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
