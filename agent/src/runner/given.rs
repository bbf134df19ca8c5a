//! What a step is given: its script or its action's program, and the environment of that.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use steading_pipeline::expression::Contexts;
use steading_pipeline::job::StepSpec;
use tokio_util::sync::CancellationToken;

use super::Host;
use super::effects::path_before;
use super::output::StepOutput;
use super::shell::Shell;
use super::state::{JobState, path_text};
use crate::results;

/// A step at work, and what it works with.
pub(super) struct Work<'w, 's, 'h> {
    pub(super) state: &'w mut JobState<'s>,
    pub(super) host: &'w mut Host<'h>,
    pub(super) given: &'w Given<'w>,
    pub(super) output: &'w mut StepOutput,
    pub(super) cancel: &'w CancellationToken,
}

/// What a step is executed with, evaluated.
#[derive(Debug)]
pub(super) struct Given<'a> {
    pub(super) step: &'a StepSpec,
    /// The job's environment with the step's own over it.
    pub(super) env: BTreeMap<String, String>,
    pub(super) contexts: Contexts,
    pub(super) timeout: Option<Duration>,
}

/// What a `run:` comes to.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) text: String,
    pub(super) shell: Shell,
    /// Relative to the workspace where it was not written absolute; may be empty.
    pub(super) working_directory: String,
}

/// One stage of an action that is a program.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) program: Program,
    /// Inputs and state, and what tells the action who it is.
    pub(super) env: Vec<(String, String)>,
    /// What differs from job to job, whatever the step does: where the services for actions are.
    pub(super) services: Vec<(String, String)>,
}

/// What an action starts.
#[derive(Debug)]
pub(super) enum Program {
    /// Both as the step calls them.
    Node {
        node: String,
        file: String,
    },
    Image(Image),
}

/// What is started of an image.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) source: Source,
    /// Empty: what the image says.
    pub(super) entrypoint: String,
    pub(super) arguments: Vec<String>,
    /// What the step does not set.
    pub(super) env: BTreeMap<String, String>,
    /// Of this machine's loopback, for its caches.
    pub(super) port: Option<u16>,
}

/// Where an image comes from.
#[derive(Debug)]
pub(super) enum Source {
    Name(String),
    /// The file that it is built by, as steps call it.
    File(PathBuf),
}

impl<'s, 'h> Work<'_, 's, 'h> {
    /// The same, for a part of it.
    pub(super) fn lend(&mut self) -> Work<'_, 's, 'h> {
        let Self { state, host, given, output, cancel } = self;
        Work { state, host, given, output, cancel }
    }
}

impl Call {
    /// What tells it from others.
    pub(super) fn parts(&self) -> impl Iterator<Item = &String> {
        let program: Vec<&String> = match &self.program {
            Program::Node { file, .. } => vec![file],
            Program::Image(image) => image.parts(),
        };
        program.into_iter().chain(self.env.iter().map(|(_, value)| value))
    }

    /// Every text that the action's program receives from its step or its metadata.
    pub(super) fn texts(&self) -> impl Iterator<Item = &String> {
        let image_env = match &self.program {
            Program::Node { .. } => None,
            Program::Image(image) => Some(image.env.values()),
        };
        self.parts().chain(image_env.into_iter().flatten())
    }

    /// What the action has in its environment besides the step's.
    pub(super) fn environment(&self, mut env: Vec<(String, String)>) -> Vec<(String, String)> {
        env.retain(|(name, _)| !self.env.iter().any(|(own, _)| own == name));
        env.extend(self.env.iter().chain(&self.services).cloned());
        results::pass_by_proxies(&mut env);
        env
    }
}

impl Image {
    fn parts(&self) -> Vec<&String> {
        [&self.entrypoint].into_iter().chain(&self.arguments).collect()
    }
}

/// The whole environment of a step's process.
pub(super) fn environment(work: &Work<'_, '_, '_>) -> Vec<(String, String)> {
    let Work { state, host, given, .. } = work;
    let place = match &host.containers.steps {
        Some(container) => container.environment.clone(),
        None => host.environment.clone(),
    };
    let mut env = environment_over(place, state, host, given);
    add_to_path(&mut env, work);
    crate::tools::own_server_of_step(&mut env, &host.environment);
    let has_door = host.cache.door.as_ref().is_some_and(|door| door.tell(&mut env));
    let mut env = env.into_iter().collect();
    if has_door || !state.identity.is_empty() {
        results::pass_by_proxies(&mut env);
    }
    env
}

/// What a step adds to what there is where it runs.
pub(super) fn environment_over(
    mut env: BTreeMap<String, String>,
    state: &JobState<'_>,
    host: &Host<'_>,
    given: &Given<'_>,
) -> BTreeMap<String, String> {
    env.entry("CI".to_owned()).or_insert_with(|| "true".to_owned());
    // Git in a workspace without a repository must not take one that this agent's own
    // folder happens to be in.
    if let Some(above) = state.workspace.seen().workspace.parent() {
        env.entry("GIT_CEILING_DIRECTORIES".to_owned()).or_insert_with(|| path_text(above));
    }
    env.extend(given.env.clone());
    // What speaks of the run is stronger than what anybody set.
    env.extend(state.github_variables(&given.step.id));
    env.extend(host.runner_variables());
    env.extend(state.identity.clone());
    env
}

/// Puts what the job has added before PATH.
pub(super) fn add_to_path(env: &mut BTreeMap<String, String>, work: &Work<'_, '_, '_>) {
    let before = path_before(&work.state.path, work.state.workspace, &work.given.env);
    if !before.is_empty() {
        let path = env.remove("PATH").unwrap_or_default();
        env.insert("PATH".to_owned(), format!("{}:{path}", before.join(":")));
    }
}
