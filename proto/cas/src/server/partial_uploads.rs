//! Keeps interrupted uploads for a limited time, so that clients can resume them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::off_thread;
use tokio::task::JoinSet;

use crate::store::BlobWriter;

/// How long an interrupted upload can be resumed.
pub(super) const PARTIAL_UPLOAD_TIME: Duration = Duration::from_secs(600);

/// Maximum number of interrupted uploads that are kept. Each holds an open file.
const UPLOADS_MAX: usize = 64;

/// Interrupted uploads by resource name, oldest first. Clones share the same list.
#[derive(Clone, Debug)]
pub(super) struct PartialUploads {
    kept: Arc<Mutex<VecDeque<Partial>>>,
    time: Duration,
}

#[derive(Debug)]
struct Partial {
    name: String,
    writer: BlobWriter,
    /// A task that removes this upload when it expires. Dropping the upload cancels the task.
    _timer: JoinSet<()>,
}

impl PartialUploads {
    pub(super) fn new(time: Duration) -> Self {
        Self { kept: Arc::default(), time }
    }

    /// Saves an interrupted upload, and drops the oldest uploads until the total size is at most
    /// `bytes_max`.
    pub(super) fn keep(&self, name: String, writer: BlobWriter, bytes_max: u64) {
        let mut timer = JoinSet::new();
        let (all, own, time) = (Arc::downgrade(&self.kept), name.clone(), self.time);
        timer.spawn(async move {
            tokio::time::sleep(time).await;
            let Some(kept) = all.upgrade() else { return };
            let over = Self { kept, time }.remove(&own);
            // Drop the upload on a blocking thread, because deleting a large file is slow.
            off_thread(move || drop(over)).await;
        });
        let mut kept = self.kept.lock();
        kept.retain(|earlier| earlier.name != name);
        kept.push_back(Partial { name, writer, _timer: timer });
        let mut bytes: u64 = kept.iter().map(|partial| partial.writer.written()).sum();
        while kept.len() > UPLOADS_MAX || bytes > bytes_max {
            let Some(oldest) = kept.pop_front() else { break };
            bytes -= oldest.writer.written();
        }
    }

    pub(super) fn take(&self, name: &str) -> Option<BlobWriter> {
        self.remove(name).map(|partial| partial.writer)
    }

    /// Returns the number of bytes received for the upload `name`.
    pub(super) fn written(&self, name: &str) -> Option<u64> {
        let kept = self.kept.lock();
        kept.iter().find(|partial| partial.name == name).map(|partial| partial.writer.written())
    }

    fn remove(&self, name: &str) -> Option<Partial> {
        let mut kept = self.kept.lock();
        let at = kept.iter().position(|partial| partial.name == name)?;
        kept.remove(at)
    }
}

#[cfg(test)]
mod tests {
    use steading_model::DigestFunction;

    use super::*;
    use crate::store::{Store, StoreOptions};

    #[tokio::test]
    async fn abandoned_upload_expires() {
        let (_dir, store) = store();
        let uploads = PartialUploads::new(Duration::from_millis(1));
        uploads.keep("a".to_owned(), half(&store, 100), u64::MAX);
        tokio::time::timeout(Duration::from_secs(60), async {
            while store.bytes() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await
        .unwrap();
        assert_eq!(uploads.written("a"), None);
    }

    #[tokio::test]
    async fn oldest_uploads_are_dropped_when_over_the_size_limit() {
        let (_dir, store) = store();
        let uploads = PartialUploads::new(PARTIAL_UPLOAD_TIME);
        for name in ["a", "b", "c", "c"] {
            uploads.keep(name.to_owned(), half(&store, 100), 250);
        }
        assert_eq!(["a", "b", "c"].map(|name| uploads.written(name)), [None, Some(100), Some(100)]);
        assert_eq!(uploads.take("b").unwrap().written(), 100);
        assert_eq!(store.bytes(), 100);
    }

    fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: u64::MAX, durable: false };
        let store = Store::open(dir.path(), options).unwrap();
        (dir, store)
    }

    fn half(store: &Store, bytes: usize) -> BlobWriter {
        let mut writer = store.writer(DigestFunction::Blake3, None).unwrap();
        writer.push(&vec![1; bytes]).unwrap();
        writer
    }
}
