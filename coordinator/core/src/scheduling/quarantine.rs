//! Quarantines agents whose results are no longer trusted. Their cache entries are not deleted, but
//! are treated as misses.

use std::sync::Arc;

use steading_model::limits::NAME_BYTES_MAX;
use steading_model::{Principal, Timestamp};

use crate::machine::effect::Rejection;
use crate::machine::limits::{QUARANTINES_MAX, at_most, check_capacity};
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::Quarantine;

impl State {
    /// The quarantine of the agent with this name. The agent itself need not exist any more.
    pub fn quarantine(&self, agent: &str) -> Option<&Quarantine> {
        self.quarantines.get(&agent.to_owned()).map(Arc::as_ref)
    }

    /// All quarantines, sorted by agent name.
    pub fn quarantines(&self) -> impl Iterator<Item = (&str, &Quarantine)> {
        self.quarantines.iter().map(|(agent, row)| (agent.as_str(), row.as_ref()))
    }

    /// Whether a cache entry that this agent wrote at `written` must be treated as a miss.
    pub fn is_quarantined(&self, agent: &str, written: Timestamp) -> bool {
        self.quarantine(agent).is_some_and(|it| it.since <= written)
    }

    /// Quarantines an agent. A second call can move the start of the quarantine earlier, but never
    /// later.
    pub(crate) fn quarantine_agent(
        &mut self,
        ctx: &ApplyContext,
        agent: &String,
        since: Timestamp,
        by: Principal,
    ) -> Result<(), Rejection> {
        at_most("length of the agent name", agent.len(), NAME_BYTES_MAX)?;
        // A quarantine that starts in the future would let the agent write valid entries until
        // then.
        let since = since.min(ctx.now);
        match self.quarantine(agent) {
            Some(known) if known.since <= since => return Ok(()),
            Some(_) => (),
            None => check_capacity("quarantines", self.quarantines.len(), QUARANTINES_MAX)?,
        }
        self.quarantines.put(agent, Quarantine { since, by, at: ctx.now });
        Ok(())
    }

    pub(crate) fn lift_quarantine(&mut self, agent: &String) -> Result<(), Rejection> {
        self.quarantines.set(agent, None);
        Ok(())
    }
}
