//! What GitHub says of the runs of workflows: whose they are, and whether one may run again.

use serde::Deserialize;
use serde_json::Value;
use steading_core::ForgeJob;
use steading_proto::forge::{ForgeError, Method};

use super::GitHub;

/// Pages of a run's jobs that are read: of a larger one nothing is run again.
const PAGES_MAX: u32 = 20;
const PAGE_JOBS: usize = 100;

#[derive(Clone, Debug, Deserialize)]
pub(in crate::bridges) struct WorkflowRun {
    pub(in crate::bridges) name: Option<String>,
    pub(in crate::bridges) event: String,
    pub(in crate::bridges) head_branch: Option<String>,
    /// None where it was deleted.
    pub(in crate::bridges) head_repository: Option<Repository>,
    pub(in crate::bridges) actor: Option<Actor>,
    #[serde(default)]
    run_attempt: u32,
    status: Option<String>,
    conclusion: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(in crate::bridges) struct Repository {
    pub(in crate::bridges) full_name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(in crate::bridges) struct Actor {
    pub(in crate::bridges) login: String,
}

#[derive(Deserialize)]
struct Jobs {
    jobs: Vec<Job>,
}

/// Its times are in UTC, and written alike.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Job {
    conclusion: Option<String>,
    runner_name: Option<String>,
    labels: Vec<String>,
    started_at: Option<String>,
    completed_at: Option<String>,
}

/// What became of jobs that lost their machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::bridges) enum Rerun {
    /// GitHub refuses until all of the workflow has ended.
    Later,
    Begun,
    /// Somebody else did it, or something else failed too.
    Never,
}

impl GitHub {
    /// Has the failed jobs of a run's first attempt run again, if each of them lost its machine here. `is_lost`
    /// says that of a runner's name; `may_repeat` of a label whether its jobs may run twice.
    pub(in crate::bridges) async fn rerun(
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

    pub(in crate::bridges) async fn run(
        &self,
        repository: &str,
        run: u64,
    ) -> Result<WorkflowRun, ForgeError> {
        self.keys.rest(Method::GET, &format!("repos/{repository}/actions/runs/{run}")).await
    }
}

/// GitHub runs again what failed or was cancelled, and what needs that: which is not told, but began after it.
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
    fn no_job_runs_again_with_a_lost_one_unless_its_label_allows_it() {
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
            let said =
                format!("{:?} {:?} {:?}", beside.conclusion, beside.labels, beside.started_at);
            let jobs = [job("failure", "acme-spot", 20), beside];
            assert_eq!(
                may_run_again(&jobs, |it| it == "runner-20", |it| it == "acme-spot"),
                may,
                "{said}"
            );
        }
    }
}
