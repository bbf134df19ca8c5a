//! Forgets ended runs beyond what is kept, in number and in room, and removes their logs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use steading_base::blocking;
use steading_cas::Origin;
use steading_core::Proposal;
use steading_model::limits::RUNS_PER_RETIREMENT_MAX;
use steading_model::{RunId, Timestamp};
use tokio::sync::Notify;

use crate::logs::Logs;
use crate::replica::{ProposeError, Replica, Standing};
use crate::run_objects;

/// Retired runs whose objects are removed at once: one at a time is slower than runs may come.
const REMOVALS_AT_ONCE: usize = 32;

/// How often a leader looks whether more is left of retired runs.
const LEFT_PERIOD: Duration = Duration::from_secs(3_600);

/// How often an idle leader checks whether a run's grace period has ended.
const GRACE_CHECK_PERIOD: Duration = Duration::from_secs(5);

/// Which finished runs are retained while the state has room for them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keep {
    /// The number of runs.
    pub(crate) runs: usize,
    /// How long a finished run is exempt from limits on the number of runs, in milliseconds.
    pub(crate) grace_ms: u64,
}

impl Keep {
    /// Up to `max` runs that are due to be retired.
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
    objects: Origin,
    run_finished: Arc<Notify>,
    keep: Keep,
) -> anyhow::Result<()> {
    let (standing, mut changes) = (replica.standing(), replica.changes());
    let (mut swept, mut left) = (None, tokio::time::interval(LEFT_PERIOD));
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
                    remove_left_objects(&replica, &objects).await;
                }
                continue;
            }
            // Runs that begin may need the room of ended ones, long before another one ends.
            changed = changes.changed() => {
                if changed.is_err() {
                    return std::future::pending().await;
                }
                if !is_due() {
                    continue;
                }
            }
        }
        // Logs of runs that were retired while the process was killed, or another one led.
        let Standing { term, leads, .. } = *standing.borrow();
        if leads && swept.replace(term) != Some(term) {
            remove_logs(&replica, &logs, None).await;
        }
        retire(&replica, &logs, &objects, keep).await;
    }
}

async fn retire(replica: &Replica, logs: &Arc<Logs>, objects: &Origin, keep: Keep) {
    loop {
        let runs = keep.due(replica, RUNS_PER_RETIREMENT_MAX);
        if runs.is_empty() {
            return;
        }
        match replica.propose(Proposal::RetireRuns { runs: runs.clone() }).await {
            Ok(_) => {
                remove_logs(replica, logs, Some(runs.clone())).await;
                // Those with much behind them go in parts.
                let state = replica.view();
                let gone = runs.into_iter().filter(|run| state.run(*run).is_none()).collect();
                remove_objects(replica, objects, gone).await;
            }
            // The next run that ends tries again.
            Err(ProposeError::NotLeader | ProposeError::Stopped | ProposeError::Busy) => return,
            Err(error) => {
                tracing::warn!(%error, "retention cannot delete old runs");
                return;
            }
        }
    }
}

/// Removes what retired runs have in the origin.
async fn remove_objects(replica: &Replica, objects: &Origin, runs: Vec<RunId>) {
    let remove = |run| async move {
        if let Err(error) = run_objects::remove(objects, replica.cluster_id(), run).await {
            tracing::warn!(%error, %run, "cannot remove a deleted run's objects from the object \
                 store yet");
        }
    };
    stream::iter(runs).for_each_concurrent(REMOVALS_AT_ONCE, remove).await;
}

/// The same for those of which it stayed: the origin was away, or the leader.
async fn remove_left_objects(replica: &Replica, objects: &Origin) {
    let runs = match run_objects::runs(objects, replica.cluster_id()).await {
        Ok(runs) => runs,
        Err(error) => {
            tracing::warn!(%error, "cannot list the objects of deleted runs in the object store");
            return;
        }
    };
    // Runs may have begun elsewhere that this one has not heard of.
    if replica.read_barrier().await.is_ok() {
        let state = replica.view();
        let gone = runs.into_iter().filter(|run| state.run(*run).is_none()).collect();
        remove_objects(replica, objects, gone).await;
    }
}

/// Removes the logs of those runs (of all: none said) that the state does not know.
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
