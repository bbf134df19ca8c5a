//! Stops the coordinator if its Raft thread makes no progress.
//!
//! A disk can hang without returning an error. The other replicas then elect a new leader, but this
//! process would keep its clients waiting. Exiting makes those clients reconnect elsewhere.
//!
//! The coordinator exits only if another replica is leading. If all disks hang at once, as during a
//! machine snapshot, exiting would not help.

use std::sync::Arc;
use std::time::Duration;

use steading_raft::Replica;

use crate::cluster::peers::Peers;
use crate::util::controller::{Controller, Next, Scope};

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

/// Stops the coordinator with [`ReplicaStalled`] if this replica is stuck while another leads.
#[derive(Debug)]
pub(crate) struct Watchdog {
    peers: Arc<Peers>,
    replica: Replica,
    /// The replica's round counter at the previous check.
    seen: u64,
    /// The number of consecutive checks without progress.
    silent: u32,
}

impl Watchdog {
    pub(crate) fn new(peers: Arc<Peers>, replica: Replica) -> Self {
        Self { peers, replica, seen: 0, silent: 0 }
    }
}

impl Controller for Watchdog {
    const NAME: &'static str = "watchdog";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let rounds = self.replica.rounds();
        // Startup has no time limit, because it may replay the whole log. A lone replica is exempt
        // too, because it sleeps while idle.
        let is_stalled = rounds == self.seen && rounds > 0;
        let alone = self.replica.membership().is_alone(self.replica.id());
        let silent = if is_stalled && !alone { self.silent + 1 } else { 0 };
        (self.seen, self.silent) = (rounds, silent);
        if silent == SLOW_PERIODS {
            tracing::warn!(
                silent,
                "the Raft replica has made no progress for several seconds: the disk is slow"
            );
        }
        if silent >= SILENT_PERIODS_MAX && self.peers.has_other_leader() {
            return Ok(Next::StopCoordinator(ReplicaStalled(PERIOD * silent).into()));
        }
        Ok(Next::After(PERIOD))
    }
}
