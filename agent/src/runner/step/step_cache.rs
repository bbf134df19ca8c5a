//! Runs a `run` step through the step cache. A hit affects the job in the same way as an execution.

use std::path::PathBuf;
use std::sync::Arc;

use steading_cas::client::actions::Actions;
use steading_model::Conclusion;
use steading_workflow::job::CacheSpec;

use super::process::run_with_command_files;
use crate::cache_proxy::JobCacheProxy;
use crate::process::{Command, Exit, OutputSink as _, SideEffects, Stream};
use crate::runner::command_files::COMMAND_FILES;
use crate::runner::executor::Executor as _;
use crate::runner::outcome::{Executed, StepEnd, result_of_exit};
use crate::runner::output::StepOutput;
use crate::runner::state::run_specific_values::per_run_variables;
use crate::runner::step_context::StepContext;
use crate::step_cache::{
    CachedStep, Claims, Context, DigestMemo, Ended, JobSockets, Report, Request, Scopes, Tee,
    Uploads, step_name,
};

/// The agent's services and settings that cached steps use.
#[derive(Clone, Debug)]
pub struct CacheHost<'a> {
    pub actions: &'a Actions,
    /// Lets one job execute a step while jobs with an identical step wait for its result. If
    /// `None`, every job that misses executes the step.
    pub claims: Option<Claims>,
    pub memo: &'a Arc<DigestMemo>,
    /// Command line that starts the agent's binary again, without a subcommand.
    pub program: &'a [String],
    /// A directory for temporary files, which jobs cannot reach. It is created when it is needed.
    pub scratch: PathBuf,
    /// The agent's name.
    pub agent: &'a str,
    /// The cache scopes that the job reads from and writes to.
    pub scopes: Scopes,
    /// The prefix of the REAPI instance names that the job may write without a claim.
    pub tool_scope: Option<String>,
    /// Identifies the job's source tree. Only jobs with the same tree wait for each other.
    pub source: String,
    /// The fraction of hits that are verified by executing the step instead.
    pub verify_rate: f64,
    /// Whether steps may use the machine's `sudo`.
    pub needs_host_sudo: bool,
    /// Uploads results in the background. If `None`, a step ends only after its result is stored.
    pub write_behind: Option<Arc<Uploads>>,
    /// The job's cache proxy for build tools.
    pub cache_proxy: Option<Arc<JobCacheProxy>>,
}

/// A step's script, ready to run.
pub(super) struct PreparedScript {
    pub(super) command: Command,
    pub(super) text: String,
    /// The path of the script's file, as the step sees it.
    pub(super) file: String,
}

