//! The tiered store that a coordinator serves: its local store in front of the object store
//! (`DurableStore`) that all coordinators share.
//!
//! With an object store, the local store is a bounded cache that may lose any blob, so the local
//! store is not synced to disk. A write is acknowledged only when it is durable in the object
//! store. Without an object store, the local store holds the only copy and is synced.
//!
//! A blob that is larger than the whole local store bypasses it; see `TieredStore::bypass_for`.
//!
//! The cache proxy uses the same type, with the machine's store in front of the farm. See the
//! `proxy_upstream` module. In both uses, the tier behind the local store is called the *backing tier*.

mod action_results;
mod blob_file;
mod bulk_copy;
mod erase;
mod proxy_upstream;
mod recent_results;

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};
use tokio::runtime::Handle;

use crate::action_cache::ActionCache;
use crate::client::error::BlobsError;
use crate::durable_store::{DurableStore, DurableStoreError};
use crate::hash::hashed;
use crate::store::{Pin, Store, StoreError};
use crate::tree::{self, DEPTH_MAX, TreeError};
pub use blob_file::BlobFile;
pub use proxy_upstream::ProxyStats;
pub(crate) use proxy_upstream::Upstream;
use recent_results::RecentResults;

/// A local store, optionally backed by the shared object store or by a farm. Clones share the same
/// storage.
#[derive(Clone, Debug)]
pub struct TieredStore {
    store: Store,
    /// The on-disk action cache. Used only when there is no shared object store.
    actions: ActionCache,
    shared: Option<SharedTier>,
    farm: Option<Arc<Upstream>>,
}

#[derive(Clone, Debug)]
struct SharedTier {
    durable: DurableStore,
    recent_results: Arc<RecentResults>,
}

impl TieredStore {
    /// Creates a tiered store. Without an object store, `store` is the durable storage.
    pub fn new(store: Store, actions: ActionCache, origin: Option<DurableStore>) -> Self {
        origin.iter().for_each(|origin| origin.set_index_cache_dir(store.dir()));
        let shared =
            origin.map(|origin| SharedTier { durable: origin, recent_results: Arc::default() });
        Self { store, actions, shared, farm: None }
    }

    /// Backs this store with a farm's blobs and results for the same cache namespace, as the cache
    /// proxy requires.
    pub(crate) fn with_upstream(self, farm: Option<Arc<Upstream>>) -> Self {
        Self { farm, ..self }
    }

    /// Returns a handle whose reads do not count as uses for eviction.
    pub fn untracked(&self) -> Self {
        Self { store: self.store.untracked(), ..self.clone() }
    }

    /// Whether there is a tier behind the local store, to which new blobs must be
    /// [published](TieredStore::publish).
    pub(crate) fn has_backing_tier(&self) -> bool {
        self.shared.is_some() || self.farm.is_some()
    }

    /// Returns a handle restricted to the blobs and results of the cache namespace `space`. This
    /// call is cheap.
    pub fn for_space(&self, space: Space) -> Self {
        let of = |it: &SharedTier| SharedTier {
            durable: it.durable.for_space(space),
            recent_results: it.recent_results.clone(),
        };
        let shared = self.shared.as_ref().map(of);
        Self {
            store: self.store.for_space(space),
            actions: self.actions.for_space(space),
            shared,
            farm: self.farm.clone(),
        }
    }

    /// The cache namespace of this handle.
    pub fn space(&self) -> Space {
        self.store.space()
    }

    /// The local store. With a shared object store, it holds only cached copies.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The shared object store, if one is configured.
    pub fn durable_store(&self) -> Option<&DurableStore> {
        self.shared.as_ref().map(|shared| &shared.durable)
    }

