//! Admits, extends, cancels, finishes and removes runs, and remembers request IDs to make client
//! requests idempotent.

use std::sync::Arc;

use steading_model::codec::Encode;
use steading_model::limits::{
    CANCEL_REASON_BYTES_MAX, JOBS_PER_PROPOSAL_MAX, REQUEST_ID_TTL_MS, RUN_DEFINITION_BYTES_MAX,
    RUNS_PER_RETIREMENT_MAX, truncate_utf8,
};
use steading_model::{Conclusion, JobId, Principal, RunId, StepCounts, Timestamp};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{
    JOBS_PER_RUN_MAX, REQUESTS_FORGOTTEN_MAX, ROWS_PER_RETIREMENT_MAX, at_most,
};
use crate::machine::proposal::{NewJob, NewRun, Request};
use crate::machine::rows::{AppliedRequest, Cancel, Job, JobCounts, Member, Run};
use crate::machine::state::{ApplyContext, GroupStep, State};

impl State {
    pub(crate) fn admit_run(
        &mut self,
        ctx: &mut ApplyContext,
        run: NewRun,
        jobs: Vec<NewJob>,
        sealed: bool,
        complete: bool,
    ) -> Result<(), Rejection> {
        if let Some(run) = self.duplicate_request(ctx.now, &run.request)? {
            ctx.effects.push(Effect::Admitted { run, repeated: true });
            return Ok(());
        }
        let id = self.meta.counters.run.next();
        if self.is_at(LEVEL_0_2) && jobs.iter().any(|job| job.is_rollback) {
            // Exempt rollbacks from the project's limits. Any submitter can exhaust those limits,
            // and only an admin can raise them.
            self.check_run_except_project_limits(ctx, &run)?;
            self.store_request_id(ctx.now, &run.request, id, false)?;
        } else {
            self.check_new_run(ctx, &run)?;
            self.remember_request(ctx.now, &run.request, id)?;
        }
        self.begin_run(ctx, run, jobs, (sealed, complete)).map(drop)
    }

    pub(crate) fn check_new_run(
        &mut self,
        ctx: &ApplyContext,
        run: &NewRun,
    ) -> Result<(), Rejection> {
        self.check_run_except_project_limits(ctx, run)?;
        self.check_queue_limit(&run.request.project, run.trust())
    }

    fn check_run_except_project_limits(
        &mut self,
        ctx: &ApplyContext,
        run: &NewRun,
    ) -> Result<(), Rejection> {
        check_size(run)?;
        self.check_run_quota(&run.request.principal)?;
        self.check_tenancy(ctx, run)
    }

    pub(crate) fn begin_run(
        &mut self,
        ctx: &mut ApplyContext,
        run: NewRun,
        jobs: Vec<NewJob>,
        (sealed, complete): (bool, bool),
    ) -> Result<RunId, Rejection> {
        let id = self.meta.counters.run.next();
        self.meta.counters.run = id;
        ctx.effects.push(Effect::Admitted { run: id, repeated: false });
        let waits = run.concurrency.is_some();
        let row = Run {
            id,
            definition: Arc::new(run),
            sealed: false,
            complete,
            revision: 0,
            needed_planned: 0,
            needed_ended: 0,
            cancel: None,
            counts: JobCounts::default(),
            steps: StepCounts::default(),
            artifacts: 0,
            conclusion: None,
            created: ctx.now,
            finished: Timestamp::default(),
            version: ctx.version,
            stalled: false,
            waits,
            replan: false,
            retries: 0,
            retried: None,
            predates_restore: false,
            retried_by: None,
        };
        self.set_run(ctx, id, Some(row));
        self.add_jobs(ctx, id, jobs)?;
        if sealed {
            self.seal(ctx, id);
        }
        Ok(id)
    }

    pub(crate) fn append_jobs(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        offset: u32,
        jobs: Vec<NewJob>,
        sealed: bool,
    ) -> Result<(), Rejection> {
        let run = self.open_run(id)?;
        if run.sealed {
            return Err(Rejection::RunSealed);
        }
        if offset != run.counts.total {
            return Err(Rejection::ChunkOffset { given: offset, admitted: run.counts.total });
        }
        self.add_jobs(ctx, id, jobs)?;
        if sealed {
            self.seal(ctx, id);
        }
        Ok(())
    }

