//! Blobs and results that go elsewhere as they are: into a new origin, or into another space.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::{StreamExt as _, TryStreamExt as _};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};

use super::Front;
use crate::actions::ActionCacheError;
use crate::entry::Found;
use crate::failure::BlobsError;
use crate::origin::OriginError;
use crate::store::{Store, StoreError};
use crate::tree::{self, TreeError};

/// Blobs of a store that are sent to the origin, or copied, in one go.
const PUBLISH_MAX: usize = 1_000;

/// Results of actions that are sent there at once.
const ENTRIES_MAX: usize = 8;

/// Blobs up to this many bytes are copied through memory, and share a sync.
const SMALL_BYTES_MAX: u64 = 64 << 10;

impl Front {
    /// Sends all that the store has, of all spaces, results of actions as well: for a store that was
    /// the origin so far. Returns how many blobs and results there are.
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
                // What was evicted meanwhile is nowhere, and was nobody's.
                self.of(space).publish(function, some.to_vec()).await?;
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

    /// Sends what one file of the store's own action cache holds. False: it is no use.
    async fn publish_entry(&self, file: PathBuf) -> Result<bool, ActionCacheError> {
        let actions = self.actions.clone();
        let Some(found) = off_thread(move || actions.read_file(&file)).await else {
            return Ok(false);
        };
        let Found { space, scope, function, action, entry } = found;
        match self.of(space).put_action(&scope, function, &action, entry).await {
            Ok(()) => Ok(true),
            // A blob that it names was evicted: the action is executed again.
            Err(ActionCacheError::Incomplete(_) | ActionCacheError::Malformed(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Takes what this space lacks of these blobs from another, as far as that has them. Who asks
    /// must have the right to read there. Durable when this returns.
    ///
    /// # Errors
    ///
    /// [`OriginError`].
    pub async fn copy_from(
        &self,
        from: Space,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Result<(), OriginError> {
        let from = self.of(from);
        for some in self.missing(function, digests).await?.chunks(PUBLISH_MAX) {
            let _pins = (from.bring(function, some).await?, self.store.pin(function, some));
            let (from, to, wanted) = (from.store.clone(), self.store.clone(), some.to_vec());
            off_thread(move || copy(&from, &to, function, &wanted)).await?;
            self.publish(function, some.to_vec()).await?;
        }
        Ok(())
    }

    /// Takes a tree likewise, where the other space has all of its folders. The root comes last, so
    /// that a copy which broke off is not taken for whole.
    ///
    /// # Errors
    ///
    /// [`BlobsError`], where store or origin fail.
    pub async fn copy_tree_from(
        &self,
        from: Space,
        function: DigestFunction,
        root: Digest,
    ) -> Result<(), BlobsError> {
        let other = self.of(from);
        let _pins = other.bring_folders(function, &root).await?;
        match off_thread(move || tree::blobs_below(&other.store, function, &root)).await {
            Ok(mut blobs) => {
                blobs.retain(|blob| *blob != root);
                self.copy_from(from, function, blobs).await?;
            }
            Err(TreeError::Store(error)) => return Err(error.into()),
            Err(TreeError::Missing(_)) => return Ok(()),
            // What is wrong with it is said by whoever reads it here.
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
