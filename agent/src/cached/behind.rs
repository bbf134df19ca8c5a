//! What a job's cached steps have to tell a farm goes there beside its next steps. Its end waits for that.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use steading_model::Digest;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::Request;
use super::key::Key;
use super::last::Last;

/// Under way at once, each with its blobs pinned; then the next step waits.
const UNDER_WAY_MAX: usize = 8;

/// What goes on behind the steps of one job. Dropped, it ends; the claims go with the lease.
#[derive(Debug)]
pub struct Behind {
    pub(super) last: Option<Arc<Last>>,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    tasks: JoinSet<Option<String>>,
    /// Those whose results may be under way.
    actions: HashSet<Digest>,
    notes: Vec<String>,
}

impl Behind {
    pub(crate) fn new(last: Option<Last>) -> Self {
        Self { last: last.map(Arc::new), inner: Mutex::default() }
    }

    /// The branch's next run is to be compared with this key.
    pub(super) async fn remember(&self, request: &Arc<Request>, key: Arc<Key>) {
        let Some(last) = self.last.clone().filter(|last| !last.has(request, &key)) else { return };
        let request = Arc::clone(request);
        self.begin(None, async move { Box::pin(last.note(&request, key)).map(|()| None).await })
            .await;
    }

    /// `work` answers what people should know. `action`: whose result it leaves.
    pub(super) async fn begin(
        &self,
        action: Option<Digest>,
        work: impl Future<Output = Option<String>> + Send + 'static,
    ) {
        let mut inner = self.inner.lock().await;
        inner.wait_until(UNDER_WAY_MAX - 1).await;
        inner.actions.extend(action);
        inner.tasks.spawn(work);
    }

    /// Until the result of this action is where others find it, if the job made it.
    pub(super) async fn wait_for(&self, action: &Digest) {
        let mut inner = self.inner.lock().await;
        if inner.actions.remove(action) {
            inner.wait_until(0).await;
        }
    }

    /// Waits for all of it. What people should know, a line each.
    pub(crate) async fn finish(&self) -> Vec<String> {
        let mut inner = self.inner.lock().await;
        inner.wait_until(0).await;
        std::mem::take(&mut inner.notes)
    }

    /// The job is over, or cancelled: as far as it came, it is its branch's last run.
    pub(crate) async fn leave_word(&self) {
        if let Some(last) = &self.last {
            Box::pin(last.write()).await;
        }
    }
}

impl Inner {
    async fn wait_until(&mut self, left: usize) {
        while self.tasks.len() > left {
            self.notes.extend(self.tasks.join_next().await.and_then(Result::ok).flatten());
        }
    }
}
