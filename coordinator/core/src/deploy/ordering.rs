//! Orders deployment requests that compete for the same concurrency group or the same target (an
//! environment together with a release name).
//!
//! An older release never goes live after a newer one unless a user explicitly requests it.
//!
//! # Design
//!
//! - A job that waits for approval holds no concurrency group. On GitHub, concurrency groups keep
//!   deployments in order. This module restores that order by cancelling a request once a newer
//!   request has overtaken it. The manual's page on environments lists the exceptions.
//! - With `queue: max`, a request waits for earlier runs instead of overtaking them. It waits even
//!   if the earlier run is blocked by something unrelated, such as the approval for another
//!   environment. A request never waits for a later run, so waits cannot form a cycle.
//! - These rules can cancel a single job while the rest of its run continues, which GitHub rarely
//!   does. The planner runs the dependents of such a job only if they would also run in a cancelled
//!   run.
//! - Making `cancelled()` true for those dependents would not work, because the older run's undo
//!   job would then run after the newer run's deployment.
//! - A promotion that is requested after a rollback does not overtake that rollback. Any push can
//!   cause a promotion, and its release may have the same defect.

use std::collections::BTreeMap;

use steading_model::{JobId, ProjectId, Timestamp};

use crate::deploy::rows::{DeployRequest, HistoryEntry, NewDeploy, RequestStage, TargetKey};
use crate::machine::rows::{GroupKey, Job, Member, Run};
use crate::machine::state::{ApplyContext, State};

impl State {
    /// Returns the reason to cancel the request, if a newer release or a rollback has superseded
    /// it. If the request deploys a release that another run built, only a deployment that was
    /// requested later supersedes it.
    pub(super) fn superseded_reason(
        &self,
        project: ProjectId,
        request: &DeployRequest,
    ) -> Option<String> {
        let release = self.release(project, request.release).filter(|_| !request.is_rollback())?;
        let is_own = self.job(request.job).is_some_and(|it| it.run == release.run);
        // Order releases by their runs first, and only then by release number. A slow build of an
        // older commit gets a higher release number.
        let is_later = |other: u64| {
            self.release(project, other).is_some_and(|it| {
                (it.run, other) > (release.run, request.release)
                    && it.definition.digest != release.definition.digest
            })
        };
        let target = self.target(project, &request.environment, &release.definition.name);
        let history = target.map_or(&[][..], |it| &it.history);
        // The release may have been rolled back while the request's run was in progress.
        let begun = self.run_of(request.job);
        // A retry repeats a job that already deployed the release only because one of its `needs`
        // is repeated. That does not count as a new request to deploy.
        let had_deployed = self.earlier_attempts(request.job).any(|it| it.1.has_succeeded());
        // Match by run too, because a rebuilt release may have a different digest.
        let is_of_run = |it: &HistoryEntry| {
            self.release(project, it.release).is_some_and(|it| it.run == release.run)
        };
        let was = history.iter().rposition(|it| {
            it.digest == release.definition.digest || had_deployed && is_of_run(it)
        });
        let after = was.filter(|at| history[*at].rolled_back).map_or(&[][..], |at| &history[at..]);
        if let Some((back, run)) = after.iter().find(|it| !it.rolled_back).zip(begun)
            && run.retried.filter(|_| !had_deployed).unwrap_or(run.created) < back.since
        {
            let verb = if had_deployed { "promote" } else { "retry" };
            return Some(self.messages().rolled_back_since_run_started(verb));
        }
        let live = history.last();
        // Compare when the runs were requested, as well as the deployment requests. Earlier jobs in
        // this run may have delayed the opening of this request.
        let came_after = |it: &HistoryEntry| {
            it.since > request.ballot.opened
                || it.request > request.ballot.number
                || begun.is_some_and(|run| it.requested_at > run.retried.or(Some(run.created)))
        };
        if let Some(live) = live.filter(|it| is_later(it.release) && (is_own || came_after(it))) {
            return Some(self.messages().newer_release_live(live.request));
        }
        let mut waiting = self
            .competing_requests(project, request)
            .filter(|it| it.stage == RequestStage::RulesMet && !it.is_rollback());
        let newer = waiting.find(|it| {
            is_later(it.release) && (is_own || it.ballot.number > request.ballot.number)
        })?;
        Some(self.messages().superseded_by_newer_release(newer.ballot.number))
    }

