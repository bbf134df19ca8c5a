//! Chooses how a job sees the file system (its *view*). The choice depends on the job's steps and
//! on what the kernel allows:
//!
//! - *Constant paths*: a mount namespace in which the job's directories have the same paths on
//!   every machine.
//! - A mount namespace with only a private `/tmp`.
//! - The machine's file system, unchanged.

use steading_base::blocking;
use steading_cas::Blobs;
use steading_workflow::job::{JobKind, JobSpec, StepKind};
use tokio::sync::OnceCell;

use super::script_words::words;
use crate::config::{ContainersSetting, RunAs};
use crate::exec::mount_namespace::View;
use crate::exec::supervisor::probe_view;
use crate::exec::workspace::Workspace;
use crate::session::Agent;
use crate::util::probe_cache;

/// Programs that fail with job-private paths or in a user namespace, because they gain privileges
/// or pass paths to a daemon.
const NEEDS_HOST_VIEW: [&str; 11] = [
    "sudo",
    "doas",
    "su",
    "pkexec",
    "ping",
    "docker",
    "docker-compose",
    "podman",
    "podman-compose",
    "buildah",
    "nerdctl",
];

/// Descriptions of the two kinds of view, for log messages.
const CONSTANT: &str = "the same paths everywhere";
const PRIVATE: &str = "a /tmp of their own";

/// Whether this machine supports a private `/tmp`, and whether it also supports constant paths.
/// Each is probed when a job first needs it.
#[derive(Debug, Default)]
pub(crate) struct ViewSupport {
    private: OnceCell<bool>,
    constant: OnceCell<bool>,
}

impl ViewSupport {
    /// Returns the view that most jobs use, so that it can be prepared before the first job
    /// arrives.
    pub(crate) async fn default_view(&self, agent: &Agent, workspace: &Workspace) -> Option<View> {
        let placed = workspace.clone().with_home().with_mounts(true);
        is_supported(&self.constant, agent, &placed, CONSTANT).await.then(|| placed.view())?
    }

    /// Chooses the paths at which a job's steps see its directories. Call this before the first
    /// step.
    ///
    /// A job with its own home directory gets constant paths, as on GitHub, because caches identify
    /// files by path. Other jobs get constant paths only if they have a cached step, whose outputs
    /// may contain paths that must be valid in other steps.
    ///
    /// A job that mentions a program in `NEEDS_HOST_VIEW` sees the machine's real paths instead,
    /// unless it has both cached steps and a dedicated user. The agent looks for such mentions in
    /// `run:` scripts (even in comments), in repository files that the scripts reference, and in
    /// action names.
    pub(crate) async fn choose_view(
        &self,
        agent: &Agent,
        workspace: Workspace,
        spec: &JobSpec,
        blobs: &Blobs,
    ) -> Workspace {
        let workspace = match agent.config.user {
            RunAs::SelfInNewHome { .. } => workspace.with_home(),
            RunAs::SelfUser | RunAs::PerSlotUid { .. } => workspace,
        };
        if spec.container.is_some() {
            // Paths must be the same for the engine and inside the container.
            return workspace;
        }
        let caches: Vec<_> = spec.steps.iter().filter_map(|step| step.cache.as_ref()).collect();
        let cached = !caches.is_empty();
        if cached {
            let asks = caches.iter().any(|cache| cache.network_max_age_s.is_some());
            agent.platform.begin_job(workspace.dir(), asks);
        }
        let (has_home, is_other) = (workspace.has_home(), workspace.user().is_some());
        let wants = cached || has_home;
        // If the job runs the official runner of GitHub, Gitea or Forgejo, its steps are unknown.
        // Assume that they use containers if this agent supports them.
        let is_runner = matches!(spec.kind(), JobKind::EphemeralRunner(_));
        let may_need = is_runner && agent.config.containers != ContainersSetting::None;
        let needs =
            wants && !(cached && is_other) && (may_need || needs_host_view(blobs, spec).await);
        if wants && !needs {
            let placed = workspace.clone().with_mounts(true);
            if is_supported(&self.constant, agent, &placed, CONSTANT).await {
                return placed;
            }
        }
        // Keep the real `/tmp`, because a daemon must be able to resolve the paths that the job
        // passes to it.
        if needs && !is_other {
            return workspace;
        }
        let placed = workspace.clone().with_mounts(false);
        match is_supported(&self.private, agent, &placed, PRIVATE).await {
            true => placed,
            false => workspace,
        }
    }
}

async fn is_supported(
    known: &OnceCell<bool>,
    agent: &Agent,
    placed: &Workspace,
    what: &str,
) -> bool {
    let Some(view) = placed.view() else { return false };
    let (program, file) = (agent.config.program.clone(), agent.platform.view_file(what));
    let look = || async move {
        let try_it = move || {
            if !probe_cache::is_cached(&file) {
                probe_view(&program, &view)?;
                probe_cache::remember(&file);
            }
            Ok(())
        };
        let tried = blocking(try_it).await;
        let why = tried.unwrap_or_else(|panicked| Err(panicked.to_string())).err();
        if let Some(why) = &why {
            tracing::warn!(
                why,
                "cannot give jobs {what}: the kernel does not allow the required mounts"
            );
        }
        why.is_none()
    };
    *known.get_or_init(look).await
}

async fn needs_host_view(blobs: &Blobs, spec: &JobSpec) -> bool {
    let scripts = spec.steps.iter().map(|step| match &step.kind {
        StepKind::Run { script, .. } => script.value.clone(),
        StepKind::Uses { action, .. } => action.clone(),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => String::new(),
    });
    let words = words(blobs, &spec.source, scripts.collect()).await;
    NEEDS_HOST_VIEW.iter().any(|program| words.contains(*program))
}
