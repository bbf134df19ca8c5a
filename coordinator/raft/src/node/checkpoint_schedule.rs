//! Decides when the background storage thread (the checkpointer) writes a checkpoint or a snapshot,
//! and handles the results.
//!
//! A checkpoint writes recent changes into the state image, an on-disk database that shortens
//! startup. A snapshot is a file with the whole state, which lets the log be truncated.

use std::path::PathBuf;

use steading_core::State;

use super::{Node, ReplicaError};
use crate::membership::Membership;
use crate::storage::checkpointer::{Job, JobOutcome, Writes};
use crate::storage::snapshot::Header;
use crate::storage::state_image::BATCH_ROWS_MAX;
use crate::storage::write_ahead_log::Position;

/// Thresholds for writing checkpoints and snapshots.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// A checkpoint is due after this many entries.
    pub checkpoint_entries: u64,
    /// A checkpoint is due this long after the first unsaved change.
    pub checkpoint_ms: u64,
    /// A snapshot is due after this many bytes of log.
    pub snapshot_bytes: u64,
}

/// The state of checkpoint and snapshot scheduling.
#[derive(Debug)]
pub(super) struct CheckpointSchedule {
    cadence: CheckpointPolicy,
    keeps_image: bool,
    /// True while the checkpointer is running a job.
    busy: bool,
    /// Number of entries applied since the last checkpoint. `since_ms` is the time of the first of
    /// them.
    pub(super) entries: u64,
    since_ms: Option<u64>,
    /// True if the next checkpoint must write the whole state. If the replica keeps no state image,
    /// true until it has written the one snapshot that takes the place of checkpoints.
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
const SNAPSHOT_RETRY_MS: u64 = 5_000;

impl Node {
    /// See [`crate::Options::keeps_image`].
    pub(crate) const fn set_keeps_image(&mut self, keeps_image: bool) {
        self.checkpoints.keeps_image = keeps_image;
    }

    /// Whether the log needs a seal when the replica is next idle. A seal is an extra frame that
    /// proves that the last write was synced.
    pub(crate) fn wants_seal(&self) -> bool {
        self.raw.store().wants_seal()
    }

    /// Seals the log by appending a frame that proves that the last write was synced.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Wal`]. The replica must then stop.
    pub(crate) fn seal(&mut self) -> Result<(), ReplicaError> {
        Ok(self.raw.mut_store().seal()?)
    }

    /// Returns the checkpointer's next job, unless a job is already running. `clock_ms` may come
    /// from any monotonic clock.
    pub(crate) fn next_storage_job(&mut self, clock_ms: u64) -> Option<Job> {
        let keeping = &mut self.checkpoints;
        if keeping.busy {
            return None;
        }
        if std::mem::take(&mut keeping.failed) {
            keeping.snapshot_at_ms = clock_ms + SNAPSHOT_RETRY_MS;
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
        } else if may_try
            && (self.raw.store().take_snapshot_wanted() || log >= keeping.snapshot_at_bytes)
        {
            Job::Snapshot { header: header(), state: Box::new(self.state.clone()) }
        } else if keeping.checkpoint_is_due(clock_ms, &self.state) {
            let meta = header();
            (keeping.entries, keeping.since_ms) = (0, None);
            // Always take the pending writes, so that they do not accumulate in memory.
            let changes = self.state.take_writes();
            let (state, remembered) =
                (|| Box::new(self.state.clone()), self.startup_check.records_to_save());
            match (keeping.keeps_image, keeping.whole) {
                (true, true) => Job::Checkpoint { meta, writes: Writes::All(state()), remembered },
                (true, false) => {
                    Job::Checkpoint { meta, writes: Writes::Changes(changes), remembered }
                }
                (false, true) if may_try => Job::Snapshot { header: meta, state: state() },
                // Without a state image, write nothing after the first snapshot. In a long-lived
                // process, a snapshot at every checkpoint would cost more time than it saves at the
                // next start.
                (false, _) => return None,
            }
        } else {
            return None;
        };
        self.checkpoints.busy = true;
        Some(job)
    }

    /// Returns the milliseconds until a time-based checkpoint becomes due, if one is pending.
    pub(crate) fn due_in_ms(&self, clock_ms: u64) -> Option<u64> {
        let due = self.checkpoints.since_ms? + self.checkpoints.cadence.checkpoint_ms;
        (!self.checkpoints.busy).then(|| due.saturating_sub(clock_ms))
    }

    /// Saves the last known term and log index of each peer, without going through the
    /// checkpointer. The checkpointer must not be saving them at the same time.
    pub(crate) fn save_peer_records(&self) {
        if let Some(remembered) = self.startup_check.records_to_save() {
            remembered.save();
        }
    }

    /// Handles the result of the checkpointer's job.
    pub(crate) fn finish_storage_job(&mut self, kept: JobOutcome) {
        let replaced = std::mem::take(&mut self.checkpoints.replaced);
        self.checkpoints.busy = false;
        match kept {
            JobOutcome::Checkpoint { done } => self.checkpoints.whole = !done || replaced,
            // This snapshot is older than the received snapshot at which the log now starts.
            JobOutcome::Snapshot { .. } if replaced => (),
            JobOutcome::Snapshot { made, covered } => {
                let cadence = self.checkpoints.cadence.snapshot_bytes;
                let alone = self.is_alone();
                let log = self.raw.mut_store();
                if let Some(header) = made {
                    log.compact(header.at, (&header.membership).into(), alone);
                    self.checkpoints.snapshot_at_bytes = cadence;
                    self.checkpoints.whole &= self.checkpoints.keeps_image;
                } else {
                    self.checkpoints.snapshot_at_bytes = log.bytes() + cadence;
                    self.checkpoints.failed = true;
                }
                if let Some(covered) = covered {
                    self.checkpoints.remove = self.raw.mut_store().cut(covered.index);
                }
            }
            JobOutcome::Removed => (),
        }
    }
}

impl CheckpointSchedule {
    pub(super) const fn new(cadence: CheckpointPolicy, image_is_current: bool) -> Self {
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
    pub(super) fn request_checkpoint(&mut self) {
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
