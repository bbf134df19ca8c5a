//! The node's interaction with other replicas: incoming Raft messages, status reports, leadership
//! transfer, membership changes and snapshot installation.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message,
    MessageType, Snapshot,
};
use raft::{Changer, Config, GetEntriesContext, ReadOnlyOption, SnapshotStatus, StateRole};
use steading_core::State;
use steading_model::codec::DecodeError;
use tokio::sync::oneshot;

use super::disk_rollback_check::{STARTUP_QUERY, STARTUP_RESPONSE};
use super::{
    ELECTION_TICKS, HEARTBEAT_TICKS, LeadershipBar, Node, Output, RecentChains, ReplicaError,
};
use crate::ProposeError;
use crate::membership::Membership;
use crate::storage::snapshot::Header;
use crate::storage::write_ahead_log::Position;

/// Delivers the outcome of a membership change to its caller.
pub(crate) type ChangeWaiter = oneshot::Sender<Result<(), ProposeError>>;

/// A replica's current view of leadership, with diagnostics for when no leader exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub term: u64,
    /// The current leader, which may be this replica.
    pub leader: Option<u64>,
    /// True if this replica is the leader and has applied everything committed before its term. It
    /// may have been deposed without noticing; only a read barrier rules that out.
    pub leads: bool,
    /// A voter whose directory was restored from a copy. It does not vote until other replicas
    /// confirm its log.
    pub restored_voter: Option<u64>,
    /// True if this replica's directory is a copy that has not been confirmed as complete. This is
    /// known at startup, before the membership is.
    pub is_copy: bool,
    /// One of the other voters that have stopped permanently.
    pub stopped: Option<u64>,
    /// The number of other voters that have stopped permanently.
    pub stopped_count: usize,
    /// True if elections keep failing although other replicas are reachable.
    pub elections_failing: bool,
}

/// The leader's view of a member's replication progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The index up to which the member has durably stored the leader's log.
    pub matched: u64,
    /// True if the member sent a message within the last election timeout.
    pub active: bool,
    /// True if the member reported that it has stopped permanently.
    pub stopped_permanently: bool,
}

/// The state of the cluster as seen by one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    pub standing: RaftStatus,
    pub term: u64,
    pub commit: u64,
    pub applied: u64,
    pub membership: Membership,
    /// True on a leader while the previous voters may still be needed. A member applies a
    /// membership change only after learning that it is committed, so the change is complete once a
    /// majority has learned that.
    pub is_changing: bool,
    /// The progress of every member, including the leader. Empty on a follower.
    pub progress: BTreeMap<u64, Progress>,
}

/// A received snapshot that has been verified and stored under a provisional (staged) name until
/// Raft accepts it.
#[derive(Debug)]
pub(crate) struct StagedSnapshot {
    pub(crate) header: Header,
    pub(crate) state: State,
}

impl StagedSnapshot {
    /// Returns the position and membership at which the log restarts.
    pub(super) fn restart(&self) -> (Position, ConfState) {
        (self.header.at, (&self.header.membership).into())
    }
}

#[cfg(feature = "testkit")]
impl Node {
    pub(crate) const fn is_back(&self) -> bool {
        !self.startup_check.is_pending()
    }

    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    pub(crate) fn raw(&mut self) -> &mut raft::RawNode<crate::storage::raft_log::RaftStorage> {
        &mut self.raw
    }
}

impl Node {
    /// Whether this replica is the cluster's only member.
    pub(crate) fn is_alone(&self) -> bool {
        self.membership().is_alone(self.raw.raft.id)
    }

    /// Whether the node needs no ticks, because it is the leader and the only member. The last
    /// member of a shrunken cluster still needs ticks until it has elected itself.
    pub(crate) fn needs_no_ticks(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.is_alone()
    }

    pub(crate) fn membership(&self) -> Membership {
        Membership::from(self.raw.store().conf_state())
    }

