//! Expires leases that their agents have not renewed in time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Lease, Proposal};
use steading_model::AgentId;
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;

use crate::replica::{ProposeError, Replica};
use crate::scheduler::leases::Leases;
use crate::scheduler::sessions::Sessions;
use crate::util::leadership::Leadership;

/// Delay between read barriers while the outcome of a proposal is unknown.
const RETRY: Duration = Duration::from_millis(100);

/// Expires overdue leases until the future is dropped. A lease that only a forge can end is added
/// to `waiting` instead, each time it becomes overdue.
pub(crate) async fn run(
    replica: Replica,
    leadership: Leadership,
    leases: Arc<Leases>,
    sessions: Arc<Sessions>,
    waiting: Arc<Mutex<BTreeSet<Lease>>>,
) -> anyhow::Result<()> {
    loop {
        let (term, overdue) = leases.overdue(ASSIGNMENTS_PER_PROPOSAL_MAX).await;
        let latest = sessions.latest();
        let standing = leadership.raft_status();
        // If the term has changed, another leader may have renewed these leases in the meantime.
        if !standing.leads || standing.term != term {
            leases.not_expired(&overdue);
            continue;
        }
        let state = replica.view();
        let (waits, overdue): (Vec<_>, Vec<_>) =
            overdue.into_iter().partition(|lease| state.lease_survives_disconnect(*lease));
        leases.not_expired(&waits);
        waiting.lock().extend(waits);
        if overdue.is_empty() {
            continue;
        }
        tracing::warn!(leases = overdue.len(), "leases expired without renewal");
        let holders = overdue.iter().filter_map(|lease| state.holder(*lease));
        let silent: BTreeSet<AgentId> = holders.map(|(agent, _)| agent).collect();
        match replica.propose(Proposal::ExpireLeases { leases: overdue.clone() }).await {
            Ok(_) => {
                overdue.iter().for_each(|lease| leases.ended(*lease));
                // Disconnect the unresponsive agents. A frozen agent would otherwise be offered the
                // same jobs and lose them again.
                silent.into_iter().for_each(|agent| sessions.disconnect(agent, latest));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot end expired leases");
                if error == ProposeError::Unknown {
                    await_proposal_outcome(&replica).await;
                }
                leases.not_expired(&overdue);
            }
        }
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
