//! Runs the steps of one job in order, as GitHub's runner does.
//!
//! If GitHub's documentation and its runner disagree, Steading follows the runner. Tests can give
//! jobs to the real runner through `protocol-tests/tests/bridges/service.mjs`.

mod builtin;
pub(crate) mod command_files;
mod eviction;
mod executor;
mod job;
mod outcome;
mod output;
mod reports;
mod state;
mod step;
mod step_context;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use steading_base::now_ms;
use steading_cas::Blobs;
use steading_model::limits::{JOB_LOG_STREAM, OUTPUT_BYTES_MAX, STAGES_FROM};
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_workflow::expression::Status;
use steading_workflow::job::{
    Annotation, JobResult, JobSpec, StepResult, StepSpec, Text, add_annotation,
    step_failure_message,
};
use tokio_util::sync::CancellationToken;

use crate::actions::fetch::{ActionLibrary, PrepareError};
use crate::actions::runtime_api::{RuntimeApi, RuntimeApiAccess};
use crate::cluster::client::CoordinatorClient;
use crate::containers::JobContainers;
use crate::exec::workspace::{EVENT_FILE, Workspace};
use crate::logs::JobLogs;
pub use crate::mask::Secrets;
use command_files::json_escaped_len;
pub use eviction::Eviction;
use executor::Executor;
pub use executor::MachineExecutor;
use job::pre_post_steps::Stages;
pub(crate) use job::prepare_actions::METADATA_FILES;
use job::prepare_actions::PreparedAction;
use job::step_control::{CompletedStep, StepPosition};
pub use outcome::JobEnd;
use outcome::{StepEnd, conclusion_of, job_timed_out};
use output::problem_matchers::{Matchers, ProblemScanner};
use output::{StepOutput, mask_annotation};
use state::JobState;
pub(crate) use state::container_settings::evaluate_containers;
use state::timeout_clock::Clock;
pub use step::side_effect_guard::SideEffectGuard;
pub use step::step_cache::CacheHost;

/// Maximum total size in bytes of a job's step summaries. The summaries and annotations are limited
/// because the job result is sent as one message. GitHub shows the summaries of 20 steps, of up to
/// 1 MiB each.
const JOB_SUMMARY_BYTES_MAX: usize = 20 << 20;
const JOB_ANNOTATIONS_MAX: usize = 1_000;

/// The agent's services and settings that a job runs with.
#[derive(Debug)]
pub struct Host<'a> {
    /// The agent's machine. Steps run there unless the job has a job container.
    pub machine: MachineExecutor<'a>,
    /// The job's containers: the job container in which steps run, if there is one, and the service
    /// containers.
    pub containers: &'a mut JobContainers,
    pub blobs: &'a Blobs,
    pub agents: CoordinatorClient,
    pub lease: v1::Lease,
    /// The `runner` context. Each entry is also exported as a `RUNNER_*` variable.
    pub runner: BTreeMap<String, String>,
    pub library: &'a ActionLibrary,
    pub runtime_api: &'a RuntimeApi,
    pub cache: CacheHost<'a>,
    /// True while other steps of the job may be running concurrently.
    pub has_concurrent_steps: bool,
    pub container_setup: ContainerSetup,
    pub guard: &'a SideEffectGuard,
}

/// The result of starting a job's containers, which happens before the first step.
#[derive(Clone, Debug, Default)]
pub struct ContainerSetup {
    /// Time that the setup took. It counts against the job's timeout.
    pub spent: Duration,
    /// Set if the containers failed to start. The job then runs only the steps whose conditions
    /// allow a failure.
    pub(crate) failed: Option<PrepareError>,
    /// The setup's entry in the job's list of steps.
    pub(crate) stage: Option<StepResult>,
}

impl Host<'_> {
    /// The executor that runs the job's steps.
    fn executor(&self) -> &dyn Executor {
        match &self.containers.steps {
            Some(container) => container,
            None => &self.machine,
        }
    }

    fn executor_mut(&mut self) -> &mut dyn Executor {
        match &mut self.containers.steps {
            Some(container) => container,
            None => &mut self.machine,
        }
    }

    fn runner_variables(&self) -> impl Iterator<Item = (String, String)> {
        let runner = self.runner.iter();
        runner.map(|(name, value)| (format!("RUNNER_{}", name.to_ascii_uppercase()), value.clone()))
    }
}

