//! Packs of small blobs in a bucket. For a small blob, the request to the bucket costs more than
//! the bytes do. Blobs that arrive together are therefore stored as one object, called a pack.
//!
//! # Protocol
//!
//! 1. A pack is the immutable object `packs/@7/FUNCTION/ID-COUNT`. It contains the concatenated
//!    blobs, then an index with each blob's hash (32 bytes) and size (4 bytes), then the BLAKE3
//!    hash of the index.
//! 2. A log in the bucket (the `pack_log` module) lists the live packs. A blob is acknowledged only
//!    when its pack is in that log.
//! 3. When a coordinator gets a request for an unknown small blob, it reads the log before it
//!    responds.
//! 4. A pack is deleted only after the log records its removal. A reader that does not find a pack
//!    reads the log and looks the blob up again.
//!
//! # Design
//!
//! A pack holds the blobs of one request. The coordinator does not wait for more blobs to fill a
//! pack, because agents already upload in batches.
//!
//! Coordinators learn of packs from the log and not from each other. Every coordinator therefore
//! finds an acknowledged blob, even across a network partition.
//!
//! # Failure cases
//!
//! - Power fails between writing a pack and logging it: nothing relies on the pack, and the garbage
//!   collector deletes it.
//! - A blob is in two packs: either copy is used.
//! - A pack is corrupt: it is rewritten without the corrupt blobs.
//! - A former leader still writes: this is harmless, because all coordinators write in the same
//!   way.

mod pack_log;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, GetRange};
use parking_lot::Mutex;
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};

use super::backend_error::retry_transient;
use super::{DurableStore, DurableStoreError, TRANSFERS_MAX, object_error};
use crate::hash::digest_of;
use pack_log::PackCatalog;

pub(super) const PACKS_DIR: &str = "packs";

/// Maximum size of a blob that is stored in a pack.
const BLOB_BYTES_MAX: u64 = 64 << 10;

/// Maximum total size of a pack's blobs and their index entries.
const PACK_BYTES_MAX: u64 = 4 << 20;

/// Size of one index entry, and of the checksum at the end of the index.
const INDEX_ENTRY_BYTES: usize = 36;
const CHECKSUM_BYTES: usize = 32;

/// A coordinator's in-memory state for packs.
#[derive(Debug, Default)]
pub(super) struct PackState {
    /// Whether new packs are written. Set once all coordinators can read packs.
    is_enabled: AtomicBool,
    /// The local directory that caches pack indexes.
    index_dir: OnceLock<PathBuf>,
    /// Hashes a digest to 64 bits. The key is random, so that clients cannot construct collisions.
    hasher: RandomState,
    catalogs: Mutex<HashMap<(Space, DigestFunction), Arc<PackCatalog>>>,
}

/// Identifies a pack by its random ID and its number of blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Pack {
    id: u64,
    blobs: u32,
}

/// The location of a packed blob: its pack and its byte offset in that pack.
pub(super) type PackLocation = (Pack, u32);

impl Pack {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (id, blobs) = name.split_once('-')?;
        let pack = Self { id: u64::from_str_radix(id, 16).ok()?, blobs: blobs.parse().ok()? };
        (pack.to_string() == name).then_some(pack)
    }

    fn index_bytes(self) -> usize {
        self.blobs as usize * INDEX_ENTRY_BYTES + CHECKSUM_BYTES
    }
}

impl fmt::Display for Pack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.id, self.blobs)
    }
}

impl DurableStore {
    /// Enables packing of small blobs, which applies only to buckets. Call this once all
    /// coordinators in the cluster can read packs.
    pub fn begin_packing(&self) {
        self.0.packs.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Tests whether the backend rejects a create-only write to an existing object. Without
    /// conditional writes, packs could be lost.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn supports_conditional_writes(&self) -> Result<bool, DurableStoreError> {
        let create = || self.create_object(&["conditions"], Bytes::new());
        Ok(self.0.dir.is_some() || !create().await? || !create().await?)
    }

