//! Follows a run until it finishes, and displays its jobs, steps and logs.
//!
//! Background tasks stream events and logs into one channel. A single loop reads that channel and
//! updates the screen.

mod log_tail;
mod output_order;
mod result;
mod run_state;
pub mod streams;
mod wait_notices;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use steading_cas::Blobs;
use steading_model::limits::STAGES_FROM;
use steading_model::{Digest, RunId, Space, limits};
use steading_proto::v1;
use steading_workflow::job::{JobResult, StepResult, step_failure_message};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::client::coordinators::{Coordinators, retry_blob_operation};
use crate::client::errors_and_retries::{
    FIRST_RESPONSE_TIMEOUT, OUTAGE_TIMEOUT, precondition_failure,
};
use crate::client::services::Pipelines;
use crate::progress::run_summary::{RunDetails, Summary, cancelled_steps, failed_steps};
use crate::progress::screen::render::{
    LISTED_STEPS_MAX, agent_line, annotation_line, as_progress, cache_miss_lines, cached_line,
    failed_line, failed_step, is_in_log_tail, job_line, step_line,
};
use crate::progress::screen::{LineBuffer, Screen};
use crate::signals::Signals;
use crate::ui::exit::Failure;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::clean;
use log_tail::last_lines;
use output_order::{OutputItem, OutputOrder};
use streams::{INPUTS_MAX, Input, LogSelector};
use wait_notices::WaitNotices;

pub use result::{FollowOptions, FollowResult};
pub use run_state::{Change, RunState};

/// Refresh interval of the progress lines.
const TICK: Duration = Duration::from_millis(100);

/// Git's exit code for fatal errors.
const GIT_FATAL_EXIT_CODE: i32 = 128;

/// How long to retry fetching a job's result while the farm is unreachable.
const RESULT_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for a request whose response is used only for a hint.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a cancelled run to finish. This covers the grace periods from SIGINT to
/// SIGKILL, and the five minutes that GitHub allows for `always()` steps.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(
    limits::INTERRUPT_GRACE_MS + limits::TERM_GRACE_MS + 5 * 60 * 1000 + 15_000,
);

/// Follows the run until the run finishes or a signal stops this process.
///
/// # Errors
///
/// [`Failure`] if the coordinator rejects the request or stays unreachable for too long.
pub(crate) async fn follow(
    coordinators: Coordinators,
    blobs: Blobs,
    run: RunId,
    options: FollowOptions,
    screen: &mut Screen,
    signals: &mut Signals,
) -> Result<FollowResult, Failure> {
    let (to, mut inputs) = mpsc::channel(INPUTS_MAX);
    let mut feeds = JoinSet::new();
    feeds.spawn(streams::events(coordinators.clone(), run.counter(), to.clone()));
    let interrupt = CancellationToken::new();
    if options.cancel_on_signal {
        let (coordinators, interrupt) = (coordinators.clone(), interrupt.clone());
        feeds.spawn(async move {
            // Handle Ctrl-C in this task too, because the main loop blocks while it writes to a
            // pager that is not reading.
            interrupt.run_until_cancelled(tokio::signal::ctrl_c()).await;
            if let Err(error) = cancel(&coordinators, run, "interrupted", false).await {
                tracing::warn!(%run, error = %error, "cannot cancel the run");
            }
        });
    }
    let mut follower = Follower {
        coordinators,
        blobs,
        run,
        options,
        screen,
        view: RunState::new(run.counter()),
        lines: LineBuffer::default(),
        streamed_attempts: BTreeMap::new(),
        awaiting_log_end: BTreeSet::new(),
        ordering: OutputOrder::default(),
        printed_skip_reasons: BTreeSet::new(),
        feeds,
        to,
        interrupt,
        cancelled_at: None,
        waits: WaitNotices::default(),
        is_unreachable: false,
        details: RunDetails::default(),
        began: Instant::now(),
    };
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut abandoned = false;
    while !follower.is_finished() {
        tokio::select! {
            biased;
            () = signals.next() => {
                // If the run is already being cancelled, a signal stops following the run.
                let is_asked = follower.cancelled_at.is_some() || follower.view.run().cancelling;
                if !follower.options.cancel_on_signal || is_asked {
                    follower.cancelled_at.get_or_insert_with(Instant::now);
                    abandoned = true;
                    break;
                }
                follower.cancel();
            }
            Some(input) = inputs.recv() => follower.handle_input(input).await?,
            _ = ticks.tick() => {
                follower.tick();
                // Give up sooner if the farm has not confirmed the cancellation. A caller that sent
                // SIGTERM does not send a second signal.
                let most = if follower.view.run().cancelling { CANCEL_TIMEOUT } else { FIRST_RESPONSE_TIMEOUT };
                if follower.cancelled_at.is_some_and(|at| at.elapsed() > most) {
                    abandoned = true;
                    break;
                }
            }
        }
    }
    abandoned |= follower.is_unreachable;
    follower.screen.clear();
    let rest = follower.ordering.take_ready(|_, _| true);
    follower.print_items(rest);
    if follower.details.has_summary {
        let command = format!("view the job summaries: stead summary{}", follower.options.run_args);
        follower.screen.line(command);
    }
    let interrupted = follower.cancelled_at.is_some();
    let mut left = follower.details;
    if !abandoned {
        let bound = if follower.options.json { OUTAGE_TIMEOUT } else { HINT_TIMEOUT };
        match tokio::time::timeout(bound, list_artifacts(&follower.coordinators, run)).await {
            Ok(Ok(all)) => {
                left.artifacts = Some(all.artifacts.into_iter().map(|it| it.name).collect())
            }
            // Only warn, because the run's result is more important than its list of artifacts.
            Ok(Err(error)) if follower.options.json => eprintln_wrapped!("warning: {error}"),
            Ok(Err(_)) | Err(_) => (),
        }
    }
    Ok(FollowResult {
        view: follower.view,
        interrupted,
        abandoned,
        options: follower.options,
        details: left,
    })
}

