//! Uploads results in the background, so that a job's next steps need not wait for them.

use std::collections::HashSet;

use steading_model::Digest;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// Maximum number of concurrent uploads for one job. Each upload keeps its blobs pinned.
const UPLOADS_MAX: usize = 8;

/// The pending uploads of one job. Dropping this value cancels them.
#[derive(Debug, Default)]
pub struct Uploads(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    tasks: JoinSet<Option<String>>,
    /// The weak keys whose results may still be uploading.
    keys: HashSet<Digest>,
    notes: Vec<String>,
}

impl Uploads {
    /// Starts `upload`, which returns a line for the job's log if it fails.
    pub(super) async fn start(
        &self,
        key: Digest,
        upload: impl Future<Output = Option<String>> + Send + 'static,
    ) {
        let mut pending = self.0.lock().await;
        pending.wait_until(UPLOADS_MAX - 1).await;
        pending.keys.insert(key);
        pending.tasks.spawn(upload);
    }

    /// Waits until this job's earlier result for the weak key is in the cache.
    pub(super) async fn wait_for(&self, key: &Digest) {
        let mut pending = self.0.lock().await;
        if pending.keys.remove(key) {
            pending.wait_until(0).await;
        }
    }

    /// Waits for all uploads, and returns the lines for the job's log.
    pub(crate) async fn finish(&self) -> Vec<String> {
        let mut pending = self.0.lock().await;
        pending.wait_until(0).await;
        std::mem::take(&mut pending.notes)
    }
}

impl Pending {
    async fn wait_until(&mut self, remaining: usize) {
        while self.tasks.len() > remaining {
            self.notes.extend(self.tasks.join_next().await.and_then(Result::ok).flatten());
        }
    }
}
