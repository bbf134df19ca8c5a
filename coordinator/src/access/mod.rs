//! What a caller may do in a project. Who calls, and which methods their role has at all, `auth` says.
//!
//! Handlers get runs and projects from here alone, with a [`Permit`]. What one may not see is answered
//! as what is not there, by the same line of code.

pub(crate) mod cache;
mod lasting;
mod tools;

use std::sync::Arc;
use std::time::Duration;

use steading_core::{ANY, LEVEL_THIRD, Project, Proposal, Rights, Run, State};
use steading_model::{Principal, ProjectName, Right, Role, RunId};
use tonic::Status;

use crate::auth::Caller;
use crate::replica::Replica;

/// How long a new farm may take to come to its feature level: it is its first proposal.
const NEW_FARM_WAIT: Duration = Duration::from_secs(2);
/// What a farm below [`LEVEL_THIRD`] lacks.
const NO_PROJECTS: &str = "does not support projects";

/// Proof that a caller had a right in a project, on one version of the state.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    caller: Caller,
    name: ProjectName,
    /// None while the farm has no projects yet.
    project: Option<Project>,
    rights: Rights,
}

impl Permit {
    pub(crate) fn name(&self) -> &ProjectName {
        &self.name
    }

    /// Its row; none while not all coordinators know projects.
    pub(crate) fn row(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// # Errors
    ///
    /// FAILED_PRECONDITION while not all coordinators know projects.
    pub(crate) fn project(&self) -> Result<&Project, Status> {
        self.row().ok_or_else(upgrade_first)
    }

    pub(crate) fn rights(&self) -> Rights {
        self.rights
    }

    /// # Errors
    ///
    /// As [`Caller::principal`].
    pub(crate) fn principal(&self) -> Result<Principal, Status> {
        self.caller.principal()
    }
}

/// What the caller may do in the project of this name, which need not exist, or in all ([`ANY`]).
/// Agents have no rights of their own: they have leases.
pub(crate) fn rights(state: &State, caller: &Caller, project: &str) -> Option<Rights> {
    match caller.role {
        Role::Client => state.rights(&caller.id, project),
        // An admin's word on a ref is a person's like any other. `local` can be given a grant.
        Role::Admin => {
            let granted = caller.is_local().then(|| state.rights(&caller.id, project)).flatten();
            Some(Rights { right: Right::Manage, vouch: granted.is_some_and(|it| it.vouch) })
        }
        // They watch runs for their own callers, whom they have asked this.
        Role::Coordinator => Some(Rights { right: Right::Read, vouch: false }),
        Role::Agent => None,
    }
}

/// Whether the caller sees the project of this name, and its runs.
pub(crate) fn may_read(state: &State, caller: &Caller, project: &str) -> bool {
    rights(state, caller, project).is_some()
}

/// Lets the caller at a project.
///
/// # Errors
///
/// NOT_FOUND where there is none or the caller may not see it, PERMISSION_DENIED where they do and
/// lack the right.
pub(crate) fn permit(
    state: &State,
    caller: &Caller,
    project: &ProjectName,
    right: Right,
) -> Result<Permit, Status> {
    let is_there = state.project(project).is_some() || !has_projects(state);
    // They see all projects, so this gives nothing away.
    if !is_there && caller.role == Role::Admin {
        return Err(Status::not_found(format!(
            "project `{project}` not found: select one from `stead project list` with --project, \
             or create it with `stead project add {project}`"
        )));
    }
    let rights = rights(state, caller, project.as_str()).filter(|_| is_there);
    check(state, caller, project, rights.ok_or_else(|| no_project(project))?, right)
}

/// Lets the caller at a run.
///
/// # Errors
///
/// As [`permit`].
pub(crate) fn run<'a>(
    state: &'a State,
    caller: &Caller,
    run: RunId,
    right: Right,
) -> Result<(&'a Run, Permit), Status> {
    let row = state.run(run);
    // Also where there is none, so that it takes as long.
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

/// Checks that the caller has `run` in a project. If the project does not exist but a grant would
/// give the caller `run` in it, the project is created. Only the leader can create a project.
///
/// # Errors
///
/// As [`permit`], and what the proposal was answered with.
pub(crate) async fn open(
    replica: &Replica,
    caller: &Caller,
    project: &ProjectName,
) -> Result<Permit, Status> {
    let state = settled(replica).await;
    if has_projects(&state) && state.project(project).is_none() {
        if rights(&state, caller, project.as_str()).is_some_and(|it| it.right >= Right::Run) {
            replica.propose(Proposal::OpenProject { name: project.clone() }).await?;
            return permit(&replica.view(), caller, project, Right::Run);
        }
        return Err(no_project(project));
    }
    permit(&state, caller, project, Right::Run)
}

/// The state with everything that was acknowledged before, of a farm that is at `level` or beyond.
/// `lack` ends "the farm …" for one that is not.
pub(crate) async fn current_at(
    replica: &Replica,
    level: u32,
    lack: &str,
) -> Result<Arc<State>, Status> {
    replica.read_barrier().await?;
    let state = settled(replica).await;
    if state.feature_level() >= level { Ok(state) } else { Err(not_yet(lack)) }
}

/// The same, of a farm that has projects.
pub(crate) async fn current(replica: &Replica) -> Result<Arc<State>, Status> {
    current_at(replica, LEVEL_THIRD, NO_PROJECTS).await
}

/// The state, once a farm that was just founded has its feature level: else its first run would be
/// of a time before projects.
async fn settled(replica: &Replica) -> Arc<State> {
    let is_about_to = |state: &State| {
        let known = state.feature_level_known().unwrap_or(LEVEL_THIRD);
        !has_projects(state) && known >= LEVEL_THIRD && state.pending_upgrade().is_none()
    };
    if is_about_to(&replica.view()) {
        let mut changes = replica.changes();
        let raised = changes.wait_for(|_| !is_about_to(&replica.view()));
        // Else it goes on as one of before.
        let _ = tokio::time::timeout(NEW_FARM_WAIT, raised).await;
    }
    replica.view()
}

pub(crate) fn has_projects(state: &State) -> bool {
    state.feature_level() >= LEVEL_THIRD
}

pub(crate) fn upgrade_first() -> Status {
    not_yet(NO_PROJECTS)
}

fn not_yet(lack: &str) -> Status {
    steading_proto::Reason::UpgradeNotCommitted.status(format!(
        "the farm {lack} yet: upgrade all coordinators, then run `stead cluster commit-upgrade`"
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

fn no_project(project: &ProjectName) -> Status {
    Status::not_found(format!(
        "project `{project}` not found, or you cannot read it: run `stead project list` to see \
         your projects and pass `--project` to choose one, or ask an admin to create the \
         project or grant you access"
    ))
}
