//! Computes which rules of an environment a deployment request does not meet yet.
//!
//! This module only reads the state.
//!
//! # Design
//!
//! - An environment whose rules depend on the commit accepts only verified runs, whose ref and
//!   commit come from a forge or from a client with the `vouch` permission. Otherwise the submitter
//!   could name anyone as the commit's author, and so choose who is barred from approving.
//! - Project managers may roll back without being approvers, because they can already bypass
//!   approvals with an emergency deployment.

use std::collections::BTreeSet;

use steading_model::{JobId, ProjectId, ProjectName, Right, Timestamp, Trust, format_duration_ms};

use super::{DAY_MS, quoted_list};
use crate::deploy::rows::{
    CommitSource, DeployOrder, DeployRequest, DeployTarget, Environment, NewDeploy, Phase, Policy,
    Release, RequestStage,
};
use crate::machine::rows::{Job, Run};
use crate::machine::state::State;
use crate::machine::stored_messages::StoredMessages;
use crate::projects::rows::Tenancy;

/// The time after which a deployment request expires, in milliseconds.
pub(super) const REQUEST_MS: u64 = 7 * DAY_MS;

/// Why a job may not deploy, as messages for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unmet {
    /// The request can never meet the rules.
    Never(String),
    /// The rules that are not met yet. The list is never empty.
    NotYet(Vec<String>),
}

/// Matches `text` against a pattern in which `*` matches any characters, including `/`.
pub fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else {
        return false;
    };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

/// A deployment request together with the rows that it refers to.
struct RequestContext<'a> {
    project: ProjectId,
    request: &'a DeployRequest,
    deploy: &'a NewDeploy,
    run: &'a Run,
    row: &'a Environment,
    release: Option<&'a Release>,
}

impl State {
    /// Checks whether the request meets all rules of its environment at `now`.
    ///
    /// # Errors
    ///
    /// Returns the rules that are not met.
    pub fn evaluate_rules(
        &self,
        now: Timestamp,
        project: ProjectId,
        request: &DeployRequest,
    ) -> Result<(), Unmet> {
        let (name, number) = (&request.environment, request.ballot.number);
        let case = self
            .request_context(project, request)
            .ok_or_else(|| Unmet::Never(self.messages().environment_or_release_removed(name)))?;
        if now.since_ms(request.ballot.opened) >= REQUEST_MS {
            return Err(Unmet::Never(self.messages().request_expired(number, name)));
        }
        self.check_sources(&case).map_err(Unmet::Never)?;
        if let Some((order, release)) =
            request.order.as_ref().filter(|it| it.is_rollback).zip(case.release)
        {
            let place = (case.run.definition.request.project.as_str(), project, name.as_str());
            return self.check_rollback(now, place, order, release).map_err(Unmet::Never);
        }
        if let Some(release) = case.release {
            self.check_voucher(&case.run.definition.request.project, release)
                .map_err(Unmet::Never)?;
        }
        let mut unmet = self.unmet_release_rules(now, &case);
        unmet.extend(self.unmet_matrix_order(&case));
        if request.emergency.is_none() {
            unmet.extend(self.ahead_in_queue(now, project, request));
            unmet.extend(self.unmet_approval_rules(now, &case));
        }
        if unmet.is_empty() { Ok(()) } else { Err(Unmet::NotYet(unmet)) }
    }

    /// The number of approvals that the request needs. A commit author who is not linked to a known
    /// user could be one of the approvers. In that case one extra approval is needed, and the
    /// author's identity is returned too.
    pub fn votes_needed(&self, project: ProjectId, request: &DeployRequest) -> (u32, Option<&str>) {
        let Some(case) =
            self.request_context(project, request).filter(|it| it.row.policy.approvals > 0)
        else {
            return (0, None);
        };
        let Some(deploy) = self.deploy(request.job) else { return (0, None) };
        let release = self.release(project, request.release).map(|it| &it.definition.source);
        let mut authors =
            release.into_iter().chain([&deploy.definition.source]).map(|it| it.author.as_str());
        let unknown = authors.find(|it| {
            self.persons_with_aliases(&BTreeSet::from([(*it).to_owned()])).next().is_none()
        });
        (case.row.policy.approvals + u32::from(unknown.is_some()), unknown)
    }

