//! The core of a replica: Raft, the log and the state, without threads or clocks. The replica's
//! event loop or a simulation drives it.
//!
//! Raft's safety depends on the order of steps in [`Node::process`]:
//!
//! 1. A leader's messages may be sent immediately.
//! 2. Entries and the hard state are written and synced.
//! 3. Responses to other replicas are sent.
//! 4. Committed entries are applied.

mod checkpoint_schedule;
mod disk_rollback_check;
mod election_timing;
mod leader_eligibility;
mod leader_proposals;
mod peer_messages;

use std::collections::BTreeMap;

use raft::eraftpb::{Entry, EntryType, Message};
use raft::{RawNode, StateRole};
use steading_core::{
    Effect, FEATURE_LEVEL, Proposal, Rejection, State, UnsupportedLevel, check_level_supported,
};
use steading_model::Timestamp;
use steading_model::codec::{Decode, DecodeError, Encode, Reader};
use tokio::sync::{mpsc, oneshot};

use super::membership::Membership;
use super::read_barriers::{PendingReads, ReadWaiter};
use super::storage::raft_log::RaftStorage;
use super::storage::snapshot::Header;
use super::storage::write_ahead_log::{Position, WalError};
use super::{ProposeError, slog_bridge};

pub use checkpoint_schedule::CheckpointPolicy;
use checkpoint_schedule::CheckpointSchedule;
pub(crate) use disk_rollback_check::StartupCheck;
pub use disk_rollback_check::is_stop_notice;
use election_timing::ElectionBackoff;
pub use leader_eligibility::LeadershipBar;
use leader_eligibility::LeadershipBars;
use leader_proposals::RecentChains;
pub(crate) use peer_messages::{ChangeWaiter, StagedSnapshot};
pub use peer_messages::{ClusterView, Progress, RaftStatus};

/// Duration of one Raft tick.
pub(crate) const TICK_MS: u64 = 25;

/// Minimum election timeout. The randomized timeout is at most twice as long. The `election_timing`
/// module stretches it when elections keep failing.
pub(crate) const ELECTION_TICKS: usize = 10;

/// Interval between a leader's heartbeats.
const HEARTBEAT_TICKS: usize = 2;

/// Version of the encoding of a log entry's batch of proposals.
const BATCH_FORMAT: u64 = 1;

/// Delivers the outcome of a proposal to its caller.
pub(crate) type Waiter = oneshot::Sender<Result<Vec<Effect>, ProposeError>>;

/// A fatal error. The replica must stop, because only its on-disk data can still be trusted.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("the replica is stopping after a Raft log error (acknowledged writes are safe)")]
    Wal(#[from] WalError),
    #[error("fatal Raft error")]
    Raft(#[from] raft::Error),
    #[error(
        "Raft log entry {index} is not supported by this version: start the version that wrote \
         it, or a later one"
    )]
    Entry {
        index: u64,
        #[source]
        source: DecodeError,
    },
    #[error("the replica thread panicked")]
    Panicked,
    /// Without snapshots, the log would grow until the disk is full.
    #[error(
        "the thread that writes the state image and snapshots panicked: restart the coordinator"
    )]
    NobodyKeeps,
    #[error(
        "{what}: this coordinator's disk has lost acknowledged writes, or that cannot be ruled \
         out, so the coordinator has stopped permanently. If the cluster has a leader, rejoin \
         with an empty data directory and a new join token, then remove the old coordinator \
         from the cluster. If the cluster has no leader, see ops/runbooks/lost-quorum.md"
    )]
    Forgot { what: String },
    #[error(
        "the leader, coordinator {leader}, has a different entry {index} than the committed \
         entry: the cluster has lost acknowledged writes, and this coordinator may have the \
         only copy. It has stopped permanently and left its data directory unchanged. Keep a \
         copy of that directory, and see ops/runbooks/old-disk.md"
    )]
    Lost { leader: u64, index: u64 },
    #[error(
        "this coordinator's state diverged from the leader's at entry {index}. It has stopped \
         and left its data directory unchanged: keep a copy for a bug report. If the other \
         coordinators are running, remove this coordinator from the cluster and rejoin with an \
         empty data directory. If most of them have stopped, see ops/runbooks/lost-quorum.md"
    )]
    Diverged { index: u64 },
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    #[error("Raft requires snapshot {index}, which was not received")]
    NotReceived { index: u64 },
}

