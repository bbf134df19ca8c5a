//! Cluster operations of a simulated member: creating the initial cluster, joining it, and the
//! leader's membership changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_core::{Proposal, State};
use steading_model::Timestamp;
use steading_model::codec::Encode;
use tokio::sync::oneshot;

use super::Member;
use crate::membership::Membership;
use crate::membership_policy::{Change, build_view, may_leave, next_change, to_raft};
use crate::simulation::step_replica::Layout;
use crate::startup::open::StartError;
use crate::storage::identity::{Identity, ReplicaIds};
use crate::storage::snapshot::{self, Header};
use crate::storage::write_ahead_log::{Position, SavedHardState, Wal, WalOptions};

/// The position at which a simulated cluster's log starts, after a snapshot that every founding
/// member has. It differs from the start position of a cluster that begins with an empty state.
const GENESIS: Position = Position { index: 2, term: 1 };

/// The kind of membership action that a leader took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    Learner,
    LearnerLeft,
    Voters,
    JointLeft,
    HandedOver,
}

/// Returns the bytes from which a founding member's identity is built: a shared cluster ID and a
/// unique storage ID.
const fn names(id: u64) -> [u8; 32] {
    let mut names = [7; 32];
    names[31] = id as u8;
    names
}

impl Member {
    /// Returns the initial state of a cluster, in which `voters` are already registered. The first
    /// voter registers itself and admits the others.
    ///
    /// # Panics
    ///
    /// If `voters` exceeds the replica limit, or is not numbered consecutively from 1.
    pub fn genesis(voters: &[u64], level: u32) -> State {
        let mut state = State::default();
        for &replica in voters {
            let storage_id = Self::founders_storage(replica);
            let proposal = match replica {
                1 => Self::announcement(replica, storage_id.clone(), level),
                _ => Self::admission(storage_id.clone(), level),
            };
            let known = state.apply(Timestamp::default(), proposal);
            assert!(known.is_ok(), "a founder is not taken: {known:?}");
            let id = state.replica_by_storage(&storage_id).map(|known| known.id);
            assert_eq!(id, Some(replica), "founders are counted from one");
        }
        drop(state.take_writes());
        state
    }

    /// Returns the storage ID of a founding member.
    pub fn founders_storage(id: u64) -> String {
        Identity::first(names(id)).storage_id
    }

    /// Builds the proposal with which a member records its address and supported feature level.
    pub fn announcement(replica: u64, storage_id: String, level: u32) -> Proposal {
        let endpoint = format!("unix:/replica-{storage_id}");
        Proposal::UpdateReplica { replica, storage_id, endpoint, level }
    }

    /// Builds the proposal that admits a new member with an empty directory.
    pub fn admission(storage_id: String, level: u32) -> Proposal {
        let endpoint = format!("unix:/replica-{storage_id}");
        Proposal::AdmitReplica { storage_id, endpoint, level }
    }

    /// Returns the identity for a member that joins the simulated cluster.
    pub fn joined(replica_id: u64, storage_id: String) -> ReplicaIds {
        ReplicaIds { cluster_id: Identity::first(names(0)).cluster_id, replica_id, storage_id }
    }

    /// Creates the directory of the founding member `id`, as if all `voters` had joined the cluster
    /// at its very start.
    ///
    /// # Errors
    ///
    /// [`StartError`].
    pub fn found(layout: &Layout, id: u64, voters: &[u64], level: u32) -> Result<(), StartError> {
        let identity = Identity { replica_id: id, ..Identity::first(names(id)) };
        let options = WalOptions {
            dir: layout.dir.join("wal"),
            id: identity.log_id(),
            segment_bytes: layout.segment_bytes,
            frame_bytes: layout.frame_bytes,
            background: false,
        };
        let hard_state = SavedHardState { term: GENESIS.term, vote: 0, commit: GENESIS.index };
        let snapshots = layout.dir.join("snapshots");
        for dir in [&layout.dir, &snapshots] {
            let failed = |source| StartError::Io { path: dir.clone(), source };
            layout.vfs.create_dir(dir).map_err(failed)?;
        }
        let state = Self::genesis(voters, level);
        let membership = Membership { voters: voters.to_vec(), ..Membership::default() };
        let (chain, hashed_by) = (state.chain(), level);
        let header = Header { at: GENESIS, membership, chain, hashed_by };
        snapshot::write(&*layout.vfs, &snapshots, &header, &state)?;
        Wal::create(Arc::clone(&layout.vfs), options, GENESIS, hard_state)?;
        Ok(identity.store(&*layout.vfs, &layout.dir)?)
    }

    /// Makes the member behave like a version that supports at most this feature level. Returns
    /// false if the cluster is already at a higher level.
    pub fn set_supported_level(&mut self, level: u32) -> bool {
        self.node.set_known_level(level).is_ok()
    }

    /// Makes the leader's own proposal, if one is due.
    pub fn propose_own(&mut self, clock: Timestamp) {
        if let Some(proposal) = self.node.own_proposal() {
            let waiting = vec![(proposal.to_bytes(), oneshot::channel().0)];
            self.node.propose(clock, waiting, &mut self.output);
        }
    }

    /// Proposes the next membership change, if this member is the leader and a change is needed.
    pub fn reconcile_membership(&mut self) -> Option<MembershipAction> {
        let pending = self.change.as_mut().map(oneshot::Receiver::try_recv);
        if matches!(pending, Some(Err(oneshot::error::TryRecvError::Empty))) {
            return None;
        }
        self.change = None;
        let status = self.node.status();
        let leader = status.standing.leader.filter(|_| status.standing.leads)?;
        let group = build_view(leader, status, self.node.state(), &BTreeSet::new());
        let change = next_change(&group)?;
        let kept = match &change {
            Change::Transfer(to) => {
                self.node.transfer(Some(*to));
                return Some(MembershipAction::HandedOver);
            }
            Change::AddLearner(_) => MembershipAction::Learner,
            Change::RemoveLearner(_) => MembershipAction::LearnerLeft,
            Change::Voters { .. } => MembershipAction::Voters,
            Change::LeaveJoint => MembershipAction::JointLeft,
        };
        let (ended, answer) = oneshot::channel();
        self.change = Some(answer);
        self.node.change_members(&to_raft(&change), ended, &mut self.output);
        Some(kept)
    }

    /// Whether this member is the leader and would let `replica` be removed without `--force`.
    pub fn may_leave(&self, replica: u64) -> bool {
        let status = self.node.status();
        let Some(leader) = status.standing.leader.filter(|_| status.standing.leads) else {
            return false;
        };
        may_leave(&build_view(leader, status, self.node.state(), &BTreeSet::new()), replica)
    }

    /// Whether the member has finished its startup check and participates fully.
    pub fn is_back(&self) -> bool {
        self.node.is_back()
    }

    /// Returns the membership that this member has applied.
    pub fn membership(&self) -> Membership {
        self.node.membership()
    }

    /// Returns the index of the last entry in the member's log.
    pub fn last_index(&mut self) -> u64 {
        self.node.raw().raft.raft_log.last_index()
    }
}
