//! Expires leases that their agents have not renewed in time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use steading_core::{Lease, Proposal};
use steading_model::AgentId;
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_raft::{ProposeError, Replica};

use crate::scheduler::leases::Leases;
use crate::scheduler::sessions::Sessions;
use crate::util::controller::{Controller, Next, Scope};

/// Delay between read barriers while the outcome of a proposal is unknown.
const RETRY: Duration = Duration::from_millis(100);

/// Expires overdue leases. A lease that only a forge can end is added to `waiting` instead, each
/// time it becomes overdue.
#[derive(Debug)]
pub(crate) struct LeaseExpiry {
    replica: Replica,
    leases: Arc<Leases>,
    sessions: Arc<Sessions>,
    waiting: Arc<Mutex<BTreeSet<Lease>>>,
    /// The leases that caused the last wake-up, with the term in which they became overdue.
    due: Option<(u64, Vec<Lease>)>,
}

impl LeaseExpiry {
    pub(crate) fn new(
        replica: Replica,
        leases: Arc<Leases>,
        sessions: Arc<Sessions>,
        waiting: Arc<Mutex<BTreeSet<Lease>>>,
    ) -> Self {
        Self { replica, leases, sessions, waiting, due: None }
    }
}

impl Controller for LeaseExpiry {
    const NAME: &'static str = "lease-expiry";
    /// A pass must outlive the term. If it were dropped, its leases would stay marked as expiring,
    /// and would get no deadline in this coordinator's next term.
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { replica, leases, sessions, waiting, due } = self;
        let Some((term, overdue)) = due.take() else { return Ok(Next::WhenWoken) };
        let latest = sessions.latest();
        let standing = *replica.raft_status().borrow();
        // If the term has changed, another leader may have renewed these leases in the meantime.
        if !standing.leads || standing.term != term {
            leases.not_expired(&overdue);
            return Ok(Next::WhenWoken);
        }
        let state = replica.view();
        let (waits, overdue): (Vec<_>, Vec<_>) =
            overdue.into_iter().partition(|lease| state.lease_survives_disconnect(*lease));
        leases.not_expired(&waits);
        waiting.lock().extend(waits);
        if overdue.is_empty() {
            return Ok(Next::WhenWoken);
        }
        tracing::warn!(leases = overdue.len(), "leases expired without renewal");
        let holders = overdue.iter().filter_map(|lease| state.holder(*lease));
        let silent: BTreeSet<AgentId> = holders.map(|(agent, _)| agent).collect();
        drop(state);
        if let Err(error) =
            replica.propose(Proposal::ExpireLeases { leases: overdue.clone() }).await
        {
            if error == ProposeError::Unknown {
                await_proposal_outcome(replica).await;
            }
            leases.not_expired(&overdue);
            return Err(error).context("cannot end expired leases");
        }
        overdue.iter().for_each(|lease| leases.ended(*lease));
        // Disconnect the unresponsive agents. A frozen agent would otherwise be offered the same
        // jobs and lose them again.
        silent.into_iter().for_each(|agent| sessions.disconnect(agent, latest));
        Ok(Next::WhenWoken)
    }

    async fn woken(&mut self) {
        self.due = Some(self.leases.overdue(ASSIGNMENTS_PER_PROPOSAL_MAX).await);
    }
}

/// Waits until a proposal with an unknown outcome has either been applied or can never be. That is
/// the case once a later read barrier succeeds or this coordinator stops leading.
async fn await_proposal_outcome(replica: &Replica) {
    loop {
        match replica.read_barrier().await {
            Ok(()) | Err(ProposeError::NotLeader | ProposeError::Stopped) => return,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use steading_model::{Epoch, JobId, Work};
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::scheduler::leases::deadlines::LEASE;
    use crate::util::controller::Driver;
    use steading_raft::{Options, StartedReplica};

    #[tokio::test(start_paused = true)]
    async fn lease_is_not_left_expiring_when_the_term_ends_during_a_pass() {
        let dir = tempfile::tempdir().unwrap();
        let StartedReplica { replica, thread, .. } =
            Replica::start(Options::embedded(dir.path().join("replica"))).unwrap();
        let leading = *replica.raft_status().wait_for(|it| it.leads).await.unwrap();
        let work = Work { job: JobId::from_counter(1), attempt: 1 };
        let lease = Lease { work, epoch: Epoch::from_counter(1) };
        let leases = Arc::new(Leases::default());
        leases.begin_term(leading.term, [lease]);
        tokio::time::advance(LEASE).await;
        // A sole voter never loses its term, so the driver gets a status that the test controls.
        let (status, receiver) = watch::channel(leading);
        let new =
            || LeaseExpiry::new(replica.clone(), leases.clone(), Arc::default(), Arc::default());
        let mut driver = pin!(Driver::new(receiver).run(new, CancellationToken::new()));

        // The replica cannot answer a proposal while this channel is borrowed.
        let changes = replica.changes();
        let hold_answers = changes.borrow();
        assert!(driver.as_mut().now_or_never().is_none());
        drop(hold_answers);
        assert_eq!(leases.renew(&[lease]), [], "the expiry is in flight");

        leases.end_term();
        leases.begin_term(leading.term + 1, [lease]);
        status.send_modify(|it| it.term += 1);
        // Proposals are answered in order, so the pass has its answer after this proposal.
        replica.propose(Proposal::ExpireLeases { leases: Vec::new() }).await.unwrap();
        assert!(driver.as_mut().now_or_never().is_none());

        assert_eq!(leases.renew(&[lease]), [lease], "the lease is still marked as expiring");
        replica.stop();
        thread.join().unwrap();
    }
}
