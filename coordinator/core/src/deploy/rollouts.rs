//! Records which release is live and how far each rollout has progressed.
//!
//! The agent performs the rollout and reports its progress under its lease.
//!
//! # Design
//!
//! - The deployment lock and the deployment history are kept per target. A target is an environment
//!   together with a release name. Many services can share one `production` environment without
//!   blocking each other. A job without a release takes no lock, as on GitHub.
//! - The success of a job that accompanies a rollout, such as a migration, must not make the
//!   release live. The planner marks such jobs with `deployment: false`. If the planner did not
//!   know the rollout's environment yet, the release is recorded as live too early. That record is
//!   removed when the rollout is requested.

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::{Conclusion, Epoch, JobId, Principal, ProjectId, Timestamp, Trust, Work};

use super::refused;
use super::requests::URGENT;
use crate::deploy::rows::{
    Deploy, DeployRequest, DeployTarget, HistoryEntry, NewRelease, Phase, Rollout, RolloutStatus,
    TargetKey,
};
use crate::machine::effect::Rejection;
use crate::machine::limits::at_most;
use crate::machine::proposal::Lease;
use crate::machine::rows::Job;
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ProjectKey;

/// Maximum number of deployment history entries per environment and release name. The releases of
/// these entries are retained.
const HISTORY_MAX: usize = if cfg!(test) { 4 } else { 20 };

/// Maximum number of release names that are tracked per environment. Beyond this limit, the name
/// that was deployed least recently is removed.
const TARGETS_MAX: usize = 500;

/// Maximum encoded size of a rollout's status, in bytes.
const STATUS_BYTES_MAX: usize = 4 << 10;

