//! Retries the failed and cancelled jobs of a finished run.
//!
//! Successful jobs are kept. Each failed or cancelled job is queued as its next attempt, with its
//! retry limits reset. Jobs that depend on them are removed and planned again, because the planner
//! must see the new results.
//!
//! Only the proposer has the workflow, so the proposal lists the keys of the dependent jobs. The
//! proposal also includes the run's revision. A finished run changes only through a retry, which
//! increments the revision.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::limits::{JOBS_PER_RUN_MAX, PRIORITY_MAX};
use steading_model::{Conclusion, JobId, Right, Role, RunId, StepCounts, Timestamp, Trust};

use crate::auth::enrollment::subject;
use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::limits::at_most;
use crate::machine::proposal::{Concurrency, NewRun, Request};
use crate::machine::rows::{Job, JobCounts, JobStatus, Matrix};
use crate::machine::state::{ApplyContext, State};
use crate::runs::run_lifecycle::check_size;

impl State {
    pub(crate) fn retry_run(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        request: &Request,
        revision: u32,
        again: &[String],
        concurrency: Option<Option<Concurrency>>,
    ) -> Result<(), Rejection> {
        if self.duplicate_request(ctx.now, request)?.is_some() {
            return Ok(());
        }
        at_most("number of jobs to retry", again.len(), JOBS_PER_RUN_MAX)?;
        let run = self.run(id).ok_or(Rejection::RunUnknown)?;
        if run.definition.is_ephemeral_runner() {
            return Err(Rejection::RunIsEphemeralRunner);
        }
        if !run.has_ended() {
            return Err(Rejection::RunInProgress);
        }
        if run.revision != revision {
            return Err(Rejection::PlanRevision { given: revision, current: run.revision });
        }
        let again: BTreeSet<&String> = again.iter().collect();
        let is_again = |job: &Job| again.contains(&job.definition.key);
        let (mut replanned, mut queued) = (Vec::new(), Vec::new());
        for job in self.jobs_of(id) {
            let failed = job.outcome().is_some_and(|outcome| {
                matches!(outcome.conclusion, Conclusion::Failure | Conclusion::Cancelled)
            });
            // A job without a specification failed during planning, so it must be planned again.
            let has_spec = job.definition.spec.size > 0;
            if is_again(job) || (failed && !has_spec) {
                replanned.push(job.id);
            } else if failed {
                queued.push(job.id);
            }
        }
        let nothing = replanned.is_empty() && queued.is_empty();
        if nothing && run.conclusion == Some(Conclusion::Success) {
            return Err(Rejection::NothingToRetry);
        }
        let project = &run.definition.request.project;
        if self.is_removed(project) {
            return Err(Rejection::ProjectRemoved);
        }
        if run.definition.trust() == Trust::Foreign
            && self.project(project).is_some_and(|project| project.forks_off)
        {
            return Err(Rejection::ForksOff);
        }
        let by = &run.definition.request.principal;
        if run.definition.tenancy.as_ref().is_some_and(|tenancy| tenancy.vouched)
            && !self.still_vouches(by, project.as_str())
        {
            return Err(Rejection::VouchLost);
        }
        self.check_queue_limit(project, run.definition.trust())?;
        let mut definition = Arc::clone(&run.definition);
        if let Some(concurrency) = concurrency {
            definition = Arc::new(NewRun { concurrency, ..NewRun::clone(&definition) });
            check_size(&definition)?;
        }
        let retried_by =
            Some(request.principal.clone()).filter(|it| it != by && self.is_at(LEVEL_0_2));
        self.remember_request(ctx.now, request, id)?;
        // A finished run is in no concurrency group, so its group can safely be changed here.
        self.edit_run(ctx, id, |run| (run.definition, run.retried_by) = (definition, retried_by));
        self.reopen(ctx, id);
        self.requeue_run_status(ctx, id);
        self.remove_jobs_for_replan(ctx, id, &replanned);
        // Recompute the fairness penalties, because only the retried jobs are queued now.
        let takes_turns = self.is_at(LEVEL_0_2);
        for (ahead, job) in (0..).zip(&queued) {
            self.queue_again(ctx, *job, if takes_turns { ahead } else { 0 });
        }
        self.recount_jobs(ctx, id);
        for job in queued {
            // Each deployment needs new approvals. Skip jobs that are no longer queued, because
            // refusing one request can cancel the rest of its matrix.
            if let Some(deploy) =
                self.deploy(job).filter(|_| self.job(job).is_some_and(Job::is_queued))
            {
                self.open_request(
                    ctx,
                    job,
                    Arc::clone(&deploy.definition),
                    Some(&request.principal),
                );
            }
        }
        self.start_run(ctx, id);
        ctx.dispatch = true;
        Ok(())
    }

