//! Background steps, which run concurrently with the steps that follow them.
//!
//! As on GitHub, a background step's effects and failure apply when the job waits for the step, in
//! the order of the waits. Until then, the effects stay in a separate copy of the job's state. A
//! step never starts if it is skipped or if its `env` or `if` cannot be evaluated. Its outcome then
//! applies at once.
//!
//! Concurrent steps are never cached, because one step may write the files that another reads. The
//! agent cannot tell which of the concurrent steps wrote a file, so it attributes the file to all
//! of them. A later cached step gets a hit only if each file is attributed to the same steps as in
//! the run that stored the result.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use steading_model::Conclusion;
use steading_model::limits::BACKGROUND_STEPS_MAX;
use steading_proto::v1;
use steading_workflow::job::{Annotation, StepKind, StepSpec};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::pre_post_steps::Stages;
use super::step_control::{CompletedStep, StepPosition, display_name};
use crate::runner::command_files::Effects;
use crate::runner::outcome::StepEnd;
use crate::runner::state::JobState;
use crate::runner::{ContainerSetup, Host, Job, JobEnd, MachineExecutor};
use crate::step_cache::History;

/// Runs the job's top-level steps. All background steps have ended when this returns.
pub(crate) async fn run_steps<'a>(job: &mut Job<'a>, host: &mut Host<'a>) {
    let mut background = Background::default();
    for (index, step) in (0..).zip(&job.state.spec.steps) {
        if job.is_over() {
            break;
        }
        host.has_concurrent_steps = !background.pending.is_empty();
        if step.background {
            background.start(job, (index, step), host).await;
        } else if step.is_concurrent() {
            background.run_wait_or_cancel(job, index, step).await;
        } else {
            background.poll_alongside(job.run_top_level_step(index, step, host)).await;
        }
    }
    background.finish(job).await;
    host.has_concurrent_steps = false;
}

/// The background steps of one job.
struct Background<'a> {
    running: FuturesUnordered<Pin<Box<dyn Future<Output = FinishedStep> + Send + 'a>>>,
    /// Cancellation tokens of the steps that the job has not yet waited for, by step index.
    pending: BTreeMap<u32, CancellationToken>,
    /// Results of the steps in `pending` that have finished.
    ended: BTreeMap<u32, FinishedStep>,
    permits: Arc<Semaphore>,
    /// True if a step had already failed when it was cancelled. The job is marked as failed after
    /// its last step.
    has_deferred_failure: bool,
}

/// The result of a background step, with the state changes to apply when the job waits for it.
struct FinishedStep {
    index: u32,
    turn: CompletedStep,
    times_ms: (u64, u64),
    effects: Vec<Effects>,
    annotations: Vec<Annotation>,
    stages: Stages,
    history: History,
    downloaded: Vec<steading_model::Digest>,
    nested_step_count: u32,
}

impl Default for Background<'_> {
    fn default() -> Self {
        let turns = Arc::new(Semaphore::new(BACKGROUND_STEPS_MAX));
        Self {
            running: FuturesUnordered::new(),
            pending: BTreeMap::new(),
            ended: BTreeMap::new(),
            permits: turns,
            has_deferred_failure: false,
        }
    }
}

