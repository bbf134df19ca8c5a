//! Looks up GitHub workflow runs to determine their origin, and re-runs jobs that lost their
//! machines.

use serde::Deserialize;
use serde_json::Value;
use steading_core::ForgeJob;
use steading_proto::forge::{ForgeError, Method};

use super::GitHub;

/// Maximum number of pages read from a run's job list. A run with more jobs is never re-run.
const PAGES_MAX: u32 = 20;
const PAGE_JOBS: usize = 100;

#[derive(Clone, Debug, Deserialize)]
pub(in crate::forge::bridges) struct WorkflowRun {
    pub(in crate::forge::bridges) name: Option<String>,
    pub(in crate::forge::bridges) event: String,
    pub(in crate::forge::bridges) head_branch: Option<String>,
    /// `None` if the repository was deleted.
    pub(in crate::forge::bridges) head_repository: Option<Repository>,
    pub(in crate::forge::bridges) actor: Option<Actor>,
    #[serde(default)]
    run_attempt: u32,
    status: Option<String>,
    conclusion: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(in crate::forge::bridges) struct Repository {
    pub(in crate::forge::bridges) full_name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(in crate::forge::bridges) struct Actor {
    pub(in crate::forge::bridges) login: String,
}

#[derive(Deserialize)]
struct Jobs {
    jobs: Vec<Job>,
}

/// A job of a workflow run. All timestamps have the same UTC format, so they can be compared as
/// strings.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Job {
    conclusion: Option<String>,
    runner_name: Option<String>,
    labels: Vec<String>,
    started_at: Option<String>,
    completed_at: Option<String>,
}

/// The result of trying to re-run jobs that lost their machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::forge::bridges) enum Rerun {
    /// GitHub rejects a re-run until the whole workflow run has ended.
    Later,
    Begun,
    /// The run was already re-run, or cannot be re-run safely, for example because another job also
    /// failed.
    Never,
}

impl GitHub {
    /// Re-runs the failed jobs of a workflow run's first attempt, if every one of them lost its
    /// machine on this farm.
    ///
    /// `is_lost` tests a runner's name. `may_repeat` tests whether jobs with a given label may run
    /// twice.
    pub(in crate::forge::bridges) async fn rerun(
        &self,
        job: &ForgeJob,
        is_lost: impl Fn(&str) -> bool,
        may_repeat: impl Fn(&str) -> bool,
    ) -> Result<Rerun, ForgeError> {
        let run = match self.run(&job.repository, job.run).await {
            Err(error) if error.status() == Some(404) => return Ok(Rerun::Never),
            run => run?,
        };
        if run.run_attempt != job.attempt {
            return Ok(Rerun::Never);
        } else if run.status.as_deref() != Some("completed") {
            return Ok(Rerun::Later);
        } else if run.conclusion.as_deref() != Some("failure") {
            return Ok(Rerun::Never);
        }
        let path = format!("repos/{}/actions/runs/{}", job.repository, job.run);
        let mut all = Vec::new();
        for page in 1..=PAGES_MAX {
            let jobs =
                format!("{path}/attempts/{}/jobs?per_page={PAGE_JOBS}&page={page}", job.attempt);
            let jobs: Jobs = self.keys.rest(Method::GET, &jobs).await?;
            let is_last = jobs.jobs.len() < PAGE_JOBS;
            all.extend(jobs.jobs);
            if is_last && may_run_again(&all, &is_lost, &may_repeat) {
                self.keys.rest::<Value>(Method::POST, &format!("{path}/rerun-failed-jobs")).await?;
                return Ok(Rerun::Begun);
            } else if is_last {
                break;
            }
        }
        Ok(Rerun::Never)
    }

    pub(in crate::forge::bridges) async fn run(
        &self,
        repository: &str,
        run: u64,
    ) -> Result<WorkflowRun, ForgeError> {
        self.keys.rest(Method::GET, &format!("repos/{repository}/actions/runs/{run}")).await
    }
}

/// Whether a re-run would repeat only lost jobs and jobs that may run twice.
///
/// GitHub re-runs failed and cancelled jobs and their dependents. The API does not list
/// dependencies, so any job that started after the first failure counts as a dependent.
fn may_run_again(
    jobs: &[Job],
    is_lost: impl Fn(&str) -> bool,
    may_repeat: impl Fn(&str) -> bool,
) -> bool {
    let went_well = |job: &Job| matches!(job.conclusion.as_deref(), Some("success" | "skipped"));
    let first_loss =
        jobs.iter().filter(|it| !went_well(it)).filter_map(|it| it.completed_at.as_ref()).min();
    jobs.iter().all(|job| {
        let may_repeat = job.labels.iter().any(|label| may_repeat(label));
        match job.conclusion.as_deref() {
            Some("skipped") => true,
            Some("success") => {
                may_repeat || first_loss.is_none_or(|it| job.started_at.as_ref() < Some(it))
            }
            Some("cancelled") => may_repeat,
            Some(_) | None => job.runner_name.as_deref().is_some_and(&is_lost),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rerun_repeats_other_jobs_only_if_their_label_allows_it() {
        let job = |conclusion: &str, label: &str, minute: u32| Job {
            conclusion: Some(conclusion.into()),
            runner_name: Some(format!("runner-{minute}")),
            labels: vec![label.into()],
            started_at: Some(format!("2026-01-01T10:{minute}:00Z")),
            completed_at: Some(format!("2026-01-01T10:{}:00Z", minute + 5)),
        };
        for (beside, may) in [
            (job("success", "acme", 21), true),
            (job("success", "acme", 25), false),
            (job("success", "acme-spot", 30), true),
            (job("skipped", "acme", 30), true),
            (job("cancelled", "acme", 21), false),
            (job("cancelled", "acme-spot", 21), true),
            (job("failure", "acme-spot", 21), false),
        ] {
            let case =
                format!("{:?} {:?} {:?}", beside.conclusion, beside.labels, beside.started_at);
            let jobs = [job("failure", "acme-spot", 20), beside];
            assert_eq!(
                may_run_again(&jobs, |it| it == "runner-20", |it| it == "acme-spot"),
                may,
                "{case}"
            );
        }
    }
}
