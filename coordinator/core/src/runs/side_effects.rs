//! Keeps the farm from running a job's side effects twice.
//!
//! An agent records that a job's side effects begin before it starts the first step that has a
//! credential. An attempt that is lost before that record is retried automatically. An attempt that
//! is lost after it fails the job, because the step's progress is unknown.
//!
//! Deployment jobs and jobs from runner bridges follow their own, stricter rules
//! (`State::may_deploy_again` and `State::may_restart_runner_job`).

use steading_model::{JobId, Trust};

use crate::cluster::feature_level::LEVEL_0_3;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::proposal::Lease;
use crate::machine::rows::{Job, Run};
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ValueKind;
use crate::runs::job_lifecycle::cancelled;

/// Whether the farm retries a job automatically after losing its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repetition {
    /// The agent does not record the job's side effects.
    Unrecorded,
    /// The job is retried unless its agent has recorded that its side effects began.
    UntilSideEffects,
    /// The job is a deployment that cannot be resumed.
    Never,
}

impl State {
    pub fn repetition(&self, job: &Job) -> Repetition {
        let is_ephemeral_runner = self.ephemeral_runner(job.run).is_some();
        match self.deploy(job.id) {
            Some(_) if !self.may_deploy_again(job.id) => Repetition::Never,
            None if !is_ephemeral_runner && self.is_at(LEVEL_0_3) => Repetition::UntilSideEffects,
            _ => Repetition::Unrecorded,
        }
    }

    /// The names of the run's project secrets that are declared safe to use in a repeated job.
    pub fn repeatable_secrets<'a>(&'a self, run: &'a Run) -> impl Iterator<Item = &'a str> {
        let project = run.definition.tenancy.iter().map(|tenancy| tenancy.project);
        let secrets = project.flat_map(|project| self.values(project, ValueKind::Secret));
        secrets.filter(|(_, secret)| secret.definition.repeatable).map(|(name, _)| name)
    }

    /// Whether the job will probably start a step with side effects.
    pub(crate) fn expects_side_effects(&self, job: &Job) -> bool {
        let (Some(credentials), Some(run)) = (&job.definition.credentials, self.run(job.run))
        else {
            return false;
        };
        let is_read =
            |name: &str| credentials.secrets.iter().any(|it| it.eq_ignore_ascii_case(name));
        let is_repeatable = |name| self.repeatable_secrets(run).any(|it| it == name);
        let mut received = self.secrets_of(run).map(|(_, name, _)| name);
        credentials.always && run.definition.trust() != Trust::Foreign
            || received.any(|name| is_read(name) && !is_repeatable(name))
    }

    /// Records that the lease's attempt is about to start a step with side effects.
    ///
    /// In a run that was restored from a backup, the job is cancelled instead. The original farm may
    /// have run the step after the backup was taken.
    pub(crate) fn begin_side_effects(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
    ) -> Result<(), Rejection> {
        let run = self.leased_job(lease).ok_or(Rejection::LeaseStale)?.run;
        if !self.run(run).is_some_and(|run| run.predates_restore) {
            self.edit_job(ctx, lease.work.job, |job| job.began_side_effects = true);
            // Touch the run too, because a run's version must never be lower than the version of
            // one of its jobs.
            self.edit_run(ctx, run, |_| ());
        } else if let Some((agent, incarnation)) = self.end_lease(ctx, lease) {
            ctx.effects.push(Effect::Revoke { agent, incarnation, lease });
            self.cancel_after_restore(ctx, lease.work.job);
        }
        Ok(())
    }

    pub(crate) fn began_side_effects(&self, job: JobId) -> bool {
        self.job(job).is_some_and(|job| job.began_side_effects)
    }

    /// Ends a job whose side effects may already have happened. The job is cancelled and not failed,
    /// because a failure would start the jobs that undo its work.
    pub(crate) fn cancel_after_restore(&mut self, ctx: &mut ApplyContext, job: JobId) {
        let Some(run) = self.job(job).map(|job| job.run) else { return };
        let why = self.messages().side_effects_before_restore(run);
        self.finish_job(ctx, job, cancelled(&why));
    }
}
