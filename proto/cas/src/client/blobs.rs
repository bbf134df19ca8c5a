//! [`Blobs`], a single interface to blobs in a local store, on a server, or in both places.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use steading_base::off_thread;
use steading_model::{Digest, Space};

use crate::client::error::BlobsError;
use crate::client::remote::{Peers, RemoteBlobs};
use crate::hash::{FUNCTION, hashed};
use crate::store::{Pin, Store, StoreError};
use crate::tree::{self, DEPTH_MAX, Directory, Entry, TreeError, TreeSummary};

/// Writes up to this total size are hashed on the calling thread and share a disk sync with
/// concurrent writes. Hashing so few bytes is faster than switching threads.
const GROUPED_BYTES_MAX: usize = 64 << 10;

/// A handle for reading and writing blobs by BLAKE3 digest. Clones share the same storage.
#[derive(Clone, Debug)]
pub enum Blobs {
    /// A local store that is also the durable storage, such as the coordinator's own store.
    Local(Store),
    /// A server, with no local cache.
    Remote(RemoteBlobs),
    /// A server, with a local store as its cache.
    Tiered { local: Store, remote: RemoteBlobs },
}

/// A tree whose blobs are all in the local store.
#[derive(Debug)]
pub struct FetchedTree {
    pub summary: TreeSummary,
    /// The digests of the tree's files, without duplicates.
    pub files: Vec<Digest>,
    /// Protects the tree's blobs from eviction.
    pub pin: Pin,
}

impl Blobs {
    /// The local store, if there is one.
    pub fn local(&self) -> Option<&Store> {
        match self {
            Self::Local(store) | Self::Tiered { local: store, .. } => Some(store),
            Self::Remote(_) => None,
        }
    }

    /// Returns a handle restricted to the cache namespace `space`, both locally and on the server.
    /// This call is cheap.
    pub fn for_space(&self, space: Space) -> Self {
        self.map_tiers(|store| store.for_space(space), |remote| remote.for_space(space))
    }

    /// Returns a handle that tries `peers` before the server for large downloads.
    pub fn with_peers(&self, peers: Arc<dyn Peers>) -> Self {
        match self {
            Self::Tiered { local, remote } => {
                Self::Tiered { local: local.clone(), remote: remote.with_peers(peers) }
            }
            Self::Local(_) | Self::Remote(_) => self.clone(),
        }
    }

    /// Returns a handle that keeps retrying through a short outage. Use it when a failed transfer
    /// would force a whole job to run again.
    pub fn outlasting_outages(&self) -> Self {
        match self {
            Self::Tiered { local, remote } => {
                Self::Tiered { local: local.clone(), remote: remote.outlasting_outages() }
            }
            Self::Local(_) | Self::Remote(_) => self.clone(),
        }
    }

    /// Returns a handle that pins every local blob it touches until the handle is dropped. See
    /// [`Store::pinning`].
    pub fn pinning(&self) -> Self {
        self.map_tiers(Store::pinning, RemoteBlobs::clone)
    }

    /// Returns a handle whose writes to the local store can be rolled back. See
    /// [`Store::provisional`].
    pub fn provisional(&self) -> Self {
        self.map_tiers(Store::provisional, RemoteBlobs::clone)
    }

    fn map_tiers(
        &self,
        map_local: impl Fn(&Store) -> Store,
        map_remote: impl Fn(&RemoteBlobs) -> RemoteBlobs,
    ) -> Self {
        match self {
            Self::Local(store) => Self::Local(map_local(store)),
            Self::Remote(remote) => Self::Remote(map_remote(remote)),
            Self::Tiered { local, remote } => {
                Self::Tiered { local: map_local(local), remote: map_remote(remote) }
            }
        }
    }

    /// Like [`Blobs::pinning`], but a handle that has no server also skips the disk sync for large
    /// files. See [`Store::pinning_unsynced`].
    pub fn pinning_unsynced(&self) -> Self {
        match self {
            Self::Local(store) => Self::Local(store.pinning_unsynced()),
            _ => self.pinning(),
        }
    }

    pub(crate) fn remote(&self) -> Option<&RemoteBlobs> {
        match self {
            Self::Local(_) => None,
            Self::Remote(remote) | Self::Tiered { remote, .. } => Some(remote),
        }
    }

