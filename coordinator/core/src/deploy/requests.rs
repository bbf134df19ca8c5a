//! Moves deployment requests through their stages: awaiting rules, rules met, cleared (queued for
//! an agent) and started.
//!
//! Resources are always acquired in the same order: the run's concurrency group, the job's
//! concurrency group, the target (an environment together with a release name), and a slot on an
//! agent. A request that no longer meets its environment's rules releases all of them.

use std::sync::Arc;

use steading_model::{Conclusion, FailureClass, JobId, Principal, ProjectId, RunId, Timestamp};

use super::rules::Unmet;
use super::user_identities::alias_of;
use super::{numbered, quoted_list};
use crate::deploy::rows::{
    Deploy, DeployRequest, DeployTarget, Environment, EnvironmentKey, NewDeploy, NewRelease,
    Policy, RequestStage,
};
use crate::machine::limits::check_capacity;
use crate::machine::proposal::Outcome;
use crate::machine::rows::{Member, Run};
use crate::machine::state::{ApplyContext, GroupStep, State};

/// Maximum number of open requests per project, and across all projects.
const REQUESTS_PER_PROJECT_MAX: usize = 500;
const REQUESTS_MAX: usize = 10_000;

/// The priority of a rollback, and of a rollout that lost its agent. A priority step equals one
/// minute of waiting, so this outranks every other job.
pub(super) const URGENT: i32 = 1_000_000;

impl State {
    /// The project's open deployment requests with their numbers, oldest first.
    pub fn deploy_requests(
        &self,
        project: ProjectId,
    ) -> impl DoubleEndedIterator<Item = (u64, &DeployRequest)> {
        numbered(&self.deploy_requests, project)
    }

    /// The job's deployment row, if the job has an environment.
    pub fn deploy(&self, job: JobId) -> Option<&Deploy> {
        self.deploys.get(&job).map(Arc::as_ref)
    }

    /// The project and the open deployment request of an unfinished job.
    pub fn request_of(&self, job: JobId) -> Option<(ProjectId, &DeployRequest)> {
        let number = self.deploy(job)?.request;
        let project = self.run_of(job)?.definition.tenancy.as_ref()?.project;
        Some((project, self.deploy_requests.get(&(project, number))?))
    }

    /// The value that approvers vote on: the release's digest, or the commit if there is no
    /// release.
    pub fn subject_of(&self, project: ProjectId, request: &DeployRequest) -> &str {
        let of_release =
            self.release(project, request.release).map(|it| it.definition.digest.as_str());
        of_release
            .or_else(|| Some(&self.deploy(request.job)?.definition.source.commit))
            .unwrap_or_default()
    }

    /// The environments that have both deployment freezes and a waiting request.
    pub fn windows_wanted(&self) -> impl Iterator<Item = (EnvironmentKey, &Environment)> {
        let open = self.deploy_requests.iter().filter(|it| it.1.stage < RequestStage::Started);
        let keys = std::collections::BTreeSet::from_iter(
            open.map(|(key, it)| (key.0, it.environment.clone())),
        );
        keys.into_iter().filter_map(|key| {
            Some((
                key.clone(),
                self.environment(key.0, &key.1).filter(|it| !it.policy.freezes.is_empty())?,
            ))
        })
    }

    /// Whether reviewing the requests at `now` would change the state.
    pub fn is_review_due(&self, now: Timestamp) -> bool {
        let is_stale = |project, it: &DeployRequest| match self.evaluate_rules(now, project, it) {
            Ok(()) => it.stage == RequestStage::AwaitingRules,
            Err(Unmet::NotYet(_)) => it.stage != RequestStage::AwaitingRules,
            Err(Unmet::Never(_)) => true,
        };
        let mut open = self.deploy_requests.iter().filter(|it| it.1.stage < RequestStage::Started);
        self.has_refusals_to_flush(now) || open.any(|(key, it)| is_stale(key.0, it))
    }

