//! Cordons, drains and removes agents, and requeues the jobs that a departing agent hands back.

use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_model::{AgentId, Incarnation, RequestId, Role};

use crate::auth::enrollment::{REMOVED, subject};
use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{DENIED_MAX, at_most, check_capacity};
use crate::machine::proposal::Lease;
use crate::machine::rows::{Agent, Drain, JobStatus};
use crate::machine::state::{ApplyContext, HandedBack, State};
use crate::runs::job_lifecycle::cancelled;

impl State {
    pub(crate) fn hand_back(
        &mut self,
        ctx: &mut ApplyContext,
        back: HandedBack,
        leases: &[Lease],
    ) -> Result<(), Rejection> {
        let max = ASSIGNMENTS_PER_PROPOSAL_MAX;
        at_most("number of leases in a proposal", leases.len(), max)?;
        let agent = self.agent(back.agent).ok_or(Rejection::AgentUnknown)?;
        if agent.incarnation != back.incarnation {
            return Err(Rejection::IncarnationStale);
        }
        let pool = agent.definition.pool.clone();
        if let Some(window_ms) = back.window_ms
            && agent.shutdown_at == Default::default()
        {
            let row = Agent {
                shutdown_at: ctx.now.plus_ms(window_ms.max(1)),
                version: ctx.version,
                ..agent.clone()
            };
            self.set_agent(back.agent, Some(row));
        }
        for &lease in leases {
            if self.holder(lease) != Some((back.agent, back.incarnation)) {
                continue;
            }
            let job = lease.work.job;
            let cancelling = self.is_cancelling(lease);
            self.end_lease(ctx, lease);
            if cancelling {
                self.finish_job(ctx, job, cancelled(&self.messages().job_cancelled()));
                continue;
            }
            self.remember_attempt(ctx, job, None);
            if back.preempted {
                // The pool is losing machines, so prefer another pool. Count at most one
                // preemption, because the job had not started and must not use up its retries.
                let is_free = self.is_at(LEVEL_0_2);
                self.edit_job(ctx, job, |job| {
                    job.preemptions = match is_free {
                        true => job.preemptions.max(1),
                        false => job.preemptions.saturating_add(1),
                    };
                    job.avoid_pool = Some(pool.clone());
                });
            }
            self.requeue(ctx, job);
        }
        Ok(())
    }

    /// The agent and incarnation that hold the lease.
    pub fn holder(&self, lease: Lease) -> Option<(AgentId, Incarnation)> {
        match self.leased_job(lease)?.status {
            JobStatus::Leased { agent, incarnation, .. } => Some((agent, incarnation)),
            JobStatus::Queued | JobStatus::Done { .. } => None,
        }
    }

    pub(crate) fn cordon_agent(
        &mut self,
        ctx: &mut ApplyContext,
        name: &str,
        cordoned: bool,
    ) -> Result<(), Rejection> {
        let agent = self.agent_by_name(name).ok_or(Rejection::AgentUnknown)?.clone();
        if agent.removed {
            return Err(Rejection::AgentRemoved);
        }
        let (id, incarnation) = (agent.id, agent.incarnation);
        let ends_drain = !cordoned && agent.drain.is_some();
        if agent.cordoned == cordoned && !ends_drain {
            return Ok(());
        }
        let drain = agent.drain.clone().filter(|_| cordoned);
        self.set_agent(id, Some(Agent { cordoned, drain, version: ctx.version, ..agent }));
        if ends_drain {
            ctx.effects.push(Effect::Empty { agent: id, incarnation });
        }
        ctx.dispatch |= !cordoned;
        Ok(())
    }

    pub(crate) fn drain_agent(
        &mut self,
        ctx: &mut ApplyContext,
        name: &str,
        request: RequestId,
        deadline_ms: Option<u64>,
    ) -> Result<(), Rejection> {
        let agent = self.agent_by_name(name).ok_or(Rejection::AgentUnknown)?.clone();
        if agent.removed {
            return Err(Rejection::AgentRemoved);
        }
        if agent.drain.as_ref().is_some_and(|drain| drain.request == request) {
            return Ok(());
        }
        let (id, incarnation) = (agent.id, agent.incarnation);
        let deadline = deadline_ms.map(|ms| ctx.now.plus_ms(ms));
        let drain = Some(Drain { request, since: ctx.now, deadline });
        // A drained agent stays cordoned until an operator uncordons it.
        let row = Agent { cordoned: true, drain, version: ctx.version, ..agent };
        self.set_agent(id, Some(row));
        ctx.effects.push(Effect::Empty { agent: id, incarnation });
        Ok(())
    }

    pub(crate) fn remove_agent(
        &mut self,
        ctx: &mut ApplyContext,
        name: &str,
    ) -> Result<(), Rejection> {
        let agent = self.agent_by_name(name).ok_or(Rejection::AgentUnknown)?.clone();
        if agent.removed {
            return Ok(());
        }
        let (id, incarnation) = (agent.id, agent.incarnation);
        check_capacity("denials", self.denied.len(), DENIED_MAX)?;
        let row = Agent { removed: true, retired: true, version: ctx.version, ..agent };
        self.set_agent(id, Some(row));
        ctx.effects.push(Effect::Empty { agent: id, incarnation });
        if self.leases_of(id).next().is_none() {
            self.deny_removed(ctx, id);
        }
        Ok(())
    }

    /// Puts a removed agent on the deny list. Called once the agent holds no leases, because it
    /// needs its certificate to hand them back.
    pub(crate) fn deny_removed(&mut self, ctx: &ApplyContext, agent: AgentId) {
        let Some(agent) = self.agent(agent).filter(|agent| agent.removed) else { return };
        let who = subject(Role::Agent, &agent.definition.name);
        // Ignore a full deny list: a removed agent cannot register in any case.
        if let Ok(by) = "farm".parse() {
            let _ = self.deny(ctx, who, REMOVED, by);
        }
    }
}
