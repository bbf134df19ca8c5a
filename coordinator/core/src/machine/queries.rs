//! Read-only queries on the state. Each query takes time proportional to the size of its result.

use std::sync::Arc;

use steading_model::limits::{FINISHED_RUNS_MAX, REQUEST_ID_TTL_MS};
use steading_model::{
    AgentId, Digest, JobId, Principal, ProjectName, RequestId, RunId, Timestamp, Work,
};

use crate::machine::effect::Rejection;
use crate::machine::proposal::Lease;
use crate::machine::rows::{Agent, Artifact, Claim, Job, JobStatus, Run};
use crate::machine::state::State;

impl State {
    /// The jobs that are waiting for another job to execute the same cached step.
    pub fn jobs_waiting_for_claims(&self) -> impl Iterator<Item = &Job> {
        self.waiters.iter().filter_map(|(_, waiter)| self.leased_job(waiter.lease))
    }

    /// The number of accepted proposals. Rows record the version of their last change.
    pub fn version(&self) -> u64 {
        self.meta.version
    }

    /// The number of applied proposals, including rejected proposals.
    pub fn applied(&self) -> u64 {
        self.meta.applied
    }

    /// A hash over every proposal, its outcome and its writes. Replicas that applied the same log
    /// have the same hash.
    pub fn chain(&self) -> [u8; 32] {
        self.meta.chain
    }

    /// The time of the last applied proposal.
    pub fn now(&self) -> Timestamp {
        self.meta.now
    }

    pub fn run(&self, run: RunId) -> Option<&Run> {
        self.runs.get(&run).map(Arc::as_ref)
    }

    /// The number of runs, including finished runs.
    pub fn runs_len(&self) -> usize {
        self.runs.len()
    }

    pub fn runs_newest_first(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().rev().map(|(_, run)| run.as_ref())
    }

    /// The runs that are older than `run`, newest first. Used for pagination.
    pub fn runs_older_than(&self, run: RunId) -> impl Iterator<Item = &Run> {
        self.runs.range(..run).rev().map(|(_, run)| run.as_ref())
    }

    /// Runs that have not ended, oldest first.
    pub fn open_runs(&self) -> impl Iterator<Item = &Run> {
        self.index.open.iter().filter_map(|run| self.run(*run))
    }

