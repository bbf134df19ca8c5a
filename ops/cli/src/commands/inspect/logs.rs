//! `stead logs`: prints the logs of a run's jobs.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use steading_model::RunId;
use steading_model::limits::{JOB_LOG_STREAM, PRE_STAGES_FROM, STAGES_FROM};
use steading_proto::v1;
use steading_workflow::job::JobResult;
use tokio::sync::mpsc;

use crate::args;
use crate::client::errors_and_retries::rpc_failure;
use crate::client::services::Pipelines;
use crate::commands::inspect::explain;
use crate::farm_handle::{FarmHandle, jobs, parse_run_and_job};
use crate::progress::follow::streams::{INPUTS_MAX, LogPosition, LogSelector, read_log};
use crate::progress::screen::TerminalFilter;
use crate::progress::screen::render::{cache_suffix, step_title};
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{clean, count};

/// Polling interval while `--follow` waits for more jobs to be planned or started.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Prints the logs one job at a time, with a heading for each step unless `--step` is passed. A log
/// that the store has lost counts as a farm failure.
///
/// # Errors
///
/// [`Failure`] if the run or job does not exist, or if the farm is unreachable.
pub(crate) async fn run(mut args: args::Logs) -> Result<Outcome, Failure> {
    let id = parse_run_and_job(args.run.as_deref(), &mut args.job)?;
    let farm = FarmHandle::new(&args.coordinated).await?;
    farm.run_and_stop(async |farm| {
        let id = crate::commands::inspect::runs::run_or_latest(farm, id).await?;
        let lost = Cell::new(false);
        print_run(farm, id, &args, &lost).await?;
        Ok(if lost.get() { Outcome::FarmFailed } else { Outcome::Success })
    })
    .await
}

