//! One at a time moves a blob or a pack.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::known::Key;
use super::packs::Pack;

/// What is being fetched, or sent in parts; who wants one of them as well waits.
#[derive(Debug, Default)]
pub(super) struct Moving(Mutex<HashMap<Wanted, Arc<tokio::sync::Mutex<()>>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Wanted {
    Blob(Key),
    Sent(Key),
    Pack(Pack),
}

impl Moving {
    pub(super) fn enter(&self, key: Wanted) -> Alone<'_> {
        let lock = Arc::clone(self.0.lock().entry(key).or_default());
        Alone { moving: self, key, lock }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// Wants one thing. The last to go forgets it.
pub(super) struct Alone<'a> {
    moving: &'a Moving,
    key: Wanted,
    pub(super) lock: Arc<tokio::sync::Mutex<()>>,
}

impl Drop for Alone<'_> {
    fn drop(&mut self) {
        let mut table = self.moving.0.lock();
        // The table's own, and this one, which goes before the next one counts.
        if Arc::strong_count(&std::mem::take(&mut self.lock)) <= 2 {
            table.remove(&self.key);
        }
    }
}