    /// Checks whether the user in `order` may roll an environment back to this release. The tuple
    /// holds the project's name, the project's ID and the environment's name.
    ///
    /// # Errors
    ///
    /// Returns the reason for the refusal.
    pub fn check_rollback(
        &self,
        now: Timestamp,
        (of, project, name): (&str, ProjectId, &str),
        order: &DeployOrder,
        release: &Release,
    ) -> Result<(), String> {
        self.check_may_operate(now, (of, project, name), &order.by)?;
        let (digest, target) =
            (&release.definition.digest, self.target(project, name, &release.definition.name));
        let history = target.map_or(&[][..], |it| &it.history);
        let Some(at) = history.iter().rposition(|it| it.digest == *digest && !it.rolled_back)
        else {
            return Err(self.messages().no_rollback_target(digest, name));
        };
        let has_approvers =
            self.environment(project, name).is_some_and(|it| it.policy.approvals > 0);
        if has_approvers
            && release.tenancy.trust != Trust::Trusted
            && !history[at].deployed_from_own_commit
        {
            return Err(self.messages().rollback_workflow_not_approved(digest));
        }
        let stuck = target.and_then(DeployTarget::stuck);
        match history[at + 1..].iter().chain(stuck.map(|it| &it.new)).find(|it| it.irreversible) {
            Some(it) => Err(self.messages().irreversible_release(&it.digest)),
            None => Ok(()),
        }
    }

    /// Checks whether `by` may take an action that needs no approval, such as a rollback. Approvers
    /// and project managers may. In an environment without rules, any client with the `run`
    /// permission may.
    pub(super) fn check_may_operate(
        &self,
        now: Timestamp,
        (of, project, name): (&str, ProjectId, &str),
        by: &steading_model::Principal,
    ) -> Result<(), String> {
        let row = self
            .environment(project, name)
            .ok_or_else(|| self.messages().environment_not_found(name))?;
        if row.policy.approvals > 0 {
            let manages = self.check_right(by, of, Right::Manage, false).is_ok();
            return self
                .approver(now, (of, row), by)
                .map(drop)
                .or_else(|why| if manages { Ok(()) } else { Err(why) });
        }
        let right = if row.policy.refs.is_empty() && !row.policy.requires_verified_run() {
            Right::Run
        } else {
            Right::Manage
        };
        self.check_right(by, of, right, false)
            .map_err(|_| self.messages().permission_required(name, right))
    }

    /// Checks whether a job may download this release. A deployment job may download only releases
    /// that its environment accepts.
    ///
    /// # Errors
    ///
    /// Returns the reason for the refusal.
    pub fn check_fetch(&self, job: JobId, release: &Release) -> Result<(), String> {
        let Some((project, request)) = self.request_of(job) else { return Ok(()) };
        let (environment, run) = (&request.environment, self.run_of(job));
        if let Some(run) = run.filter(|_| !request.is_rollback()) {
            self.check_voucher(&run.definition.request.project, release)?;
        }
        let source = ("that release's run", &release.tenancy, &release.definition.source);
        self.environment(project, environment)
            .map_or(Ok(()), |it| it.policy.check_source(self.messages(), environment, source))
    }

    /// If a client vouched for the release's ref and commit, checks that the client still has the
    /// `vouch` permission. Rollbacks skip this check.
    ///
    /// # Errors
    ///
    /// Returns the reason for the refusal.
    pub fn check_voucher(&self, project: &ProjectName, release: &Release) -> Result<(), String> {
        let Release { by, definition, .. } = release;
        match release.tenancy.vouched && !self.still_vouches(by, project.as_str()) {
            true => Err(self.messages().vouch_revoked(by, &definition.digest)),
            false => Ok(()),
        }
    }

    /// Whether the request's release meets all of the environment's rules for releases.
    pub(super) fn release_meets_rules(
        &self,
        now: Timestamp,
        project: ProjectId,
        request: &DeployRequest,
    ) -> bool {
        self.request_context(project, request)
            .is_some_and(|it| self.unmet_release_rules(now, &it).is_empty())
    }