    /// Returns the reason to cancel a request that names no release, if a later run has overtaken
    /// it. That can happen when this run gives up its concurrency group to wait for approval. On
    /// GitHub, the run would have kept the group.
    ///
    /// Does not apply with `queue: max` or to promotions and rollbacks, where each run may deploy
    /// something different.
    pub(super) fn overtaken_by_later_run(&self, request: &DeployRequest) -> Option<String> {
        let job = self.job(request.job)?;
        let goes_there = |job: &Job| {
            self.deploy(job.id).map(|it| &it.definition).is_some_and(|it| {
                it.environment == request.environment
                    && it.release.is_empty()
                    && it.order.is_none()
                    && !it.is_auxiliary
            })
        };
        let group = |run| self.group_of(Member::Run { run }).filter(|it| !it.1.queue_all);
        let own = self.run(job.run).filter(|_| goes_there(job))?;
        let (key, _) = group(own.id)?;
        let later = self.runs_newest_first().take_while(|it| it.id > own.id);
        // If this run was retried, ignore the runs that were created or last retried before that. A
        // retry deliberately deploys over them.
        let later = later.filter(|it| it.retried.or(Some(it.created)) > own.retried);
        let run = later.filter(|it| it.definition.file == own.definition.file).find(|run| {
            self.legs_of(run.id, &job.definition.key).any(|it| it.attempts > 0 && goes_there(it))
                && group(run.id).is_some_and(|it| it.0 == key)
        })?;
        Some(self.messages().later_run_deployed(run.id))
    }

    /// With `queue: max`, describes the earlier request that this request must wait for, if any.
    ///
    /// An earlier request counts even if it has given up its concurrency group to await approval,
    /// or is queued to get the group back. There are three exceptions:
    ///
    /// - A request does not count if its release does not meet the environment's rules.
    /// - A rollback waits only for other rollbacks.
    /// - A run never waits if one of its called workflows holds a concurrency group, because the
    ///   run cannot give up its own group then.
    pub(super) fn ahead_in_queue(
        &self,
        now: Timestamp,
        project: ProjectId,
        request: &DeployRequest,
    ) -> Option<String> {
        let job = self.job(request.job)?;
        let queue = |member| self.group_of(member).filter(|it| it.1.queue_all).map(|it| it.0);
        let (of_job, of_run) =
            (queue(Member::Job { job: job.id }), queue(Member::Run { run: job.run }));
        if of_job.is_none() && of_run.is_none() || self.locks_held(job.run).next().is_some() {
            return None;
        }
        let goes_back = |job| self.is_rollback(Member::Job { job });
        let is_passed = |it: &DeployRequest| goes_back(job.id) && !goes_back(it.job);
        let file = &self.run(job.run)?.definition.file;
        // Whether a run that now waits for another environment may later deploy to this request's
        // environment. The result is cached per run.
        let mut coming = BTreeMap::new();
        let mut may_come = |run: &Run| {
            let goes_here = |it: &Job| {
                self.deploy(it.id)
                    .is_some_and(|it| it.definition.environment == request.environment)
            };
            *coming.entry(run.id).or_insert_with(|| {
                !run.complete
                    && run.definition.file == *file
                    && !self.legs_of(run.id, &job.definition.key).any(goes_here)
            })
        };
        self.deploy_requests(project).find_map(|(number, it)| {
            let is_there = it.environment == request.environment;
            // A request for another environment matters only if its run may deploy to this
            // environment later. A promotion or rollback never does, because it has only one
            // environment.
            let matters = is_there || of_run.is_some() && it.order.is_none();
            let run = matters.then(|| self.job(it.job))??.run;
            // A request waits only for earlier runs, so waits cannot form a cycle.
            let run = (run < job.run).then(|| self.run(run))??;
            if !is_there && !may_come(run) {
                return None;
            }
            let asks = it.stage == RequestStage::AwaitingRules;
            let is_in =
                |member, key: &GroupKey| self.group_of(member).is_some_and(|it| it.0 == *key);
            let by_job = of_job
                .as_ref()
                .filter(|key| is_there && asks && is_in(Member::Job { job: it.job }, key));
            let (_, group) = by_job.or(of_run.as_ref().filter(|key| {
                (asks || !run.is_started()) && is_in(Member::Run { run: run.id }, key)
            }))?;
            (!is_passed(it) && self.release_meets_rules(now, project, it))
                .then(|| format!("request-{number} is ahead in concurrency group `{group}`"))
        })
    }

