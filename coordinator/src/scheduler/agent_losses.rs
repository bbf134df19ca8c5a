//! Tracks agents that keep losing jobs, for example by crashing or disconnecting while a job runs.
//!
//! Placement prefers other agents for new jobs. Operators are notified once a lost job has finished
//! on another agent, which shows that the job itself did not cause the loss.
//!
//! The farm does not eject an agent that loses jobs, as a load balancer would eject a failing
//! server. A job can itself cause the loss, so ejection would let an untrusted job disable the
//! whole farm. An agent stops taking jobs only because of its own health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Job, Lease, State};
use steading_model::{AgentId, FailureClass};
use tokio::time::Instant;

/// How long placement prefers other agents after a loss.
const AVOIDED_FOR: Duration = Duration::from_secs(600);
/// Number of consecutive losses at which operators are warned. The warning lasts for `WARNING_TTL`
/// after the last loss.
const WARNING_LOSSES: u32 = 3;
const WARNING_TTL: Duration = Duration::from_secs(3_600);

/// Number of consecutive restarts at which operators are warned. Each restart must follow the
/// previous one within `STARTS_WITHIN`, which is also how long the warning lasts.
const WARNING_RESTARTS: u32 = 10;
const STARTS_WITHIN: Duration = Duration::from_secs(15);

/// The job losses and restarts of each agent, as seen by this leader.
#[derive(Debug, Default)]
pub(crate) struct AgentLosses {
    in_a_row: Mutex<BTreeMap<AgentId, LossStreak>>,
    /// For each agent that restarted recently: the number of consecutive restarts and the time of
    /// the last.
    starts: Mutex<BTreeMap<AgentId, (u32, Instant)>>,
}

#[derive(Debug)]
struct LossStreak {
    /// Consecutive losses. Jobs that the agent held at the same time count as one loss.
    count: u32,
    /// Whether a lost job has since finished on another agent, which shows that the job was not the
    /// cause.
    is_to_blame: bool,
    /// The time of the last loss. The next fields hold the state version at that time and the
    /// command that shows the attempt's log.
    at: Instant,
    version: u64,
    log: String,
}

impl AgentLosses {
    /// Records how an attempt ended. A `class` of `None` means success.
    pub(crate) fn note(&self, state: &State, lease: Lease, class: Option<FailureClass>) {
        let Some((job, agent)) = state.leased_job(lease).and_then(|it| Some((it, it.agent?)))
        else {
            return;
        };
        let mut all = self.in_a_row.lock();
        if class.is_some_and(FailureClass::may_be_agent_fault) {
            let (count, is_to_blame) = all.get(&agent).map_or((1, false), |it| {
                (it.count.saturating_add((job.version > it.version).into()), it.is_to_blame)
            });
            let log = format!("stead logs {} {} --attempt {}", job.run, job.id, job.attempts);
            all.insert(
                agent,
                LossStreak {
                    count,
                    is_to_blame,
                    at: Instant::now(),
                    version: state.version(),
                    log,
                },
            );
        } else if matches!(class, None | Some(FailureClass::User)) {
            all.remove(&agent);
            for (_, earlier) in state.earlier_attempts(job.id) {
                if let Some(it) = earlier.agent.and_then(|agent| all.get_mut(&agent)) {
                    it.is_to_blame |= earlier.class.is_some_and(FailureClass::may_be_agent_fault);
                }
            }
        }
    }

    /// Records that an agent has restarted. Any lease that it holds counts as a loss. If it holds
    /// none, its losses are cleared, because the restart may have fixed it.
    pub(crate) fn note_start(&self, state: &State, agent: AgentId) {
        let mut starts = self.starts.lock();
        starts.retain(|_, (_, at)| at.elapsed() < STARTS_WITHIN);
        let count = starts.get(&agent).map_or(1, |(count, _)| count.saturating_add(1));
        starts.insert(agent, (count, Instant::now()));
        drop(starts);
        match state.leases_of(agent).find_map(Job::lease) {
            Some(lease) => self.note(state, lease, Some(FailureClass::AgentLost)),
            None => drop(self.in_a_row.lock().remove(&agent)),
        }
    }

    /// Clears all recorded losses after a change of leader.
    pub(crate) fn forget_all(&self) {
        self.in_a_row.lock().clear();
    }

    /// The agents that should get a job only if no other agent has capacity.
    pub(crate) fn avoided(&self) -> BTreeSet<AgentId> {
        let mut all = self.in_a_row.lock();
        all.retain(|_, it| it.at.elapsed() < WARNING_TTL);
        all.iter().filter(|(_, it)| it.at.elapsed() < AVOIDED_FOR).map(|(id, _)| *id).collect()
    }

    /// The warning to show operators about this agent, if any.
    pub(crate) fn warning(&self, agent: AgentId) -> Option<String> {
        if let Some((count @ WARNING_RESTARTS.., at)) = self.starts.lock().get(&agent).copied()
            && at.elapsed() < STARTS_WITHIN
        {
            return Some(format!(
                "the agent restarted {count} times in a row; either it is crashing or another \
                 machine has a copy of its data directory"
            ));
        }
        let all = self.in_a_row.lock();
        let LossStreak { count, is_to_blame, at, log, .. } = all.get(&agent)?;
        (*is_to_blame && *count >= WARNING_LOSSES && at.elapsed() < WARNING_TTL).then(|| {
            format!(
                "it lost {count} jobs in a row, although other agents can run them; see `{log}`"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn restart_loop_is_reported_while_it_lasts() {
        let (state, agent) = (State::default(), AgentId::from_counter(1));
        for (pause, is_reported) in [(STARTS_WITHIN, false), (STARTS_WITHIN / 2, true)] {
            let losses = AgentLosses::default();
            for _ in 0..WARNING_RESTARTS {
                assert_eq!(losses.warning(agent), None);
                tokio::time::advance(pause).await;
                losses.note_start(&state, agent);
            }
            assert_eq!(losses.warning(agent).is_some(), is_reported);
            tokio::time::advance(STARTS_WITHIN).await;
            assert_eq!(losses.warning(agent), None);
        }
    }
}
