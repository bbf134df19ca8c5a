//! Retries jobs that an agent evicted: killed for lack of memory only because other jobs ran on
//! the same machine.
//!
//! The next attempt reserves memory. Placement treats the reservation like `resources.memory`, but
//! the agent does not enforce it as a limit. An evicted job's real need is unknown, so the
//! reservation doubles with each eviction, and the last retry reserves a whole agent.

use steading_model::limits::EVICTIONS_MAX;
use steading_model::{Conclusion, FailureClass};

use super::side_effects::Repetition;
use crate::machine::effect::Rejection;
use crate::machine::proposal::{Lease, Outcome};
use crate::machine::rows::Job;
use crate::machine::state::{ApplyContext, State};

impl State {
    /// Requeues an evicted job if it may be repeated. Otherwise the attempt ends like any other
    /// that ran out of memory.
    pub(crate) fn complete_evicted_attempt(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
        outcome: Outcome,
        used_mib: u32,
    ) -> Result<(), Rejection> {
        let job = self.leased_job(lease).ok_or(Rejection::LeaseStale)?;
        let is_out_of_memory =
            (outcome.conclusion, outcome.class) == (Conclusion::Failure, Some(FailureClass::Oom));
        if !is_out_of_memory || self.is_cancelling(lease) {
            return self.complete_attempt(ctx, lease, outcome);
        }
        let (id, messages) = (job.id, self.messages());
        if job.began_side_effects || self.repetition(job) != Repetition::UntilSideEffects {
            let message = messages.evicted_and_not_repeated(used_mib);
            return self.complete_attempt(ctx, lease, Outcome { message, ..outcome });
        }
        if job.evictions >= EVICTIONS_MAX {
            let message = messages.evicted_too_often(used_mib, job.evictions);
            return self.complete_attempt(ctx, lease, Outcome { message, ..outcome });
        }
        let reserved_mib = self.next_reservation(job, used_mib);
        let total_mib = reserved_mib.max(job.definition.resources.memory_mib);
        let message = messages.evicted_and_retried(used_mib, total_mib);
        self.end_lease(ctx, lease);
        self.remember_attempt(ctx, id, Some(&Outcome { message, ..outcome }));
        self.edit_job(ctx, id, |job| {
            job.evictions += 1;
            job.reserved_mib = reserved_mib;
        });
        self.requeue(ctx, id);
        Ok(())
    }

    /// Returns the reservation for the next attempt. It never exceeds the memory of the agent that
    /// evicted the job, so the job can still be placed.
    fn next_reservation(&self, job: &Job, used_mib: u32) -> u32 {
        // The job's own request is also its limit, so more memory would not help.
        if job.definition.resources.memory_mib > 0 {
            return 0;
        }
        let agent = job.agent.and_then(|agent| self.agent(agent));
        let agent_mib = agent.map_or(0, |agent| agent.definition.resources.memory_mib);
        if job.evictions + 1 == EVICTIONS_MAX {
            return agent_mib;
        }
        used_mib.max(job.reserved_mib).saturating_mul(2).min(agent_mib)
    }
}
