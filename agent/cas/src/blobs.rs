//! Where blobs are, for whoever does not care: here, at a server, or both.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use steading_base::off_thread;
use steading_model::{Digest, Space};

use crate::failure::BlobsError;
use crate::hash::{FUNCTION, hashed};
use crate::remote::{Peers, RemoteBlobs};
use crate::store::{Pin, Store, StoreError};
use crate::tree::{self, DEPTH_MAX, Entry, Folder, TreeError, TreeSummary};

/// Up to this many bytes are hashed where they are and share a sync with what others put:
/// hashing them takes less than to change the thread.
const GROUPED_BYTES_MAX: usize = 64 << 10;

/// A source and sink of blobs. Clones share it. Digests are BLAKE3.
#[derive(Clone, Debug)]
pub enum Blobs {
    /// One store, which is also the durable one: the coordinator's own.
    Local(Store),
    /// A server, and nothing kept here.
    Remote(RemoteBlobs),
    /// A server, and a store of what was needed from it.
    Tiered { local: Store, remote: RemoteBlobs },
}

/// A tree whose blobs are all in the local store.
#[derive(Debug)]
pub struct FetchedTree {
    pub summary: TreeSummary,
    /// Each once.
    pub files: Vec<Digest>,
    /// Keeps them there.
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

    /// Those of this space and no others, here as at the server. Costs nothing.
    pub fn of(&self, space: Space) -> Self {
        self.by(|store| store.of(space), |remote| remote.of(space))
    }

    /// The same, of which much at once comes from these peers as far as they have it.
    pub fn with_peers(&self, peers: Arc<dyn Peers>) -> Self {
        match self {
            Self::Tiered { local, remote } => {
                Self::Tiered { local: local.clone(), remote: remote.with_peers(peers) }
            }
            Self::Local(_) | Self::Remote(_) => self.clone(),
        }
    }

    /// The same for who cannot do without, and would have a whole job run again: it outlasts a short outage.
    pub fn insisting(&self) -> Self {
        match self {
            Self::Tiered { local, remote } => {
                Self::Tiered { local: local.clone(), remote: remote.insisting() }
            }
            Self::Local(_) | Self::Remote(_) => self.clone(),
        }
    }

    /// The same, but what goes through the local store this way stays there while this lives: see
    /// [`Store::keeping`].
    pub fn keeping(&self) -> Self {
        self.by(Store::keeping, RemoteBlobs::clone)
    }

    /// The same, but what goes through the local store this way may be taken back: see
    /// [`Store::on_trial`].
    pub fn on_trial(&self) -> Self {
        self.by(Store::on_trial, RemoteBlobs::clone)
    }

    fn by(
        &self,
        here: impl Fn(&Store) -> Store,
        there: impl Fn(&RemoteBlobs) -> RemoteBlobs,
    ) -> Self {
        match self {
            Self::Local(store) => Self::Local(here(store)),
            Self::Remote(remote) => Self::Remote(there(remote)),
            Self::Tiered { local, remote } => {
                Self::Tiered { local: here(local), remote: there(remote) }
            }
        }
    }

    /// The same, but where there is no server nobody waits for the disk either: see
    /// [`Store::keeping_unsynced`].
    pub fn keeping_unsynced(&self) -> Self {
        match self {
            Self::Local(store) => Self::Local(store.keeping_unsynced()),
            _ => self.keeping(),
        }
    }

    pub(crate) fn remote(&self) -> Option<&RemoteBlobs> {
        match self {
            Self::Local(_) => None,
            Self::Remote(remote) | Self::Tiered { remote, .. } => Some(remote),
        }
    }

    /// A blob in memory, verified; none where nobody has it.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Store`] and [`BlobsError::Remote`].
    pub async fn get(&self, digest: &Digest) -> Result<Option<Bytes>, BlobsError> {
        let digest = *digest;
        if let Some(store) = self.local()
            && let Some(held) = store.read(FUNCTION, digest).await?
        {
            return Ok(Some(held));
        }
        let Some(remote) = self.remote() else { return Ok(None) };
        let bytes = remote.lasting(|| remote.get(&digest)).await?;
        if let (Some(store), Some(bytes)) = (self.local().cloned(), bytes.clone()) {
            note_lost_copy(
                off_thread(move || store.put_hashed(FUNCTION, &[(digest, bytes)])).await,
            );
        }
        Ok(bytes)
    }

