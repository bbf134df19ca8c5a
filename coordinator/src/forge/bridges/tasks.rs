//! Runs Forgejo and Gitea jobs with the farm's own executor.
//!
//! The leader takes a task (the forge's term for a job) from the forge and admits the task as a
//! workflow with one job. Every attempt reports under the same runner registration, so the forge
//! sees one job.
//!
//! # Design
//!
//! - The leader, rather than an agent, takes the task, so that the task is planned, assigned a
//!   trust level and placed like any other run. An untrusted task never reaches a regular agent,
//!   and a task's secrets are stored encrypted in the object store.
//! - Gitea never hands out a task twice. A task is lost if the leader crashes between Gitea's
//!   response and the Raft commit. A leadership transfer or a clean shutdown waits until the task
//!   is committed (`Replica::keep_leading`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use steading_base::{Backoff, now_ms};
use steading_core::{EphemeralRunner, ForgeJob, NewJob, NewRun, Proposal, Rejection};
use steading_model::limits::{NAME_BYTES_MAX, truncate_utf8};
use steading_model::{Conclusion, DigestFunction, Forge, Trust};
use steading_proto::forge::ForgeError;
use steading_proto::forge::runner_v1::{LogRow, Runner, Task, TaskState};
use steading_raft::ProposeError;
use steading_workflow::job::{EndedJob, EphemeralRunnerSpec};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::bridge_state::{FORGE_BACKOFF, Link};
use super::capacity::agent_requirements;
use super::gitea::Gitea;
use crate::runs::intake::documents::{ParsedSubmission, ProjectDocuments};
use crate::runs::intake::forge_task::plan_task;
use crate::runs::intake::planner::Results;
use crate::runs::intake::submission::{ForgeContexts, Submission};
use crate::runs::intake::trust::{ForgeJobSource, of_forge};

/// Interval between checks for waiting jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long to leave a job without labels to other runners. Such a job calls a reusable workflow,
/// which other runners can execute. Jobs queued behind it wait as well.
const UNLABELED_JOB_DELAY: Duration = Duration::from_secs(10);

/// Time limit for admitting a task that the forge has handed out. Well below the time after which
/// the forge considers the task dead.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The names under which forges include a job's own token in its secrets.
const TOKENS: [&str; 3] = ["GITHUB_TOKEN", "GITEA_TOKEN", "FORGEJO_TOKEN"];

/// A task taken from the forge, with the credentials that an attempt needs to report on it.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct TakenTask {
    pub(crate) runner: Runner,
    pub(crate) task: i64,
    pub(crate) runtime_token: String,
}

/// Takes jobs with this label whenever the farm has capacity, until `stop` is cancelled.
pub(super) async fn take(link: &Link, gitea: &Gitea, label: &str, stop: &CancellationToken) {
    let (about, mut backoff) = (format!("take {label}"), FORGE_BACKOFF);
    let mut taker =
        TaskFetcher { link, gitea, label, runner: None, may_have_lost_task: true, unlabeled: None };
    while !stop.is_cancelled() {
        let took = taker.take_one().await;
        if let Ok(false) = took {
            stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
        }
        link.record_and_back_off(&about, took.map(drop), &mut backoff, stop).await;
    }
}

struct TaskFetcher<'a> {
    link: &'a Link,
    gitea: &'a Gitea,
    label: &'a str,
    /// The runner that is registered for this label and has no task yet. It is stored as the
    /// label's session.
    runner: Option<Runner>,
    /// Whether the forge may have assigned the runner a task whose response was lost.
    may_have_lost_task: bool,
    /// The ID of the newest job without labels, and when it was first seen.
    unlabeled: Option<(u64, Instant)>,
}

