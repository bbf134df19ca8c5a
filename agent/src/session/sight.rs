//! What a job is shown of the machine, as far as the kernel allows it.

use steading_base::blocking;
use steading_cas::Blobs;
use steading_pipeline::job::{JobSpec, StepKind};
use tokio::sync::OnceCell;

use super::Agent;
use super::named::words;
use crate::allowed;
use crate::config::{ContainersSetting, RunAs};
use crate::supervisor::can_show;
use crate::view::View;
use crate::workspace::Workspace;

/// Programs that do not work with paths which only the job knows, or in a user's own namespaces:
/// those that gain privileges, and those that pass paths on to a service.
const NEED_THE_MACHINE: [&str; 11] = [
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

/// What jobs want to have, for messages.
const CONSTANT: &str = "the same paths everywhere";
const PRIVATE: &str = "a /tmp of their own";

/// What was found out about this machine, with the first job that wanted it: whether jobs can have
/// a `/tmp` of their own, and whether they can have the constant paths too.
#[derive(Debug, Default)]
pub(super) struct Sight {
    private: OnceCell<bool>,
    constant: OnceCell<bool>,
}

impl Sight {
    /// What nearly every job will see, found out before there is one.
    pub(super) async fn usual(&self, agent: &Agent, workspace: &Workspace) -> Option<View> {
        let placed = workspace.clone().with_home().placed(true);
        can(&self.constant, agent, &placed, CONSTANT).await.then(|| placed.view())?
    }

    /// Gives a job's folders places of their own in what its steps see. Before its first step.
    ///
    /// The constant ones for every job that has a home of its own, as on GitHub: caches know their
    /// files by these paths. Else only where there is a cached step, for what that writes down of
    /// its paths has to be true in the others. A job that says that it needs the machine sees that
    /// as it is: in a `run:`, be it in a comment, in a file of the source that a `run:` names, or in
    /// the name of an action. But cached steps of a user of its own need the constant ones.
    pub(super) async fn place(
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
            // The engine and the container have to find the same there.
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
        // Nobody knows what a forge's own runner will be asked to do.
        let is_runner = spec.hired.as_ref().is_some_and(|hired| hired.idle_ms.is_some());
        let may_need = is_runner && agent.config.containers != ContainersSetting::None;
        let needs =
            wants && !(cached && is_other) && (may_need || needs_the_machine(blobs, spec).await);
        if wants && !needs {
            let placed = workspace.clone().placed(true);
            if can(&self.constant, agent, &placed, CONSTANT).await {
                return placed;
            }
        }
        // Where a service is given paths, it has to find the same there.
        if needs && !is_other {
            return workspace;
        }
        let placed = workspace.clone().placed(false);
        match can(&self.private, agent, &placed, PRIVATE).await {
            true => placed,
            false => workspace,
        }
    }
}

async fn can(known: &OnceCell<bool>, agent: &Agent, placed: &Workspace, what: &str) -> bool {
    let Some(view) = placed.view() else { return false };
    let (program, file) = (agent.config.program.clone(), agent.platform.view_file(what));
    let look = || async move {
        let try_it = move || {
            if !allowed::is_known(&file) {
                can_show(&program, &view)?;
                allowed::remember(&file);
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

async fn needs_the_machine(blobs: &Blobs, spec: &JobSpec) -> bool {
    let scripts = spec.steps.iter().map(|step| match &step.kind {
        StepKind::Run { script, .. } => script.value.clone(),
        StepKind::Uses { action, .. } => action.clone(),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => String::new(),
    });
    let words = words(blobs, &spec.source, scripts.collect()).await;
    NEED_THE_MACHINE.iter().any(|program| words.contains(*program))
}
