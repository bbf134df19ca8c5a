//! One step: what it is given, how it is executed, what comes back.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use steading_model::{Conclusion, FailureClass};
use steading_pipeline::expression::Contexts;
use steading_pipeline::job::{StepKind, StepSpec, Text};
use tokio_util::sync::CancellationToken;

use super::cached::through_cache;
use super::door::offer_door;
use super::effects::{Effects, collect_files, prepare_files};
use super::end::out_of_memory;
pub(super) use super::end::{StepEnd, end_of};
use super::image::Image;
use super::of_the_run::{OF_THE_RUN, names_commit, variables_of_the_run};
use super::output::StepOutput;
use super::shell::Shell;
use super::state::{JobState, is_expression, path_text};
use super::{Host, builtin, image};
use crate::cached::SideEffects;
use crate::cached::in_any_run;
use crate::process::{Command, Exit, SupervisorError};
use crate::results;
use crate::supervisor::Supervisor;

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

impl Call {
    /// What tells it from others.
    fn parts(&self) -> impl Iterator<Item = &String> {
        let program: Vec<&String> = match &self.program {
            Program::Node { file, .. } => vec![file],
            Program::Image(image) => image.parts(),
        };
        program.into_iter().chain(self.env.iter().map(|(_, value)| value))
    }
}

/// Executes a step whose `if` said yes, or a stage of its action, and applies what that left to
/// the state.
pub(super) async fn execute(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    given: &Given<'_>,
    call: Option<&Call>,
    mut output: StepOutput,
    cancel: &CancellationToken,
) -> StepEnd {
    let allowed = given.env.get("ACTIONS_ALLOW_UNSECURE_COMMANDS");
    output.allow_unsecure(allowed.is_some_and(|value| value.trim().eq_ignore_ascii_case("true")));
    if given.step.cache.is_none() {
        offer_door(state, host, given, &mut output).await;
    }
    let done = match (&given.step.kind, call) {
        (StepKind::Wait { .. } | StepKind::Cancel { .. }, None) => {
            Err(StepEnd::failure("it runs nothing"))
        }
        (_, Some(call)) => {
            begin_processes(state, mark_of(state, given, call.parts())).await;
            run_call(state, host, given, call, &mut output, cancel).await
        }
        (StepKind::Run { script, shell, working_directory }, None) => {
            let steps = host.containers.steps.as_ref();
            let has_bash = steps.map_or(host.has_bash, |steps| steps.has_bash);
            let evaluate = |state: &JobState<'_>| {
                evaluate_script(state, has_bash, given, script, shell, working_directory)
            };
            match state.evaluate(evaluate).await {
                Ok(script) => {
                    let parts = [&script.text, &script.working_directory];
                    let mark =
                        mark_of(state, given, parts.into_iter().chain(&script.shell.template));
                    let step = (given, &script, mark);
                    match Box::pin(through_cache(state, host, step, &mut output, cancel)).await {
                        Ok(done) => done,
                        Err(why) => {
                            begin_processes(state, mark).await;
                            let ran = run_script(state, host, given, &script, &mut output, cancel);
                            ran.await.map(|(end, written)| (end.or_saying(why), written))
                        }
                    }
                }
                Err(message) => Err(StepEnd::failure(message)),
            }
        }
        (StepKind::Uses { action, with }, None) => {
            match state.evaluate(|state| evaluate_with(state, &given.contexts, with)).await {
                Ok(with) => {
                    let parts = with.iter().flat_map(|(name, value)| [name, value]);
                    let mark = mark_of(state, given, [action].into_iter().chain(parts));
                    begin_dated(state, mark).await;
                    run_action(state, host, given, (action, &with), &mut output, cancel).await
                }
                Err(message) => Err(StepEnd::failure(message)),
            }
        }
    };
    let (mut end, written) = match done {
        Ok((end, written)) => (end, written),
        Err(end) => (end, SideEffects::default()),
    };
    if end.outcome == Conclusion::Failure {
        match end.exit.filter(|exit| !exit.succeeded()) {
            None => output.error(&end.message),
            // No annotation: whoever shows those says how the step ended.
            Some(_) if end.message.starts_with("exit code") => {
                output.line(&format!("##[error]Process completed with {}.", end.message));
            }
            Some(_) => output.line(&format!("##[error]{}", end.message)),
        }
    }
    let effects = Effects::read(&written);
    for ignored in &effects.ignored {
        output.error(ignored);
    }
    for error in &effects.errors {
        output.error(error);
        end.fail(error.clone());
    }
    if let Some(exit) = end.exit.filter(Exit::succeeded)
        && let Some(limit_mib) = exit.out_of_memory_mib
    {
        let what = out_of_memory(limit_mib);
        output.line(&format!("##[warning]a process was killed, and the step went on: {what}"));
    }
    if let Some(most) = end.exit.and_then(|exit| exit.out_of_processes) {
        output.warning(&format!(
            "processes could not be started: a job may have {most} at once here, threads too; \
             start fewer, or the agent with more `--processes-per-job`"
        ));
    }
    end.said = output.finish();
    if let Some(error) = end.said.errors.first().cloned() {
        end.fail(error);
    }
    settle(state, &mut end, effects);
    end
}

