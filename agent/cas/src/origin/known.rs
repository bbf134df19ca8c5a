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

pub(super) type Key = (Space, DigestFunction, Digest);

/// The blobs that were recently found in, or written to, the object store.
#[derive(Debug)]
pub(super) struct Known(Mutex<Generations>);

#[derive(Debug)]
struct Generations {
    young: HashSet<Key>,
    old: HashSet<Key>,
    since: Instant,
}

impl Default for Known {
    fn default() -> Self {
        let since = Instant::now();
        Self(Mutex::new(Generations { young: HashSet::new(), old: HashSet::new(), since }))
    }
}

impl Known {
    pub(super) fn holds(&self, key: Key) -> bool {
        if key.2.size == 0 {
            return true;
        }
        let mut generations = self.0.lock();
        generations.turn();
        generations.young.contains(&key) || generations.old.contains(&key)
    }

    pub(super) fn insert(&self, key: Key) {
        let mut generations = self.0.lock();
        generations.turn();
        generations.young.insert(key);
    }

    /// Removes a blob from the cache. Returns whether the blob was cached.
    pub(super) fn remove(&self, key: Key) -> bool {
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
    fn turn(&mut self) {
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