impl<'a> Background<'a> {
    /// Awaits `work` while continuing to poll the background steps.
    async fn poll_alongside<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(ended) = self.running.next() => drop(self.ended.insert(ended.index, ended)),
            }
        }
    }

    /// Starts a background step with a snapshot of the job's current state.
    async fn start(
        &mut self,
        job: &mut Job<'a>,
        (index, step): (u32, &'a StepSpec),
        host: &mut Host<'a>,
    ) {
        let place = StepPosition { index, path: vec![index as usize] };
        // If the step is skipped or cannot start, record that now so that the next step sees the
        // outcome.
        let (started_ms, decided) =
            (job.now_ms(), self.poll_alongside(job.decide(step, false)).await);
        if !decided.runs() {
            let turn = Box::pin(job.apply_decision(&place, step, decided, host)).await;
            job.count_step(step, &turn.end);
            return job.record_step(index, &step.id, turn, started_ms);
        }
        // Evaluate the step again in its own copy of the job's state, where the paths of its
        // command files differ.
        drop(decided);
        if matches!(step.kind, StepKind::Uses { .. })
            && let Err(why) = self.poll_alongside(job.runtime_api_variables(host)).await
        {
            // Ignore the error here. An action that needs the service retries and reports the
            // failure.
            tracing::debug!(
                why,
                "cannot start the cache and artifact service for a background step"
            );
        }
        let beside = async {
            let supervisor = host.machine.supervisor.concurrent_handle().await?;
            Ok::<_, crate::process::SupervisorError>((
                supervisor,
                host.containers.concurrent_handle().await?,
            ))
        };
        let (mut supervisor, mut containers) = match self.poll_alongside(beside).await {
            Ok(beside) => beside,
            Err(error) => {
                let turn = CompletedStep::of(step.id.clone(), StepEnd::lost(error), true);
                return job.record_step(index, &step.id, turn, job.now_ms());
            }
        };
        let Host { blobs, library, runtime_api: results, lease, guard, .. } = *host;
        let MachineExecutor { user, has_bash, .. } = host.machine;
        let (agents, cache) = (host.agents.clone(), host.cache.clone());
        let (environment, runner) = (host.machine.environment.clone(), host.runner.clone());
        let network = host.machine.network.clone();
        let ends = CancellationToken::new();
        let workspace = job.state.workspace.for_concurrent_step(index);
        let (turns, signals) = (Arc::clone(&self.permits), job.signals.clone());
        let (state, clock, stages) =
            (job.state.fork(), job.clock.clone(), job.stages.split_off(index));
        self.pending.insert(index, ends.clone());
        let Job { started_at: since, nested_step_count: counted, debug, logs, progress, .. } = *job;
        let (actions, with_pre) = (job.actions.clone(), job.actions_with_pre.clone());
        let (admission, matchers) = (job.api_access.clone(), job.matchers.clone());
        let run = async move {
            let mut host = Host {
                machine: MachineExecutor {
                    supervisor: &mut supervisor,
                    environment,
                    user,
                    has_bash,
                    network,
                },
                containers: &mut containers,
                blobs,
                agents,
                lease,
                runner,
                library,
                runtime_api: results,
                cache,
                has_concurrent_steps: true,
                container_setup: ContainerSetup::default(),
                guard,
            };
            let mut job = Job {
                started_at: since,
                state: JobState { workspace: &workspace, ..state },
                clock,
                end: JobEnd::empty(),
                failed_class: None,
                has_failed: false,
                actions,
                actions_with_pre: with_pre,
                nested_step_count: counted,
                stages,
                api_access: admission,
                matchers,
                debug,
                logs,
                signals: &signals,
                progress,
                background_cancel: Some(ends.clone()),
            };
            let _turn = tokio::select! {
                turn = turns.acquire() => turn.ok(),
                () = ends.cancelled() => None,
                () = signals.cancel.cancelled() => None,
                () = signals.stop.cancelled() => None,
            };
            let started_ms = job.now_ms();
            let turn = match ends.is_cancelled() {
                true => job.cancelled_before_start(step),
                false => {
                    let decided = job.decide(step, true).await;
                    Box::pin(job.apply_decision(&place, step, decided, &mut host)).await
                }
            };
            let done = v1::step_progress::Status::Done;
            let conclusion = reported_conclusion(turn.conclusion, ends.is_cancelled());
            job.report_progress(index, &turn.name, done, Some((conclusion, &turn.end)), started_ms);
            let times_ms = (started_ms, job.now_ms());
            let Job { state, stages, nested_step_count: turns, end, .. } = job;
            let annotations = end.result.annotations;
            let told = state.deferred_effects.unwrap_or_default();
            FinishedStep {
                index,
                turn,
                times_ms,
                effects: told,
                annotations,
                stages,
                history: state.history,
                downloaded: state.downloaded,
                nested_step_count: turns,
            }
        };
        self.running.push(Box::pin(run));
    }

    /// Runs a `wait` or `cancel` step.
    async fn run_wait_or_cancel(&mut self, job: &mut Job<'a>, index: u32, step: &StepSpec) {
        let started_ms = job.now_ms();
        let name = step.name.as_ref().map_or(&step.id, |name| &name.value).clone();
        job.report_progress(index, &name, v1::step_progress::Status::Running, None, started_ms);
        let steps = &job.state.spec.steps;
        let is_one = |at: &u32, id: &String| steps[*at as usize].id.eq_ignore_ascii_case(id);
        let position = |id: &String| self.pending.keys().copied().find(|at| is_one(at, id));
        let (wanted, verb): (Vec<u32>, _) = match &step.kind {
            StepKind::Wait { steps: Some(ids) } => {
                (ids.iter().filter_map(position).collect(), "Waiting for background steps:")
            }
            StepKind::Cancel { step } => {
                (position(step).into_iter().collect(), "Cancelling background step:")
            }
            _ => (self.pending.keys().copied().collect(), "Waiting for background steps:"),
        };
        let place = StepPosition { index, path: vec![index as usize] };
        let name_of = |at: &u32| display_name(&job.state, &steps[*at as usize], None);
        let names: Vec<String> = wanted.iter().map(name_of).collect();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        job.log_to_step(&place, &format!("{verb} {names}"));
        if matches!(step.kind, StepKind::Cancel { .. }) {
            wanted.iter().filter_map(|at| self.pending.get(at)).for_each(CancellationToken::cancel);
        }
        let ended = matches!(step.kind, StepKind::Cancel { .. });
        let failed = self.wait_and_apply(job, &wanted, ended).await;
        let outcome = match &step.kind {
            StepKind::Wait { .. } if !failed.is_empty() => Conclusion::Failure,
            _ => Conclusion::Success,
        };
        let message = if failed.is_empty() {
            String::new()
        } else {
            format!("background steps failed: {}", failed.join(", "))
        };
        let end = StepEnd::new(outcome, message);
        job.count_step(step, &end);
        job.state.record_step_result(&step.id, &end.outputs, outcome, outcome);
        job.record_step(index, &step.id, CompletedStep::of(name, end, false), started_ms);
    }

    /// Waits for all remaining background steps, so that none runs during the post steps.
    async fn finish(&mut self, job: &mut Job<'a>) {
        let all: Vec<u32> = self.pending.keys().copied().collect();
        if job.end.lost {
            // The job is lost, so no later `cancel` step will stop the background steps. Cancel
            // them here.
            self.pending.values().for_each(CancellationToken::cancel);
        }
        if self.ended.len() < all.len() {
            job.log_line("Waiting for the remaining background steps to finish");
        }
        self.wait_and_apply(job, &all, false).await;
        if self.has_deferred_failure {
            job.state.update_status(Conclusion::Failure);
        }
    }

    /// Waits for the steps in `wanted` and applies their results to the job. Returns the names of
    /// the steps that failed.
    ///
    /// `ended` is true for a `cancel` step. A failure then does not cause later steps to be
    /// skipped.
    async fn wait_and_apply(
        &mut self,
        job: &mut Job<'a>,
        wanted: &[u32],
        ended: bool,
    ) -> Vec<String> {
        while wanted.iter().any(|at| !self.ended.contains_key(at)) {
            let Some(ended) = self.running.next().await else { break };
            self.ended.insert(ended.index, ended);
        }
        let mut failed = Vec::new();
        for at in wanted {
            self.pending.remove(at);
            let Some(it) = self.ended.remove(at) else { continue };
            let FinishedStep {
                index,
                turn,
                times_ms,
                effects: told,
                annotations,
                stages,
                history,
                nested_step_count: turns,
                ..
            } = it;
            job.state.downloaded.extend(it.downloaded);
            let step = &job.state.spec.steps[index as usize];
            job.add_summary_and_annotations(index, "", annotations);
            told.iter().for_each(|effects| job.state.apply(effects));
            job.stages.merge(stages);
            job.state.history.join(history);
            job.nested_step_count = job.nested_step_count.max(turns);
            let before = job.state.scope.status;
            job.state.record_step_result(
                &step.id,
                &turn.end.outputs,
                turn.end.outcome,
                turn.conclusion,
            );
            let breaks = before != job.state.scope.status;
            if breaks && ended {
                (job.state.scope.status, self.has_deferred_failure) = (before, true);
            }
            if turn.conclusion == Conclusion::Failure {
                failed.push(turn.name.clone());
            }
            job.count_step(step, &turn.end);
            let conclusion = reported_conclusion(turn.conclusion, ended);
            job.store_step_result(
                index,
                &step.id,
                CompletedStep { fails_scope: breaks, conclusion, ..turn },
                times_ms,
            );
        }
        failed
    }
}

