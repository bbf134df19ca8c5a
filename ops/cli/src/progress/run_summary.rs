//! The summary at the end of a run, as text and as the JSON object that `--json` prints.

use std::collections::BTreeMap;

use serde::Serialize;
use steading_model::limits::STAGES_FROM;
use steading_model::{Conclusion, JobId, RunId};
use steading_proto::v1;
use steading_workflow::job::{Annotation, JobResult, StepResult, add_annotation};

use crate::ui::text::{clean, duration};

/// Maximum length of the summary's first line, which is split if it is longer.
const LINE_CHARS_MAX: usize = 80;

/// Maximum number of failed jobs that the text lists.
const NAMES_MAX: usize = 5;

/// Maximum number of annotations in the JSON output. `stead logs` shows all annotations.
const ANNOTATIONS_MAX: usize = 1_000;

/// The `result` of a run that has not finished.
const UNKNOWN: &str = "unknown";

/// The JSON object that `--json` prints for a run. Its format is stable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// The run's ID, or `None` if the event did not trigger the workflow.
    pub run: Option<String>,
    /// `success`, `failure` or `cancelled` for a finished run, `skipped` if the workflow was not
    /// triggered, and `unknown` if the command stopped following before the run finished.
    pub result: &'static str,
    /// The selection of a partial run, such as `--job test`. `None` for a full run.
    pub part: Option<String>,
    /// The reason why a user or another run cancelled this run.
    pub cancel_reason: Option<String>,
    /// Elapsed time since the command started, in milliseconds.
    pub wall_ms: u64,
    pub jobs: JobCounts,
    pub steps: StepCounts,
    pub cacheable: CacheableCounts,
    /// The failed jobs, ordered by ID.
    pub failures: Vec<FailedJob>,
    /// Annotations from steps and from the farm, in the order in which their jobs finished.
    pub annotations: Vec<JobAnnotation>,
    /// IDs of the jobs whose results could not be read. The summary omits their steps and
    /// annotations.
    pub unread: Vec<String>,
    /// The names of the run's artifacts, or `None` if they could not be listed.
    pub artifacts: Option<Vec<String>>,
    /// The evaluated `environment.url` of each job, by job ID.
    pub urls: BTreeMap<String, String>,
    /// Suggested follow-up commands.
    pub next: Vec<String>,
}

/// A failed job in the JSON summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailedJob {
    pub job: String,
    pub name: String,
    /// The failure class, such as `user`, `timeout` or `agent_lost`.
    pub class: String,
    pub message: String,
    /// True if `continue-on-error` allows the failure.
    pub allowed: bool,
    /// The failed steps. Empty if the job's result could not be read.
    pub steps: Vec<FailedStep>,
    /// True if the job was assigned to an agent and may therefore have a log.
    #[serde(skip)]
    has_begun: bool,
}

/// A failed step in the JSON summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailedStep {
    /// The step's number for `stead logs --step`. `None` for an implicit step, such as starting
    /// containers.
    pub step: Option<u32>,
    pub name: String,
    pub message: String,
}

/// An annotation in the JSON summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JobAnnotation {
    pub job: String,
    pub level: String,
    pub message: String,
    pub title: Option<String>,
    pub file: Option<String>,
    pub line: Option<u32>,
    pub column: Option<u32>,
}

/// Details of a run that are not part of its job rows, collected from job results and the artifact
/// list.
#[derive(Clone, Debug, Default)]
pub struct RunDetails {
    /// The names of the run's artifacts, or `None` if they have not been listed.
    pub artifacts: Option<Vec<String>>,
    /// True if the artifacts have been downloaded to the `--artifacts` directory.
    pub is_fetched: bool,
    /// True if any job wrote to `$GITHUB_STEP_SUMMARY`.
    pub has_summary: bool,
    /// IDs of the jobs whose results could not be read.
    pub unread: Vec<String>,
    steps: BTreeMap<String, Vec<FailedStep>>,
    annotations: Vec<JobAnnotation>,
    urls: BTreeMap<String, String>,
}