async fn begin_processes(state: &mut JobState<'_>, mark: Option<[u8; 32]>) {
    if let Some(mark) = mark {
        state.history.begin_processes(mark).await;
    }
}

pub(super) async fn begin_dated(state: &mut JobState<'_>, mark: Option<[u8; 32]>) {
    if let Some(mark) = mark {
        state.history.begin_dated(mark).await;
    }
}

/// Tells what a step runs from what others do: see [`crate::cached::History`]. Of values that
/// are secret, or differ from run to run, only the names count, also where they stand in `parts`.
/// None in a job without a cached step: nobody else asks who wrote what.
fn mark_of<'a>(
    state: &JobState<'_>,
    given: &Given<'_>,
    parts: impl IntoIterator<Item = &'a String>,
) -> Option<[u8; 32]> {
    state.spec.steps.iter().find(|step| step.cache.is_some())?;
    let mut hasher = blake3::Hasher::new();
    let mut field = |text: &str| {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    };
    let of_the_run = variables_of_the_run(state, given.step);
    let texts: Vec<&Text> = match &given.step.kind {
        StepKind::Run { script, .. } => vec![script],
        StepKind::Uses { with, .. } => with.iter().map(|(_, text)| text).collect(),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => Vec::new(),
    };
    let in_any_run = LazyCell::new(|| in_any_run(&given.contexts, &OF_THE_RUN, &of_the_run));
    let value = |text, contexts| Some(state.text(text, contexts).ok()?.replace("\r\n", "\n"));
    let both = |text| Some((value(text, &given.contexts)?, value(text, &in_any_run)?));
    let texts = texts.into_iter().filter(|text| is_expression(&text.value));
    let told: BTreeMap<String, String> = texts.filter_map(both).collect();
    for part in parts {
        field(&state.secrets.mask(told.get(part).unwrap_or(part)));
    }
    for (name, value) in &given.env {
        field(name);
        let is_same = !of_the_run.contains(name) && !names_commit(state, value);
        if is_same && !state.secrets.occur_in(value) {
            field(value);
        }
    }
    Some(*hasher.finalize().as_bytes())
}

/// Applies what the step left. The one place for executed and for cached steps.
fn settle(state: &mut JobState<'_>, end: &mut StepEnd, mut effects: Effects) {
    effects.add_unsecure(std::mem::take(&mut end.said.env), std::mem::take(&mut end.said.path));
    state.apply(&effects);
    end.outputs.extend(std::mem::take(&mut end.said.outputs).into_iter().chain(effects.output));
    end.summary = state.secrets.mask(&effects.summary);
    // What the next step adds begins on a line of its own.
    if !end.summary.is_empty() && !end.summary.ends_with('\n') {
        end.summary.push('\n');
    }
    end.state = std::mem::take(&mut end.said.state);
    end.state.extend(effects.state);
}

