//! Resumable `ByteStream` transfers of blobs that are too large for a batch.
//!
//! A retried transfer continues where it was interrupted. A download can resume from any
//! coordinator. An upload can resume only at the process that holds the partial data, which reports
//! its offset through `QueryWriteStatus`. The receiver verifies the digest of the whole blob. If a
//! resumed transfer fails that check, the blob is transferred again from the start.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use steading_base::{off_thread, read_at};
use steading_model::Digest;
use steading_proto::bytestream::{
    QueryWriteStatusRequest, ReadRequest, ReadResponse, WriteRequest,
};
use tonic::{Code, Streaming};

use super::{CONCURRENT_REQUESTS, RemoteBlobs};
use crate::client::error::BlobsError;
use crate::store::{BlobWriter, Store, StoreError};
use crate::transport::memory_budget::retry_while_busy;

/// Payload size of each stream message.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of partial downloads that one transfer keeps. Each holds an open file.
const PARTIAL_DOWNLOADS_MAX: usize = 2 * CONCURRENT_REQUESTS;

/// The partial downloads and uploads left by earlier attempts of one transfer. They are dropped
/// with the transfer.
#[derive(Debug, Default)]
pub(super) struct PartialTransfers {
    downloads: HashMap<Digest, BlobWriter>,
    /// The resource name of each upload that has been started.
    uploads: HashMap<Digest, String>,
}

impl RemoteBlobs {
    /// Returns a client whose retries resume interrupted streams. Use it for all attempts of one
    /// transfer into or out of a single store.
    pub fn resuming(&self) -> Self {
        Self { unfinished: Some(self.unfinished()), ..self.clone() }
    }

    fn unfinished(&self) -> Arc<Mutex<PartialTransfers>> {
        self.unfinished.clone().unwrap_or_default()
    }

    pub(super) fn has_partial_download(&self, digest: &Digest) -> bool {
        self.unfinished.as_ref().is_some_and(|it| it.lock().downloads.contains_key(digest))
    }

    /// Downloads a blob into `store`. Returns false if the server does not have the blob.
    pub(super) async fn download(&self, store: Store, digest: Digest) -> Result<bool, BlobsError> {
        let begun = self.unfinished().lock().downloads.remove(&digest);
        if let Some(writer) = begun {
            match self.download_rest(writer, digest).await {
                // Restart from the beginning. The server detects that its copy is corrupt only when
                // it sends the whole blob.
                Err(BlobsError::Corrupt(_)) => (),
                ended => return ended,
            }
        }
        let function = self.function;
        let writer = off_thread(move || store.writer(function, Some(digest))).await?;
        self.download_rest(writer, digest).await
    }

    async fn download_rest(&self, writer: BlobWriter, digest: Digest) -> Result<bool, BlobsError> {
        let from = writer.written();
        let mut download =
            Download { writer: Some(writer), digest, partial_transfers: self.unfinished() };
        let Some(mut stream) = self.read_stream(&digest, from).await? else { return Ok(false) };
        let wrong = |error| match error {
            StoreError::Mismatch { .. } | StoreError::TooLong { .. } => BlobsError::Corrupt(digest),
            error => error.into(),
        };
        while let Some(message) = stream.message().await? {
            download = off_thread(move || download.push(&message.data)).await.map_err(wrong)?;
        }
        off_thread(move || download.take().commit()).await.map_err(wrong)?;
        Ok(true)
    }