    /// Whether the request waits only for an earlier job of its matrix, and that job has met its
    /// rules.
    pub(super) fn is_next_leg(
        &self,
        now: Timestamp,
        project: ProjectId,
        request: &DeployRequest,
    ) -> bool {
        let case = self.request_context(project, request);
        let (Some(turn), Some(job)) =
            (case.and_then(|it| self.unmet_matrix_order(&it)), self.job(request.job))
        else {
            return false;
        };
        let first = self.legs_of(job.run, &job.definition.key).find_map(|it| self.stage_of(it.id));
        first > Some(RequestStage::AwaitingRules)
            && self.evaluate_rules(now, project, request) == Err(Unmet::NotYet(vec![turn]))
    }

    fn request_context<'a>(
        &'a self,
        project: ProjectId,
        request: &'a DeployRequest,
    ) -> Option<RequestContext<'a>> {
        let release =
            if request.release == 0 { None } else { Some(self.release(project, request.release)?) };
        let (deploy, run) =
            (&self.deploy(request.job)?.definition, self.run(self.job(request.job)?.run)?);
        Some(RequestContext {
            project,
            request,
            deploy,
            run,
            row: self.environment(project, &request.environment)?,
            release,
        })
    }

    /// Checks the ref and trust level of both the job's run and the release's run.
    fn check_sources(
        &self,
        RequestContext { request, deploy, run, row, release, .. }: &RequestContext<'_>,
    ) -> Result<(), String> {
        let (name, policy) = (&request.environment, &row.policy);
        if release.is_none() && !(policy.after.is_empty() && policy.jobs.is_empty()) {
            return Err(self.messages().release_required(name));
        }
        let of_run = run.definition.tenancy.as_ref().map(|it| ("this run", it, &deploy.source));
        let of_release =
            release.map(|it| ("the release's run", &it.tenancy, &it.definition.source));
        of_run
            .into_iter()
            .chain(of_release)
            .try_for_each(|it| policy.check_source(self.messages(), name, it))
    }

    fn unmet_release_rules(
        &self,
        now: Timestamp,
        RequestContext { project, request, run, row, release, .. }: &RequestContext<'_>,
    ) -> Vec<String> {
        let Some(release) = release else { return Vec::new() };
        let (it, mut unmet) = (&release.definition, Vec::new());
        let rollout = self
            .target(*project, &request.environment, &it.name)
            .and_then(|it| it.rollout.as_ref());
        if let Some(stuck) = rollout.filter(|it| it.status.phase == Phase::Stuck) {
            unmet.push(format!(
                "the rollout of request-{} is stuck (see `stead environment show {} --project {}`)",
                stuck.new.request, request.environment, run.definition.request.project
            ));
        }
        for (other, ms) in &row.policy.after {
            let history = self.target(*project, other, &it.name).map_or(&[][..], |it| &it.history);
            let ends = history.iter().skip(1).map(|it| it.since).chain([now]);
            // If the environment accepts only certain refs, count only trusted deployments. Any
            // branch could claim to have deployed the release.
            let stays = history.iter().zip(ends).filter(|(stay, _)| {
                stay.digest == it.digest && (stay.trusted || row.policy.refs.is_empty())
            });
            let stays: Vec<_> = stays.collect();
            match stays
                .iter()
                .filter(|it| !it.0.rolled_back)
                .map(|(stay, until)| until.since_ms(stay.since))
                .max()
            {
                Some(was) if was >= *ms => (),
                Some(_) => unmet.push(format!(
                    "the release has not yet been live in `{other}` for {}",
                    format_duration_ms(*ms)
                )),
                None if stays.is_empty() => {
                    unmet.push(format!("the release has not been live in `{other}`"))
                }
                None => unmet.push(format!("the release was rolled back in `{other}`")),
            }
        }
        let missing =
            quoted_list(row.policy.jobs.iter().filter(|key| !self.has_passed(release, key)));
        if request.emergency.is_none() && !missing.is_empty() {
            unmet.push(match release.replaced {
                true => format!(
                    "{} has since replaced the release or retried the job that built it, so its job results do not count for this release",
                    release.run
                ),
                false if row.policy.jobs.iter().any(|key| self.has_failed(release, key)) => format!(
                    "{missing} did not succeed in {0}; run `stead retry {0}` (after `stead cancel {0}`, if the run is still in progress)",
                    release.run
                ),
                false => format!("{missing} has not succeeded yet in {}", release.run),
            });
        }
        unmet
    }

    /// Describes the earlier matrix job that this request must wait for because of `max-parallel`.
    /// An earlier job counts until it has finished, even while it holds no slot.
    fn unmet_matrix_order(
        &self,
        RequestContext { project, request, .. }: &RequestContext<'_>,
    ) -> Option<String> {
        let job = self.job(request.job).filter(|it| it.definition.max_parallel > 0)?;
        let is_before = |it: &&Job| {
            it.run == job.run
                && it.definition.key == job.definition.key
                && it.definition.leg < job.definition.leg
        };
        let others =
            self.deploy_requests(*project).filter(|it| it.1.environment != request.environment);
        let before = others
            .filter_map(|it| self.job(it.1.job))
            .filter(is_before)
            .nth(job.definition.max_parallel as usize - 1)?;
        Some(format!(
            "matrix job `{}` deploys first because of `max-parallel`",
            before.definition.name
        ))
    }

    fn unmet_approval_rules(
        &self,
        now: Timestamp,
        RequestContext { project, request, run, row, .. }: &RequestContext<'_>,
    ) -> Vec<String> {
        let (policy, mut unmet) = (&row.policy, Vec::new());
        let has = self
            .valid_votes(now, (run.definition.request.project.as_str(), row), &request.ballot)
            .len();
        let (needed, unknown) = self.votes_needed(*project, request);
        if has < needed as usize {
            let more = match unknown {
                Some("") => {
                    " (one more than usual, because the commit's author is unknown)".to_owned()
                }
                Some(author) => format!(
                    " (one more than usual, because the commit's author, `{author}`, is unknown; an admin can register the author with `stead person add`)"
                ),
                None => String::new(),
            };
            unmet.push(format!("{has} of {needed} required approvals{more}"));
        }
        let until = request.ballot.opened.plus_ms(policy.wait_ms);
        unmet.extend((now < until).then(|| format!("the wait timer ends at {} UTC", until.date())));
        unmet.extend((!policy.freezes.is_empty() && now >= row.open_until).then(|| {
            format!("a deployment freeze is in effect: {}", quoted_list(&policy.freezes))
        }));
        unmet.extend(row.emergencies.keys().next().map(|it| {
            let name = &run.definition.request.project;
            format!("an earlier emergency deployment needs sign-off (`stead approve request-{it} --sign-off --project {name}`)")
        }));
        unmet
    }
}

