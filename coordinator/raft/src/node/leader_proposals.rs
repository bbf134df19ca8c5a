//! Proposals that the leader makes on its own:
//!
//! - Periodic comparisons of the hash chain, a running hash of all applied proposals, to detect
//!   replicas that have diverged.
//! - Raising the feature level of a new cluster, of a cluster at the level of release 0.1.0, or of
//!   a single coordinator without a network address. All other increases wait for a grace period,
//!   which the coordinator's `upgrade` module handles.

use std::collections::VecDeque;

use steading_core::{LEVEL_0_2, Proposal, check_level_supported};

use super::{Node, ReplicaError};

/// Number of entries between two chain comparisons.
const COMPARE_ENTRIES: u64 = 1000;

/// Number of recent chain values that are kept. A comparison for an older entry is skipped.
const REMEMBERED_MAX: usize = 4096;

/// The value of the state's hash chain after each recent entry.
#[derive(Debug)]
pub(super) struct RecentChains {
    last: VecDeque<(u64, [u8; 32])>,
    /// The index of the last comparison that was applied or proposed.
    compared: u64,
    /// The applied index at which a feature level increase was last proposed.
    raised: u64,
}

impl RecentChains {
    pub(super) fn new(index: u64, chain: [u8; 32]) -> Self {
        Self { last: VecDeque::from([(index, chain)]), compared: index, raised: 0 }
    }

    pub(super) fn note(&mut self, index: u64, chain: [u8; 32]) {
        if self.last.len() == REMEMBERED_MAX {
            self.last.pop_front();
        }
        self.last.push_back((index, chain));
    }

    fn at(&self, index: u64) -> Option<[u8; 32]> {
        let place = self.last.binary_search_by_key(&index, |(at, _)| *at).ok()?;
        self.last.get(place).map(|(_, chain)| *chain)
    }
}

impl Node {
    /// Returns the proposal that the leader should make now on its own, if any.
    pub(crate) fn own_proposal(&mut self) -> Option<Proposal> {
        if self.leads == 0 {
            return None;
        }
        let index = self.applied.index;
        if index > self.chains.raised
            && let Some(level) = self.level_to_raise_now()
        {
            self.chains.raised = index;
            return Some(Proposal::SetFeatureLevel { level });
        }
        let due = index >= self.chains.compared + COMPARE_ENTRIES;
        if !due || self.is_alone() || !self.chain_is_common() {
            return None;
        }
        self.chains.compared = index;
        Some(Proposal::CompareChain { index, chain: self.state.chain() })
    }

    /// The higher feature level that every replica supports, unless the upgrade has a grace period.
    fn level_to_raise_now(&self) -> Option<u32> {
        let current = self.state.feature_level();
        // An upgrade from release 0.1.0 has no grace period, because coordinators serve neither
        // clients nor agents at that level.
        let waits = || current >= LEVEL_0_2 && self.state.pending_upgrade().is_some();
        if self.known_level <= current || waits() {
            return None;
        }
        let level = match self.state.supported_feature_level() {
            Some(level) => level.min(self.known_level),
            // A single coordinator without a network address has no replica record in the state, so
            // use the feature level that its binary supports.
            None if self.is_alone() => self.known_level,
            None => return None,
        };
        (level > current && check_level_supported(level, self.known_level).is_ok()).then_some(level)
    }

    /// Whether this replica's hash chain is comparable with its peers' chains. A chain is not
    /// comparable if a different version computed part of it, either locally or in a received
    /// snapshot.
    fn chain_is_common(&self) -> bool {
        self.hashed_by == self.known_level
            && self.state.is_chain_comparable(self.raw.raft.id, self.known_level)
    }

    /// If `proposal` is a chain comparison, checks the leader's chain against this replica's.
    pub(super) fn compare(&mut self, proposal: &Proposal) -> Result<(), ReplicaError> {
        let Proposal::CompareChain { index, chain } = proposal else { return Ok(()) };
        self.chains.compared = self.chains.compared.max(*index);
        match self.chains.at(*index) {
            Some(ours) if ours != *chain && self.chain_is_common() => {
                Err(ReplicaError::Diverged { index: *index })
            }
            Some(_) | None => Ok(()),
        }
    }
}
