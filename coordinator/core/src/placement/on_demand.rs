//! Keeps jobs with side effects off spot machines if that delays them only briefly.
//!
//! A preemption fails such a job instead of restarting it. The job therefore takes an on-demand
//! agent if one is free, and waits briefly for a busy one. An explicit `spot` setting overrides
//! this.

use std::collections::BTreeSet;

use steading_model::{AgentId, Incarnation, Provisioning, Timestamp};

use super::could_run;
use crate::machine::index::Lane;
use crate::machine::rows::Job;
use crate::machine::state::State;

/// How long after being queued a job waits for a busy on-demand agent, in milliseconds.
const WAIT_MS: u64 = 30_000;

pub(crate) fn is_preferred(state: &State, job: &Job) -> bool {
    job.definition.spot.is_none() && state.expects_side_effects(job)
}

/// Whether the job still waits for an on-demand agent. It never waits if no connected on-demand
/// agent could run it.
pub(crate) fn is_awaited(
    state: &State,
    job: &Job,
    now: Timestamp,
    connected: &BTreeSet<(AgentId, Incarnation)>,
) -> bool {
    now.since_ms(job.queued) < WAIT_MS && is_preferred(state, job) && {
        let lane = Lane { provisioning: Some(Provisioning::OnDemand), ..Lane::of(job) };
        let mut agents = connected.iter().filter_map(|(id, _)| state.agent(*id));
        agents.any(|agent| agent.takes_work() && could_run(agent, &lane))
    }
}
