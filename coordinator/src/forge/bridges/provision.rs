//! Provisions one ephemeral runner for each job that waits at the forge.
//!
//! The number to provision is the forge's current count of waiting jobs minus the number of runners
//! that have no job yet. The bridge uses this count for Forgejo too, instead of binding each runner
//! to one job through Forgejo's job handles.
//!
//! Each runner is a run on the farm. The proposal that provisions runners includes the total number
//! of runs that the bridge has ever created. If two leaders provision runners for the same jobs,
//! the second proposal has an outdated total and is rejected.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_base::{Backoff, blocking};
use steading_core::{
    EphemeralRunner, ForgeRunner, Job, NewJob, NewRun, Proposal, Rejection, Request, State, Tenancy,
};
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_model::{Conclusion, Digest, FailureClass, Principal, RunId, Spot, Trust};
use steading_raft::ProposeError;
use steading_workflow::job::{DIALECT, EphemeralRunnerSpec, JobSpec};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::CHECK_INTERVAL;
use super::bridge_state::{Api, FORGE_BACKOFF, LabelState, Link};
use super::capacity::{Counts, agent_requirements};
use crate::runs::intake::submission::Submission;

/// Interval between queries for waiting jobs on GitHub, which also pushes changes. Other forges
/// must be polled more often.
const GITHUB_POLL_INTERVAL: Duration = Duration::from_secs(30);
const GITEA_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Backoff for a label after a runner fails to start.
const START_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Maximum lifetime of a runner, in milliseconds. GitHub limits a job to five days.
pub(super) const RUNNER_LIFETIME_MS_MAX: u64 = 6 * 86_400_000;

/// Placeholder workflow for the run's submission. The job's specification is built directly, not
/// planned from this text.
const PIPELINE: &str = "on: push\njobs: {runner: {runs-on: self-hosted, steps: [run: ':']}}\n";
const KEY: &str = "runner";

