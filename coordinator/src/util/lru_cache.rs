//! A thread-safe LRU cache, bounded by the total weight of its entries.

use std::hash::Hash;

use lru::LruCache;
use parking_lot::Mutex;

/// An LRU cache that can be shared between threads. Every call holds the lock only briefly.
#[derive(Debug)]
pub(crate) struct WeightedLru<K: Hash + Eq, V> {
    inner: Mutex<Inner<K, V>>,
    weight_max: usize,
}

#[derive(Debug)]
struct Inner<K: Hash + Eq, V> {
    /// Each value with its weight.
    entries: LruCache<K, (V, usize)>,
    /// Total weight of all entries.
    sum: usize,
}

impl<K: Hash + Eq, V: Clone> WeightedLru<K, V> {
    /// Creates a cache whose entries weigh at most `weight_max` in total.
    pub(crate) fn new(weight_max: usize) -> Self {
        Self { inner: Mutex::new(Inner { entries: LruCache::unbounded(), sum: 0 }), weight_max }
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.inner.lock().entries.get(key).map(|(value, _)| value.clone())
    }

    /// Inserts a value and evicts the least recently used entries as needed. A value heavier than
    /// `weight_max` is not stored.
    pub(crate) fn insert(&self, key: K, value: V, weight: usize) {
        if weight > self.weight_max {
            return;
        }
        let Inner { entries, sum } = &mut *self.inner.lock();
        *sum += weight;
        *sum -= entries.put(key, (value, weight)).map_or(0, |(_, replaced)| replaced);
        while *sum > self.weight_max
            && let Some((_, (_, oldest))) = entries.pop_lru()
        {
            *sum -= oldest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_goes_first_and_the_weight_stays_bounded() {
        let cache = WeightedLru::new(10);
        for (key, weight) in [(1, 4), (2, 4), (3, 100)] {
            cache.insert(key, key * 10, weight);
        }
        assert_eq!(cache.get(&3), None);
        assert_eq!(cache.get(&1), Some(10));
        cache.insert(4, 40, 4);
        assert_eq!(cache.get(&2), None);
        assert_eq!((cache.get(&1), cache.get(&4)), (Some(10), Some(40)));
        cache.insert(1, 11, 10);
        assert_eq!((cache.get(&1), cache.get(&4)), (Some(11), None));
    }
}
