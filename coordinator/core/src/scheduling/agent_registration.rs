//! Registers and retires agents, and computes their free capacity.

use std::sync::Arc;

use steading_model::codec::Encode;
use steading_model::limits::{
    AGENT_ROW_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX, POOL_NAME_BYTES_MAX,
};
use steading_model::{AgentId, Incarnation, JobId, Resources, Timestamp};

use crate::cluster::feature_level::{LEVEL_0_2, LEVEL_0_3};
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{AGENTS_MAX, at_most, check_capacity};
use crate::machine::proposal::{Lease, NewAgent};
use crate::machine::rows::{Agent, Job};
use crate::machine::state::{ApplyContext, State};

/// Number of earlier registration IDs remembered per agent, to recognize late duplicates. A
/// registration that is merely delayed in the network never arrives after this many newer ones.
const STARTS_MAX: usize = 8;

impl State {
    pub(crate) fn register_agent(
        &mut self,
        ctx: &mut ApplyContext,
        agent: NewAgent,
    ) -> Result<(), Rejection> {
        at_most("length of the agent name", agent.name.len(), NAME_BYTES_MAX)?;
        at_most("length of the pool name", agent.pool.len(), POOL_NAME_BYTES_MAX)?;
        // An agent that also accepts untrusted jobs has a second copy of each label, with the
        // prefix `foreign/`.
        let labels_max = LABELS_MAX * if self.is_at(LEVEL_0_2) { 2 } else { 1 };
        at_most("number of agent labels", agent.labels.len(), labels_max)?;
        at_most(
            "size in bytes of the agent's properties",
            agent.to_bytes().len(),
            AGENT_ROW_BYTES_MAX,
        )?;
        let earlier = self.agent_by_name(&agent.name);
        if earlier.is_some_and(|earlier| earlier.removed) {
            return Err(Rejection::AgentRemoved);
        }
        if let Some(earlier) = earlier.filter(|_| agent.start != 0) {
            if earlier.definition.start == agent.start {
                // The agent resent its registration because the first response was late. The agent
                // may already be running jobs, so its leases must not end.
                let (agent, incarnation) = (earlier.id, earlier.incarnation);
                ctx.effects.push(Effect::Registered { agent, incarnation });
                return Ok(());
            }
            if earlier.earlier_starts.contains(&agent.start) {
                return Err(Rejection::IncarnationStale);
            }
        }
        let earlier_starts = earlier.map_or_else(Vec::new, remembered_starts);
        // A cordon or drain applies to the agent's name, so it survives a restart.
        let cordoned = earlier.is_some_and(|earlier| earlier.cordoned);
        let drain = earlier.and_then(|earlier| earlier.drain.clone());
        // Files from earlier jobs survive a restart, so the agent stays restricted to their
        // project.
        let project = earlier.and_then(|it| it.project.clone()).filter(|_| agent.is_restricted());
        let known = earlier.map(|agent| (agent.id, agent.incarnation));
        let (id, incarnation) = match known {
            Some((id, incarnation)) => {
                // The jobs of the agent's previous process died with it, or the new process killed
                // them before registering. End their leases before the new process can get any.
                let leases: Vec<Lease> = self.leases_of(id).filter_map(Job::lease).collect();
                for lease in leases {
                    self.lose_lease(ctx, lease, &self.messages().agent_restarted());
                }
                (id, incarnation.next())
            }
            None => {
                self.evict_agent_if_full()?;
                let id = self.meta.counters.agent.next();
                self.meta.counters.agent = id;
                (id, Incarnation::default().next())
            }
        };
        let row = Agent {
            id,
            definition: Arc::new(agent),
            incarnation,
            retired: false,
            registered: ctx.now,
            version: ctx.version,
            cordoned,
            drain,
            shutdown_at: Timestamp::default(),
            removed: false,
            earlier_starts,
            project,
        };
        self.set_agent(id, Some(row));
        ctx.effects.push(Effect::Registered { agent: id, incarnation });
        ctx.dispatch = true;
        Ok(())
    }

    /// Binds an agent that cannot isolate jobs from each other to the project of its first job.
    pub(crate) fn bind_agent(&mut self, ctx: &ApplyContext, id: AgentId, job: JobId) {
        let is_unbound = |it: &&Agent| it.project.is_none() && it.definition.is_restricted();
        if self.is_at(LEVEL_0_3)
            && let Some(agent) = self.agent(id).filter(is_unbound)
            && let Some(run) = self.job(job).and_then(|job| self.run(job.run))
        {
            let project = Some(run.definition.request.project.clone());
            self.set_agent(id, Some(Agent { project, version: ctx.version, ..agent.clone() }));
        }
    }

    /// If the agents table is full, removes the idle agent that retired longest ago. Prefers agents
    /// whose labels another agent also has, so that a busy pool does not erase other labels.
    fn evict_agent_if_full(&mut self) -> Result<(), Rejection> {
        if self.agents.len() < AGENTS_MAX {
            return Ok(());
        }
        let idle = |agent: &&Agent| agent.retired && self.leases_of(agent.id).next().is_none();
        let oldest = {
            let is_last = self.is_last_with_its_labels();
            let is_kept = |agent: &Agent| self.is_at(LEVEL_0_3) && is_last(agent);
            let idle = self.agents().filter(idle);
            idle.min_by_key(|agent| (is_kept(agent), agent.version, agent.id)).map(|agent| agent.id)
        };
        match oldest {
            Some(id) => {
                self.set_agent(id, None);
                Ok(())
            }
            None => check_capacity("agents", self.agents.len(), AGENTS_MAX),
        }
    }

    /// Retires an agent. Rejected while the agent holds a lease: such an agent may still be
    /// connected, and would never get another job.
    pub(crate) fn retire_agent(
        &mut self,
        ctx: &ApplyContext,
        id: AgentId,
        incarnation: Incarnation,
    ) -> Result<(), Rejection> {
        let agent = self.agent(id).ok_or(Rejection::AgentUnknown)?;
        if agent.incarnation != incarnation {
            return Err(Rejection::IncarnationStale);
        }
        if self.leases_of(id).next().is_some() {
            return Err(Rejection::AgentBusy);
        }
        let row = Agent { retired: true, version: ctx.version, ..agent.clone() };
        self.set_agent(id, Some(row));
        Ok(())
    }

    /// The agent's CPU and memory that its leases do not use.
    pub(crate) fn free_resources(&self, agent: &Agent) -> Resources {
        let usage = self.index.usage.get(&agent.id).copied().unwrap_or_default();
        let taken = Resources {
            cpu_milli: u32::try_from(usage.cpu_milli).unwrap_or(u32::MAX),
            memory_mib: u32::try_from(usage.memory_mib).unwrap_or(u32::MAX),
        };
        agent.definition.resources.minus(taken)
    }

    /// How many more jobs the agent can run.
    pub fn free_slots(&self, agent: &Agent) -> u32 {
        let taken = self.index.usage.get(&agent.id).map_or(0, |usage| usage.slots);
        agent.definition.slots.saturating_sub(taken)
    }
}

/// The IDs of earlier registrations to remember when the agent registers again, oldest first.
fn remembered_starts(agent: &Agent) -> Vec<u64> {
    let mut starts = agent.earlier_starts.clone();
    starts.extend(Some(agent.definition.start).filter(|start| *start != 0));
    let surplus = starts.len().saturating_sub(STARTS_MAX);
    starts.split_off(surplus)
}