impl TaskFetcher<'_> {
    async fn take_one(&mut self) -> anyhow::Result<bool> {
        let Self { link, gitea, label, .. } = *self;
        if self.may_have_lost_task {
            self.runner = link.session(label).await?;
            // Forgejo redelivers a lost task. Gitea does not, and would never give this runner
            // another task, so replace the runner.
            if let Some(runner) = self.runner.take_if(|_| gitea.forge == Forge::Gitea) {
                gitea.delete(runner.id).await?;
                link.store_session(label, None::<&Runner>).await?;
            }
            self.may_have_lost_task = self.runner.is_some();
        }
        if !self.may_have_lost_task && !self.is_wanted().await? {
            return Ok(false);
        }
        // Gitea hands out a task only once, so keep the leadership until the task is in the Raft
        // log.
        let Some(_leads) = link.farm.replica.keep_leading().await else { return Ok(false) };
        self.may_have_lost_task = true;
        let runner = match self.runner.take() {
            Some(runner) => runner,
            None => {
                let name = format!("{}{}-{label}", link.prefix(), link.name);
                let runner = gitea.register(&name, label).await?;
                if let Err(error) = link.store_session(label, Some(&runner)).await {
                    gitea.delete(runner.id).await?;
                    return Err(error);
                }
                runner
            }
        };
        let took = match runner.fetch_task().await {
            Ok(Some(task)) => self.admit(runner, task).await.map(|()| true)?,
            Ok(None) => {
                self.runner = Some(runner);
                false
            }
            Err(error) if error.is_runner_deleted() => {
                link.store_session(label, None::<&Runner>).await.map(|()| false)?
            }
            Err(error) => return Err(error.into()),
        };
        self.may_have_lost_task = false;
        Ok(took)
    }

    /// Whether to request a task now. The forge hands out the oldest matching job, so the bridge
    /// cannot choose one.
    async fn is_wanted(&mut self) -> Result<bool, ForgeError> {
        let has_room = self.link.capacity(&self.link.farm.replica.view(), self.label) > 0;
        let jobs = self.gitea.cached_jobs().await?;
        let misfit = jobs.iter().find_map(|job| job.label_mismatch(self.label));
        self.link.set_problem(&format!("misfit {}", self.label), misfit);
        let fitting = || jobs.iter().filter(|job| job.fits(self.label));
        if !has_room || fitting().all(|job| job.has_no_labels()) {
            return Ok(false);
        }
        // Wait if any job without labels is queued, whatever its position. The list is slightly
        // stale, so the jobs ahead of it may be gone and the forge could hand it out next.
        let Some(unlabeled) = fitting().rfind(|job| job.has_no_labels()) else { return Ok(true) };
        let known = self.unlabeled.filter(|(id, _)| *id == unlabeled.id);
        let (_, since) = *self.unlabeled.insert(known.unwrap_or((unlabeled.id, Instant::now())));
        Ok(since.elapsed() >= UNLABELED_JOB_DELAY)
    }

    /// Admits the task as a run, or fails the task on the forge with the reason.
    async fn admit(&self, runner: Runner, mut task: Task) -> anyhow::Result<()> {
        let Self { link, label, .. } = *self;
        let runtime_token = take_tokens(&mut task);
        let taken = TakenTask { runner, task: task.id, runtime_token };
        let (task, until) = (Arc::new(task), Instant::now() + ADMIT_TIMEOUT);
        let mut backoff = Backoff::new(POLL_INTERVAL, ADMIT_TIMEOUT / 10);
        let why = loop {
            let error = match self.propose(&taken, &task).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            match error.downcast_ref() {
                Some(ProposeError::Rejected(Rejection::ProvisionedCountStale)) => continue,
                Some(ProposeError::Busy) if Instant::now() < until => (),
                None if Instant::now() < until && !error.is::<UnsupportedTask>() => (),
                // The proposal may still have been committed, in which case the next leader runs
                // the task.
                Some(ProposeError::Unknown | ProposeError::Stopped) => return Err(error),
                Some(ProposeError::NotLeader) if self.gitea.forge == Forge::Forgejo => {
                    return Err(error);
                }
                Some(_) | None => break format!("{error:#}"),
            }
            backoff.wait().await;
        };
        tracing::info!(bridge = link.name, task = taken.task, why, "rejected a job from the forge");
        taken.end(Conclusion::Failure, &format!("Steading cannot run this job: {why}")).await?;
        link.store_session(label, None::<&Runner>).await
    }

    async fn propose(&self, taken: &TakenTask, task: &Arc<Task>) -> anyhow::Result<()> {
        let Self { link, label, .. } = *self;
        let (it, state) = (&link.definition, link.farm.replica.view());
        let project = state
            .project(&it.project.name)
            .ok_or(UnsupportedTask("the bridge's project was removed".into()))?;
        let context = Value::Object(task.context.clone());
        let text = |pointer: &str| context.pointer(pointer).and_then(Value::as_str).unwrap_or("");
        let repository = text("/repository");
        let origin = ForgeJobSource {
            repository,
            head: head_of(&context["event"], repository),
            actor: text("/actor"),
            event: cause_of(&context["event"], text("/event_name")),
            git_ref: text("/ref"),
            is_confirmed: true,
            bases: [text("/base_ref"), text("/event/repository/default_branch")],
        };
        let (trust, refs) = of_forge(project, &origin, it.foreign);
        let (run, attempt) = (text("/run_id").parse(), text("/run_attempt").parse());
        let (run, attempt, scope) = (run.unwrap_or(0), attempt.unwrap_or(1), refs[0].clone());
        let job = ForgeJob { repository: repository.to_owned(), run, attempt, trust, refs };
        let hire = EphemeralRunner {
            registration: link.seal(taken)?,
            job: Some(job),
            ..link.new_hire(label)
        };

        let (labels, spot) = agent_requirements(
            it.labels
                .get(label)
                .context("the runner bridge no longer serves this job's `runs-on` label")?,
        );
        let (spec, mut planned) = (link.hired_spec(label).await?, Arc::clone(task));
        if trust == Trust::Foreign && !it.foreign {
            // Keep only the job's own token. The forge gives `pull_request_target` jobs all
            // secrets, but this job will run on an agent for untrusted jobs.
            Arc::make_mut(&mut planned).secrets.retain(|name, _| TOKENS.contains(&name.as_str()));
        }
        let page = format!("{}/{repository}/actions/runs/{}", spec.server, text("/run_number"));
        let documents = link.farm.documents.of(it.project.id.into());
        let plan = move || plan(&documents, &planned, &labels, &spec);
        let (submission, job, name) = steading_base::blocking(plan).await??;
        let name = format!("{repository}: {} / {name}", text("/workflow"));
        let title = [name, page].map(|text| truncate_utf8(&text, NAME_BYTES_MAX).to_owned());
        let run: NewRun =
            link.new_run(title.into(), submission, (trust == Trust::Foreign, &scope))?;
        let hired =
            link.farm.replica.view().bridge(&link.name).map_or(0, |bridge| bridge.provisioned);
        let (hire, run, job) = (hire.into(), run.into(), NewJob { spot: Some(spot), ..job }.into());
        link.farm
            .replica
            .propose(Proposal::ProvisionRunners { hire, hired, count: 1, run, job })
            .await?;
        Ok(())
    }
}

