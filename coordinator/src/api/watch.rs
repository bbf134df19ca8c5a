//! `WatchRun`: the rows of a run as they change.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use steading_core::{Job, Run, State};
use steading_model::{JobId, RunId};
use steading_proto::leader::not_leader;
use steading_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::explain::Waits;
use super::stream::{self, Sender};
use super::{Answers, convert};
use crate::intake::documents::Facts;
use crate::mirror::Mirrored;
use crate::progress::Progress;
use crate::replica::Replica;

/// Least time between two events, unless the run has ended: a thousand changes become
/// thirty events a second.
const COALESCE: Duration = Duration::from_millis(30);
/// Events that wait for a slow client, beside the one that is made. It then gets what is
/// newest. There may be thousands who do not read.
const EVENTS_MAX: usize = 1;
/// Most jobs of one event.
const JOBS_PER_EVENT_MAX: usize = 250;

/// How often it is looked at what queued jobs wait for. Also how long they have waited
/// before anything is said of it: at first an agent may be about to come.
const WAITS_PERIOD: Duration = Duration::from_secs(1);

/// When a watch that begins now looks for the first time at what jobs wait for.
pub(super) fn first_look() -> Instant {
    Instant::now() + WAITS_PERIOD
}

/// One client that watches one run.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) replica: Replica,
    pub(super) progress: Arc<Progress>,
    /// Subscribed before the state is read for the first time.
    pub(super) changes: watch::Receiver<u64>,
    pub(super) run: RunId,
    pub(super) token: u64,
    /// Of the version that was not told whole, the last job that was.
    pub(super) told: Option<(u64, JobId)>,
    pub(super) progress_seen: u64,
    /// What the leader says, where that is another replica.
    pub(super) mirrored: Arc<Mirrored>,
    pub(super) mirrored_seen: u64,
    pub(super) facts: Arc<Facts>,
    pub(super) waits: Waits,
    /// What was told of jobs that wait.
    pub(super) waiting: BTreeMap<JobId, super::explain::Waiting>,
    /// When to look again.
    pub(super) waits_due: Instant,
}

impl Watcher {
    /// Ends when this replica is `alone`: others may know more of the run.
    pub(super) fn stream(
        self,
        tasks: &TaskTracker,
        alone: impl Future<Output = ()> + Send + 'static,
        stop: CancellationToken,
    ) -> Answers<v1::WatchRunEvent> {
        let alone = alone.map(|()| not_leader(None));
        stream::spawn((tasks, stop), EVENTS_MAX, alone, async |sender| {
            self.send_events(&sender).await;
            Ok(())
        })
    }

    /// Ends with the run, or when the client is gone.
    async fn send_events(mut self, sender: &Sender<v1::WatchRunEvent>) {
        let mut first = true;
        loop {
            self.changes.mark_unchanged();
            let state = self.replica.view();
            let Some(row) = state.run(self.run) else {
                let gone = Status::not_found(format!("`{}` was deleted by retention", self.run));
                // The client is gone as well.
                let _ = sender.send(Err(gone)).await;
                return;
            };
            let (event, is_whole) = self.event(&state, row, first);
            let ended = row.has_ended();
            // It would be kept for as long as the client does not read.
            drop(state);
            if let Some(event) = event {
                self.token = event.token;
                if sender.send(Ok(event)).await.is_err() {
                    return;
                }
            }
            first = false;
            if !is_whole {
                continue;
            }
            if ended {
                return;
            }
            if !self.wait().await {
                return;
            }
        }
    }

