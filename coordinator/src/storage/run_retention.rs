//! Run retention. Deletes finished runs that exceed the limits on their number or on the state's
//! size, along with their logs and objects.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use steading_base::blocking;
use steading_cas::DurableStore;
use steading_core::Proposal;
use steading_model::limits::RUNS_PER_RETIREMENT_MAX;
use steading_model::{RunId, Timestamp};
use tokio::sync::Notify;

use crate::logs::live::Logs;
use crate::replica::{ProposeError, RaftStatus, Replica};
use crate::runs::run_objects;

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
        // The state's clock advances only with proposals.
        let now_ms = state.now().as_ms().max(steading_base::now_ms());
        let ended_by = Timestamp::from_ms(now_ms.saturating_sub(self.grace_ms));
        state.runs_to_retire_ended_by(self.runs, max, ended_by)
    }
}

/// Retires runs until the task is dropped.
pub(crate) async fn run(
    replica: Replica,
    logs: Arc<Logs>,
    objects: DurableStore,
    run_finished: Arc<Notify>,
    keep: RetentionPolicy,
) -> anyhow::Result<()> {
    let (standing, mut changes) = (replica.raft_status(), replica.changes());
    let (mut swept, mut left) = (None, tokio::time::interval(LEFTOVER_CHECK_PERIOD));
    let is_due = || standing.borrow().leads && !keep.due(&replica, 1).is_empty();
    let mut grace_checks = tokio::time::interval(GRACE_CHECK_PERIOD);
    grace_checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            () = run_finished.notified() => (),
            _ = grace_checks.tick() => {
                if !is_due() {
                    continue;
                }
            }
            _ = left.tick() => {
                if standing.borrow().leads {
                    remove_leftover_objects(&replica, &objects).await;
                }
                continue;
            }
            // New runs can push the state over its size limit long before another run finishes.
            changed = changes.changed() => {
                if changed.is_err() {
                    return std::future::pending().await;
                }
                if !is_due() {
                    continue;
                }
            }
        }
        // Once per term, remove the logs of runs that were retired while this process was down or
        // another replica was the leader.
        let RaftStatus { term, leads, .. } = *standing.borrow();
        if leads && swept.replace(term) != Some(term) {
            remove_logs(&replica, &logs, None).await;
        }
        retire(&replica, &logs, &objects, keep).await;
    }
}

async fn retire(
    replica: &Replica,
    logs: &Arc<Logs>,
    objects: &DurableStore,
    keep: RetentionPolicy,
) {
    loop {
        let runs = keep.due(replica, RUNS_PER_RETIREMENT_MAX);
        if runs.is_empty() {
            return;
        }
        match replica.propose(Proposal::RetireRuns { runs: runs.clone() }).await {
            Ok(_) => {
                remove_logs(replica, logs, Some(runs.clone())).await;
                // A large run is retired over several proposals, so it may still be in the state.
                let state = replica.view();
                let gone = runs.into_iter().filter(|run| state.run(*run).is_none()).collect();
                remove_objects(replica, objects, gone).await;
            }
            // Retention is retried when the next run finishes.
            Err(ProposeError::NotLeader | ProposeError::Stopped | ProposeError::Busy) => return,
            Err(error) => {
                tracing::warn!(%error, "retention cannot delete old runs");
                return;
            }
        }
    }
}

/// Removes the objects of retired runs from the object store.
async fn remove_objects(replica: &Replica, objects: &DurableStore, runs: Vec<RunId>) {
    let remove = |run| async move {
        if let Err(error) = run_objects::remove(objects, replica.cluster_id(), run).await {
            tracing::warn!(%error, %run, "cannot remove a deleted run's objects from the object \
                 store yet");
        }
    };
    stream::iter(runs).for_each_concurrent(REMOVALS_AT_ONCE, remove).await;
}

/// Removes the objects of retired runs that an object store outage or a leader change left behind.
async fn remove_leftover_objects(replica: &Replica, objects: &DurableStore) {
    let runs = match run_objects::runs(objects, replica.cluster_id()).await {
        Ok(runs) => runs,
        Err(error) => {
            tracing::warn!(%error, "cannot list the objects of deleted runs in the object store");
            return;
        }
    };
    // Catch up first, so that a new run that this replica has not applied is not mistaken for a
    // retired run.
    if replica.read_barrier().await.is_ok() {
        let state = replica.view();
        let gone = runs.into_iter().filter(|run| state.run(*run).is_none()).collect();
        remove_objects(replica, objects, gone).await;
    }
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
