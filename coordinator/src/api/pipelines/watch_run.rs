//! The `WatchRun` RPC, which streams changes to a run and its jobs.
//!
//! Each event is computed from the current state and the client's resume token. A slow client
//! therefore skips intermediate states, and no backlog builds up.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use steading_core::{Job, Run, State};
use steading_model::{JobId, RunId};
use steading_proto::leader_hint::not_leader;
use steading_proto::v1;
use steading_raft::Replica;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use crate::api::explain::WaitExplainer;
use crate::api::stream::{self, Sender};
use crate::api::{ResponseStream, convert};
use crate::runs::intake::documents::SubmissionSummary;
use crate::scheduler::progress::Progress;
use crate::scheduler::progress::mirror::MirroredRun;

/// Minimum interval between events until the run ends. Limits a watch to about 30 events per
/// second.
const COALESCE: Duration = Duration::from_millis(30);
/// Events buffered for a slow client, in addition to the event being sent. Kept small because
/// thousands of clients may be stalled.
const EVENTS_MAX: usize = 1;
/// Maximum number of jobs per event.
const JOBS_PER_EVENT_MAX: usize = 250;

/// Interval between updates of wait reasons. Also the delay before the first update, because an
/// agent may be about to connect.
const WAITS_PERIOD: Duration = Duration::from_secs(1);

/// The time of the first wait reason update for a watch that starts now.
pub(crate) fn first_wait_update() -> Instant {
    Instant::now() + WAITS_PERIOD
}

/// Streams one run's changes to one client.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) replica: Replica,
    pub(crate) progress: Arc<Progress>,
    /// Must be subscribed before the state is first read, so that no change is missed.
    pub(crate) changes: watch::Receiver<u64>,
    pub(crate) run: RunId,
    pub(crate) token: u64,
    /// The version and ID of the last job sent, while a set of changes is split across several
    /// events.
    pub(crate) last_sent: Option<(u64, JobId)>,
    pub(crate) progress_seen: u64,
    /// Progress and wait reasons mirrored from the leader, if this coordinator is a follower.
    pub(crate) mirrored: Arc<MirroredRun>,
    pub(crate) mirrored_seen: u64,
    pub(crate) facts: Arc<SubmissionSummary>,
    pub(crate) waits: WaitExplainer,
    /// The wait reasons last sent to the client.
    pub(crate) waiting: BTreeMap<JobId, crate::api::explain::WaitReason>,
    /// When to recompute the wait reasons.
    pub(crate) waits_due: Instant,
}

impl Watcher {
    /// Starts the watch. When `alone` completes, this coordinator is cut off from the cluster and
    /// its state may be stale, so the watch ends by redirecting the client.
    pub(crate) fn stream(
        self,
        tasks: &TaskTracker,
        alone: impl Future<Output = ()> + Send + 'static,
        stop: CancellationToken,
    ) -> ResponseStream<v1::WatchRunEvent> {
        let alone = alone.map(|()| not_leader(None));
        stream::spawn((tasks, stop), EVENTS_MAX, alone, async |sender| {
            self.send_events(&sender).await;
            Ok(())
        })
    }

    /// Sends events until the run ends or the client disconnects.
    async fn send_events(mut self, sender: &Sender<v1::WatchRunEvent>) {
        let mut first = true;
        loop {
            self.changes.mark_unchanged();
            let state = self.replica.view();
            let Some(row) = state.run(self.run) else {
                let gone = Status::not_found(format!("`{}` was deleted by retention", self.run));
                // A send error means that the client has disconnected.
                let _ = sender.send(Err(gone)).await;
                return;
            };
            let (event, is_whole) = self.event(&state, row, first);
            let ended = row.has_ended();
            // Release the snapshot before sending, or a stalled client would keep it in memory.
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

    /// Builds the next event from the changes since the token, oldest first. The flag is false if
    /// more changes remain. Step progress is included only in the last event of a series.
    fn event(
        &mut self,
        state: &State,
        row: &Run,
        first: bool,
    ) -> (Option<v1::WatchRunEvent>, bool) {
        let is_new = |job: &&Job| self.last_sent.is_none_or(|told| (job.version, job.id) > told);
        let mut changed = state.jobs_of_changed_since(self.run, self.token).filter(is_new);
        let chunk: Vec<&Job> = changed.by_ref().take(JOBS_PER_EVENT_MAX).collect();
        let is_whole = changed.next().is_none();
        // Update the wait reasons first, so that a newly queued job is sent with its reason.
        let mut new_waits =
            if is_whole && !first { self.changed_waits(state, row) } else { Vec::new() };
        new_waits.retain(|told| chunk.iter().all(|job| job.id.counter() != told.job_id));
        let mut jobs: Vec<v1::Job> = chunk.iter().map(|job| self.wire(state, job)).collect();
        let last = chunk.last().map_or(0, |job| job.version);
        let run = convert::run(state, row, &self.facts);
        if !is_whole {
            self.last_sent = chunk.last().map(|job| (job.version, job.id));
            // More jobs with the same state version may follow in the next event. Send the previous
            // version as the resume token, so that a resuming client does not miss them. Only the
            // last event carries the run's conclusion.
            let run = v1::Run { conclusion: v1::Conclusion::Unspecified.into(), ..run };
            let token = last.saturating_sub(1).max(self.token);
            return (Some(v1::WatchRunEvent { token, run: Some(run), jobs }), false);
        }
        jobs.extend(self.progressed(state));
        jobs.extend(new_waits);
        if jobs.is_empty() && row.version <= self.token && !first {
            return (None, true);
        }
        self.last_sent = None;
        let token = last.max(row.version).max(self.token);
        (Some(v1::WatchRunEvent { token, run: Some(run), jobs }), true)
    }

    /// Returns the jobs whose rows are unchanged but that have new step progress or a new mirrored
    /// wait reason.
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

    /// Recomputes the wait reasons if they are due, and returns the queued jobs whose reason
    /// changed.
    fn changed_waits(&mut self, state: &State, row: &Run) -> Vec<v1::Job> {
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

    /// Waits for a change, and then until [`COALESCE`] has elapsed or the run has ended. Returns
    /// false if no more changes can arrive.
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