    /// Returns the digests that are missing from durable storage.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn missing(
        &self,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        match (self.durable_store(), &self.farm) {
            (Some(origin), _) => origin.missing(function, &digests).await,
            (None, Some(farm)) => Ok(farm.missing(function, digests).await),
            (None, None) => Ok(self.store.missing_async(function, digests).await),
        }
    }

    /// Fetches blobs from the backing tier into the local store, and pins them until the returned
    /// guard is dropped. Blobs that the backing tier lacks are skipped.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn fetch(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Option<Pin>, DurableStoreError> {
        let pin = self.has_backing_tier().then(|| self.store.pin(function, digests));
        if let Some(origin) = self.durable_store() {
            let missing = self.store.missing_async(function, digests.to_vec()).await;
            Box::pin(origin.fetch(&self.store, function, missing)).await?;
        } else if let Some(farm) = &self.farm {
            farm.fetch(function, digests).await?;
        }
        Ok(pin)
    }

    /// Reads a blob from the local store with `read`. If the local copy is missing or corrupt,
    /// fetches the blob and calls `read` again.
    pub(crate) async fn read_through<T, F: Future<Output = Result<Option<T>, StoreError>>>(
        &self,
        function: DigestFunction,
        digest: Digest,
        read: impl Fn(Store) -> F,
    ) -> Result<Option<T>, DurableStoreError> {
        let held = read(self.store.clone()).await?;
        if held.is_some() || !self.has_backing_tier() {
            return Ok(held);
        }
        let _pin = self.fetch(function, &[digest]).await?;
        Ok(read(self.store.clone()).await?)
    }

    /// The object store, if this blob is too large for the local store and must bypass it.
    pub(crate) fn bypass_for(&self, digest: &Digest) -> Option<&DurableStore> {
        self.durable_store().filter(|_| DurableStore::is_oversized(digest, &self.store))
    }

    /// Opens a blob. If the local store lacks the blob, it is fetched first, or read directly from
    /// the object store if it is too large for that.
    pub(crate) async fn open(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<Option<BlobFile>, DurableStoreError> {
        let open = |store: Store| off_thread(move || store.open_blob(function, &digest));
        let Some(origin) = self.bypass_for(&digest) else {
            return Ok(self.read_through(function, digest, open).await?.map(BlobFile::from));
        };
        if let Some(file) = open(self.store.clone()).await? {
            return Ok(Some(file.into()));
        }
        let exists = Box::pin(origin.has_oversized(function, digest)).await?;
        Ok(exists.then(|| BlobFile::in_durable_store(origin.clone(), function, digest)))
    }

    /// Fetches and pins a tree's `Directory` messages, but not its files.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn fetch_directories(
        &self,
        function: DigestFunction,
        root: &Digest,
    ) -> Result<Vec<Pin>, DurableStoreError> {
        let (mut pins, mut level) = (Vec::new(), vec![*root]);
        let mut seen = HashSet::from([*root]);
        for _ in 0..=DEPTH_MAX {
            let Some(pin) = self.fetch(function, &level).await? else { break };
            pins.push(pin);
            let store = self.store.clone();
            let below = off_thread(move || subdirectories(&store, function, &level)).await?;
            level = below.into_iter().filter(|digest| seen.insert(*digest)).collect();
            if level.is_empty() {
                break;
            }
        }
        Ok(pins)
    }

    /// Stores blobs without hashing them again, so the caller must have computed each digest from
    /// these exact bytes. The blobs are durable on return.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub(crate) async fn put_hashed(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> Result<(), DurableStoreError> {
        let (store, local) = (self.store.clone(), blobs.clone());
        let put = off_thread(move || store.put_hashed(function, &local));
        match self.durable_store() {
            None => {
                put.await?;
                if let Some(farm) = &self.farm {
                    farm.enqueue_blobs(function, blobs.iter().map(|(digest, _)| *digest).collect())
                        .await;
                }
                Ok(())
            }
            Some(origin) => {
                let (local, shared) = tokio::join!(put, Box::pin(origin.put(function, blobs)));
                local?;
                shared
            }
        }
    }

    /// Uploads blobs from the local store to the backing tier, unless they are already there.
    /// Returns the digests that neither tier has.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn publish(
        &self,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        match (self.durable_store(), &self.farm) {
            (Some(origin), _) => Box::pin(origin.upload(&self.store, function, &digests)).await,
            (None, Some(farm)) => Ok(farm.enqueue_blobs(function, digests).await),
            (None, None) => self.missing(function, digests).await,
        }
    }

    /// Publishes a tree's `Directory` messages and files. Returns the digests that neither tier
    /// has.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Tree`] if the tree is malformed. Otherwise the same as
    /// [`TieredStore::publish`].
    pub async fn publish_tree(
        &self,
        function: DigestFunction,
        root: &Digest,
    ) -> Result<Vec<Digest>, BlobsError> {
        let _pins = self.fetch_directories(function, root).await?;
        let (store, root) = (self.store.clone(), *root);
        match off_thread(move || tree::blobs_below(&store, function, &root)).await {
            Ok(blobs) => Ok(self.publish(function, blobs).await?),
            Err(TreeError::Missing(digest)) => Ok(vec![digest]),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Store::get`], but falls back to the object store. Call it only on a blocking thread.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub fn get_blocking(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<Bytes>, DurableStoreError> {
        let held = self.store.get(function, digest)?;
        if held.is_some() || self.shared.is_none() {
            return Ok(held);
        }
        let _pin = Handle::current().block_on(self.fetch(function, &[*digest]))?;
        Ok(self.store.get(function, digest)?)
    }

    /// Stores several blobs, sharing one disk sync where possible. Call it only on a blocking
    /// thread.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub fn put_many_blocking<'a>(
        &self,
        function: DigestFunction,
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        if self.shared.is_none() {
            return Ok(self.store.put_many(function, blobs)?);
        }
        let (digests, blobs) = hashed(function, blobs.into_iter().map(Bytes::copy_from_slice));
        Handle::current().block_on(self.put_hashed(function, blobs))?;
        Ok(digests)
    }

    /// Blocking version of [`TieredStore::publish`]. Call it only on a blocking thread.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub fn publish_blocking(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, DurableStoreError> {
        match self.durable_store() {
            Some(_) => Handle::current().block_on(self.publish(function, digests.to_vec())),
            None => Ok(self.store.missing(function, digests)),
        }
    }

    /// Blocking version of [`TieredStore::publish_tree`]. Call it only on a blocking thread.
    /// Without an object store, the returned guard protects the tree from eviction.
    ///
    /// # Errors
    ///
    /// [`BlobsError`].
    pub fn publish_tree_blocking(
        &self,
        function: DigestFunction,
        root: &Digest,
    ) -> Result<(Vec<Digest>, Option<Pin>), BlobsError> {
        if self.shared.is_some() {
            let nowhere = Handle::current().block_on(self.publish_tree(function, root))?;
            return Ok((nowhere, None));
        }
        match tree::blobs_below(&self.store, function, root) {
            Ok(blobs) => {
                // Pin before checking, so that every blob is either protected or reported as
                // missing.
                let pin = self.store.pin(function, &blobs);
                Ok((self.store.missing(function, &blobs), Some(pin)))
            }
            Err(TreeError::Missing(digest)) => Ok((vec![digest], None)),
            Err(error) => Err(error.into()),
        }
    }

    /// Lists every blob of a tree in the local store, including its `Directory` messages. This
    /// function blocks.
    ///
    /// If the root is missing or the tree is invalid, returns only the root. If a subdirectory's
    /// message is missing, returns the root and that subdirectory.
    ///
    /// # Errors
    ///
    /// [`TreeError::Store`] on a disk error. The tree's blobs are then unknown, and the caller must
    /// not treat the tree as empty.
    pub fn tree_blobs(
        &self,
        function: DigestFunction,
        root: &Digest,
    ) -> Result<Vec<Digest>, TreeError> {
        match tree::blobs_below(&self.store, function, root) {
            // Include the missing directory, so that an integrity check can report it.
            Err(TreeError::Missing(folder)) if folder != *root => Ok(vec![*root, folder]),
            // These errors are permanent. Returning them would let one broken tree block all
            // eviction.
            Err(
                TreeError::Missing(_)
                | TreeError::Malformed { .. }
                | TreeError::TooDeep { .. }
                | TreeError::TooLarge,
            ) => Ok(vec![*root]),
            listed => listed,
        }
    }

    /// Opens a blob of the local store or the object store. Call it only on a blocking thread.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub fn open_blocking(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<BlobFile>, DurableStoreError> {
        let held = self.store.open_blob(function, digest)?;
        if held.is_some() || self.shared.is_none() {
            return Ok(held.map(BlobFile::from));
        }
        Handle::current().block_on(self.open(function, *digest))
    }
}

/// Returns the immediate subdirectories of the directories in `level`, skipping missing or
/// malformed messages.
fn subdirectories(
    store: &Store,
    function: DigestFunction,
    level: &[Digest],
) -> Result<Vec<Digest>, StoreError> {
    let mut below = Vec::new();
    for digest in level.iter().filter(|it| tree::child_digests::check_size(it).is_ok()) {
        let Some(bytes) = store.get(function, digest)? else { continue };
        // A malformed directory is reported later, when the tree is read.
        let _ = tree::child_digests::in_directory(&bytes, &mut |it, is_folder| {
            below.extend(is_folder.then_some(it))
        });
    }
    Ok(below)
}
