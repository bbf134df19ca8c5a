//! Group commit for small blobs: concurrent writers share one disk sync.

use std::collections::VecDeque;

use bytes::Bytes;
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};
use tokio::sync::oneshot;

use super::{Store, StoreError};

/// Maximum number of writers that share one sync.
const CALLERS_MAX: usize = 256;

/// One writer's blobs, and the channel for the result.
#[derive(Debug)]
struct PendingWrite {
    space: Space,
    function: DigestFunction,
    blobs: Vec<(Digest, Bytes)>,
    done: oneshot::Sender<Result<(), StoreError>>,
}

/// The writers that are waiting for the next sync. The queue has at most one entry per caller.
#[derive(Debug, Default)]
pub(super) struct CommitGroup {
    waiting: VecDeque<PendingWrite>,
    /// Whether a commit task is running. The task drains the queue before it stops.
    active: bool,
}

impl Store {
    /// Like [`Store::put_hashed`], but runs on a blocking thread. Writes that arrive while the disk
    /// is busy share the next sync.
    pub(crate) async fn put_grouped(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> Result<(), StoreError> {
        if self.2 == super::AccessMode::Provisional {
            // A provisional write (one that can be rolled back) stays out of the group. The group
            // is written through one handle, which would make the other callers' blobs provisional
            // too.
            let store = self.clone();
            return off_thread(move || store.put_hashed(function, &blobs)).await;
        }
        let (done, answer) = oneshot::channel();
        let first = {
            let mut group = self.0.shared.group.lock();
            group.waiting.push_back(PendingWrite { space: self.3, function, blobs, done });
            !std::mem::replace(&mut group.active, true)
        };
        if first {
            let store = self.clone();
            // Detach the task, which keeps serving other writers after this caller has its result.
            // If the task panics, the dropped senders notify the writers.
            drop(tokio::task::spawn_blocking(move || store.commit_pending()));
        }
        match answer.await {
            Ok(answer) => answer,
            // The commit task panicked, or the runtime is shutting down.
            Err(_) => off_thread(|| panic!("the put of several callers' blobs panicked")).await,
        }
    }

    /// Commits batches until the queue is empty.
    fn commit_pending(&self) {
        let _rest = PanicGuard(self);
        loop {
            let batch: Vec<PendingWrite> = {
                let mut group = self.0.shared.group.lock();
                let count = group.waiting.len().min(CALLERS_MAX);
                if count == 0 {
                    group.active = false;
                    return;
                }
                group.waiting.drain(..count).collect()
            };
            self.put_batch(batch);
        }
    }

    fn put_batch(&self, batch: Vec<PendingWrite>) {
        let kind = |one: &PendingWrite| (one.space, one.function);
        if batch.len() > 1 && batch.iter().all(|one| kind(one) == kind(&batch[0])) {
            let blobs = batch.iter().flat_map(|one| &one.blobs);
            if self.for_space(batch[0].space).put_hashed(batch[0].function, blobs).is_ok() {
                for one in batch {
                    // Ignore a closed channel, which means that the caller has stopped waiting.
                    let _ = one.done.send(Ok(()));
                }
                return;
            }
        }
        // Write each caller's blobs separately, so that each caller gets its own error.
        for one in batch {
            let _ = one.done.send(self.for_space(one.space).put_hashed(one.function, &one.blobs));
        }
    }
}

/// Resets the group if the commit task panics. The waiting writers are notified, and the next
/// writer starts a new task.
struct PanicGuard<'a>(&'a Store);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut group = self.0.0.shared.group.lock();
            group.active = false;
            group.waiting.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::StoreOptions;
    use super::*;
    use crate::hash::digest_of;

    const FUNCTION: DigestFunction = DigestFunction::Blake3;

    #[tokio::test]
    async fn grouped_writes_are_readable_when_each_caller_returns() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: true };
        let store = Store::open(dir.path(), options).unwrap();
        let mut callers = tokio::task::JoinSet::new();
        for number in 0..40_u8 {
            let store = store.for_space(Space::from_number(u64::from(number % 3)));
            callers.spawn(async move {
                // Some callers write identical blobs.
                let bytes = Bytes::from(vec![number % 30; 100]);
                let digest = digest_of(FUNCTION, &bytes);
                store.put_grouped(FUNCTION, vec![(digest, bytes.clone())]).await.unwrap();
                assert_eq!(store.get(FUNCTION, &digest).unwrap(), Some(bytes));
            });
        }
        while let Some(ended) = callers.join_next().await {
            ended.unwrap();
        }
        // The commit task stops shortly after sending the last result.
        let stopped = async {
            while store.0.shared.group.lock().active {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(60), stopped).await.unwrap();
    }
}