    /// Reads a blob into memory and verifies its digest. Returns `None` if the blob is not found.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Store`] or [`BlobsError::Remote`].
    pub async fn get(&self, digest: &Digest) -> Result<Option<Bytes>, BlobsError> {
        let digest = *digest;
        if let Some(store) = self.local()
            && let Some(held) = store.get_async(FUNCTION, digest).await?
        {
            return Ok(Some(held));
        }
        let Some(remote) = self.remote() else { return Ok(None) };
        let bytes = remote.with_retries(|| remote.get(&digest)).await?;
        if let (Some(store), Some(bytes)) = (self.local().cloned(), bytes.clone()) {
            log_failed_local_copy(
                off_thread(move || store.put_hashed(FUNCTION, &[(digest, bytes)])).await,
            );
        }
        Ok(bytes)
    }

    /// Writes a blob to durable storage.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::get`].
    pub async fn put(&self, bytes: Bytes) -> Result<Digest, BlobsError> {
        Ok(self.put_many(vec![bytes]).await?[0])
    }

    /// Writes blobs to durable storage and returns their digests in input order.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::get`].
    pub async fn put_many(&self, blobs: Vec<Bytes>) -> Result<Vec<Digest>, BlobsError> {
        let bytes: usize = blobs.iter().map(Bytes::len).sum();
        if let (Self::Local(store), true) = (self, bytes <= GROUPED_BYTES_MAX) {
            let (digests, blobs) = hashed(FUNCTION, blobs);
            store.put_grouped(FUNCTION, blobs).await?;
            return Ok(digests);
        }
        let (local, is_copy) = (self.local().cloned(), self.remote().is_some());
        let (digests, blobs) = off_thread(move || -> Result<_, BlobsError> {
            let (digests, blobs) = hashed(FUNCTION, blobs);
            match local.map_or(Ok(()), |store| store.put_hashed(FUNCTION, &blobs)) {
                kept if is_copy => log_failed_local_copy(kept),
                kept => kept?,
            }
            Ok((digests, blobs))
        })
        .await?;
        if let Some(remote) = self.remote() {
            remote.with_retries(|| remote.put(blobs.clone())).await?;
        }
        Ok(digests)
    }

    /// Writes a few small blobs directly to durable storage, without keeping a local copy. Returns
    /// their digests in input order.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::get`].
    pub async fn put_loose(&self, blobs: Vec<Bytes>) -> Result<Vec<Digest>, BlobsError> {
        match self.remote() {
            Some(remote) => remote.put_loose(blobs).await,
            None => self.put_many(blobs).await,
        }
    }

    /// Writes a file to durable storage, without keeping a local copy.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::get`], and [`BlobsError::Read`] if the file cannot be read.
    pub async fn put_file(&self, path: &Path) -> Result<Digest, BlobsError> {
        let path = path.to_owned();
        match self {
            Self::Local(store) => {
                let store = store.clone();
                off_thread(move || Ok(store.put_file(FUNCTION, &path)?)).await
            }
            Self::Remote(remote) | Self::Tiered { remote, .. } => {
                let remote = remote.resuming();
                remote.with_retries(|| remote.put_file(path.clone())).await
            }
        }
    }

    /// Returns the digests that are missing from durable storage.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::get`].
    pub async fn missing(&self, digests: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
        if let Some(remote) = self.remote() {
            return remote.with_retries(|| remote.missing(digests)).await;
        }
        let Some(store) = self.local() else { return Ok(digests.to_vec()) };
        Ok(store.missing_async(FUNCTION, digests.to_vec()).await)
    }

    /// Downloads blobs into the local store, and pins them until the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] lists the blobs that were not found anywhere.
    pub async fn ensure_local(&self, digests: &[Digest]) -> Result<Pin, BlobsError> {
        let store = self.local().ok_or(BlobsError::NoStore)?;
        let pin = store.pin(FUNCTION, digests);
        self.fetch_into(store, digests, None).await?;
        Ok(pin)
    }

    async fn fetch_into(
        &self,
        store: &Store,
        digests: &[Digest],
        root: Option<Digest>,
    ) -> Result<(), BlobsError> {
        if let Some(remote) = self.remote().map(RemoteBlobs::resuming) {
            return remote.with_retries(|| remote.fetch(store, digests, root)).await;
        }
        let missing = store.missing_async(FUNCTION, digests.to_vec()).await;
        if missing.is_empty() { Ok(()) } else { Err(BlobsError::Missing(missing)) }
    }

    /// Advertises a locally stored tree to other agents, if the tree is large enough to justify a
    /// peer transfer.
    pub fn announce(&self, tree: &FetchedTree) {
        if let Some(remote) = self.remote() {
            remote.announce(&tree.files, Some(tree.summary.root));
        }
    }

    /// Uploads blobs from the local store, skipping blobs that durable storage already has.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] if a blob is missing from the local store as well.
    pub async fn upload(&self, digests: &[Digest]) -> Result<(), BlobsError> {
        self.upload_as(digests, None).await
    }