    pub(crate) fn set_index_cache_dir(&self, dir: &Path) {
        let _ = self.0.packs.index_dir.set(dir.join(PACKS_DIR));
    }

    /// Whether the blob is eligible for a pack: the store is a bucket and the blob is small.
    pub(super) fn may_be_packed(&self, digest: &Digest) -> bool {
        self.0.dir.is_none() && digest.size <= BLOB_BYTES_MAX
    }

    pub(super) fn is_packing(&self) -> bool {
        self.0.packs.is_enabled.load(Ordering::Relaxed)
    }

    /// Writes `blobs` into new packs, records the change in the pack log, and then deletes the
    /// packs in `gone`.
    pub(super) async fn repack(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
        gone: &[Pack],
    ) -> Result<(), DurableStoreError> {
        let packs = self.write_packs(function, blobs).await?;
        self.append_to_pack_log(function, &packs, gone).await?;
        let paths = gone.iter().map(|pack| self.pack_path(function, *pack)).collect();
        self.remove_all(paths).await
    }

    async fn write_packs(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> Result<Vec<Pack>, DurableStoreError> {
        let weight = |(digest, _): &(Digest, Bytes)| digest.size + INDEX_ENTRY_BYTES as u64;
        let write = |blobs: Vec<(Digest, Bytes)>| async move {
            // Take no transfer permit here, because a caller that is repairing a pack already holds
            // one.
            let pack = Pack { id: steading_base::random(), blobs: blobs.len() as u32 };
            let (mut bytes, mut index) = (Vec::new(), Vec::with_capacity(pack.index_bytes()));
            for (digest, content) in blobs {
                bytes.extend_from_slice(&content);
                index.extend(digest.hash);
                index.extend((digest.size as u32).to_le_bytes());
            }
            index.extend(*blake3::hash(&index).as_bytes());
            bytes.extend_from_slice(&index);
            self.write(&self.pack_path(function, pack), bytes.into()).await?;
            self.cache_index(function, pack, index.into()).await;
            Ok(pack)
        };
        let all = crate::in_batches(blobs, PACK_BYTES_MAX, weight);
        stream::iter(all).map(write).buffer_unordered(TRANSFERS_MAX).try_collect().await
    }

    /// Reads all intact blobs of a pack. A missing pack yields no blobs. A damaged pack is replaced
    /// by a pack of its intact blobs before this method returns.
    pub(super) async fn unpack(
        &self,
        function: DigestFunction,
        pack: Pack,
    ) -> Result<Vec<(Digest, Bytes)>, DurableStoreError> {
        let mut good = self.read_intact_blobs(function, pack).await?;
        if good.len() < pack.blobs as usize {
            // Read the pack again before dropping any blob. A single read can be faulty, and there
            // is no other copy.
            let first: HashSet<Digest> = good.iter().map(|it| it.0).collect();
            let again = self.read_intact_blobs(function, pack).await?;
            good.extend(again.into_iter().filter(|it| !first.contains(&it.0)));
        }
        if good.len() < pack.blobs as usize && self.live_packs(function).await?.contains(&pack) {
            let lost = pack.blobs as usize - good.len();
            tracing::error!(%pack, lost, origin = self.location(), "blob pack is corrupt or missing");
            self.repack(function, good.clone(), &[pack]).await?;
        }
        Ok(good)
    }

    /// Reads a pack once and returns the blobs that match their digests.
    async fn read_intact_blobs(
        &self,
        function: DigestFunction,
        pack: Pack,
    ) -> Result<Vec<(Digest, Bytes)>, DurableStoreError> {
        let bytes = self.read_unbounded(&self.pack_path(function, pack)).await?.unwrap_or_default();
        let index = bytes.len().checked_sub(pack.index_bytes());
        let index = index.and_then(|at| read_index(&bytes[at..])).unwrap_or_default();
        let (mut good, mut at) = (Vec::with_capacity(index.len()), 0);
        for digest in index {
            let range = at..at + digest.size as usize;
            at = range.end;
            if bytes.get(range.clone()).is_some_and(|it| digest_of(function, it) == digest) {
                good.push((digest, bytes.slice(range)));
            }
        }
        Ok(good)
    }

    /// Reads one blob from a pack. Returns `None` if the pack has no intact copy of the blob.
    pub(super) async fn read_packed(
        &self,
        function: DigestFunction,
        digest: &Digest,
        (pack, at): PackLocation,
    ) -> Result<Option<Bytes>, DurableStoreError> {
        let range = GetRange::Bounded(at.into()..u64::from(at) + digest.size);
        // A range read of a truncated pack can fail in many ways, so fall back to reading the whole
        // pack after any error.
        if let Ok(Some(bytes)) = self.read_pack_range(function, pack, range).await
            && digest_of(function, &bytes) == *digest
        {
            return Ok(Some(bytes));
        }
        let mut all = self.unpack(function, pack).await?.into_iter();
        Ok(all.find(|(found, _)| found == digest).map(|(_, bytes)| bytes))
    }

    /// Returns the digests of a pack's blobs in storage order. Returns `None` if the pack is
    /// missing or its index is corrupt.
    pub(super) async fn index_of(
        &self,
        function: DigestFunction,
        pack: Pack,
    ) -> Result<Option<Vec<Digest>>, DurableStoreError> {
        if let Some(copy) = self.cached_index_path(function, pack)
            && let Some(index) = off_thread(move || read_index(&std::fs::read(copy).ok()?)).await
        {
            return Ok(Some(index));
        }
        let end = GetRange::Suffix(pack.index_bytes() as u64);
        let Some(bytes) = self.read_pack_range(function, pack, end).await? else { return Ok(None) };
        let index = read_index(&bytes);
        if index.is_some() {
            self.cache_index(function, pack, bytes).await;
        }
        Ok(index)
    }

    async fn read_pack_range(
        &self,
        function: DigestFunction,
        pack: Pack,
        range: GetRange,
    ) -> Result<Option<Bytes>, DurableStoreError> {
        let path = self.pack_path(function, pack);
        let options = GetOptions::new().with_range(Some(range));
        let read =
            || async { self.0.objects.get_opts(&path, options.clone()).await?.bytes().await };
        match self.monitor_read(&path, retry_transient(read)).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(source) => Err(object_error("read", &path, source)),
        }
    }

