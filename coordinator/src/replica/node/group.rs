//! A member among others: what it hears and says, who leads, who belongs to the group,
//! and how it goes over to a snapshot of another.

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

use super::super::ProposeError;
use super::super::membership::Membership;
use super::super::snapshot::Header;
use super::super::wal::Position;
use super::returning::{ANSWER, ASK};
use super::{Bar, Chains, ELECTION_TICKS, HEARTBEAT_TICKS, Node, Output, ReplicaError};

/// Is told how a change of the members ended.
pub(crate) type Ended = oneshot::Sender<Result<(), ProposeError>>;

/// Who leads, as far as a replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub term: u64,
    /// The replica that it follows, or itself.
    pub leader: Option<u64>,
    /// It leads, and has applied everything that was committed before its term. It may
    /// have been deposed and not know it yet: a read barrier tells.
    pub leads: bool,
    /// One whose directory was put back, and which does not vote before others have answered.
    pub put_back: Option<u64>,
    /// Its own is a copy that was not found whole yet. Known from the start, before the log has told who votes.
    pub is_copy: bool,
    /// Another voter that has stopped for good, …
    pub stopped: Option<u64>,
    /// … and how many have.
    pub stopped_count: usize,
    /// Elections keep failing, though others are there.
    pub busy: bool,
}

/// How far another member is, as the leader knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Index up to which it has the leader's log on disk.
    pub matched: u64,
    /// It was heard of within the last election timeout.
    pub active: bool,
    /// It has stopped for good, as it said.
    pub condemned: bool,
}

/// The group, as one of its members sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub standing: Standing,
    pub term: u64,
    pub commit: u64,
    pub applied: u64,
    pub membership: Membership,
    /// Of a leader: the voters of before may still be needed. A member goes by a change only when it has heard
    /// that this is committed, so it holds when a majority has.
    pub is_changing: bool,
    /// Of every member, itself included. Empty unless it leads.
    pub progress: BTreeMap<u64, Progress>,
}

/// A snapshot that was received and checked, with its file in place.
#[derive(Debug)]
pub(crate) struct Staged {
    pub(crate) header: Header,
    pub(crate) state: State,
}

impl Staged {
    /// Where the log begins anew, and with whom.
    pub(super) fn restart(&self) -> (Position, ConfState) {
        (self.header.at, (&self.header.membership).into())
    }
}

#[cfg(feature = "testkit")]
impl Node {
    pub(crate) const fn is_back(&self) -> bool {
        !self.memory.holds_back()
    }

    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    pub(crate) fn raw(&mut self) -> &mut raft::RawNode<super::super::log::Log> {
        &mut self.raw
    }
}

impl Node {
    /// Whether nobody else is there.
    pub(crate) fn is_alone(&self) -> bool {
        self.membership().is_alone(self.raw.raft.id)
    }

    /// Whether nobody else is there, so that time means nothing to it, once it leads: the last
    /// one of a group that shrank has to be elected first, by itself.
    pub(crate) fn is_timeless(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.is_alone()
    }

    pub(crate) fn membership(&self) -> Membership {
        Membership::from(self.raw.store().conf_state())
    }

    /// Whether no change of the members is committed that is not applied yet.
    pub(super) fn knows_members(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let context = GetEntriesContext::empty(false);
        let rest = log.slice(log.applied + 1, log.committed + 1, None, context);
        let is_normal = |entry: &Entry| entry.get_entry_type() == EntryType::EntryNormal;
        rest.is_ok_and(|rest| rest.iter().all(is_normal))
    }

    pub(crate) fn standing(&self) -> Standing {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader && self.leads == raft.term;
        let votes = |id: &u64| raft.prs().conf().voters().contains(*id);
        Standing {
            term: raft.term,
            leader: (raft.leader_id != raft::INVALID_ID).then_some(raft.leader_id),
            leads,
            put_back: self.memory.put_back(raft.id).filter(votes),
            is_copy: self.memory.put_back(raft.id) == Some(raft.id),
            stopped: self.memory.stopped().find(votes),
            stopped_count: self.memory.stopped().filter(votes).count(),
            busy: self.patience.stretch() > 1,
        }
    }

