//! Identifies the job that a forge's own runner has received, and determines its trust level.

use steading_core::{ForgeJob, RunnerTitle};
use steading_model::Trust;
use steading_proto::forge::ForgeError;
use steading_proto::v1;

use super::bridge_state::{Api, Link};
use crate::runs::intake::trust::{ForgeJobSource, of_forge};

/// The identity of the job that a runner has received.
#[derive(Debug)]
pub(crate) enum JobIdentity {
    /// Forgejo and Gitea do not reveal which job their own runner has.
    Unknown,
    Known(ForgeJob, RunnerTitle),
    /// The job's repository is outside the bridge's scope.
    OutOfScope,
}

impl Link {
    /// Identifies the job from what the runner reported before any step ran. The report only names
    /// the workflow run; its actor and source repository are fetched from GitHub.
    pub(crate) async fn identify_job(
        &self,
        reported: &v1::BeginJobRequest,
    ) -> Result<JobIdentity, ForgeError> {
        let Api::GitHub(github) = &self.api else { return Ok(JobIdentity::Unknown) };
        let is_name = |part: &str| {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            part.bytes().all(is_plain) && part.bytes().any(|byte| byte != b'.')
        };
        let named = reported.repository.split_once('/').filter(|(a, b)| is_name(a) && is_name(b));
        let state = self.farm.replica.view();
        let project = state.project(&self.definition.project.name);
        let Some(project) =
            project.filter(|_| named.is_some() && github.keys.covers(&reported.repository))
        else {
            return Ok(JobIdentity::OutOfScope);
        };
        let key = (reported.repository.to_ascii_lowercase(), reported.run_id);
        let run = match github.runs.get(&key) {
            Some(run) => run,
            None => self.for_agent("whose", github.run(&key.0, key.1)).await?,
        };
        github.runs.insert(key, run.clone(), 1);
        let short =
            ["refs/heads/", "refs/tags/"].iter().find_map(|it| reported.r#ref.strip_prefix(it));
        let origin = ForgeJobSource {
            repository: &reported.repository,
            head: run.head_repository.as_ref().map(|it| it.full_name.as_str()),
            actor: run.actor.as_ref().map_or("", |it| &it.login),
            event: &run.event,
            git_ref: &reported.r#ref,
            is_confirmed: short.is_some() && short == run.head_branch.as_deref(),
            bases: [&reported.base_ref, &reported.default_branch],
        };
        let (trust, refs) = of_forge(project, &origin, self.definition.foreign);
        let (repository, workflow) = (reported.repository.clone(), run.name.unwrap_or_default());
        let title = RunnerTitle {
            name: format!("{repository}: {workflow} / {}", reported.job),
            link: format!("{}/{repository}/actions/runs/{}", github.server(), reported.run_id),
        };
        let job = ForgeJob {
            repository,
            run: reported.run_id,
            attempt: reported.run_attempt,
            trust,
            refs,
        };
        Ok(JobIdentity::Known(job, title))
    }

    /// Returns the reason if a job with this trust level must not run on this bridge's agents.
    pub(crate) fn refusal(&self, trust: Trust) -> Option<String> {
        (trust == Trust::Foreign && !self.definition.foreign).then(|| {
            "this job comes from a fork or Dependabot, and cannot run on a machine shared with \
             trusted jobs: use the label of a bridge that was created with `--foreign`"
                .to_owned()
        })
    }
}
