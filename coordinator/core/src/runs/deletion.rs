//! Deletes runs at a project manager's request, typically because a log shows a secret.
//!
//! The run's rows are removed immediately, so no API serves the run any more. A small row remains,
//! because `apply` cannot access the blob stores. Every coordinator reads that row to find the
//! blobs to remove, and to treat the run's cached step results as misses.

use std::sync::Arc;

use steading_model::{Digest, Principal, Right, RunId};

use crate::machine::effect::Rejection;
use crate::machine::rows::Deletion;
use crate::machine::state::{ApplyContext, State};

/// Maximum number of deletion records. The oldest record is dropped first.
const DELETIONS_MAX: usize = 1_000;

impl State {
    pub fn deletion(&self, run: RunId) -> Option<&Deletion> {
        self.deletions.get(&run).map(Arc::as_ref)
    }

    pub fn deletions(&self) -> impl Iterator<Item = (RunId, &Deletion)> {
        self.deletions.iter().map(|(run, row)| (*run, row.as_ref()))
    }

    /// Deletes a finished run and records that in the audit trail.
    pub(crate) fn delete_run(
        &mut self,
        ctx: &ApplyContext,
        id: RunId,
        manifest: Digest,
        by: &Principal,
    ) -> Result<(), Rejection> {
        let run = self.run(id).ok_or(Rejection::RunUnknown)?;
        let project = run.definition.request.project.clone();
        self.check_right(by, project.as_str(), Right::Manage, false)?;
        if !run.has_ended() {
            return Err(Rejection::RunInProgress);
        }
        let project_id = run.definition.tenancy.as_ref().map(|it| it.project);
        let audited_in = self.project(&project).map(|it| it.id);
        self.audit(ctx, ("run.deleted", by.as_str(), audited_in), &[("run", &id.to_string())]);
        self.remove_run(ctx, id);
        if self.deletions.len() >= DELETIONS_MAX {
            let oldest = self.deletions().min_by_key(|(_, it)| it.at).map(|(run, _)| run);
            self.deletions.remove_all(oldest.into_iter().collect());
        }
        self.deletions.put(&id, Deletion { project, project_id, manifest, at: ctx.now });
        Ok(())
    }
}
