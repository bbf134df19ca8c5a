//! Mirrors step progress and wait reasons from the leader, so that a follower can serve complete
//! run watches. Only the leader has this data, and it is never stored.
//!
//! While any client watches a run on a follower, the follower keeps one `WatchRun` stream open to
//! the leader. It takes only progress and wait reasons from that stream. Rows, conclusions and
//! tokens come from the follower's own state, so a watch shows only committed data and keeps
//! working without a leader.
//!
//! # Failure handling
//!
//! - Late updates for a finished attempt are not shown, and duplicates change nothing.
//! - Updates lost with a broken stream are sent again in full on the next stream.
//! - When the leader changes, the follower discards the old leader's data and switches.
//! - A former leader rejects the request instead of mirroring in turn, because it carries the
//!   [`HOP`] header. Two followers therefore never watch each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use steading_model::limits::JOBS_PER_RUN_MAX;
use steading_model::{JobId, RunId};
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_raft::Replica;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::cluster::forward::{HOP, LeaderForwarder};
use crate::scheduler::progress::STEPS_MAX;
use crate::scheduler::progress::run_watch::RunWatch;
use crate::util::leadership::{Leader, Leadership};

/// Delay before reconnecting after the stream from the leader fails.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Maximum size of a watch event, in bytes. Large enough for an event with the maximum number of
/// jobs.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Mirrors the runs that clients watch on this coordinator. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct ProgressMirror {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) forward: LeaderForwarder,
    pub(crate) watch: Arc<RunWatch>,
    pub(crate) tasks: TaskTracker,
    /// An entry is live for as long as any client watches its run.
    pub(crate) runs: Arc<Mutex<BTreeMap<RunId, Weak<MirroredRun>>>>,
}

/// The mirrored data of one run, shared by its watchers.
#[derive(Debug)]
pub(crate) struct MirroredRun {
    data: Arc<Mutex<MirrorState>>,
    /// Stops the mirroring task when the last watcher is dropped.
    _task_guard: DropGuard,
}

#[derive(Debug, Default)]
struct MirrorState {
    jobs: BTreeMap<JobId, MirroredJob>,
    /// Incremented on every change.
    sequence: u64,
}

/// The leader's latest progress and wait reason for one job.
#[derive(Clone, Debug, Default, PartialEq)]
struct MirroredJob {
    attempt: u32,
    steps: Vec<v1::StepProgress>,
    waiting: String,
    wait: Option<v1::Wait>,
    /// The sequence number of this job's last change.
    sequence: u64,
}

impl ProgressMirror {
    /// Returns the run's mirror, which stays up to date for as long as the handle is held.
    pub(crate) fn of(&self, run: RunId) -> Arc<MirroredRun> {
        let mut runs = self.runs.lock();
        if let Some(known) = runs.get(&run).and_then(Weak::upgrade) {
            return known;
        }
        runs.retain(|_, known| known.strong_count() > 0);
        let (data, stop) = (Arc::new(Mutex::default()), CancellationToken::new());
        let (mirror, asked) = (self.clone(), Arc::clone(&data));
        let stopped = stop.clone();
        self.tasks.spawn(async move {
            stopped.run_until_cancelled(mirror.mirror_run(run, &asked)).await;
        });
        let mirrored = Arc::new(MirroredRun { data, _task_guard: stop.drop_guard() });
        runs.insert(run, Arc::downgrade(&mirrored));
        mirrored
    }

    async fn mirror_run(&self, run: RunId, data: &Mutex<MirrorState>) {
        loop {
            let Some(leader) = self.leadership.clone().wait_for_leader().await else {
                // This coordinator is the leader and receives progress directly, so wait for its
                // term to end.
                if let Ok(term) = self.leadership.term() {
                    term.ended().await;
                }
                continue;
            };
            let left = self.leadership.clone().wait_until_deposed(leader.id);
            tokio::select! {
                () = left => (),
                () = self.follow_leader(&leader, run, data) => return,
            }
            self.forget(run, data);
        }
    }