    /// Whether every committed membership change has been applied.
    pub(super) fn knows_members(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let context = GetEntriesContext::empty(false);
        let rest = log.slice(log.applied + 1, log.committed + 1, None, context);
        let is_normal = |entry: &Entry| entry.get_entry_type() == EntryType::EntryNormal;
        rest.is_ok_and(|rest| rest.iter().all(is_normal))
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader && self.leads == raft.term;
        let votes = |id: &u64| raft.prs().conf().voters().contains(*id);
        RaftStatus {
            term: raft.term,
            leader: (raft.leader_id != raft::INVALID_ID).then_some(raft.leader_id),
            leads,
            restored_voter: self.startup_check.restored_replica(raft.id).filter(votes),
            is_copy: self.startup_check.restored_replica(raft.id) == Some(raft.id),
            stopped: self.startup_check.stopped().find(votes),
            stopped_count: self.startup_check.stopped().filter(votes).count(),
            elections_failing: self.election_backoff.stretch() > 1,
        }
    }

    pub(crate) fn status(&self) -> ClusterView {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let progress = raft.prs().iter().filter(|_| leads).map(|(id, progress)| {
            let active = *id == raft.id || self.is_recently_active(*id);
            (
                *id,
                Progress {
                    matched: progress.matched,
                    active,
                    stopped_permanently: self.startup_check.has_stopped_permanently(*id),
                },
            )
        });
        let membership = self.membership();
        let have_heard = raft.prs().iter().filter(|(_, it)| it.committed_index >= self.changed_at);
        let holds = raft.prs().has_quorum(&have_heard.map(|(id, _)| *id).collect());
        ClusterView {
            standing: self.raft_status(),
            term: raft.term,
            commit: raft.raft_log.committed,
            applied: self.applied.index,
            is_changing: membership.is_joint() || leads && !holds,
            membership,
            progress: progress.collect(),
        }
    }

    /// Handles a message from another replica. Invalid messages are dropped, because Raft resends
    /// anything that matters.
    pub(crate) fn step(&mut self, message: Message) {
        let raft = &self.raw.raft;
        if message.to != raft.id {
            return;
        }
        match message.get_msg_type() {
            // Snapshots are accepted only through `install`, together with their data.
            MessageType::MsgSnapshot => return,
            // Requests are forwarded to the leader over gRPC, so these messages are never expected
            // from a peer.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => return,
            MessageType::MsgTimeoutNow if self.bars.any() || self.startup_check.is_pending() => {
                return;
            }
            STARTUP_QUERY => return self.handle_query(message),
            STARTUP_RESPONSE => return self.handle_response(&message),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.startup_check.refuses(&message) =>
            {
                return;
            }
            MessageType::MsgRequestPreVote if self.outranks_candidate(&message) => return,
            MessageType::MsgHeartbeat if message.term >= raft.term => {
                let (leader, commit) = (message.from, message.commit);
                let last = raft.raft_log.last_index();
                // Raft would panic on a commit index beyond its log.
                if commit > last {
                    let what = format!(
                        "the leader, coordinator {leader}, reports that this coordinator had \
                         entry {commit}, but the local log ends at entry {last}"
                    );
                    self.failed = Some(ReplicaError::Forgot { what });
                    return;
                }
            }
            // Raft would acknowledge entries up to its commit index without comparing them.
            MessageType::MsgAppend if message.term >= raft.term => {
                if let Some(index) = self.conflict(&message) {
                    self.failed = Some(ReplicaError::Lost { leader: message.from, index });
                    return;
                }
            }
            _ => (),
        }
        self.deliver(message);
    }

    /// Passes a snapshot message to Raft, together with the already received snapshot.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica must then stop.
    pub(crate) fn install(
        &mut self,
        staged: StagedSnapshot,
        message: Message,
        output: &mut Output,
    ) -> Result<(), ReplicaError> {
        let wanted = message.get_snapshot().get_metadata();
        let fits = message.to == self.raw.raft.id
            && message.get_msg_type() == MessageType::MsgSnapshot
            && (wanted.index, wanted.term) == (staged.header.at.index, staged.header.at.term)
            && Membership::from(wanted.get_conf_state()) == staged.header.membership;
        if !fits {
            tracing::warn!(
                from = message.from,
                "a received snapshot does not match its Raft message"
            );
            return Ok(());
        }
        // Process each snapshot in its own round, so that two concurrent snapshots cannot be
        // confused.
        self.process(output)?;
        self.staged = Some(staged);
        self.deliver(message);
        self.process(output)?;
        self.staged = None;
        Ok(())
    }

