//! For how long what is known of a directory is true. All coordinators look at one object,
//! `known/since`, before they believe what they remember: it is another one once somebody
//! found that a blob is gone, once the directory went back to what it was earlier, and every
//! few minutes.

use object_store::{ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;

use super::known::GENERATION_AGE;
use super::{Origin, OriginError};

/// The object as it was when it was last looked at.
#[derive(Debug, Default)]
pub(super) struct Epoch(Mutex<Option<String>>);

impl Epoch {
    /// Whether it is still the one that was seen before.
    fn see(&self, tag: Option<String>) -> bool {
        let mut seen = self.0.lock();
        let is_same = tag.is_some() && *seen == tag;
        *seen = tag;
        is_same
    }
}

impl Origin {
    /// Forgets what is known of a directory where that may not be true any more.
    ///
    /// # Errors
    ///
    /// [`OriginError`] where nobody can tell.
    pub(super) async fn recheck(&self) -> Result<(), OriginError> {
        if self.0.dir.is_none() {
            return Ok(());
        }
        let path = self.path(["known", "since"]);
        let (tag, is_old) = match self.head(&path).await? {
            Some(found) => {
                let written = std::time::SystemTime::from(found.last_modified);
                let is_old = written.elapsed().is_ok_and(|age| age >= GENERATION_AGE);
                (found.e_tag, is_old)
            }
            None => (None, true),
        };
        if !self.0.epoch.see(tag) {
            self.0.known.clear();
        }
        if is_old {
            self.begin_epoch().await;
        }
        Ok(())
    }

    /// Has all coordinators look again what there is. Best effort: where nothing can be
    /// written, each looks every time.
    pub(super) async fn begin_epoch(&self) {
        if self.0.dir.is_none() || self.mounted().await.is_err() {
            return;
        }
        let path = self.path(["known", "since"]);
        match self.0.objects.put(&path, PutPayload::new()).await {
            Ok(put) => {
                self.0.epoch.see(put.e_tag);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot write a new epoch marker to the object store");
            }
        }
    }
}