impl State {
    /// The environment's deployment history and latest rollout for each release name, sorted by
    /// name.
    pub fn targets<'a>(
        &'a self,
        project: ProjectId,
        environment: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a DeployTarget)> {
        let from = self.targets.range((project, environment.to_owned(), String::new())..);
        from.take_while(move |(key, _)| (key.0, key.1.as_str()) == (project, environment))
            .map(|(key, row)| (key.2.as_str(), row.as_ref()))
    }

    pub fn target(
        &self,
        project: ProjectId,
        environment: &str,
        name: &str,
    ) -> Option<&DeployTarget> {
        self.targets.get(&(project, environment.to_owned(), name.to_owned())).map(Arc::as_ref)
    }

    /// The number of stuck rollouts across all projects.
    pub fn rollouts_stuck(&self) -> usize {
        self.targets.iter().filter(|it| it.1.stuck().is_some()).count()
    }

    /// The rollout that the job's open request has started, if any.
    pub fn rollout_of(&self, job: JobId) -> Option<&Rollout> {
        let (project, request) = self.request_of(job)?;
        let target = self.targets.get(&self.target_key(project, request)?)?;
        target.rollout.as_ref().filter(|it| it.new.request == request.ballot.number)
    }

    pub(super) fn record_phase(
        &mut self,
        ctx: &mut ApplyContext,
        (lease, count): (Lease, u32),
        one_way: bool,
        status: RolloutStatus,
    ) -> Result<(), Rejection> {
        let job = self.leased_job(lease).ok_or(Rejection::LeaseStale)?.id;
        at_most("size in bytes of the rollout status", status.to_bytes().len(), STATUS_BYTES_MAX)?;
        let found = self
            .request_of(job)
            .and_then(|(project, it)| Some((self.target_key(project, it)?, it.clone())));
        let Some((key, request)) = found else {
            return refused(
                "a job with a rollout must have an `environment` and `x-steading: {release: NAME}`",
            );
        };
        let (sequence, known) = ((lease.epoch, count), self.rollout_of(job).cloned());
        let rollout = match known {
            Some(it)
                if count == 0 && it.last_report.0 == lease.epoch && it.status.phase.is_over() =>
            {
                return refused(
                    "a job can have only one rollout; give the second rollout its own job and environment",
                );
            }
            Some(it) if count == 0 || sequence <= it.last_report || it.status.phase.is_over() => {
                return Ok(());
            }
            Some(it) => Rollout {
                new: HistoryEntry { handle: status.new_handle.clone(), ..it.new },
                last_report: sequence,
                status,
                at: ctx.now,
                job,
                is_rollback: it.is_rollback,
            },
            None if count > 0 => return Err(Rejection::LeaseStale),
            None => {
                let is_shown = self.deploy(job).is_some_and(|it| it.definition.irreversible);
                if one_way && !is_shown {
                    return refused(
                        "`returns: false` must be visible to approvers; write it literally, in a step of the job rather than in an action",
                    );
                }
                self.edit_job(ctx, job, |job| job.priority = URGENT);
                self.touch_run_of(ctx, job);
                self.new_rollout(ctx, &key, &request, lease)
            }
        };
        self.put_rollout(ctx, (&key, &request), rollout);
        Ok(())
    }

    /// Updates the deployment history after a deployment job has finished.
    ///
    /// A successful job without a rollout makes its release live, unless the job has
    /// `deployment: false` or another job of the run rolls out that release.
    pub(super) fn end_rollout(
        &mut self,
        ctx: &mut ApplyContext,
        (project, request): (ProjectId, &DeployRequest),
        conclusion: Conclusion,
        why: &str,
    ) {
        let Some(key) =
            self.target_key(project, request).filter(|it| self.environment(it.0, &it.1).is_some())
        else {
            return;
        };
        let rolls_out =
            self.deploys_of_same_release(project, request).any(|it| it.1.definition.rolls_out);
        let is_beside = self.deploy(request.job).is_some_and(|it| it.definition.is_auxiliary);
        match self.rollout_of(request.job).cloned() {
            None if rolls_out || is_beside => (),
            None if conclusion == Conclusion::Success => {
                let mut target =
                    self.targets.get(&key).map(|it| DeployTarget::clone(it)).unwrap_or_default();
                let stuck = target.rollout.take().filter(|it| it.status.phase == Phase::Stuck);
                let entry = self.history_entry_for(project, request);
                let from = stuck.map(|it| Self::other_serving_release(&it, &entry.digest).0);
                self.go_live(ctx, (&key, request), target, (from, entry));
                self.audit_request(ctx, ("rollout.live", "", project), request, &[]);
            }
            None => self.record_partial_deploy(ctx, (&key, request), why),
            Some(mut it) if !it.status.phase.is_over() => {
                let is_untouched = it.status.phase == Phase::Observing && !request.is_rollback();
                it.status.phase = if is_untouched { Phase::Stopped } else { Phase::Stuck };
                (it.status.why, it.at) = (self.messages().rollout_interrupted(why), ctx.now);
                self.put_rollout(ctx, (&key, request), it);
            }
            Some(_) => (),
        }
    }

    /// The jobs of the request's run that deploy the same release to the same environment,
    /// including the request's own job.
    fn deploys_of_same_release(
        &self,
        project: ProjectId,
        request: &DeployRequest,
    ) -> impl Iterator<Item = (&Job, &Deploy)> {
        let jobs = self.job(request.job).into_iter().flat_map(|it| self.jobs_of(it.run));
        let (release, numbered) =
            (self.release(project, request.release), format!("release-{}", request.release));
        // Compare names instead of looking up releases, because every job of a matrix runs this
        // check against all the others.
        let is_its = move |named: &str| {
            release.is_some_and(|it| match named.find("sha256:") {
                Some(at) => {
                    let NewRelease { name, image, digest, .. } = &*it.definition;
                    ["", name, image].contains(&named[..at].trim_end_matches('@'))
                        && digest.starts_with(&named[at..])
                }
                None => {
                    !named.is_empty()
                        && [&it.definition.name, &it.definition.image, &numbered]
                            .iter()
                            .any(|it| *it == named)
                }
            })
        };
        let jobs =
            jobs.filter(|job| job.outcome().is_none_or(|it| it.conclusion != Conclusion::Skipped));
        jobs.filter_map(|job| Some((job, self.deploy(job.id)?))).filter(move |(job, it)| {
            job.id == request.job
                || it.definition.environment == request.environment
                    && is_its(&it.definition.release)
        })
    }

    /// When a rollout is requested, removes the history entry that an earlier job of the same run
    /// (such as a migration) added for the release. Otherwise the rollout would skip its steps and
    /// have no rollback target.
    pub(super) fn undo_premature_live(&mut self, project: ProjectId, request: &DeployRequest) {
        let Some(key) = self.target_key(project, request) else { return };
        let mut target =
            self.targets.get(&key).map(|it| DeployTarget::clone(it)).unwrap_or_default();
        let plain = || {
            self.deploys_of_same_release(project, request).filter(|it| !it.1.definition.rolls_out)
        };
        // Remove the entry only if one of those jobs created it. Keep it if the release was already
        // live before they ran.
        let is_early = |entry: &mut HistoryEntry| {
            plain().any(|it| it.1.request == entry.request)
                && plain().any(|it| it.0.finished == entry.since)
        };
        if target.history.pop_if(is_early).is_some() {
            self.targets.set(&key, (target != DeployTarget::default()).then(|| Arc::new(target)));
        }
    }

    /// Records that a deployment job without a rollout failed, possibly after a partial deployment.
    /// This blocks no other request, but makes the live release the default rollback target.
    fn record_partial_deploy(
        &mut self,
        ctx: &ApplyContext,
        (key, request): (&TargetKey, &DeployRequest),
        why: &str,
    ) {
        let Some(mut target) = self.targets.get(key).map(|it| DeployTarget::clone(it)) else {
            return;
        };
        let lease = Lease { work: Work { job: request.job, attempt: 0 }, epoch: Epoch::default() };
        let mut it = self.new_rollout(ctx, key, request, lease);
        if target.stuck().is_none() && !it.is_rollback && it.new.digest != it.status.old {
            it.status.phase = Phase::Stopped;
            it.status.why = self.messages().possibly_partial_deployment(why);
            target.rollout = Some(it);
            self.put_target(key, target);
        }
    }

    pub(super) fn settle_rollout(
        &mut self,
        ctx: &mut ApplyContext,
        (project, number): (&ProjectKey, u64),
        serves_new: bool,
        by: &Principal,
    ) -> Result<(), Rejection> {
        self.mark_configured(project)?;
        let mut all = self
            .targets
            .range((project.id, String::new(), String::new())..)
            .take_while(|it| it.0.0 == project.id);
        let found = all.find_map(|(key, it)| {
            Some((
                key.clone(),
                DeployTarget::clone(it),
                it.rollout.clone().filter(|it| it.new.request == number)?,
            ))
        });
        drop(all);
        let Some((key, mut target, mut rollout)) =
            found.filter(|it| it.2.status.phase == Phase::Stuck)
        else {
            return refused(format!(
                "request-{number} of project `{}` has no stuck rollout",
                project.name
            ));
        };
        self.check_may_operate(ctx.now, (project.name.as_str(), project.id, &key.1), by)
            .or_else(refused)?;
        (rollout.status.phase, rollout.at) =
            (if serves_new { Phase::Live } else { Phase::Returned }, ctx.now);
        let (digest, serves) = (rollout.new.digest.clone(), if serves_new { "new" } else { "old" });
        let mut left = Vec::new();
        if serves_new {
            if rollout.is_rollback {
                left = target.roll_back_to(&digest);
                left.extend(Some(rollout.status.old.clone()).filter(|it| *it != digest));
            }
            target.push(HistoryEntry { since: ctx.now, ..rollout.new.clone() });
        } else {
            target.return_to(&rollout.status.old, ctx.now);
        }
        target.rollout = Some(rollout);
        self.targets.put(&key, target);
        self.cancel_rolled_back_requests(ctx, (&key, number), &left);
        let fields = [
            ("environment", &*key.1),
            ("request", &number.to_string()),
            ("release", &key.2),
            ("digest", &digest),
            ("serves", serves),
        ];
        self.audit(ctx, ("rollout.settled", by.as_str(), Some(project.id)), &fields);
        ctx.review.insert(project.id);
        Ok(())
    }

    /// Builds a rollout's initial state. Traffic normally shifts away from the live release. If an
    /// earlier rollout of a different release is stuck, traffic shifts away from that release
    /// instead.
    fn new_rollout(
        &self,
        ctx: &ApplyContext,
        key: &TargetKey,
        request: &DeployRequest,
        lease: Lease,
    ) -> Rollout {
        let (target, mut new) = (self.targets.get(key), self.history_entry_for(key.0, request));
        let history = target.map_or(&[][..], |it| &it.history);
        new.handle = history
            .iter()
            .rfind(|it| it.digest == new.digest)
            .map(|it| it.handle.clone())
            .unwrap_or_default();
        let stuck =
            target.and_then(|it| it.stuck()).map(|it| Self::other_serving_release(it, &new.digest));
        let live = || Some((history.last()?.digest.clone(), history.last()?.handle.clone()));
        let (old, old_handle) =
            stuck.filter(|it| it.0 != new.digest).or_else(live).unwrap_or_default();
        let (why, by_hand, new_handle) = (String::new(), String::new(), new.handle.clone());
        let status = RolloutStatus {
            phase: Phase::Observing,
            step: 0,
            weight: 0,
            old,
            old_handle,
            new_handle,
            why,
            manual_command: by_hand,
        };
        let (job, is_rollback) = (request.job, request.is_rollback());
        Rollout { job, new, last_report: (lease.epoch, 0), status, at: ctx.now, is_rollback }
    }

    /// The release that a stuck rollout may have left serving, as its digest and the identifier
    /// that its `shift` command returned. This is normally the release that the stuck rollout was
    /// deploying. If that rollout was a rollback to `digest`, it is the release that was being
    /// rolled back.
    fn other_serving_release(stuck: &Rollout, digest: &str) -> (String, String) {
        match stuck.is_rollback && stuck.new.digest == digest {
            true => (stuck.status.old.clone(), stuck.status.old_handle.clone()),
            false => (stuck.new.digest.clone(), stuck.new.handle.clone()),
        }
    }

    fn put_rollout(
        &mut self,
        ctx: &mut ApplyContext,
        (key, request): (&TargetKey, &DeployRequest),
        rollout: Rollout,
    ) {
        let mut target =
            self.targets.get(key).map(|it| DeployTarget::clone(it)).unwrap_or_default();
        let RolloutStatus { phase, weight, why, manual_command: by_hand, old, .. } =
            rollout.status.clone();
        let entry = rollout.new.clone();
        let is_news = target
            .rollout
            .replace(rollout)
            .is_none_or(|it| (it.status.phase, it.status.weight) != (phase, weight));
        if phase == Phase::Returned && entry.digest != old {
            // Cancelling a promotion does not indicate a bad release, so leave the release's
            // earlier history entries unmarked.
            if !self.job(request.job).and_then(Job::lease).is_some_and(|it| self.is_cancelling(it))
            {
                target.mark_rolled_back(&entry.digest);
            }
            target.return_to(&old, ctx.now);
        }
        match phase {
            Phase::Live => self.go_live(ctx, (key, request), target, (Some(old.clone()), entry)),
            _ => self.put_target(key, target),
        }
        let action = match phase {
            Phase::Shifting => "rollout.shifting",
            Phase::Returning => "rollout.returning",
            Phase::Live => "rollout.live",
            Phase::Returned => "rollout.returned",
            Phase::Stopped => "rollout.stopped",
            Phase::Stuck => "rollout.stuck",
            Phase::Observing | Phase::Checking | Phase::Watching => return,
        };
        if is_news {
            let by_hand = if phase == Phase::Stuck { by_hand.as_str() } else { "" };
            let fields = [
                ("weight", &*weight.to_string()),
                ("old", &old),
                ("why", &why),
                ("by_hand", by_hand),
            ];
            self.audit_request(ctx, (action, "", key.0), request, &fields);
        }
    }

    /// Makes a release live and cancels the requests that it supersedes. `from` is the digest that
    /// was serving before, which may be missing from the history.
    fn go_live(
        &mut self,
        ctx: &mut ApplyContext,
        (key, request): (&TargetKey, &DeployRequest),
        mut target: DeployTarget,
        (from, entry): (Option<String>, HistoryEntry),
    ) {
        let mut left = Vec::new();
        if request.is_rollback() {
            left = target.roll_back_to(&entry.digest);
            left.extend(from.filter(|it| *it != entry.digest));
        }
        target.push(HistoryEntry { since: ctx.now, ..entry });
        self.put_target(key, target);
        self.cancel_superseded_requests(ctx, key.0, request);
        self.cancel_rolled_back_requests(ctx, (key, request.ballot.number), &left);
    }

    fn put_target(&mut self, key: &TargetKey, target: DeployTarget) {
        if self.targets.put(key, target).is_none()
            && self.targets(key.0, &key.1).count() > TARGETS_MAX
        {
            let is_calm = |it: &DeployTarget| {
                it.rollout
                    .as_ref()
                    .is_none_or(|it| it.status.phase.is_over() && it.status.phase != Phase::Stuck)
            };
            let calm = self.targets(key.0, &key.1).filter(|it| it.0 != key.2 && is_calm(it.1));
            if let Some(name) = calm
                .min_by_key(|it| it.1.history.last().map(|it| it.since))
                .map(|it| it.0.to_owned())
            {
                self.targets.set(&(key.0, key.1.clone(), name), None);
            }
        }
    }

    fn history_entry_for(&self, project: ProjectId, request: &DeployRequest) -> HistoryEntry {
        let run = self.run_of(request.job);
        HistoryEntry {
            release: request.release,
            digest: self.subject_of(project, request).to_owned(),
            request: request.ballot.number,
            trusted: run.is_some_and(|it| it.definition.trust() == Trust::Trusted),
            requested_at: run.map(|it| it.retried.unwrap_or(it.created)),
            // A rollback is never irreversible, because it changes no schema.
            irreversible: !request.is_rollback()
                && self.deploy(request.job).is_some_and(|it| it.definition.irreversible),
            deployed_from_own_commit: self
                .deploy(request.job)
                .zip(self.release(project, request.release))
                .is_some_and(|(job, it)| {
                    job.definition.source.commit == it.definition.source.commit
                }),
            ..HistoryEntry::default()
        }
    }

    fn target_key(&self, project: ProjectId, request: &DeployRequest) -> Option<TargetKey> {
        Some((
            project,
            request.environment.clone(),
            self.release(project, request.release)?.definition.name.clone(),
        ))
    }
}

