//! The action cache of a tiered store. Depending on the configuration, results are stored on the
//! local disk, in the object store, or on an upstream farm.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi;

use super::{SharedTier, TieredStore};
use crate::action_cache::{self, ActionCacheError};
use crate::action_entry::{self, ActionEntry};
use crate::hash::FUNCTION;
use crate::tree;

/// Maximum number of concurrent object store reads for one batch lookup.
const READ_AT_ONCE: usize = 32;

impl TieredStore {
    /// Looks up an action's result.
    ///
    /// With an object store, the result's blobs are normally not checked: they were durable when
    /// the result was written, and the garbage collector deletes results days before their blobs.
    /// They are checked only if a blob of this namespace was recently found missing.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`].
    pub async fn get_action(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionCacheError> {
        if let Some(farm) = &self.farm {
            return Ok(farm.get_action((scope.to_owned(), function, *action)).await);
        }
        let Some(SharedTier { durable: origin, recent_results: entries }) = &self.shared else {
            let (actions, scope, action) = (self.actions.clone(), scope.to_owned(), *action);
            return off_thread(move || actions.get(&scope, function, &action)).await;
        };
        let key = (self.space(), scope.to_owned(), function, *action);
        let is_in_doubt = origin.has_recent_loss();
        // If a blob was recently lost, bypass the in-memory copy of the entry. That copy may be
        // stale, because another coordinator may have replaced the entry. If the stale copy
        // referenced the lost blob, this lookup would delete the valid replacement.
        if let Some(entry) = entries.get(&key).filter(|_| !is_in_doubt) {
            return Ok(Some(entry));
        }
        let Some(bytes) = origin.get_entry(scope, function, action).await? else {
            entries.remove(&key);
            return Ok(None);
        };
        let found = match action_entry::decode(&bytes, (self.space(), scope), function, action) {
            Ok(entry) if !is_in_doubt => Some(entry),
            Ok(entry) => {
                match Box::pin(self.ensure_referenced_blobs(function, &entry.result)).await {
                    Ok(()) => Some(entry),
                    // Report a miss, so that the action runs again.
                    Err(ActionCacheError::Incomplete(_) | ActionCacheError::Malformed(_)) => None,
                    Err(error) => return Err(error),
                }
            }
            Err(error) => {
                tracing::warn!(%action, %error, "removed a corrupt action cache entry");
                None
            }
        };
        match &found {
            Some(entry) => entries.insert(key, entry),
            None => {
                entries.remove(&key);
                origin.remove_entry(scope, function, action).await?;
            }
        }
        Ok(found)
    }

    /// Like [`ActionCache::find`](crate::ActionCache::find), for any backing tier. This method
    /// reads the object store even for a recently used entry, to see writes by other coordinators.
    pub(crate) async fn find(
        &self,
        scope: &str,
        wanted: Vec<Digest>,
    ) -> Result<Vec<(Digest, ActionEntry)>, ActionCacheError> {
        if self.farm.is_none() && self.shared.is_none() {
            let (actions, scope) = (self.actions.clone(), scope.to_owned());
            return off_thread(move || actions.find(&scope, wanted)).await;
        }
        let one = |action| async move {
            if let Some(shared) = &self.shared {
                shared.recent_results.remove(&(self.space(), scope.to_owned(), FUNCTION, action));
            }
            let entry = Box::pin(self.get_action(scope, FUNCTION, &action)).await;
            entry.map(|entry| entry.filter(ActionEntry::is_small).map(|entry| (action, entry)))
        };
        let all = stream::iter(wanted).map(one).buffer_unordered(READ_AT_ONCE);
        Ok(all.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    /// Stores an action's result. The result is durable on return, except in a cache proxy, which
    /// uploads in the background.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Incomplete`] if a referenced blob is missing from every tier.
    pub async fn put_action(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
        entry: ActionEntry,
    ) -> Result<(), ActionCacheError> {
        action_cache::check_size(&entry.result)?;
        if let Some(farm) = &self.farm {
            farm.put_action((scope.to_owned(), function, *action), entry);
            return Ok(());
        }
        let Some(SharedTier { durable: origin, recent_results: entries }) = &self.shared else {
            let (actions, scope, action) = (self.actions.clone(), scope.to_owned(), *action);
            return off_thread(move || actions.update(&scope, function, &action, &entry)).await;
        };
        Box::pin(self.ensure_referenced_blobs(function, &entry.result)).await?;
        let bytes = action_entry::encode(&entry, (self.space(), scope), function, action);
        origin.put_entry(scope, function, action, bytes.into()).await?;
        entries.insert((self.space(), scope.to_owned(), function, *action), &entry);
        Ok(())
    }

    /// Counts the results whose scope matches `scope_filter`, and deletes them if `deletes` is set.
    /// Other coordinators may serve a deleted result from memory for up to ten more seconds.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`]. Some results may already have been deleted.
    pub async fn forget(
        &self,
        scope_filter: Box<dyn Fn(&str) -> bool + Send + Sync>,
        deletes: bool,
    ) -> Result<u64, ActionCacheError> {
        if let Some(SharedTier { durable: origin, recent_results: entries }) = &self.shared {
            let count = origin.forget(&*scope_filter, deletes).await;
            entries.clear();
            return Ok(count?);
        }
        let (actions, space) = (self.actions.clone(), self.space());
        off_thread(move || {
            let mut files = actions.files();
            files.retain(|file| {
                actions
                    .read_file(file)
                    .is_some_and(|it| it.space == space && scope_filter(&it.scope))
            });
            files.iter().filter(|_| deletes).try_for_each(|file| actions.remove(file))?;
            Ok(files.len() as u64)
        })
        .await
    }

    /// Checks that the object store has every blob that `result` references, and uploads the blobs
    /// that exist only locally.
    async fn ensure_referenced_blobs(
        &self,
        function: DigestFunction,
        result: &reapi::ActionResult,
    ) -> Result<(), ActionCacheError> {
        let mut pins = Vec::new();
        for directory in &result.output_directories {
            if let Ok(tree) = tree::wire_digest(directory.tree_digest.as_ref()) {
                pins.extend(self.fetch(function, &[tree]).await?);
            }
            if let Ok(root) = tree::wire_digest(directory.root_directory_digest.as_ref()) {
                pins.extend(self.fetch_directories(function, &root).await?);
            }
        }
        let (store, result) = (self.store.clone(), result.clone());
        let named =
            off_thread(move || action_cache::referenced_blobs(&store, function, &result)).await?;
        let nowhere = self.publish(function, named).await?;
        if nowhere.is_empty() { Ok(()) } else { Err(ActionCacheError::Incomplete(nowhere)) }
    }
}