fn evaluate_script(
    state: &JobState<'_>,
    has_bash: bool,
    given: &Given<'_>,
    script: &Text,
    shell: &Option<Text>,
    working_directory: &Option<Text>,
) -> Result<Script, String> {
    let contexts = state.scope.of_a_script(&given.contexts);
    let text = |text: &Text| state.text(text, &contexts).map_err(|e| e.to_string());
    let (default_shell, default_folder) = &state.scope.defaults;
    let own = shell.as_ref().map(|name| Ok::<_, String>((name, text(name)?))).transpose()?;
    let default = state.spec.default_shell.as_ref().map(|name| (name, default_shell.clone()));
    let named = own.into_iter().chain(default).find(|(_, value)| !value.trim().is_empty());
    let shell = match named {
        // With `pipefail`, as by the runners of Forgejo and Gitea.
        None if has_bash && state.spec.hired.is_some() => {
            Shell::named("bash").map_err(|it| it.to_string())?
        }
        None => Shell::unnamed(has_bash),
        Some((name, value)) => Shell::named(&value)
            .map_err(|error| state.error(name, &error.to_string()).to_string())?,
    };
    let working_directory = working_directory.as_ref().map(text).transpose()?;
    let working_directory = working_directory.unwrap_or_else(|| default_folder.clone());
    Ok(Script { text: text(script)?.replace("\r\n", "\n"), shell, working_directory })
}

/// By their names in small letters.
fn evaluate_with(
    state: &JobState<'_>,
    contexts: &Contexts,
    with: &[(String, Text)],
) -> Result<BTreeMap<String, String>, String> {
    let values = as_written(state, contexts, with)?.into_iter();
    Ok(values.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect())
}

/// The entries of a `with`, in their order.
pub(super) fn as_written(
    state: &JobState<'_>,
    contexts: &Contexts,
    with: &[(String, Text)],
) -> Result<Vec<(String, String)>, String> {
    let mut values = Vec::new();
    for (name, text) in with {
        values.extend(state.entries(name, text, contexts).map_err(|error| error.to_string())?);
    }
    Ok(values)
}

/// What executing gives: the end so far and the files that the step left, or an end
/// of which nothing is left.
pub(super) type Executed = Result<(StepEnd, SideEffects), StepEnd>;

