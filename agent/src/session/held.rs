//! What the agent holds: every lease that it accepted and has not reported yet.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use steading_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::job::Job;
use crate::logs::JobLogs;
use crate::runner::{Guard, JobEnd, Signals};
use crate::supervisor::{LeaseHandle, boottime_ms};

/// Names a lease.
pub(super) type Key = (u64, u32, u64);

pub(super) fn key(lease: &v1::Lease) -> Key {
    (lease.job_id, lease.attempt, lease.epoch)
}

/// One lease that the agent holds.
#[derive(Debug, Default)]
pub(super) struct Held {
    pub(super) lease: v1::Lease,
    pub(super) signals: Signals,
    /// The agent leaves, or the lease is over: what runs ends and is given back.
    leaving: CancellationToken,
    /// Why the agent ends the job, where that is the job's own doing.
    ended_for: OnceLock<String>,
    /// Where it runs, until that is another job's.
    pub(super) slot: Mutex<Option<u32>>,
    /// They are on the same disk.
    pub(super) logs: OnceLock<JobLogs>,
    /// The coordinator said that the lease is no longer held: what runs ends, and only a
    /// result that was there by then is told, for the record.
    pub(super) refused: CancellationToken,
    /// A forge's runner is to lose its registration, for no job came.
    pub(super) dismissed: AtomicBool,
    /// A step was started.
    started: AtomicBool,
    /// Whether it is given back before it begins, or begins: whoever is first decides.
    decided: AtomicBool,
    /// On CLOCK_BOOTTIME, milliseconds; 0: never acknowledged, so nothing may start.
    deadline_ms: watch::Sender<u64>,
    /// What its steps did and nobody has taken yet, where somebody wants to know: two for each at most.
    steps: Mutex<Option<Vec<v1::StepProgress>>>,
    /// The last word of each step, by its index: a new leader knows none.
    told: Mutex<BTreeMap<u32, v1::StepProgress>>,
    /// Of the supervisor that runs it.
    supervisor: Mutex<Option<LeaseHandle>>,
    /// It waits for a place, or need not any more; and the same of the job before it.
    in_line: CancellationToken,
    before: Option<CancellationToken>,
}

/// A deadline that no machine lives to see, and to which times can still be added, milliseconds.
const NEVER_MS: u64 = 1 << 48;

/// So long a job lets the one before it go first to where places are waited for: that one may be
/// held up by its coordinator.
const BEFORE_MAX: Duration = Duration::from_millis(100);

impl Held {
    fn new(lease: v1::Lease, before: Option<CancellationToken>) -> Self {
        let leaving = CancellationToken::new();
        let signals = Signals { stop: leaving.child_token(), ..Signals::default() };
        Self { lease, signals, leaving, before, ..Self::default() }
    }

    /// What its logs take of the disk.
    pub(super) fn log_bytes(&self) -> u64 {
        self.logs.get().map_or(0, |logs| logs.lengths().into_values().sum())
    }

    /// The lease lasts until then. Never shortens it.
    pub(super) async fn extend(&self, deadline_ms: u64) {
        let longer = self.deadline_ms.send_if_modified(|known| {
            let longer = deadline_ms > *known;
            *known = deadline_ms.max(*known);
            longer
        });
        if longer {
            self.feed().await;
        }
    }

    /// Nobody else will ever get the job, so it goes on whatever becomes of the coordinators: until they refuse it.
    pub(super) async fn go_on_alone(&self) {
        self.signals.unrepeatable.cancel();
        self.extend(NEVER_MS).await;
    }

    /// Whether stopping the job would fail it, instead of moving it to another agent.
    pub(super) fn is_unrepeatable(&self) -> bool {
        self.signals.unrepeatable.is_cancelled()
    }

    /// The guard for the side effects of the job, whose steps are about to start.
    pub(super) fn guard(&self, job: &Job) -> Guard {
        match job.repetition {
            v1::Repetition::UntilSideEffects => {
                let (signals, leaving) = (self.signals.clone(), self.leaving.clone());
                Guard::new(&job.spec, &job.secrets, &job.repeatable_secrets, signals, leaving)
            }
            v1::Repetition::Never | v1::Repetition::Unspecified => Guard::default(),
        }
    }

    /// Waits until the lease is known to last.
    pub(super) async fn is_good(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.deadline_ms.subscribe().wait_for(|deadline| *deadline > boottime_ms()).await;
    }

    /// From now on [`Held::take_steps`] tells what steps did.
    pub(super) fn note_steps(&self) {
        *self.steps.lock() = Some(Vec::new());
    }