/// Signals that can end a job early.
#[derive(Clone, Debug, Default)]
pub struct Signals {
    /// Requests a graceful cancellation. Steps with `always()` still run.
    pub cancel: CancellationToken,
    /// Stops the job immediately, because the agent is shutting down or the lease is lost.
    pub stop: CancellationToken,
    /// The machine is about to shut down. A later failure may be caused by the shutdown and not by
    /// the step.
    pub shutdown_notice: CancellationToken,
    /// Set once the coordinator would no longer retry the job, so that stopping it would fail it.
    pub unrepeatable: CancellationToken,
    /// Ends the attempt if a step is evicted and the job will be retried.
    pub eviction: Eviction,
}

/// Runs all steps of the job and returns its result. Calls `progress` when a step starts or ends.
pub async fn run(
    spec: &JobSpec,
    secret_values: &BTreeMap<String, String>,
    workspace: &Workspace,
    mut host: Host<'_>,
    logs: &JobLogs,
    signals: &Signals,
    progress: &(dyn Fn(v1::StepProgress) + Send + Sync),
) -> JobEnd {
    let secrets = Secrets::of(secret_values);
    let debug = is_debug_enabled(spec, secret_values);
    host.runner.extend(debug.then(|| ("debug".to_owned(), "1".to_owned())));
    let mut state = JobState::new(spec, workspace, secrets, secret_values, &host.runner);
    state.job_context = state::workflow_identity::with_workflow_identity(
        host.containers.context(),
        state.spec,
        host.lease,
    );
    state.stop = signals.stop.clone();
    // Share the masked secrets with the containers, so that service logs are masked too. Those logs
    // are shown after the job ends.
    host.containers.secrets = state.secrets.clone();
    let limit = Duration::from_millis(spec.timeout_ms).saturating_sub(host.container_setup.spent);
    let mut job = Job {
        started_at: (Instant::now(), now_ms()),
        state,
        clock: Clock::new(limit, host.machine.supervisor.lease())
            .with_window(spec.cancel_timeout_ms),
        end: JobEnd::empty(),
        failed_class: None,
        has_failed: false,
        actions: BTreeMap::new(),
        actions_with_pre: BTreeSet::new(),
        nested_step_count: 0,
        stages: Stages::new(host.container_setup.stage.is_some()),
        api_access: None,
        matchers: Matchers::default(),
        debug,
        logs,
        signals,
        progress,
        background_cancel: None,
    };
    // Check for a cancellation during container startup. Such a job counts as started, so its
    // cleanup steps may still run.
    if host.container_setup.stage.is_some() {
        job.check_cancellation();
    }
    let clock = job.clock.clone();
    let begun = tokio::select! {
        begun = job.begin(&mut host) => Some(begun),
        () = clock.expired() => None,
        () = signals.stop.cancelled() => None,
        () = signals.cancel.cancelled(), if !clock.cancelled => None,
    };
    job.end.result.steps.extend(host.container_setup.stage.take());
    // No step has started, so there is nothing to clean up.
    let Some(begun) = begun else { return job.finish().await };
    if let Err(PrepareError { message, class, hint }) = begun {
        job.log("error", &message);
        job.end.result.hint = hint.unwrap_or_default().to_owned();
        job.end.message = message;
        job.failed_class = Some(class);
        job.state.scope.status = Status::Failure;
        return job.finish().await;
    }
    if let Some(PrepareError { message, class, .. }) = host.container_setup.failed.take() {
        job.end.message = message;
        job.failed_class = Some(class);
        job.state.scope.status = Status::Failure;
    }
    Box::pin(job.run_pre(&mut host)).await;
    Box::pin(job::background_steps::run_steps(&mut job, &mut host)).await;
    Box::pin(job.run_post(&mut host)).await;
    job.end.is_settled |= !signals.stop.is_cancelled();
    let at_once = signals.stop.is_cancelled() || signals.cancel.is_cancelled();
    if !at_once {
        job.end.result.tests = Box::pin(reports::junit::collect(
            &job.state,
            (job.started_at.1, &job.end.result.steps),
            host.blobs,
            logs,
        ))
        .await;
    }
    job.state.history.forget_secrets(host.blobs, &job.state.secrets, at_once).await;
    job.finish().await
}

