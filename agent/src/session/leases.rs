//! Tracks the leases that the agent has accepted and not yet reported or released.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use steading_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::offered_job::Job;
use crate::exec::supervisor::{LeaseHandle, boottime_ms};
use crate::logs::JobLogs;
use crate::runner::{JobEnd, SideEffectGuard, Signals};

/// Identifies a lease by job ID, attempt and epoch.
pub(super) type LeaseKey = (u64, u32, u64);

pub(super) fn key(lease: &v1::Lease) -> LeaseKey {
    (lease.job_id, lease.attempt, lease.epoch)
}

/// A lease that the agent holds, with the state of its job.
#[derive(Debug, Default)]
pub(super) struct HeldLease {
    pub(super) lease: v1::Lease,
    pub(super) signals: Signals,
    /// Cancelled when the job must stop and be returned, because the agent is shutting down or the
    /// lease was revoked.
    leaving: CancellationToken,
    /// The reason why the agent stopped the job, if the job itself was at fault.
    stop_reason: OnceLock<String>,
    /// The slot in which the job runs. Cleared when the slot is released.
    pub(super) slot: Mutex<Option<u32>>,
    /// The job's logs, which count towards its disk usage.
    pub(super) logs: OnceLock<JobLogs>,
    /// Cancelled when the coordinator revokes the lease. The job is then killed. If it had already
    /// finished, its result is still reported, but only recorded.
    pub(super) revoked: CancellationToken,
    /// Set while an ephemeral runner is being deregistered because it received no job.
    pub(super) dismissed: AtomicBool,
    /// Set once a step has started.
    started: AtomicBool,
    /// Set by whichever happens first: the job starts, or it is returned to the coordinator
    /// unstarted.
    decided: AtomicBool,
    /// When the lease expires, in milliseconds on `CLOCK_BOOTTIME`. Zero means that the lease has
    /// not been acknowledged, so the job must not start.
    deadline_ms: watch::Sender<u64>,
    /// Step events that have not been sent to Gitea or Forgejo yet, at most two per step. `None`
    /// unless recording is enabled.
    steps: Mutex<Option<Vec<v1::StepProgress>>>,
    /// The latest progress of each step, by index. It is resent to a new leader, which has no
    /// progress state.
    latest_progress: Mutex<BTreeMap<u32, v1::StepProgress>>,
    /// The lease handle of the supervisor that runs the job.
    supervisor: Mutex<Option<LeaseHandle>>,
    /// Cancelled once this job has joined the queue for a slot, or no longer needs a slot.
    /// `previous_queued` is the same token of the job offered before this one.
    queued: CancellationToken,
    previous_queued: Option<CancellationToken>,
}

/// A deadline in milliseconds that is never reached, but is small enough that additions do not
/// overflow.
const NEVER_MS: u64 = 1 << 48;

/// How long a job waits for the previous job to join the queue for a slot. The previous job may
/// still be waiting for the coordinator's acknowledgement.
const PREVIOUS_JOB_WAIT: Duration = Duration::from_millis(100);

impl HeldLease {
    fn new(lease: v1::Lease, before: Option<CancellationToken>) -> Self {
        let leaving = CancellationToken::new();
        let signals = Signals { stop: leaving.child_token(), ..Signals::default() };
        Self { lease, signals, leaving, previous_queued: before, ..Self::default() }
    }

    /// Returns the size of the job's logs on disk.
    pub(super) fn log_bytes(&self) -> u64 {
        self.logs.get().map_or(0, |logs| logs.lengths().into_values().sum())
    }

    /// Extends the lease to `deadline_ms`. An earlier deadline is ignored.
    pub(super) async fn extend(&self, deadline_ms: u64) {
        let longer = self.deadline_ms.send_if_modified(|known| {
            let longer = deadline_ms > *known;
            *known = deadline_ms.max(*known);
            longer
        });
        if longer {
            self.send_deadline().await;
        }
    }

    /// Lets the job keep running without lease renewals, until the lease is explicitly revoked.
    /// This is safe only for a job that is never assigned to another agent.
    pub(super) async fn run_without_renewal(&self) {
        self.signals.unrepeatable.cancel();
        self.extend(NEVER_MS).await;
    }

    /// Whether stopping the job would fail it, instead of moving it to another agent.
    pub(super) fn is_unrepeatable(&self) -> bool {
        self.signals.unrepeatable.is_cancelled()
    }

    /// Creates the guard for the job's side effects. Call this just before the steps start.
    pub(super) fn guard(&self, job: &Job) -> SideEffectGuard {
        match job.repetition {
            v1::Repetition::UntilSideEffects => {
                let (signals, leaving) = (self.signals.clone(), self.leaving.clone());
                SideEffectGuard::new(
                    &job.spec,
                    &job.secrets,
                    &job.repeatable_secrets,
                    signals,
                    leaving,
                )
            }
            v1::Repetition::Never | v1::Repetition::Unspecified => SideEffectGuard::default(),
        }
    }

    /// Waits until the lease deadline is in the future.
    pub(super) async fn wait_until_valid(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.deadline_ms.subscribe().wait_for(|deadline| *deadline > boottime_ms()).await;
    }

    /// Starts recording step events for [`HeldLease::take_steps`].
    pub(super) fn start_recording_steps(&self) {
        *self.steps.lock() = Some(Vec::new());
    }

