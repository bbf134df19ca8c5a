//! Connects `run` steps that declare a cache to the step cache. A cached result is applied in the
//! same way as the result of an executed step.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_cas::client::actions::Actions;
use steading_model::FailureClass;
use steading_workflow::job::CacheSpec;

use super::cache_proxy::start_cache_proxy_if_needed;
use crate::cache_proxy::JobCacheProxy;
use crate::cached::platform::{Platform, jdk};
use crate::cached::{
    Behind, CachedError, Claims, Context, NETWORK_ENV, Ran, Request, Scopes, SideEffects,
    name_of_job, name_of_step, run, steers_builds,
};
use crate::exec::workspace::EVENT_FILE;
use crate::runner::Host;
use crate::runner::outcome::{Executed, StepEnd, result_of_exit};
use crate::runner::output::StepOutput;
use crate::runner::state::JobState;
use crate::runner::state::run_specific_values::{has_options, run_specific_variables};
use crate::runner::step_context::{ResolvedStep, Script, StepContext};
use crate::sandbox::Support;

/// The agent's services and settings that cached steps use.
#[derive(Clone, Debug)]
pub struct CacheHost<'a> {
    pub actions: &'a Actions,
    /// Lets one job execute a step while other jobs that missed on the same cache key wait for its
    /// result. If `None`, every job that misses executes the step.
    pub claims: Option<Claims>,
    pub platform: &'a Arc<Platform>,
    /// Command line that starts the agent's binary again, without a subcommand.
    pub program: &'a [String],
    /// Directory for sandboxes. It is on the same file system as the blob store.
    pub scratch: PathBuf,
    /// The agent's name.
    pub agent: &'a str,
    /// The cache scopes that the job reads from and writes to.
    pub scopes: Scopes,
    /// True once the job has been warned that this agent cannot isolate steps.
    pub isolation_warned: bool,
    /// Uploads results in the background. If `None`, a step ends only after its result is stored.
    pub write_behind: Option<Arc<Behind>>,
    /// The job's cache proxy for build tools.
    pub cache_proxy: Option<Arc<JobCacheProxy>>,
}

/// Whether the sandbox either sets this variable itself or does not need it.
fn is_standard_variable(name: &str) -> bool {
    const OWN: [&str; 15] = [
        "CI", "HOME", "HOSTNAME", "LANG", "LOGNAME", "OLDPWD", "PATH", "PWD", "SHELL", "SHLVL",
        "TERM", "TMPDIR", "TZ", "USER", "_",
    ];
    OWN.contains(&name) || NETWORK_ENV.contains(&name) || name.starts_with("RUNNER_")
}

/// Whether `script` contains `$NAME` or `${NAME` for the variable `name`.
fn expands(script: &str, name: &str) -> bool {
    let goes_on = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let mut words = script.split('$').skip(1).map(|it| it.strip_prefix('{').unwrap_or(it));
    words.any(|it| it.strip_prefix(name).is_some_and(|rest| !goes_on(rest)))
}

/// Runs a script through the step cache if its step declares a cache.
///
/// # Errors
///
/// An error means that the caller must run the script uncached. It contains the reason if the step
/// declared a cache.
pub(crate) async fn through_cache(
    mut work: StepContext<'_, '_, '_>,
    script: &Script,
    mark: Option<[u8; 32]>,
) -> Result<Executed, Option<String>> {
    let spec = work.resolved.step.cache.as_ref().ok_or(None)?;
    let why = if work.host.has_concurrent_steps {
        "the step runs concurrently with another step".to_owned()
    } else if work.host.executor().is_isolated() {
        "the step runs in a container".to_owned()
    } else {
        begin_dated(work.state, mark).await;
        match run_cached(work.reborrow(), spec, script).await {
            Ok(done) => return Ok(done),
            Err(why) => why.to_string(),
        }
    };
    work.output.line(&format!("[steading] not cached: {why}"));
    start_cache_proxy_if_needed(work).await;
    Err(Some(format!("not cached: {why}")))
}