/// Lists the run's artifacts and the names of its evicted artifacts.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or rejects the request.
pub(crate) async fn list_artifacts(
    coordinators: &Coordinators,
    run: RunId,
) -> Result<v1::ListArtifactsResponse, Failure> {
    let request = v1::ListArtifactsRequest { run_id: run.counter() };
    coordinators.request("list the artifacts", &request, Pipelines::list_artifacts).await
}

/// Requests cancellation of the run, and retries until the farm has recorded the request.
///
/// # Errors
///
/// [`Failure`] if the coordinator rejects the request or stays unreachable for too long.
pub(crate) async fn cancel(
    at: &Coordinators,
    run: RunId,
    why: &str,
    force: bool,
) -> Result<(), Failure> {
    let (run_id, request_id) = (run.counter(), steading_base::uuid());
    let request = v1::CancelRunRequest { run_id, request_id, reason: why.to_owned(), force };
    let cancelled = at.call(OUTAGE_TIMEOUT, &request, Pipelines::cancel_run);
    cancelled.await.map_err(|status| precondition_failure("cancel the run", status))?;
    Ok(())
}

struct Follower<'a> {
    coordinators: Coordinators,
    blobs: Blobs,
    run: RunId,
    options: FollowOptions,
    screen: &'a mut Screen,
    view: RunState,
    lines: LineBuffer,
    /// Maps a job ID to the attempt whose log is being streamed.
    streamed_attempts: BTreeMap<u64, u32>,
    /// Finished jobs whose logs are still being streamed.
    awaiting_log_end: BTreeSet<u64>,
    ordering: OutputOrder,
    /// The skip reasons that have been printed, as (job key, message). A matrix prints each reason
    /// only for its first job.
    printed_skip_reasons: BTreeSet<(String, String)>,
    feeds: JoinSet<()>,
    to: mpsc::Sender<Input>,
    interrupt: CancellationToken,
    cancelled_at: Option<Instant>,
    waits: WaitNotices,
    /// True if the farm has been unreachable for too long to continue.
    is_unreachable: bool,
    details: RunDetails,
    began: Instant,
}

