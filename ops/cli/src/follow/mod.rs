//! Follows a run until it finishes, and displays its jobs, steps and logs.
//!
//! Background tasks stream events and logs into one channel. A single loop reads that channel and
//! updates the screen.

mod ends;
pub mod feed;
mod last;
mod over;
mod view;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use steading_cas::Blobs;
use steading_model::limits::STAGES_FROM;
use steading_model::{Digest, RunId, Space, limits};
use steading_pipeline::job::{JobResult, StepResult, failed_by};
use steading_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::connect::{AWAY_MAX, FIRST_ANSWER_MAX, refusal};
use crate::coordinators::{Coordinators, with_blobs};
use crate::exit::Failure;
use crate::follow::ends::{Due, Ends};
use crate::follow::feed::{INPUTS_MAX, Input, LogOf};
use crate::follow::last::last_lines;
use crate::follow::waits::Waits;
use crate::out::tell_line;
use crate::screen::render::{
    STEPS_NAMED_MAX, agent_line, annotation_line, as_progress, cached_line, executed_again,
    failed_line, failed_step, is_among, job_line, step_line,
};
use crate::screen::{Lines, Screen};
use crate::services::Pipelines;
use crate::signals::Signals;
use crate::summary::{Left, Summary, cancelled_steps, failed_steps};
use crate::text::clean;

pub use over::{Options, Over};
pub use view::{Change, View};

/// Refresh interval of the progress lines.
const TICK: Duration = Duration::from_millis(100);

/// Git's exit code for fatal errors.
const GIT_FAILED: i32 = 128;

/// How long to retry fetching a job's result while the farm is unreachable.
const RESULT_WAIT: Duration = Duration::from_secs(20);

/// Timeout for a request whose response is used only for a hint.
const HINT_WAIT: Duration = Duration::from_secs(2);

/// How long to wait for a cancelled run to finish. This covers the grace periods from SIGINT to
/// SIGKILL, and the five minutes that GitHub allows for `always()` steps.
const CANCEL_WAIT: Duration = Duration::from_millis(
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
    options: Options,
    screen: &mut Screen,
    signals: &mut Signals,
) -> Result<Over, Failure> {
    let (to, mut inputs) = mpsc::channel(INPUTS_MAX);
    let mut feeds = JoinSet::new();
    feeds.spawn(feed::events(coordinators.clone(), run.counter(), to.clone()));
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
        view: View::of(run.counter()),
        lines: Lines::default(),
        readers: BTreeMap::new(),
        ending: BTreeSet::new(),
        ends: Ends::default(),
        reasons: BTreeSet::new(),
        feeds,
        to,
        interrupt,
        cancelled_at: None,
        waits: Waits::default(),
        is_away: false,
        left: Left::default(),
        began: Instant::now(),
    };
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut abandoned = false;
    while !follower.is_over() {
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
            Some(input) = inputs.recv() => follower.take(input).await?,
            _ = ticks.tick() => {
                follower.tick();
                // Give up sooner if the farm has not confirmed the cancellation. A caller that sent
                // SIGTERM does not send a second signal.
                let most = if follower.view.run().cancelling { CANCEL_WAIT } else { FIRST_ANSWER_MAX };
                if follower.cancelled_at.is_some_and(|at| at.elapsed() > most) {
                    abandoned = true;
                    break;
                }
            }
        }
    }
    abandoned |= follower.is_away;
    follower.screen.clear();
    let rest = follower.ends.due(|_, _| true);
    follower.tell(rest);
    if follower.left.has_summary {
        let command = format!("view the job summaries: stead summary{}", follower.options.asked);
        follower.screen.line(command);
    }
    let interrupted = follower.cancelled_at.is_some();
    let mut left = follower.left;
    if !abandoned {
        let bound = if follower.options.json { AWAY_MAX } else { HINT_WAIT };
        match tokio::time::timeout(bound, list_artifacts(&follower.coordinators, run)).await {
            Ok(Ok(all)) => {
                left.artifacts = Some(all.artifacts.into_iter().map(|it| it.name).collect())
            }
            // Only warn, because the run's result is more important than its list of artifacts.
            Ok(Err(error)) if follower.options.json => tell_line!("warning: {error}"),
            Ok(Err(_)) | Err(_) => (),
        }
    }
    Ok(Over { view: follower.view, interrupted, abandoned, options: follower.options, left })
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
    coordinators.ask("list the artifacts", &request, Pipelines::list_artifacts).await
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
    let cancelled = at.call(AWAY_MAX, &request, Pipelines::cancel_run);
    cancelled.await.map_err(|status| refusal("cancel the run", status))?;
    Ok(())
}