    fn reopen(&mut self, ctx: &ApplyContext, id: RunId) {
        let retried = self.is_at(LEVEL_0_2).then_some(ctx.now);
        self.edit_run(ctx, id, |run| {
            (run.retried, run.predates_restore) = (retried, false);
            run.conclusion = None;
            run.finished = Timestamp::default();
            run.cancel = None;
            run.complete = false;
            run.stalled = false;
            run.replan = true;
            run.revision += 1;
            run.retries += 1;
            run.needed_planned = 0;
            run.waits = run.definition.concurrency.is_some();
        });
        let from = (id, String::new());
        let matrices = self.matrices.range(from..).map(|(key, _)| key.clone());
        let matrices: Vec<_> = matrices.take_while(|(run, _)| *run == id).collect();
        for key in matrices {
            self.matrices.put(&key, Matrix::default());
        }
    }

    /// Removes the jobs that the planner will recreate. Their artifacts stay until the new jobs
    /// replace them, because a new job may need to read an artifact that the old job overwrote.
    fn remove_jobs_for_replan(&mut self, ctx: &ApplyContext, id: RunId, jobs: &[JobId]) {
        if !self.is_at(LEVEL_0_2) {
            let artifacts = self.artifacts_of(id).filter(|(_, row)| jobs.contains(&row.job));
            self.artifacts.remove_all(artifacts.map(|(name, _)| (id, name.to_owned())).collect());
        }
        if self.is_at(LEVEL_0_2) {
            self.set_aside(ctx, id, jobs);
            self.replace_releases_of(id, jobs);
        }
        for job in jobs {
            self.remove_job(ctx, *job);
        }
    }

    /// Whether the client that attested to a run's ref and commit still has the `vouch` permission
    /// and is not on the deny list.
    pub(crate) fn still_vouches(&self, by: &steading_model::Principal, project: &str) -> bool {
        !self.is_denied(&subject(Role::Client, by.as_str()))
            && self.check_right(by, project, Right::Run, true).is_ok()
    }

    /// The value for [`Job::run_attempt`] of a job that is queued now.
    pub(crate) fn run_attempt(&self, id: RunId) -> Option<u32> {
        self.run(id).filter(|_| self.is_at(LEVEL_0_2)).map(|run| run.retries + 1)
    }

    fn queue_again(&mut self, ctx: &ApplyContext, id: JobId, ahead: u32) {
        self.remember_last_attempt(ctx, id);
        let deploys = self.deploy(id).is_some();
        let run_attempt = self.job(id).and_then(|job| self.run_attempt(job.run));
        self.edit_job(ctx, id, |job| {
            job.status = JobStatus::Queued;
            job.waits = job.definition.concurrency.is_some() || deploys;
            if deploys {
                job.priority = job.priority.min(PRIORITY_MAX);
            }
            job.infrastructure_retries = 0;
            job.user_retries = 0;
            job.preemptions = 0;
            job.evictions = 0;
            job.reserved_mib = 0;
            job.avoid_pool = None;
            job.fairness_penalty = ahead;
            job.run_attempt = run_attempt;
            job.queued = ctx.now;
            job.finished = Timestamp::default();
        });
    }

    /// Recomputes the counters of a reopened run. None of the run's jobs may be leased.
    fn recount_jobs(&mut self, ctx: &ApplyContext, id: RunId) {
        let mut counts = JobCounts::default();
        let mut steps = StepCounts::default();
        let mut needed_ended = 0;
        for job in self.jobs_of(id) {
            counts.total += 1;
            let Some(outcome) = job.outcome() else { continue };
            counts.end(outcome.conclusion, job.definition.continue_on_error);
            needed_ended += u32::from(job.definition.needed);
            steps = steps.plus(outcome.counts);
        }
        let artifacts = u32::try_from(self.artifacts_of(id).count()).unwrap_or(u32::MAX);
        self.edit_run(ctx, id, |run| {
            run.counts = counts;
            run.steps = steps;
            run.needed_ended = needed_ended;
            run.artifacts = artifacts;
        });
    }
}