/// The results of one processing round.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The effects of accepted proposals, in order. Only a leader collects effects.
    pub(crate) effects: Vec<Effect>,
    pub(crate) answers: Vec<(Waiter, Result<Vec<Effect>, ProposeError>)>,
    pub(crate) reads: Vec<(ReadWaiter, Result<(), ProposeError>)>,
    pub(crate) changes: Vec<(ChangeWaiter, Result<(), ProposeError>)>,
    /// True if this replica has just become the leader and has applied all earlier entries.
    pub(crate) leads: bool,
    /// True if any entry was applied.
    pub(crate) applied: bool,
    /// True if the membership changed.
    pub(crate) members: bool,
    /// Raft messages to send to other replicas.
    pub(crate) messages: Vec<Message>,
    /// A channel for sending a leader's messages before its own write, so that the followers write
    /// in parallel.
    pub(crate) early: Option<mpsc::Sender<Vec<Message>>>,
    /// Every applied batch of proposals, for the simulator's checks.
    #[cfg(feature = "testkit")]
    pub(crate) batches: Vec<(u64, Timestamp, Vec<Proposal>)>,
}

impl Output {
    /// Sends messages on the `early` channel. If that is unavailable or full, they are sent with
    /// the other messages after the write.
    fn send_early(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        match &self.early {
            None => self.messages.extend(messages),
            Some(early) => {
                if let Err(error) = early.try_send(messages) {
                    self.messages.extend(error.into_inner());
                }
            }
        }
    }
}

/// One member of the Raft cluster, with its log and state.
pub(crate) struct Node {
    raw: RawNode<RaftStorage>,
    state: State,
    applied: Position,
    /// The latest entry timestamp. Timestamps in the log never decrease.
    now: Timestamp,
    /// The callers waiting for each log index, with the term in which the entry was proposed.
    waiters: BTreeMap<u64, (u64, Vec<Waiter>)>,
    reads: PendingReads,
    /// Number of ticks since startup.
    ticks: u64,
    /// For each member, the tick at which its last message arrived.
    last_heard: BTreeMap<u64, u64>,
    /// The term in which this replica is the leader and has applied all earlier entries, or 0.
    leads: u64,
    /// The caller waiting for each membership change, by log index, with the term of the proposal.
    changes: BTreeMap<u64, (u64, ChangeWaiter)>,
    /// Log index of the last membership change that this process applied.
    changed_at: u64,
    /// A received snapshot, held while Raft processes its message.
    staged: Option<StagedSnapshot>,
    bars: LeadershipBars,
    election_backoff: ElectionBackoff,
    /// The highest feature level that this binary supports.
    known_level: u32,
    /// The feature level of the binaries that computed the state's hash chain. See
    /// [`Header::hashed_by`].
    hashed_by: u32,
    /// A fatal error that was detected between rounds. The next round returns it.
    failed: Option<ReplicaError>,
    chains: RecentChains,
    checkpoints: CheckpointSchedule,
    startup_check: StartupCheck,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a node from `state`, which reflects the log up to the position in `meta`. `start` is
    /// a random number that identifies this process.
    ///
    /// A sole voter is the leader after the first [`Node::process`], unless its directory was
    /// restored from a copy.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Raft`].
    pub(crate) fn new(
        replica: u64,
        log: RaftStorage,
        state: State,
        meta: &Header,
        keeping: (CheckpointPolicy, bool),
        (memory, start): (StartupCheck, u64),
    ) -> Result<Self, ReplicaError> {
        let (cadence, image_is_current) = keeping;
        let applied = meta.at;
        let single = Membership::from(log.conf_state()).is_single(replica);
        let raw = RawNode::new(
            &peer_messages::config(replica, applied.index),
            log,
            &slog_bridge::logger(),
        )?;
        let chains = RecentChains::new(applied.index, state.chain());
        let mut node = Self {
            raw,
            now: state.now(),
            state,
            applied,
            waiters: BTreeMap::new(),
            reads: PendingReads::new(replica, start),
            ticks: 0,
            last_heard: BTreeMap::new(),
            leads: 0,
            changes: BTreeMap::new(),
            changed_at: 0,
            staged: None,
            bars: LeadershipBars::default(),
            election_backoff: ElectionBackoff::default(),
            known_level: FEATURE_LEVEL,
            hashed_by: meta.hashed_by,
            failed: None,
            chains,
            checkpoints: CheckpointSchedule::new(cadence, image_is_current),
            startup_check: memory,
        };
        // The loaded state may show a single voter although committed entries that are not applied
        // yet add members.
        let single = single && node.knows_members();
        if !node.startup_check.begin(start, single) && single {
            node.raw.campaign()?;
        }
        Ok(node)
    }

