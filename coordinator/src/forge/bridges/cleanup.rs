//! Keeps the forge consistent with a bridge's runs. This module:
//!
//! - deletes the registrations of runs that have ended
//! - re-runs jobs that lost a spot machine
//! - sends keep-alives for forge jobs that are queued on the farm
//! - deletes the scale sets and spare runners of removed labels

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use steading_base::Backoff;
use steading_core::{EphemeralRunner, Explainer, Job, Lease, Proposal, State};
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_model::{Conclusion, FailureClass, RunId};
use steading_proto::forge::ForgeError;
use steading_proto::forge::runner_v1::Runner;
use tokio::time::Instant;

use super::bridge_state::{Api, Link, retry_after};
use super::github::{Rerun, SessionName};
use super::provision::RUNNER_LIFETIME_MS_MAX;
use super::tasks::TakenTask;
use super::{CHECK_INTERVAL, Removal};

/// Maximum interval between passes.
const PERIOD: Duration = Duration::from_secs(1);

/// Maximum number of concurrent requests to the forge.
const CALLS_MAX: usize = 8;

/// Initial backoff between requests about one run. GitHub allows only 5,000 requests an hour.
const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(120);

/// How long the cleanup of a run is retried. The shorter timeout applies while the bridge is being
/// removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const REMOVED_CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the removal of a label is retried while the forge is unreachable. The retries must end,
/// because no other bridge can use the label until it is removed from the state.
const UNREACHABLE_FORGE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs cleanup passes forever.
pub(super) async fn run_cleanup(link: &Link) {
    let mut cleaner = Cleaner { link, tries: BTreeMap::new(), refused: BTreeMap::new() };
    let mut changes = link.farm.replica.changes();
    loop {
        let done = cleaner.run_pass().await;
        link.set_problem("settle", done.as_ref().err().map(|error| format!("{error:#}")));
        if done.is_ok() {
            let _ = tokio::time::timeout(PERIOD, changes.changed()).await;
        }
        tokio::time::sleep(if done.is_ok() { CHECK_INTERVAL } else { PERIOD }).await;
    }
}

struct Cleaner<'a> {
    link: &'a Link,
    /// Retry state, keyed by the run and whether it has ended.
    tries: BTreeMap<(RunId, bool), Tries>,
    /// For each label whose removal is failing: the time of the first failure and of the next try.
    refused: BTreeMap<String, (Instant, Instant)>,
}

struct Tries {
    first: Instant,
    next: Instant,
    count: u32,
    /// The error from the last try.
    failure: Option<ForgeError>,
}

/// An ephemeral runner's run and row, with its job if the state still has the job.
type Row<'a> = (RunId, &'a EphemeralRunner, Option<&'a Job>);

