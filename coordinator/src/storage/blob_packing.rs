//! Enables packing of small blobs, once both the feature level and the object store support packs.

use std::time::Duration;

use anyhow::Context as _;
use steading_base::Backoff;
use steading_cas::DurableStore;
use steading_core::LEVEL_0_2;
use steading_raft::Replica;

use crate::util::controller::{Controller, Next, Scope, changed};

/// Has no further work after its first successful pass.
#[derive(Debug)]
pub(crate) struct BlobPacking {
    pub(crate) replica: Replica,
    pub(crate) origin: DurableStore,
}

impl Controller for BlobPacking {
    const NAME: &'static str = "blob-packing";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        // A coordinator of release 0.1.0 cannot read packs.
        let mut changes = self.replica.changes();
        while self.replica.view().feature_level() < LEVEL_0_2 {
            changed(&mut changes).await;
        }
        let supported = self.origin.supports_conditional_writes().await;
        match supported.context("cannot check whether small blobs can be packed")? {
            true => self.origin.begin_packing(),
            false => tracing::warn!(
                "the bucket ignores `If-None-Match`, so small blobs cannot be packed and each \
                 needs its own request"
            ),
        }
        Ok(Next::WhenWoken)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_mins(1), Duration::from_hours(1))
    }
}
