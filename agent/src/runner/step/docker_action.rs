//! Runs Docker actions. Each stage (pre, main or post) of such an action runs in its own container,
//! alongside the job's containers.
//!
//! An action's image is built with `docker build` or `podman build`, because the engine's build API
//! supports neither BuildKit nor `.dockerignore`.

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::random;
use steading_model::FailureClass;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::process::run_with_command_files;
use crate::actions::fetch::PrepareError;
use crate::containers::{ActionMount, ENGINE_VARIABLES, split};
use crate::process::{Command, Exit};
use crate::runner::Host;
use crate::runner::outcome::{Executed, StepEnd, result_of_exit};
use crate::runner::output::StepOutput;
use crate::runner::state::{JobState, path_text};
use crate::runner::step_context::{ActionCall, Image, ImageSource, StepContext, environment_over};
use crate::util::clock::sleep_until;

/// Commands that can build a Dockerfile, in order of preference.
const BUILDERS: [&str; 2] = ["docker", "podman"];

/// Name prefix of the file to which the builder writes the image ID.
const ID_FILE: &str = ".image-";
const ID_BYTES_MAX: u64 = 1 << 10;

/// The UID of GitHub's runner, which owns all job files on GitHub. Here root owns those files, so
/// an image whose user has this UID runs as root instead.
const GITHUB_RUNNER_UID: u32 = 1001;

/// Paths of the event file and the workspace inside an action's container.
const EVENT: &str = "/github/workflow/event.json";
const WORKSPACE: &str = "/github/workspace";

/// Runs one stage of a Docker action.
pub(crate) async fn run(
    work: StepContext<'_, '_, '_>,
    call: &ActionCall,
    image: &Image,
) -> Executed {
    let StepContext { state, host, resolved, output, cancel } = work;
    let until = resolved.timeout.map(|timeout| Instant::now() + timeout);
    let left = || until.map(|until| until.saturating_duration_since(Instant::now()));
    let name = match &image.source {
        ImageSource::Name(name) => name.clone(),
        ImageSource::File(file) => {
            build(state, host, file, output, (left(), resolved.timeout, cancel)).await?
        }
    };
    let interrupted = async {
        tokio::select! {
            () = cancel.cancelled() => (),
            () = sleep_until(until) => (),
        }
    };
    // Earlier steps may have replaced the mounted directories with symlinks or changed their owner.
    let ready = state.workspace.prepare_for_docker_action();
    if let Err(error) = &ready {
        tracing::debug!(%error, "cannot prepare /github/home and /github/workflow for a \
            container action; the action still runs, but finds the event file only through GITHUB_EVENT_PATH");
    }
    let line = Mutex::new(&mut *output);
    let log_line = |text: &str| line.lock().line(text);
    let places = ActionMount::all(state.workspace);
    let started = host.containers.start_action_container(
        &name,
        (state.workspace, &places),
        &log_line,
        interrupted,
    );
    let started = Box::pin(started).await;
    let (mut container, about) = match started {
        Ok(Some(started)) => started,
        Ok(None) if !cancel.is_cancelled() => {
            let over = Exit { timed_out: true, ..Exit::default() };
            return Err(StepEnd { exit: None, ..result_of_exit(over, resolved.timeout) });
        }
        Ok(None) => return Err(result_of_exit(Exit { cancelled: true, ..Exit::default() }, None)),
        Err(error) => return Err(failed(error)),
    };
    if let Some(port) = image.port
        && let Err(error) = container.forward_to_host(port, state.workspace).await
    {
        output.warning(&format!("the action cannot reach the cache and artifact service: {error}"));
    }
    container.user.take_if(|(user, _)| *user == GITHUB_RUNNER_UID);
    if container.user.is_some()
        && let Err(error) = state.workspace.make_shared_dir_traversable()
    {
        output.warning(&format!(
            "cannot give the action's user write access to its output files: {error}"
        ));
    }
    let mut env = environment_over(container.environment.clone(), state, host, resolved);
    for (name, value) in &image.env {
        if !resolved.env.contains_key(name) {
            env.insert(name.clone(), value.clone());
        }
    }
    env.insert("HOME".to_owned(), path_text(&state.workspace.docker_action_home()));
    let env = call.environment(env.into_iter().collect()).into_iter().map(|(name, value)| {
        let inside = match name.as_str() {
            "GITHUB_EVENT_PATH" if ready.is_ok() => EVENT.to_owned(),
            _ => inside(&places, &value).unwrap_or(value),
        };
        (name, inside)
    });
    let entrypoint = (!image.entrypoint.is_empty()).then(|| vec![image.entrypoint.clone()]);
    let command = Command {
        argv: about.command(entrypoint, image.arguments.clone()),
        env: env.collect(),
        cwd: WORKSPACE.into(),
        user: container.user,
        reads_null: true,
        timeout: left(),
        ..Command::default()
    };
    let done = run_with_command_files(state, &mut container, command, output, cancel).await;
    container.stop(state.workspace).await;
    done.map(|(end, written)| match end.exit.filter(|exit| exit.timed_out) {
        Some(exit) => (result_of_exit(exit, resolved.timeout), written),
        None => (end, written),
    })
}

