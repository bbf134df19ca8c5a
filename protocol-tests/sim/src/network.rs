//! The simulated network: partitions, latency, packet loss and duplication.

use std::collections::BTreeMap;

use steading_raft::simulation::faulty_file_system::Dice;

use crate::event_queue::{MS, Us};

/// A node on the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    Replica(usize),
    Agent(usize),
    Client(usize),
}

/// Packet loss, duplication and latency settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NetworkConditions {
    /// Packets dropped, per 10,000.
    pub(crate) lost: u64,
    /// Packets duplicated, per 10,000.
    pub(crate) doubled: u64,
    /// Packets delayed by up to `slow_us`, per 10,000.
    pub(crate) slow: u64,
    pub(crate) slow_us: Us,
    /// Maximum random latency of packets that are not delayed.
    pub(crate) usual_us: Us,
}

impl NetworkConditions {
    /// Picks a random latency for the next packet.
    pub(crate) const fn delay(&self, dice: &mut Dice) -> Us {
        if dice.chance(self.slow, 10_000) {
            return 1 + dice.below(self.slow_us);
        }
        50 + dice.below(self.usual_us)
    }
}

/// The network's current partitions and conditions.
#[derive(Debug)]
pub(crate) struct Net {
    pub(crate) conditions: NetworkConditions,
    pub(crate) baseline: NetworkConditions,
    /// One-way partitions, each with the number of active faults that impose it.
    cuts: BTreeMap<(Peer, Peer), u32>,
}

impl Net {
    pub(crate) const fn new(weather: NetworkConditions) -> Self {
        Self { conditions: weather, baseline: weather, cuts: BTreeMap::new() }
    }

    pub(crate) fn is_cut(&self, from: Peer, to: Peer) -> bool {
        !self.cuts.is_empty() && self.cuts.contains_key(&(from, to))
    }

    pub(crate) fn cut(&mut self, from: Peer, to: Peer) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub(crate) fn heal(&mut self, from: Peer, to: Peer) {
        if let Some(cuts) = self.cuts.get_mut(&(from, to)) {
            *cuts -= 1;
            if *cuts == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// Heals all partitions and turns off packet loss, duplication and long delays.
    pub(crate) fn calm(&mut self) {
        self.cuts.clear();
        self.conditions =
            NetworkConditions { lost: 0, doubled: 0, slow: 0, slow_us: MS, usual_us: MS };
        self.baseline = self.conditions;
    }
}
