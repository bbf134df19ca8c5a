//! Per-object locks that prevent duplicate concurrent transfers of the same blob or pack.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::packs::Pack;
use super::presence_cache::BlobKey;

/// One lock for each download or multipart upload in progress. A second request for the same object
/// waits for the lock.
#[derive(Debug, Default)]
pub(super) struct TransferLocks(Mutex<HashMap<TransferKey, Arc<tokio::sync::Mutex<()>>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum TransferKey {
    Blob(BlobKey),
    Upload(BlobKey),
    Pack(Pack),
}

impl TransferLocks {
    pub(super) fn enter(&self, key: TransferKey) -> TransferSlot<'_> {
        let lock = Arc::clone(self.0.lock().entry(key).or_default());
        TransferSlot { locks: self, key, lock }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// A reference to one transfer's lock. Dropping the last reference removes the lock from the table.
pub(super) struct TransferSlot<'a> {
    locks: &'a TransferLocks,
    key: TransferKey,
    pub(super) lock: Arc<tokio::sync::Mutex<()>>,
}

impl Drop for TransferSlot<'_> {
    fn drop(&mut self) {
        let mut table = self.locks.0.lock();
        // The two references are the table's and this one. This reference is dropped under the
        // table's lock, so the next count is accurate.
        if Arc::strong_count(&std::mem::take(&mut self.lock)) <= 2 {
            table.remove(&self.key);
        }
    }
}
