//! Explains the state of jobs, especially why a queued job is waiting. Used by the `ExplainJob` RPC
//! and by run watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_core::pools::pool_of;
use steading_core::{Explainer, Job, JobStatus, State, Wait};
use steading_model::limits::ATTEMPTS_KEPT_MAX;
use steading_model::{
    AgentId, Conclusion, FailureClass, Incarnation, JobId, Resources, RunId, counted,
};
use steading_planner::{is_job_or_callee, select_jobs};
use steading_proto::v1;
use steading_proto::v1::wait::Kind;

use super::convert::{UNRECORDED, superseded_attempts};
use crate::runs::intake::documents::ParsedSubmission;
use crate::scheduler::pools::PoolsStatus;
use crate::scheduler::sessions::Sessions;
use crate::util::leadership::Leadership;

/// Explains why jobs wait, using the agent connections and pool status that this coordinator has.
#[derive(Clone, Debug)]
pub(crate) struct WaitExplainer {
    sessions: Arc<Sessions>,
    leadership: Leadership,
    pools: PoolsStatus,
}

impl WaitExplainer {
    pub(crate) fn new(
        sessions: &Arc<Sessions>,
        leadership: &Leadership,
        pools: &PoolsStatus,
    ) -> Self {
        let (leadership, pools) = (leadership.clone(), pools.clone());
        Self { sessions: Arc::clone(sessions), leadership, pools }
    }

    /// Returns the connected agents. Only the leader tracks connections, so a follower returns all
    /// registered agents.
    pub(super) fn connected(&self, state: &State) -> BTreeSet<(AgentId, Incarnation)> {
        if self.leadership.raft_status().leads {
            return self.sessions.connected();
        }
        state.agents().map(|agent| (agent.id, agent.incarnation)).collect()
    }

    /// Returns the agents that declined an offer, with their reasons. Empty on a follower.
    pub(super) fn declined(&self) -> BTreeMap<AgentId, String> {
        match self.leadership.raft_status().leads {
            true => self.sessions.declined(),
            false => BTreeMap::new(),
        }
    }

    /// Fills in the wait reason of each queued job that might wait forever unless someone
    /// intervenes.
    pub(super) fn fill(&self, state: &State, jobs: &mut [v1::Job]) {
        let (connected, declined) = (self.connected(state), self.declined());
        let mut explainer = Explainer::new(state, &connected).declined(&declined);
        let pools = self.pools.activity();
        for job in jobs.iter_mut().filter(|job| job.status() == v1::job::Status::Queued) {
            let row = state.job(JobId::from_counter(job.job_id));
            let waiting =
                row.and_then(|row| reportable_wait(explainer.wait(row), pools.for_job(row)));
            waiting.unwrap_or_default().write_to(job);
        }
    }

    /// Returns the wait reasons of the run's queued jobs, omitting routine waits.
    pub(super) fn of_run(&self, state: &State, run: RunId) -> BTreeMap<JobId, WaitReason> {
        let (connected, declined) = (self.connected(state), self.declined());
        let mut explainer = Explainer::new(state, &connected).declined(&declined);
        let queued = state.jobs_of(run).filter(|job| job.is_queued());
        let pools = self.pools.activity();
        let now_ms = steading_base::now_ms();
        let is_long_over = |job: &Job| {
            !job.has_begun() || now_ms.saturating_sub(job.finished.as_ms()) > TURN_MS_MAX
        };
        // Waiting for busy agents is routine and normally not reported. A run with no running job
        // would then look stuck, so report that reason for one of its jobs. Omit the queue
        // position, which changes constantly.
        let mut looks_stuck = state.run(run).is_some_and(|run| run.counts.leased == 0)
            && state.jobs_of(run).all(is_long_over);
        let queued = queued.filter_map(|job| match explainer.wait(job) {
            Some(Wait::Full { .. }) if std::mem::take(&mut looks_stuck) => {
                Some((job.id, WaitReason::new(Kind::Unspecified, BUSY.to_owned(), BUSY.to_owned())))
            }
            wait => Some((job.id, reportable_wait(wait, pools.for_job(job))?)),
        });
        queued.collect()
    }
}

/// How long after a job ends its run still counts as making progress, in milliseconds. Short gaps
/// are normal because runs take turns on the agents.
const TURN_MS_MAX: u64 = 60_000;

const BUSY: &str = "all matching agents are busy with other runs";

/// The reason why a queued job waits, for the job's API fields `waiting` and `wait`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WaitReason {
    sentence: String,
    wait: Option<v1::Wait>,
}

impl WaitReason {
    fn new(kind: Kind, summary: String, sentence: String) -> Self {
        Self { sentence, wait: Some(v1::Wait { kind: kind.into(), summary }) }
    }

    pub(super) fn write_to(self, job: &mut v1::Job) {
        (job.waiting, job.wait) = (self.sentence, self.wait);
    }
}

