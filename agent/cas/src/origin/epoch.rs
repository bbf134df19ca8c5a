//! Invalidates every coordinator's presence cache for a directory store.
//!
//! A coordinator checks the marker object `known/since` before relying on its presence cache. The
//! marker changes when any coordinator finds a blob missing, when the directory is rolled back to
//! an earlier state, and every few minutes.

use object_store::{ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;

use super::known::GENERATION_AGE;
use super::{DurableStore, DurableStoreError};

/// The ETag that the epoch marker `known/since` had at the last check.
///
/// With a directory store, a coordinator checks the marker before relying on its presence cache.
/// The marker changes when any coordinator finds a blob missing, when the directory is rolled back
/// to an earlier state, and every few minutes.
#[derive(Debug, Default)]
pub(super) struct Epoch(Mutex<Option<String>>);

impl Epoch {
    /// Records the marker's current ETag, and returns whether it is unchanged.
    fn observe(&self, tag: Option<String>) -> bool {
        let mut seen = self.0.lock();
        let is_same = tag.is_some() && *seen == tag;
        *seen = tag;
        is_same
    }
}

impl DurableStore {
    /// Clears the presence cache of a directory store if the epoch marker has changed.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`] if the marker cannot be checked.
    pub(super) async fn check_epoch(&self) -> Result<(), DurableStoreError> {
        if self.0.dir.is_none() {
            return Ok(());
        }
        let path = self.path(["known", "since"]);
        let (tag, is_old) = match self.head(&path).await? {
            Some(found) => {
                let written = std::time::SystemTime::from(found.last_modified);
                let is_old = written.elapsed().is_ok_and(|age| age >= GENERATION_AGE);
                (found.e_tag, is_old)
            }
            None => (None, true),
        };
        if !self.0.epoch.observe(tag) {
            self.0.presence.clear();
        }
        if is_old {
            self.begin_epoch().await;
        }
        Ok(())
    }

    /// Rewrites the epoch marker, which makes every coordinator clear its presence cache. A failure
    /// is ignored: while there is no marker, coordinators clear their caches on every check.
    pub(super) async fn begin_epoch(&self) {
        if self.0.dir.is_none() || self.check_mounted().await.is_err() {
            return;
        }
        let path = self.path(["known", "since"]);
        match self.0.objects.put(&path, PutPayload::new()).await {
            Ok(put) => {
                self.0.epoch.observe(put.e_tag);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot write a new epoch marker to the object store");
            }
        }
    }
}