    /// Cancels the later jobs of a cancelled job's matrix if the matrix has `max-parallel` and
    /// `fail-fast`. This keeps production from being deployed after a cancelled staging deployment.
    pub(super) fn cancel_later_legs(&mut self, ctx: &mut ApplyContext, id: JobId) {
        let Some(Job { run, definition, .. }) = self.job(id) else { return };
        let has_failed =
            self.matrices.get(&(*run, definition.key.clone())).is_some_and(|it| it.failed);
        let goes_on = !has_failed && self.run(*run).is_some_and(|it| it.cancel.is_none());
        if !(goes_on && definition.fail_fast && definition.max_parallel > 0) {
            return;
        }
        let why = self.messages().earlier_matrix_job_cancelled(&definition.name);
        let is_later = |it: &&Job| {
            it.definition.leg > definition.leg
                && it.is_queued()
                && self.stage_of(it.id) != Some(RequestStage::Started)
        };
        let later =
            Vec::from_iter(self.legs_of(*run, &definition.key).filter(is_later).map(|it| it.id));
        // Cancel in reverse order, so that the cancellations do not recurse.
        for leg in later.into_iter().rev() {
            self.cancel_job(ctx, leg, &why);
        }
    }

    /// After a release has gone live, cancels the waiting requests for older releases.
    pub(super) fn cancel_superseded_requests(
        &mut self,
        ctx: &mut ApplyContext,
        project: ProjectId,
        request: &DeployRequest,
    ) {
        let open = self
            .competing_requests(project, request)
            .filter(|it| it.stage < RequestStage::Started && it.release != request.release);
        for (job, why) in Vec::from_iter(
            open.filter_map(|it| Some((it.job, self.superseded_reason(project, it)?))),
        ) {
            self.cancel_job(ctx, job, &why);
        }
    }

    /// Cancels the deployment requests that would undo a rollback. These are the requests that are
    /// older than the rollback and deploy one of the rolled-back digests in `left`.
    pub(super) fn cancel_rolled_back_requests(
        &mut self,
        ctx: &mut ApplyContext,
        ((project, environment, name), number): (&TargetKey, u64),
        left: &[String],
    ) {
        let undoes = |it: &&DeployRequest| {
            let release = self.release(*project, it.release).map(|it| &it.definition);
            it.stage < RequestStage::Started
                && it.ballot.number < number
                && it.environment == *environment
                && release.is_some_and(|it| it.name == *name && left.contains(&it.digest))
        };
        let why = self.messages().rolled_back_by(number);
        let open = self.deploy_requests(*project).map(|it| it.1);
        for job in Vec::from_iter(open.filter(undoes).map(|it| it.job)) {
            self.cancel_job(ctx, job, &why);
        }
    }

