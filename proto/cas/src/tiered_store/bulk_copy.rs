//! Copies all local blobs and action results to a newly configured object store.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::{StreamExt as _, TryStreamExt as _};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};

use super::TieredStore;
use crate::action_cache::ActionCacheError;
use crate::action_entry::KeyedEntry;

/// Maximum number of blobs that are uploaded in one batch.
const PUBLISH_MAX: usize = 1_000;

/// Maximum number of concurrent action result uploads.
const ENTRIES_MAX: usize = 8;

impl TieredStore {
    /// Uploads the blobs and action results of all namespaces, to migrate a local store to an
    /// object store. Returns the number of blobs and the number of results.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`].
    pub async fn publish_all(&self) -> Result<(usize, usize), ActionCacheError> {
        let store = self.store.clone();
        let all = off_thread(move || store.list()).await;
        let mut sorted: BTreeMap<(Space, DigestFunction), Vec<Digest>> = BTreeMap::new();
        for (space, function, digest) in &all {
            sorted.entry((*space, *function)).or_default().push(*digest);
        }
        for ((space, function), digests) in sorted {
            for some in digests.chunks(PUBLISH_MAX) {
                // Ignore blobs that were evicted after the listing. Only unreferenced blobs can be
                // evicted.
                self.for_space(space).publish(function, some.to_vec()).await?;
            }
        }
        let actions = self.actions.clone();
        let files = off_thread(move || actions.files()).await;
        let sent = futures_util::stream::iter(files)
            .map(|file| self.publish_entry(file))
            .buffer_unordered(ENTRIES_MAX);
        let sent: Vec<bool> = sent.try_collect().await?;
        Ok((all.len(), sent.into_iter().filter(|sent| *sent).count()))
    }

    /// Uploads one entry file of the local action cache. Returns false if the entry is invalid or
    /// incomplete.
    async fn publish_entry(&self, file: PathBuf) -> Result<bool, ActionCacheError> {
        let actions = self.actions.clone();
        let Some(found) = off_thread(move || actions.read_file(&file)).await else {
            return Ok(false);
        };
        let KeyedEntry { space, scope, function, action, entry } = found;
        match self.for_space(space).put_action(&scope, function, &action, entry).await {
            Ok(()) => Ok(true),
            // A referenced blob was evicted. Skipping the entry only makes the action run again.
            Err(ActionCacheError::Incomplete(_) | ActionCacheError::Malformed(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
