//! Deletes the partially written files that killed coordinators left in a directory-backed object
//! store. Only the leader does this.

use std::time::Duration;

use anyhow::Context as _;
use steading_base::Backoff;
use steading_cas::DurableStore;

use crate::cluster::peers::address_exchange;
use crate::runs::run_objects::{LOGS, PINS};
use crate::storage::workflow_cache;
use crate::util::controller::{Controller, Next, Scope};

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

/// Sweeps when this replica first becomes the leader, and then at most once a day.
#[derive(Debug)]
pub(crate) struct TempFileCleanup(pub(crate) DurableStore);

impl Controller for TempFileCleanup {
    const NAME: &'static str = "temp-file-cleanup";
    const SCOPE: Scope = Scope::LeaderMaintenance;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let swept = self.0.sweep_temp_files(&SWEPT_DIRS).await;
        let removed =
            swept.context("cannot remove partially written files from the object store")?;
        tracing::info!(removed, "origin.swept");
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_hours(1), PERIOD)
    }
}
