//! Finds out whether the farm has ever had an agent with a job's labels.
//!
//! The agents table is the farm's memory of labels. It keeps the rows of agents that have left or
//! were removed, so a fleet that is switched off or scaled to zero is still known.

use std::collections::BTreeMap;

use crate::machine::rows::Agent;
use crate::machine::state::State;

impl State {
    /// Whether an agent with all of `labels` has registered, even if it has since left or been
    /// removed.
    pub fn has_had_agent_with(&self, labels: &[String]) -> bool {
        self.agents().any(|agent| labels.iter().all(|it| agent.definition.labels.contains(it)))
    }

    /// Returns a test for whether no other agent has the same labels as a given agent, so that
    /// deleting its row would lose them.
    pub(crate) fn is_last_with_its_labels(&self) -> impl Fn(&Agent) -> bool {
        let mut counts = BTreeMap::<&[String], usize>::new();
        for agent in self.agents() {
            *counts.entry(&agent.definition.labels).or_default() += 1;
        }
        move |agent| counts.get(&agent.definition.labels[..]) == Some(&1)
    }
}
