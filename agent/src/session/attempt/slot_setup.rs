//! Gives a slot its directories, its supervisor and its namespaces.
//!
//! None of these depend on the job, so the agent prepares them ahead of the job where it can: at
//! startup, and on a farm also after each job.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use steading_base::{format_error_chain, off_thread};
use steading_workflow::job::{JobKind, JobSpec};
use tokio_util::sync::DropGuard;

use crate::config::RunAs;
use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::Workspace;
use crate::network::JobNetwork;
use crate::process::{SupervisorError, TRACKING_VARIABLE};
use crate::runner::JobEnd;
use crate::session::Agent;
use crate::session::host::data_dir::create_slot_dir;
use crate::session::isolation::{Features, IsolationError, Request};
use crate::session::slots::SlotGuard;

/// How often an idle agent replaces the namespaces of its next job, so that they are recent enough
/// to be used.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The properties of the `github` context that name the job's forge.
const FORGE_URLS: [&str; 4] = ["server_url", "api_url", "graphql_url", "repositoryUrl"];

/// Sets a slot up for a job. Returns the job's directories as its steps see them, and its network.
pub(super) async fn set_up(
    agent: &Agent,
    place: &mut SlotGuard<'_>,
    job: &JobSpec,
) -> Result<(Workspace, JobNetwork), Box<JobEnd>> {
    let github = &job.contexts["github"];
    let repository = github["repository"].as_str().unwrap_or_default();
    let workspace = directories(agent, place).await.and_then(|it| it.for_repository(repository));
    let workspace = workspace.map_err(|error| {
        // Take this slot out of service. Another slot may work.
        place.retire();
        JobEnd::lost(format!("cannot create the workspace: {error}"))
    })?;
    (place.workspace, place.untouched) = (Some(workspace.clone()), false);
    let workspace = with_home(agent, workspace);
    let mounted = workspace.clone().with_mounts(true);
    match features_for(agent, job, &workspace) {
        Some(features) => isolate(agent, place, &mounted, features).await.map_err(|error| {
            JobEnd::lost(format!("cannot isolate the job: {}", format_error_chain(&error)))
        })?,
        // The supervisor would run this job in the previous job's namespaces.
        None if place.isolated.is_some() => place.discard().await,
        None => (),
    }
    let network = place.isolated.as_ref().map(|it| it.network.clone()).unwrap_or_default();
    network.forward_urls(FORGE_URLS.iter().filter_map(|name| github[name].as_str())).await;
    // A job container uses real paths, because they must be the same for the engine.
    if job.container.is_some() {
        return Ok((workspace, network));
    }
    let network = match job.steps.iter().any(|step| step.cache.is_some()) {
        true => network.remember_listeners().await,
        false => network,
    };
    let Some(namespaces) = place.isolated.as_ref().map(|it| it.namespaces.clone()) else {
        return Ok((workspace, network));
    };
    place.had_mount_namespace = true;
    Ok((mounted.with_namespaces(namespaces), network))
}

/// Prepares a slot for whichever job comes next. Errors are ignored here; they recur and are
/// reported when a job needs the slot.
pub(super) async fn prepare(agent: &Agent, place: &mut SlotGuard<'_>) {
    // Start the supervisor first, so that it loads while the directories are created.
    let _ = supervisor(agent, place);
    let Ok(workspace) = directories(agent, place).await else { return };
    place.workspace = Some(workspace.clone());
    if agent.config.isolation.enabled {
        let mounted = with_home(agent, workspace).with_mounts(true);
        let _ = isolate(agent, place, &mounted, agent.isolator.wanted()).await;
    }
}

/// Prepares the first slot, which also tests the host. `ready` is dropped once jobs may start.
pub(crate) async fn prepare_first_slot(agent: &Agent, ready: Option<DropGuard>) {
    if let Some(mut place) = agent.slots.take().await {
        Box::pin(prepare(agent, &mut place)).await;
        place.release_clean();
    }
    drop(ready);
}

/// Prepares what the first job of `stead run` needs, while that job is still being planned.
pub(crate) async fn warm_up(agent: Arc<Agent>, ready: DropGuard) {
    let look_for_node = async {
        if agent.config.actions.expected {
            let _ = agent.library.node(&agent.step_path(), false).await;
        }
    };
    tokio::join!(prepare_first_slot(&agent, Some(ready)), look_for_node, agent.sweep_containers());
}

