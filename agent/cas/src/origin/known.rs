//! Which blobs the origin is known to hold, so that it is not asked for each one again.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};

/// Blobs of one generation; there are two. About 70 bytes each.
const GENERATION_MAX: usize = 200_000;

/// A generation's time. Somebody may remove objects: what was there long ago is asked
/// for again.
pub(super) const GENERATION_AGE: Duration = Duration::from_secs(300);

pub(super) type Key = (Space, DigestFunction, Digest);

/// Blobs that were seen in the origin, or put there, not long ago.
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

    /// Whether it was known.
    pub(super) fn remove(&self, key: Key) -> bool {
        let mut generations = self.0.lock();
        let young = generations.young.remove(&key);
        generations.old.remove(&key) || young
    }

    /// Nothing is known any more.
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
            // Nobody asked meanwhile.
            self.old.clear();
        }
        self.since = Instant::now();
    }
}