impl RunDetails {
    /// Records the annotations, failed steps and environment URL of a finished job.
    pub fn add(&mut self, job: u64, result: &JobResult) {
        let job = JobId::from_counter(job).to_string();
        self.has_summary |= !result.summary.is_empty();
        if !result.environment_url.is_empty() {
            self.urls.insert(job.clone(), result.environment_url.clone());
        }
        for it in &result.annotations {
            let Annotation { level, message, title, file, line, column, .. } = it.clone();
            let remark =
                JobAnnotation { job: job.clone(), level, message, title, file, line, column };
            add_annotation(&mut self.annotations, remark, ANNOTATIONS_MAX, |it| &it.level);
        }
        let hung = cancelled_steps(result).filter(|_| failed_steps(result).count() == 0);
        let steps = failed_steps(result).chain(hung).map(|step| FailedStep {
            step: (step.index < STAGES_FROM).then(|| step.index + 1),
            name: step.name.clone(),
            message: step.message.clone(),
        });
        self.steps.insert(job, steps.collect());
    }
}

/// Job counts by conclusion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobCounts {
    pub total: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub cancelled: u64,
    pub skipped: u64,
    /// Jobs that had not finished when the command stopped following the run.
    pub unfinished: u64,
}

/// Step counts across all jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StepCounts {
    /// Steps that were executed, whether or not they are cacheable.
    pub executed: u64,
    /// Steps whose result came from the cache.
    pub cached: u64,
    pub skipped: u64,
}

/// Counts of the steps that declare a cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CacheableCounts {
    pub hit: u64,
    pub executed: u64,
}

impl RunDetails {
    /// The number of artifacts that have not been downloaded, or `None` if there are none.
    pub fn unfetched(&self) -> Option<u64> {
        let all = self.artifacts.as_ref().filter(|all| !all.is_empty() && !self.is_fetched);
        all.map(|all| all.len() as u64)
    }
}

/// The command that downloads the run's artifacts. For `run_args`, see [`Summary::with_details`].
pub fn download_command(run_args: &str) -> String {
    format!("stead artifacts get{run_args} --dir artifacts")
}

