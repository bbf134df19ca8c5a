//! Blobs that are too large for a batch, by `ByteStream`.

use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use steading_base::off_thread;
use steading_model::Digest;
use steading_proto::bytestream::{ReadRequest, WriteRequest};

use super::RemoteBlobs;
use crate::blobs::BlobsError;
use crate::store::read_at;

/// Bytes of one message of a stream.
const CHUNK_BYTES: usize = 1 << 20;

impl RemoteBlobs {
    pub(super) async fn read_stream(
        &self,
        digest: &Digest,
    ) -> Result<Option<tonic::Streaming<steading_proto::bytestream::ReadResponse>>, BlobsError>
    {
        let resource_name = self.resource("blobs", digest);
        let request = ReadRequest { resource_name, read_offset: 0, read_limit: 0 };
        match self.inner.streams.clone().read(request).await {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    pub(super) async fn write_stream(
        &self,
        digest: &Digest,
        source: Source,
    ) -> Result<(), BlobsError> {
        let upload = format!("uploads/{}/blobs", steading_base::uuid());
        let resource_name = self.resource(&upload, digest);
        let (size, digest) = (digest.size, *digest);
        let failure = Arc::new(Mutex::new(None));
        let seen = Arc::clone(&failure);
        let chunks = futures_util::stream::unfold(Some(0_u64), move |offset| {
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
                let resource_name = if offset == 0 { name } else { String::new() };
                let request = WriteRequest { resource_name, write_offset, finish_write, data };
                Some((request, (!finish_write).then_some(end)))
            }
        });
        let answer = self.inner.streams.clone().write(chunks).await;
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let committed = answer?.into_inner().committed_size;
        if u64::try_from(committed) != Ok(digest.size) {
            return Err(BlobsError::Answer("the server took fewer bytes than the blob has"));
        }
        Ok(())
    }

    fn resource(&self, kind: &str, digest: &Digest) -> String {
        let slash = if self.instance.is_empty() { "" } else { "/" };
        format!("{}{slash}{kind}/{}/{digest}", self.instance, self.function.as_str())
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
                    let count = read_at(&file, &mut data, offset).map_err(BlobsError::Read)?;
                    data.truncate(count);
                    Ok(data)
                })
                .await
            }
        }
    }
}
