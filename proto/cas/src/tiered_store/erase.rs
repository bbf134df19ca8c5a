//! Removes blobs and action results immediately, for data that must not wait for garbage
//! collection or eviction.

use std::collections::HashSet;

use steading_base::off_thread;
use steading_model::Digest;

use super::{SharedTier, TieredStore};
use crate::action_cache::ActionCacheError;
use crate::durable_store::{DurableStoreError, Root};
use crate::hash::FUNCTION;
use crate::store::{Store, StoreError};
use crate::tree::child_digests;

/// Maximum number of directories that are fetched and read in one batch.
const DIRECTORIES_AT_ONCE: usize = 1_000;

impl TieredStore {
    /// Removes every blob of `digests` that none of `roots` reaches, from the local store and the
    /// object store. Identical content has one blob, so a reachable blob must stay.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`]. Some of the blobs may be gone, and the call can be repeated.
    pub async fn erase(
        &self,
        digests: HashSet<Digest>,
        roots: impl IntoIterator<Item = Root>,
    ) -> Result<(), DurableStoreError> {
        let digests = self.unreached(digests, roots).await?;
        if let Some(origin) = self.durable_store() {
            Box::pin(origin.erase(FUNCTION, &digests)).await?;
        }
        self.erase_local(digests).await;
        Ok(())
    }

    /// Returns the blobs of `digests` that are unreachable from `roots`.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn unreached(
        &self,
        mut digests: HashSet<Digest>,
        roots: impl IntoIterator<Item = Root>,
    ) -> Result<HashSet<Digest>, DurableStoreError> {
        let mut seen = HashSet::new();
        for root in roots {
            let (Root::Blob(digest) | Root::Tree(digest)) = root;
            digests.remove(&digest);
            seen.extend(matches!(root, Root::Tree(_)).then_some(digest));
        }
        // Trees share most of their directories, so each directory is read only once.
        let mut unread: Vec<Digest> = seen.iter().copied().collect();
        while !unread.is_empty() && !digests.is_empty() {
            let mut batch = unread.split_off(unread.len().saturating_sub(DIRECTORIES_AT_ONCE));
            batch.retain(|it| child_digests::check_size(it).is_ok());
            let _pin = self.fetch(FUNCTION, &batch).await?;
            let store = self.store.untracked();
            let read = move || read_directories(&store, &batch, digests);
            let (unreached, below) = off_thread(read).await?;
            digests = unreached;
            unread.extend(below.into_iter().filter(|it| seen.insert(*it)));
        }
        digests.retain(|it| it.size > 0);
        Ok(digests)
    }

    /// Removes these blobs from the local store only. With an object store, a blob that is still
    /// needed is fetched again.
    pub async fn erase_local(&self, digests: HashSet<Digest>) {
        if let Some(origin) = self.durable_store() {
            origin.note_erased(FUNCTION, &digests);
        }
        let store = self.store.clone();
        off_thread(move || digests.iter().for_each(|it| store.erase(FUNCTION, it))).await;
    }

    /// Makes the next lookup of these blobs query the object store. An upload that overlaps an
    /// erasure can record a blob as present after it is gone.
    pub fn invalidate_presence(&self, digests: &[Digest]) {
        if let Some(origin) = self.durable_store() {
            origin.note_erased(FUNCTION, &digests.iter().copied().collect());
        }
    }

    /// Removes the result of an action, if there is one.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`].
    pub async fn erase_action(&self, scope: &str, action: Digest) -> Result<(), ActionCacheError> {
        let scope = scope.to_owned();
        let Some(SharedTier { durable: origin, recent_results: entries }) = &self.shared else {
            let actions = self.actions.clone();
            return off_thread(move || actions.forget(&scope, FUNCTION, &action)).await;
        };
        origin.remove_entry(&scope, FUNCTION, &action).await?;
        entries.remove(&(self.space(), scope, FUNCTION, action));
        Ok(())
    }
}

/// Removes the entries of `directories` from `unreached`. Returns the remaining digests and the
/// subdirectories that were found.
fn read_directories(
    store: &Store,
    directories: &[Digest],
    mut unreached: HashSet<Digest>,
) -> Result<(HashSet<Digest>, HashSet<Digest>), StoreError> {
    let mut below = HashSet::new();
    for directory in directories {
        let Some(bytes) = store.get(FUNCTION, directory)? else { continue };
        // A malformed directory makes no file reachable, so the error is ignored.
        let _ = child_digests::in_directory(&bytes, &mut |digest, is_directory: bool| {
            unreached.remove(&digest);
            below.extend(is_directory.then_some(digest));
        });
    }
    Ok((unreached, below))
}
