//! Agents as a pass sees them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, Incarnation, Provisioning, Resources};

use crate::rows::Agent;
use crate::state::State;

/// Agents that are alike but for their room.
pub(super) struct Class<'a> {
    pub(super) labels: &'a [String],
    pub(super) provisioning: Provisioning,
    pub(super) pool: &'a str,
    /// Those with a free slot.
    pub(super) free: BTreeSet<Free>,
    /// How many are connected, by size.
    pub(super) sizes: BTreeMap<Resources, usize>,
    /// The most CPU and the most memory that one of them has free.
    pub(super) most: Resources,
}

/// An agent with a free slot. Ordered by how much is free.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Free {
    pub(super) slots: u32,
    pub(super) room: Resources,
    /// Of equals the oldest.
    pub(super) agent: Reverse<AgentId>,
    pub(super) incarnation: Incarnation,
}

impl Free {
    pub(super) fn of(state: &State, agent: &Agent) -> Self {
        Self {
            slots: state.free_slots(agent),
            room: state.room(agent),
            agent: Reverse(agent.id),
            incarnation: agent.incarnation,
        }
    }

    /// What is left of it beside a job with such needs.
    pub(super) fn beside(self, needs: Resources) -> Self {
        Self { slots: self.slots.saturating_sub(1), room: self.room.minus(needs), ..self }
    }
}