    pub(crate) const fn state(&self) -> &State {
        &self.state
    }

    /// Sets the highest feature level that this replica supports.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Level`] if this replica cannot work at the cluster's level.
    pub(crate) fn set_known_level(&mut self, known: u32) -> Result<(), ReplicaError> {
        self.known_level = known;
        self.check_known(self.state.feature_level())
    }

    /// Proposes a batch of encoded proposals as one log entry. `clock` is the leader's wall clock.
    pub(crate) fn propose(
        &mut self,
        clock: Timestamp,
        batch: Vec<(Vec<u8>, Waiter)>,
        output: &mut Output,
    ) {
        let refuse = |batch: Vec<(Vec<u8>, Waiter)>, output: &mut Output, error: ProposeError| {
            output
                .answers
                .extend(batch.into_iter().map(|(_, waiter)| (waiter, Err(error.clone()))));
        };
        // On a follower, Raft would forward the entry to the leader, and its outcome could not be
        // tracked.
        if self.raw.raft.state != StateRole::Leader {
            return refuse(batch, output, ProposeError::NotLeader);
        }
        let now = if self.bars.clock() { self.now } else { self.now.max(clock) };
        let data = encode_batch(now, batch.iter().map(|(bytes, _)| bytes.as_slice()));
        match self.raw.propose(Vec::new(), data) {
            Ok(()) => {
                self.now = now;
                let index = self.raw.raft.raft_log.last_index();
                let waiters = batch.into_iter().map(|(_, waiter)| waiter).collect();
                self.waiters.insert(index, (self.raw.raft.term, waiters));
            }
            // Too many entries are uncommitted, or a leadership transfer is in progress.
            Err(_) => refuse(batch, output, ProposeError::Busy),
        }
    }

    /// Queues read barriers that require this replica to be the leader. They share one ReadIndex
    /// request.
    pub(crate) fn read(&mut self, reads: Vec<ReadWaiter>) {
        self.reads.add(reads, true, self.ticks);
    }

    /// Queues read barriers that any leader may confirm. They share one ReadIndex request.
    pub(crate) fn read_anywhere(&mut self, reads: Vec<ReadWaiter>) {
        self.reads.add(reads, false, self.ticks);
    }

