//! The presence cache, which remembers recently seen blobs to avoid repeated existence checks
//! against the object store. For a directory store, an epoch marker invalidates the caches of all
//! coordinators.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};

/// Maximum number of blobs in each of the two generations. An entry takes about 70 bytes.
const GENERATION_MAX: usize = 200_000;

/// Lifetime of a generation. Entries expire because objects can be deleted from outside.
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
