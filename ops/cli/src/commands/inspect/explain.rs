//! `stead explain`: shows why jobs are waiting, and the history of each job's attempts.

use std::collections::BTreeMap;

use steading_base::now_ms;
use steading_model::{FailureClass, JobId, RunId};
use steading_proto::json::json_with;
use steading_proto::v1;

use crate::args;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, rpc_failure};
use crate::client::services::Pipelines;
use crate::farm_handle::{FarmHandle, parse_run_and_job};
use crate::host::AGENT_NAME;
use crate::progress::screen::render::{
    cache_miss_lines, cached_line, current_step, step_title, wait_reason,
};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{clean, columns, count, date, duration, wrap_lines};

/// A running job is reported as stalled once this many milliseconds have passed since its last step
/// finished.
const BETWEEN_STEPS_MS_MAX: u64 = 5_000;

/// Prints each job's state, its earlier attempts, its cached steps and the reasons for its cache
/// misses.
///
/// # Errors
///
/// [`Failure`] if the run or job does not exist, or if the farm is unreachable.
pub(crate) async fn run(mut args: args::Explain) -> Result<(), Failure> {
    let id = parse_run_and_job(args.run.as_deref(), &mut args.job)?;
    let farm = FarmHandle::new(&args.coordinated).await?;
    farm.run_and_stop(async |farm| {
        let id = crate::commands::inspect::runs::run_or_latest(farm, id).await?;
        let run = farm.run(id).await?;
        let mut explained = jobs(farm, id, args.job.unwrap_or_default()).await?;
        let rows = BTreeMap::from_iter(run.jobs.iter().map(|row| (row.job_id, row)));
        for job in &mut explained {
            let row = rows.get(&job.job_id).copied();
            job.state = strip_local_agent(&job.state);
            job.state += &row.map_or_else(String::new, |row| activity_suffix(row, now_ms()));
            let result = match row.filter(|row| row.cacheable_executed + row.steps_cached > 0) {
                Some(job) => farm.result(&run, job).await.unwrap_or_default(),
                None => Default::default(),
            };
            let again: Vec<String> = cache_miss_lines(&result).collect();
            output::line(if args.json {
                json((id, &farm.farm_options), (job, row), &again).to_string()
            } else {
                let notes = Vec::from_iter(cached_line(&result).into_iter().chain(again));
                wrap_lines(&format_job(job, &notes), columns(std::io::stdout()))
            })?;
        }
        let cancelled = explained.iter().map(|job| &job.cancel_reason).find(|it| !it.is_empty());
        if let Some(why) = cancelled.filter(|_| !args.json) {
            let line = format!("the run was cancelled: {}", clean(why));
            output::line(wrap_lines(&line, columns(std::io::stdout())))?;
        }
        Ok(())
    })
    .await
}

/// Fetches the farm's explanations for the jobs that match `job`, or for all jobs if `job` is
/// empty.
///
/// # Errors
///
/// As for [`run`].
pub(crate) async fn jobs(
    farm: &FarmHandle,
    id: RunId,
    job: String,
) -> Result<Vec<v1::JobExplanation>, Failure> {
    let request = v1::ExplainJobRequest { run_id: id.counter(), job };
    let explained =
        farm.coordinators.call(FIRST_RESPONSE_TIMEOUT, &request, Pipelines::explain_job);
    explained.await.map(|answer| answer.jobs).map_err(|status| match status.code() {
        tonic::Code::NotFound => Failure::usage(format!(
            "{}\n  hint: run `stead explain{} {id}` to list the run's jobs",
            status.message(),
            farm.farm_options
        )),
        _ => rpc_failure("explain the run", status),
    })
}

/// Removes the local agent's name from a job's state, because `stead run` has only one agent. The
/// text after the first colon is the job's own message and stays unchanged.
fn strip_local_agent(state: &str) -> String {
    let (head, message) = state.split_at(state.find(':').unwrap_or(state.len()));
    head.strip_suffix(&format!(" on {AGENT_NAME}")).unwrap_or(head).to_owned() + message
}

/// Describes the job's current activity, as a suffix for the farm's explanation. Step times come
/// from the agent's clock.
fn activity_suffix(row: &v1::Job, now_ms: u64) -> String {
    if let Some(step) = current_step(row) {
        let why = wait_reason(step).map_or_else(String::new, |why| format!(" ({why})"));
        let since = duration(now_ms.saturating_sub(step.started_ms));
        return format!(": {}{why}, {since} elapsed", step_title(step.index, &step.name));
    }
    if row.status() != v1::job::Status::Running {
        let allowed = row.is_allowed_failure().then_some(" (allowed by `continue-on-error`)");
        return allowed.unwrap_or_default().to_owned();
    }
    match row.steps.iter().map(|step| now_ms.saturating_sub(step.finished_ms)).min() {
        None => "; no step has been reported as started".to_owned(),
        Some(..BETWEEN_STEPS_MS_MAX) => String::new(),
        Some(ms) => format!(
            "; no step has run for {}: the job may be waiting for the object store, \
             check `stead status`",
            duration(ms)
        ),
    }
}