    async fn upload_as(&self, digests: &[Digest], root: Option<Digest>) -> Result<(), BlobsError> {
        match self {
            Self::Tiered { local, remote } => {
                let remote = remote.resuming();
                remote.with_retries(|| remote.upload(local, digests, root)).await
            }
            Self::Local(_) | Self::Remote(_) => {
                let missing = self.missing(digests).await?;
                if missing.is_empty() { Ok(()) } else { Err(BlobsError::Missing(missing)) }
            }
        }
    }

    /// Uploads a tree's `Directory` messages and files from the local store.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::upload`].
    pub async fn upload_tree(&self, root: &Digest) -> Result<(), BlobsError> {
        let (store, root) = (self.local().cloned().ok_or(BlobsError::NoStore)?, *root);
        let blobs = off_thread(move || tree::blobs_below(&store, FUNCTION, &root)).await?;
        self.upload_as(&blobs, Some(root)).await
    }

    /// Downloads a tree's `Directory` messages and files into the local store.
    ///
    /// # Errors
    ///
    /// Same as [`Blobs::ensure_local`].
    pub async fn fetch_tree(&self, root: &Digest) -> Result<FetchedTree, BlobsError> {
        let store = self.local().ok_or(BlobsError::NoStore)?;
        let (mut pins, mut level) = (Vec::new(), vec![*root]);
        let mut seen = std::collections::HashSet::from([*root]);
        // Fetch the directories with one request per tree level, and then all files together.
        for depth in 0.. {
            if level.is_empty() {
                break;
            }
            if depth > DEPTH_MAX {
                return Err(TreeError::TooDeep { path: root.to_string() }.into());
            }
            pins.push(self.ensure_local(&level).await?);
            let at = store.clone();
            let below = off_thread(move || subdirectories(&at, &level)).await?;
            level = below.into_iter().filter(|digest| seen.insert(*digest)).collect();
        }
        let (at, root) = (store.clone(), *root);
        let (folder, files) = off_thread(move || {
            let folder = tree::load(&at, &root)?;
            let files = files_of(&folder);
            Ok::<_, TreeError>((folder, files))
        })
        .await?;
        let mut all: Vec<Digest> = seen.into_iter().collect();
        all.extend(&files);
        let pin = store.pin(FUNCTION, &all);
        self.fetch_into(store, &files, Some(root)).await?;
        drop(pins);
        Ok(FetchedTree { summary: summary_of(root, &folder), files, pin })
    }
}

/// Loads and pins a tree from `store`. Returns `None` if the tree is malformed or any of its blobs
/// is missing. This function blocks.
pub fn pin_local_tree(store: &Store, root: &Digest) -> Option<(FetchedTree, Directory)> {
    let first = store.pin(FUNCTION, &[*root]);
    let (folder, mut all) = tree::load_with_messages(store, root).ok()?;
    let files = files_of(&folder);
    all.extend(&files);
    let pin = store.pin(FUNCTION, &all);
    drop(first);
    // Check only after pinning, so that no blob can be evicted after the check.
    let held = store.missing(FUNCTION, &all).is_empty();
    held.then(|| (FetchedTree { summary: summary_of(*root, &folder), files, pin }, folder))
}

/// Returns the digests of the immediate subdirectories of the directories in `level`.
fn subdirectories(store: &Store, level: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
    let mut below = Vec::new();
    for digest in level {
        let malformed = |why| TreeError::Malformed { digest: *digest, why };
        tree::child_digests::check_size(digest).map_err(malformed)?;
        let bytes = store.get(FUNCTION, digest)?.ok_or(BlobsError::Missing(vec![*digest]))?;
        tree::child_digests::in_directory(&bytes, &mut |it, is_folder| {
            below.extend(is_folder.then_some(it))
        })
        .map_err(malformed)?;
    }
    Ok(below)
}

fn files_of(folder: &Directory) -> Vec<Digest> {
    let mut files = std::collections::BTreeSet::new();
    folder.visit(&mut |_, entry| {
        if let Entry::File(file) = entry {
            files.insert(file.digest);
        }
    });
    files.into_iter().collect()
}

fn summary_of(root: Digest, folder: &Directory) -> TreeSummary {
    let mut summary = TreeSummary { root, files: 0, bytes: 0 };
    folder.visit(&mut |_, entry| summary.count(entry));
    summary
}

/// Logs and ignores a failure to cache a blob locally. The local copy is optional, so a full disk
/// must not fail a transfer.
fn log_failed_local_copy(kept: Result<(), StoreError>) {
    if let Err(error) = kept {
        tracing::debug!(%error, "cannot store a local copy of a blob");
    }
}