async fn print_run(
    farm: &FarmHandle,
    id: RunId,
    args: &args::Logs,
    lost: &Cell<bool>,
) -> Result<(), Failure> {
    let (named, mut printed) = (args.job.as_deref(), HashSet::new());
    let mut printed_notes = HashSet::new();
    loop {
        let run = farm.run(id).await?;
        // An unfinished run can gain jobs, because a job is planned only after the jobs in its
        // `needs` have finished.
        let is_in_progress = run.conclusion() == v1::Conclusion::Unspecified;
        let may_grow = args.follow && is_in_progress;
        let wanted = match jobs(&run, named) {
            // An earlier poll reported the job as not planned yet. The job that calls its reusable
            // workflow has since been planned, so keep waiting for the job to appear.
            Err(_) if may_grow && !printed_notes.is_empty() => Vec::new(),
            Err(error) if is_in_progress => {
                let to_come = explain::jobs(farm, id, named.unwrap_or_default().to_owned()).await;
                let to_come = to_come.ok().and_then(|it| it.into_iter().next()).ok_or(error)?;
                if printed_notes.insert(to_come.state.clone()) && to_come.job_id == 0 {
                    let (name, why) = (clean(&to_come.name), clean(&to_come.state));
                    output::eprint_wrapped(format!("note: `{name}` has no log yet: {why}\n"));
                }
                if !args.follow {
                    return Ok(());
                }
                Vec::new()
            }
            wanted => wanted?,
        };
        let several = wanted.len() > 1;
        // Jobs have different numbers of attempts, so some may not have the requested attempt.
        let has_it = |job: &&v1::Job| {
            job.attempt >= args.attempt.unwrap_or(0) || args.follow && !is_done(job)
        };
        let last = wanted.iter().map(|job| job.attempt).max().unwrap_or(0);
        if let Some(asked) = args.attempt.filter(|_| last > 0 && !wanted.iter().any(has_it)) {
            let of = named.map_or_else(|| id.to_string(), |it| format!("`{}`", clean(it)));
            return Err(Failure::usage(format!(
                "{of} has no attempt {asked}; the latest attempt is {last}"
            )));
        }
        // A retry may have skipped a job that ran in an earlier attempt.
        let has_run = |job: &&v1::Job| {
            job.attempt > 0
                && (args.attempt.is_some() || job.conclusion() != v1::Conclusion::Skipped)
                || job.attempt == 0 && args.follow && !is_done(job)
        };
        if let Some(job) = wanted.iter().find(|job| job.attempt > 0)
            && !wanted.iter().any(has_run)
            && !(several && may_grow)
        {
            let name = named.filter(|_| several).unwrap_or(&job.name);
            let (name, attempt) = (clean(name), job.attempt);
            output::eprint_wrapped(format!(
                "note: `{name}` was skipped in the retry; for its earlier log, pass \
                 `--attempt {attempt}`\n"
            ));
            return Ok(());
        }
        // Postpone blocked jobs, so that they do not delay the logs of other jobs.
        let (waiting, begun): (Vec<&v1::Job>, Vec<_>) = (wanted.iter().copied())
            .filter(|job| has_run(job) && has_it(job) && !printed.contains(&job.job_id))
            .partition(|job| may_grow && args.attempt.is_none() && !job.waiting.is_empty());
        if let Some(job) = waiting.first().filter(|job| printed_notes.insert(job.name.clone())) {
            output::eprint_wrapped(format!(
                "note: `{}` is waiting: {}\n",
                clean(&job.name),
                clean(&job.waiting)
            ));
        }
        let new = Vec::from_iter(begun.into_iter().filter(|job| printed.insert(job.job_id)));
        // A job that calls a reusable workflow expands into more jobs as the called workflow
        // progresses.
        let is_called = |job: &&v1::Job| {
            let own = [&job.key, &job.name, &format!("job-{}", job.job_id)];
            job.key.contains('/')
                && named.is_some_and(|it| !own.iter().any(|own| own.eq_ignore_ascii_case(it)))
        };
        let is_call = wanted.iter().any(is_called);
        let may_grow =
            may_grow && (named.is_none() || wanted.is_empty() || !waiting.is_empty() || is_call);
        let is_first_of_several = !several
            && may_grow
            && named.is_none()
            && !new.is_empty()
            && explain::jobs(farm, id, String::new()).await.is_ok_and(|all| all.len() > 1);
        for job in &new {
            let heading = if several || is_call || is_first_of_several {
                format!("=== {}\n", clean(&job.name))
            } else {
                String::new()
            };
            // Stop if the reader has closed the pipe, as `head` does.
            if !output::bytes(heading.as_bytes())?
                || !print_job(farm, &run, job, args, lost).await?
            {
                return Ok(());
            }
        }
        if !may_grow && printed.is_empty() {
            let arguments = &farm.farm_options;
            let what = if named.is_some() { "the job has no log" } else { "the run has no logs" };
            output::eprint_wrapped(format!(
                "note: {what} because no step has run; see `stead explain{arguments} {id}`\n"
            ));
        } else if !may_grow && !output::has_written_stdout() && !lost.get() {
            // The output may also be missing because the leader changed. A new leader can serve a
            // running job's earlier output only after the job finishes.
            output::eprint_wrapped(match new.iter().all(|job| args.follow || is_done(job)) {
                true => "note: the log is empty\n",
                false => "note: no log output is available yet; pass `--follow` to wait for it\n",
            });
        }
        if !may_grow {
            return Ok(());
        }
        if new.is_empty()
            && tokio::time::timeout(POLL_INTERVAL, output::stdout_closed()).await.is_ok()
        {
            return Ok(());
        }
    }
}

fn is_done(job: &v1::Job) -> bool {
    job.status() == v1::job::Status::Done
}