    /// The other request, if any, that holds the lock on this request's environment and release
    /// name.
    pub fn holder_of_target(
        &self,
        project: ProjectId,
        request: &DeployRequest,
    ) -> Option<&DeployRequest> {
        self.competing_requests(project, request).find(|it| it.stage >= RequestStage::Cleared)
    }

    pub(crate) fn stage_of(&self, job: JobId) -> Option<RequestStage> {
        self.request_of(job).map(|it| it.1.stage)
    }

    /// Opens a deployment request for a waiting job, or ends the job if that is not possible.
    /// `again` is the user who retried the run, if any.
    pub(crate) fn open_request(
        &mut self,
        ctx: &mut ApplyContext,
        job: JobId,
        deploy: Arc<NewDeploy>,
        again: Option<&Principal>,
    ) {
        if self.run_of(job).is_some_and(|run| run.predates_restore) {
            self.cancel_job(ctx, job, &self.messages().deployment_stopped_by_restore());
        } else if let Err(why) = self.try_open_request(ctx, job, deploy, again) {
            self.refuse_job(ctx, job, &why);
        }
    }

    fn try_open_request(
        &mut self,
        ctx: &mut ApplyContext,
        job: JobId,
        deploy: Arc<NewDeploy>,
        again: Option<&Principal>,
    ) -> Result<(), String> {
        let (name, rolls_out) = (deploy.environment.clone(), deploy.rolls_out);
        let run = self.run_of(job).cloned();
        let Some((project, run)) =
            run.and_then(|it| Some((it.definition.tenancy.as_ref()?.project, it)))
        else {
            return Err(self.messages().run_predates_environments());
        };
        if deploy.creates_environment && self.environment(project, &name).is_none() {
            self.put_policy(ctx, &(project, name.clone()), Some(Policy::default()), ("", ""))
                .map_err(|it| self.messages().rejection(&it))?;
        }
        if self.environment(project, &name).is_none() {
            return Err(self.messages().environment_not_added(&name));
        }
        self.check_single_rollout_in_matrix(job, &deploy)?;
        let room = check_capacity(
            "open requests of a project",
            self.deploy_requests(project).count(),
            REQUESTS_PER_PROJECT_MAX,
        )
        .and_then(|()| check_capacity("open requests", self.deploy_requests.len(), REQUESTS_MAX))
        .and_then(|()| self.check_audit_capacity());
        // A retry of a `stead promote` or `stead rollback` run counts as an ordinary deployment.
        let order = deploy.order.clone().filter(|_| run.retries == 0);
        let is_return = order.as_ref().is_some_and(|it| it.is_rollback);
        room.or_else(|why| if is_return { Ok(()) } else { Err(self.messages().rejection(&why)) })?;
        let release = match deploy.release.as_str() {
            "" => None,
            named => Some(self.find_release(project, Some(run.id), named)?),
        };
        if let Some((_, it)) =
            release.filter(|_| !is_return && deploy.order.as_ref().is_some_and(|it| it.is_rollback))
        {
            let NewRelease { name: of, digest, .. } = &*it.definition;
            // Refuse to retry a rollback that has not taken effect. The retry would be an ordinary
            // deployment, which does not mark the bad release as rolled back, so a later rollback
            // could return to that release.
            let is_done = |it: &DeployTarget| {
                it.history.last().is_some_and(|it| it.digest == *digest) && it.stuck().is_none()
            };
            if !self.target(project, &name, of).is_some_and(is_done) {
                return Err(self.messages().rollback_not_retried(&name, of, digest));
            }
        }
        let sources = release.iter().map(|it| &it.1.definition.source).chain([&deploy.source]);
        let named = sources
            .flat_map(|it| it.parties.iter().chain([&it.author]))
            .filter(|it| !it.is_empty())
            .cloned();
        let asked = again
            .into_iter()
            .chain(deploy.order.as_ref().map(|it| &it.by))
            .chain([&run.definition.request.principal]);
        let (parties, release) =
            (named.chain(asked.map(alias_of)).collect(), release.map_or(0, |it| it.0));
        let ballot = self.open_ballot(ctx.now, parties);
        self.deploys.put(&job, Deploy { definition: deploy, request: ballot.number });
        let by = again
            .or(order.as_ref().map(|it| &it.by))
            .unwrap_or(&run.definition.request.principal)
            .clone();
        let request = DeployRequest {
            job,
            environment: name,
            release,
            ballot,
            emergency: None,
            order,
            stage: RequestStage::AwaitingRules,
        };
        if rolls_out {
            self.undo_premature_live(project, &request);
        }
        let needs_approval =
            matches!(self.evaluate_rules(ctx.now, project, &request), Err(Unmet::NotYet(_)))
                && self.votes_needed(project, &request).0 > 0;
        let action = if needs_approval {
            "request.asks"
        } else if is_return {
            "request.rollback"
        } else {
            "request.opened"
        };
        self.audit_request(ctx, (action, by.as_str(), project), &request, &[]);
        if is_return {
            self.edit_job(ctx, job, |job| job.priority = URGENT);
        }
        self.put_request(ctx, project, request);
        ctx.review.insert(project);
        Ok(())
    }