/// The repository that the event's commit comes from, if known.
fn head_of<'a>(event: &'a Value, repository: &'a str) -> Option<&'a str> {
    match (event.pointer("/pull_request/head"), event.pointer("/workflow_run/head_repository")) {
        // An AGit pull request, pushed to `refs/for/`, has no branch. Creating one takes neither a
        // fork nor write access.
        (Some(head), _) if head["label"] == "" => None,
        (Some(head), _) => head["repo"]["full_name"].as_str(),
        (None, Some(head)) => head["full_name"].as_str(),
        (None, None) => Some(repository),
    }
}

/// The name of the event that triggered a job. Forgejo reports only `workflow_call` for a job in a
/// reusable workflow, so the real event is inferred from the payload.
fn cause_of<'a>(event: &Value, name: &'a str) -> &'a str {
    let causes = [
        ("comment", "issue_comment"),
        ("pull_request", "pull_request_target"),
        ("workflow_run", "workflow_run"),
    ];
    let cause = causes.iter().find(|(key, _)| name == "workflow_call" && event.get(key).is_some());
    cause.map_or(name, |(_, cause)| cause)
}

/// A permanent reason why a task cannot run. Retrying does not help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UnsupportedTask(String);

/// Removes all tokens from the task's context, which is stored unencrypted. Returns the runtime
/// token, which artifact uploads use.
fn take_tokens(task: &mut Task) -> String {
    let mut runtime_token = String::new();
    task.context.retain(|name, value| {
        let text = value.as_str().unwrap_or_default().to_owned();
        if name == "token" {
            task.secrets.entry("GITHUB_TOKEN".to_owned()).or_insert(text);
        } else if name.ends_with("_runtime_token") && !text.is_empty() {
            runtime_token = text;
        }
        name != "token" && !name.ends_with("_token")
    });
    runtime_token
}

