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
use std::time::Duration;

use steading_core::{ANY, LEVEL_THIRD, Project, Proposal, Rights, Run, State};
use steading_model::{Principal, ProjectName, Right, Role, RunId};
use tonic::Status;

use crate::auth::Caller;
use crate::replica::Replica;

/// How long to wait for a newly founded farm to commit its feature level, which is its first
/// proposal.
const NEW_FARM_WAIT: Duration = Duration::from_secs(2);
/// Error text for a farm whose feature level is below [`LEVEL_THIRD`].
const NO_PROJECTS: &str = "does not support projects";

/// Proof that a caller's permission in a project was checked against one version of the state.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    caller: Caller,
    name: ProjectName,
    /// `None` if the farm's feature level does not support projects.
    project: Option<Project>,
    rights: Rights,
}

impl Permit {
    pub(crate) fn name(&self) -> &ProjectName {
        &self.name
    }

    /// Returns the project, or `None` if the farm's feature level does not support projects.
    pub(crate) fn row(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// # Errors
    ///
    /// FAILED_PRECONDITION if the farm's feature level does not support projects.
    pub(crate) fn project(&self) -> Result<&Project, Status> {
        self.row().ok_or_else(projects_unsupported)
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
    let is_there = state.project(project).is_some() || !has_projects(state);
    // Admins can read all projects, so the specific error reveals nothing.
    if !is_there && caller.role == Role::Admin {
        return Err(Status::not_found(format!(
            "project `{project}` not found: select one from `stead project list` with --project, \
             or create it with `stead project add {project}`"
        )));
    }
    let rights = rights(state, caller, project.as_str()).filter(|_| is_there);
    check(state, caller, project, rights.ok_or_else(|| project_not_found(project))?, right)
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
) -> Result<(&'a Run, Permit), Status> {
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
    Ok((row, check(state, caller, &row.definition.request.project, rights, right)?))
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
    let state = wait_for_initial_level(replica).await;
    if has_projects(&state) && state.project(project).is_none() {
        if rights(&state, caller, project.as_str()).is_some_and(|it| it.right >= Right::Run) {
            replica.propose(Proposal::OpenProject { name: project.clone() }).await?;
            return permit(&replica.view(), caller, project, Right::Run);
        }
        return Err(project_not_found(project));
    }
    permit(&state, caller, project, Right::Run)
}

/// Returns the state after a read barrier, so it includes every acknowledged write. Fails if the
/// farm's feature level is below `level`; `missing_feature` then completes the error message "the
/// farm …".
pub(crate) async fn current_at(
    replica: &Replica,
    level: u32,
    missing_feature: &str,
) -> Result<Arc<State>, Status> {
    replica.read_barrier().await?;
    let state = wait_for_initial_level(replica).await;
    if state.feature_level() >= level { Ok(state) } else { Err(upgrade_required(missing_feature)) }
}

/// Returns the up-to-date state. Fails if the farm's feature level does not support projects.
pub(crate) async fn current(replica: &Replica) -> Result<Arc<State>, Status> {
    current_at(replica, LEVEL_THIRD, NO_PROJECTS).await
}

/// Returns the state, after waiting briefly for a newly founded farm to commit its feature level.
/// Without the wait, the farm's first run would be stored as a legacy run without a project.
async fn wait_for_initial_level(replica: &Replica) -> Arc<State> {
    let is_about_to = |state: &State| {
        let known = state.supported_feature_level().unwrap_or(LEVEL_THIRD);
        !has_projects(state) && known >= LEVEL_THIRD && state.pending_upgrade().is_none()
    };
    if is_about_to(&replica.view()) {
        let mut changes = replica.changes();
        let raised = changes.wait_for(|_| !is_about_to(&replica.view()));
        // On timeout, continue at the old feature level.
        let _ = tokio::time::timeout(NEW_FARM_WAIT, raised).await;
    }
    replica.view()
}

pub(crate) fn has_projects(state: &State) -> bool {
    state.feature_level() >= LEVEL_THIRD
}

pub(crate) fn projects_unsupported() -> Status {
    upgrade_required(NO_PROJECTS)
}

fn upgrade_required(missing_feature: &str) -> Status {
    steading_proto::Reason::UpgradeNotCommitted.status(format!(
        "the farm {missing_feature} yet: upgrade all coordinators, then run `stead cluster commit-upgrade`"
    ))
}

fn check(
    state: &State,
    caller: &Caller,
    project: &ProjectName,
    rights: Rights,
    wanted: Right,
) -> Result<Permit, Status> {
    if rights.right < wanted {
        let (who, has) = (&caller.id, rights.right);
        return Err(Status::permission_denied(format!(
            "`{who}` has the `{has}` permission in project `{project}`, but `{wanted}` is \
             required: ask a project manager to run `stead grant add {who} {wanted} --project \
             {project}`"
        )));
    }
    let row = state.project(project).cloned();
    Ok(Permit { caller: caller.clone(), name: project.clone(), project: row, rights })
}

fn project_not_found(project: &ProjectName) -> Status {
    Status::not_found(format!(
        "project `{project}` not found, or you cannot read it: run `stead project list` to see \
         your projects and pass `--project` to choose one, or ask an admin to create the \
         project or grant you access"
    ))
}