/// Prints one job's log. Returns `false` if stdout has been closed.
async fn print_job(
    farm: &FarmHandle,
    run: &v1::Run,
    job: &v1::Job,
    args: &args::Logs,
    lost: &Cell<bool>,
) -> Result<bool, Failure> {
    let of = LogSelector {
        run: run.run_id,
        job: job.job_id,
        attempt: args.attempt.unwrap_or(0),
        stream: args.step.map(|step| step - 1),
        follow: args.follow,
    };
    if job.started_ms == 0 && job.attempt > 0 && args.attempt.is_none() && !args.follow {
        let (name, attempt) = (clean(&job.name), job.attempt);
        output::eprint_wrapped(format!(
            "note: `{name}` has not run since the retry; showing attempt {attempt}\n"
        ));
    }
    let result = match args.attempt.is_none() && !job.result_digest.is_empty() {
        true => farm.result(run, job).await,
        false => attempt_result(farm, of).await,
    };
    // When following a job that is waiting to be retried, ignore the previous attempt's result.
    let is_of_it = job.started_ms > 0 || args.attempt.is_some() || !args.follow;
    let result = result.filter(|_| is_of_it).unwrap_or_default();
    let mut log = LogPrinter {
        job: clean(&job.name),
        names: names(job, &result),
        has_headings: args.step.is_none(),
        current_stream: None,
        attempt: None,
        is_mid_line: false,
        terminal_filter: std::io::stdout().is_terminal().then(TerminalFilter::new),
        lost,
    };
    let is_whole = !result.steps.is_empty();
    if let Some(step) = args.step.filter(|step| is_whole && !log.names.contains_key(&(step - 1))) {
        let steps = result.steps.iter().filter(|step| step.index < STAGES_FROM).count();
        let steps = count(steps as u64, "step");
        output::eprint_wrapped(format!("note: step {step} not found; `{}` has {steps}\n", log.job));
    }
    Ok(log.print(farm, of).await? && log.end_line()?)
}

/// Fetches the result of a specific attempt, because `v1::Job` refers only to the latest result.
/// Without a result, headings show only step numbers.
async fn attempt_result(farm: &FarmHandle, of: LogSelector) -> Option<JobResult> {
    let request = v1::GetAttemptRequest { run_id: of.run, job_id: of.job, attempt: of.attempt };
    let attempt = farm.request("read the attempt", &request, Pipelines::get_attempt).await.ok()?;
    serde_json::from_slice(&attempt.result).ok()
}

/// The state for printing one job's log.
struct LogPrinter<'a> {
    job: Cow<'a, str>,
    /// The names of the steps, including pre- and post-steps, by log stream.
    names: HashMap<u32, String>,
    has_headings: bool,
    /// The log stream that was printed last.
    current_stream: Option<u32>,
    /// The attempt that was printed last.
    attempt: Option<u32>,
    /// True if the last printed byte was not a newline.
    is_mid_line: bool,
    /// Filters control sequences if stdout is a terminal. Files and pipes receive the log
    /// unchanged.
    terminal_filter: Option<TerminalFilter>,
    /// Set if the store has lost any log of the run.
    lost: &'a Cell<bool>,
}

