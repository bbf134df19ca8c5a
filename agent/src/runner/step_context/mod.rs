//! The inputs for executing one step: its evaluated settings, its script or action program, and its
//! process environment.

pub(crate) mod shell;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use steading_workflow::expression::Contexts;
use steading_workflow::job::StepSpec;
use tokio_util::sync::CancellationToken;

use super::Host;
use super::command_files::path_before;
use super::output::StepOutput;
use super::state::{JobState, path_text};
use crate::actions::runtime_api;
use shell::Shell;

/// Everything that is needed while one step executes.
pub(super) struct StepContext<'w, 's, 'h> {
    pub(super) state: &'w mut JobState<'s>,
    pub(super) host: &'w mut Host<'h>,
    pub(super) resolved: &'w ResolvedStep<'w>,
    pub(super) output: &'w mut StepOutput,
    pub(super) cancel: &'w CancellationToken,
}

/// A step with its environment, contexts and timeout evaluated.
#[derive(Debug)]
pub(super) struct ResolvedStep<'a> {
    pub(super) step: &'a StepSpec,
    /// The job's environment, overridden by the step's own `env`.
    pub(super) env: BTreeMap<String, String>,
    pub(super) contexts: Contexts,
    pub(super) timeout: Option<Duration>,
}

/// An evaluated `run` script, with its shell and working directory.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) text: String,
    pub(super) shell: Shell,
    /// Either absolute or relative to the workspace. May be empty.
    pub(super) working_directory: String,
}

/// The invocation of one stage of a JavaScript or Docker action.
#[derive(Debug)]
pub(super) struct ActionCall {
    pub(super) program: Program,
    /// Variables for the action's inputs, saved state, repository and ref.
    pub(super) env: Vec<(String, String)>,
    /// Variables for reaching the Actions runtime API. They are kept separate because they differ
    /// in every job.
    pub(super) services: Vec<(String, String)>,
}

/// The program that implements an action.
#[derive(Debug)]
pub(super) enum Program {
    /// A script and its interpreter. Both paths are as seen by the step.
    Node {
        node: String,
        file: String,
    },
    Image(Image),
}

/// The container settings of a Docker action.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) source: ImageSource,
    /// Empty to use the image's own entrypoint.
    pub(super) entrypoint: String,
    pub(super) arguments: Vec<String>,
    /// Variables from the action's metadata. The step's `env` overrides them.
    pub(super) env: BTreeMap<String, String>,
    /// Host loopback port of the runtime API, which is forwarded into the container.
    pub(super) port: Option<u16>,
}

/// The source of a Docker action's image.
#[derive(Debug)]
pub(super) enum ImageSource {
    Name(String),
    /// The Dockerfile to build, as seen by steps.
    File(PathBuf),
}

impl<'s, 'h> StepContext<'_, 's, 'h> {
    /// Reborrows the context so that it can be passed to a helper and used again afterwards.
    pub(super) fn reborrow(&mut self) -> StepContext<'_, 's, 'h> {
        let Self { state, host, resolved, output, cancel } = self;
        StepContext { state, host, resolved, output, cancel }
    }
}

impl ActionCall {
    /// The strings that identify this invocation in the step cache's record of which steps wrote to
    /// the workspace.
    pub(super) fn parts(&self) -> impl Iterator<Item = &String> {
        let program: Vec<&String> = match &self.program {
            Program::Node { file, .. } => vec![file],
            Program::Image(image) => image.parts(),
        };
        program.into_iter().chain(self.env.iter().map(|(_, value)| value))
    }

    /// Every string that the action's program receives from its step or its metadata.
    pub(super) fn texts(&self) -> impl Iterator<Item = &String> {
        let image_env = match &self.program {
            Program::Node { .. } => None,
            Program::Image(image) => Some(image.env.values()),
        };
        self.parts().chain(image_env.into_iter().flatten())
    }

    /// Adds the action's variables to the step's environment `env`.
    pub(super) fn environment(&self, mut env: Vec<(String, String)>) -> Vec<(String, String)> {
        env.retain(|(name, _)| !self.env.iter().any(|(own, _)| own == name));
        env.extend(self.env.iter().chain(&self.services).cloned());
        runtime_api::bypass_proxies(&mut env);
        env
    }
}

impl Image {
    fn parts(&self) -> Vec<&String> {
        [&self.entrypoint].into_iter().chain(&self.arguments).collect()
    }
}

/// Builds the complete environment of a step's process.
pub(super) fn environment(work: &StepContext<'_, '_, '_>) -> Vec<(String, String)> {
    let StepContext { state, host, resolved, .. } = work;
    let mut env = environment_over(host.executor().environment().clone(), state, host, resolved);
    add_to_path(&mut env, work);
    crate::cache_proxy::isolate_step_sccache_server(&mut env, &host.machine.environment);
    let has_cache_proxy =
        host.cache.cache_proxy.as_ref().is_some_and(|door| door.configure_step(&mut env));
    let mut env = env.into_iter().collect();
    if has_cache_proxy || !state.oidc_variables.is_empty() {
        runtime_api::bypass_proxies(&mut env);
    }
    env
}

/// Adds the step's variables to `env`, the base environment of the host or container.
pub(super) fn environment_over(
    mut env: BTreeMap<String, String>,
    state: &JobState<'_>,
    host: &Host<'_>,
    resolved: &ResolvedStep<'_>,
) -> BTreeMap<String, String> {
    env.entry("CI".to_owned()).or_insert_with(|| "true".to_owned());
    // Stop Git from finding a repository that happens to contain the agent's data directory.
    if let Some(above) = state.workspace.step_paths().workspace.parent() {
        env.entry("GIT_CEILING_DIRECTORIES".to_owned()).or_insert_with(|| path_text(above));
    }
    env.extend(resolved.env.clone());
    // The `GITHUB_*`, `RUNNER_*` and OIDC variables override any values that the workflow set.
    env.extend(state.github_variables(&resolved.step.id));
    env.extend(host.runner_variables());
    env.extend(state.oidc_variables.clone());
    env
}

/// Prepends the job's extra directories to PATH.
pub(super) fn add_to_path(env: &mut BTreeMap<String, String>, work: &StepContext<'_, '_, '_>) {
    let before = path_before(&work.state.path, work.state.workspace, &work.resolved.env);
    if !before.is_empty() {
        let path = env.remove("PATH").unwrap_or_default();
        env.insert("PATH".to_owned(), format!("{}:{path}", before.join(":")));
    }
}