    /// Processes all of Raft's pending work.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica must then stop without responding to any caller.
    pub(crate) fn process(&mut self, output: &mut Output) -> Result<(), ReplicaError> {
        if let Some(error) = self.failed.take() {
            self.stop_permanently(&error, output);
            return Err(error);
        }
        self.fail_waiters_unless_leader(output);
        self.request_read_index(output);
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            output.send_early(ready.take_messages());
            let staged = self.staged_for(ready.snapshot())?;
            let restart = staged.as_ref().map(StagedSnapshot::restart);
            let must_sync = ready.must_sync() || staged.is_some();
            #[cfg(feature = "testkit")]
            let must_sync = must_sync
                && !steading_core::mutation::is_on(
                    steading_core::mutation::Mutation::AcknowledgeBeforeSync,
                );
            let entries = ready.take_entries();
            let hard_state = ready.hs().cloned();
            self.raw.mut_store().append(restart, entries, hard_state.as_ref(), must_sync)?;
            if let Some(staged) = staged {
                self.adopt_snapshot(staged, output);
            }
            output.messages.extend(ready.take_persisted_messages());
            for read in ready.take_read_states() {
                self.reads.record_response(&read.request_ctx, read.index);
            }
            self.apply(ready.take_committed_entries(), output)?;
            let mut light = self.raw.advance_append(ready);
            if let Some(commit) = light.commit_index() {
                self.raw.mut_store().set_commit(commit);
            }
            output.messages.extend(light.take_messages());
            self.apply(light.take_committed_entries(), output)?;
            self.raw.advance_apply_to(self.applied.index);
            self.fail_waiters_unless_leader(output);
            self.request_read_index(output);
        }
        self.complete_reads(output);
        Ok(())
    }

    fn fail_waiters_unless_leader(&mut self, output: &mut Output) {
        if self.raw.raft.state == StateRole::Leader {
            return;
        }
        self.leads = 0;
        // The next leader may or may not commit the pending entries.
        for (_, (_, waiters)) in std::mem::take(&mut self.waiters) {
            let unknown = |waiter| (waiter, Err(ProposeError::Unknown));
            output.answers.extend(waiters.into_iter().map(unknown));
        }
        for (_, (_, ended)) in std::mem::take(&mut self.changes) {
            output.changes.push((ended, Err(ProposeError::Unknown)));
        }
    }

    fn apply(&mut self, entries: Vec<Entry>, output: &mut Output) -> Result<(), ReplicaError> {
        for entry in entries {
            let (index, term) = (entry.index, entry.term);
            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {
                    self.change_ended(index, term, false, output);
                    let leader = self.raw.raft.state == StateRole::Leader;
                    // A leader's first entry is empty. Once it is applied, so are all earlier
                    // entries.
                    if leader && term == self.raw.raft.term && term != self.leads {
                        self.leads = term;
                        output.leads = true;
                    }
                }
                EntryType::EntryNormal => self.apply_batch(&entry, output)?,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.change_committed(&entry, output)?;
                }
            }
            self.applied = Position { index, term };
            self.chains.note(index, self.state.chain());
            self.checkpoints.entries += 1;
            output.applied = true;
        }
        Ok(())
    }

    fn apply_batch(&mut self, entry: &Entry, output: &mut Output) -> Result<(), ReplicaError> {
        let undecodable = |source| ReplicaError::Entry { index: entry.index, source };
        let (now, proposals) = decode_batch(&entry.data, self.known_level).map_err(undecodable)?;
        self.now = self.now.max(now);
        #[cfg(feature = "testkit")]
        output.batches.push((entry.index, now, proposals.clone()));
        let waiting = self.waiters.remove(&entry.index);
        let mut outcomes: Vec<Result<Vec<Effect>, Rejection>> = Vec::new();
        for proposal in proposals {
            self.compare(&proposal)?;
            // Stop the replica if the cluster is moving to a feature level that this binary does
            // not support. Skip the check if the state machine will reject the new level anyway,
            // because it is no increase or some replica has been downgraded since the proposal.
            if let Proposal::SetFeatureLevel { level } = proposal
                && level > self.state.feature_level()
                && self.state.supported_feature_level().is_none_or(|known| known >= level)
            {
                self.check_known(level)?;
            }
            let outcome = self.with_chain_tracking(|state| state.apply(now, proposal));
            // A new leader derives the effects of earlier entries from the state.
            if self.leads != 0
                && let Ok(effects) = &outcome
            {
                output.effects.extend(effects.iter().cloned());
            }
            outcomes.push(outcome);
        }
        let Some((term, waiters)) = waiting else { return Ok(()) };
        if term == entry.term {
            let outcomes = outcomes.into_iter().map(|it| it.map_err(ProposeError::Rejected));
            output.answers.extend(waiters.into_iter().zip(outcomes));
        } else {
            // Another leader's entry took this index, so the proposed entry will never be
            // committed.
            let gone = |waiter| (waiter, Err(ProposeError::NotLeader));
            output.answers.extend(waiters.into_iter().map(gone));
        }
        Ok(())
    }

    /// Runs `apply` on the state, and records which feature level computed the resulting hash
    /// chain. Replicas compare this hash of all applied proposals to detect divergence.
    fn with_chain_tracking<T>(&mut self, apply: impl FnOnce(&mut State) -> T) -> T {
        let (is_empty, from) = (self.state.chain() == [0; 32], self.state.chain_from());
        let applied = apply(&mut self.state);
        if is_empty || self.state.chain_from() != from {
            self.hashed_by = self.known_level;
        } else if self.hashed_by != self.known_level {
            self.hashed_by = 0;
        }
        applied
    }

    /// Fails if this binary does not support `level`, because the replica could not interpret later
    /// entries.
    fn check_known(&self, level: u32) -> Result<(), ReplicaError> {
        Ok(check_level_supported(level, self.known_level)?)
    }

    fn request_read_index(&mut self, output: &mut Output) {
        let refused = |reader| (reader, Err(ProposeError::NotLeader));
        let somebody_answers = if self.raw.raft.state == StateRole::Leader {
            // Raft silently drops ReadIndex requests until the leader has committed an entry in its
            // term.
            self.raw.raft.commit_to_current_term()
        } else {
            output.reads.extend(self.reads.take_leader_only().into_iter().map(refused));
            self.raw.raft.leader_id != raft::INVALID_ID
        };
        if somebody_answers && let Some(context) = self.reads.next_request(self.ticks) {
            #[cfg(feature = "testkit")]
            if self.raw.raft.state == StateRole::Leader
                && steading_core::mutation::is_on(
                    steading_core::mutation::Mutation::StaleLeaderRenews,
                )
            {
                return self.reads.record_response(&context, self.applied.index);
            }
            self.raw.read_index(context);
        }
    }

    fn complete_reads(&mut self, output: &mut Output) {
        output
            .reads
            .extend(self.reads.take_completed(self.applied.index).map(|reader| (reader, Ok(()))));
        let late = self.reads.take_timed_out(self.ticks).into_iter();
        output.reads.extend(late.map(|reader| (reader, Err(ProposeError::NotLeader))));
    }
}

