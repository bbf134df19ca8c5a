//! The state that the leader keeps in memory between placement passes: each project's last turn,
//! and the reservations.

use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, ProjectName, Provisioning};

use super::reservations::Reservations;
use crate::machine::proposal::NewAgent;
use crate::machine::rows::Agent;

/// The number of recent turns that are remembered.
const TURNS_MAX: u64 = 4_096;

/// The state that is carried from one placement pass to the next.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Agents that recently lost a job or would decline an offer. The leader sets this before each
    /// pass.
    pub avoided: BTreeSet<AgentId>,
    pub(super) reservations: Reservations,
    /// The total number of turns that projects have taken to get an agent. Used as a logical clock.
    pub(super) turns: u64,
    /// Each project's last turn on each class of agents.
    pub(super) last: BTreeMap<ProjectName, BTreeMap<ClassKey, u64>>,
}

/// Identifies a class of agents by labels, machine type and pool.
type ClassKey = (Vec<String>, Provisioning, String);

impl Memory {
    pub(super) fn record_turn(&mut self, project: &ProjectName, agent: &Agent) {
        self.turns += 1;
        let NewAgent { labels, provisioning, pool, .. } = &*agent.definition;
        let alike = (labels.clone(), *provisioning, pool.clone());
        self.last.entry(project.clone()).or_default().insert(alike, self.turns);
        if self.turns.is_multiple_of(TURNS_MAX) {
            let old = self.turns - TURNS_MAX;
            self.last.retain(|_, turns| {
                turns.retain(|_, turn| *turn > old);
                !turns.is_empty()
            });
        }
    }
}