    /// Caches a pack's index on the local disk. This only saves a request after a restart, so
    /// errors are ignored.
    async fn cache_index(&self, function: DigestFunction, pack: Pack, index: Bytes) {
        let Some(copy) = self.cached_index_path(function, pack) else { return };
        let write = move || {
            copy.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            std::fs::write(copy, index)
        };
        if let Err(error) = off_thread(write).await {
            tracing::debug!(%error, %pack, "cannot store a local copy of a pack index");
        }
    }

    fn index_cache_dir(&self, function: DigestFunction) -> Option<PathBuf> {
        Some(self.0.packs.index_dir.get()?.join(format!("{}-{}", self.1, function.as_str())))
    }

    fn cached_index_path(&self, function: DigestFunction, pack: Pack) -> Option<PathBuf> {
        Some(self.index_cache_dir(function)?.join(pack.to_string()))
    }

    pub(super) fn pack_path(&self, function: DigestFunction, pack: Pack) -> ObjectPath {
        self.path_in_space(PACKS_DIR, [function.as_str(), &pack.to_string()])
    }

    fn short_hash(&self, digest: &Digest) -> u64 {
        self.0.packs.hasher.hash_one(digest)
    }
}

fn read_index(bytes: &[u8]) -> Option<Vec<Digest>> {
    let (lines, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    let digest = |line: &[u8]| {
        let (hash, size) = line.split_first_chunk()?;
        Some(Digest { hash: *hash, size: u32::from_le_bytes(size.try_into().ok()?).into() })
    };
    let is_right = blake3::hash(lines).as_bytes() == sum;
    lines.chunks(INDEX_ENTRY_BYTES).map(digest).collect::<Option<_>>().filter(|_| is_right)
}