impl Cleaner<'_> {
    async fn run_pass(&mut self) -> anyhow::Result<()> {
        let (link, state) = (self.link, self.link.farm.replica.view());
        let Some(bridge) = state.bridge(&link.name) else { return Ok(()) };
        link.update_start_backoff(&state);
        let has_ended = |job: Option<&Job>| job.is_none_or(|job| job.outcome().is_some());
        let mut rows: Vec<Row<'_>> = state.ephemeral_runners_of(&link.name).collect();
        let kept: BTreeSet<_> = rows.iter().map(|(run, _, job)| (*run, has_ended(*job))).collect();
        self.tries.retain(|key, _| kept.contains(key));
        let is_offered =
            |label: &str| !bridge.removed && link.definition.labels.contains_key(label);
        for (run, hire, job) in &rows {
            if job.is_some_and(Job::is_queued)
                && hire.registration.is_empty()
                && !is_offered(&hire.label)
            {
                link.cancel(*run, "the runner bridge no longer serves this job's `runs-on` label")
                    .await?;
            }
        }
        let in_use: BTreeSet<&str> = rows.iter().map(|(_, hire, _)| &*hire.label).collect();
        let given_up =
            bridge.sessions.keys().filter(|it| !is_offered(it) && !in_use.contains(it.as_str()));
        for label in given_up {
            self.remove_label(label).await?;
        }
        self.expire_ended_leases(&state).await?;

        let waits = |(_, hire, job): &Row<'_>| {
            !hire.registration.is_empty() && job.is_some_and(Job::is_queued)
        };
        rows.retain(|row| (has_ended(row.2) || waits(row)) && self.is_due(row.0, has_ended(row.2)));
        rows.truncate(JOBS_PER_PROPOSAL_MAX);
        let calls: Vec<_> = rows.iter().map(|row| self.sync_run(&state, *row)).collect();
        let mut done: Vec<_> =
            futures_util::stream::iter(calls).buffered(CALLS_MAX).collect().await;
        let mut asked = BTreeMap::new();
        for (row, done) in rows.iter().zip(&mut done).filter(|(row, _)| needs_rerun(**row)) {
            if *done == Ok(true) {
                *done = self.run_again(&state, row.1, &mut asked).await;
            }
        }
        let timeout = if bridge.removed { REMOVED_CLEANUP_TIMEOUT } else { CLEANUP_TIMEOUT };
        let backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX.min(timeout));
        let mut runs = Vec::new();
        for ((run, _, job), done) in rows.into_iter().zip(done) {
            let Some(tries) = self.tries.get_mut(&(run, has_ended(job))) else { continue };
            tries.next = Instant::now() + backoff.delay(tries.count);
            (tries.count, tries.failure) = (tries.count + 1, done.clone().err());
            match (has_ended(job), done == Ok(true)) {
                (true, is_done) if is_done || tries.first.elapsed() > timeout => runs.push(run),
                (false, true) => link.cancel(run, "the job ended on the forge").await?,
                _ => (),
            }
        }
        if !runs.is_empty() {
            self.tries.retain(|(run, _), _| !runs.contains(run));
            link.farm.replica.propose(Proposal::SettleRunners { runs }).await?;
        }
        let failure = self.tries.values().find_map(|tries| tries.failure.as_ref());
        link.set_problem("owed", failure.map(ToString::to_string));
        Ok(())
    }

    fn is_due(&mut self, run: RunId, has_ended: bool) -> bool {
        let now = Instant::now();
        // Delay the first keep-alive, because most jobs get an agent within this time.
        let next = if has_ended { now } else { now + 2 * RETRY_BACKOFF_MIN };
        let first = Tries { first: now, next, count: 0, failure: None };
        self.tries.entry((run, has_ended)).or_insert(first).next <= now
    }

    /// Cleans up after an ended run, or sends a keep-alive for a queued run. Returns true if
    /// nothing of the run remains on the forge.
    async fn sync_run(&self, state: &State, (run, hire, job): Row<'_>) -> Result<bool, ForgeError> {
        if hire.registration.is_empty() {
            let never_began = job.is_some_and(|job| job.attempts == 0);
            return Ok(never_began || self.link.remove(run).await? == Removal::Gone);
        }
        let Some(taken) = self.link.open::<TakenTask>(&hire.registration) else { return Ok(true) };
        if let Some(job) = job.filter(|job| job.is_queued()) {
            let is_open = taken.keep_alive().await?;
            if is_open && self.tries.get(&(run, false)).is_some_and(|tries| tries.count == 0) {
                let working = self.link.farm.sessions.taking_work();
                let wait = Explainer::new(state, &working).explain(job).map(|it| format!(": {it}"));
                let line =
                    format!("Queued as Steading run {}{}", run.counter(), wait.unwrap_or_default());
                taken.append_log(&line, false).await?;
            }
            return Ok(!is_open);
        }
        let (result, why) = match job.and_then(Job::outcome) {
            Some(it) if it.conclusion == Conclusion::Skipped => {
                (it.conclusion, "Skipped".to_owned())
            }
            Some(it) if it.conclusion == Conclusion::Cancelled => {
                (it.conclusion, "Cancelled in Steading".into())
            }
            Some(it) if it.conclusion == Conclusion::Failure => {
                (it.conclusion, format!("Failed: {}", it.message))
            }
            // Report a failure even if the job succeeded, because dependent jobs must not run
            // without its outputs.
            Some(_) | None => {
                (Conclusion::Failure, "The job's result did not reach the forge".to_owned())
            }
        };
        taken.end(result, &why).await.map(|()| true)
    }

    /// Tries to re-run a lost job on GitHub. Returns true if no further try is needed. `asked`
    /// caches the result for each workflow run during this pass.
    async fn run_again(
        &self,
        state: &State,
        hire: &EphemeralRunner,
        asked: &mut BTreeMap<u64, Result<bool, ForgeError>>,
    ) -> Result<bool, ForgeError> {
        let (link, Api::GitHub(github), Some(job)) = (self.link, &self.link.api, &hire.job) else {
            return Ok(true);
        };
        if let Some(answer) = asked.get(&job.run) {
            return answer.clone();
        }
        let is_of_it =
            |hire: &EphemeralRunner| hire.job.as_ref().is_some_and(|it| it.run == job.run);
        let its = || state.ephemeral_runners_of(&link.name).filter(|row| is_of_it(row.1));
        // Re-run only after all of the workflow run's jobs on this farm have ended. GitHub may
        // report a job as lost before its lease expires, and until then the job can still have side
        // effects.
        let answer = match its().any(|(.., job)| job.is_some_and(|it| it.outcome().is_none())) {
            true => Ok(Rerun::Later),
            false => {
                let is_lost = |name: &str| {
                    its().any(|row| needs_rerun(row) && link.run_of(name) == Some(row.0))
                };
                let may_repeat = |label: &str| link.new_hire(&label.to_lowercase()).spot;
                github.rerun(job, is_lost, may_repeat).await
            }
        };
        if answer == Ok(Rerun::Begun) {
            tracing::info!(job.repository, job.run, "re-running jobs that lost their machines");
            for (_, hire, _) in its().filter(|row| needs_rerun(*row)) {
                link.labels.lock().entry(hire.label.clone()).or_default().on_demand += 1;
            }
        }
        asked.entry(job.run).or_insert(answer.map(|it| it != Rerun::Later)).clone()
    }

    /// Expires the leases of unresponsive agents if the forge reports that their jobs have ended.
    async fn expire_ended_leases(&self, state: &State) -> anyhow::Result<()> {
        let link = self.link;
        let of = |lease: &Lease| {
            let job = state.leased_job(*lease)?;
            Some((job, state.ephemeral_runner(job.run)?))
        };
        let is_others = |lease: &Lease| of(lease).is_some_and(|(_, hire)| hire.bridge != link.name);
        let silent: BTreeSet<Lease>;
        {
            let mut all = link.farm.overdue_leases.lock();
            (*all, silent) = all.iter().copied().partition(is_others);
        }
        for (lease, (job, hire)) in silent.iter().filter_map(|lease| Some((*lease, of(lease)?))) {
            let name = link.runner_name(job.run);
            let is_running = match (link.open::<TakenTask>(&hire.registration), &link.api) {
                _ if state.now().since_ms(job.started) > RUNNER_LIFETIME_MS_MAX => false,
                (Some(taken), _) => taken.is_open().await?,
                (None, Api::GitHub(github)) => github.runner(&name).await?.is_some(),
                (None, Api::Gitea(gitea)) => gitea.has_runner(&name).await?,
            };
            if !is_running {
                link.farm.replica.propose(Proposal::ExpireLeases { leases: vec![lease] }).await?;
            }
        }
        Ok(())
    }

    /// Deletes the scale set or spare runner of a label that the bridge no longer serves and that
    /// has no runs.
    async fn remove_label(&mut self, label: &str) -> anyhow::Result<()> {
        let (link, now) = (self.link, Instant::now());
        let (since, next) = self.refused.get(label).copied().unwrap_or((now, now));
        if now < next {
            return Ok(());
        }
        let closed = match &link.api {
            Api::GitHub(github) => match link.session::<SessionName>(label).await? {
                Some(session) => github.close(&session, true).await,
                None => Ok(()),
            },
            Api::Gitea(gitea) => match link.session::<Runner>(label).await? {
                Some(runner) => gitea.delete(runner.id).await,
                None => Ok(()),
            },
        };
        let is_unreachable = closed.as_ref().is_err_and(ForgeError::is_transient);
        let about = format!("give up {label}");
        match closed {
            Err(error)
                if since.elapsed()
                    < if is_unreachable {
                        UNREACHABLE_FORGE_TIMEOUT
                    } else {
                        REMOVED_CLEANUP_TIMEOUT
                    } =>
            {
                self.refused
                    .insert(label.to_owned(), (since, now + retry_after(&error).max(PERIOD)));
                link.set_problem(&about, Some(error.to_string()));
                return Ok(());
            }
            Err(error) => {
                tracing::warn!(label, %error, "cannot remove a label's scale set or runner from \
                     the forge: remove it manually")
            }
            Ok(()) => (),
        }
        self.refused.remove(label);
        link.set_problem(&about, None);
        link.store_session(label, None::<&Runner>).await
    }
}

/// Whether the farm lost this job and must ask the forge to re-run it. The job must be safe to run
/// twice. Only first attempts qualify, so a job is re-run at most once.
fn needs_rerun((_, hire, job): Row<'_>) -> bool {
    let class = job.and_then(Job::outcome).and_then(|outcome| outcome.class);
    hire.spot
        && hire.begun
        && hire.registration.is_empty()
        && hire.job.as_ref().is_some_and(|job| job.attempt == 1)
        && class.is_some_and(FailureClass::is_infrastructure)
}