/// Runs a script whose step has the cache settings `spec`.
pub(super) async fn run_cached(
    work: StepContext<'_, '_, '_>,
    spec: &CacheSpec,
    script: PreparedScript,
) -> Executed {
    let (cache, blobs, plain) = (work.host.cache.clone(), work.host.blobs, script.command.clone());
    let context = Context {
        blobs,
        actions: cache.actions,
        claims: cache.claims.as_ref(),
        uploads: cache.write_behind.as_deref(),
        memo: cache.memo,
        scratch: &cache.scratch,
        agent: cache.agent,
        tool_scope: cache.tool_scope.as_deref(),
        verify_rate: cache.verify_rate,
    };
    let opened = if work.host.has_concurrent_steps {
        Err("the step runs concurrently with another step".to_owned())
    } else if work.host.executor().is_isolated() {
        Err("the step runs in a container".to_owned())
    } else if cache.needs_host_sudo && !nix::unistd::geteuid().is_root() {
        // An unprivileged seccomp filter requires `no_new_privs`, which disables `sudo`.
        Err("`--sudo` turns the cache off, because an observed step cannot use `sudo`".to_owned())
    } else {
        CachedStep::open(context, request(&work, spec, script)).await.map_err(|it| it.to_string())
    };
    let StepContext { state, host, resolved, output, cancel } = work;
    let mut step = match opened {
        Ok(step) => Box::new(step),
        Err(reason) => {
            let executed =
                run_with_command_files(state, host.executor_mut(), plain, output, cancel).await;
            let warning = (!spec.whole || spec.blocks_network).then(|| {
                "the step's `inputs`, `outputs` and `network: false` were not enforced".to_owned()
            });
            let report = Report { not_cached: Some(reason), warning, ..Report::default() };
            return with_report(executed, report, output);
        }
    };

    let executed = if let Some(hit) = step.look_up(cancel).await {
        output.write(Stream::Out, &hit.log);
        output.flush();
        let end = result_of_exit(hit.exit, resolved.timeout);
        Ok((StepEnd { cached: true, hit: hit.info, ..end }, hit.effects))
    } else if cancel.is_cancelled() {
        let exit = Exit { cancelled: true, ..Exit::default() };
        Ok((result_of_exit(exit, resolved.timeout), SideEffects::default()))
    } else {
        let miss = step.miss_reason().await.map(|reason| format!("cache miss: {reason}"));
        let line = miss.as_deref().unwrap_or("cache miss: the step has no stored result");
        output.line(&format!("[steading] {line}"));
        let (command, mut tee) = (step.observe().await, Tee::new(output));
        let mut executed =
            run_with_command_files(state, host.executor_mut(), command, &mut tee, cancel).await;
        let log = tee.finish();
        let log_files = output.matcher_files().clone();
        let ended = executed.as_ref().ok().and_then(|(end, effects)| {
            Some(Ended { exit: end.exit?, log, log_files, effects: effects.clone() })
        });
        if !Box::pin(step.store(ended, cancel)).await {
            // Nothing has run. Start the step directly, so that it fails with the usual message.
            executed =
                run_with_command_files(state, host.executor_mut(), plain, output, cancel).await;
        }
        executed.map(|(end, effects)| (end.with_success_message(miss), effects))
    };
    let report = Box::pin(step.close()).await;
    state.history.end(report.observation);
    with_report(executed, report, output)
}

fn request(work: &StepContext<'_, '_, '_>, spec: &CacheSpec, script: PreparedScript) -> Request {
    let StepContext { state, host, resolved, .. } = work;
    let PreparedScript { command, text, file } = script;
    let command_files = COMMAND_FILES.iter().map(|(_, _, name)| state.step_file(name));
    let (network, supervisor) = (host.machine.network.clone(), host.machine.supervisor.id());
    let sockets = JobSockets::new(network, supervisor, state.workspace);
    let mut spec = spec.clone();
    // Variables in the step's own `env` are presumably used by the step, so add them to the key
    // even if no script or file names them.
    spec.env.extend(resolved.step.env.iter().map(|(name, _)| name.clone()));
    let title = resolved.step.name.as_ref().map_or(&resolved.step.id, |name| &name.value);
    Request {
        name: step_name(state.spec, resolved.step),
        title: format!("`{title}`"),
        spec,
        source: host.cache.source.clone(),
        script: text,
        runner_files: command_files.chain([file]).collect(),
        per_run: per_run_variables(
            state,
            resolved.step,
            &resolved.env,
            &host.machine.environment,
            &command.env,
        ),
        command,
        is_alone: host.machine.is_idle() || sockets.processes().is_empty(),
        workspace: state.workspace.clone(),
        sockets,
        history: state.history.clone(),
        secrets: state.secrets.clone(),
        scopes: Scopes { mode: state.spec.cache_mode, ..host.cache.scopes.clone() },
    }
}

/// Writes the cache's report to the step's log and to its result.
fn with_report(executed: Executed, report: Report, output: &mut StepOutput) -> Executed {
    let not_cached = report.not_cached.map(|reason| format!("not cached: {reason}"));
    for note in report.notes.iter().chain(&not_cached) {
        output.line(&format!("[steading] {note}"));
    }
    if let Some(warning) = &report.warning {
        output.warning(warning);
    }
    let (mut end, effects) = executed?;
    if let Some(failure) = report.failure.filter(|_| end.outcome == Conclusion::Success) {
        end.fail(failure);
    }
    (end.action, end.undeclared) = (report.key, report.undeclared);
    Ok((end.with_success_message(not_cached), effects))
}
