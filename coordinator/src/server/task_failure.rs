//! Records the first failure of a background task, which stops the coordinator.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::cluster::watchdog::ReplicaStalled;

/// The first error of a background task. A coordinator with a dead task would look healthy while
/// leaving work undone, so any task's exit stops the whole coordinator.
#[derive(Debug, Default)]
pub(super) struct Failure {
    first: Mutex<Option<anyhow::Error>>,
    pub(super) happened: CancellationToken,
    /// Set if the Raft replica is hung, so that shutdown does not wait for it.
    pub(super) hangs: AtomicBool,
}

impl Failure {
    pub(super) fn report(&self, error: anyhow::Error) {
        self.hangs.fetch_or(error.is::<ReplicaStalled>(), Ordering::Relaxed);
        let mut first = self.first.lock();
        first.get_or_insert(error);
        drop(first);
        self.happened.cancel();
    }

    /// Returns the first failure. Later calls get a copy of its message.
    pub(super) fn take(&self) -> anyhow::Error {
        self.take_or("a coordinator component failed")
    }

    /// Like `take`, but returns the message `otherwise` if nothing has failed.
    pub(super) fn take_or(&self, otherwise: &'static str) -> anyhow::Error {
        let mut kept = self.first.lock();
        let words = kept.as_ref().map(|first| anyhow::anyhow!("{first:#}"));
        let first = std::mem::replace(&mut *kept, words);
        first.unwrap_or_else(|| anyhow::anyhow!(otherwise))
    }
}