    /// Puts a blob where it is durable.
    ///
    /// # Errors
    ///
    /// As [`Blobs::get`].
    pub async fn put(&self, bytes: Bytes) -> Result<Digest, BlobsError> {
        Ok(self.put_many(vec![bytes]).await?[0])
    }

    /// Puts blobs where they are durable. The digests come in order.
    ///
    /// # Errors
    ///
    /// As [`Blobs::get`].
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
                kept if is_copy => note_lost_copy(kept),
                kept => kept?,
            }
            Ok((digests, blobs))
        })
        .await?;
        if let Some(remote) = self.remote() {
            remote.lasting(|| remote.put(blobs.clone())).await?;
        }
        Ok(digests)
    }

    /// Puts a few small blobs where they are durable, at once, and nowhere else. The digests come in order.
    ///
    /// # Errors
    ///
    /// As [`Blobs::get`].
    pub async fn put_loose(&self, blobs: Vec<Bytes>) -> Result<Vec<Digest>, BlobsError> {
        match self.remote() {
            Some(remote) => remote.put_loose(blobs).await,
            None => self.put_many(blobs).await,
        }
    }

    /// Puts a file where it is durable, and nowhere else.
    ///
    /// # Errors
    ///
    /// As [`Blobs::get`], and [`BlobsError::Read`] for a file that cannot be read.
    pub async fn put_file(&self, path: &Path) -> Result<Digest, BlobsError> {
        let path = path.to_owned();
        match self {
            Self::Local(store) => {
                let store = store.clone();
                off_thread(move || Ok(store.put_file(FUNCTION, &path)?)).await
            }
            Self::Remote(remote) | Self::Tiered { remote, .. } => {
                let remote = remote.resuming();
                remote.lasting(|| remote.put_file(path.clone())).await
            }
        }
    }

    /// Those of the digests that are not where they would be durable.
    ///
    /// # Errors
    ///
    /// As [`Blobs::get`].
    pub async fn missing(&self, digests: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
        if let Some(remote) = self.remote() {
            return remote.lasting(|| remote.missing(digests)).await;
        }
        let Some(store) = self.local() else { return Ok(digests.to_vec()) };
        Ok(store.lacks(FUNCTION, digests.to_vec()).await)
    }

    /// Brings blobs into the local store, and keeps them there while the guard lives.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] names those that nobody has.
    pub async fn ensure_local(&self, digests: &[Digest]) -> Result<Pin, BlobsError> {
        let store = self.local().ok_or(BlobsError::NoStore)?;
        let pin = store.pin(FUNCTION, digests);
        self.bring(store, digests, None).await?;
        Ok(pin)
    }

    async fn bring(
        &self,
        store: &Store,
        digests: &[Digest],
        root: Option<Digest>,
    ) -> Result<(), BlobsError> {
        if let Some(remote) = self.remote().map(RemoteBlobs::resuming) {
            return remote.lasting(|| remote.fetch(store, digests, root)).await;
        }
        let missing = store.lacks(FUNCTION, digests.to_vec()).await;
        if missing.is_empty() { Ok(()) } else { Err(BlobsError::Missing(missing)) }
    }

    /// Lets other agents know of a tree that is here, if it is worth their asking.
    pub fn announce(&self, tree: &FetchedTree) {
        if let Some(remote) = self.remote() {
            remote.announce(&tree.files, Some(tree.summary.root));
        }
    }

    /// Sends blobs of the local store to where they are durable, those that are not there.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] for what the local store lacks too.
    pub async fn upload(&self, digests: &[Digest]) -> Result<(), BlobsError> {
        self.upload_as(digests, None).await
    }

    async fn upload_as(&self, digests: &[Digest], root: Option<Digest>) -> Result<(), BlobsError> {
        match self {
            Self::Tiered { local, remote } => {
                let remote = remote.resuming();
                remote.lasting(|| remote.upload(local, digests, root)).await
            }
            Self::Local(_) | Self::Remote(_) => {
                let missing = self.missing(digests).await?;
                if missing.is_empty() { Ok(()) } else { Err(BlobsError::Missing(missing)) }
            }
        }
    }

    /// Sends a tree of the local store likewise: its messages and its files.
    ///
    /// # Errors
    ///
    /// As [`Blobs::upload`].
    pub async fn upload_tree(&self, root: &Digest) -> Result<(), BlobsError> {
        let (store, root) = (self.local().cloned().ok_or(BlobsError::NoStore)?, *root);
        let blobs = off_thread(move || tree::blobs_below(&store, FUNCTION, &root)).await?;
        self.upload_as(&blobs, Some(root)).await
    }

    /// Brings a tree, its messages and its files, into the local store.
    ///
    /// # Errors
    ///
    /// As [`Blobs::ensure_local`].
    pub async fn fetch_tree(&self, root: &Digest) -> Result<FetchedTree, BlobsError> {
        let store = self.local().ok_or(BlobsError::NoStore)?;
        let (mut pins, mut level) = (Vec::new(), vec![*root]);
        let mut seen = std::collections::HashSet::from([*root]);
        // One question per level of folders; files come in one go at the end.
        for depth in 0.. {
            if level.is_empty() {
                break;
            }
            if depth > DEPTH_MAX {
                return Err(TreeError::TooDeep { path: root.to_string() }.into());
            }
            pins.push(self.ensure_local(&level).await?);
            let at = store.clone();
            let below = off_thread(move || folders_below(&at, &level)).await?;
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
        self.bring(store, &files, Some(root)).await?;
        drop(pins);
        Ok(FetchedTree { summary: summary_of(root, &folder), files, pin })
    }
}