impl DeployTarget {
    /// The target's rollout, if it is stuck.
    pub(super) fn stuck(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|it| it.status.phase == Phase::Stuck)
    }

    /// The default rollback target. This is normally the release before the live release. It is the
    /// live release itself if a rollout is stuck or a deployment without a rollout has failed.
    pub fn rollback_target(&self) -> Option<&HistoryEntry> {
        let live = self.history.last()?;
        // A report with epoch zero is a placeholder. It marks a failed deployment job that had no
        // rollout, so no agent reported progress.
        let is_unsure =
            |it: &&Rollout| it.status.phase == Phase::Stuck || it.last_report.0 == Epoch::default();
        let stuck = self.rollout.as_ref().filter(is_unsure);
        let stays = stuck.is_some_and(|it| !it.is_rollback || it.new.digest == live.digest);
        self.history.iter().rfind(|it| !it.rolled_back && (it.digest != live.digest || stays))
    }

    /// Appends a history entry. Redeploying the live release updates its existing entry, so that
    /// repeated deployments do not push the rollback target out of the history.
    fn push(&mut self, mut entry: HistoryEntry) {
        // If an untrusted run made the release live and a trusted run now redeploys it, add a new
        // entry. The release's time as a trusted deployment starts now.
        let is_same = |it: &mut HistoryEntry| {
            it.digest == entry.digest && !it.rolled_back && it.trusted >= entry.trusted
        };
        if let Some(last) = self.history.pop_if(is_same) {
            (entry.irreversible, entry.since) =
                (entry.irreversible || last.irreversible, last.since);
            entry.requested_at = entry.requested_at.max(last.requested_at);
            if last.trusted && !entry.trusted {
                entry =
                    HistoryEntry { irreversible: entry.irreversible, handle: entry.handle, ..last };
            }
        }
        self.history.push(entry);
        self.history.drain(..self.history.len().saturating_sub(HISTORY_MAX));
    }

    /// Records that the release from which a rollout started is serving again. That release may be
    /// one that the farm never deployed (`adopt: true`), the release of a stuck rollout, or an
    /// earlier live release.
    fn return_to(&mut self, old: &str, since: Timestamp) {
        if !old.is_empty() && self.history.last().is_none_or(|it| it.digest != old) {
            let known = self.history.iter().rfind(|it| it.digest == old && !it.rolled_back);
            let (release, by_its_own) =
                known.map_or((0, false), |it| (it.release, it.deployed_from_own_commit));
            self.push(HistoryEntry {
                release,
                digest: old.to_owned(),
                since,
                deployed_from_own_commit: by_its_own,
                ..HistoryEntry::default()
            });
        }
    }

    /// Marks all releases after `digest` in the history as rolled back, and returns their digests.
    /// Otherwise the next rollback would move forward to one of them.
    fn roll_back_to(&mut self, digest: &str) -> Vec<String> {
        let passed = self.history.iter().rev().take_while(|it| it.digest != digest);
        let left = Vec::from_iter(passed.map(|it| it.digest.clone()));
        left.iter().for_each(|it| self.mark_rolled_back(it));
        left
    }

    fn mark_rolled_back(&mut self, digest: &str) {
        self.history
            .iter_mut()
            .filter(|it| it.digest == digest)
            .for_each(|it| it.rolled_back = true);
    }
}
