//! What a leader remembers from pass to pass: whose turn it was, and which agents are kept.

use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, ProjectName, Provisioning};

use super::room::Rooms;
use crate::proposal::NewAgent;
use crate::rows::Agent;

/// For so many turns it is remembered whose they were.
const TURNS_MAX: u64 = 4_096;

/// What one pass tells the next.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Agents that have lately lost a job or would decline one, as the leader says before a pass.
    pub avoided: BTreeSet<AgentId>,
    pub(super) rooms: Rooms,
    /// How many there were.
    pub(super) turns: u64,
    /// By project, which turn was its last one on agents that are alike.
    pub(super) last: BTreeMap<ProjectName, BTreeMap<Alike, u64>>,
}

/// What agents of a class have in common: labels, kind of machine and pool.
type Alike = (Vec<String>, Provisioning, String);

impl Memory {
    pub(super) fn had_turn(&mut self, project: &ProjectName, agent: &Agent) {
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