    pub(crate) fn extend_run(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        revision: u32,
        seen: u32,
        jobs: Vec<NewJob>,
        complete: bool,
    ) -> Result<(), Rejection> {
        let run = self.open_run(id)?;
        if !run.sealed {
            return Err(Rejection::RunNotSealed);
        }
        if revision != run.revision && !has_bug!(PlanTwice) {
            return Err(Rejection::PlanRevision { given: revision, current: run.revision });
        }
        if run.complete {
            return Err(Rejection::PlanComplete);
        }
        at_most("number of finished jobs", seen as usize, run.needed_ended as usize)?;
        self.edit_run(ctx, id, |run| {
            run.revision += 1;
            run.needed_planned = run.needed_planned.max(seen);
            run.complete = complete;
            // A large plan arrives in batches. Keep `replan` set until the last batch, so that the
            // run is planned again if the rest never arrives. An empty plan has no further batches.
            run.replan &= !complete && !jobs.is_empty();
            run.stalled = jobs.is_empty() && run.counts.unfinished() == 0;
        });
        match jobs.as_slice() {
            // The planner reports an error as a single failed job that completes the run. That job
            // is exempt from the job limits, because a run has at most one.
            [job] if complete && failed_in_planning(job) && self.is_at(LEVEL_0_2) => {
                jobs.into_iter().try_for_each(|job| self.add_job(ctx, id, job))
            }
            _ => self.add_jobs(ctx, id, jobs),
        }?;
        self.release_finished_locks(ctx, id);
        Ok(())
    }

    /// Cancels a run at a user's request. With `force`, `always()` jobs are also cancelled, or
    /// never planned.
    pub(crate) fn cancel_run(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        request: &Request,
        reason: &str,
        force: bool,
    ) -> Result<(), Rejection> {
        if self.duplicate_request(ctx.now, request)?.is_some() {
            return Ok(());
        }
        let run = self.open_run(id)?;
        let first = run.cancel.is_none();
        let remembered = self.remember_request(ctx.now, request, id);
        // Allow the cancellation even if the request ID cannot be stored, so that a client at its
        // quota can still free capacity.
        if !self.is_at(LEVEL_0_2) {
            remembered?;
        }
        if first {
            let principal = Some(request.principal.clone());
            self.cancel_open_run(ctx, id, principal, reason);
        } else {
            self.cancel_jobs_awaiting_rules(ctx, id);
        }
        if force {
            let forced = self.is_at(LEVEL_0_2);
            self.edit_run(ctx, id, |run| {
                run.complete = true;
                run.revision += 1;
                run.cancel.iter_mut().for_each(|cancel| cancel.forced = forced);
            });
            for job in Vec::from_iter(self.job_ids(id)) {
                // An agent that already received the normal cancellation must be signalled again,
                // now that the cancellation is forced.
                if let Some(lease) = self
                    .job(job)
                    .and_then(Job::lease)
                    .filter(|it| forced && !first && self.is_cancelling(*it))
                    && let Some((agent, incarnation)) = self.holder(lease)
                {
                    ctx.effects.push(Effect::Cancel { agent, incarnation, lease });
                }
                self.cancel_job(ctx, job, "the run was cancelled");
            }
        }
        Ok(())
    }

    /// Whether the job's steps must be stopped immediately. Never true for a deployment, which may
    /// be rolling back.
    pub fn is_forced(&self, job: &Job) -> bool {
        let cancel = self.run(job.run).and_then(|run| run.cancel.as_ref());
        cancel.is_some_and(|it| it.forced) && self.request_of(job.id).is_none()
    }

    /// Cancels a run that is in progress and not yet cancelled. `principal` is `None` if the farm
    /// cancels the run itself.
    pub(crate) fn cancel_open_run(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        principal: Option<Principal>,
        reason: &str,
    ) {
        let Some(run) = self.run(id) else { return };
        let (started, sealed) = (run.is_started() || self.is_started_deploy_run(id), run.sealed);
        let by_farm = principal.is_none();
        let cancel = Cancel {
            principal: principal.unwrap_or_else(|| run.definition.request.principal.clone()),
            reason: truncate_utf8(reason, CANCEL_REASON_BYTES_MAX).to_owned(),
            at: ctx.now,
            by_farm,
            forced: false,
        };
        self.edit_run(ctx, id, |run| {
            run.cancel = Some(cancel);
            // Invalidate any plan in flight, which would start jobs as if the run had not been
            // cancelled.
            run.revision += 1;
            // A run that is still being submitted or waits for its concurrency group has started
            // nothing and needs no cleanup. It ends here, even if its submitter had more jobs to
            // add.
            run.complete |= !started;
        });
        let why = if by_farm { reason } else { "the run was cancelled" };
        let jobs = self.jobs_of(id).filter(|job| !(started && self.outlives_cancel(job)));
        for job in Vec::from_iter(jobs.map(|job| job.id)) {
            self.cancel_job(ctx, job, why);
        }
        if !sealed {
            self.seal(ctx, id);
        }
    }

