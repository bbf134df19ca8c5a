//! A short-lived in-memory cache of recently read or written action results.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};

use crate::action_entry::ActionEntry;

/// Maximum total size of the cached results, measured by their encoded size.
const BYTES_MAX: usize = 32 << 20;

/// How long a cached result is served without checking the object store, where another coordinator
/// may have replaced the result.
pub(super) const RESULT_TTL: Duration = Duration::from_secs(10);

/// Estimated memory overhead of an entry, excluding its result.
const ENTRY_BYTES: usize = 200;

/// Recently used action results, kept in memory.
#[derive(Debug, Default)]
pub(super) struct RecentResults(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    rows: HashMap<Key, (Instant, ActionEntry)>,
    bytes: usize,
}

pub(super) type Key = (Space, String, DigestFunction, Digest);

impl RecentResults {
    pub(super) fn get(&self, key: &Key) -> Option<ActionEntry> {
        let table = self.0.lock();
        let (since, entry) = table.rows.get(key)?;
        (since.elapsed() < RESULT_TTL).then(|| entry.clone())
    }

    pub(super) fn insert(&self, key: Key, entry: &ActionEntry) {
        let mut table = self.0.lock();
        // Keep the original timestamp, so that repeated hits do not extend the entry's lifetime.
        if table
            .rows
            .get(&key)
            .is_some_and(|(since, known)| since.elapsed() < RESULT_TTL && known == entry)
        {
            return;
        }
        table.remove(&key);
        let bytes = weight(entry);
        if table.bytes + bytes > BYTES_MAX {
            // Entries are short-lived and can be read again, so clearing the whole table is good
            // enough.
            *table = Table::default();
        }
        table.bytes += bytes;
        table.rows.insert(key, (Instant::now(), entry.clone()));
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = Table::default();
    }

    pub(super) fn remove(&self, key: &Key) {
        let mut table = self.0.lock();
        table.remove(key);
    }
}

impl Table {
    fn remove(&mut self, key: &Key) {
        if let Some((_, entry)) = self.rows.remove(key) {
            self.bytes -= weight(&entry);
        }
    }
}

fn weight(entry: &ActionEntry) -> usize {
    prost::Message::encoded_len(&entry.result) + entry.writer.len() + ENTRY_BYTES
}
