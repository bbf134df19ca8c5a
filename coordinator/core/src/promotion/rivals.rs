//! Requests that want the same place: what is older never goes live after what is newer, unless somebody asks for that.

use steading_model::{JobId, ProjectId};

use crate::deploys::{DeployRequest, NewDeploy, RequestStage, Stay};
use crate::rows::{Member, Run};
use crate::state::{State, Turn};

impl State {
    /// Why a later release makes this request pointless. What somebody asked for by its digest only gives way to
    /// what was asked for after it.
    pub(super) fn overtaken(&self, project: ProjectId, request: &DeployRequest) -> Option<String> {
        let release = self.release(project, request.release).filter(|_| !request.is_return())?;
        let is_own = self.job(request.job).is_some_and(|it| it.run == release.run);
        // By their runs: a slow build of an older commit is released later.
        let is_later = |other: u64| {
            self.release(project, other).is_some_and(|it| {
                (it.run, other) > (release.run, request.release)
                    && it.definition.digest != release.definition.digest
            })
        };
        let target = self.target(project, &request.environment, &release.definition.name);
        let history = target.map_or(&[][..], |it| &it.history);
        // Its run may have been on its way here while that was rolled back.
        let begun = self.run_of(request.job);
        // A job that had deployed it is repeated only for what it needs, and asks for nothing anew.
        let had_deployed = self.earlier_attempts(request.job).any(|it| it.1.has_succeeded());
        // Built again, it may have another digest.
        let is_of_run =
            |it: &Stay| self.release(project, it.release).is_some_and(|it| it.run == release.run);
        let was = history.iter().rposition(|it| {
            it.digest == release.definition.digest || had_deployed && is_of_run(it)
        });
        let after = was.filter(|at| history[*at].returned).map_or(&[][..], |at| &history[at..]);
        if let Some((back, run)) = after.iter().find(|it| !it.returned).zip(begun)
            && run.retried.filter(|_| !had_deployed).unwrap_or(run.created) < back.since
        {
            let verb = if had_deployed { "promote" } else { "retry" };
            return Some(format!(
                "its release was rolled back there since its run began: `stead {verb}` asks anew"
            ));
        }
        let live = history.last();
        let came_after =
            |it: &Stay| it.since > request.ballot.opened || it.request > request.ballot.number;
        if let Some(live) = live.filter(|it| is_later(it.release) && (is_own || came_after(it))) {
            return Some(format!(
                "a newer release is live there, by request-{}: `stead promote` asks for an older one",
                live.request
            ));
        }
        let mut waiting = self
            .rivals(project, request)
            .filter(|it| it.stage == RequestStage::Met && !it.is_return());
        let newer = waiting.find(|it| {
            is_later(it.release) && (is_own || it.ballot.number > request.ballot.number)
        })?;
        Some(format!("request-{}, of a newer release, took its place in line", newer.ballot.number))
    }

    /// What went live ends what asks for older releases.
    pub(super) fn end_overtaken(
        &mut self,
        turn: &mut Turn,
        project: ProjectId,
        request: &DeployRequest,
    ) {
        let open = self
            .rivals(project, request)
            .filter(|it| it.stage < RequestStage::Begun && it.release != request.release);
        for (job, why) in
            Vec::from_iter(open.filter_map(|it| Some((it.job, self.overtaken(project, it)?))))
        {
            self.cancel_job(turn, job, &why);
        }
    }

    /// A rollback ends what asked before it for one of the digests that it has `left`: that would undo it.
    pub(super) fn end_taken_back(
        &mut self,
        turn: &mut Turn,
        project: ProjectId,
        rollback: &DeployRequest,
        left: &[String],
    ) {
        let number = rollback.ballot.number;
        let undoes = |it: &&DeployRequest| {
            it.stage < RequestStage::Begun
                && it.ballot.number < number
                && left.iter().any(|digest| digest == self.subject_of(project, it))
        };
        let why = format!("its release was rolled back there, by request-{number}");
        for job in Vec::from_iter(self.rivals(project, rollback).filter(undoes).map(|it| it.job)) {
            self.cancel_job(turn, job, &why);
        }
    }

    /// The other requests for its target. A job without a release has none, as on GitHub.
    pub(super) fn rivals<'a>(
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

    /// The farm knows one thing that serves in an environment: a second leg would find its release live, with no way back.
    pub(super) fn check_one_leg(&self, id: JobId, deploy: &NewDeploy) -> Result<(), String> {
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
            true => Err(format!(
                "another leg rolls this release out in `{}`: give each leg an environment of its own",
                deploy.environment
            )),
            false => Ok(()),
        }
    }

    /// It is met. On GitHub, older runs that still ask, or came back behind it, would have had its concurrency group first, or been cancelled:
    /// here they held nothing, and must not come after it.
    pub(super) fn end_passed_in_line(
        &mut self,
        turn: &mut Turn,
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
            place(request).filter(|it| it.1 != [None, None] && !request.is_return())
        else {
            return;
        };
        let is_started = |it: &DeployRequest| self.run_of(it.job).is_some_and(Run::is_started);
        let is_passed = |it: &&DeployRequest| {
            let stands_behind =
                it.stage == RequestStage::Met && !is_started(it) && is_started(request);
            (it.stage == RequestStage::Asks || stands_behind)
                && it.order.is_none()
                && it.environment == request.environment
                && place(it).is_some_and(|other| {
                    other.0 < run
                        && other.2 == name
                        && other.1.iter().any(|it| it.is_some() && groups.contains(it))
                })
        };
        for job in Vec::from_iter(
            self.deploy_requests(project).map(|it| it.1).filter(is_passed).map(|it| it.job),
        ) {
            self.cancel_job(turn, job, &format!("{run} took its place in its concurrency group"));
        }
    }
}
