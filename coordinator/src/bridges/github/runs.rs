//! What GitHub says of the runs of workflows: whose they are, and whether one may run again.

use serde::Deserialize;
use serde_json::Value;
use steading_core::{ForgeJob, Title};
use steading_model::Trust;
use steading_proto::forge::{ForgeError, Method};
use steading_proto::v1;

use super::super::link::{Api, Link};
use super::GitHub;
use crate::intake::trust::{Origin, of_forge};

/// Pages of a run's jobs that are read: of a larger one nothing is run again.
const PAGES_MAX: u32 = 20;
const PAGE_JOBS: usize = 100;

#[derive(Clone, Debug, Deserialize)]
pub(super) struct WorkflowRun {
    name: Option<String>,
    event: String,
    head_branch: Option<String>,
    /// None where it was deleted.
    head_repository: Option<Repository>,
    actor: Option<Actor>,
    #[serde(default)]
    run_attempt: u32,
    status: Option<String>,
    conclusion: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Actor {
    login: String,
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

/// Whose job a runner has got.
#[derive(Debug)]
pub(crate) enum Whose {
    /// Forgejo and Gitea do not tell of their own runners.
    Unknown,
    Known(ForgeJob, Title),
    /// It is none that this bridge could have.
    Elsewhere,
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

impl Link {
    /// `said`: by the runner, before anything of the job has run. It names the run; who is behind that, GitHub
    /// is asked.
    pub(crate) async fn whose(&self, said: &v1::BeginJobRequest) -> Result<Whose, ForgeError> {
        let Api::GitHub(github) = &self.api else { return Ok(Whose::Unknown) };
        let is_name = |part: &str| {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            part.bytes().all(is_plain) && part.bytes().any(|byte| byte != b'.')
        };
        let named = said.repository.split_once('/').filter(|(a, b)| is_name(a) && is_name(b));
        let state = self.farm.replica.view();
        let project = state.project(&self.definition.project.name);
        let Some(project) =
            project.filter(|_| named.is_some() && github.keys.covers(&said.repository))
        else {
            return Ok(Whose::Elsewhere);
        };
        let key = (said.repository.to_ascii_lowercase(), said.run_id);
        let run = match github.runs.get(&key) {
            Some(run) => run,
            None => self.for_agent("whose", github.run(&key.0, key.1)).await?,
        };
        github.runs.insert(key, run.clone(), 1);
        let short = ["refs/heads/", "refs/tags/"].iter().find_map(|it| said.r#ref.strip_prefix(it));
        let origin = Origin {
            repository: &said.repository,
            head: run.head_repository.as_ref().map(|it| it.full_name.as_str()),
            actor: run.actor.as_ref().map_or("", |it| &it.login),
            event: &run.event,
            git_ref: &said.r#ref,
            is_confirmed: short.is_some() && short == run.head_branch.as_deref(),
            bases: [&said.base_ref, &said.default_branch],
        };
        let (trust, refs) = of_forge(project, &origin, self.definition.foreign);
        let (repository, workflow) = (said.repository.clone(), run.name.unwrap_or_default());
        let title = Title {
            name: format!("{repository}: {workflow} / {}", said.job),
            link: format!("{}/{repository}/actions/runs/{}", github.server(), said.run_id),
        };
        let job = ForgeJob { repository, run: said.run_id, attempt: said.run_attempt, trust, refs };
        Ok(Whose::Known(job, title))
    }

    /// Why a job of this trust must not run on this bridge's agents.
    pub(crate) fn refusal(&self, trust: Trust) -> Option<String> {
        (trust == Trust::Foreign && !self.definition.foreign).then(|| {
            "this job is a fork's or Dependabot's, and the runner is on a machine that others' jobs trust: give \
             it the label of a bridge that was made with `--foreign`"
                .to_owned()
        })
    }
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

    async fn run(&self, repository: &str, run: u64) -> Result<WorkflowRun, ForgeError> {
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