/// Translates `value` to its path inside the container, if the whole value is a path under a
/// mounted directory.
fn inside(places: &[ActionMount], value: &str) -> Option<String> {
    places.iter().find_map(|place| {
        let rest = value.strip_prefix(place.seen.to_str()?)?;
        (rest.is_empty() || rest.starts_with('/')).then(|| format!("{}{rest}", place.inside))
    })
}

/// Builds an action's image and returns the image ID.
async fn build(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    file: &Path,
    output: &mut StepOutput,
    (timeout, whole, cancel): (Option<Duration>, Option<Duration>, &CancellationToken),
) -> Result<String, StepEnd> {
    let path = host.machine.environment.get("PATH").cloned().unwrap_or_default();
    let has = |name: &&&str| std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    let builder = BUILDERS.iter().find(has).ok_or_else(|| {
        failed(PrepareError::config(
            "cannot build the action's image: neither `docker` nor `podman` is on PATH; install \
             one of them",
        ))
    })?;
    let mut env = host.machine.environment.clone();
    let address = host.containers.address(state.workspace).await.map_err(failed)?;
    env.extend(ENGINE_VARIABLES.map(|name| (name.to_owned(), address.clone())));
    // Put the ID file in the temporary directory, which the builder's user can write to.
    let temp = &state.workspace.step_paths().temp;
    let id_name = format!("{ID_FILE}{:016x}", random());
    let id_file = temp.join(&id_name);
    let folder = file.parent().unwrap_or(file);
    let words = ["build", "--iidfile", &path_text(&id_file), "-f", &path_text(file)];
    let argv = [*builder].into_iter().chain(words).map(str::to_owned);
    let command = Command {
        argv: argv.chain([path_text(folder)]).collect(),
        env: env.into_iter().collect(),
        cwd: folder.to_owned(),
        user: state.workspace.user().filter(|_| host.containers.has_private_engine()),
        timeout,
        ..Command::default()
    };
    output.line("##[group]Building docker image");
    let exit = host.machine.supervisor.run(command, output, cancel).await;
    output.line("##[endgroup]");
    let end = match exit {
        Ok(exit) if exit.succeeded() => {
            let mut id = String::new();
            let file =
                state.workspace.open_dir(temp).and_then(|temp| temp.file(Path::new(&id_name)));
            let read = file.and_then(|file| file.take(ID_BYTES_MAX).read_to_string(&mut id));
            let _ = std::fs::remove_file(state.workspace.host_path(&id_file));
            read.map_err(|error| {
                StepEnd::failure(format!("cannot read the ID of the built image: {error}"))
            })?;
            let id = id.trim().to_owned();
            host.containers.record_built_image(&id);
            return Ok(id);
        }
        Ok(exit) => result_of_exit(exit, whole),
        Err(error) => StepEnd::failure(error.to_string()),
    };
    Err(end.context("cannot build the action's image"))
}

fn failed(PrepareError { message, class, .. }: PrepareError) -> StepEnd {
    // Report a failed image pull as a configuration error. The job is then not retried, which would
    // repeat its earlier steps.
    let class = if class == FailureClass::ImagePull { FailureClass::Config } else { class };
    StepEnd::failed(class, message)
}

/// Splits a step's `with.args`, which applies if the action defines no arguments. As on GitHub, a
/// newline is part of a word, so an argument can hold a multiline script. In jobs from Forgejo or
/// Gitea, a newline separates words.
pub(crate) fn arguments(line: Option<&String>, is_forge_job: bool) -> Vec<String> {
    line.map(|line| split(line.trim_end(), !is_forge_job)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::workspace::Workspace;

    #[test]
    fn container_paths_match_github() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::create(dir.path().to_owned(), None).unwrap();
        let places = ActionMount::all(&workspace);
        let seen = path_text(&workspace.step_paths().workspace);
        for (value, want) in [
            (seen.clone(), Some("/github/workspace")),
            (format!("{seen}/a"), Some("/github/workspace/a")),
            (format!("{seen}/a/"), Some("/github/workspace/a/")),
            (format!("{seen}b"), None),
            (format!("x {seen}"), None),
            (path_text(&workspace.shared_file("out")), Some("/github/file_commands/out")),
        ] {
            assert_eq!(inside(&places, &value).as_deref(), want, "{value}");
        }
    }
}
