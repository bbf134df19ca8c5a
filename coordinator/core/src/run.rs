//! Runs: admitted, extended, cancelled, ended, forgotten.

use std::sync::Arc;

use steading_model::codec::Encode;
use steading_model::limits::{
    CANCEL_REASON_BYTES_MAX, JOBS_PER_PROPOSAL_MAX, REQUEST_ID_TTL_MS, RUN_DEFINITION_BYTES_MAX,
    RUNS_PER_RETIREMENT_MAX, head,
};
use steading_model::{Conclusion, JobId, Principal, RunId, StepCounts, Timestamp};

use crate::effect::{Effect, Rejection};
use crate::level::{LEVEL_EIGHTH, LEVEL_SECOND, LEVEL_SEVENTH};
use crate::limits::{JOBS_PER_RUN_MAX, REQUESTS_FORGOTTEN_MAX, ROWS_PER_RETIREMENT_MAX, at_most};
use crate::proposal::{NewJob, NewRun, Request};
use crate::rows::{Answered, Cancel, Job, JobCounts, Member, Run};
use crate::state::{State, Step, Turn};

impl State {
    pub(crate) fn admit_run(
        &mut self,
        turn: &mut Turn,
        run: NewRun,
        jobs: Vec<NewJob>,
        sealed: bool,
        complete: bool,
    ) -> Result<(), Rejection> {
        if let Some(run) = self.repeated(turn.now, &run.request)? {
            turn.effects.push(Effect::Admitted { run, repeated: true });
            return Ok(());
        }
        let id = self.meta.counters.run.next();
        if self.is_at(LEVEL_EIGHTH) && jobs.iter().any(|job| job.goes_back) {
            // Whoever may submit can use up the limits of a project, and only an admin can raise them.
            self.check_run_of_any_project(turn, &run)?;
            self.remember_within(turn.now, &run.request, id, false)?;
        } else {
            self.check_new_run(turn, &run)?;
            self.remember(turn.now, &run.request, id)?;
        }
        self.begin_run(turn, run, jobs, (sealed, complete)).map(drop)
    }

    pub(crate) fn check_new_run(&mut self, turn: &Turn, run: &NewRun) -> Result<(), Rejection> {
        self.check_run_of_any_project(turn, run)?;
        self.check_room_in_queue(&run.request.project, run.trust())
    }

    fn check_run_of_any_project(&mut self, turn: &Turn, run: &NewRun) -> Result<(), Rejection> {
        check_size(run)?;
        self.check_room_for_run(&run.request.principal)?;
        self.check_tenancy(turn, run)
    }

