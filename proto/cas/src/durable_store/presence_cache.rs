//! The presence cache, which remembers recently seen blobs to avoid repeated existence checks
//! against the object store. Entries are kept in two generations, and the older generation is
//! dropped periodically.
//!
//! If the object store is a directory, a coordinator checks the *epoch marker* `known/since` before
//! relying on its presence cache, and clears the cache if the marker has changed. The marker
//! changes when any coordinator finds a blob missing, when the directory is rolled back to an
//! earlier state, and every few minutes.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use object_store::{ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};

use super::{DurableStore, DurableStoreError};

/// Maximum number of blobs in each of the two generations. An entry takes about 70 bytes.
const GENERATION_MAX: usize = 200_000;

/// Lifetime of a generation of entries. Entries expire because other programs can delete objects
/// from the store.
pub(super) const GENERATION_AGE: Duration = Duration::from_secs(300);

pub(super) type BlobKey = (Space, DigestFunction, Digest);

/// The blobs that were recently found in, or written to, the object store.
#[derive(Debug)]
pub(super) struct PresenceCache(Mutex<Generations>);

#[derive(Debug)]
struct Generations {
    young: HashSet<BlobKey>,
    old: HashSet<BlobKey>,
    since: Instant,
}

impl Default for PresenceCache {
    fn default() -> Self {
        let since = Instant::now();
        Self(Mutex::new(Generations { young: HashSet::new(), old: HashSet::new(), since }))
    }
}

impl PresenceCache {
    pub(super) fn contains(&self, key: BlobKey) -> bool {
        if key.2.size == 0 {
            return true;
        }
        let mut generations = self.0.lock();
        generations.rotate_if_due();
        generations.young.contains(&key) || generations.old.contains(&key)
    }

    pub(super) fn insert(&self, key: BlobKey) {
        let mut generations = self.0.lock();
        generations.rotate_if_due();
        generations.young.insert(key);
    }

    /// Removes a blob from the cache. Returns whether the blob was cached.
    pub(super) fn remove(&self, key: BlobKey) -> bool {
        let mut generations = self.0.lock();
        let young = generations.young.remove(&key);
        generations.old.remove(&key) || young
    }

    pub(super) fn clear(&self) {
        let mut generations = self.0.lock();
        generations.young.clear();
        generations.old.clear();
    }
}

impl Generations {
    fn rotate_if_due(&mut self) {
        if self.young.len() < GENERATION_MAX && self.since.elapsed() < GENERATION_AGE {
            return;
        }
        self.old = std::mem::take(&mut self.young);
        if self.since.elapsed() >= 2 * GENERATION_AGE {
            // The cache was idle for two generations, so both have expired.
            self.old.clear();
        }
        self.since = Instant::now();
    }
}

/// The ETag that the marker object `known/since` had at the last check. A different ETag
/// invalidates the presence cache.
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