pub(crate) async fn begin_dated(state: &mut JobState<'_>, mark: Option<[u8; 32]>) {
    if let Some(mark) = mark {
        state.history.begin_dated(mark).await;
    }
}

async fn run_cached(
    StepContext { state, host, resolved, output, cancel }: StepContext<'_, '_, '_>,
    spec: &CacheSpec,
    script: &Script,
) -> Result<Executed, CachedError> {
    // Pass on variables that point into `/opt` or `/usr`, the only host directories that a cached
    // step sees. Other variables would make the key specific to this machine.
    let tools = host.machine.environment.iter().filter(|(name, value)| {
        let is_shown = ["/opt/", "/usr/"].iter().any(|above| value.starts_with(above));
        *name != "PATH" && is_shown && Path::new(value).is_dir() || steers_builds(name)
    });
    let mut env: BTreeMap<_, _> =
        tools.map(|(name, value)| (name.clone(), value.clone())).collect();
    // Refuse to cache the step if a variable has a URL with a password, which would otherwise be
    // stored in the cache.
    let has_password = |it: &str| it.split("://").skip(1).any(|rest| rest.contains('@'));
    if let Some((name, _)) = env.iter().find(|it| steers_builds(it.0) && has_password(it.1)) {
        return Err(CachedError::Unfit(format!(
            "the agent's environment variable `{name}` contains a URL with credentials; unset \
             the variable"
        )));
    }
    // The sandbox does not set `TERM`, so pass on the host's value if the step lists it.
    let terminal =
        host.machine.environment.iter().filter(|it| it.0 == "TERM" && spec.env.contains(it.0));
    env.extend(terminal.map(|(name, value)| (name.clone(), value.clone())));
    env.extend(resolved.env.clone());
    let is_dropped = |(name, value): &(&String, &String)| {
        let is_java = *name == "JAVA_HOME" && jdk(Path::new(value)).is_some();
        !env.contains_key(*name) && !is_standard_variable(name) && !is_java
    };
    let mut dropped = host.machine.environment.iter().filter(is_dropped).map(|(name, _)| name);
    if let Some(name) = dropped.find(|it| spec.env.contains(it) || expands(&script.text, it)) {
        return Err(CachedError::Unfit(format!(
            "the step uses the agent's environment variable `{name}`, which is not passed to \
             cached steps; set the variable in `env`"
        )));
    }
    let own = state.github_variables(&resolved.step.id).into_iter().chain(host.runner_variables());
    let of_the_runner: Vec<(String, String)> = own.collect();
    env.retain(|name, _| of_the_runner.iter().all(|(own, _)| own != name));
    let working_directory =
        relative(&script.working_directory, &state.workspace.step_paths().workspace);
    let inputs = (!spec.whole).then(|| format!("[{}]", spec.inputs.join(", ")));
    let mut spec = spec.clone();
    // Always include the variables in the step's own `env`, even if the script does not mention
    // them.
    spec.env.extend(resolved.step.env.iter().map(|(name, _)| name.clone()));
    let mut of_the_run = run_specific_variables(state, resolved.step);
    of_the_run.retain(|name| !env.get(name).is_some_and(|it| has_options(it)));
    let request = Request {
        name: format!(
            "{}\n{}",
            name_of_job(state.spec),
            name_of_step(&state.spec.steps, resolved.step)
        ),
        spec,
        script: script.shell.script(&script.text),
        shell: script.shell.template.clone(),
        env,
        of_the_runner,
        of_the_run,
        path_prefix: crate::runner::command_files::path_before(
            &state.path,
            state.workspace,
            &resolved.env,
        ),
        working_directory: working_directory.to_owned(),
        workspace: state.workspace.clone(),
        history: state.history.clone(),
        secrets: state.secrets.clone(),
        scopes: Scopes { mode: state.spec.cache_mode, ..host.cache.scopes.clone() },
        timeout: resolved.timeout,
    };
    let context = Context {
        blobs: host.blobs,
        actions: host.cache.actions,
        claims: host.cache.claims.clone(),
        supervisor: &mut *host.machine.supervisor,
        platform: host.cache.platform,
        program: host.cache.program,
        scratch: &host.cache.scratch,
        agent: host.cache.agent,
        behind: host.cache.write_behind.as_deref(),
    };
    let checkpoint = output.checkpoint();
    output.set_workspace_override(Some(host.cache.scratch.join("workspace")));
    let ran = Box::pin(run(context, request, output, cancel)).await;
    output.set_workspace_override(None);
    Ok(match ran {
        Err(error) if error.is_harmless() => {
            output.restore(checkpoint);
            return Err(error);
        }
        Ok(ran) => {
            log_notes(host, &ran, output);
            if let Some(inputs) = inputs.filter(|_| is_unexplained(&ran)) {
                output.line(&format!(
                    "[steading] a cached step can read only its `inputs`: {inputs}"
                ));
            }
            let home = resolved.env.get("HOME").or_else(|| host.machine.environment.get("HOME"));
            let event = state.workspace.shared_file(EVENT_FILE);
            let effects = ran.effects.in_job(home, &event.to_string_lossy());
            Ok(to_step_result(Ran { effects, ..ran }, resolved))
        }
        Err(error @ CachedError::Supervisor(_)) => Err(StepEnd::lost(error)),
        Err(error) => {
            let class = match error {
                CachedError::Blobs(_) | CachedError::Actions(_) => FailureClass::Cache,
                _ => FailureClass::Config,
            };
            let error = anyhow::Error::from(error);
            Err(StepEnd::failed(class, format!("{error:#}")))
        }
    })
}