    /// Keeps a stream to `leader` open until the run ends or is not found.
    async fn follow_leader(&self, leader: &Leader, run: RunId, data: &Mutex<MirrorState>) {
        loop {
            match self.stream_updates(leader, run, data).await {
                // The run has ended, which this coordinator will learn through Raft.
                Ok(()) => return,
                Err(status) if status.code() == Code::NotFound => return,
                Err(status) => {
                    tracing::debug!(%run, %status, "the leader stopped sending updates for a run")
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn stream_updates(
        &self,
        leader: &Leader,
        run: RunId,
        data: &Mutex<MirrorState>,
    ) -> Result<(), Status> {
        let channel = self.forward.channel(&leader.endpoint, true)?;
        let mut client = PipelinesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let token = self.replica.view().version();
        let mut request = Request::new(v1::WatchRunRequest { run_id: run.counter(), token });
        request.metadata_mut().insert(HOP, MetadataValue::from_static("1"));
        let mut events = client.watch_run(request).await?.into_inner();
        while let Some(event) = events.message().await? {
            if data.lock().merge(event.jobs) {
                self.watch.changed(run);
            }
        }
        Ok(())
    }

    fn forget(&self, run: RunId, data: &Mutex<MirrorState>) {
        data.lock().jobs.clear();
        self.watch.changed(run);
    }
}

impl MirroredRun {
    /// Adds the mirrored progress or wait reason to `wire`, if it belongs to the job's current
    /// attempt.
    pub(crate) fn add_to(&self, wire: &mut v1::Job) {
        let data = self.data.lock();
        let live = data.jobs.get(&JobId::from_counter(wire.job_id));
        let Some(live) = live.filter(|live| live.attempt == wire.attempt) else {
            return;
        };
        match wire.status() {
            v1::job::Status::Running => wire.steps = live.steps.clone(),
            v1::job::Status::Queued => {
                (wire.waiting, wire.wait) = (live.waiting.clone(), live.wait.clone())
            }
            v1::job::Status::Done | v1::job::Status::Unspecified => (),
        }
    }

    /// Returns the jobs that changed after `sequence`, and the sequence number for the next call.
    pub(crate) fn changed_since(&self, sequence: u64) -> (Vec<JobId>, u64) {
        let data = self.data.lock();
        let changed = data.jobs.iter().filter(|(_, live)| live.sequence > sequence);
        (changed.map(|(job, _)| *job).collect(), data.sequence)
    }
}

impl MirrorState {
    /// Merges jobs received from the leader. Returns whether anything changed.
    fn merge(&mut self, jobs: Vec<v1::Job>) -> bool {
        let before = self.sequence;
        for wire in jobs {
            let id = JobId::from_counter(wire.job_id);
            if wire.status() == v1::job::Status::Done {
                self.jobs.remove(&id);
                continue;
            }
            let known = self.jobs.get(&id);
            if known.is_none() && self.jobs.len() >= JOBS_PER_RUN_MAX {
                continue;
            }
            let v1::Job { attempt, mut steps, waiting, wait, .. } = wire;
            steps.truncate(STEPS_MAX);
            let sequence = known.map_or(0, |known| known.sequence);
            let mut live = MirroredJob { attempt, steps, waiting, wait, sequence };
            let silent = known.is_none() && live.steps.is_empty() && live.waiting.is_empty();
            if silent || known == Some(&live) {
                continue;
            }
            self.sequence += 1;
            live.sequence = self.sequence;
            self.jobs.insert(id, live);
        }
        self.sequence > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrored_progress_is_reported_once_and_only_for_its_attempt() {
        let stop = CancellationToken::new();
        let mirrored = MirroredRun { data: Arc::default(), _task_guard: stop.drop_guard() };
        let take_in = |job: v1::Job| mirrored.data.lock().merge(vec![job]);
        let running = |attempt, steps: u32| {
            let steps = (0..steps).map(|index| v1::StepProgress { index, ..Default::default() });
            let status = v1::job::Status::Running.into();
            let steps = steps.collect();
            v1::Job { job_id: 7, attempt, status, steps, ..Default::default() }
        };
        let shown = |attempt| {
            let mut job = running(attempt, 0);
            mirrored.add_to(&mut job);
            job.steps.len()
        };
        assert!(!take_in(running(1, 0)), "nothing is said of it");
        assert!(take_in(running(1, 2)));
        assert!(!take_in(running(1, 2)), "the same again");
        assert_eq!((shown(1), shown(2)), (2, 0));
        let (jobs, seen) = mirrored.changed_since(0);
        assert_eq!(jobs, [JobId::from_counter(7)]);
        assert!(take_in(running(2, 1)));
        assert_eq!((shown(1), shown(2)), (0, 1));
        assert_eq!(mirrored.changed_since(seen).0, jobs);
        let done = v1::Job { status: v1::job::Status::Done.into(), ..running(2, 1) };
        assert!(!take_in(done));
        assert_eq!(shown(2), 0);
    }
}