/// Keeps the slot of the next job prepared. On a farm, this function never returns.
pub(crate) async fn keep_prepared(agent: &Agent) {
    while agent.prepares_slots() {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        agent.isolator.expire_survey();
        if let Some(mut place) = agent.slots.try_take() {
            place.isolated = None;
            Box::pin(prepare(agent, &mut place)).await;
            place.release_clean();
        }
    }
}

/// Returns the slot's supervisor, starting it if necessary.
pub(super) fn supervisor<'p>(
    agent: &Agent,
    place: &'p mut SlotGuard<'_>,
) -> Result<&'p mut Supervisor, SupervisorError> {
    let index = place.index;
    place.supervisor(|| {
        let user = agent.config.user.slot_user(index).map(|(user, _)| user);
        let marks = [(TRACKING_VARIABLE.to_owned(), agent.data_dir.tracking(index))];
        Supervisor::start(&agent.config.program, &marks, &agent.limits.confinement(index, user))
    })
}

/// Returns the namespaces that a job needs, or `None` if it runs in the agent's.
fn features_for(agent: &Agent, job: &JobSpec, workspace: &Workspace) -> Option<Features> {
    if agent.config.isolation.enabled {
        let wanted = agent.isolator.wanted();
        return Some(match job.kind() {
            // This job runs only the agent's own Git commands, and the repository may be anywhere
            // that the agent can reach.
            JobKind::SourceFetch(_) => Features { network: false, root: false, ..wanted },
            // The steps run in the container. Only the agent's own commands run here, with the
            // host's paths and users.
            _ if job.container.is_some() => Features { root: false, ..wanted },
            _ => wanted,
        });
    }
    // Caches identify files by absolute path, so slots and agents can share results only if every
    // job sees its directories at the same paths.
    let needs_paths = workspace.has_home() || job.steps.iter().any(|step| step.cache.is_some());
    let is_possible = job.container.is_none() && !agent.config.isolation.needs_host_sudo;
    (needs_paths && is_possible).then(Features::default)
}

/// Ensures that the slot has suitable namespaces, if the host supports any.
async fn isolate(
    agent: &Agent,
    place: &mut SlotGuard<'_>,
    workspace: &Workspace,
    features: Features,
) -> Result<(), IsolationError> {
    let (prepared, dir) = (place.isolated.take(), agent.data_dir.namespaces(place.index));
    let (supervisor, path) = (supervisor(agent, place)?, &agent.step_path());
    let request = Request { supervisor, workspace, dir, path };
    let was_tested = agent.isolator.report().is_some();
    let isolated = Box::pin(agent.isolator.isolate(request, features, prepared)).await;
    if !was_tested {
        agent.report_missing_isolation();
    }
    match isolated {
        Ok(isolated) => place.isolated = isolated,
        Err(error) => {
            place.discard().await;
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the slot's clean directories, creating them if necessary.
async fn directories(agent: &Agent, place: &mut SlotGuard<'_>) -> io::Result<Workspace> {
    match place.workspace.take() {
        Some(clean) => Ok(clean),
        None => off_thread(agent.create_workspace(place.index)).await,
    }
}

fn with_home(agent: &Agent, workspace: Workspace) -> Workspace {
    match agent.config.user {
        RunAs::SelfInNewHome { .. } => workspace.with_home(),
        RunAs::SelfUser | RunAs::PerSlotUid { .. } => workspace,
    }
}

impl Agent {
    /// Whether slots are prepared between jobs. `stead run` usually has no next job to wait for.
    pub(super) fn prepares_slots(&self) -> bool {
        self.config.isolation.enabled && self.manages_disk_space()
    }

    /// Returns a blocking function that creates the directories of a slot.
    pub(super) fn create_workspace(
        &self,
        slot: u32,
    ) -> impl FnOnce() -> io::Result<Workspace> + Send + use<> {
        let (dir, user) = (self.data_dir.slot(slot), self.config.user.slot_user(slot));
        move || Workspace::create(create_slot_dir(&dir, user)?, user)
    }
}