struct Job<'a> {
    /// Start time of the job, as a monotonic instant and in Unix milliseconds. Step timestamps are
    /// derived from both, so changes to the system clock do not affect durations.
    started_at: (Instant, u64),
    state: JobState<'a>,
    clock: Clock,
    end: JobEnd,
    /// Failure class of the step that failed the job.
    failed_class: Option<FailureClass>,
    /// True if a step failed the job through its own fault, before any stop signal or shutdown
    /// notice.
    has_failed: bool,
    /// The remote actions that have been fetched, by their `uses:` reference.
    actions: BTreeMap<String, Arc<PreparedAction>>,
    /// Names of the actions that have a `pre` step, directly or through a nested action.
    actions_with_pre: BTreeSet<String>,
    /// Number of composite action steps processed so far.
    nested_step_count: u32,
    stages: Stages,
    /// The job's access to the Actions runtime API. Created on first use.
    api_access: Option<Arc<RuntimeApiAccess>>,
    matchers: Matchers,
    debug: bool,
    logs: &'a JobLogs,
    signals: &'a Signals,
    progress: &'a (dyn Fn(v1::StepProgress) + Send + Sync),
    /// Set if this `Job` is the copy that runs one background step. Cancelling the token cancels
    /// that step.
    background_cancel: Option<CancellationToken>,
}