/// Provisions runners for `label` until `stop` is cancelled. `wake` signals that the forge has
/// reported a change.
pub(super) async fn run_provisioner(
    link: &Link,
    label: &str,
    wake: &Notify,
    stop: &CancellationToken,
) {
    let (about, mut backoff) = (format!("hire {label}"), FORGE_BACKOFF);
    let period =
        if matches!(link.api, Api::GitHub(_)) { GITHUB_POLL_INTERVAL } else { GITEA_POLL_INTERVAL };
    let rounds = async {
        loop {
            let hired = hire(link, label).await;
            let waiting = hired.as_ref().ok().copied();
            link.record_and_back_off(&about, hired.map(drop), &mut backoff, stop).await;
            let Some(waiting) = waiting else { continue };
            let lacks = async {
                // Query the forge early only once there is capacity for a waiting job, so that a
                // full farm sends no extra requests.
                loop {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                    match waiting {
                        0 => std::future::pending().await,
                        _ if runners_needed(link, label, waiting, spare(link, label)) > 0 => break,
                        _ => (),
                    }
                }
            };
            tokio::select! {
                () = wake.notified() => (),
                () = lacks => (),
                () = tokio::time::sleep(period) => (),
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

/// Counts the label's runners that have not received a job from the forge.
fn spare(link: &Link, label: &str) -> Counts {
    let (state, started) = (link.farm.replica.view(), link.started.lock());
    Counts::of(&state, &link.name, |run, hire| {
        hire.label == label && !hire.begun && !started.contains(&run)
    })
}

/// The number of runners to provision now.
fn runners_needed(link: &Link, label: &str, waiting: u32, spare: Counts) -> u32 {
    let lacking = waiting.saturating_sub(spare.open());
    if lacking == 0 {
        return 0;
    }
    let state = link.farm.replica.view();
    link.update_start_backoff(&state);
    let LabelState { backoff_until: rests_until, has_session: listens, .. } =
        link.labels.lock().get(label).copied().unwrap_or_default();
    if rests_until.is_some_and(|until| Instant::now() < until) {
        return 0;
    }
    let may = match link.api {
        // Provision nothing unless this leader holds the scale set's session. Another controller
        // may hold it and serve the same jobs.
        Api::GitHub(_) if !listens => 0,
        // GitHub has already assigned these jobs to the scale set, based on the capacity that was
        // reported to it.
        Api::GitHub(_) => link.remaining_runs(&state, 0),
        Api::Gitea(_) => link.capacity(&state, label),
    };
    // While runners are failing to start, provision only one at a time.
    let most = if rests_until.is_some() { 1_u32.saturating_sub(spare.open()) } else { u32::MAX };
    lacking.min(may).min(most).min(JOBS_PER_PROPOSAL_MAX as u32)
}

/// Provisions missing runners and cancels surplus queued runners. Returns the number of jobs
/// waiting on the forge.
async fn hire(link: &Link, label: &str) -> anyhow::Result<u32> {
    let replica = &link.farm.replica;
    // Count the runners without a job before querying the forge for waiting jobs. A runner that
    // gets a job in between is then wrongly counted as idle, which the next round corrects. The
    // opposite order would provision a second runner for that job.
    let (state, spare) = (replica.view(), spare(link, label));
    let waiting = match &link.api {
        Api::GitHub(github) => github.waiting(label).await?,
        Api::Gitea(gitea) => {
            let is_first = link.definition.labels.keys().next().is_some_and(|it| it == label);
            gitea.waiting(label, is_first).await?
        }
    };
    let queued = state.ephemeral_runners_of(&link.name).filter(|(_, hire, job)| {
        hire.label == label && hire.registration.is_empty() && job.is_some_and(|it| it.is_queued())
    });
    for run in queued.skip(waiting as usize).map(|(run, ..)| run).collect::<Vec<_>>() {
        // Check again: during a slow query, this very runner may have started and taken the job.
        if replica.view().jobs_of(run).all(Job::is_queued) {
            link.cancel(run, "the forge no longer has a job for this runner").await?;
        }
    }
    let (bridge, runners_needed) =
        (state.bridge(&link.name), runners_needed(link, label, waiting, spare));
    let Some((mut hired, runner)) =
        bridge.and_then(|it| Some((it.provisioned, it.runner.clone()?)))
    else {
        return Ok(0);
    };
    if runners_needed == 0 {
        return Ok(waiting);
    }
    let on_demand = link.labels.lock().get(label).map_or(0, |it| it.on_demand).min(runners_needed);
    let (hire, run, job) = runner_run(link, label, runner).await?;
    let (hire, run) = (Arc::new(hire), Arc::new(run));
    let has_on_demand = |agent: &steading_core::Agent| {
        let it = &agent.definition;
        agent.takes_work()
            && Spot::Never.admits(it.provisioning)
            && job.labels.iter().all(|label| it.labels.contains(label))
    };
    let instead = if state.agents().any(has_on_demand) { Some(Spot::Never) } else { job.spot };
    for (count, spot) in [(on_demand, instead), (runners_needed - on_demand, job.spot)] {
        if count > 0 {
            let (hire, run) = (Arc::clone(&hire), Arc::clone(&run));
            let job = Arc::new(NewJob { spot, ..job.clone() });
            match replica.propose(Proposal::ProvisionRunners { hire, hired, count, run, job }).await
            {
                // Another label's controller provisioned runners first. The next round recounts.
                Err(ProposeError::Rejected(Rejection::ProvisionedCountStale)) => {
                    return Ok(waiting);
                }
                other => other.context("cannot provision a runner")?,
            };
            hired += u64::from(count);
        }
    }
    link.labels.lock().entry(label.to_owned()).or_default().on_demand -= on_demand;
    Ok(waiting)
}

/// Builds the run and job for one of the forge's own runners, and stores their documents durably.
async fn runner_run(
    link: &Link,
    label: &str,
    runner: ForgeRunner,
) -> anyhow::Result<(EphemeralRunner, NewRun, NewJob)> {
    let it = &link.definition;
    let offered = it
        .labels
        .get(label)
        .context("the runner bridge no longer serves this job's `runs-on` label")?;
    let name = format!("{} runner for {label}", it.forge);
    let spec = JobSpec {
        dialect: DIALECT.to_owned(),
        key: KEY.to_owned(),
        name: name.clone(),
        source: runner.root.to_string(),
        contexts: serde_json::json!({}),
        timeout_ms: RUNNER_LIFETIME_MS_MAX,
        hired: Some(EphemeralRunnerSpec {
            idle_ms: Some(it.idle_ms),
            ..link.hired_spec(label).await?
        }),
        ..JobSpec::default()
    };
    let submission = Submission {
        file: it.url.clone(),
        pipeline: PIPELINE.to_owned(),
        source: spec.source.clone(),
        event_name: it.forge.as_str().to_owned(),
        ..Submission::default()
    };
    let documents = link.farm.documents.of(it.project.id.into());
    let blobs = [submission.to_bytes(), serde_json::to_vec(&spec)?];
    let put = blocking(move || documents.put_many(blobs.iter().map(Vec::as_slice))).await??;
    let [submission, spec] = put[..] else { anyhow::bail!("the store returned no digest") };
    let (labels, spot) = agent_requirements(offered);
    let job = NewJob { labels, spot: Some(spot), ..NewJob::standalone(KEY, spec) };
    let run = link.new_run((name, it.url.clone()), submission, (it.foreign, label))?;
    Ok((link.new_hire(label), run, job))
}

impl Link {
    /// Applies a backoff to each label whose newest runner failed before receiving a job. The
    /// backoff resets when a runner receives a job.
    pub(super) fn update_start_backoff(&self, state: &State) {
        let mut labels = self.labels.lock();
        for (run, hire, job) in
            state.ephemeral_runners_of(&self.name).filter(|row| row.1.registration.is_empty())
        {
            let failure = job.and_then(Job::outcome).filter(|it| {
                !hire.begun
                    && it.conclusion == Conclusion::Failure
                    && it.class != Some(FailureClass::User)
            });
            let (label, it) = (&hire.label, labels.entry(hire.label.clone()).or_default());
            if Some(run) <= it.last_checked_run || (failure.is_none() && !hire.begun) {
                continue;
            }
            it.last_checked_run = Some(run);
            it.backoff_until =
                failure.map(|_| Instant::now() + START_BACKOFF.delay(it.failed_starts));
            it.failed_starts = failure.map_or(0, |_| it.failed_starts.saturating_add(1));
            let agent = job.and_then(|it| state.agent(it.agent?));
            let at = agent
                .map(|it| format!(", most recently on agent `{}`", it.definition.name))
                .unwrap_or_default();
            let problem = failure.map(|it| {
                format!(
                    "runners for `{label}` are failing to start{at}: {} (see `stead logs {}`)",
                    it.message,
                    run.counter()
                )
            });
            self.set_problem(&format!("runners {label}"), problem);
        }
    }

    pub(super) fn new_hire(&self, label: &str) -> EphemeralRunner {
        EphemeralRunner {
            bridge: self.name.clone(),
            label: label.to_owned(),
            spot: self.definition.labels.get(label).is_some_and(|it| it.spot),
            registration: Vec::new(),
            job: None,
            begun: false,
        }
    }

    /// Builds a run for a forge job. The run is never trusted: the trust level derived from the
    /// forge's job applies only to `actions/cache` entries.
    pub(super) fn new_run(
        &self,
        (name, file): (String, String),
        submission: Digest,
        (is_foreign, scope): (bool, &str),
    ) -> anyhow::Result<NewRun> {
        let trust = if is_foreign { Trust::Foreign } else { Trust::Own };
        let scope = format!("bridge {} {scope}", self.name);
        Ok(NewRun {
            request: self.request("hire", submission)?,
            name,
            file,
            submission,
            dialect: DIALECT.to_owned(),
            priority: 0,
            concurrency: None,
            tenancy: Some(Tenancy::new(self.definition.project.id, trust, false, &scope)),
        })
    }

    pub(super) async fn hired_spec(&self, label: &str) -> anyhow::Result<EphemeralRunnerSpec> {
        let server = match &self.api {
            Api::GitHub(github) => github.server(),
            Api::Gitea(gitea) => gitea.server().await?,
        };
        let (forge, spot) = (self.definition.forge.as_str().to_owned(), self.new_hire(label).spot);
        Ok(EphemeralRunnerSpec { forge, server, label: label.to_owned(), spot, idle_ms: None })
    }

    /// Cancels a run that is no longer needed. Succeeds if the run has already ended.
    pub(super) async fn cancel(&self, run: RunId, why: &str) -> anyhow::Result<()> {
        let request = self.request(&run.to_string(), Digest { hash: [0; 32], size: 0 })?;
        let cancel = Proposal::CancelRun { run, request, reason: why.to_owned() };
        match self.farm.replica.propose(cancel).await {
            Ok(_) | Err(ProposeError::Rejected(Rejection::RunEnded)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn request(&self, id: &str, body: Digest) -> anyhow::Result<Request> {
        let project = self.definition.project.name.clone();
        Ok(Request { project, principal: Principal::bridge(), id: id.parse()?, body })
    }
}