    pub(crate) fn retire_runs(
        &mut self,
        ctx: &mut ApplyContext,
        runs: &[RunId],
    ) -> Result<(), Rejection> {
        at_most("number of runs to delete", runs.len(), RUNS_PER_RETIREMENT_MAX)?;
        let bounded = self.is_at(LEVEL_0_2);
        let mut left = if bounded { ROWS_PER_RETIREMENT_MAX } else { usize::MAX };
        for &id in runs {
            // Skip runs that are in progress, and runs that another leader has already removed.
            let ended = self.run(id).is_some_and(Run::has_ended);
            if ended || self.is_abandoned(ctx.now, id) {
                let before = self.rows_len();
                self.remove_earlier_attempts(id, left);
                if before - self.rows_len() < left {
                    self.remove_run(ctx, id);
                }
                left = left.saturating_sub(before - self.rows_len());
            }
            if left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Removes up to `max` attempt rows of a run that is being removed.
    fn remove_earlier_attempts(&mut self, id: RunId, max: usize) {
        let jobs = self.job_ids(id);
        let attempts = jobs.flat_map(|job| self.earlier_attempts(job).map(move |it| (job, it.0)));
        self.attempts.remove_all(attempts.take(max).collect());
    }

    pub(crate) fn remove_run(&mut self, ctx: &ApplyContext, id: RunId) {
        self.remove_check(ctx, id);
        let jobs: Vec<JobId> = self.job_ids(id).collect();
        for job in jobs {
            self.remove_job(ctx, job);
        }
        self.remove_superseded(id, None);
        let of_run = |key: &(RunId, String)| (key.0 == id).then(|| key.clone());
        let from = (id, String::new());
        let matrices = self.matrices.range(from.clone()..);
        self.matrices.remove_all(matrices.map_while(|(key, _)| of_run(key)).collect());
        let artifacts = self.artifacts.range(from..);
        self.artifacts.remove_all(artifacts.map_while(|(key, _)| of_run(key)).collect());
        let project = self.run(id).map(|run| run.definition.request.project.clone());
        self.set_run(ctx, id, None);
        if let Some(project) = project {
            self.purge_project_if_removed(&project);
        }
    }

    /// Marks the run's submission as complete, which lets its jobs start.
    fn seal(&mut self, ctx: &mut ApplyContext, id: RunId) {
        self.edit_run(ctx, id, |run| run.sealed = true);
        self.start_run(ctx, id);
        ctx.dispatch = true;
    }

    fn add_jobs(
        &mut self,
        ctx: &mut ApplyContext,
        id: RunId,
        jobs: Vec<NewJob>,
    ) -> Result<(), Rejection> {
        at_most("number of jobs in a proposal", jobs.len(), JOBS_PER_PROPOSAL_MAX)?;
        self.check_job_capacity(id, jobs.len())?;
        let total = self.run(id).map_or(0, |run| run.counts.total as usize);
        at_most("number of jobs in the run", total + jobs.len(), JOBS_PER_RUN_MAX)?;
        for job in jobs {
            self.add_job(ctx, id, job)?;
        }
        Ok(())
    }

    /// Finishes the run if it has no unfinished jobs and no plan is due. Called for every run that
    /// an accepted proposal wrote.
    pub(crate) fn finish_run_if_done(&mut self, ctx: &mut ApplyContext, id: RunId) {
        let Some(run) = self.run(id) else { return };
        let goes_on = run.has_ended() || !run.sealed || run.is_plan_due();
        if goes_on || run.counts.unfinished() > 0 {
            return;
        }
        // Fail a run whose planning is stuck, instead of letting it wait forever. Its workflow is
        // incomplete, and no further plan will change that.
        let stuck = !run.complete;
        let conclusion = match run.counts {
            counts if counts.failing > 0 || stuck => Conclusion::Failure,
            _ if run.cancel.is_some() => Conclusion::Cancelled,
            counts if counts.cancelled > 0 => Conclusion::Cancelled,
            _ => Conclusion::Success,
        };
        self.edit_run(ctx, id, |run| {
            run.conclusion = Some(conclusion);
            run.finished = ctx.now;
            run.complete = true;
        });
        self.record_passed_jobs(id);
        self.queue_run_deliveries(ctx, id, conclusion);
        ctx.steps.push_back(GroupStep::Leave(Member::Run { run: id }));
    }

    /// Emits the effects for a changed run: a change notification, and a request to plan or a
    /// notice that the run finished. Called once for every run that an accepted proposal wrote,
    /// after all writes.
    pub(crate) fn emit_run_effects(&self, ctx: &mut ApplyContext, id: RunId) {
        let Some(run) = self.run(id) else { return };
        let before = self.runs.before(&id);
        ctx.effects.push(Effect::RunChanged { run: id });
        if run.is_plan_due() {
            let asked = before.is_some_and(|old| old.is_plan_due() && old.revision == run.revision);
            if !asked {
                ctx.effects.push(Effect::PlanRun { run: id, revision: run.revision });
            }
        } else if run.has_ended() && !before.is_some_and(|old| old.has_ended()) {
            ctx.effects.push(Effect::RunFinished { run: id });
        }
    }

    fn open_run(&self, id: RunId) -> Result<&Run, Rejection> {
        match self.run(id) {
            None => Err(Rejection::RunUnknown),
            Some(run) if run.has_ended() => Err(Rejection::RunEnded),
            Some(run) => Ok(run),
        }
    }

    /// The run that this request resulted in, if the request is a duplicate.
    pub(crate) fn duplicate_request(
        &self,
        now: Timestamp,
        request: &Request,
    ) -> Result<Option<RunId>, Rejection> {
        let key = (request.project.clone(), request.principal.clone(), request.id.clone());
        self.remembered_response(now, key, &request.body)
    }

    pub(crate) fn remember_request(
        &mut self,
        now: Timestamp,
        request: &Request,
        run: RunId,
    ) -> Result<(), Rejection> {
        self.store_request_id(now, request, run, true)
    }

    fn store_request_id(
        &mut self,
        now: Timestamp,
        request: &Request,
        run: RunId,
        projects_limit: bool,
    ) -> Result<(), Rejection> {
        // Remove only a few expired IDs per request, so that no single proposal pays for a large
        // backlog.
        let oldest = self.index.requests_by_age.iter().take(REQUESTS_FORGOTTEN_MAX);
        let expired = oldest.take_while(|(at, _)| now.since_ms(*at) >= REQUEST_ID_TTL_MS);
        let expired: Vec<_> = expired.map(|(_, key)| key.clone()).collect();
        // Skip the quota check if expired IDs are being removed. A rejection would undo the
        // removals, so a client at its quota would be rejected forever.
        let shrinks = expired.len() > 1 && self.is_at(LEVEL_0_2);
        for key in expired {
            self.set_request(&key, None);
        }
        let key = (request.project.clone(), request.principal.clone(), request.id.clone());
        if self.requests.get(&key).is_none() && !shrinks {
            self.check_request_quota(&request.principal)?;
        }
        if projects_limit {
            self.check_requests_of(now, &request.project, shrinks)?;
        }
        self.set_request(&key, Some(AppliedRequest { body: request.body, run, at: now }));
        Ok(())
    }
}

/// Whether the planner has already failed the job.
fn failed_in_planning(job: &NewJob) -> bool {
    job.decided.as_ref().is_some_and(|outcome| outcome.conclusion == Conclusion::Failure)
}

pub(crate) fn check_size(run: &NewRun) -> Result<(), Rejection> {
    // Release 0.1.0 does not encode the `tenancy` field. Exclude the byte that encodes `None`, so
    // that all versions reach the same decision.
    let size = run.to_bytes().len() - usize::from(run.tenancy.is_none());
    at_most("size in bytes of the run definition", size, RUN_DEFINITION_BYTES_MAX)
}
