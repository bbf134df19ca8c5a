//! Uploads blobs to the object store, and checks which blobs it already has.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStoreExt as _, WriteMultipart};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction, Space};

use super::backend_error::retry_transient;
use super::presence_cache::BlobKey;
use super::transfer_locks::TransferKey;
use super::{DurableStore, DurableStoreError, TRANSFERS_MAX, object_error};
use crate::fs::fsync::{self, parent_directories};
use crate::hash::Hasher;
use crate::store::{Store, StoreError, io_error};
use crate::util::batches::PACKED_BLOBS_MIN;

/// Blobs up to this size are transferred in one request. Larger blobs are split into parts of this
/// size.
pub(super) const PART_BYTES: usize = 8 << 20;

/// Maximum number of parts of one blob that are transferred concurrently.
pub(super) const PARTS_MAX: usize = 4;

/// If a request has more small blobs than this, they are looked up only in the pack indexes, and
/// not as individual objects.
const LOOSE_CHECKS_MAX: usize = TRANSFERS_MAX;

impl DurableStore {
    /// Returns the digests that the object store lacks, in input order and without duplicates. The
    /// other blobs are safe from garbage collection for at least a day.
    ///
    /// If there are many small blobs, each one that is not in a pack is reported as missing,
    /// because uploading them again is cheaper than checking each object.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn missing(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, DurableStoreError> {
        self.find_missing(function, digests, !self.is_packing()).await
    }

    async fn find_missing(
        &self,
        function: DigestFunction,
        digests: &[Digest],
        exactly: bool,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        self.check_epoch().await?;
        self.rescue(function, digests).await?;
        let mut seen = HashSet::with_capacity(digests.len());
        let is_new =
            |it: &&Digest| !self.0.presence.contains(self.key(function, it)) && seen.insert(**it);
        let unknown: Vec<Digest> = digests.iter().filter(is_new).copied().collect();
        let missing = self.missing_in_backend(function, unknown.clone(), exactly).await?;
        let is_missing: HashSet<&Digest> = missing.iter().collect();
        for digest in unknown.iter().filter(|digest| !is_missing.contains(digest)) {
            self.0.presence.insert(self.key(function, digest));
        }
        Ok(missing)
    }

    /// Queries the backend for missing blobs, bypassing the presence cache. Unlike `missing`, this
    /// does not protect any blob from garbage collection.
    pub(super) async fn missing_in_backend(
        &self,
        function: DigestFunction,
        mut digests: Vec<Digest>,
        exactly: bool,
    ) -> Result<Vec<Digest>, DurableStoreError> {
        let is_packed = |digest: &Digest| self.pack_location(function, digest).is_some();
        let small = digests.iter().filter(|digest| self.may_be_packed(digest)).count();
        let needs_pack_log = small > 0;
        // With few small blobs, check their objects while the pack log is being read, which saves a
        // round trip.
        let is_concurrent = !exactly && small <= LOOSE_CHECKS_MAX;
        if needs_pack_log && !is_concurrent {
            self.refresh_pack_log(function).await?;
        }
        let (mut packed, mut loose): (Vec<Digest>, Vec<Digest>) =
            digests.iter().partition(|it| is_packed(it));
        if !exactly && loose.iter().filter(|it| self.may_be_packed(it)).count() > LOOSE_CHECKS_MAX {
            loose.retain(|digest| !self.may_be_packed(digest));
        }
        let look = |digest: Digest| async move {
            let found = self.size(&self.blob_path(function, &digest)).await?;
            // An object of the wrong size counts as missing. A power failure or a manual change can
            // cause this.
            let found = found.filter(|(size, _)| *size == digest.size);
            Ok::<_, DurableStoreError>(found.map(|(_, young)| (digest, young)))
        };
        let looks = |all: Vec<Digest>| {
            futures_util::stream::iter(all).map(look).buffer_unordered(TRANSFERS_MAX).try_collect()
        };
        let news = async {
            if needs_pack_log && is_concurrent {
                self.refresh_pack_log(function).await
            } else {
                Ok(())
            }
        };
        let (mut found, ()): (Vec<_>, ()) = tokio::try_join!(looks(loose), news)?;
        // The refreshed pack log may show that a blob's pack was deleted. Such a blob may have been
        // uploaded again as its own object, so check for that object.
        packed.retain(|digest| !is_packed(digest));
        found.extend(looks(packed).await?);
        let found: HashMap<Digest, bool> = found.into_iter().flatten().collect();
        let young = found.iter().filter(|(_, young)| **young);
        self.sync_new_objects(young.map(|(digest, _)| self.blob_path(function, digest)).collect())
            .await?;
        digests.retain(|digest| !found.contains_key(digest) && !is_packed(digest));
        Ok(digests)
    }

    /// Returns a handle for the blobs and results in the cache namespace `space`.
    pub(crate) fn for_space(&self, space: Space) -> Self {
        Self(Arc::clone(&self.0), space)
    }

    pub(super) fn key(&self, function: DigestFunction, digest: &Digest) -> BlobKey {
        (self.1, function, *digest)
    }

    /// Syncs objects that another writer has just created, along with their directory entries.
    async fn sync_new_objects(&self, young: Vec<ObjectPath>) -> Result<(), DurableStoreError> {
        let Some(dir) = self.0.dir.clone().filter(|_| !young.is_empty()) else { return Ok(()) };
        let at = dir.clone();
        let synced = off_thread(move || {
            let files = young.iter().map(ObjectPath::as_ref);
            let all: HashSet<&str> =
                files.clone().flat_map(parent_directories).chain(files).collect();
            fsync::sync(&File::open(dir)?.into(), &Vec::from_iter(all), 0)
                .map_err(std::io::Error::from)
        });
        synced.await.map_err(|error| DurableStoreError::Setting {
            place: at.display().to_string(),
            why: format!("cannot sync to disk: {error}"),
        })
    }

    /// Stores blobs without hashing them again, so the caller must have computed each digest from
    /// these exact bytes.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`]. Some blobs may have been stored.
    pub(crate) async fn put(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> Result<(), DurableStoreError> {
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        self.rescue(function, &digests).await?;
        let unknown = blobs
            .into_iter()
            .filter(|(digest, _)| !self.0.presence.contains(self.key(function, digest)));
        let (small, mut loose): (Vec<_>, Vec<_>) =
            unknown.partition(|(digest, _)| self.is_packing() && self.may_be_packed(digest));
        if small.len() < PACKED_BLOBS_MIN {
            loose.extend(small);
            return self.put_loose(function, loose).await;
        }
        let packed: Vec<Digest> = small.iter().map(|(digest, _)| *digest).collect();
        tokio::try_join!(self.repack(function, small, &[]), self.put_loose(function, loose))?;
        packed.iter().for_each(|digest| self.0.presence.insert(self.key(function, digest)));
        Ok(())
    }

    async fn put_loose(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> Result<(), DurableStoreError> {
        futures_util::stream::iter(blobs)
            .map(|(digest, bytes)| async move {
                let _turn = self.0.sends.acquire().await;
                let path = self.blob_path(function, &digest);
                if bytes.len() <= PART_BYTES {
                    self.write(&path, bytes).await?;
                } else {
                    let mut parts = self.begin_multipart(&path).await?;
                    for part in bytes.chunks(PART_BYTES) {
                        self.push_part(&mut parts, bytes.slice_ref(part), &path).await?;
                    }
                    self.finish_multipart(parts, &path).await?;
                }
                self.0.presence.insert(self.key(function, &digest));
                Ok(())
            })
            .buffer_unordered(TRANSFERS_MAX)
            .try_collect()
            .await
    }

    /// Uploads blobs from `store`, skipping those that the object store already has. Returns the
    /// digests that neither store has.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`]. Some blobs may have been stored.
    pub(crate) async fn upload(
        &self,
        store: &Store,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, DurableStoreError> {
        let missing = self.missing(function, digests).await?;
        let _pin = store.pin(function, &missing);
        let send = |batch: Vec<Digest>| async move {
            if let [large] = batch[..]
                && large.size > PART_BYTES as u64
            {
                let is_sent = self.upload_large(store, function, &large).await?;
                return Ok(if is_sent { Vec::new() } else { batch });
            }
            let at = store.clone();
            let read = move |digest| Ok::<_, StoreError>((digest, at.get(function, &digest)?));
            let read: Result<Vec<_>, _> =
                off_thread(|| batch.into_iter().map(read).collect()).await;
            let (mut held, mut lacked) = (Vec::new(), Vec::new());
            for (digest, bytes) in read? {
                match bytes {
                    Some(bytes) => held.push((digest, bytes)),
                    None => lacked.push(digest),
                }
            }
            self.put(function, held).await.map(|()| lacked)
        };
        let batches = crate::in_batches(missing, PART_BYTES as u64, |digest| digest.size);
        let sent = futures_util::stream::iter(batches).map(send).buffered(PARTS_MAX);
        let lacked: Vec<Digest> = sent.try_concat().await?;
        match self.is_packing() && !lacked.is_empty() {
            true => self.find_missing(function, &lacked, true).await,
            false => Ok(lacked),
        }
    }

    /// Uploads one blob in parts. Returns false if `store` has no intact copy of the blob.
    async fn upload_large(
        &self,
        store: &Store,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<bool, DurableStoreError> {
        let alone = self.0.transfer_locks.enter(TransferKey::Upload(self.key(function, digest)));
        let _alone = alone.lock.lock().await;
        if self.0.presence.contains(self.key(function, digest)) {
            return Ok(true);
        }
        let _turn = self.0.sends.acquire().await;
        let (at, wanted) = (store.clone(), *digest);
        let Some(mut file) = off_thread(move || at.open_blob(function, &wanted)).await? else {
            return Ok(false);
        };
        let path = self.blob_path(function, digest);
        let mut parts = self.begin_multipart(&path).await?;
        let mut hasher = Hasher::new(function);
        loop {
            let read = off_thread(move || {
                let mut part = Vec::with_capacity(PART_BYTES);
                file.by_ref().take(PART_BYTES as u64).read_to_end(&mut part)?;
                hasher.update(&part);
                Ok::<_, std::io::Error>((file, hasher, part))
            });
            let part;
            let failed = |source| io_error("read", &store.dir().join(digest.to_string()), source);
            (file, hasher, part) = read.await.map_err(failed)?;
            if part.is_empty() {
                break;
            }
            self.push_part(&mut parts, part.into(), &path).await?;
        }
        if hasher.finish() != *digest {
            let aborted = parts.abort().await;
            aborted.map_err(|source| object_error("abort the upload of", &path, source))?;
            store.discard(function, digest, &file);
            return Ok(false);
        }
        self.finish_multipart(parts, &path).await?;
        self.0.presence.insert(self.key(function, digest));
        Ok(true)
    }

    pub(super) async fn get_object_range(
        &self,
        path: &ObjectPath,
        range: Range<u64>,
    ) -> Result<Bytes, DurableStoreError> {
        let read = retry_transient(|| self.0.objects.get_range(path, range.clone()));
        self.monitor_read(path, read).await.map_err(|source| object_error("read", path, source))
    }

    /// Deletes a corrupt blob. A second read must confirm the corruption first, because the object
    /// may be the only copy.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Busy`] if the second read finds the blob intact.
    pub(super) async fn discard(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<(), DurableStoreError> {
        if self.matches_digest(function, digest).await? {
            tracing::error!(
                %digest,
                origin = self.location(),
                "a read returned corrupt data, but the stored blob is intact"
            );
            return Err(DurableStoreError::Busy(
                "two reads of the same blob returned different data",
            ));
        }
        tracing::error!(
            %digest,
            origin = self.location(),
            "removed a corrupt blob from the object store"
        );
        self.0.presence.remove(self.key(function, digest));
        self.record_loss();
        self.remove(&self.blob_path(function, digest)).await?;
        self.begin_epoch().await;
        Ok(())
    }

    pub(super) async fn begin_multipart(
        &self,
        path: &ObjectPath,
    ) -> Result<WriteMultipart, DurableStoreError> {
        let upload = self.monitor_write(path, self.0.objects.put_multipart(path)).await;
        let upload = upload.map_err(|source| self.write_error(path, source))?;
        Ok(WriteMultipart::new_with_chunk_size(upload, PART_BYTES))
    }

    pub(super) async fn push_part(
        &self,
        parts: &mut WriteMultipart,
        part: Bytes,
        path: &ObjectPath,
    ) -> Result<(), DurableStoreError> {
        let room = parts.wait_for_capacity(PARTS_MAX).await;
        room.map_err(|source| self.write_error(path, source))?;
        parts.put(part);
        Ok(())
    }

    pub(super) async fn finish_multipart(
        &self,
        parts: WriteMultipart,
        path: &ObjectPath,
    ) -> Result<(), DurableStoreError> {
        parts.finish().await.map_err(|source| self.write_error(path, source))?;
        self.check_mounted().await
    }
}