    pub(super) async fn read_stream(
        &self,
        digest: &Digest,
        from: u64,
    ) -> Result<Option<Streaming<ReadResponse>>, BlobsError> {
        let resource_name = self.resource("blobs", digest);
        let request = ReadRequest { resource_name, read_offset: from as i64, read_limit: 0 };
        match retry_while_busy(|| async { self.inner.streams.clone().read(request.clone()).await })
            .await
        {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    pub(super) async fn write_stream(
        &self,
        digest: &Digest,
        source: Source,
    ) -> Result<(), BlobsError> {
        let begun = self.unfinished().lock().uploads.get(digest).cloned();
        if let Some(name) = begun {
            match self.write_rest(name, digest, source.clone()).await {
                // Restart the upload. The server has discarded the partial data, or a different
                // server responded.
                Err(BlobsError::Remote(status)) if status.code() == Code::InvalidArgument => (),
                ended => return ended,
            }
        }
        let name = self.resource(&format!("uploads/{}/blobs", steading_base::uuid()), digest);
        self.unfinished().lock().uploads.insert(*digest, name.clone());
        self.write_from(0, name, digest, source).await
    }

    async fn write_rest(
        &self,
        name: String,
        digest: &Digest,
        source: Source,
    ) -> Result<(), BlobsError> {
        let request = QueryWriteStatusRequest { resource_name: name.clone() };
        let has = self.inner.streams.clone().query_write_status(request).await?.into_inner();
        let from = u64::try_from(has.committed_size).unwrap_or(0).min(digest.size);
        self.write_from(from, name, digest, source).await
    }

    async fn write_from(
        &self,
        from: u64,
        resource_name: String,
        digest: &Digest,
        source: Source,
    ) -> Result<(), BlobsError> {
        let size = digest.size;
        let failure = Arc::new(Mutex::new(None));
        let seen = Arc::clone(&failure);
        let chunk = move |offset: Option<u64>| {
            let (source, seen, name) = (source.clone(), Arc::clone(&seen), resource_name.clone());
            async move {
                let offset = offset?;
                let data = match source.chunk(offset).await {
                    Ok(data) => data,
                    Err(error) => {
                        // End the stream without `finish_write`, so that the server does not commit
                        // the partial blob.
                        *seen.lock() = Some(error);
                        return None;
                    }
                };
                let end = offset + data.len() as u64;
                let finish_write = end >= size || data.is_empty();
                let write_offset = offset as i64;
                let resource_name = if offset == from { name } else { String::new() };
                let request = WriteRequest { resource_name, write_offset, finish_write, data };
                Some((request, (!finish_write).then_some(end)))
            }
        };
        let chunks = || futures_util::stream::unfold(Some(from), chunk.clone());
        let answer =
            retry_while_busy(|| async { self.inner.streams.clone().write(chunks()).await }).await;
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let committed = answer?.into_inner().committed_size;
        if u64::try_from(committed) != Ok(digest.size) {
            return Err(BlobsError::InvalidResponse(
                "the committed size does not match the size of the blob",
            ));
        }
        Ok(())
    }

    fn resource(&self, kind: &str, digest: &Digest) -> String {
        let slash = if self.instance.is_empty() { "" } else { "/" };
        format!("{}{slash}{kind}/{}/{digest}", self.instance, self.function.as_str())
    }
}

/// A download in progress. Dropping it saves the partial data for the next attempt, because one
/// failed download cancels all other downloads of the same attempt.
struct Download {
    /// `None` after the download has completed or failed to write.
    writer: Option<BlobWriter>,
    digest: Digest,
    partial_transfers: Arc<Mutex<PartialTransfers>>,
}

impl Download {
    fn push(mut self, bytes: &[u8]) -> Result<Self, StoreError> {
        let mut writer = self.take();
        writer.push(bytes)?;
        self.writer = Some(writer);
        Ok(self)
    }

    fn take(&mut self) -> BlobWriter {
        self.writer.take().expect("a download that has ended is dropped")
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let Some(writer) = self.writer.take().filter(|it| it.written() > 0) else { return };
        let kept = &mut self.partial_transfers.lock().downloads;
        if kept.len() < PARTIAL_DOWNLOADS_MAX {
            kept.insert(self.digest, writer);
        }
    }
}

/// The source of an upload's data.
#[derive(Clone)]
pub(super) enum Source {
    Memory(Bytes),
    File(Arc<File>),
}

impl Source {
    async fn chunk(&self, offset: u64) -> Result<Vec<u8>, BlobsError> {
        match self {
            Self::Memory(bytes) => {
                let from = bytes.len().min(offset as usize);
                Ok(bytes[from..bytes.len().min(from + CHUNK_BYTES)].to_vec())
            }
            Self::File(file) => {
                let file = Arc::clone(file);
                off_thread(move || {
                    let mut data = vec![0; CHUNK_BYTES];
                    let count = read_at(&*file, &mut data, offset).map_err(BlobsError::Read)?;
                    data.truncate(count);
                    Ok(data)
                })
                .await
            }
        }
    }
}