/// Encodes a timestamp and a batch of proposals as the data of a log entry.
pub(super) fn encode_batch<'a>(
    now: Timestamp,
    proposals: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) -> Vec<u8> {
    let mut data = Vec::with_capacity(16 + proposals.clone().map(<[u8]>::len).sum::<usize>());
    BATCH_FORMAT.encode(&mut data);
    now.encode(&mut data);
    (proposals.len() as u64).encode(&mut data);
    proposals.for_each(|proposal| data.extend_from_slice(proposal));
    data
}

/// Decodes the data of a log entry. A proposal above the feature level `known` is an error.
pub(super) fn decode_batch(
    data: &[u8],
    known: u32,
) -> Result<(Timestamp, Vec<Proposal>), DecodeError> {
    let mut reader = Reader::new(data);
    if u64::decode(&mut reader)? != BATCH_FORMAT {
        return Err(DecodeError::Invalid("log entry format"));
    }
    let now = Timestamp::decode(&mut reader)?;
    let proposals: Vec<Proposal> = Vec::decode(&mut reader)?;
    if proposals.iter().any(|proposal| proposal.feature_level() > known) {
        return Err(DecodeError::Invalid("proposal feature level"));
    }
    if reader.is_empty() { Ok((now, proposals)) } else { Err(DecodeError::Trailing(1)) }
}