    /// The other requests for the same environment and release name. A job without a release
    /// competes with no request, as on GitHub.
    pub(super) fn competing_requests<'a>(
        &'a self,
        project: ProjectId,
        request: &DeployRequest,
    ) -> impl Iterator<Item = &'a DeployRequest> {
        let name = move |it: &DeployRequest| {
            self.release(project, it.release).map(|it| &it.definition.name)
        };
        let (own, others) = (
            name(request),
            self.deploy_requests(project).filter(|it| it.0 != request.ballot.number),
        );
        others.map(|it| it.1).filter(move |it| {
            own.is_some() && it.environment == request.environment && name(it) == own
        })
    }

    /// Rejects a second job of one matrix that rolls out the same release to the same environment.
    /// The farm tracks one live release per environment and release name, so the second job would
    /// find its release already live and could not roll back.
    pub(super) fn check_single_rollout_in_matrix(
        &self,
        id: JobId,
        deploy: &NewDeploy,
    ) -> Result<(), String> {
        let Some(job) = self.job(id).filter(|it| deploy.rolls_out && it.definition.leg > 0) else {
            return Ok(());
        };
        let before = self.jobs_of(job.run).filter(|it| {
            it.definition.key == job.definition.key && it.definition.leg < job.definition.leg
        });
        match before.filter_map(|it| self.deploy(it.id)).any(|it| {
            (&it.definition.environment, &it.definition.release)
                == (&deploy.environment, &deploy.release)
        }) {
            true => Err(self.messages().second_rollout_in_matrix(&deploy.environment)),
            false => Ok(()),
        }
    }

    /// Cancels the requests of older runs that `request` has overtaken in its concurrency group.
    /// Called when `request` meets its environment's rules. An older request is overtaken if it
    /// does not meet its rules yet, or if it is now queued behind `request`.
    ///
    /// On GitHub, the older runs would have held the group first or been cancelled. Here they gave
    /// up the group to wait, and must not deploy after the newer run.
    pub(super) fn cancel_overtaken_in_group(
        &mut self,
        ctx: &mut ApplyContext,
        project: ProjectId,
        request: &DeployRequest,
    ) {
        let place = |it: &DeployRequest| {
            let run = self.job(it.job)?.run;
            let groups = [Member::Job { job: it.job }, Member::Run { run }]
                .map(|it| self.group_of(it).filter(|it| !it.1.queue_all).map(|it| it.0));
            Some((run, groups, self.release(project, it.release).map(|it| &it.definition.name)))
        };
        let Some((run, groups, name)) =
            place(request).filter(|it| it.1 != [None, None] && !request.is_rollback())
        else {
            return;
        };
        let is_started = |it: &DeployRequest| self.run_of(it.job).is_some_and(Run::is_started);
        // Do not cancel an older request that waits only for an earlier job of its matrix, provided
        // that its run holds the concurrency group or is ahead in the group's queue.
        let is_ahead = |it: &DeployRequest| {
            let is_before =
                |run| is_started(it) || !is_started(request) && self.is_started_deploy_run(run);
            groups[1].is_some()
                && place(it).is_some_and(|other| other.1[1] == groups[1] && is_before(other.0))
                && self.is_next_leg(ctx.now, project, it)
        };
        let is_passed = |it: &&DeployRequest| {
            let stands_behind = !is_started(it) && is_started(request);
            it.stage <= RequestStage::RulesMet
                && it.order.is_none()
                && it.environment == request.environment
                && place(it).is_some_and(|other| {
                    other.0 < run
                        && other.2 == name
                        && other.1.iter().any(|it| it.is_some() && groups.contains(it))
                })
                && (stands_behind || it.stage == RequestStage::AwaitingRules && !is_ahead(it))
        };
        for job in Vec::from_iter(
            self.deploy_requests(project).map(|it| it.1).filter(is_passed).map(|it| it.job),
        ) {
            self.cancel_job(ctx, job, &self.messages().superseded_in_group(run));
        }
    }
}