/// Runs a built-in action. What it does here and now comes to its end, also when the step has
/// ended: the workspace is not free before.
async fn run_action(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    given: &Given<'_>,
    (action, with): (&str, &BTreeMap<String, String>),
    output: &mut StepOutput,
    cancel: &CancellationToken,
) -> Executed {
    let time_is_over = async {
        match given.timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    let exit = tokio::select! {
        done = Box::pin(builtin::run(state, host, action, with, output)) => {
            let run = builtin::run_programs(state, host, (action, with), output, (given, cancel), done?);
            return Box::pin(run).await;
        }
        () = cancel.cancelled() => Exit { cancelled: true, ..Exit::default() },
        () = time_is_over => Exit { timed_out: true, ..Exit::default() },
    };
    state.threads.close();
    state.threads.wait().await;
    state.threads.reopen();
    Err(StepEnd { exit: None, ..end_of(exit, given.timeout) })
}

async fn run_script(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    given: &Given<'_>,
    script: &Script,
    output: &mut StepOutput,
    cancel: &CancellationToken,
) -> Executed {
    let name = state.workspace.own_file(&format!("script{}", script.shell.extension));
    let mut text = script.shell.script(&script.text);
    // An engine starts its processes anew, and the runners of other forges ignore no signal.
    if host.containers.steps.is_none() && state.spec.hired.is_none() {
        text = crate::process::script_file(&script.shell.template, &text);
    }
    let file = state
        .workspace
        .put_shared(&name, text.as_bytes(), false)
        .map_err(|error| not_done("the script cannot be written", error))?;
    let argv = script.shell.argv(&path_text(&file));
    let env = environment(state, host, given);
    run_process(state, host, given, (argv, env, &script.working_directory), output, cancel).await
}

async fn run_call(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    given: &Given<'_>,
    call: &Call,
    output: &mut StepOutput,
    cancel: &CancellationToken,
) -> Executed {
    let (node, file) = match &call.program {
        Program::Node { node, file } => (node, file),
        Program::Image(image) => {
            return Box::pin(image::run(state, host, given, (call, image), output, cancel)).await;
        }
    };
    let env = call.environment(environment(state, host, given));
    let argv = vec![node.clone(), file.clone()];
    run_process(state, host, given, (argv, env, ""), output, cancel).await
}

impl Call {
    /// What the action has in its environment besides the step's.
    pub(super) fn environment(&self, mut env: Vec<(String, String)>) -> Vec<(String, String)> {
        env.retain(|(name, _)| !self.env.iter().any(|(own, _)| own == name));
        env.extend(self.env.iter().chain(&self.services).cloned());
        results::pass_by_proxies(&mut env);
        env
    }
}

fn not_done(what: &str, error: std::io::Error) -> StepEnd {
    let class = Some(FailureClass::Config);
    StepEnd { class, ..StepEnd::failure(format!("{what}: {error}")) }
}

async fn run_process(
    state: &JobState<'_>,
    host: &mut Host<'_>,
    given: &Given<'_>,
    (argv, env, working_directory): (Vec<String>, Vec<(String, String)>, &str),
    output: &mut StepOutput,
    cancel: &CancellationToken,
) -> Executed {
    let (user, groups) = match &host.containers.steps {
        Some(container) => (container.runs_as(), container.groups.clone()),
        None => (state.workspace.user(), Vec::new()),
    };
    let command = Command {
        argv,
        env,
        cwd: state.workspace.seen().workspace.join(working_directory),
        user,
        groups,
        timeout: given.timeout,
        ..Command::default()
    };
    let supervisor = match &mut host.containers.steps {
        Some(container) => &mut container.supervisor,
        None => &mut *host.supervisor,
    };
    let done = run_under(state, supervisor, command, output, cancel).await;
    // It may have installed something.
    host.cache.platform.distrust();
    done
}

/// Runs a process that may tell the job something by its files.
pub(super) async fn run_under(
    state: &JobState<'_>,
    supervisor: &mut Supervisor,
    command: Command,
    output: &mut StepOutput,
    cancel: &CancellationToken,
) -> Executed {
    prepare_files(state.workspace)
        .map_err(|error| not_done("the step's files cannot be made", error))?;
    let timeout = command.timeout;
    let end = match supervisor.run(command, output, cancel).await {
        Ok(exit) => end_of(exit, timeout),
        Err(error @ SupervisorError::NotStarted { .. }) => StepEnd::failure(error.to_string()),
        Err(error) => {
            return Err(StepEnd {
                class: Some(FailureClass::AgentLost),
                lost: true,
                ..StepEnd::failure(error.to_string())
            });
        }
    };
    let written = collect_files(state.workspace, |text| state.secrets.mask(text))
        .map_err(|error| not_done("the step's files cannot be read", error))?;
    Ok((end, written))
}

/// The whole environment of a step's process.
pub(super) fn environment(
    state: &JobState<'_>,
    host: &Host<'_>,
    given: &Given<'_>,
) -> Vec<(String, String)> {
    let place = match &host.containers.steps {
        Some(container) => container.environment.clone(),
        None => host.environment.clone(),
    };
    let mut env = environment_over(place, state, host, given);
    let before = super::effects::path_before(&state.path, state.workspace, &given.env);
    if !before.is_empty() {
        let path = env.remove("PATH").unwrap_or_default();
        env.insert("PATH".to_owned(), format!("{}:{path}", before.join(":")));
    }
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