    /// Advances each of the project's requests as far as possible, starting with rollbacks.
    pub(crate) fn review_requests(&mut self, ctx: &mut ApplyContext, project: ProjectId) {
        let mut open = Vec::from_iter(
            self.deploy_requests(project).map(|(number, it)| (!it.is_rollback(), number)),
        );
        open.sort_unstable();
        for pass in [Self::reevaluate_request, Self::try_clear_request] {
            for (_, number) in &open {
                if let Some(request) = self
                    .deploy_requests
                    .get(&(project, *number))
                    .filter(|it| it.stage < RequestStage::Started)
                {
                    pass(self, ctx, project, DeployRequest::clone(request));
                }
            }
        }
    }

    /// Checks the rules a final time before the job is leased, and marks its request as started.
    /// Returns false if the rules are no longer met, in which case the job has left the queue.
    pub(crate) fn begin_deploy(&mut self, ctx: &mut ApplyContext, job: JobId) -> bool {
        let Some((project, request)) =
            self.request_of(job).filter(|it| it.1.stage < RequestStage::Started)
        else {
            return true;
        };
        let request = request.clone();
        if self.evaluate_rules(ctx.now, project, &request).is_err() {
            self.reevaluate_request(ctx, project, request);
            return false;
        }
        let row = self.environment(project, &request.environment).zip(self.run_of(job));
        let counted = row.map(|(row, run)| {
            self.valid_votes(
                ctx.now,
                (run.definition.request.project.as_str(), row),
                &request.ballot,
            )
        });
        let spec = self.job(job).map(|it| it.definition.spec.to_string()).unwrap_or_default();
        let fields =
            [("approved_by", &*quoted_list(&counted.unwrap_or_default())), ("spec", &spec)];
        self.audit_request(ctx, ("request.begun", "", project), &request, &fields);
        self.put_request(ctx, project, DeployRequest { stage: RequestStage::Started, ..request });
        true
    }

    /// Closes the deployment request of a job that has finished.
    pub(crate) fn end_deploy(&mut self, ctx: &mut ApplyContext, job: JobId) {
        let Some((project, request)) =
            self.request_of(job).map(|(project, it)| (project, it.clone()))
        else {
            return;
        };
        let Some(Outcome { conclusion, message, .. }) =
            self.job(job).and_then(|it| it.outcome()).cloned()
        else {
            return;
        };
        if request.stage == RequestStage::Started {
            self.end_rollout(ctx, (project, &request), conclusion, &message);
        }
        self.audit_request(
            ctx,
            ("request.ended", "", project),
            &request,
            &[("conclusion", conclusion.as_str()), ("why", &message)],
        );
        self.deploy_requests.set(&(project, request.ballot.number), None);
        if conclusion == Conclusion::Cancelled {
            self.cancel_later_legs(ctx, job);
        }
        ctx.review.insert(project);
    }

