//! Artifacts: the named outputs of a run.
//!
//! An artifact belongs to the job that recorded it, and a later attempt of that job replaces it.
//! Another job can replace it only with `overwrite`, or after a retry of the run has queued the
//! owning job again.
//!
//! When a retry replaces a job with a newly planned job, each artifact of the old job stays until a
//! new artifact with the same name is recorded. The artifacts are not deleted earlier because the
//! job may need to read an artifact that it overwrote in its previous attempt.

use steading_model::limits::NAME_BYTES_MAX;
use steading_model::{FailureClass, JobId};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::limits::{ARTIFACTS_PER_RUN_MAX, at_most};
use crate::machine::proposal::Lease;
use crate::machine::rows::{Artifact, Job};
use crate::machine::state::{ApplyContext, ArtifactTree, State};

impl State {
    pub(crate) fn record_artifact(
        &mut self,
        ctx: &ApplyContext,
        lease: Lease,
        name: String,
        tree: ArtifactTree,
        overwrite: bool,
    ) -> Result<(), Rejection> {
        let job = self.leased_job(lease).ok_or(Rejection::LeaseStale)?;
        let (run, job) = (job.run, job.id);
        at_most("length of the artifact name", name.len(), NAME_BYTES_MAX)?;
        let key = (run, name);
        let owned = self.is_at(LEVEL_0_2);
        if let Some(existing) = self.artifacts.get(&key) {
            // Any job may replace the artifact if a retry of the run has since removed or requeued
            // the job that recorded it.
            let retried = self.run(run).and_then(|it| it.retried);
            let is_left =
                |owner: &Job| retried.is_some_and(|it| existing.at < it.min(owner.queued));
            let owner = self.job(existing.job).filter(|it| owned && !overwrite && !is_left(it));
            if let Some(owner) = owner.filter(|_| !may_replace(existing, lease, tree)) {
                let job = owner.definition.name.clone();
                return Err(Rejection::ArtifactTaken { name: key.1, job });
            }
            self.edit_run(ctx, run, |_| ());
        } else {
            let recorded = self.run(run).map_or(0, |run| run.artifacts as usize);
            at_most("number of artifacts in the run", recorded + 1, ARTIFACTS_PER_RUN_MAX)?;
            self.edit_run(ctx, run, |run| run.artifacts += 1);
        }
        let ArtifactTree { root, files, bytes } = tree;
        let attempt = if owned { lease.work.attempt } else { 0 };
        let replaces = self.is_at(LEVEL_0_2)
            && self.artifacts.get(&key).is_some_and(|it| it.job != job || it.replaces);
        let row = Artifact { root, files, bytes, job, at: ctx.now, attempt, replaces };
        self.artifacts.put(&key, row);
        Ok(())
    }

    /// After a job succeeds, removes the artifacts that were recorded only by its earlier attempts
    /// that were lost. Otherwise a job that merges all artifacts would count this job twice.
    ///
    /// Nothing is removed if the job has replaced or removed another job's artifact, because its
    /// own artifacts may be the only remaining copy of that data.
    pub(crate) fn drop_lost_artifacts(&mut self, ctx: &ApplyContext, job: JobId) {
        let was_repeated = self.job(job).filter(|it| it.attempts > 1 && self.is_at(LEVEL_0_2));
        let Some(run) = was_repeated.map(|it| it.run) else { return };
        if self.artifacts_of(run).any(|(_, row)| row.job == job && row.replaces) {
            return;
        }
        let is_lost = |row: &Artifact| {
            let attempt = self.attempts.get(&(job, row.attempt.into()));
            attempt.and_then(|it| it.class).is_some_and(FailureClass::is_infrastructure)
        };
        let lost = self.artifacts_of(run).filter(|(_, row)| row.job == job && is_lost(row));
        for name in lost.map(|(name, _)| name.to_owned()).collect::<Vec<_>>() {
            self.artifacts.set(&(run, name), None);
            self.edit_run(ctx, run, |run| run.artifacts = run.artifacts.saturating_sub(1));
        }
    }
}

/// Whether the lease may replace an existing artifact without `overwrite`. A later attempt of the
/// same job may. The same attempt may only resend identical content, as it does after a lost
/// response.
fn may_replace(existing: &Artifact, lease: Lease, tree: ArtifactTree) -> bool {
    let same_job = existing.job == lease.work.job;
    same_job && (existing.attempt < lease.work.attempt || existing.root == tree.root)
}