impl LogPrinter<'_> {
    /// Prints the log. Returns `false` if stdout has been closed.
    async fn print(&mut self, farm: &FarmHandle, of: LogSelector) -> Result<bool, Failure> {
        let (to, mut chunks) = mpsc::channel::<v1::LogChunk>(INPUTS_MAX);
        let print = async {
            while let Some(chunk) = chunks.recv().await {
                if of.follow && self.has_headings && !self.names.contains_key(&chunk.stream) {
                    self.refresh_step_names(farm, of).await;
                    self.names.entry(chunk.stream).or_default();
                }
                if !self.chunk(&chunk)? {
                    return Ok(false);
                }
            }
            Ok::<_, Failure>(true)
        };
        // Stop reading as soon as printing stops. Otherwise the reader could block on a full
        // channel, or on a job that prints nothing.
        let mut print = std::pin::pin!(print);
        let mut position = LogPosition::default();
        let read = tokio::select! {
            read = read_log(farm.coordinators.clone(), of, &mut position, to) => read,
            printed = &mut print => return printed,
            () = output::stdout_closed() => return Ok(false),
        };
        let printed = print.await?;
        read.map_err(|status| rpc_failure("read the log", status))?;
        Ok(printed)
    }

    /// Fetches the names of steps that have started since the last lookup. If the request fails,
    /// headings show only step numbers.
    async fn refresh_step_names(&mut self, farm: &FarmHandle, of: LogSelector) {
        let Ok(run) = farm.run(RunId::from_counter(of.run)).await else { return };
        if let Some(job) = run.jobs.iter().find(|job| job.job_id == of.job) {
            self.names.extend(names(job, &farm.result(&run, job).await.unwrap_or_default()));
        }
    }

    fn chunk(&mut self, chunk: &v1::LogChunk) -> Result<bool, Failure> {
        if !chunk.notice.is_empty() {
            eprintln!("{}: {}", self.job, clean(&chunk.notice));
            self.lost.set(self.lost.get() || chunk.lost);
            return Ok(true);
        }
        if self.attempt.replace(chunk.attempt).is_some_and(|before| before != chunk.attempt) {
            self.current_stream = None;
            self.end_line()?;
            eprintln!("{}: the job restarted as attempt {}", self.job, chunk.attempt);
        }
        if self.has_headings && self.current_stream != Some(chunk.stream) {
            self.current_stream = Some(chunk.stream);
            self.end_line()?;
            output::bytes(heading(chunk.stream, &self.names).as_bytes())?;
        }
        self.is_mid_line = chunk.data.last().map_or(self.is_mid_line, |it| *it != b'\n');
        match &mut self.terminal_filter {
            Some(filter) => output::bytes(&filter.filter_chunk(&chunk.data)),
            None => output::bytes(&chunk.data),
        }
    }

    /// Ends an unfinished line. The log of a single step is printed without an added newline.
    fn end_line(&mut self) -> Result<bool, Failure> {
        if let Some(filter) = &mut self.terminal_filter {
            output::bytes(&filter.end())?;
        }
        let lacks = std::mem::take(&mut self.is_mid_line) && self.has_headings;
        if lacks { output::bytes(b"\n") } else { Ok(true) }
    }
}

fn names(job: &v1::Job, result: &JobResult) -> HashMap<u32, String> {
    let steps = job.steps.iter().map(|step| (step.index, &step.name, ""));
    // Mark cached steps, because their log lines come from the job that originally ran them.
    let ended = result
        .steps
        .iter()
        .map(|it| (it.index, &it.name, cache_suffix(it.cached, it.outcome == "failure")));
    let name = |name, whence| format!("{} {whence}", clean(name)).trim_end().to_owned();
    steps.chain(ended).map(|(index, it, whence)| (index, name(it, whence))).collect()
}

fn heading(stream: u32, names: &HashMap<u32, String>) -> String {
    if stream == JOB_LOG_STREAM {
        return "--- job\n".to_owned();
    }
    // If the agent gave up the attempt before finishing, there is no result from which to take the
    // step names.
    let name = names.get(&stream).filter(|it| !it.is_empty()).map_or_else(
        || match stream {
            ..STAGES_FROM => "",
            PRE_STAGES_FROM.. => "before the steps",
            _ => "after the steps",
        },
        String::as_str,
    );
    format!("--- {}\n", step_title(stream, name).trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stream_has_a_heading() {
        let names = HashMap::from([(0, "Compile".to_owned()), (1_000, "Post Compile".to_owned())]);
        assert_eq!(heading(0, &names), "--- step 1 Compile\n");
        assert_eq!(heading(1, &names), "--- step 2\n");
        assert_eq!(heading(1_000, &names), "--- Post Compile\n");
        assert_eq!(heading(1_001, &names), "--- after the steps\n");
        assert_eq!(heading(JOB_LOG_STREAM, &names), "--- job\n");
    }
}