    pub(crate) fn status(&self) -> GroupStatus {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let progress = raft.prs().iter().filter(|_| leads).map(|(id, progress)| {
            let active = *id == raft.id || self.is_heard(*id);
            (
                *id,
                Progress {
                    matched: progress.matched,
                    active,
                    condemned: self.memory.is_condemned(*id),
                },
            )
        });
        let membership = self.membership();
        let have_heard = raft.prs().iter().filter(|(_, it)| it.committed_index >= self.changed_at);
        let holds = raft.prs().has_quorum(&have_heard.map(|(id, _)| *id).collect());
        GroupStatus {
            standing: self.standing(),
            term: raft.term,
            commit: raft.raft_log.committed,
            applied: self.applied.index,
            is_changing: membership.is_joint() || leads && !holds,
            membership,
            progress: progress.collect(),
        }
    }

    /// Hears a message of another member. What makes no sense is dropped: Raft says all
    /// that matters again.
    pub(crate) fn step(&mut self, message: Message) {
        let raft = &self.raw.raft;
        if message.to != raft.id {
            return;
        }
        match message.get_msg_type() {
            // Comes with its bytes, by `install`, or not at all.
            MessageType::MsgSnapshot => return,
            // Clients' proposals travel by other means; members have none of their own.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => return,
            MessageType::MsgTimeoutNow if self.bars.any() || self.memory.holds_back() => return,
            ASK => return self.asked(message),
            ANSWER => return self.answered(&message),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.memory.refuses(&message) =>
            {
                return;
            }
            MessageType::MsgRequestPreVote if self.goes_before(&message) => return,
            MessageType::MsgHeartbeat if message.term >= raft.term => {
                let (leader, commit) = (message.from, message.commit);
                let last = raft.raft_log.last_index();
                // Raft would panic.
                if commit > last {
                    let what = format!(
                        "the leader, coordinator {leader}, reports that this coordinator had \
                         entry {commit}, but the local log ends at entry {last}"
                    );
                    self.failed = Some(ReplicaError::Forgot { what });
                    return;
                }
            }
            // Raft would answer that it has all that is committed, whatever that is there.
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

    /// Hears that the leader sends a snapshot, which is here already.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]: the replica must stop.
    pub(crate) fn install(
        &mut self,
        staged: Staged,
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
        // On its own: two that came at once must not take each other's place.
        self.process(output)?;
        self.staged = Some(staged);
        self.deliver(message);
        self.process(output)?;
        self.staged = None;
        Ok(())
    }

    fn deliver(&mut self, message: Message) {
        let (from, kind) = (message.from, message.get_msg_type());
        if self.is_deaf_to(from) {
            return;
        }
        if self.raw.raft.prs().get(from).is_some() {
            self.heard.insert(from, self.ticks);
            self.memory.heard(&message);
        }
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(from, ?kind, %error, "dropped a Raft message");
        }
    }

    /// Another member cannot be reached at the moment.
    pub(crate) fn unreachable(&mut self, member: u64) {
        self.raw.report_unreachable(member);
    }

    /// A snapshot was sent to another member, or could not be.
    pub(crate) fn snapshot_sent(&mut self, member: u64, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(member, status);
    }

    /// The snapshot of this index cannot be read any more.
    pub(crate) fn snapshot_rotten(&mut self, index: u64) {
        self.raw.mut_store().forget_snapshot(index);
    }

    /// Begins to hand leadership over, if it leads, to the member that is furthest if to
    /// nobody in particular; whether there is somebody.
    pub(crate) fn transfer(&mut self, to: Option<u64>) -> bool {
        if self.raw.raft.state != StateRole::Leader {
            return false;
        }
        // One at a time: another target would begin anew.
        let to =
            to.or(self.raw.raft.lead_transferee).or_else(|| self.successors().first().copied());
        if let Some(to) = to {
            self.raw.transfer_leader(to);
        }
        to.is_some()
    }

    /// The voters that were heard of lately, as a leader knows; who has most of the log first.
    fn successors(&self) -> Vec<u64> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let membership = self.membership();
        let others = raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != raft.id && self.is_heard(**id) && membership.votes(**id));
        let mut others: Vec<_> = others.map(|(id, progress)| (progress.matched, *id)).collect();
        others.sort_unstable_by(|one, two| two.cmp(one));
        others.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether it had better not lead, for this reason. One whose disk or origin fails hands over if
    /// it leads: each time that it is said to another, for who is to take over may be barred
    /// itself. One whose clock is wrong does so by `replica::policy`, which knows whose is right.
    pub(crate) fn bar(&mut self, why: Bar, barred: bool) {
        self.bars.set(why, barred);
        if !barred || why == Bar::Clock || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        let others = self.successors();
        if let Some(to) = self.bars.next_of(&others, self.ticks) {
            self.transfer(Some(to));
        }
    }

