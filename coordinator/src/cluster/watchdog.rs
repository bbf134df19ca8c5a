//! Stops the coordinator if its Raft thread makes no progress.
//!
//! A disk can hang without returning an error. The other replicas then elect a new leader, but this
//! process would keep its clients waiting. Exiting makes those clients reconnect elsewhere.
//!
//! The coordinator exits only if another replica is leading. If all disks hang at once, as during a
//! machine snapshot, exiting would not help.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::cluster::peers::Peers;
use crate::replica::Replica;

/// Interval between progress checks.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of checks without progress after which a warning is logged.
const SLOW_PERIODS: u32 = 3;

/// Number of checks without progress after which the coordinator exits. Checks are counted instead
/// of time, so that a suspended process does not exit when it resumes.
const SILENT_PERIODS_MAX: u32 = 10;

/// The replica's thread is stuck, so shutdown must not wait for it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the Raft replica made no progress for {0:?} because the disk is not responding; this \
     coordinator is stopping so that the others can continue: check the disk and restart it"
)]
pub(crate) struct ReplicaStalled(Duration);

/// Monitors the replica until `stop` is cancelled.
///
/// # Errors
///
/// `ReplicaStalled` if this replica is stuck while another replica leads.
pub(crate) async fn run(
    peers: Arc<Peers>,
    replica: Replica,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut periods = interval(PERIOD);
    periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut seen, mut silent) = (0, 0);
    while stop.run_until_cancelled(periods.tick()).await.is_some() {
        let rounds = replica.rounds();
        // Startup has no time limit, because it may replay the whole log. A lone replica is exempt
        // too, because it sleeps while idle.
        let is_stalled = rounds == seen && rounds > 0;
        let alone = replica.membership().is_alone(replica.id());
        silent = if is_stalled && !alone { silent + 1 } else { 0 };
        seen = rounds;
        if silent == SLOW_PERIODS {
            tracing::warn!(
                silent,
                "the Raft replica has made no progress for several seconds: the disk is slow"
            );
        }
        if silent >= SILENT_PERIODS_MAX && peers.has_other_leader() {
            return Err(ReplicaStalled(PERIOD * silent).into());
        }
    }
    Ok(())
}