fn format_job(job: &v1::JobExplanation, notes: &[String]) -> String {
    let mut text = format!("{}  {}", clean(&job.name), clean(&job.state));
    let is_alike = |one: &v1::EndedAttempt, next: &v1::EndedAttempt| {
        one.attempt + 1 == next.attempt
            && one.agent == next.agent
            && attempt_outcome(one) == attempt_outcome(next)
    };
    for alike in job.attempts.chunk_by(is_alike) {
        let (which, ended) = match alike {
            [first, .., last] => (format!("attempts {} to {}", first.attempt, last.attempt), last),
            _ => (format!("attempt {}", alike[0].attempt), &alike[0]),
        };
        let at = match &*ended.agent {
            "" => " on a removed agent".to_owned(),
            AGENT_NAME => String::new(),
            agent => format!(" on {}", clean(agent)),
        };
        text += &format!("\n  {which}{at}: {}", attempt_outcome(ended));
    }
    text.extend(notes.iter().map(|line| format!("\n  {line}")));
    if job.stale_results > 0 {
        let results = count(u64::from(job.stale_results), "late result");
        let (attempt, at) = (job.stale_attempt, date(job.stale_ms));
        text += &format!(
            "\n  {results} rejected because the attempt had already ended \
             (latest: attempt {attempt}, at {at} UTC)"
        );
    }
    text
}

fn attempt_outcome(ended: &v1::EndedAttempt) -> String {
    let class = ended.failure_class().to_model().map(|class| match class {
        FailureClass::User => "failed",
        class => class.description(),
    });
    match (class, &*clean(&ended.message)) {
        (None, "") => "returned by the agent".to_owned(),
        (None, text) | (Some(text), "") => text.to_owned(),
        (Some(class), message) => format!("{class} ({message})"),
    }
}

/// Formats a job and its explanation as one object for `--json` output. `at` is
/// [`FarmHandle::farm_options`]. `row` is `None` if the job has not been planned yet.
fn json(
    (run, at): (RunId, &str),
    (job, row): (&v1::JobExplanation, Option<&v1::Job>),
    again: &[String],
) -> serde_json::Value {
    let row = v1::Job { job_id: job.job_id, ..row.cloned().unwrap_or_default() };
    let has_log = job.job_id > 0 && (row.started_ms > 0 || !job.attempts.is_empty());
    let logs = has_log.then(|| format!("stead logs{at} {run} {}", JobId::from_counter(job.job_id)));
    let context = serde_json::json!({
        "run": run.to_string(),
        "executed_again": again,
        "next": Vec::from_iter(logs),
    });
    json_with(&row, json_with(job, context))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_job_shows_current_step_and_elapsed_time() {
        use v1::step_progress::Status::{Done, Running};
        let step = |status: v1::step_progress::Status, ms| v1::StepProgress {
            name: "Build".into(),
            status: status.into(),
            started_ms: ms,
            finished_ms: if status == Done { ms } else { 0 },
            ..Default::default()
        };
        let rendered = |steps| {
            let status = v1::job::Status::Running.into();
            activity_suffix(&v1::Job { status, steps, ..Default::default() }, 60_000)
        };
        assert_eq!(rendered(vec![]), "; no step has been reported as started");
        assert_eq!(rendered(vec![step(Running, 55_000)]), ": step 1 Build, 5.0s elapsed");
        assert_eq!(rendered(vec![step(Done, 0), step(Done, 59_000)]), "");
        assert!(rendered(vec![step(Done, 30_000)]).starts_with("; no step has run for 30.0s: "));
    }

    #[test]
    fn explanation_lists_earlier_attempts() {
        let job = v1::JobExplanation {
            job_id: 3,
            name: "test (a)".into(),
            state: "attempt 2 is running on b".into(),
            attempts: vec![v1::EndedAttempt {
                attempt: 1,
                failure_class: v1::FailureClass::Preempted.into(),
                message: "the agent shut down".into(),
                ..Default::default()
            }],
            stale_results: 1,
            stale_attempt: 1,
            stale_ms: 951_782_400_000,
            ..Default::default()
        };
        assert_eq!(
            format_job(&job, &[]),
            "test (a)  attempt 2 is running on b\n  \
             attempt 1 on a removed agent: preempted (the agent shut down)\n  \
             1 late result rejected because the attempt had already ended \
             (latest: attempt 1, at 2000-02-29 00:00:00 UTC)"
        );
        assert_eq!(
            json((RunId::from_counter(1), ""), (&job, None), &[])["attempts"][0]["failure_class"],
            "preempted"
        );
        let at = |attempt, agent: &str| v1::EndedAttempt {
            attempt,
            agent: agent.into(),
            ..<_>::default()
        };
        let attempts = vec![at(1, "a"), at(2, "a"), at(3, "a"), at(4, "b")];
        let rendered = format_job(&v1::JobExplanation { attempts, ..<_>::default() }, &[]);
        assert_eq!(
            rendered.trim(),
            "attempts 1 to 3 on a: returned by the agent\n  attempt 4 on b: returned by the agent"
        );
    }
}