    /// Whether the farm may retry the job automatically. A deployment may be retried only if it has
    /// a rollout, because the farm cannot know what any other deployment has done.
    pub(crate) fn may_deploy_again(&self, job: JobId) -> bool {
        self.deploy(job).is_none_or(|it| it.definition.rolls_out || self.rollout_of(job).is_some())
    }

    /// Whether all of the run's unfinished jobs are waiting for environment rules.
    pub(crate) fn only_awaits_rules(&self, run: &Run) -> bool {
        let asking = self
            .waiting_jobs(run.id)
            .filter(|job| self.stage_of(*job) == Some(RequestStage::AwaitingRules));
        asking.count() == run.counts.unfinished() as usize
    }

    /// Whether every job of a new run must wait for an environment rule, such as an approval or a
    /// timer, before it can start.
    pub(crate) fn starts_with_unmet_rules(&self, now: Timestamp, id: RunId) -> bool {
        let lacks = |job| {
            self.request_of(job).is_some_and(|(project, it)| {
                matches!(self.evaluate_rules(now, project, it), Err(Unmet::NotYet(_)))
            })
        };
        self.run(id).is_some_and(|run| {
            run.counts.unfinished() > 0
                && !run.is_plan_due()
                && self.only_awaits_rules(run)
                && self.waiting_jobs(id).all(lacks)
        })
    }

    /// Whether the run has a deployment job and has already started some job. Such a run may have
    /// given up its concurrency group to await approval, and may now be waiting to get the group
    /// back.
    pub(crate) fn is_started_deploy_run(&self, id: RunId) -> bool {
        self.job_ids(id).any(|job| self.deploy(job).is_some())
            && self.jobs_of(id).any(|it| it.attempts > 0)
    }

    /// Cancels the run's jobs that wait for environment rules. Used when a run is cancelled a
    /// second time, to end cleanup jobs that need an approval.
    pub(crate) fn cancel_jobs_awaiting_rules(&mut self, ctx: &mut ApplyContext, id: RunId) {
        for job in Vec::from_iter(
            self.waiting_jobs(id)
                .filter(|job| self.stage_of(*job) == Some(RequestStage::AwaitingRules)),
        ) {
            self.cancel_job(ctx, job, "the run was cancelled");
        }
    }

    pub(super) fn put_request(
        &mut self,
        ctx: &ApplyContext,
        project: ProjectId,
        request: DeployRequest,
    ) {
        // Update the job and its run, so that watchers see the new reason for waiting.
        self.edit_job(ctx, request.job, |job| job.waits = request.stage < RequestStage::Cleared);
        self.touch_run_of(ctx, request.job);
        self.deploy_requests.put(&(project, request.ballot.number), request);
    }

    pub(super) fn refuse_job(&mut self, ctx: &mut ApplyContext, job: JobId, why: &str) {
        self.finish_job(ctx, job, Outcome::failure(FailureClass::Config, why));
    }

    pub(super) fn audit_request(
        &mut self,
        ctx: &ApplyContext,
        (action, by, project): (&str, &str, ProjectId),
        request: &DeployRequest,
        more: &[(&str, &str)],
    ) {
        let (release, deploy) = (
            self.release(project, request.release).map(|it| Arc::clone(&it.definition)),
            self.deploy(request.job),
        );
        let commit = deploy.map(|it| it.definition.source.commit.clone()).unwrap_or_default();
        let (name, digest) = release.as_ref().map_or(("", ""), |it| (&it.name, &it.digest));
        let (number, run) = (
            request.ballot.number.to_string(),
            self.job(request.job).map(|it| it.run.to_string()).unwrap_or_default(),
        );
        let fields = [
            ("environment", &*request.environment),
            ("request", &number),
            ("run", &run),
            ("commit", &commit),
            ("release", name),
            ("digest", digest),
        ];
        self.audit(ctx, (action, by, Some(project)), &[&fields, more].concat());
    }