impl Summary {
    /// Summarizes a run from its jobs.
    pub fn new<'a>(run: &v1::Run, jobs: impl Iterator<Item = &'a v1::Job>, wall_ms: u64) -> Self {
        let mut summary = Self {
            run: (run.run_id > 0).then(|| RunId::from_counter(run.run_id).to_string()),
            result: run.conclusion().to_model().map_or(UNKNOWN, Conclusion::as_str),
            part: (!run.part.is_empty()).then(|| run.part.clone()),
            cancel_reason: (!run.cancel_reason.is_empty()).then(|| run.cancel_reason.clone()),
            wall_ms,
            ..Self::default()
        };
        for job in jobs {
            summary.jobs.total += 1;
            match job.conclusion().to_model() {
                Some(Conclusion::Success) => summary.jobs.succeeded += 1,
                Some(Conclusion::Failure) => summary.jobs.failed += 1,
                Some(Conclusion::Skipped) => summary.jobs.skipped += 1,
                Some(Conclusion::Cancelled) => summary.jobs.cancelled += 1,
                None => summary.jobs.unfinished += 1,
            }
            if job.has_failed() {
                summary.failures.push(FailedJob {
                    job: JobId::from_counter(job.job_id).to_string(),
                    name: job.name.clone(),
                    class: job.failure_class_name().to_owned(),
                    message: job.message.clone(),
                    allowed: job.is_allowed_failure(),
                    steps: Vec::new(),
                    has_begun: job.started_ms > 0 || job.attempt > 0,
                });
            }
            summary.steps.executed += u64::from(job.steps_executed);
            summary.steps.cached += u64::from(job.steps_cached);
            summary.steps.skipped += u64::from(job.steps_skipped);
            summary.cacheable.hit += u64::from(job.steps_cached);
            summary.cacheable.executed += u64::from(job.cacheable_executed);
        }
        summary
    }

    /// Adds the run's details and the suggested commands. `run_args` are the arguments that select
    /// the run in those commands, such as ` run-7`.
    pub fn with_details(mut self, left: RunDetails, run_args: &str) -> Self {
        let has_unfetched = left.unfetched().is_some();
        let RunDetails {
            artifacts,
            is_fetched: _,
            has_summary,
            unread,
            mut steps,
            annotations,
            urls,
        } = left;
        for failed in &mut self.failures {
            failed.steps = steps.remove(&failed.job).unwrap_or_default();
        }
        let logs = self
            .failures
            .iter()
            .filter(|it| it.has_begun)
            .map(|it| format!("stead logs{run_args} {}", it.job));
        let others = [
            (has_unfetched, download_command(run_args)),
            (has_summary, format!("stead summary{run_args}")),
            (matches!(self.result, "failure" | "cancelled"), format!("stead explain{run_args}")),
        ];
        let others = others.into_iter().filter_map(|(fits, command)| fits.then_some(command));
        let next = logs.chain(others).chain(self.in_progress_commands(run_args)).collect();
        Self { next, artifacts, annotations, unread, urls, ..self }
    }

    /// The commands that watch and cancel the run. Empty if the run has finished.
    pub fn in_progress_commands(&self, run_args: &str) -> Vec<String> {
        let force = if self.cancel_reason.is_some() { " --force" } else { "" };
        let all = [format!("stead watch{run_args}"), format!("stead cancel{run_args}{force}")];
        all.into_iter().filter(|_| self.result == UNKNOWN).collect()
    }

    /// Serializes the summary as one line of JSON.
    pub fn json(&self) -> String {
        serde_json::to_string(self).expect("numbers and plain strings are always JSON")
    }

    /// Formats the summary for the terminal. If the run has several jobs, the text repeats the
    /// names of the failed jobs, because their result lines may have scrolled out of view.
    pub fn text(&self) -> String {
        let format_counts = |counts: &[(u64, &str)]| {
            let some = counts.iter().filter(|(number, _)| *number > 0);
            let some: Vec<String> = some.map(|(number, word)| format!("{number} {word}")).collect();
            if some.is_empty() { "none".to_owned() } else { some.join(", ") }
        };
        let JobCounts { total, succeeded, failed, cancelled, skipped, unfinished } = self.jobs;
        let allowed = self.failures.iter().filter(|it| it.allowed).count() as u64;
        let jobs = format_counts(&[
            (succeeded, "succeeded"),
            (failed - allowed, "failed"),
            (allowed, "failed (allowed)"),
            (cancelled, "cancelled"),
            (skipped, "skipped"),
            (unfinished, "unfinished"),
        ]);
        let StepCounts { executed, cached, skipped } = self.steps;
        let steps =
            format_counts(&[(executed, "executed"), (cached, "cached"), (skipped, "skipped")]);
        let (run, result, wall) =
            (self.run.as_deref().unwrap_or("no run"), self.result, duration(self.wall_ms));
        let result = if result == UNKNOWN {
            "not finished after".to_owned()
        } else {
            format!("{result} in")
        };
        let mut text = format!("{run}: {result} {wall}; jobs: {jobs}; steps: {steps}");
        // Break a long line between the groups of counts.
        for part in ["steps", "jobs"] {
            if text.lines().next().is_some_and(|line| line.len() > LINE_CHARS_MAX) {
                text = text.replace(&format!("; {part}"), &format!("\n  {part}"));
            }
        }
        let failed = self.failures.iter().filter(|it| !it.allowed && total > 1);
        let mut names: Vec<_> = failed.take(NAMES_MAX + 1).map(|it| clean(&it.name)).collect();
        if let Some(more) = names.get_mut(NAMES_MAX) {
            *more = "…".into();
        }
        if !names.is_empty() {
            text += &format!("\n  failed: {}", names.join(", "));
        }
        text.extend(self.cancel_reason.iter().map(|why| format!("\n  cancelled: {}", clean(why))));
        text + "\n"
    }
}

/// The steps that were running when the job timed out or was cancelled. Background steps can make
/// this more than one step.
pub fn cancelled_steps(result: &JobResult) -> impl Iterator<Item = &StepResult> {
    result.steps.iter().filter(|step| step.conclusion == "cancelled")
}

/// Steps whose failure failed the job.
pub fn failed_steps(result: &JobResult) -> impl Iterator<Item = &StepResult> {
    result.steps.iter().filter(|step| step.conclusion == "failure")
}

/// The `--json` output for a run that was started or cancelled without waiting. `run_args` are the
/// options that select the farm, such as ` --data-dir state`.
pub fn in_progress_json(run: RunId, run_args: &str, subcommands: &[&str]) -> serde_json::Value {
    let next =
        Vec::from_iter(subcommands.iter().map(|verb| format!("stead {verb}{run_args} {run}")));
    serde_json::json!({ "run": run.to_string(), "next": next })
}