    pub(crate) fn begin_run(
        &mut self,
        turn: &mut Turn,
        run: NewRun,
        jobs: Vec<NewJob>,
        (sealed, complete): (bool, bool),
    ) -> Result<RunId, Rejection> {
        let id = self.meta.counters.run.next();
        self.meta.counters.run = id;
        turn.effects.push(Effect::Admitted { run: id, repeated: false });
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
            created: turn.now,
            finished: Timestamp::default(),
            version: turn.version,
            stalled: false,
            waits,
            replan: false,
            retries: 0,
            retried: None,
            doubted: false,
            retried_by: None,
        };
        self.set_run(turn, id, Some(row));
        self.add_jobs(turn, id, jobs)?;
        if sealed {
            self.seal(turn, id);
        }
        Ok(id)
    }

    pub(crate) fn append_jobs(
        &mut self,
        turn: &mut Turn,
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
        self.add_jobs(turn, id, jobs)?;
        if sealed {
            self.seal(turn, id);
        }
        Ok(())
    }

    pub(crate) fn extend_run(
        &mut self,
        turn: &mut Turn,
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
        self.edit_run(turn, id, |run| {
            run.revision += 1;
            run.needed_planned = run.needed_planned.max(seen);
            run.complete = complete;
            // A plan in chunks may end after any of them; an empty one was the whole.
            run.replan &= !complete && !jobs.is_empty();
            run.stalled = jobs.is_empty() && run.counts.unfinished() == 0;
        });
        match jobs.as_slice() {
            // Says why the run cannot go on: it has room also where nothing else has, for a run
            // has one such job at most.
            [job] if complete && fails(job) && self.is_at(LEVEL_SECOND) => {
                jobs.into_iter().try_for_each(|job| self.add_job(turn, id, job))
            }
            _ => self.add_jobs(turn, id, jobs),
        }?;
        self.give_locks_back(turn, id);
        Ok(())
    }

    /// `force`: what it would do `always()` ends too, or is never planned.
    pub(crate) fn cancel_run(
        &mut self,
        turn: &mut Turn,
        id: RunId,
        request: &Request,
        reason: &str,
        force: bool,
    ) -> Result<(), Rejection> {
        if self.repeated(turn.now, request)?.is_some() {
            return Ok(());
        }
        let run = self.open_run(id)?;
        let first = run.cancel.is_none();
        let remembered = self.remember(turn.now, request, id);
        // Who has no room for another request id still makes some by ending what goes on.
        if !self.is_at(LEVEL_SECOND) {
            remembered?;
        }
        if first {
            let principal = Some(request.principal.clone());
            self.cancel_open_run(turn, id, principal, reason);
        } else {
            self.end_what_asks(turn, id);
        }
        if force {
            let forced = self.is_at(LEVEL_SEVENTH);
            self.edit_run(turn, id, |run| {
                run.complete = true;
                run.revision += 1;
                run.cancel.iter_mut().for_each(|cancel| cancel.forced = forced);
            });
            for job in Vec::from_iter(self.job_ids(id)) {
                // Who has heard of the cancel is to hear of the force.
                if let Some(lease) = self
                    .job(job)
                    .and_then(Job::lease)
                    .filter(|it| forced && !first && self.is_cancelling(*it))
                    && let Some((agent, incarnation)) = self.holder(lease)
                {
                    turn.effects.push(Effect::Cancel { agent, incarnation, lease });
                }
                self.cancel_job(turn, job, "the run was cancelled");
            }
        }
        Ok(())
    }

    /// Whether the job's steps are to end at once. Never those of a deploy, which may be on its way back.
    pub fn is_forced(&self, job: &Job) -> bool {
        let cancel = self.run(job.run).and_then(|run| run.cancel.as_ref());
        cancel.is_some_and(|it| it.forced) && self.request_of(job.id).is_none()
    }

    /// Cancels a run that goes on and was not cancelled. `principal` is `None` where the
    /// farm does it by itself.
    pub(crate) fn cancel_open_run(
        &mut self,
        turn: &mut Turn,
        id: RunId,
        principal: Option<Principal>,
        reason: &str,
    ) {
        let Some(run) = self.run(id) else { return };
        let (started, sealed) = (run.is_started() || self.has_paused(id), run.sealed);
        let by_farm = principal.is_none();
        let cancel = Cancel {
            principal: principal.unwrap_or_else(|| run.definition.request.principal.clone()),
            reason: head(reason, CANCEL_REASON_BYTES_MAX).to_owned(),
            at: turn.now,
            by_farm,
            forced: false,
        };
        self.edit_run(turn, id, |run| {
            run.cancel = Some(cancel);
            // A plan that is being made does not know of the cancel yet, and would
            // start jobs as if nothing had happened.
            run.revision += 1;
            // Of a run that is not sealed, or waits, nothing has started, so nothing is
            // left to clean up: it ends here, whatever its submitter still wanted to add.
            run.complete |= !started;
        });
        let why = if by_farm { reason } else { "the run was cancelled" };
        let jobs = self.jobs_of(id).filter(|job| !(started && self.outlives_cancel(job)));
        for job in Vec::from_iter(jobs.map(|job| job.id)) {
            self.cancel_job(turn, job, why);
        }
        if !sealed {
            self.seal(turn, id);
        }
    }

    pub(crate) fn retire_runs(&mut self, turn: &mut Turn, runs: &[RunId]) -> Result<(), Rejection> {
        at_most("number of runs to delete", runs.len(), RUNS_PER_RETIREMENT_MAX)?;
        let bounded = self.is_at(LEVEL_SECOND);
        let mut left = if bounded { ROWS_PER_RETIREMENT_MAX } else { usize::MAX };
        for &id in runs {
            // Two leaders may have chosen the same ones; and what goes on is not forgotten.
            let ended = self.run(id).is_some_and(Run::has_ended);
            if ended || self.is_abandoned(turn.now, id) {
                let before = self.rows_len();
                self.forget_earlier_attempts(id, left);
                if before - self.rows_len() < left {
                    self.forget_run(turn, id);
                }
                left = left.saturating_sub(before - self.rows_len());
            }
            if left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Of a run that goes, so many rows at most.
    fn forget_earlier_attempts(&mut self, id: RunId, max: usize) {
        let jobs = self.job_ids(id);
        let attempts = jobs.flat_map(|job| self.earlier_attempts(job).map(move |it| (job, it.0)));
        self.attempts.remove_all(attempts.take(max).collect());
    }

    pub(crate) fn forget_run(&mut self, turn: &Turn, id: RunId) {
        self.forget_check(turn, id);
        let jobs: Vec<JobId> = self.job_ids(id).collect();
        for job in jobs {
            self.forget_job(turn, job);
        }
        self.forget_aside(id, None);
        let of_run = |key: &(RunId, String)| (key.0 == id).then(|| key.clone());
        let from = (id, String::new());
        let matrices = self.matrices.range(from.clone()..);
        self.matrices.remove_all(matrices.map_while(|(key, _)| of_run(key)).collect());
        let artifacts = self.artifacts.range(from..);
        self.artifacts.remove_all(artifacts.map_while(|(key, _)| of_run(key)).collect());
        let project = self.run(id).map(|run| run.definition.request.project.clone());
        self.set_run(turn, id, None);
        if let Some(project) = project {
            self.forget_if_removed(&project);
        }
    }

    /// Lets the jobs of a run start.
    fn seal(&mut self, turn: &mut Turn, id: RunId) {
        self.edit_run(turn, id, |run| run.sealed = true);
        self.start_run(turn, id);
        turn.dispatch = true;
    }

    fn add_jobs(&mut self, turn: &mut Turn, id: RunId, jobs: Vec<NewJob>) -> Result<(), Rejection> {
        at_most("number of jobs in a proposal", jobs.len(), JOBS_PER_PROPOSAL_MAX)?;
        self.check_room_for_jobs(id, jobs.len())?;
        let total = self.run(id).map_or(0, |run| run.counts.total as usize);
        at_most("number of jobs in the run", total + jobs.len(), JOBS_PER_RUN_MAX)?;
        for job in jobs {
            self.add_job(turn, id, job)?;
        }
        Ok(())
    }

    /// Ends the run when nothing is left. Called for every run that an accepted proposal
    /// wrote.
    pub(crate) fn end_if_over(&mut self, turn: &mut Turn, id: RunId) {
        let Some(run) = self.run(id) else { return };
        let goes_on = run.has_ended() || !run.sealed || run.is_plan_due();
        if goes_on || run.counts.unfinished() > 0 {
            return;
        }
        // A stalled run has not done what it was asked to, and no plan will make that
        // good. It must not wait for ever.
        let stuck = !run.complete;
        let conclusion = match run.counts {
            counts if counts.failing > 0 || stuck => Conclusion::Failure,
            _ if run.cancel.is_some() => Conclusion::Cancelled,
            counts if counts.cancelled > 0 => Conclusion::Cancelled,
            _ => Conclusion::Success,
        };
        self.edit_run(turn, id, |run| {
            run.conclusion = Some(conclusion);
            run.finished = turn.now;
            run.complete = true;
        });
        self.note_passed(id);
        self.owe_deliveries(turn, id, conclusion);
        turn.steps.push_back(Step::Leave(Member::Run { run: id }));
    }

    /// Tells of a change of the run, and asks for its next plan. Called once for every
    /// run that an accepted proposal wrote, when all is written.
    pub(crate) fn tell_of_run(&self, turn: &mut Turn, id: RunId) {
        let Some(run) = self.run(id) else { return };
        let before = self.runs.before(&id);
        turn.effects.push(Effect::RunChanged { run: id });
        if run.is_plan_due() {
            let asked = before.is_some_and(|old| old.is_plan_due() && old.revision == run.revision);
            if !asked {
                turn.effects.push(Effect::PlanRun { run: id, revision: run.revision });
            }
        } else if run.has_ended() && !before.is_some_and(|old| old.has_ended()) {
            turn.effects.push(Effect::RunFinished { run: id });
        }
    }

    fn open_run(&self, id: RunId) -> Result<&Run, Rejection> {
        match self.run(id) {
            None => Err(Rejection::RunUnknown),
            Some(run) if run.has_ended() => Err(Rejection::RunEnded),
            Some(run) => Ok(run),
        }
    }

    /// What the request was answered with, if it came before.
    pub(crate) fn repeated(
        &self,
        now: Timestamp,
        request: &Request,
    ) -> Result<Option<RunId>, Rejection> {
        let key = (request.project.clone(), request.principal.clone(), request.id.clone());
        self.answered(now, key, &request.body)
    }

    pub(crate) fn remember(
        &mut self,
        now: Timestamp,
        request: &Request,
        run: RunId,
    ) -> Result<(), Rejection> {
        self.remember_within(now, request, run, true)
    }

    fn remember_within(
        &mut self,
        now: Timestamp,
        request: &Request,
        run: RunId,
        projects_limit: bool,
    ) -> Result<(), Rejection> {
        // A few each time, so that no proposal pays for all that ended in a quiet night.
        let oldest = self.index.requests_by_age.iter().take(REQUESTS_FORGOTTEN_MAX);
        let expired = oldest.take_while(|(at, _)| now.since_ms(*at) >= REQUEST_ID_TTL_MS);
        let expired: Vec<_> = expired.map(|(_, key)| key.clone()).collect();
        // A refusal would keep them, and so refuse for ever who has too many of them.
        let shrinks = expired.len() > 1 && self.is_at(LEVEL_SECOND);
        for key in expired {
            self.set_request(&key, None);
        }
        let key = (request.project.clone(), request.principal.clone(), request.id.clone());
        if self.requests.get(&key).is_none() && !shrinks {
            self.check_room_for_request(&request.principal)?;
        }
        if projects_limit {
            self.check_requests_of(now, &request.project, shrinks)?;
        }
        self.set_request(&key, Some(Answered { body: request.body, run, at: now }));
        Ok(())
    }
}

/// Whether the job has failed before it began.
fn fails(job: &NewJob) -> bool {
    job.decided.as_ref().is_some_and(|outcome| outcome.conclusion == Conclusion::Failure)
}

pub(crate) fn check_size(run: &NewRun) -> Result<(), Rejection> {
    // As the version before counts it, which has no byte for the lack of a tenancy.
    let size = run.to_bytes().len() - usize::from(run.tenancy.is_none());
    at_most("size in bytes of the run definition", size, RUN_DEFINITION_BYTES_MAX)
}