    fn reevaluate_request(
        &mut self,
        ctx: &mut ApplyContext,
        project: ProjectId,
        request: DeployRequest,
    ) {
        let member = Member::Job { job: request.job };
        match (self.evaluate_rules(ctx.now, project, &request), request.stage) {
            (Err(Unmet::Never(why)), _) => self.refuse_job(ctx, request.job, &why),
            (Ok(()), RequestStage::AwaitingRules) => {
                self.cancel_overtaken_in_group(ctx, project, &request);
                self.put_request(
                    ctx,
                    project,
                    DeployRequest { stage: RequestStage::RulesMet, ..request },
                );
                ctx.steps.push_back(GroupStep::Join(member));
            }
            (Err(Unmet::NotYet(_)), RequestStage::RulesMet | RequestStage::Cleared) => {
                self.put_request(
                    ctx,
                    project,
                    DeployRequest { stage: RequestStage::AwaitingRules, ..request },
                );
                ctx.steps.push_back(GroupStep::Leave(member));
                ctx.review.insert(project);
            }
            (Ok(()) | Err(Unmet::NotYet(_)), _) => (),
        }
    }

    fn try_clear_request(
        &mut self,
        ctx: &mut ApplyContext,
        project: ProjectId,
        request: DeployRequest,
    ) {
        let Some(job) = self.job(request.job).filter(|_| request.stage == RequestStage::RulesMet)
        else {
            return;
        };
        let (id, run, member) = (job.id, job.run, Member::Job { job: job.id });
        let has_group = self
            .group_of(member)
            .is_none_or(|(key, _)| self.group(&key).is_some_and(|it| it.holder == member));
        let is_ready = has_group && self.run(run).is_some_and(Run::is_started);
        let passed = || is_ready.then(|| self.overtaken_by_later_run(&request)).flatten();
        if let Some(why) = self.superseded_reason(project, &request).or_else(passed) {
            return self.cancel_job(ctx, id, &why);
        }
        let supersedes = request.order.as_ref().is_some_and(|it| it.supersede);
        let is_passed = |it: &&DeployRequest| {
            is_ready
                && request.is_rollback()
                && !supersedes
                && !it.is_rollback()
                && it.stage == RequestStage::Cleared
        };
        if let Some(holder) = self.holder_of_target(project, &request).filter(is_passed).cloned() {
            // Give the deployment lock to the rollback. The request that holds the lock is still
            // queued, and might wait for an agent indefinitely.
            self.put_request(
                ctx,
                project,
                DeployRequest { stage: RequestStage::RulesMet, ..holder },
            );
        }
        let is_own = |it: &DeployRequest| self.job(it.job).is_some_and(|it| it.run == run);
        match self.holder_of_target(project, &request) {
            Some(holder) if supersedes && !holder.is_rollback() && !is_own(holder) => {
                self.cancel_job(
                    ctx,
                    holder.job,
                    &self.messages().superseded_by_request(request.ballot.number),
                );
            }
            None if is_ready => {
                // Measure the job's queue time from now, excluding the wait for approvals and
                // locks.
                self.edit_job(ctx, id, |job| job.queued = ctx.now);
                self.put_request(
                    ctx,
                    project,
                    DeployRequest { stage: RequestStage::Cleared, ..request },
                );
                ctx.dispatch = true;
            }
            Some(_) | None => (),
        }
    }
}

impl DeployRequest {
    pub fn is_rollback(&self) -> bool {
        self.order.as_ref().is_some_and(|it| it.is_rollback)
    }
}
