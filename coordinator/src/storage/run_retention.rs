//! Run retention. Deletes ("retires") finished runs, along with their logs and objects, when there
//! are too many runs or the replicated state is too large.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, stream};
use steading_base::{Backoff, blocking};
use steading_cas::DurableStore;
use steading_core::Proposal;
use steading_model::limits::RUNS_PER_RETIREMENT_MAX;
use steading_model::{RunId, Timestamp};
use steading_raft::Replica;
use tokio::sync::watch;

use crate::logs::live::Logs;
use crate::runs::run_objects;
use crate::util::controller::{Controller, Next, Scope, changed};

/// Maximum number of retired runs whose objects are removed concurrently. Sequential removal could
/// fall behind the rate of new runs.
const REMOVALS_AT_ONCE: usize = 32;

/// How often the leader checks for leftover objects of retired runs.
const LEFTOVER_CHECK_PERIOD: Duration = Duration::from_secs(3_600);

/// How often an idle leader checks whether a run's grace period has ended.
const GRACE_CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The retention policy for finished runs. It applies only while the state is below its size limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionPolicy {
    /// The number of finished runs to retain.
    pub(crate) runs: usize,
    /// How long a finished run is exempt from limits on the number of runs, in milliseconds.
    pub(crate) grace_ms: u64,
}

impl RetentionPolicy {
    /// Returns up to `max` runs that are due to be retired.
    fn due(self, replica: &Replica, max: usize) -> Vec<RunId> {
        let state = replica.view();
        // Use the wall clock too, because the state's clock advances only when a proposal is
        // applied.
        let now_ms = state.now().as_ms().max(steading_base::now_ms());
        let ended_by = Timestamp::from_ms(now_ms.saturating_sub(self.grace_ms));
        state.runs_to_retire_ended_by(self.runs, max, ended_by)
    }
}

/// Retires the runs that are due under `keep`.
#[derive(Debug)]
pub(crate) struct RunRetention {
    replica: Replica,
    logs: Arc<Logs>,
    objects: DurableStore,
    keep: RetentionPolicy,
    changes: watch::Receiver<u64>,
    is_first_pass: bool,
}

impl RunRetention {
    pub(crate) fn new(
        replica: Replica,
        logs: Arc<Logs>,
        objects: DurableStore,
        keep: RetentionPolicy,
    ) -> Self {
        let changes = replica.changes();
        Self { replica, logs, objects, keep, changes, is_first_pass: true }
    }
}

impl Controller for RunRetention {
    const NAME: &'static str = "run-retention";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { replica, logs, objects, keep, is_first_pass, .. } = self;
        // Remove the logs of runs that were retired while this process was down or another replica
        // was the leader.
        if std::mem::take(is_first_pass) {
            remove_logs(replica, logs, None).await;
        }
        let runs = keep.due(replica, RUNS_PER_RETIREMENT_MAX);
        if runs.is_empty() {
            return Ok(Next::After(GRACE_CHECK_PERIOD));
        }
        let retired = replica.propose(Proposal::RetireRuns { runs: runs.clone() }).await;
        retired.context("retention cannot delete old runs")?;
        remove_logs(replica, logs, Some(runs.clone())).await;
        remove_objects(replica, objects, runs).await;
        Ok(Next::After(Duration::ZERO))
    }

    /// Checks after every change, because new runs can push the state over its size limit.
    async fn woken(&mut self) {
        changed(&mut self.changes).await;
        while self.keep.due(&self.replica, 1).is_empty() {
            changed(&mut self.changes).await;
        }
    }
}

/// Removes the objects of retired runs that an object store outage or a leader change left behind.
#[derive(Debug)]
pub(crate) struct LeftoverObjects {
    pub(crate) replica: Replica,
    pub(crate) objects: DurableStore,
}

impl Controller for LeftoverObjects {
    const NAME: &'static str = "leftover-run-objects";
    const SCOPE: Scope = Scope::LeaderMaintenance;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let runs = run_objects::runs(&self.objects, self.replica.cluster_id()).await;
        let runs = runs.context("cannot list the objects of deleted runs in the object store")?;
        // Catch up first, so that a new run that this replica has not applied is not mistaken for a
        // retired run.
        self.replica.read_barrier().await?;
        remove_objects(&self.replica, &self.objects, runs).await;
        Ok(Next::After(LEFTOVER_CHECK_PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_mins(1), LEFTOVER_CHECK_PERIOD)
    }
}

/// Removes the objects of those `runs` that are no longer in the state. A large run is retired over
/// several proposals, so it may still be there.
async fn remove_objects(replica: &Replica, objects: &DurableStore, mut runs: Vec<RunId>) {
    let state = replica.view();
    runs.retain(|run| state.run(*run).is_none());
    drop(state);
    let remove = |run| async move {
        if let Err(error) = run_objects::remove(objects, replica.cluster_id(), run).await {
            tracing::warn!(%error, %run, "cannot remove a deleted run's objects from the object \
                 store yet");
        }
    };
    stream::iter(runs).for_each_concurrent(REMOVALS_AT_ONCE, remove).await;
}

/// Removes the local logs of those `runs` that are no longer in the state. With `None`, checks
/// every run that has local logs.
async fn remove_logs(replica: &Replica, logs: &Arc<Logs>, runs: Option<Vec<RunId>>) {
    let (state, logs) = (replica.view(), Arc::clone(logs));
    let removed = blocking(move || {
        let runs = match runs {
            Some(runs) => runs,
            None => logs.runs()?,
        };
        for run in runs.into_iter().filter(|run| state.run(*run).is_none()) {
            logs.remove_run(run)?;
        }
        Ok::<_, std::io::Error>(())
    });
    match removed.await {
        Ok(Ok(())) => (),
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove the logs of deleted runs"),
        Err(error) => tracing::warn!(%error, "cannot remove the logs of deleted runs"),
    }
}