/// Reports a cancelled step as successful if the workflow itself cancelled the step.
fn reported_conclusion(conclusion: Conclusion, was_wanted: bool) -> Conclusion {
    if was_wanted && conclusion == Conclusion::Cancelled { Conclusion::Success } else { conclusion }
}

impl JobState<'_> {
    /// Copies the state for a background step. The copy records the step's effects so that they can
    /// be applied to the job later.
    pub(crate) fn fork(&self) -> Self {
        Self {
            spec: self.spec,
            workspace: self.workspace,
            secrets: self.secrets.clone(),
            scope: self.scope.clone(),
            env: self.env.clone(),
            oidc_variables: self.oidc_variables.clone(),
            path: self.path.clone(),
            history: self.history.fork(),
            source_dir: self.source_dir.clone(),
            downloaded: Vec::new(),
            contexts: self.contexts.clone(),
            github: self.github.clone(),
            job_context: self.job_context.clone(),
            hashes: Mutex::default(),
            threads: TaskTracker::new(),
            stop: self.stop.clone(),
            deferred_effects: Some(Vec::new()),
        }
    }
}

impl Job<'_> {
    /// The result of a background step that was cancelled before it started.
    fn cancelled_before_start(&self, step: &StepSpec) -> CompletedStep {
        let end = StepEnd::new(Conclusion::Cancelled, "cancelled");
        CompletedStep::of(display_name(&self.state, step, None), end, false)
    }
}