struct Follower<'a> {
    coordinators: Coordinators,
    blobs: Blobs,
    run: RunId,
    options: Options,
    screen: &'a mut Screen,
    view: View,
    lines: Lines,
    /// Maps a job ID to the attempt whose log is being streamed.
    readers: BTreeMap<u64, u32>,
    /// Finished jobs whose logs are still being streamed.
    ending: BTreeSet<u64>,
    ends: Ends,
    /// The skip reasons that have been printed, as (job key, message). A matrix prints each reason
    /// only for its first job.
    reasons: BTreeSet<(String, String)>,
    feeds: JoinSet<()>,
    to: mpsc::Sender<Input>,
    interrupt: CancellationToken,
    cancelled_at: Option<Instant>,
    waits: Waits,
    /// True if the farm has been unreachable for too long to continue.
    is_away: bool,
    left: Left,
    began: Instant,
}

impl Follower<'_> {
    fn is_over(&self) -> bool {
        self.is_away || self.view.is_over() && self.ending.is_empty()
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
        self.tell_due();
        self.screen.print(self.lines.overdue(Instant::now(), |job| self.view.name(job)));
        if self.screen.is_live() {
            let (waiting, running) = self.view.waiting_and_running();
            self.screen.tick(waiting, running, self.cancelled_at.is_some());
        }
    }

    fn tell_due(&mut self) {
        let due =
            self.ends.due(|job, step| self.screen.is_live() || self.view.has_begun(job, step));
        self.tell(due);
    }

    fn tell(&mut self, due: Vec<Due>) {
        for it in due {
            match it {
                Due::End(line) => self.screen.line(line),
                Due::Log(job, chunk) => {
                    let text =
                        self.lines.push(&self.view.name(job), job, chunk.stream, &chunk.data);
                    self.screen.print(text);
                }
            }
        }
    }

    async fn take(&mut self, input: Input) -> Result<(), Failure> {
        match input {
            Input::Event(event) => {
                let was_cancelling = self.view.run().cancelling;
                for change in self.view.apply(event) {
                    self.show(change).await;
                }
                let is_news =
                    !was_cancelling && self.cancelled_at.is_none() && !self.view.is_over();
                if self.view.run().cancelling && is_news {
                    self.screen.line(format!("{} is being cancelled", self.run));
                }
            }
            Input::Log { job, chunk } => self.ends.hold_log(job, chunk),
            Input::LogEnd { job, attempt } => {
                if self.readers.get(&job) == Some(&attempt) {
                    self.readers.remove(&job);
                    if self.ending.remove(&job) {
                        self.finish(job).await;
                    }
                }
            }
            Input::Broken(failure) => return Err(failure),
            Input::Refused(failure) => {
                if self.options.json {
                    let wall_ms = self.began.elapsed().as_millis() as u64;
                    let summary = Summary::new(self.view.run(), self.view.jobs(), wall_ms);
                    crate::out::line(summary.with(self.left.clone(), &self.options.asked).json())?;
                }
                return Err(failure);
            }
            Input::Away(failure) => {
                self.screen.clear();
                crate::exit::tell(&failure);
                self.is_away = true;
            }
        }
        self.tell_due();
        Ok(())
    }

    async fn show(&mut self, change: Change) {
        match change {
            Change::Started { job } => self.job_started(job),
            Change::Step { job, step } => {
                let line = step_line(&self.view.name(job), &step);
                match self.readers.contains_key(&job) {
                    _ if self.screen.is_live() || self.view.is_kept(job) => (),
                    true => self.ends.hold(job, step.index, line),
                    false => self.screen.line(line),
                }
            }
            Change::StepWaits { .. } if self.screen.is_live() => (),
            Change::StepWaits { job, step } => {
                self.tell_due();
                self.screen.line(step_line(&self.view.name(job), &step));
            }
            Change::Moved { job } => {
                if let Some(job) = self.view.job(job) {
                    self.screen.job_runs(job);
                }
            }
            Change::Again { job } => {
                // Flush the old attempt's output now, so that it is not mistaken for output of the
                // next attempt.
                let due = self.ends.logs_of(job).into_iter().chain(self.ends.of(job)).collect();
                self.tell(due);
                self.screen.job_rests(job);
                let name = self.view.name(job);
                let why = clean(self.view.job(job).map_or("", |job| &job.requeued));
                let last = if why.is_empty() { "" } else { "; previous attempt: " };
                self.screen.prose(&format!("{name}  retrying{last}{why}"));
            }
            Change::Waits { job } => {
                self.waits.of_job(self.screen, &self.view, job, &self.options.asked);
            }
            Change::ReadsTools => self.waits.for_tools(self.screen),
            Change::Done { job } => {
                self.screen.job_rests(job);
                if self.readers.contains_key(&job) {
                    self.ending.insert(job);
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
        if self.options.verbose && self.readers.insert(id, attempt).is_none_or(|old| old < attempt)
        {
            let of =
                LogOf { run: self.run.counter(), job: id, attempt, stream: None, follow: true };
            self.feeds.spawn(feed::log(self.coordinators.clone(), of, self.to.clone()));
        }
    }

    /// Prints a finished job's remaining logs, its annotations, its result and its failed steps.
    async fn finish(&mut self, id: u64) {
        let Some(mut job) = self.view.job(id).cloned() else { return };
        let name = self.view.name(id);
        let logs = self.ends.logs_of(id);
        self.tell(logs);
        self.screen.print(self.lines.finish(&name, id));
        let ends = self.ends.of(id);
        self.tell(ends);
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
        if !self.screen.is_live() && !self.view.is_kept(id) {
            let told = |step: &&StepResult| self.view.is_told(id, step.index);
            for step in result.steps.iter().filter(|step| !told(step)) {
                self.screen.line(step_line(&name, &as_progress(step)));
            }
        }
        self.left.add(id, &result);
        let is_of_a_step = |text: &str| failed_steps(&result).any(|step| step.message == text);
        let (failed, is_shown) =
            (self.failed_with_tails(&job, &result).await, !self.options.verbose);
        for it in &result.annotations {
            let is_below = it.file.is_none() && is_of_a_step(&it.message)
                || is_shown && failed.iter().any(|(_, (tail, _))| is_among(it, tail));
            if !is_below {
                self.screen.prose(&annotation_line(&name, it));
            }
        }
        let is_skipped = job.conclusion() == v1::Conclusion::Skipped;
        let is_known = is_skipped && !self.reasons.insert((job.key.clone(), job.message.clone()));
        let is_told_below =
            failed_steps(&result).any(|step| job.message == failed_by(&step.name, &step.message));
        if is_known || is_told_below || is_of_a_step(&job.message) {
            job.message.clear();
        }
        let kept = if self.view.is_kept(id) { " (from before the retry)" } else { "" };
        self.screen.verdicts(&format!("{}{kept}\n", job_line(&job)));
        if let Some(line) = agent_line(&job) {
            self.screen.prose(&line);
        }
        if !result.environment_url.is_empty() {
            self.screen.line(format!("  url: {}", clean(&result.environment_url)));
        }
        if is_unread {
            self.left.unread.push(format!("job-{id}"));
            self.screen
                .prose("  cannot read the job's result; its steps and annotations are not shown");
        }
        if let Some(line) = cached_line(&result).filter(|_| self.screen.is_live()) {
            self.screen.prose(&format!("  {line}"));
        }
        // Show a wait for another job, because the wait is included in this job's duration.
        let is_wait =
            |it: &&StepResult| it.index >= STAGES_FROM && self.view.has_waited(id, it.index);
        if let Some(step) = result.steps.iter().find(is_wait).filter(|_| self.screen.is_live()) {
            self.screen.line(step_line("", &as_progress(step)));
        }
        // In verbose mode, the streamed log has already explained the cache misses.
        let mut again = executed_again(&result).filter(|_| !self.options.verbose);
        again.by_ref().take(STEPS_NAMED_MAX).for_each(|it| self.screen.prose(&format!("  {it}")));
        let named = || format!("{} {}", self.options.asked, self.view.word_for(&job));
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
            let tail = match !self.options.verbose || step.exit_code == Some(GIT_FAILED) {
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
        let blobs = self.blobs.of(Space::from_number(self.view.run().project_number));
        match with_blobs(RESULT_WAIT, || blobs.get(&digest)).await {
            Ok(Some(bytes)) => serde_json::from_slice(&bytes).ok(),
            Ok(None) => None,
            Err(error) => {
                tracing::warn!(job = job.job_id, error = %error, "cannot fetch the job's result");
                None
            }
        }
    }
}