fn reportable_wait(wait: Option<Wait>, pool_status: Option<&str>) -> Option<WaitReason> {
    let wait = wait.filter(Wait::is_noteworthy)?;
    let kind = match wait {
        Wait::Group { .. } => Kind::ConcurrencyGroup,
        Wait::Request { .. } | Wait::Target { .. } => Kind::DeploymentRequest,
        Wait::NoAgent if pool_status.is_some() => Kind::Unspecified,
        _ if wait.is_unplaceable() => Kind::NoMatchingAgent,
        _ => Kind::Unspecified,
    };
    let (summary, sentence) = (format!("{wait:#}"), sentence(&wait, pool_status));
    let summary = if sentence.starts_with(&summary) { summary } else { sentence.clone() };
    Some(WaitReason::new(kind, summary, sentence))
}

/// Describes `wait` for the user. `pool_status` adds what the pools are doing, which the replicated
/// state does not record.
fn sentence(wait: &Wait, pool_status: Option<&str>) -> String {
    match (wait, pool_status) {
        // A pool's pod never reconnects once it is gone, so do not name it.
        (Wait::NotConnected { agents } | Wait::Left { agents }, _)
            if agents.iter().all(|it| pool_of(it).is_some()) =>
        {
            sentence(
                &Wait::NoAgent,
                pool_status.or(Some("no pod is starting; run `stead agents` to see the pools")),
            )
        }
        (Wait::NoAgent, Some(pool_status)) => format!("no agent is available yet: {pool_status}"),
        (_, Some(pool_status))
            if wait.is_unplaceable()
                || matches!(
                    wait,
                    Wait::NotConnected { .. } | Wait::Left { .. } | Wait::NotAccepting { .. }
                ) =>
        {
            format!("{wait}; meanwhile {pool_status}")
        }
        _ => wait.to_string(),
    }
}

/// Explains the run's jobs that match `named`, including jobs that have not been planned yet.
pub(super) fn explain(
    state: &State,
    waits: &WaitExplainer,
    run: RunId,
    parsed: Option<&ParsedSubmission>,
    named: &str,
) -> Vec<v1::JobExplanation> {
    let (connected, declined, pools) =
        (waits.connected(state), waits.declined(), waits.pools.activity());
    let kept_back = waits.sessions.short_jobs.slots;
    let mut explainer =
        Explainer::new(state, &connected).declined(&declined).reserved_slots(kept_back);
    let may_plan_more = state.run(run).is_some_and(|run| !run.complete);
    let mut jobs = Vec::from_iter(state.jobs_of(run));
    if let Some(job) =
        jobs.iter().find(|job| named == job.id.to_string() || named == counter(job.id))
    {
        jobs = vec![job];
    } else if !named.is_empty() {
        let all = Vec::from_iter(jobs.iter().map(|it| (&*it.definition.key, &*it.definition.name)));
        jobs = select_jobs(named, &all, may_plan_more).into_iter().map(|at| jobs[at]).collect();
    }
    let mut explained = Vec::from_iter(jobs.into_iter().map(|job| {
        let it = explain_job(state, &mut explainer, job, pools.for_job(job));
        v1::JobExplanation { hopeless: it.hopeless && !waits.pools.is_scaling_up_for(job), ..it }
    }));
    let left_out = parsed.map(ParsedSubmission::left_out).unwrap_or_default();
    let all = parsed.into_iter().flat_map(|parsed| &parsed.pipeline.jobs);
    let is_unknown = explained.is_empty();
    let unplanned = all.filter(|job| !left_out.contains(&*job.key)).filter(|job| {
        let name = job.name.as_ref().map_or(&job.key, |name| &name.value);
        let is_called = named.strip_prefix(name).is_some_and(|rest| rest.starts_with(" / "));
        let is_within = job.call.is_some() && (is_called || is_job_or_callee(named, &job.key));
        let is_to_come = match key_of(state, run, &job.key) {
            None => {
                is_within
                    || named.is_empty()
                    || !select_jobs(named, &[(&job.key, name)], true).is_empty()
            }
            // A job inside a reusable workflow may also be unplanned, because it has its own
            // `needs`.
            Some(_) => is_within && is_unknown,
        };
        may_plan_more && is_to_come
    });
    explained.extend(unplanned.map(|job| v1::JobExplanation {
        key: job.key.clone(),
        name: job.key.clone(),
        state: not_planned(state, run, job),
        ..Default::default()
    }));
    explained
}

fn counter(id: JobId) -> String {
    id.counter().to_string()
}

fn key_of<'a>(state: &'a State, run: RunId, key: &str) -> Option<&'a Job> {
    state.jobs_of(run).find(|job| is_job_or_callee(&job.definition.key, key))
}

fn not_planned(state: &State, run: RunId, job: &steading_workflow::Job) -> String {
    let open = job.needs.iter().filter(|need| {
        let mut legs = state
            .jobs_of(run)
            .filter(|job| is_job_or_callee(&job.definition.key, &need.key))
            .peekable();
        legs.peek().is_none() || legs.any(|leg| leg.outcome().is_none())
    });
    let open: Vec<&str> = open.map(|need| need.key.as_str()).collect();
    match open.as_slice() {
        [] if key_of(state, run, &job.key).is_some() => {
            "the called workflow has not created a matching job yet".to_owned()
        }
        [] => "about to be queued".to_owned(),
        open => format!("waiting for the jobs it needs: {}", open.join(", ")),
    }
}

