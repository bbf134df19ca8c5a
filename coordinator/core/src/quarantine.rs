//! Agents whose results are not believed. What they wrote stays where it is, and is no hit.

use std::sync::Arc;

use steading_model::limits::NAME_BYTES_MAX;
use steading_model::{Principal, Timestamp};

use crate::effect::Rejection;
use crate::level::LEVEL_THIRD;
use crate::limits::{QUARANTINES_MAX, at_most, one_more};
use crate::state::{State, Turn};
use crate::tenancy::Quarantine;

impl State {
    /// That of the agent of this name, which need not be known any more.
    pub fn quarantine(&self, agent: &str) -> Option<&Quarantine> {
        self.quarantines.get(&agent.to_owned()).map(Arc::as_ref)
    }

    /// By the agent's name.
    pub fn quarantines(&self) -> impl Iterator<Item = (&str, &Quarantine)> {
        self.quarantines.iter().map(|(agent, row)| (agent.as_str(), row.as_ref()))
    }

    /// Whether what this agent wrote at this time is not to be believed.
    pub fn is_quarantined(&self, agent: &str, written: Timestamp) -> bool {
        self.quarantine(agent).is_some_and(|it| it.since <= written)
    }

    /// A second one widens the first, and never narrows it.
    pub(crate) fn quarantine_agent(
        &mut self,
        turn: &Turn,
        agent: &String,
        since: Timestamp,
        by: Principal,
    ) -> Result<(), Rejection> {
        self.check_level(LEVEL_THIRD)?;
        at_most("length of the agent name", agent.len(), NAME_BYTES_MAX)?;
        // One that began later would let the agent write until then.
        let since = since.min(turn.now);
        match self.quarantine(agent) {
            Some(known) if known.since <= since => return Ok(()),
            Some(_) => (),
            None => one_more("quarantines", self.quarantines.len(), QUARANTINES_MAX)?,
        }
        self.quarantines.put(agent, Quarantine { since, by, at: turn.now });
        Ok(())
    }

    pub(crate) fn lift_quarantine(&mut self, agent: &String) -> Result<(), Rejection> {
        self.check_level(LEVEL_THIRD)?;
        self.quarantines.set(agent, None);
        Ok(())
    }
}