/// Plans and stores a task. Returns its submission, its only job and the forge's name for the job.
/// Blocks.
fn plan(
    documents: &ProjectDocuments,
    task: &Task,
    labels: &[String],
    spec: &EphemeralRunnerSpec,
) -> anyhow::Result<(steading_model::Digest, NewJob, String)> {
    let text = |name: &str| task.context.get(name).and_then(Value::as_str).unwrap_or("").to_owned();
    let mut github = Value::Object(task.context.clone());
    let file = Some(text("workflow")).filter(|it| !it.is_empty()).unwrap_or("workflow.yml".into());
    let needs: Vec<&str> = task.needs.keys().map(String::as_str).collect();
    let made = steading_workflow::convert_forge_job(
        &file,
        &task.workflow_payload,
        &needs,
        (labels, &github),
    );
    let made = made.map_err(UnsupportedTask)?;
    // Match the values that the forges' own runners provide.
    github["server_url"] = text("server_url").trim_end_matches('/').into();
    github["workflow"] = made.name.unwrap_or_else(|| file.clone()).into();
    let sealed = documents.all().sealer().seal(&task.secrets)?;
    let digest_of =
        |bytes| steading_cas::hash::digest_of(DigestFunction::Blake3, bytes).to_string();
    let submission = Submission {
        file,
        pipeline: made.text,
        // An empty source tree, because the job checks out its source from the forge.
        source: digest_of(b""),
        event_name: text("event_name"),
        git_ref: text("ref"),
        sha: text("sha"),
        repository: text("repository"),
        vars: task.vars.clone(),
        env: BTreeMap::from([(
            format!("{}_ACTIONS", spec.forge.to_uppercase()),
            "true".to_owned(),
        )]),
        secrets: digest_of(&sealed),
        of_forge: Some(ForgeContexts { github, inputs: made.inputs }),
        ..Submission::default()
    };
    let parsed =
        ParsedSubmission::new(submission).map_err(|error| UnsupportedTask(error.to_string()))?;
    let ended = |(key, need): (&String, &steading_proto::forge::runner_v1::Need)| {
        let (conclusion, outputs) =
            (need.result.unwrap_or(Conclusion::Failure), need.outputs.clone());
        let job = EndedJob { leg: 0, conclusion, class: None, continue_on_error: false, outputs };
        (key.clone(), vec![job])
    };
    let created: BTreeSet<String> = task.needs.keys().cloned().collect();
    let results = Results { ended: task.needs.iter().map(ended).collect(), created };
    let job = match plan_task(documents, &parsed, &results, spec) {
        Err(error) if !error.is_transient() => {
            return Err(UnsupportedTask(error.to_string()).into());
        }
        job => job?,
    };
    // Gitea 1.25.5 does not expand a matrix that an expression computes, and sends a single job
    // without a matrix. The only sign of this is that the job still reads the `matrix` context.
    let is_skipped = !made.condition_reads_matrix
        && job.decided.as_ref().is_some_and(|it| it.conclusion == Conclusion::Skipped);
    if made.lacks_matrix && !is_skipped && spec.forge == Forge::Gitea.as_str() {
        let why = "the job uses the `matrix` context, but Gitea sent no matrix values. Gitea \
             ignores a matrix that is computed with an expression such as `fromJSON`: list the \
             values in the workflow, or connect the repository with `stead project add`. If the job \
             has no matrix, remove its references to `matrix`";
        return Err(UnsupportedTask(why.to_owned()).into());
    }
    let stored = documents.put_many([&sealed[..], &parsed.submission.to_bytes()])?;
    Ok((*stored.last().context("the store returned no digest")?, job, made.job))
}

impl TakenTask {
    /// Whether the task is still open on the forge. This request does not count as a keep-alive.
    pub(super) async fn is_open(&self) -> Result<bool, ForgeError> {
        match self.runner.update_log((self.task, 0), &[], false).await {
            Err(error) if error.is_runner_deleted() => Ok(false),
            asked => asked.map(|_| true),
        }
    }

    /// Sends a keep-alive. Returns false if the forge has ended the task.
    pub(super) async fn keep_alive(&self) -> Result<bool, ForgeError> {
        let state = TaskState { id: self.task, ..TaskState::default() };
        match self.runner.update_task(&state, &BTreeMap::new()).await {
            Err(error) if error.is_runner_deleted() => Ok(false),
            updated => updated.map(|ended| ended.is_none()),
        }
    }

    /// Adds lines to the task's log.
    pub(super) async fn append_log(&self, text: &str, is_last: bool) -> Result<(), ForgeError> {
        let row = |line: &str| LogRow { time: Some(now_ms()), content: line.to_owned() };
        let rows: Vec<LogRow> = text.lines().map(row).collect();
        let index = self.runner.update_log((self.task, 0), &[], false).await?;
        match self.runner.update_log((self.task, index), &rows, is_last).await {
            // An attempt has already closed the log.
            Err(error) if error.is_log_closed() => Ok(()),
            appended => appended.map(drop),
        }
    }

    /// Ends the task, unless an attempt or the forge already has.
    pub(super) async fn end(&self, result: Conclusion, why: &str) -> Result<(), ForgeError> {
        let (result, stopped_at) = (Some(result), Some(now_ms()));
        let state = TaskState { id: self.task, result, stopped_at, steps: Vec::new() };
        let ended = async {
            self.append_log(why, true).await?;
            self.runner.update_task(&state, &BTreeMap::new()).await
        };
        match ended.await {
            Err(error) if !error.is_runner_deleted() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
