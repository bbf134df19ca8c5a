//! Executes a single script or action stage, and applies its effects to the job's state.

mod cache_proxy;
pub(crate) mod docker_action;
mod process;
pub(crate) mod side_effect_guard;
pub(crate) mod step_cache;

use std::cell::LazyCell;
use std::collections::BTreeMap;

use steading_model::Conclusion;
use steading_workflow::expression::Contexts;
use steading_workflow::job::{PROCESS_FAILED, StepKind, Text};
use tokio_util::sync::CancellationToken;

use super::command_files::Effects;
use super::outcome::{Executed, StepEnd};
use super::output::StepOutput;
use super::state::run_specific_values::{contains_commit, in_any_run, run_specific_variables};
use super::state::{JobState, is_expression, path_text};
use super::step_context::shell::Shell;
use super::step_context::{ActionCall, Program, ResolvedStep, Script, StepContext, environment};
use super::{Host, builtin};
use crate::process::{Exit, SideEffects};
use crate::step_cache::Writer;
use cache_proxy::{start_cache_proxy_if_needed, stop_writes_for_token};
use process::{io_failure, run_process, step_command};
use side_effect_guard::wait_for_record;
use step_cache::{PreparedScript, run_cached};

/// Executes a step whose condition holds, or one stage of its action. Applies the resulting effects
/// to `state`.
pub(super) async fn execute(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    resolved: &ResolvedStep<'_>,
    call: Option<&ActionCall>,
    mut output: StepOutput,
    cancel: &CancellationToken,
) -> StepEnd {
    let allowed = resolved.env.get("ACTIONS_ALLOW_UNSECURE_COMMANDS");
    output.allow_unsecure(allowed.is_some_and(|value| value.trim().eq_ignore_ascii_case("true")));
    let done =
        perform(StepContext { state, host, resolved, output: &mut output, cancel }, call).await;
    let (mut end, written) = done.unwrap_or_else(|end| (end, SideEffects::default()));
    if end.outcome == Conclusion::Failure {
        match end.exit.filter(|exit| !exit.succeeded()) {
            None => output.error(&end.message),
            // Log the error without an annotation, because views that show annotations also show
            // the step's result.
            Some(_) if end.is_plain_exit => {
                output.line(&format!("{PROCESS_FAILED} {}.", end.message));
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
        && let Some(what) = exit.out_of_memory
    {
        output.line(&format!("##[warning]a process was killed, but the step continued: {what}"));
    }
    if let Some(most) = end.exit.and_then(|exit| exit.out_of_processes) {
        output.warning(&format!(
            "some processes could not start because the job reached this agent's limit of {most} \
             processes and threads; start fewer, or raise the agent's `--processes-per-job`"
        ));
    }
    end.command_results = output.finish();
    if let Some(error) = end.command_results.errors.first().cloned() {
        end.fail(error);
    }
    apply_effects(state, &mut end, effects);
    end
}

async fn perform(mut work: StepContext<'_, '_, '_>, call: Option<&ActionCall>) -> Executed {
    let resolved = work.resolved;
    start_cache_proxy_if_needed(work.reborrow()).await;
    match (&resolved.step.kind, call) {
        (StepKind::Wait { .. } | StepKind::Cancel { .. }, None) => {
            Err(StepEnd::failure("the step has nothing to run"))
        }
        (_, Some(call)) => {
            wait_for_record(&mut work, call.texts()).await?;
            stop_writes_for_token(&work, "");
            let door = work.host.cache.cache_proxy.as_ref();
            let _pause = door.and_then(|door| door.pause_writes_for(call.texts()));
            let fingerprint = step_fingerprint(work.state, resolved, call.parts());
            begin_step(work.state, fingerprint, Writer::Action).await;
            run_call(work, call).await
        }
        (StepKind::Run { script, shell, working_directory }, None) => {
            let has_bash = work.host.executor().has_bash();
            let evaluate = |state: &JobState<'_>| {
                evaluate_script(state, has_bash, resolved, script, shell, working_directory)
            };
            let script = work.state.evaluate(evaluate).await.map_err(StepEnd::failure)?;
            let parts = [&script.text, &script.working_directory];
            wait_for_record(&mut work, parts.into_iter()).await?;
            stop_writes_for_token(&work, &script.text);
            let fingerprint = step_fingerprint(
                work.state,
                resolved,
                parts.into_iter().chain(&script.shell.template),
            );
            begin_step(work.state, fingerprint, Writer::Script).await;
            run_script(work, &script).await
        }
        (StepKind::Uses { action, with }, None) => {
            let with = work.state.evaluate(|state| evaluate_with(state, &resolved.contexts, with));
            let with = with.await.map_err(StepEnd::failure)?;
            let parts = with.iter().flat_map(|(name, value)| [name, value]);
            let fingerprint =
                step_fingerprint(work.state, resolved, [action].into_iter().chain(parts));
            begin_step(work.state, fingerprint, Writer::BuiltinAction).await;
            Ok((builtin::run(work, action, &with).await?, SideEffects::default()))
        }
    }
}

async fn begin_step(state: &mut JobState<'_>, fingerprint: Option<[u8; 32]>, kind: Writer) {
    if let Some(fingerprint) = fingerprint {
        state.history.begin(fingerprint, kind).await;
    }
}

/// Computes a fingerprint that identifies this step in the record of which steps wrote to the
/// workspace ([`crate::step_cache::History`]).
///
/// Secret and run-specific values contribute only their names, including where they appear in
/// `parts`. Returns `None` if the job has no cached step, because only the step cache uses that
/// record.
fn step_fingerprint<'a>(
    state: &JobState<'_>,
    resolved: &ResolvedStep<'_>,
    parts: impl IntoIterator<Item = &'a String>,
) -> Option<[u8; 32]> {
    state.spec.steps.iter().find(|step| step.cache.is_some())?;
    let mut hasher = blake3::Hasher::new();
    let mut field = |text: &str| {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    };
    let run_specific = run_specific_variables(state, resolved.step);
    let texts: Vec<&Text> = match &resolved.step.kind {
        StepKind::Run { script, .. } => vec![script],
        StepKind::Uses { with, .. } => with.iter().map(|(_, text)| text).collect(),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => Vec::new(),
    };
    let in_any_run = LazyCell::new(|| in_any_run(&resolved.contexts, &run_specific));
    let value = |text, contexts| Some(state.text(text, contexts).ok()?.replace("\r\n", "\n"));
    let both = |text| Some((value(text, &resolved.contexts)?, value(text, &in_any_run)?));
    let texts = texts.into_iter().filter(|text| is_expression(&text.value));
    let normalized: BTreeMap<String, String> = texts.filter_map(both).collect();
    for part in parts {
        field(&state.secrets.mask(normalized.get(part).unwrap_or(part)));
    }
    for (name, value) in &resolved.env {
        field(name);
        let is_same = !run_specific.contains(name) && !contains_commit(state, value);
        if is_same && !state.secrets.occur_in(value) {
            field(value);
        }
    }
    Some(*hasher.finalize().as_bytes())
}

/// Applies a step's effects to the job's state and to the step's result. Executed steps and cache
/// hits both use this function.
fn apply_effects(state: &mut JobState<'_>, end: &mut StepEnd, mut effects: Effects) {
    effects.add_unsecure(
        std::mem::take(&mut end.command_results.env),
        std::mem::take(&mut end.command_results.path),
    );
    state.apply(&effects);
    end.outputs
        .extend(std::mem::take(&mut end.command_results.outputs).into_iter().chain(effects.output));
    end.summary = super::reports::step_summary::terminated(state.secrets.mask(&effects.summary));
    end.state = std::mem::take(&mut end.command_results.state);
    end.state.extend(effects.state);
}

fn evaluate_script(
    state: &JobState<'_>,
    has_bash: bool,
    resolved: &ResolvedStep<'_>,
    script: &Text,
    shell: &Option<Text>,
    working_directory: &Option<Text>,
) -> Result<Script, String> {
    let contexts = state.scope.script_contexts(&resolved.contexts);
    let text = |text: &Text| state.text(text, &contexts).map_err(|e| e.to_string());
    let (default_shell, default_folder) = &state.scope.defaults;
    let own = shell.as_ref().map(|name| Ok::<_, String>((name, text(name)?))).transpose()?;
    let default = state.spec.default_shell.as_ref().map(|name| (name, default_shell.clone()));
    let named = own.into_iter().chain(default).find(|(_, value)| !value.trim().is_empty());
    let shell = match named {
        // The Forgejo and Gitea runners default to bash with `pipefail`.
        None if has_bash && state.spec.kind().is_bridged() => {
            Shell::named("bash").map_err(|it| it.to_string())?
        }
        None => Shell::default_shell(has_bash),
        Some((name, value)) => Shell::named(&value)
            .map_err(|error| state.error(name, &error.to_string()).to_string())?,
    };
    let working_directory = working_directory.as_ref().map(text).transpose()?;
    let working_directory = working_directory.unwrap_or_else(|| default_folder.clone());
    Ok(Script { text: text(script)?.replace("\r\n", "\n"), shell, working_directory })
}

/// Evaluates a step's `with` inputs, keyed by lowercase name.
fn evaluate_with(
    state: &JobState<'_>,
    contexts: &Contexts,
    with: &[(String, Text)],
) -> Result<BTreeMap<String, String>, String> {
    let values = evaluate_with_in_order(state, contexts, with)?.into_iter();
    Ok(values.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect())
}

/// Evaluates a step's `with` inputs, keeping their original case and order.
pub(super) fn evaluate_with_in_order(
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

async fn run_script(work: StepContext<'_, '_, '_>, script: &Script) -> Executed {
    let StepContext { state, host, .. } = &work;
    let name = state.workspace.script_file(&crate::process::script_name(script.shell.extension));
    let (shell, text) = (&script.shell.template, script.shell.script(&script.text));
    // Ignore SIGPIPE only where GitHub's runner would. A container engine starts processes with
    // default signal handling, and other forges' runners ignore no signals.
    let text = match !host.executor().is_isolated() && !state.spec.kind().is_bridged() {
        true => crate::process::script_file(shell, &text),
        false => crate::process::with_traps(shell, &text, crate::process::EXIT_ON_SIGINT),
    };
    let file = state
        .workspace
        .put_shared(&name, text.as_bytes(), false)
        .map_err(|error| io_failure("cannot write the step's script file", error))?;
    let argv = script.shell.argv(&path_text(&file));
    let process = (argv, environment(&work), script.working_directory.as_str());
    let Some(spec) = &work.resolved.step.cache else { return run_process(work, process).await };
    let command = step_command(&work, process);
    Box::pin(run_cached(work, spec, PreparedScript { command, text, file: path_text(&file) })).await
}

async fn run_call(work: StepContext<'_, '_, '_>, call: &ActionCall) -> Executed {
    match &call.program {
        Program::Image(image) => Box::pin(docker_action::run(work, call, image)).await,
        Program::Node { node, file } => {
            let env = call.environment(environment(&work));
            run_process(work, (vec![node.clone(), file.clone()], env, "")).await
        }
    }
}
