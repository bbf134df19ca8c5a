//! Derives from the state the effects that a new leader must carry out.

use crate::machine::effect::Effect;
use crate::machine::rows::{Job, JobStatus};
use crate::machine::state::State;
use crate::scheduling::cache_claims::{claim_granted, claim_waits};

impl State {
    /// The effects that a new leader must act on, assuming that it saw no earlier effect. They
    /// cover lease offers and cancellations, runs that need planning, claims on cacheable actions,
    /// and dispatching queued jobs.
    pub fn outstanding(&self) -> Vec<Effect> {
        let mut effects = Vec::new();
        for job in self.leased() {
            push_lease(&mut effects, job);
        }
        for run in self.open_runs().filter(|run| run.is_plan_due()) {
            effects.push(Effect::PlanRun { run: run.id, revision: run.revision });
        }
        for (key, claim) in self.claims.iter() {
            effects.push(claim_granted(key, claim.holder));
            for waiter in self.waiters(&key.0, &key.1) {
                effects.push(claim_waits(key, waiter, claim.holder));
            }
        }
        if self.queue_len() > 0 {
            effects.push(Effect::Dispatch);
        }
        effects
    }
}

fn push_lease(effects: &mut Vec<Effect>, job: &Job) {
    let (JobStatus::Leased { agent, incarnation, cancelling, .. }, Some(lease)) =
        (&job.status, job.lease())
    else {
        return;
    };
    let (agent, incarnation) = (*agent, *incarnation);
    effects.push(Effect::Offer { agent, incarnation, lease });
    if *cancelling {
        effects.push(Effect::Cancel { agent, incarnation, lease });
    }
}