/// The status symbol for a conclusion.
pub fn status_symbol(conclusion: Option<Conclusion>) -> &'static str {
    match conclusion {
        Some(Conclusion::Success) => "✓",
        Some(Conclusion::Failure) => "✗",
        Some(Conclusion::Cancelled) => "■",
        Some(Conclusion::Skipped) => "-",
        None => "?",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_object_has_the_promised_shape() {
        let want = r#"{"run":"run-3","result":"failure","part":null,"cancel_reason":null,"wall_ms":1234,"jobs":{"total":4,"succeeded":1,"failed":1,"cancelled":1,"skipped":1,"unfinished":0},"steps":{"executed":3,"cached":2,"skipped":4},"cacheable":{"hit":2,"executed":1},"failures":[{"job":"job-2","name":"te\nst","class":"user","message":"exit code 1","allowed":false,"steps":[]}],"annotations":[],"unread":[],"artifacts":["dist"],"urls":{},"next":["stead logs run-3 job-2","stead artifacts get run-3 --dir artifacts","stead explain run-3"]}"#;
        let artifacts = || Some(vec!["dist".into()]);
        let left = |is_fetched| {
            summary().with_details(
                RunDetails { artifacts: artifacts(), is_fetched, ..RunDetails::default() },
                " run-3",
            )
        };
        assert_eq!(left(false).json(), want);
        assert_eq!(left(true).next, ["stead logs run-3 job-2", "stead explain run-3"]);
    }

    #[test]
    fn text_omits_zero_counts() {
        assert_eq!(
            summary().text(),
            "run-3: failure in 1.2s; jobs: 1 succeeded, 1 failed, 1 cancelled, 1 skipped\n  \
             steps: 3 executed, 2 cached, 4 skipped\n  failed: te st\n"
        );
        let long = Summary { run: Some("run-1000000".to_owned()), ..summary() }.text();
        assert!(long.starts_with("run-1000000: failure in 1.2s\n  jobs: 1 succ"), "{long}");
        let run = v1::Run { run_id: 1, conclusion: 1, ..Default::default() };
        let one = job("a", v1::Conclusion::Success, (1, 0, 0, 0));
        let text = Summary::new(&run, std::iter::once(&one), 40).text();
        assert_eq!(text, "run-1: success in 40ms; jobs: 1 succeeded; steps: 1 executed\n");
    }

    #[test]
    fn unfinished_run_is_not_reported_as_cancelled() {
        let run = v1::Run { run_id: 1, ..Default::default() };
        let left = Summary::new(&run, [v1::Job::default()].iter(), 40);
        assert_eq!(
            left.text(),
            "run-1: not finished after 40ms; jobs: 1 unfinished; steps: none\n"
        );
        let next = left.with_details(RunDetails::default(), " run-1").next;
        assert_eq!(next, ["stead watch run-1", "stead cancel run-1"]);
    }

    fn summary() -> Summary {
        let run =
            v1::Run { run_id: 3, conclusion: v1::Conclusion::Failure.into(), ..Default::default() };
        Summary::new(&run, jobs().iter(), 1234)
    }

    fn jobs() -> Vec<v1::Job> {
        let mut jobs = vec![
            job("build", v1::Conclusion::Success, (2, 2, 0, 1)),
            job("te\nst", v1::Conclusion::Failure, (1, 0, 4, 0)),
            job("c", v1::Conclusion::Cancelled, (0, 0, 0, 0)),
            job("d", v1::Conclusion::Skipped, (0, 0, 0, 0)),
        ];
        jobs[3].started_ms = 0;
        (jobs[1].job_id, jobs[1].message) = (2, "exit code 1".to_owned());
        jobs[1].failure_class = v1::FailureClass::User.into();
        jobs
    }

    fn job(
        name: &str,
        conclusion: v1::Conclusion,
        (executed, cached, skipped, cacheable): (u32, u32, u32, u32),
    ) -> v1::Job {
        v1::Job {
            name: name.to_owned(),
            conclusion: conclusion.into(),
            started_ms: 1_000,
            finished_ms: 2_500,
            steps_executed: executed,
            steps_cached: cached,
            steps_skipped: skipped,
            cacheable_executed: cacheable,
            ..Default::default()
        }
    }
}