    pub(super) fn take_steps(&self) -> Vec<v1::StepProgress> {
        self.steps.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn record_step(&self, step: &v1::StepProgress) {
        self.steps.lock().iter_mut().for_each(|steps| steps.push(step.clone()));
        self.latest_progress.lock().insert(step.index, step.clone());
    }

    /// Returns the latest progress of all steps.
    pub(super) fn progress(&self) -> v1::Progress {
        v1::Progress {
            lease: Some(self.lease),
            steps: self.latest_progress.lock().values().cloned().collect(),
        }
    }

    /// Waits until the coordinator has acknowledged the lease.
    pub(super) async fn acknowledged(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.deadline_ms.subscribe().wait_for(|deadline| *deadline > 0).await;
    }

    /// Waits for the previous job to join the queue for a slot, and then awaits `place`, which
    /// acquires a slot. Jobs therefore start in workflow order.
    pub(super) async fn queue_in_order<T>(&self, place: impl Future<Output = T>) -> T {
        if let Some(before) = &self.previous_queued {
            let _ = tokio::time::timeout(PREVIOUS_JOB_WAIT, before.cancelled()).await;
        }
        tokio::pin!(place);
        poll_fn(|context| {
            let taken = place.as_mut().poll(context);
            self.queued.cancel();
            taken
        })
        .await
    }

    /// Sets the supervisor that receives this lease's deadlines, and sends it the current state.
    pub(super) async fn set_supervisor(&self, supervisor: Option<LeaseHandle>) {
        *self.supervisor.lock() = supervisor;
        if self.revoked.is_cancelled() {
            self.fence().await;
        } else {
            self.send_deadline().await;
        }
    }

    /// Handles the revocation of the lease by killing the job's processes. A result that already
    /// exists is still reported, for the record.
    pub(super) async fn revoke(&self) {
        self.revoked.cancel();
        self.stop_and_return();
        self.fence().await;
    }

    /// Stops the job so that it can be returned to the coordinator.
    pub(super) fn stop_and_return(&self) {
        self.leaving.cancel();
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    /// Whether a stop request interrupted the job before its conclusion was decided.
    pub(super) fn was_interrupted(&self, end: &JobEnd) -> bool {
        self.is_leaving() && (end.lost || !end.is_settled)
    }

    /// Waits until the job must be stopped and returned.
    pub(super) async fn wait_for_stop(&self) {
        self.leaving.cancelled().await;
    }

    /// Stops the job and marks it as failed with the reason `why`.
    pub(super) fn stop_and_fail(&self, why: String) {
        if self.stop_reason.set(why).is_ok() {
            self.signals.stop.cancel();
        }
    }

    pub(super) fn stop_reason(&self) -> Option<&String> {
        self.stop_reason.get()
    }

    /// Claims the job for execution. The attempt is then responsible for releasing the lease.
    /// Returns false if the job was already returned.
    pub(super) fn claim_for_start(&self) -> bool {
        !self.decided.swap(true, Ordering::SeqCst)
    }

    /// Claims the job for being returned unstarted. Returns false if the job has already started.
    pub(super) fn claim_for_return(&self) -> bool {
        !self.decided.swap(true, Ordering::SeqCst)
    }

    /// Records that a step is about to run.
    pub(super) fn mark_started(&self) {
        self.started.store(true, Ordering::SeqCst);
    }

    pub(super) fn was_started(&self) -> bool {
        self.started.load(Ordering::SeqCst)
    }

    async fn send_deadline(&self) {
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

/// All leases that the agent holds.
#[derive(Debug, Default)]
pub(super) struct HeldLeases {
    by_key: Mutex<BTreeMap<LeaseKey, Arc<HeldLease>>>,
    /// Publishes the number of leases.
    count: watch::Sender<usize>,
}

impl HeldLeases {
    /// Adds a lease. Returns `None` if the agent already holds it.
    pub(super) fn add(&self, lease: v1::Lease) -> Option<Arc<HeldLease>> {
        let mut held = self.by_key.lock();
        if held.contains_key(&key(&lease)) {
            return None;
        }
        let before = held.range(..key(&lease)).next_back().map(|(_, before)| before.queued.clone());
        let new = Arc::new(HeldLease::new(lease, before));
        held.insert(key(&lease), new.clone());
        self.count.send_replace(held.len());
        Some(new)
    }

    pub(super) fn remove(&self, lease: &v1::Lease) {
        let mut held = self.by_key.lock();
        if let Some(gone) = held.remove(&key(lease)) {
            gone.queued.cancel();
        }
        self.count.send_replace(held.len());
    }

    /// Waits until the agent holds no leases.
    pub(super) async fn emptied(&self) {
        // The sender is in `self`, so waiting cannot fail.
        let _ = self.count.subscribe().wait_for(|count| *count == 0).await;
    }

    pub(super) fn get(&self, lease: &v1::Lease) -> Option<Arc<HeldLease>> {
        self.by_key.lock().get(&key(lease)).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<HeldLease>> {
        self.by_key.lock().values().cloned().collect()
    }

    /// Cancels the jobs of these leases.
    pub(super) fn cancel(&self, leases: &[v1::Lease]) {
        leases.iter().filter_map(|it| self.get(it)).for_each(|held| held.signals.cancel.cancel());
    }

    /// Returns the number of jobs that have not started.
    pub(super) fn unstarted_count(&self) -> usize {
        self.by_key.lock().values().filter(|held| !held.decided.load(Ordering::SeqCst)).count()
    }

    pub(super) fn leases(&self) -> Vec<v1::Lease> {
        self.by_key.lock().values().map(|held| held.lease).collect()
    }
}