    /// Proposes a change of the members; one at a time.
    pub(crate) fn change_members(
        &mut self,
        change: &ConfChangeV2,
        ended: Ended,
        output: &mut Output,
    ) {
        if self.raw.raft.state != StateRole::Leader {
            return output.changes.push((ended, Err(ProposeError::NotLeader)));
        }
        // What cannot be applied must not get into the log.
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

    /// A change is committed. What comes of it is the same everywhere, also where it is void.
    pub(super) fn change_committed(
        &mut self,
        entry: &Entry,
        output: &mut Output,
    ) -> Result<(), ReplicaError> {
        // Those of the first version are never written.
        let change = match entry.get_entry_type() {
            EntryType::EntryConfChangeV2 => ConfChangeV2::parse_from_bytes(&entry.data).ok(),
            EntryType::EntryNormal | EntryType::EntryConfChange => None,
        };
        let change = change.ok_or(ReplicaError::Entry {
            index: entry.index,
            source: DecodeError::Invalid("membership change"),
        })?;
        self.raw.mut_store().keep_commit(entry.index)?;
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

    /// Who was elected in the middle of a change may find its own end in the log. Raft lets
    /// it lead on, and panics with the next acknowledgement.
    fn step_down_if_out(&mut self, output: &mut Output) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            tracing::info!(
                term = raft.term,
                "this coordinator is no longer a voter, stepping down as leader"
            );
            // As leader it says yet what is committed. As follower it would have nothing to say.
            output.messages.append(&mut raft.msgs);
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// The entry at this index is applied. Raft puts an empty one in the place of a change
    /// that it refuses because another is under way.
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

    /// What was received for the snapshot that Raft has taken, if it has taken one.
    pub(super) fn staged_for(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<Option<Staged>, ReplicaError> {
        let staged = self.staged.take();
        if snapshot.is_empty() {
            // Raft had no use for it.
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

    /// The log begins with this snapshot now, durably: the state is the snapshot's.
    pub(super) fn go_over_to(&mut self, staged: Staged, output: &mut Output) {
        let Staged { header, state } = staged;
        tracing::info!(index = header.at.index, term = header.at.term, "snapshot.installed");
        self.now = self.now.max(state.now());
        self.state = state;
        self.applied = header.at;
        self.chains = Chains::new(header.at.index, self.state.chain());
        self.hashed_by = header.hashed_by;
        self.keeping.replaced(header.at);
        (output.applied, output.members) = (true, true);
    }
}

/// Every field is set: most defaults are traps.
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
        // raft 0.7.0 puts entries into an earlier empty append whatever that one's `prev` is,
        // if a rejection came in between, within one round. The follower then acknowledges
        // entries that it does not have. Seed 46 of the simulator.
        batch_append: false,
        priority: 0,
        max_uncommitted_size: 32 << 20,
        max_committed_size_per_ready: 4 << 20,
    }
}