impl Policy {
    /// Checks whether the policy accepts a run with this ref and trust level. `name` is the
    /// environment's name.
    fn check_source(
        &self,
        messages: StoredMessages,
        name: &str,
        (whose, tenancy, CommitSource { git_ref, .. }): (&str, &Tenancy, &CommitSource),
    ) -> Result<(), String> {
        match tenancy.trust {
            Trust::Foreign => Err(messages.untrusted_run(name)),
            _ if !self.refs.is_empty() && !self.refs.iter().any(|it| matches(it, git_ref)) => {
                Err(messages.ref_not_allowed(whose, git_ref, name, quoted_list(&self.refs)))
            }
            Trust::Own if !self.refs.is_empty() => Err(messages.trusted_run_required(name, whose)),
            Trust::Own if self.requires_verified_run() && !tenancy.vouched => {
                Err(messages.verified_run_required(name, whose))
            }
            Trust::Own | Trust::Trusted => Ok(()),
        }
    }

    /// Whether any client with the `run` permission can deploy to the environment with an arbitrary
    /// workflow.
    pub fn accepts_any_run(&self) -> bool {
        self.refs.is_empty() && !self.requires_verified_run()
    }

    fn requires_verified_run(&self) -> bool {
        self.approvals > 0 || !self.after.is_empty() || !self.jobs.is_empty()
    }
}