    /// What changed since the token, oldest change first, and whether that is all. Jobs that
    /// run come along with the last event if something was said of their steps.
    fn event(
        &mut self,
        state: &State,
        row: &Run,
        first: bool,
    ) -> (Option<v1::WatchRunEvent>, bool) {
        let is_new = |job: &&Job| self.told.is_none_or(|told| (job.version, job.id) > told);
        let mut changed = state.jobs_of_changed_since(self.run, self.token).filter(is_new);
        let chunk: Vec<&Job> = changed.by_ref().take(JOBS_PER_EVENT_MAX).collect();
        let is_whole = changed.next().is_none();
        // First, so that a job that was just queued is told with what it waits for.
        let mut anew = if is_whole && !first { self.told_anew(state, row) } else { Vec::new() };
        anew.retain(|told| chunk.iter().all(|job| job.id.counter() != told.job_id));
        let mut jobs: Vec<v1::Job> = chunk.iter().map(|job| self.wire(state, job)).collect();
        let last = chunk.last().map_or(0, |job| job.version);
        let run = convert::run(state, row, &self.facts);
        if !is_whole {
            self.told = chunk.last().map(|job| (job.version, job.id));
            // Other jobs of the same version come in the next event, and who resumes must not
            // miss them. The conclusion is told with the last event.
            let run = v1::Run { conclusion: v1::Conclusion::Unspecified.into(), ..run };
            let token = last.saturating_sub(1).max(self.token);
            return (Some(v1::WatchRunEvent { token, run: Some(run), jobs }), false);
        }
        jobs.extend(self.progressed(state));
        jobs.extend(anew);
        if jobs.is_empty() && row.version <= self.token && !first {
            return (None, true);
        }
        self.told = None;
        let token = last.max(row.version).max(self.token);
        (Some(v1::WatchRunEvent { token, run: Some(run), jobs }), true)
    }

    /// Jobs whose rows did not change, but of whose steps or waits something was said.
    fn progressed(&mut self, state: &State) -> Vec<v1::Job> {
        let (leases, seen) = self.progress.changed_since(self.run, self.progress_seen);
        self.progress_seen = seen;
        let (mirrored, seen) = self.mirrored.changed_since(self.mirrored_seen);
        self.mirrored_seen = seen;
        let here = leases.into_iter().filter_map(|lease| state.leased_job(lease));
        let there = mirrored.into_iter().filter_map(|job| state.job(job));
        let jobs = here.chain(there.filter(|job| job.run == self.run));
        let unchanged = jobs.filter(|job| job.version <= self.token);
        unchanged.map(|job| self.wire(state, job)).collect()
    }

    /// Queued jobs that wait for something else by now.
    fn told_anew(&mut self, state: &State, row: &Run) -> Vec<v1::Job> {
        if row.has_ended() || row.counts.queued() == 0 || self.waits_due > Instant::now() {
            return Vec::new();
        }
        self.waits_due = Instant::now() + WAITS_PERIOD;
        let before = std::mem::replace(&mut self.waiting, self.waits.of_run(state, self.run));
        let differs = |job: &&JobId| before.get(*job) != self.waiting.get(*job);
        let ids: BTreeSet<&JobId> =
            before.keys().chain(self.waiting.keys()).filter(differs).collect();
        let jobs = ids.into_iter().filter_map(|job| state.job(*job));
        jobs.filter(|job| job.is_queued()).map(|job| self.wire(state, job)).collect()
    }

    fn wire(&self, state: &State, job: &Job) -> v1::Job {
        let mut wire = convert::job(state, job, &self.progress);
        if job.is_queued() {
            self.waiting.get(&job.id).cloned().unwrap_or_default().write_to(&mut wire);
        }
        self.mirrored.add_to(&mut wire);
        wire
    }

    /// Until something changed, and [`COALESCE`] is over or the run has ended. False
    /// where nothing will ever change.
    async fn wait(&mut self) -> bool {
        let earliest = Instant::now() + COALESCE;
        let queued = self.replica.view().run(self.run).is_some_and(|run| run.counts.queued() > 0);
        tokio::select! {
            changed = self.changes.changed() => if changed.is_err() {
                return false;
            },
            () = tokio::time::sleep_until(self.waits_due), if queued => return true,
        }
        loop {
            if self.replica.view().run(self.run).is_none_or(Run::has_ended) {
                return true;
            }
            tokio::select! {
                () = tokio::time::sleep_until(earliest) => return true,
                changed = self.changes.changed() => match changed {
                    Ok(()) => (),
                    Err(_) => return false,
                },
            }
        }
    }
}
