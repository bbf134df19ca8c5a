//! Ends leases whose time is over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Lease, Proposal};
use steading_model::AgentId;
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;

use crate::leadership::Leadership;
use crate::leases::Leases;
use crate::replica::{ProposeError, Replica};
use crate::sessions::Sessions;

/// Before the fate of a proposal is asked for again.
const RETRY: Duration = Duration::from_millis(100);

/// Runs until it is dropped. Leases that only a forge can end are put into `waiting`, each time that they are overdue.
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
        let standing = leadership.standing();
        // A leader in between may have renewed them.
        if !standing.leads || standing.term != term {
            leases.not_expired(&overdue);
            continue;
        }
        let state = replica.view();
        let (waits, overdue): (Vec<_>, Vec<_>) =
            overdue.into_iter().partition(|lease| state.lease_waits(*lease));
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
                // One that is frozen would be offered the same jobs again, and lose them again.
                silent.into_iter().for_each(|agent| sessions.cut_off(agent, latest));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot end expired leases");
                if error == ProposeError::Unknown {
                    settle(&replica).await;
                }
                leases.not_expired(&overdue);
            }
        }
    }
}

/// Waits until a proposal whose answer was lost has been applied or never will be: a
/// barrier of a later term has passed, or this replica does not lead.
async fn settle(replica: &Replica) {
    loop {
        match replica.read_barrier().await {
            Ok(()) | Err(ProposeError::NotLeader | ProposeError::Stopped) => return,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}