    fn deliver(&mut self, message: Message) {
        let (from, kind) = (message.from, message.get_msg_type());
        if self.should_ignore(from) {
            return;
        }
        if self.raw.raft.prs().get(from).is_some() {
            self.last_heard.insert(from, self.ticks);
            self.startup_check.record_term(&message);
        }
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(from, ?kind, %error, "dropped a Raft message");
        }
    }

    /// Reports to Raft that a member is unreachable.
    pub(crate) fn unreachable(&mut self, member: u64) {
        self.raw.report_unreachable(member);
    }

    /// Reports to Raft whether a snapshot reached a member.
    pub(crate) fn snapshot_sent(&mut self, member: u64, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(member, status);
    }

    /// Discards the snapshot at `index` because it is corrupt.
    pub(crate) fn snapshot_corrupt(&mut self, index: u64) {
        self.raw.mut_store().forget_snapshot(index);
    }

    /// Starts a leadership transfer to `to`, or else to the most up-to-date voter. Returns false if
    /// this replica is not the leader or no target exists.
    pub(crate) fn transfer(&mut self, to: Option<u64>) -> bool {
        if self.raw.raft.state != StateRole::Leader {
            return false;
        }
        // Keep the target of a transfer in progress, because a new target would restart the
        // transfer.
        let to =
            to.or(self.raw.raft.lead_transferee).or_else(|| self.successors().first().copied());
        if let Some(to) = to {
            self.raw.transfer_leader(to);
        }
        to.is_some()
    }

    /// Returns the other recently active voters, with the longest log first. Empty on a follower.
    fn successors(&self) -> Vec<u64> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let membership = self.membership();
        let others = raft.prs().iter().filter(|(id, _)| {
            **id != raft.id && self.is_recently_active(**id) && membership.votes(**id)
        });
        let mut others: Vec<_> = others.map(|(id, progress)| (progress.matched, *id)).collect();
        others.sort_unstable_by(|one, two| two.cmp(one));
        others.into_iter().map(|(_, id)| id).collect()
    }

    /// Sets or clears a reason not to lead.
    ///
    /// A leader with a disk or object store problem offers leadership to a different voter on each
    /// call, because a target may itself be barred. For a skewed clock, `membership_policy` chooses
    /// the target, because it knows which clocks are correct.
    pub(crate) fn bar(&mut self, why: LeadershipBar, barred: bool) {
        self.bars.set(why, barred);
        if !barred || why == LeadershipBar::Clock || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        let others = self.successors();
        if let Some(to) = self.bars.next_transfer_target(&others, self.ticks) {
            self.transfer(Some(to));
        }
    }

    /// Proposes a membership change. Only one change can be in progress at a time.
    pub(crate) fn change_members(
        &mut self,
        change: &ConfChangeV2,
        ended: ChangeWaiter,
        output: &mut Output,
    ) {
        if self.raw.raft.state != StateRole::Leader {
            return output.changes.push((ended, Err(ProposeError::NotLeader)));
        }
        // Validate first, so that an inapplicable change never enters the log.
        if let Err(why) = self.check_change(change) {
            return output.changes.push((ended, Err(ProposeError::Membership(why))));
        }
        match self.raw.propose_conf_change(Vec::new(), change.clone()) {
            Ok(()) => {
                let index = self.raw.raft.raft_log.last_index();
                self.changes.insert(index, (self.raw.raft.term, ended));
            }
            Err(_) => output.changes.push((ended, Err(ProposeError::Busy))),
        }
    }

    fn check_change(&self, change: &ConfChangeV2) -> Result<(), String> {
        let raft = &self.raw.raft;
        let leaves = |one: &ConfChangeSingle| {
            one.node_id == raft.id && one.get_change_type() != ConfChangeType::AddNode
        };
        if change.changes.iter().any(leaves) {
            return Err("the leader cannot leave the cluster: transfer leadership first".to_owned());
        }
        let mut changer = Changer::new(raft.prs());
        let changed = if change.leave_joint() {
            changer.leave_joint()
        } else if let Some(auto_leave) = change.enter_joint() {
            changer.enter_joint(auto_leave, &change.changes)
        } else {
            changer.simple(&change.changes)
        };
        changed.map(drop).map_err(|error| error.to_string())
    }

    /// Applies a committed membership change. Every replica reaches the same result, including when
    /// the change is invalid.
    pub(super) fn change_committed(
        &mut self,
        entry: &Entry,
        output: &mut Output,
    ) -> Result<(), ReplicaError> {
        // Version 1 `ConfChange` entries are never written.
        let change = match entry.get_entry_type() {
            EntryType::EntryConfChangeV2 => ConfChangeV2::parse_from_bytes(&entry.data).ok(),
            EntryType::EntryNormal | EntryType::EntryConfChange => None,
        };
        let change = change.ok_or(ReplicaError::Entry {
            index: entry.index,
            source: DecodeError::Invalid("membership change"),
        })?;
        self.raw.mut_store().persist_commit(entry.index)?;
        let changed = match self.raw.apply_conf_change(&change) {
            Ok(state) => {
                self.raw.mut_store().set_conf_state(state);
                (self.changed_at, output.members) = (entry.index, true);
                self.step_down_if_out(output);
                true
            }
            Err(error) => {
                tracing::error!(
                    index = entry.index, %error,
                    "ignoring an invalid membership change"
                );
                false
            }
        };
        self.change_ended(entry.index, entry.term, changed, output);
        Ok(())
    }

    /// Steps down if a membership change removed this leader, which can happen to a leader elected
    /// during the change. The Raft library would let it keep leading, and panic on the next
    /// acknowledgement.
    fn step_down_if_out(&mut self, output: &mut Output) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            tracing::info!(
                term = raft.term,
                "this coordinator is no longer a voter, stepping down as leader"
            );
            // Send the queued messages first, so that the followers learn the new commit index.
            output.messages.append(&mut raft.msgs);
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// Responds to the caller that proposed the membership change at `index`, if any. `changed` is
    /// false if the change had no effect, as when Raft replaced it with an empty entry because
    /// another change was in progress.
    pub(super) fn change_ended(
        &mut self,
        index: u64,
        term: u64,
        changed: bool,
        output: &mut Output,
    ) {
        let Some((proposed, ended)) = self.changes.remove(&index) else { return };
        let answer = match (proposed == term, changed) {
            (true, true) => Ok(()),
            (true, false) => Err(ProposeError::Busy),
            (false, _) => Err(ProposeError::NotLeader),
        };
        output.changes.push((ended, answer));
    }

    /// Returns the staged data for the snapshot that Raft has accepted, if any.
    pub(super) fn staged_for(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<Option<StagedSnapshot>, ReplicaError> {
        let staged = self.staged.take();
        if snapshot.is_empty() {
            // Raft did not need the snapshot.
            return Ok(None);
        }
        let wanted = snapshot.get_metadata();
        let at = Position { index: wanted.index, term: wanted.term };
        match staged.filter(|staged| staged.header.at == at) {
            Some(staged) => {
                self.check_known(staged.state.feature_level())?;
                Ok(Some(staged))
            }
            None => Err(ReplicaError::NotReceived { index: at.index }),
        }
    }

    /// Replaces the state with the snapshot's state. The log must already restart durably at the
    /// snapshot's position.
    pub(super) fn adopt_snapshot(&mut self, staged: StagedSnapshot, output: &mut Output) {
        let StagedSnapshot { header, state } = staged;
        tracing::info!(index = header.at.index, term = header.at.term, "snapshot.installed");
        self.now = self.now.max(state.now());
        self.state = state;
        self.applied = header.at;
        self.chains = RecentChains::new(header.at.index, self.state.chain());
        self.hashed_by = header.hashed_by;
        self.checkpoints.replaced(header.at);
        (output.applied, output.members) = (true, true);
    }
}

/// Returns the Raft configuration. Every field is set explicitly, because most of the library's
/// defaults are unsuitable.
pub(super) fn config(replica: u64, applied: u64) -> Config {
    Config {
        id: replica,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        applied,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        min_election_tick: 0,
        max_election_tick: 0,
        read_only_option: ReadOnlyOption::Safe,
        skip_bcast_commit: false,
        // With batching, raft 0.7.0 may add entries to an earlier empty append regardless of its
        // previous index, if a rejection arrived in the same round. The follower then acknowledges
        // entries that it does not have. Simulator seed 46 reproduces this.
        batch_append: false,
        priority: 0,
        max_uncommitted_size: 32 << 20,
        max_committed_size_per_ready: 4 << 20,
    }
}