impl Job<'_> {
    async fn begin(&mut self, host: &mut Host<'_>) -> Result<(), PrepareError> {
        let event = self.state.spec.contexts.pointer("/github/event");
        let event = event.map_or_else(|| "{}".to_owned(), serde_json::Value::to_string);
        self.state.workspace.put_shared(EVENT_FILE, event.as_bytes(), false).map_err(|error| {
            PrepareError::transient(format!("cannot write the event payload file: {error}"))
        })?;
        self.state.begin().await.map_err(|error| PrepareError::config(error.to_string()))?;
        Box::pin(self.enable_oidc(host)).await.map_err(PrepareError::config)?;
        Box::pin(self.fetch_actions(host)).await
    }

    /// Runs or skips one of the job's top-level steps, and records the result.
    async fn run_top_level_step(&mut self, index: u32, step: &StepSpec, host: &mut Host<'_>) {
        let started_ms = self.now_ms();
        let place = StepPosition { index, path: vec![index as usize] };
        let turn = self.run_step(&place, step, host).await;
        self.count_step(step, &turn.end);
        self.record_step(index, &step.id, turn, started_ms);
    }

    /// Reports a step or a pre or post step as done, and stores its result.
    fn record_step(&mut self, index: u32, id: &str, turn: CompletedStep, started_ms: u64) {
        let status = v1::step_progress::Status::Done;
        self.report_progress(
            index,
            &turn.name,
            status,
            Some((turn.conclusion, &turn.end)),
            started_ms,
        );
        self.store_step_result(index, id, turn, (started_ms, self.now_ms()));
    }

    /// Adds a finished step to the job's result.
    fn store_step_result(
        &mut self,
        index: u32,
        id: &str,
        turn: CompletedStep,
        times_ms: (u64, u64),
    ) {
        let CompletedStep { name, end, conclusion, fails_scope: breaks, .. } = turn;
        let (started_ms, finished_ms) = times_ms;
        if breaks {
            self.failed_class = end.class;
            self.end.message = step_failure_message(&name, &end.message);
            self.has_failed |= self.is_own_failure(&end);
        }
        self.end.lost |= end.lost;
        self.add_summary_and_annotations(index, &end.summary, end.command_results.annotations);
        let step = self.state.spec.steps.get(index as usize);
        // Keep the results in step order, even if a background step finishes late.
        let all = &mut self.end.result.steps;
        let is_later = |step: &StepResult| (index..STAGES_FROM).contains(&step.index);
        let at = all.iter().position(is_later).unwrap_or(all.len());
        let result = StepResult {
            id: id.to_owned(),
            name,
            outcome: end.outcome.as_str().to_owned(),
            conclusion: conclusion.as_str().to_owned(),
            index,
            exit_code: end.exit.and_then(|exit| exit.code),
            signal: end.exit.and_then(|exit| exit.signal),
            failed_at: end.failed_at,
            cacheable: step.is_some_and(|step| step.cache.is_some()),
            cached: end.cached,
            message: end.message,
            failure_class: end.class.map(|class| class.as_str().to_owned()),
            undeclared: end.undeclared,
            started_ms,
            finished_ms,
            action: end.action,
            hit: end.hit,
            moves: step.and_then(builtin::transfer_kind),
        };
        all.insert(at, result);
    }

    /// Whether a step that has just ended failed through its own fault. See
    /// [`StepEnd::is_own_failure`].
    fn is_own_failure(&self, end: &StepEnd) -> bool {
        let is_disturbed =
            self.signals.stop.is_cancelled() || self.signals.shutdown_notice.is_cancelled();
        let is_own = end.class.is_some_and(|class| !class.is_infrastructure());
        end.is_own_failure || end.outcome == Conclusion::Failure && is_own && !is_disturbed
    }

    /// Adds a step's summary and annotations to the job's result, within the per-job limits.
    fn add_summary_and_annotations(
        &mut self,
        index: u32,
        summary: &str,
        annotations: Vec<Annotation>,
    ) {
        let JobResult { summary: all, annotations: known, .. } = &mut self.end.result;
        if summary.is_empty()
            || json_escaped_len(all) + json_escaped_len("\n") + json_escaped_len(summary)
                <= JOB_SUMMARY_BYTES_MAX
        {
            reports::step_summary::add(all, summary);
        } else {
            let line = format!(
                "##[warning]step summary dropped: the job's summaries exceed the total limit of \
                 {JOB_SUMMARY_BYTES_MAX} bytes"
            );
            self.logs.append(index, format!("{line}\n").as_bytes());
        }
        for mut it in annotations {
            self.state.relativize_annotation(&mut it);
            add_annotation(known, it, JOB_ANNOTATIONS_MAX, |it| &it.level);
        }
    }

    fn count_step(&mut self, step: &StepSpec, end: &StepEnd) {
        let counts = &mut self.end.counts;
        if end.outcome == Conclusion::Skipped {
            counts.skipped += 1;
        } else if end.cached {
            counts.cached += 1;
        } else {
            counts.executed += 1;
            counts.cacheable_executed += u32::from(step.cache.is_some());
        }
    }

    /// Current time in milliseconds since the Unix epoch, advanced by the monotonic clock.
    fn now_ms(&self) -> u64 {
        let (began, began_ms) = self.started_at;
        began_ms + began.elapsed().as_millis() as u64
    }

    /// Whether no more steps may run, including cleanup steps.
    fn is_over(&self) -> bool {
        self.signals.stop.is_cancelled()
            || self.end.lost
            || self.clock.window_is_over()
            || self.retried_eviction().is_some()
    }

    fn output(&self, index: u32) -> StepOutput {
        let JobState { workspace, source_dir: source_at, .. } = &self.state;
        let problems =
            ProblemScanner::new(self.matchers.clone(), (*workspace).clone(), source_at.clone());
        StepOutput::new(self.logs.clone(), index, self.state.secrets.clone(), self.debug)
            .with_problem_scanner(problems)
    }

    fn report_progress(
        &self,
        index: u32,
        name: &str,
        status: v1::step_progress::Status,
        ended: Option<(Conclusion, &StepEnd)>,
        started_ms: u64,
    ) {
        let conclusion = ended.map_or(v1::Conclusion::Unspecified, |(end, _)| end.into());
        (self.progress)(v1::StepProgress {
            index,
            name: name.to_owned(),
            status: status.into(),
            conclusion: conclusion.into(),
            cached: ended.is_some_and(|(_, end)| end.cached),
            started_ms,
            finished_ms: if ended.is_some() { self.now_ms() } else { 0 },
            forgiven: ended.is_some_and(|(conclusion, end)| {
                (end.outcome, conclusion) == (Conclusion::Failure, Conclusion::Success)
            }),
        });
    }

    /// Evaluates the job's outputs and determines its conclusion.
    async fn finish(mut self) -> JobEnd {
        if let Some(message) = self.retried_eviction().cloned() {
            self.log_line("The remaining steps did not run, because the job will be retried.");
            self.state.scope.status = Status::Failure;
            (self.failed_class, self.end.message) = (Some(FailureClass::Oom), message);
        }
        // If the agent stopped a job that had already failed, keep the failure, because a retry
        // might pass and hide it. Two kinds of job are retried anyway: a job with a deployment
        // environment, whose retry completes the rollback, and a job with `continue-on-error`,
        // whose outputs the run still needs.
        if self.state.spec.environment.is_none() && !self.state.spec.may_fail {
            let stands = self.has_failed || self.clock.timed_out;
            if stands
                && !std::mem::replace(&mut self.end.is_settled, true)
                && self.signals.stop.is_cancelled()
            {
                self.state.scope.status = Status::Failure;
                self.annotate(
                    "warning",
                    "the agent stopped the job after it had already failed: running steps were \
                     interrupted, and the remaining cleanup steps did not run",
                );
            }
        }
        self.check_cancellation();
        self.collect_outputs().await;
        let (conclusion, class) = conclusion_of(self.state.scope.status);
        (self.end.conclusion, self.end.class) = (conclusion, class);
        if conclusion == Conclusion::Failure {
            self.end.class = self.failed_class.or(class);
            self.end.variables = self.variables();
        }
        if conclusion == Conclusion::Cancelled {
            self.end.message = "cancelled".to_owned();
        }
        if self.clock.timed_out {
            // As on GitHub, a timeout counts as a cancellation, so it does not trigger `failure()`
            // conditions.
            self.end.conclusion = Conclusion::Cancelled;
            self.end.class = Some(FailureClass::Timeout);
            self.end.message = job_timed_out(self.state.spec.timeout_ms);
        }
        self.collect_environment_url().await;
        self.mask_result();
        self.end
    }

    /// Collects the values for [`JobEnd::variables`].
    fn variables(&self) -> BTreeMap<String, String> {
        let JobState { env, path, secrets, .. } = &self.state;
        let mut all = env.clone();
        let path: Vec<&str> = path.iter().chain(env.get("PATH")).map(String::as_str).collect();
        all.insert("PATH".to_owned(), path.join(":"));
        all.retain(|_, value| !value.is_empty() && !secrets.occur_in(value));
        all
    }

    /// Masks all text in the job's result. Text that was already masked is masked again, because a
    /// later step may have registered a new secret.
    fn mask_result(&mut self) {
        let secrets = &self.state.secrets;
        let JobResult { steps, annotations, summary, .. } = &mut self.end.result;
        let of_steps = steps.iter_mut().flat_map(|step| {
            [&mut step.name, &mut step.message].into_iter().chain(&mut step.undeclared)
        });
        for text in of_steps.chain([summary, &mut self.end.message]) {
            *text = secrets.mask(text);
        }
        annotations.iter_mut().for_each(|annotation| mask_annotation(annotation, secrets));
    }

    fn log(&self, level: &str, message: &str) {
        self.log_line(&format!("##[{level}]{message}"));
    }

    /// Writes a line to the job-level log.
    fn log_line(&self, line: &str) {
        let line = self.state.secrets.mask(line);
        self.logs.append(JOB_LOG_STREAM, format!("{line}\n").as_bytes());
    }
}

