//! Blobs that are too large for a batch, by `ByteStream`.
//!
//! A transfer that is tried again goes on where it broke off. A download does so with any coordinator. An upload does
//! with the process that has its beginning, if that has seen the break, too: it says how much has come (`QueryWriteStatus`).
//! Who receives hashes the whole; where the pieces do not fit, the blob is sent once more from its first byte.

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
use crate::budget::in_turn;
use crate::failure::BlobsError;
use crate::store::{BlobWriter, Store, StoreError};

/// Bytes of one message of a stream.
const CHUNK_BYTES: usize = 1 << 20;

/// Downloads of one transfer whose beginning is kept. Each holds a file open.
const KEPT_MAX: usize = 2 * CONCURRENT_REQUESTS;

/// What the tries of one transfer have left unfinished. It goes with the transfer.
#[derive(Debug, Default)]
pub(super) struct Unfinished {
    downloads: HashMap<Digest, BlobWriter>,
    /// Their resource names.
    uploads: HashMap<Digest, String>,
}

impl RemoteBlobs {
    /// The same for all tries of one transfer, into or out of one store: each goes on where the last broke off.
    pub fn resuming(&self) -> Self {
        Self { unfinished: Some(self.unfinished()), ..self.clone() }
    }

    fn unfinished(&self) -> Arc<Mutex<Unfinished>> {
        self.unfinished.clone().unwrap_or_default()
    }

    pub(super) fn has_begun(&self, digest: &Digest) -> bool {
        self.unfinished.as_ref().is_some_and(|it| it.lock().downloads.contains_key(digest))
    }

    /// Brings a blob into the store. False: the server lacks it.
    pub(super) async fn download(&self, store: Store, digest: Digest) -> Result<bool, BlobsError> {
        let begun = self.unfinished().lock().downloads.remove(&digest);
        if let Some(writer) = begun {
            match self.download_rest(writer, digest).await {
                // A server finds out that its copy is bad only by sending all of it.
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
        let mut download = Download { writer: Some(writer), digest, home: self.unfinished() };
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
        match in_turn(|| async { self.inner.streams.clone().read(request.clone()).await }).await {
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
                // It has dropped the beginning since, or another one has answered.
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
                        // The stream ends early; the server will not take the blob for whole.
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
        let answer = in_turn(|| async { self.inner.streams.clone().write(chunks()).await }).await;
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let committed = answer?.into_inner().committed_size;
        if u64::try_from(committed) != Ok(digest.size) {
            return Err(BlobsError::Answer(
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

/// Keeps what has come when it is dropped, as all of a try are once the first of them fails.
struct Download {
    /// None once it has ended, well or not.
    writer: Option<BlobWriter>,
    digest: Digest,
    home: Arc<Mutex<Unfinished>>,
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
        let kept = &mut self.home.lock().downloads;
        if kept.len() < KEPT_MAX {
            kept.insert(self.digest, writer);
        }
    }
}

/// Where an upload's bytes come from.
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