/// A tree whose blobs are all in this store already, kept there; none where one is not,
/// or where the tree is none. Blocks.
pub fn held_tree(store: &Store, root: &Digest) -> Option<(FetchedTree, Folder)> {
    let first = store.pin(FUNCTION, &[*root]);
    let (folder, mut all) = tree::load_with_messages(store, root).ok()?;
    let files = files_of(&folder);
    all.extend(&files);
    let pin = store.pin(FUNCTION, &all);
    drop(first);
    // Looked at once they are pinned.
    let held = store.missing(FUNCTION, &all).is_empty();
    held.then(|| (FetchedTree { summary: summary_of(*root, &folder), files, pin }, folder))
}

/// Names the folders right below these.
fn folders_below(store: &Store, level: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
    let mut below = Vec::new();
    for digest in level {
        let malformed = |why| TreeError::Malformed { digest: *digest, why };
        tree::named::check_size(digest).map_err(malformed)?;
        let bytes = store.get(FUNCTION, digest)?.ok_or(BlobsError::Missing(vec![*digest]))?;
        tree::named::in_folder(&bytes, &mut |it, is_folder| below.extend(is_folder.then_some(it)))
            .map_err(malformed)?;
    }
    Ok(below)
}

fn files_of(folder: &Folder) -> Vec<Digest> {
    let mut files = std::collections::BTreeSet::new();
    folder.visit(&mut |_, entry| {
        if let Entry::File(file) = entry {
            files.insert(file.digest);
        }
    });
    files.into_iter().collect()
}

fn summary_of(root: Digest, folder: &Folder) -> TreeSummary {
    let mut summary = TreeSummary { root, files: 0, bytes: 0 };
    folder.visit(&mut |_, entry| summary.count(entry));
    summary
}

/// What a server has need not be here too: a full disk does not keep anything from it.
fn note_lost_copy(kept: Result<(), StoreError>) {
    if let Err(error) = kept {
        tracing::debug!(%error, "cannot store a local copy of a blob");
    }
}
