//! Project-level authorization. The `auth` module identifies the caller and checks that the
//! caller's role may call the method; this module checks the caller's permissions in a project.
//!
//! Handlers obtain runs and projects only from this module, together with a [`Permit`]. A hidden
//! resource and a missing resource produce the same error from the same line of code, so a caller
//! cannot distinguish them.

pub(crate) mod cache;
mod guarded_stream;
mod tool_scopes;

use std::sync::Arc;

use steading_core::{ANY, Project, Proposal, Rights, Run, State};
use steading_model::{Principal, ProjectName, Right, Role, RunId};
use steading_raft::Replica;
use tonic::Status;

use crate::auth::Caller;

/// Proof that a caller's permission in a project was checked against one version of the state.
#[derive(Clone, Debug)]
pub(crate) struct Permit<P = Project> {
    caller: Caller,
    name: ProjectName,
    project: P,
    rights: Rights,
}

/// A permit for a run. It has no project row, because a run can outlive its project.
pub(crate) type RunPermit = Permit<()>;

impl<P> Permit<P> {
    pub(crate) fn name(&self) -> &ProjectName {
        &self.name
    }

    pub(crate) fn project(&self) -> &P {
        &self.project
    }

    pub(crate) fn rights(&self) -> Rights {
        self.rights
    }

    /// # Errors
    ///
    /// See [`Caller::principal`].
    pub(crate) fn principal(&self) -> Result<Principal, Status> {
        self.caller.principal()
    }
}

/// Returns the caller's permissions in `project`, which need not exist. Pass [`ANY`] for the
/// permissions that apply to all projects. Agents have no project permissions, because their access
/// comes from leases.
pub(crate) fn rights(state: &State, caller: &Caller, project: &str) -> Option<Rights> {
    match caller.role {
        Role::Client => state.rights(&caller.id, project),
        // Admins do not automatically get the `vouch` permission, which lets a caller assert a
        // run's ref and commit. Only the `local` admin can receive it, through a grant.
        Role::Admin => {
            let granted = caller.is_local().then(|| state.rights(&caller.id, project)).flatten();
            Some(Rights { right: Right::Manage, vouch: granted.is_some_and(|it| it.vouch) })
        }
        // A coordinator watches runs on behalf of its own callers, and has already checked their
        // permissions.
        Role::Coordinator => Some(Rights { right: Right::Read, vouch: false }),
        Role::Agent => None,
    }
}

/// Whether the caller may read the project and its runs.
pub(crate) fn may_read(state: &State, caller: &Caller, project: &str) -> bool {
    rights(state, caller, project).is_some()
}

/// Checks that the caller has `right` in `project`.
///
/// # Errors
///
/// NOT_FOUND if the project does not exist or the caller may not read it. PERMISSION_DENIED if the
/// caller may read the project but lacks `right`.
pub(crate) fn permit(
    state: &State,
    caller: &Caller,
    project: &ProjectName,
    right: Right,
) -> Result<Permit, Status> {
    let row = state.project(project);
    // Admins can read all projects, so the specific error reveals nothing.
    if row.is_none() && caller.role == Role::Admin {
        return Err(Status::not_found(format!(
            "project `{project}` not found: select one from `stead project list` with --project, \
             or create it with `stead project add {project}`"
        )));
    }
    let found = row.zip(rights(state, caller, project.as_str()));
    let (row, rights) = found.ok_or_else(|| project_not_found(project))?;
    check(row.clone(), caller, project, rights, right)
}

/// Returns a run after checking that the caller has `right` in the run's project.
///
/// # Errors
///
/// See [`permit`].
pub(crate) fn run<'a>(
    state: &'a State,
    caller: &Caller,
    run: RunId,
    right: Right,
) -> Result<(&'a Run, RunPermit), Status> {
    let row = state.run(run);
    // Look up the permissions even for a missing run, so that timing does not reveal whether the
    // run exists.
    let rights =
        rights(state, caller, row.map_or(ANY, |row| row.definition.request.project.as_str()));
    let Some((row, rights)) = row.zip(rights) else {
        return Err(Status::not_found(format!(
            "`{run}` not found: it does not exist, was deleted by retention, or belongs to a \
             project that you cannot read"
        )));
    };
    Ok((row, check((), caller, &row.definition.request.project, rights, right)?))
}

/// Checks that the caller has the `run` permission in a project. If the project does not exist but
/// a grant would give the caller that permission, the project is created. Only the leader can
/// create a project.
///
/// # Errors
///
/// The errors of [`permit`], or the failure of the proposal that creates the project.
pub(crate) async fn open(
    replica: &Replica,
    caller: &Caller,
    project: &ProjectName,
) -> Result<Permit, Status> {
    let state = replica.view();
    if state.project(project).is_none() {
        if rights(&state, caller, project.as_str()).is_some_and(|it| it.right >= Right::Run) {
            replica.propose(Proposal::OpenProject { name: project.clone() }).await?;
            return permit(&replica.view(), caller, project, Right::Run);
        }
        return Err(project_not_found(project));
    }
    permit(&state, caller, project, Right::Run)
}

/// Returns the state after a read barrier, so it includes every acknowledged write.
pub(crate) async fn current(replica: &Replica) -> Result<Arc<State>, Status> {
    replica.read_barrier().await?;
    Ok(replica.view())
}

/// Like [`current`], but fails if the farm's feature level is below `level`. `missing_feature` then
/// completes the error message "the farm …".
pub(crate) async fn current_at(
    replica: &Replica,
    level: u32,
    missing_feature: &str,
) -> Result<Arc<State>, Status> {
    let state = current(replica).await?;
    if state.feature_level() >= level { Ok(state) } else { Err(upgrade_required(missing_feature)) }
}

fn upgrade_required(missing_feature: &str) -> Status {
    Status::failed_precondition(format!(
        "the farm {missing_feature} yet: upgrade all coordinators, then run `stead cluster commit-upgrade`"
    ))
}

fn check<P>(
    row: P,
    caller: &Caller,
    project: &ProjectName,
    rights: Rights,
    wanted: Right,
) -> Result<Permit<P>, Status> {
    if rights.right < wanted {
        let (who, has) = (&caller.id, rights.right);
        return Err(Status::permission_denied(format!(
            "`{who}` has the `{has}` permission in project `{project}`, but `{wanted}` is \
             required: ask a project manager to run `stead grant add {who} {wanted} --project \
             {project}`"
        )));
    }
    Ok(Permit { caller: caller.clone(), name: project.clone(), project: row, rights })
}

fn project_not_found(project: &ProjectName) -> Status {
    Status::not_found(format!(
        "project `{project}` not found, or you cannot read it: run `stead project list` to see \
         your projects and pass `--project` to choose one, or ask an admin to create the \
         project or grant you access"
    ))
}
