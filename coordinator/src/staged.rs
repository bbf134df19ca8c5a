//! The leader removes what coordinators that were killed left half written in a shared directory.

use std::time::Duration;

use steading_cas::Origin;

use crate::caches;
use crate::peers::addresses;
use crate::replica::Replica;
use crate::run_objects::{LOGS, PINS};

/// The folders of an origin that are written to all the time.
const FOLDERS: [&str; 9] =
    ["cas", "ac", "collector", "known", "discovery", addresses::FOLDER, caches::FOLDER, LOGS, PINS];

/// Between two sweeps of one coordinator: each reads all those folders.
const PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Sweeps as soon as this replica leads, and then once a day while it does. Until it is dropped.
///
/// # Errors
///
/// None: what fails is tried again.
pub(crate) async fn sweep(origin: Origin, replica: Replica) -> anyhow::Result<()> {
    let mut standing = replica.standing();
    while standing.wait_for(|standing| standing.leads).await.is_ok() {
        match origin.sweep_staged(&FOLDERS).await {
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
