//! Forgets ended runs beyond what is kept, in number and in room, and removes their logs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use steading_base::blocking;
use steading_cas::Origin;
use steading_core::Proposal;
use steading_model::RunId;
use steading_model::limits::RUNS_PER_RETIREMENT_MAX;
use tokio::sync::Notify;

use crate::logs::Logs;
use crate::replica::{ProposeError, Replica, Standing};
use crate::run_objects;

/// Retired runs whose objects are removed at once: one at a time is slower than runs may come.
const REMOVALS_AT_ONCE: usize = 32;

/// How often a leader looks whether more is left of retired runs.
const LEFT_PERIOD: Duration = Duration::from_secs(3_600);

/// Runs until it is dropped. The last `keep` ended runs stay, as long as there is room for them.
pub(crate) async fn run(
    replica: Replica,
    logs: Arc<Logs>,
    objects: Origin,
    run_finished: Arc<Notify>,
    keep: usize,
) -> anyhow::Result<()> {
    let (standing, mut changes) = (replica.standing(), replica.changes());
    let (mut swept, mut left) = (None, tokio::time::interval(LEFT_PERIOD));
    loop {
        tokio::select! {
            () = run_finished.notified() => (),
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
                let due = || !replica.view().runs_to_retire(keep, 1).is_empty();
                if !standing.borrow().leads || !due() {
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

async fn retire(replica: &Replica, logs: &Arc<Logs>, objects: &Origin, keep: usize) {
    loop {
        let runs = replica.view().runs_to_retire(keep, RUNS_PER_RETIREMENT_MAX);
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