/// Whether `ACTIONS_STEP_DEBUG` is `true`, which shows `::debug::` messages and sets
/// `runner.debug`. A secret takes precedence over a variable.
fn is_debug_enabled(spec: &JobSpec, secrets: &BTreeMap<String, String>) -> bool {
    let vars = spec.contexts["vars"].as_object().into_iter().flatten();
    let vars = vars.filter_map(|(name, value)| Some((name, value.as_str()?)));
    let mut all = secrets.iter().map(|(name, value)| (name, value.as_str())).chain(vars);
    let found = all.find(|(name, _)| name.eq_ignore_ascii_case("ACTIONS_STEP_DEBUG"));
    found.is_some_and(|(_, value)| value.trim().eq_ignore_ascii_case("true"))
}

/// Maximum total size in bytes of a job's outputs. They are sent in one message.
const JOB_OUTPUTS_BYTES_MAX: usize = 20 << 20;

/// Maximum length of `environment.url`, in bytes.
const URL_BYTES_MAX: usize = 4 << 10;

impl Job<'_> {
    /// Evaluates the job's outputs. As on GitHub, an evaluation error fails the job and discards
    /// all outputs, and an output that may contain a secret is skipped.
    async fn collect_outputs(&mut self) {
        let values = match self.state.evaluate(values).await {
            Ok(values) => values,
            Err(error) => {
                let message = format!("cannot evaluate the job's outputs: {error}");
                self.annotate("error", &message);
                if self.state.scope.status == Status::Success {
                    self.state.scope.status = Status::Failure;
                    self.failed_class = Some(FailureClass::Config);
                    self.end.message = message;
                }
                return;
            }
        };
        let mut bytes = 0;
        // As on GitHub, an empty output is omitted.
        for (name, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            bytes += json_escaped_len(&value);
            let why = if self.state.secrets.occur_in(&value) {
                "it may contain a secret".to_owned()
            } else if value.len() > OUTPUT_BYTES_MAX {
                format!("it is too large ({} bytes)", value.len())
            } else if bytes > JOB_OUTPUTS_BYTES_MAX {
                format!("the job's outputs exceed the total limit of {JOB_OUTPUTS_BYTES_MAX} bytes")
            } else {
                self.end.result.outputs.insert(name, value);
                continue;
            };
            self.annotate("warning", &format!("skipped output `{name}`: {why}"));
        }
    }

    /// Evaluates `environment.url`. Unlike on GitHub, an evaluation error does not fail the job.
    /// The deployment has already happened, and a failed job would leave the farm without a record
    /// of it.
    async fn collect_environment_url(&mut self) {
        if self.end.conclusion != Conclusion::Success
            || environment_url_expression(&self.state).is_none()
        {
            return;
        }
        let why = match self.state.evaluate(url).await {
            Err(error) => error.to_string(),
            Ok(url) if self.state.secrets.occur_in(&url) => "it may contain a secret".to_owned(),
            Ok(url) if url.len() > URL_BYTES_MAX => {
                format!("it is too large ({} bytes)", url.len())
            }
            Ok(url) => return url.trim().clone_into(&mut self.end.result.environment_url),
        };
        self.annotate("warning", &format!("skipped `environment.url`: {why}"));
    }

    /// Adds a job-level annotation and writes it to the job's log.
    fn annotate(&mut self, level: &str, message: &str) {
        self.log(level, message);
        let (level, message) = (level.to_owned(), message.to_owned());
        self.end.result.annotations.push(Annotation { level, message, ..Annotation::default() });
    }
}

fn values(state: &JobState<'_>) -> Result<BTreeMap<String, String>, String> {
    let contexts = LazyCell::new(|| state.contexts(&state.env, ""));
    let value = |text| state.text(text, &contexts).map_err(|error| error.to_string());
    state.spec.outputs.iter().map(|(name, text)| Ok((name.clone(), value(text)?))).collect()
}

fn environment_url_expression<'a>(state: &'a JobState<'_>) -> Option<&'a Text> {
    state.spec.environment.as_ref()?.url.as_ref()
}

fn url(state: &JobState<'_>) -> Result<String, String> {
    let contexts = LazyCell::new(|| state.contexts(&state.env, ""));
    let value =
        environment_url_expression(state).map(|text| state.text(text, &contexts)).transpose();
    value.map(Option::unwrap_or_default).map_err(|error| error.to_string())
}