impl Follower<'_> {
    fn is_finished(&self) -> bool {
        self.is_unreachable || self.view.is_finished() && self.awaiting_log_end.is_empty()
    }

    fn cancel(&mut self) {
        self.cancelled_at = Some(Instant::now());
        self.interrupt.cancel();
        self.screen.prose(&format!(
            "cancelling {} (steps with `if: always()` still run); press Ctrl-C again to exit now",
            self.run
        ));
    }

    fn tick(&mut self) {
        self.print_ready();
        self.screen.print(self.lines.flush_overdue(Instant::now(), |job| self.view.name(job)));
        if self.screen.is_live() {
            let (waiting, running) = self.view.waiting_and_running();
            self.screen.tick(waiting, running, self.cancelled_at.is_some());
        }
    }

    fn print_ready(&mut self) {
        let due = self
            .ordering
            .take_ready(|job, step| self.screen.is_live() || self.view.has_begun(job, step));
        self.print_items(due);
    }

    fn print_items(&mut self, due: Vec<OutputItem>) {
        for it in due {
            match it {
                OutputItem::End(line) => self.screen.line(line),
                OutputItem::Log(job, chunk) => {
                    let text =
                        self.lines.push(&self.view.name(job), job, chunk.stream, &chunk.data);
                    self.screen.print(text);
                }
            }
        }
    }

    async fn handle_input(&mut self, input: Input) -> Result<(), Failure> {
        match input {
            Input::Event(event) => {
                let was_cancelling = self.view.run().cancelling;
                for change in self.view.apply(event) {
                    self.show(change).await;
                }
                let is_news =
                    !was_cancelling && self.cancelled_at.is_none() && !self.view.is_finished();
                if self.view.run().cancelling && is_news {
                    self.screen.line(format!("{} is being cancelled", self.run));
                }
            }
            Input::Log { job, chunk } => self.ordering.push_log(job, chunk),
            Input::LogEnd { job, attempt } => {
                if self.streamed_attempts.get(&job) == Some(&attempt) {
                    self.streamed_attempts.remove(&job);
                    if self.awaiting_log_end.remove(&job) {
                        self.finish(job).await;
                    }
                }
            }
            Input::RunLost(failure) => return Err(failure),
            Input::Refused(failure) => {
                if self.options.json {
                    let wall_ms = self.began.elapsed().as_millis() as u64;
                    let summary = Summary::new(self.view.run(), self.view.jobs(), wall_ms);
                    crate::ui::output::line(
                        summary.with_details(self.details.clone(), &self.options.run_args).json(),
                    )?;
                }
                return Err(failure);
            }
            Input::Unreachable(failure) => {
                self.screen.clear();
                crate::ui::exit::print_error(&failure);
                self.is_unreachable = true;
            }
        }
        self.print_ready();
        Ok(())
    }

    async fn show(&mut self, change: Change) {
        match change {
            Change::Started { job } => self.job_started(job),
            Change::Step { job, step } => {
                let line = step_line(&self.view.name(job), &step);
                match self.streamed_attempts.contains_key(&job) {
                    _ if self.screen.is_live() || self.view.finished_before_retry(job) => (),
                    true => self.ordering.push_step_result(job, step.index, line),
                    false => self.screen.line(line),
                }
            }
            Change::StepWaits { .. } if self.screen.is_live() => (),
            Change::StepWaits { job, step } => {
                self.print_ready();
                self.screen.line(step_line(&self.view.name(job), &step));
            }
            Change::Progressed { job } => {
                if let Some(job) = self.view.job(job) {
                    self.screen.update_job(job);
                }
            }
            Change::Retrying { job } => {
                // Flush the old attempt's output now, so that it is not mistaken for output of the
                // next attempt.
                let due = self
                    .ordering
                    .take_job_logs(job)
                    .into_iter()
                    .chain(self.ordering.take_job_results(job))
                    .collect();
                self.print_items(due);
                self.screen.remove_job(job);
                let name = self.view.name(job);
                let why = clean(self.view.job(job).map_or("", |job| &job.requeued));
                let last = if why.is_empty() { "" } else { "; previous attempt: " };
                self.screen.prose(&format!("{name}  retrying{last}{why}"));
            }
            Change::Waits { job } => {
                self.waits.print_job_waiting(self.screen, &self.view, job, &self.options.run_args);
            }
            Change::Done { job } => {
                self.screen.remove_job(job);
                if self.streamed_attempts.contains_key(&job) {
                    self.awaiting_log_end.insert(job);
                } else {
                    self.finish(job).await;
                }
            }
        }
    }

    fn job_started(&mut self, id: u64) {
        let Some(job) = self.view.job(id) else { return };
        let attempt = job.attempt;
        if attempt > 1 {
            let name = clean(&job.name).into_owned();
            self.screen.line(format!("{name}  attempt {attempt}"));
        }
        if self.options.verbose
            && self.streamed_attempts.insert(id, attempt).is_none_or(|old| old < attempt)
        {
            let of = LogSelector {
                run: self.run.counter(),
                job: id,
                attempt,
                stream: None,
                follow: true,
            };
            self.feeds.spawn(streams::log(self.coordinators.clone(), of, self.to.clone()));
        }
    }

    /// Prints a finished job's remaining logs, its annotations, its result and its failed steps.
    async fn finish(&mut self, id: u64) {
        let Some(mut job) = self.view.job(id).cloned() else { return };
        let name = self.view.name(id);
        let logs = self.ordering.take_job_logs(id);
        self.print_items(logs);
        self.screen.print(self.lines.finish(&name, id));
        let ends = self.ordering.take_job_results(id);
        self.print_items(ends);
        let result = self.result(&job).await;
        let is_unread = result.is_none() && !job.result_digest.is_empty();
        let result = result.unwrap_or_default();
        // Exclude the time that the job spent queued on its agent from the job's duration, even if
        // this client missed the job's start.
        match result.steps.iter().map(|it| it.started_ms).filter(|at| *at > 0).min() {
            Some(began_ms) => job.started_ms = job.started_ms.max(began_ms.min(job.finished_ms)),
            None if job.result_digest.is_empty()
                && job.conclusion() == v1::Conclusion::Cancelled =>
            {
                job.started_ms = 0
            }
            None => (),
        }
        if !self.screen.is_live() && !self.view.finished_before_retry(id) {
            let was_shown = |step: &&StepResult| self.view.is_step_reported(id, step.index);
            for step in result.steps.iter().filter(|step| !was_shown(step)) {
                self.screen.line(step_line(&name, &as_progress(step)));
            }
        }
        self.details.add(id, &result);
        let is_of_a_step = |text: &str| failed_steps(&result).any(|step| step.message == text);
        let (failed, is_shown) =
            (self.failed_with_tails(&job, &result).await, !self.options.verbose);
        for it in &result.annotations {
            let is_below = it.file.is_none() && is_of_a_step(&it.message)
                || is_shown && failed.iter().any(|(_, (tail, _))| is_in_log_tail(it, tail));
            if !is_below {
                self.screen.prose(&annotation_line(&name, it));
            }
        }
        let is_skipped = job.conclusion() == v1::Conclusion::Skipped;
        let is_known =
            is_skipped && !self.printed_skip_reasons.insert((job.key.clone(), job.message.clone()));
        let is_shown_below = failed_steps(&result)
            .any(|step| job.message == step_failure_message(&step.name, &step.message));
        if is_known || is_shown_below || is_of_a_step(&job.message) {
            job.message.clear();
        }
        let kept =
            if self.view.finished_before_retry(id) { " (from before the retry)" } else { "" };
        self.screen.print_results(&format!("{}{kept}\n", job_line(&job)));
        if let Some(line) = agent_line(&job) {
            self.screen.prose(&line);
        }
        if !result.environment_url.is_empty() {
            self.screen.line(format!("  url: {}", clean(&result.environment_url)));
        }
        if is_unread {
            self.details.unread.push(format!("job-{id}"));
            self.screen
                .prose("  cannot read the job's result; its steps and annotations are not shown");
        }
        if let Some(line) = cached_line(&result).filter(|_| self.screen.is_live()) {
            self.screen.prose(&format!("  {line}"));
        }
        // If the job had to wait for another job, show that wait, because it counts towards this
        // job's duration.
        let is_wait =
            |it: &&StepResult| it.index >= STAGES_FROM && self.view.has_waited(id, it.index);
        if let Some(step) = result.steps.iter().find(is_wait).filter(|_| self.screen.is_live()) {
            self.screen.line(step_line("", &as_progress(step)));
        }
        // In verbose mode, the streamed log has already explained the cache misses.
        let mut again = cache_miss_lines(&result).filter(|_| !self.options.verbose);
        again.by_ref().take(LISTED_STEPS_MAX).for_each(|it| self.screen.prose(&format!("  {it}")));
        let named = || format!("{} {}", self.options.run_args, self.view.job_argument(&job));
        if let more @ 1.. = again.count() {
            self.screen.line(format!("  and {more} more: stead explain{}", named()));
        }
        let command = || format!("stead logs{}", named());
        if !result.hint.is_empty() {
            self.screen.prose(&format!("  hint: {}", clean(&result.hint)));
            self.screen.line(format!("  full log: {}", command()));
        }
        for (step, (text, cut)) in failed {
            self.screen.prose(&failed_line(step));
            self.screen.print(failed_step(step, (&text, cut), is_shown, &command()));
        }
    }

    /// Returns the steps that failed or timed out, each with its [`last_lines`].
    async fn failed_with_tails<'r>(
        &self,
        job: &v1::Job,
        result: &'r JobResult,
    ) -> Vec<(&'r StepResult, (String, bool))> {
        let hung =
            cancelled_steps(result).filter(|_| job.failure_class() == v1::FailureClass::Timeout);
        let mut all = Vec::new();
        for step in failed_steps(result).chain(hung) {
            // In verbose mode the log has already been shown. Fetch its tail only to look for a
            // hint about a Git failure.
            let tail = match !self.options.verbose || step.exit_code == Some(GIT_FATAL_EXIT_CODE) {
                true => last_lines((&self.coordinators, self.run), job, result, step).await,
                false => (String::new(), false),
            };
            all.push((step, tail));
        }
        all
    }

    /// Fetches the job's result. Returns `None` if the result is unavailable, which does not fail
    /// the run.
    async fn result(&self, job: &v1::Job) -> Option<JobResult> {
        let digest: Digest = job.result_digest.parse().ok()?;
        let blobs = self.blobs.for_space(Space::from_number(self.view.run().project_number));
        match retry_blob_operation(RESULT_TIMEOUT, || blobs.get(&digest)).await {
            Ok(Some(bytes)) => serde_json::from_slice(&bytes).ok(),
            Ok(None) => None,
            Err(error) => {
                tracing::warn!(job = job.job_id, error = %error, "cannot fetch the job's result");
                None
            }
        }
    }
}
