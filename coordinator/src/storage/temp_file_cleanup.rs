//! Deletes the partially written files that killed coordinators left in a directory-backed object
//! store. Only the leader does this.

use std::time::Duration;

use steading_cas::DurableStore;

use crate::cluster::peers::address_exchange;
use crate::replica::Replica;
use crate::runs::run_objects::{LOGS, PINS};
use crate::storage::workflow_cache;

/// The object store directories that are written regularly.
const SWEPT_DIRS: [&str; 9] = [
    "cas",
    "ac",
    "collector",
    "known",
    "discovery",
    address_exchange::ADDRESSES_DIR,
    workflow_cache::CACHES_DIR,
    LOGS,
    PINS,
];

/// Interval between sweeps. It is long because each sweep lists all of these directories.
const PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Sweeps when this replica first becomes the leader, and then at most once a day. Runs until the
/// future is dropped.
///
/// # Errors
///
/// Never fails. A failed sweep is retried the next day.
pub(crate) async fn sweep(origin: DurableStore, replica: Replica) -> anyhow::Result<()> {
    let mut standing = replica.raft_status();
    while standing.wait_for(|standing| standing.leads).await.is_ok() {
        match origin.sweep_temp_files(&SWEPT_DIRS).await {
            Ok(removed) => tracing::info!(removed, "origin.swept"),
            Err(error) => {
                tracing::warn!(%error, "cannot remove partially written files from the object \
                     store")
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
    std::future::pending().await
}
