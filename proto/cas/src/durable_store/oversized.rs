//! Blobs that are too large for the local store, and are streamed directly to and from the object
//! store.

use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction};

use super::upload::PART_BYTES;
use super::{DurableStore, DurableStoreError, object_error};
use crate::hash::Hasher;
use crate::store::{Store, StoreError};

impl DurableStore {
    /// Whether a blob is too large for `store`. Such a blob is never in a pack.
    pub(crate) fn is_oversized(digest: &Digest, store: &Store) -> bool {
        digest.size > store.bytes_max().max(PART_BYTES as u64)
    }

    /// Stores a blob as its pieces arrive. The object appears only if the pieces match the digest.
    pub(crate) async fn put_pieces<E: From<DurableStoreError> + From<StoreError>>(
        &self,
        function: DigestFunction,
        digest: Digest,
        pieces: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        let path = self.blob_path(function, &digest);
        let mut parts = self.begin_multipart(&path).await?;
        let sent = async {
            let (mut pieces, mut hasher, mut size) = (pin!(pieces), Hasher::new(function), 0);
            while let Some(piece) = pieces.try_next().await? {
                size += piece.len() as u64;
                if size > digest.size {
                    return Err(StoreError::TooLong { size: digest.size }.into());
                }
                self.push_part(&mut parts, piece.clone(), &path).await?;
                hasher = off_thread(move || {
                    hasher.update(&piece);
                    hasher
                })
                .await;
            }
            match hasher.finish() {
                actual if actual == digest => Ok::<_, E>(()),
                actual => Err(StoreError::Mismatch { expected: digest, actual }.into()),
            }
        };
        if let Err(error) = sent.await {
            let aborted = parts.abort().await;
            aborted.map_err(|source| object_error("abort the upload of", &path, source))?;
            return Err(error);
        }
        self.finish_multipart(parts, &path).await?;
        self.0.presence.insert(self.key(function, &digest));
        Ok(())
    }

    /// Whether an oversized blob exists.
    pub(crate) async fn has_oversized(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<bool, DurableStoreError> {
        Ok(self.missing_in_backend(function, vec![digest], true).await?.is_empty())
    }

    /// Reads a part of an oversized blob, without checking it against the digest.
    pub(crate) async fn read_range(
        &self,
        function: DigestFunction,
        digest: &Digest,
        range: Range<u64>,
    ) -> Result<Bytes, DurableStoreError> {
        self.get_object_range(&self.blob_path(function, digest), range).await
    }
}