/// Writes the step cache's notes and warnings to the step's log.
fn log_notes(host: &mut Host<'_>, ran: &Ran, output: &mut StepOutput) {
    if let Support::Missing(why) = &ran.isolation
        && !std::mem::replace(&mut host.cache.isolation_warned, true)
    {
        output.line(&format!(
            "##[warning]step results are not stored in the cache because this agent cannot \
             isolate steps: {why}"
        ));
    }
    if let Some(why) = &ran.again {
        output.line(&format!("[steading] {why}"));
    }
    for note in &ran.notes {
        output.line(&format!("[steading] {note}"));
    }
    for warning in &ran.warnings {
        output.warning(warning);
    }
    if !ran.dropped.is_empty() {
        let paths = ran.dropped.join(", ");
        output.line(&format!("[steading] discarded writes outside `outputs`: {paths}"));
    }
    if !ran.undeclared.is_empty() {
        let paths = ran.undeclared.join(", ");
        output.line(&format!(
            "[steading] the step's output mentions workspace files that are not in `inputs`: \
             {paths}"
        ));
    }
}

/// Whether the step failed and its output names no undeclared input that would explain the failure.
/// For example, `make` names no path when it finds no makefile.
fn is_unexplained(ran: &Ran) -> bool {
    ran.exit.code.is_some_and(|code| code != 0) && ran.undeclared.is_empty()
}

fn to_step_result(ran: Ran, resolved: &ResolvedStep<'_>) -> (StepEnd, SideEffects) {
    let mut end = result_of_exit(ran.exit, resolved.timeout);
    if ran.succeeded() {
        end.message = ran.again.clone().unwrap_or_default();
    }
    if let Some(failure) = ran.failure {
        let exit = end.exit;
        end = StepEnd { exit, ..StepEnd::failure(failure) };
    }
    (end.cached, end.hit) = (ran.cached, ran.hit);
    end.action = ran.action.to_string();
    end.undeclared = ran.undeclared;
    (end, ran.effects)
}

/// Converts an absolute working directory inside the workspace to a relative one.
fn relative<'a>(directory: &'a str, workspace: &Path) -> &'a str {
    match Path::new(directory).strip_prefix(workspace) {
        Ok(inside) => inside.to_str().unwrap_or(directory),
        Err(_) => directory,
    }
}