    pub(super) fn take_steps(&self) -> Vec<v1::StepProgress> {
        self.steps.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn note_step(&self, step: &v1::StepProgress) {
        self.steps.lock().iter_mut().for_each(|steps| steps.push(step.clone()));
        self.told.lock().insert(step.index, step.clone());
    }

    /// How its steps stand.
    pub(super) fn progress(&self) -> v1::Progress {
        v1::Progress {
            lease: Some(self.lease),
            steps: self.told.lock().values().cloned().collect(),
        }
    }

    /// Waits for the first acknowledgement.
    pub(super) async fn acknowledged(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.deadline_ms.subscribe().wait_for(|deadline| *deadline > 0).await;
    }

    /// Waits for a place, after the job before it: people put first what is to begin first.
    pub(super) async fn line_up<T>(&self, place: impl Future<Output = T>) -> T {
        if let Some(before) = &self.before {
            let _ = tokio::time::timeout(BEFORE_MAX, before.cancelled()).await;
        }
        tokio::pin!(place);
        poll_fn(|context| {
            let taken = place.as_mut().poll(context);
            self.in_line.cancel();
            taken
        })
        .await
    }

    /// From now on this supervisor hears of the lease.
    pub(super) async fn supervised_by(&self, supervisor: Option<LeaseHandle>) {
        *self.supervisor.lock() = supervisor;
        if self.refused.is_cancelled() {
            self.fence().await;
        } else {
            self.feed().await;
        }
    }

    /// The lease is no more: everything is killed. A result that was there by then is
    /// told all the same, for the record.
    pub(super) async fn refuse(&self) {
        self.refused.cancel();
        self.leave();
        self.fence().await;
    }

    /// What runs ends, to be given back.
    pub(super) fn leave(&self) {
        self.leaving.cancel();
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    /// Whether that has cut the job off, so that it has no result.
    pub(super) fn has_cut_off(&self, end: &JobEnd) -> bool {
        self.is_leaving() && (end.lost || !end.is_settled)
    }

    /// Waits until it is to be given back.
    pub(super) async fn left(&self) {
        self.leaving.cancelled().await;
    }

    /// What runs ends, and the job has failed, for this reason.
    pub(super) fn end_for(&self, why: String) {
        if self.ended_for.set(why).is_ok() {
            self.signals.stop.cancel();
        }
    }

    pub(super) fn ended_for(&self) -> Option<&String> {
        self.ended_for.get()
    }

    /// The attempt begins: from now on it gives itself back. False where it was given back.
    pub(super) fn begin(&self) -> bool {
        !self.decided.swap(true, Ordering::SeqCst)
    }

    /// It is given back before it begins. False where it has begun.
    pub(super) fn take_back(&self) -> bool {
        !self.decided.swap(true, Ordering::SeqCst)
    }

    /// A step is about to run.
    pub(super) fn mark_started(&self) {
        self.started.store(true, Ordering::SeqCst);
    }

    pub(super) fn was_started(&self) -> bool {
        self.started.load(Ordering::SeqCst)
    }

    async fn feed(&self) {
        let deadline_ms = *self.deadline_ms.borrow();
        if let Some(supervisor) = self.handle()
            && let Err(error) = supervisor.deadline(deadline_ms).await
        {
            tracing::debug!(%error, "cannot send the lease deadline to the supervisor");
        }
    }

    async fn fence(&self) {
        if let Some(supervisor) = self.handle()
            && let Err(error) = supervisor.fence().await
        {
            tracing::debug!(%error, "cannot send the fence request to the supervisor");
        }
    }

    fn handle(&self) -> Option<LeaseHandle> {
        self.supervisor.lock().clone()
    }
}

/// All leases of the agent.
#[derive(Debug, Default)]
pub(super) struct AllHeld {
    by_key: Mutex<BTreeMap<Key, Arc<Held>>>,
    /// How many there are.
    count: watch::Sender<usize>,
}

impl AllHeld {
    /// Adds a lease; none where it is held already.
    pub(super) fn add(&self, lease: v1::Lease) -> Option<Arc<Held>> {
        let mut held = self.by_key.lock();
        if held.contains_key(&key(&lease)) {
            return None;
        }
        let before =
            held.range(..key(&lease)).next_back().map(|(_, before)| before.in_line.clone());
        let new = Arc::new(Held::new(lease, before));
        held.insert(key(&lease), new.clone());
        self.count.send_replace(held.len());
        Some(new)
    }

    pub(super) fn remove(&self, lease: &v1::Lease) {
        let mut held = self.by_key.lock();
        if let Some(gone) = held.remove(&key(lease)) {
            gone.in_line.cancel();
        }
        self.count.send_replace(held.len());
    }

    /// Waits until nothing is held.
    pub(super) async fn emptied(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.count.subscribe().wait_for(|count| *count == 0).await;
    }

    pub(super) fn get(&self, lease: &v1::Lease) -> Option<Arc<Held>> {
        self.by_key.lock().get(&key(lease)).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Held>> {
        self.by_key.lock().values().cloned().collect()
    }

    /// Somebody wants these jobs to end.
    pub(super) fn cancel(&self, leases: &[v1::Lease]) {
        leases.iter().filter_map(|it| self.get(it)).for_each(|held| held.signals.cancel.cancel());
    }

    /// How many have not begun.
    pub(super) fn in_line(&self) -> usize {
        self.by_key.lock().values().filter(|held| !held.decided.load(Ordering::SeqCst)).count()
    }

    pub(super) fn leases(&self) -> Vec<v1::Lease> {
        self.by_key.lock().values().map(|held| held.lease).collect()
    }
}