    /// The run that an earlier request with this ID resulted in, if the ID is still remembered.
    /// Callers can use this to detect a duplicate before preparing a proposal.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::RequestBodyDiffers`] if the earlier request had a different body.
    pub fn remembered_response(
        &self,
        now: Timestamp,
        request: (ProjectName, Principal, RequestId),
        body: &Digest,
    ) -> Result<Option<RunId>, Rejection> {
        match self.requests.get(&request) {
            Some(answered) if now.since_ms(answered.at) < REQUEST_ID_TTL_MS => {
                if answered.body == *body {
                    Ok(Some(answered.run))
                } else {
                    Err(Rejection::RequestBodyDiffers)
                }
            }
            Some(_) | None => Ok(None),
        }
    }

    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job).map(Arc::as_ref)
    }

    /// The run that the job belongs to.
    pub fn run_of(&self, job: JobId) -> Option<&Run> {
        self.run(self.job(job)?.run)
    }

    /// The run's jobs, sorted by ID.
    pub fn jobs_of(&self, run: RunId) -> impl Iterator<Item = &Job> {
        self.job_ids(run).filter_map(|job| self.job(job))
    }

    /// The run's jobs that changed after `version`, oldest change first.
    pub fn jobs_of_changed_since(&self, run: RunId, version: u64) -> impl Iterator<Item = &Job> {
        let last = (run, u64::MAX, JobId::from_counter(u64::MAX));
        let first = (run, version.saturating_add(1), JobId::default());
        // No version comes after `u64::MAX`, and the range could be inverted in that case.
        let range = (version < u64::MAX).then(|| self.index.jobs_by_version.range(first..=last));
        range.into_iter().flatten().filter_map(|(_, _, job)| self.job(*job))
    }

    /// The run's finished jobs, sorted by ID.
    pub fn ended_jobs_of(&self, run: RunId) -> impl Iterator<Item = &Job> {
        self.jobs_of(run).filter(|job| job.outcome().is_some())
    }

    /// The run's job with this key and matrix index.
    pub fn leg(&self, run: RunId, key: &str, leg: u32) -> Option<&Job> {
        self.index.legs.get(&(run, key.to_owned(), leg)).and_then(|job| self.job(*job))
    }

    /// The number of jobs that wait for an agent. Jobs of runs that are still being submitted are
    /// not counted.
    pub fn queue_len(&self) -> usize {
        self.index.queue_len
    }

    /// The queued jobs, sorted by queue time after adjustments for priority and fairness. Jobs of
    /// the same project are placed in this order.
    pub fn queued(&self) -> Vec<&Job> {
        let projects = self.index.queue.values().flat_map(|projects| projects.values());
        let mut places: Vec<_> = projects.flatten().collect();
        places.sort_unstable();
        places.into_iter().filter_map(|place| self.job(place.job)).collect()
    }

    pub fn agent(&self, agent: AgentId) -> Option<&Agent> {
        self.agents.get(&agent).map(Arc::as_ref)
    }

    pub fn agent_by_name(&self, name: &str) -> Option<&Agent> {
        self.index.agents_by_name.get(name).and_then(|agent| self.agent(*agent))
    }

    /// The agents whose names sort after `name`, in order. Used for pagination.
    pub fn agents_by_name_after(&self, name: &str) -> impl Iterator<Item = &Agent> {
        let after = (std::ops::Bound::Excluded(name.to_owned()), std::ops::Bound::Unbounded);
        self.index.agents_by_name.range(after).filter_map(|(_, agent)| self.agent(*agent))
    }

    /// All agents, sorted by ID.
    pub fn agents(&self) -> impl Iterator<Item = &Agent> {
        self.agents.iter().map(|(_, agent)| agent.as_ref())
    }

    /// The jobs that are leased to the agent, sorted by ID.
    pub fn leases_of(&self, agent: AgentId) -> impl Iterator<Item = &Job> {
        let last = JobId::from_counter(u64::MAX);
        let range = self.index.leases.range((agent, JobId::default())..=(agent, last));
        range.filter_map(|(_, job)| self.job(*job))
    }

    /// All leased jobs, sorted by agent.
    pub fn leased(&self) -> impl Iterator<Item = &Job> {
        self.index.leases.iter().filter_map(|(_, job)| self.job(*job))
    }

    /// The lease of this attempt, if the attempt is still running.
    pub fn lease(&self, work: Work) -> Option<Lease> {
        self.job(work.job).and_then(Job::lease).filter(|lease| lease.work == work)
    }

    /// The lease's job, or `None` if the lease has ended. This check fences off stale reports.
    pub fn leased_job(&self, lease: Lease) -> Option<&Job> {
        self.job(lease.work.job).filter(|job| job.lease() == Some(lease))
    }

    /// Whether the lease is current and its job is being cancelled.
    pub fn is_cancelling(&self, lease: Lease) -> bool {
        let job = self.leased_job(lease);
        job.is_some_and(|job| matches!(job.status, JobStatus::Leased { cancelling: true, .. }))
    }

    /// The run's artifacts, sorted by name.
    pub fn artifacts_of(&self, run: RunId) -> impl Iterator<Item = (&str, &Artifact)> {
        let from = self.artifacts.range((run, String::new())..);
        from.take_while(move |((of, _), _)| *of == run)
            .map(|((_, name), row)| (name.as_str(), row.as_ref()))
    }

    pub fn claim(&self, scope: &ProjectName, action: &Digest) -> Option<&Claim> {
        self.claims.get(&(scope.clone(), *action)).map(Arc::as_ref)
    }

    /// The leases that wait for another lease to execute this action, in arrival order.
    pub fn waiters(&self, scope: &ProjectName, action: &Digest) -> impl Iterator<Item = Lease> {
        let key = (scope.clone(), *action);
        let range = (key.clone(), 0)..=(key, u64::MAX);
        self.waiters.range(range).map(|(_, waiter)| waiter.lease)
    }

    /// Up to `max` runs that [`crate::Proposal::RetireRuns`] may remove now.
    ///
    /// These are the finished runs beyond `keep`, a project's limit or the row limit, and the
    /// partly submitted runs whose submission can no longer be resumed.
    pub fn runs_to_retire(&self, keep: usize, max: usize) -> Vec<RunId> {
        self.runs_to_retire_ended_by(keep, max, Timestamp::from_ms(u64::MAX))
    }

    /// Like [`State::runs_to_retire`], but a run that ended after `ended_by` is exempt from `keep`
    /// and from its project's limit.
    pub fn runs_to_retire_ended_by(
        &self,
        keep: usize,
        max: usize,
        ended_by: Timestamp,
    ) -> Vec<RunId> {
        let finished =
            self.runs_beyond_retention(keep.min(FINISHED_RUNS_MAX), max, ended_by).into_iter();
        let abandoned = self.index.unsealed.iter().map(|(_, run)| *run);
        let abandoned = abandoned.take_while(|run| self.is_abandoned(self.now(), *run));
        finished.chain(abandoned).take(max).collect()
    }

    /// Whether the run's submission was never completed and its request ID has expired, so that the
    /// submitter cannot resume it.
    pub(crate) fn is_abandoned(&self, now: Timestamp, run: RunId) -> bool {
        self.run(run).is_some_and(|run| {
            !run.sealed && !run.has_ended() && now.since_ms(run.created) >= REQUEST_ID_TTL_MS
        })
    }

    pub(crate) fn job_ids(&self, run: RunId) -> impl Iterator<Item = JobId> {
        let last = JobId::from_counter(u64::MAX);
        self.index.jobs_by_run.range((run, JobId::default())..=(run, last)).map(|(_, job)| *job)
    }
}