fn explain_job(
    state: &State,
    explainer: &mut Explainer<'_>,
    job: &Job,
    pool_status: Option<&str>,
) -> v1::JobExplanation {
    let agent = job.agent.and_then(|agent| state.agent(agent));
    let agent = agent.map_or("a removed agent", |agent| agent.definition.name.as_str());
    let wait = explainer.explain(job);
    let text = match (&job.status, &wait) {
        (JobStatus::Queued, Some(wait @ Wait::Full { ahead: 0, .. }))
            if job.resources() != Resources::default() =>
        {
            format!("waiting: {wait}, although smaller jobs may start first for a while")
        }
        (JobStatus::Queued, Some(wait)) => format!("waiting: {}", sentence(wait, pool_status)),
        (JobStatus::Queued, None) => "waiting".to_owned(),
        (JobStatus::Leased { cancelling: true, .. }, _) => {
            format!("attempt {} is being cancelled on {agent}", job.attempts)
        }
        (JobStatus::Leased { .. }, _) if explainer.is_agent_disconnected(job) => format!(
            "attempt {} is on {agent}, which is disconnected; the attempt is lost if its lease \
             expires",
            job.attempts
        ),
        (JobStatus::Leased { .. }, _) => format!("attempt {} is running on {agent}", job.attempts),
        (JobStatus::Done { outcome }, _) => {
            // Omit the failure class if the conclusion already implies it: a user error or a
            // cancellation.
            let says_more = |class: &FailureClass| {
                outcome.conclusion != Conclusion::Success
                    && !matches!(class, FailureClass::User | FailureClass::Cancelled)
            };
            let class = outcome.class.filter(says_more);
            let class =
                class.map_or_else(String::new, |class| format!(" ({})", class.description()));
            let place = match job.has_begun() {
                true => format!(", attempt {} on {agent}", job.attempts),
                false => String::new(),
            };
            let message = match state.why_ended(job) {
                message if steading_core::is_generic_cancel_message(&message) => String::new(),
                message => format!(": {message}"),
            };
            format!("{}{class}{place}{message}", outcome.conclusion)
        }
    };
    let attempts = attempts(state, job);
    let text = match (superseded_attempts(job) as usize).saturating_sub(attempts.len()) {
        // Only `ATTEMPTS_KEPT_MAX` attempts are recorded per job. At that limit, a missing attempt
        // may simply have been pruned, so do not report that it never started.
        more @ 1.. if (attempts.len() as u64) < ATTEMPTS_KEPT_MAX => {
            format!("{text}; {} {UNRECORDED}", counted(more as u64, "earlier attempt"))
        }
        _ => text,
    };
    let cancel = state.run(job.run).and_then(|run| run.cancel.as_ref());
    let stale = state.stale_results(job.id);
    v1::JobExplanation {
        job_id: job.id.counter(),
        key: job.definition.key.clone(),
        name: job.definition.name.clone(),
        state: text,
        // Also flag jobs whose only matching agents have left or are cordoned, although such jobs
        // are never failed automatically.
        hopeless: wait.is_some_and(|wait| {
            wait.is_unplaceable()
                || matches!(
                    wait,
                    Wait::Left { .. }
                        | Wait::OtherProject { .. }
                        | Wait::NotAccepting { rest: true, .. }
                )
        }),
        attempts,
        stale_results: stale.map_or(0, |stale| stale.count),
        stale_attempt: stale.map_or(0, |stale| stale.attempt),
        stale_ms: stale.map_or(0, |stale| stale.at.as_ms()),
        cancel_reason: cancel.map_or_else(String::new, |cancel| cancel.reason.clone()),
    }
}

fn attempts(state: &State, job: &Job) -> Vec<v1::EndedAttempt> {
    let name = |agent: AgentId| state.agent(agent).map(|agent| agent.definition.name.clone());
    let attempts = state.earlier_attempts(job.id).map(|(number, row)| v1::EndedAttempt {
        attempt: u32::try_from(number).unwrap_or(u32::MAX),
        agent: row.agent.and_then(name).unwrap_or_default(),
        failure_class: row.class.map_or(v1::FailureClass::Unspecified, Into::into).into(),
        message: row.display_message(),
        started_ms: row.started.as_ms(),
        ended_ms: row.ended.as_ms(),
    });
    attempts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_reason_shows_pool_status_and_omits_deleted_pods() {
        let gone = |name: &str| Wait::NotConnected { agents: vec![name.to_owned()] };
        assert_eq!(sentence(&Wait::NoAgent, None), "the farm has no agents");
        for wait in [Wait::NoAgent, gone("p-00000000aa")] {
            assert_eq!(sentence(&wait, Some("p grows")), "no agent is available yet: p grows");
        }
        assert!(sentence(&gone("p-00000000aa"), None).contains("no pod is starting"));
        assert!(sentence(&gone("vm-1"), Some("p grows")).ends_with("vm-1; meanwhile p grows"));
        assert_eq!(sentence(&Wait::Submitting, Some("p grows")), Wait::Submitting.to_string());
    }
}
