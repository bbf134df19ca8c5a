//! Bulk copies of blobs and action results: to a newly configured object store, or between cache
//! namespaces.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::{StreamExt as _, TryStreamExt as _};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};

use super::TieredStore;
use crate::action_cache::ActionCacheError;
use crate::action_entry::KeyedEntry;
use crate::client::error::BlobsError;
use crate::durable_store::DurableStoreError;
use crate::store::{Store, StoreError};
use crate::tree::{self, TreeError};

/// Maximum number of blobs that are uploaded or copied in one batch.
const PUBLISH_MAX: usize = 1_000;

/// Maximum number of concurrent action result uploads.
const ENTRIES_MAX: usize = 8;

/// Blobs up to this size are copied through memory and share one disk sync.
const SMALL_BYTES_MAX: u64 = 64 << 10;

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

    /// Copies the given blobs from the namespace `from`, skipping blobs that this namespace already
    /// has or that `from` lacks. The copies are durable on return.
    ///
    /// The caller must check that the client may read `from`.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn copy_from(
        &self,
        from: Space,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Result<(), DurableStoreError> {
        let from = self.for_space(from);
        for some in self.missing(function, digests).await?.chunks(PUBLISH_MAX) {
            let _pins = (from.fetch(function, some).await?, self.store.pin(function, some));
            let (from, to, wanted) = (from.store.clone(), self.store.clone(), some.to_vec());
            off_thread(move || copy(&from, &to, function, &wanted)).await?;
            self.publish(function, some.to_vec()).await?;
        }
        Ok(())
    }

    /// Copies a tree from the namespace `from`, if that namespace has all of the tree's
    /// directories. The root is copied last, so an interrupted copy does not look complete.
    ///
    /// # Errors
    ///
    /// [`BlobsError`] if the local store or the object store fails.
    pub async fn copy_tree_from(
        &self,
        from: Space,
        function: DigestFunction,
        root: Digest,
    ) -> Result<(), BlobsError> {
        let other = self.for_space(from);
        let _pins = other.fetch_directories(function, &root).await?;
        match off_thread(move || tree::blobs_below(&other.store, function, &root)).await {
            Ok(mut blobs) => {
                blobs.retain(|blob| *blob != root);
                self.copy_from(from, function, blobs).await?;
            }
            Err(TreeError::Store(error)) => return Err(error.into()),
            Err(TreeError::Missing(_)) => return Ok(()),
            // Copy only the root of a malformed tree. The error is reported when the tree is read.
            Err(_) => (),
        }
        Ok(self.copy_from(from, function, vec![root]).await?)
    }
}

fn copy(
    from: &Store,
    to: &Store,
    function: DigestFunction,
    digests: &[Digest],
) -> Result<(), StoreError> {
    let mut small = Vec::new();
    for digest in digests {
        if digest.size <= SMALL_BYTES_MAX {
            small.extend(from.get(function, digest)?.map(|bytes| (*digest, bytes)));
        } else if let Some(mut file) = from.open_blob(function, digest)? {
            let path = from.dir().join(digest.to_string());
            to.put_open_file::<StoreError>(function, &mut file, &path, &|_| Ok(()))?;
        }
    }
    to.put_hashed(function, &small)
}
