//! Keeps a job away from agents that have lost its attempts.
//!
//! A broken agent fails jobs immediately, so on a full farm it is the only free agent. Without this
//! rule, it would use up the attempts of every queued job within seconds.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use steading_model::{AgentId, FailureClass, Incarnation, Timestamp};

use super::{could_run, missing_tools, project_of};
use crate::machine::index::Lane;
use crate::machine::rows::{Agent, Job};
use crate::machine::state::State;

/// How long a job waits for another agent after its second lost attempt, in milliseconds. Each
/// further loss quadruples the wait, up to `WAITS_MS_MAX`.
///
/// There is no wait after the first loss, and the wait is bounded, because the agent may be healthy
/// while all others are busy.
const WAITS_MS: u64 = 30_000;
const WAITS_MS_MAX: u64 = 480_000;

/// The agents on which a job has lost attempts to infrastructure failures other than preemption.
#[derive(Debug, Default)]
pub(crate) struct LostAttempts {
    pub(crate) at: BTreeSet<AgentId>,
    /// Whether the job avoids all these agents even if it has to wait for another agent.
    pub(crate) waits: bool,
}

impl LostAttempts {
    pub(crate) fn of(
        state: &State,
        job: &Job,
        now: Timestamp,
        connected: &BTreeSet<(AgentId, Incarnation)>,
    ) -> Self {
        if job.infrastructure_retries == 0 {
            return Self::default();
        }
        let Some(project) = project_of(state, job) else { return Self::default() };
        let (mut at, mut wait_ms, mut last) = (BTreeSet::new(), None, Timestamp::default());
        for (_, attempt) in state.earlier_attempts(job.id) {
            if attempt.class.is_some_and(FailureClass::may_be_agent_fault)
                && attempt.started >= job.queued
            {
                wait_ms = Some(wait_ms.map_or(0, |ms: u64| (ms * 4).clamp(WAITS_MS, WAITS_MS_MAX)));
                at.extend(attempt.agent);
                last = attempt.ended;
            }
        }
        let lane = Lane::of(job);
        let least = LazyCell::new(|| missing_tools::fewest_missing(state, &lane, project));
        let would_do = |agent: &Agent| {
            let it = &agent.definition;
            agent.takes_work()
                && agent.serves(project)
                && could_run(agent, &lane)
                && (!missing_tools::is_missing_any(&it.labels)
                    || missing_tools::count_missing(&lane.labels, &it.labels) <= *least)
        };
        let others = connected.iter().filter(|(id, _)| !at.contains(id));
        let waits = Some(now.since_ms(last)) < wait_ms
            && others.filter_map(|(id, _)| state.agent(*id)).any(would_do);
        Self { at, waits }
    }
}
