//! The `ByteStream` service, which reads and writes blobs of any size in chunks.

use std::io::{self, Write as _};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use steading_base::{off_thread, read_at};
use steading_model::{Digest, DigestFunction};
use steading_proto::bytestream::byte_stream_server::ByteStream;
use steading_proto::bytestream::{
    QueryWriteStatusRequest, QueryWriteStatusResponse, ReadRequest, ReadResponse, WriteRequest,
    WriteResponse,
};
use tokio::sync::Semaphore;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::access::{BlobOperation, GuardedStore};
use super::not_found;
use super::partial_uploads::{PARTIAL_UPLOAD_TIME, PartialUploads};
use super::resource_name::Resource;
use crate::durable_store::DurableStore;
use crate::hash::Hasher;
use crate::store::{BlobWriter, Store, StoreError};
use crate::tiered_store::{BlobFile, TieredStore};
use crate::transport::memory_budget::reserve_for_response;

/// Payload size of each read response.
const CHUNK_BYTES: usize = 1 << 20;

/// The zstd compression level. A low level keeps compression from becoming the bottleneck.
const ZSTD_LEVEL: i32 = 1;

/// Size limit, in bytes, of an upload that goes straight to the object store because it is too
/// large for the local store. The limit lets the largest step log through, however small the
/// coordinator's disk is.
const BYPASS_BYTES_MAX: u64 = 2 * steading_model::limits::STEP_LOG_BYTES_MAX;

/// Limit on concurrent uploads that bypass the local store. Each buffers up to 40 MiB.
const BYPASSES_MAX: usize = 4;

/// Holds an upload while its `Write` call waits for the next message. If the client reconnects, its
/// new call can take the upload from this slot and continue it.
struct UploadSlot {
    upload: Mutex<Option<Upload>>,
    key: String,
    service: ByteStreamService,
}

/// Saves the received data so that the client can resume. This happens on drop, because a
/// connection reset drops the call at any await point. A compressed upload must restart, because
/// its offsets count compressed bytes.
impl Drop for UploadSlot {
    fn drop(&mut self) {
        if let Some(Upload { sink: Sink::Plain(writer), .. }) = self.upload.get_mut().take()
            && writer.written() > 0
            && tokio::runtime::Handle::try_current().is_ok()
        {
            self.service.save_partial(std::mem::take(&mut self.key), writer);
        }
    }
}

/// The slots of the running calls, keyed by [`upload_key`]. Each call has at most one slot.
type UploadSlots = Vec<(String, Weak<UploadSlot>)>;

/// Serves streamed blob reads and resumable writes.
#[derive(Clone, Debug)]
pub struct ByteStreamService {
    guarded: GuardedStore,
    partial: PartialUploads,
    /// The uploads of running calls, so that a reconnected client can continue its upload in a new
    /// call. A client may reconnect long before the server notices the broken connection.
    slots: Arc<Mutex<UploadSlots>>,
    bypasses: Arc<Semaphore>,
}

impl ByteStreamService {
    pub(super) fn new(guarded: GuardedStore) -> Self {
        Self {
            guarded,
            partial: PartialUploads::new(PARTIAL_UPLOAD_TIME),
            slots: Arc::default(),
            bypasses: Arc::new(Semaphore::new(BYPASSES_MAX)),
        }
    }

    fn new_slot(&self, key: &str) -> Arc<UploadSlot> {
        let slot =
            UploadSlot { upload: Mutex::default(), key: key.to_owned(), service: self.clone() };
        let (slot, mut all) = (Arc::new(slot), self.slots.lock());
        all.retain(|(_, it)| it.strong_count() > 0);
        all.push((key.to_owned(), Arc::downgrade(&slot)));
        slot
    }

    /// Returns the slot of the most recent call for this upload, if the upload is resumable.
    fn slot(&self, key: &str, resource: &Resource) -> Option<Arc<UploadSlot>> {
        let all = self.slots.lock();
        all.iter().rfind(|(known, _)| known == key && !resource.zstd)?.1.upgrade()
    }

    fn save_partial(&self, name: String, writer: BlobWriter) {
        let bytes_max = writer.store().bytes_max() / 2;
        self.partial.keep(name, writer, bytes_max);
    }
}

/// Makes the blob durable if the store has it, and returns whether the blob is durable.
async fn ensure_durable(store: &TieredStore, blob: &Resource) -> Result<bool, Status> {
    Ok(store.publish(blob.function, vec![blob.digest]).await?.is_empty())
}

/// Builds a key for an upload that is unique across cache namespaces.
fn upload_key(opened: &TieredStore, name: &str) -> String {
    format!("{} {name}", opened.space())
}

#[tonic::async_trait]
impl ByteStream for ByteStreamService {
    type ReadStream = BoxStream<ReadResponse>;

    #[tracing::instrument(name = "stream.read", skip_all)]
    async fn read(
        &self,
        request: Request<ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (_, sender, request) = request.into_parts();
        let resource = Resource::parse_read(&request.resource_name)?;
        let opened =
            self.guarded.authorize_blobs(&sender, &resource.instance, BlobOperation::Read).await?;
        let span = ReadRange::of(&request, &resource)?;
        let (digest, function) = (resource.digest, resource.function);
        // Reserve two chunks, because one chunk is read while another is being sent.
        reserve_for_response(&sender, digest.size.min(2 * CHUNK_BYTES as u64)).await?;
        // Fast path for small blobs. Bazel reads every small blob through ByteStream.
        if digest.size <= CHUNK_BYTES as u64 && !resource.zstd {
            let read = |store: Store| async move { store.get_async(function, digest).await };
            let bytes = opened.read_through(function, digest, read).await?;
            let mut data = Vec::from(bytes.ok_or_else(|| not_found(&digest))?);
            data.truncate(span.until as usize);
            data.drain(..span.from as usize);
            let message = (!data.is_empty()).then_some(Ok(ReadResponse { data }));
            return Ok(Response::new(Box::pin(tokio_stream::iter(message))));
        }
        let (store, file) = (opened.store().clone(), opened.open(function, digest).await?);
        let file = file.ok_or_else(|| not_found(&digest))?;
        let whole = span.from == 0 && span.until == digest.size;
        let encoder = || zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL);
        let zstd = resource.zstd.then(encoder).transpose().map_err(zstd_setup_error)?;
        let reading = BlobRead {
            store,
            file,
            function,
            digest,
            offset: span.from,
            until: span.until,
            hasher: whole.then(|| Hasher::new(function)),
            zstd,
        };
        let stream = futures_util::stream::unfold(Some(reading), |reading| async move {
            let reading = reading?;
            match off_thread(move || reading.next_chunk()).await {
                Ok((data, rest)) if data.is_empty() && rest.is_none() => None,
                Ok((data, rest)) => Some((Ok(ReadResponse { data }), rest)),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(Box::pin(stream)))
    }

    #[tracing::instrument(name = "stream.write", skip_all)]
    async fn write(
        &self,
        request: Request<Streaming<WriteRequest>>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (_, sender, mut messages) = request.into_parts();
        let first = messages.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let name = first.resource_name.clone();
        let resource = Resource::parse_write(&name)?;
        let opened =
            self.guarded.authorize_blobs(&sender, &resource.instance, BlobOperation::Write).await?;
        if ensure_durable(&opened, &resource).await? {
            // The blob already exists, so end the upload early.
            let committed_size = if resource.zstd { -1 } else { resource.digest.size as i64 };
            return Ok(Response::new(WriteResponse { committed_size }));
        }
        if let Some(origin) = opened.bypass_for(&resource.digest)
            && resource.digest.size <= BYPASS_BYTES_MAX
            && !resource.zstd
        {
            Box::pin(self.write_to_durable_store(origin, &resource, first, messages)).await?;
            let committed_size = resource.digest.size as i64;
            return Ok(Response::new(WriteResponse { committed_size }));
        }
        let (store, key) = (opened.store().clone(), upload_key(&opened, &name));
        let max = store.bytes_max();
        if resource.digest.size > max {
            return Err(Status::invalid_argument(format!(
                "blob of {} bytes exceeds the store's total capacity of {max} bytes",
                resource.digest.size
            )));
        }
        let mut upload = self.start(store, &key, &resource, first.write_offset).await?;
        let (mut message, mut shelf) = (first, None);
        loop {
            if !message.resource_name.is_empty() && message.resource_name != name {
                return Err(Status::invalid_argument(
                    "the resource name changed in the middle of the stream",
                ));
            }
            if u64::try_from(message.write_offset) != Ok(upload.received) {
                return Err(wrong_offset(message.write_offset, upload.received));
            }
            if message.finish_write {
                break;
            }
            let committed_size = message.write_offset + message.data.len() as i64;
            let shelf = shelf.get_or_insert_with(|| self.new_slot(&key));
            let same = Arc::clone(shelf);
            off_thread(move || upload.push(&message.data).map(|it| *same.upload.lock() = Some(it)))
                .await?;
            let next = messages.message().await?;
            let mut waiting = shelf.upload.lock();
            (upload, message) = match (waiting.take_if(|_| next.is_some()), next) {
                (Some(upload), Some(next)) => (upload, next),
                _ if waiting.is_some() => {
                    return Ok(Response::new(WriteResponse { committed_size }));
                }
                _ => return Err(Status::aborted("another request has taken over this upload")),
            };
        }
        let committed_size = message.write_offset + message.data.len() as i64;
        off_thread(move || upload.push(&message.data)?.commit()).await?;
        if opened.has_backing_tier() && !ensure_durable(&opened, &resource).await? {
            return Err(Status::unavailable(
                "the blob was removed before it was stored durably; upload it again",
            ));
        }
        Ok(Response::new(WriteResponse { committed_size }))
    }

    async fn query_write_status(
        &self,
        request: Request<QueryWriteStatusRequest>,
    ) -> Result<Response<QueryWriteStatusResponse>, Status> {
        let (_, sender, QueryWriteStatusRequest { resource_name: name }) = request.into_parts();
        let resource = Resource::parse_write(&name)?;
        let opened =
            self.guarded.authorize_blobs(&sender, &resource.instance, BlobOperation::Write).await?;
        if ensure_durable(&opened, &resource).await? {
            let committed_size = if resource.zstd { -1 } else { resource.digest.size as i64 };
            return Ok(Response::new(QueryWriteStatusResponse { committed_size, complete: true }));
        }
        // An unknown or discarded upload reports zero bytes, so the client starts from the
        // beginning.
        let key = upload_key(&opened, &name);
        let waiting =
            self.slot(&key, &resource).and_then(|it| Some(it.upload.lock().as_ref()?.received));
        let committed_size = waiting.or_else(|| self.partial.written(&key)).unwrap_or(0) as i64;
        Ok(Response::new(QueryWriteStatusResponse { committed_size, complete: false }))
    }
}

impl ByteStreamService {
    /// Streams an upload to the object store without a local copy. It cannot be resumed.
    async fn write_to_durable_store(
        &self,
        origin: &DurableStore,
        resource: &Resource,
        first: WriteRequest,
        messages: Streaming<WriteRequest>,
    ) -> Result<(), Status> {
        let _turn = self.bypasses.acquire().await;
        let start = (Some(first), Some(messages), 0);
        let pieces =
            futures_util::stream::try_unfold(start, |(first, messages, received)| async move {
                let Some(mut messages): Option<Streaming<_>> = messages else { return Ok(None) };
                let message: WriteRequest = match first {
                    Some(first) => first,
                    None => (messages.message().await?)
                        .ok_or_else(|| Status::aborted("the upload ended early; start it again"))?,
                };
                if u64::try_from(message.write_offset) != Ok(received) {
                    return Err(wrong_offset(message.write_offset, received));
                }
                let received = received + message.data.len() as u64;
                let messages = (!message.finish_write).then_some(messages);
                Ok(Some((Bytes::from(message.data), (None, messages, received))))
            });
        origin.put_pieces(resource.function, resource.digest, pieces).await
    }

    async fn start(
        &self,
        store: Store,
        name: &str,
        resource: &Resource,
        offset: i64,
    ) -> Result<Upload, Status> {
        let (function, digest) = (resource.function, resource.digest);
        // A call that starts at offset zero never continues another call's upload, because some
        // clients use the same resource name for all of their uploads.
        if offset > 0
            && let Some(slot) = self.slot(name, resource)
            && let Some(upload) = slot.upload.lock().take_if(|it| it.received == offset as u64)
        {
            return Ok(upload);
        }
        if !resource.zstd
            && let Some(writer) = self.partial.take(name)
        {
            if u64::try_from(offset) == Ok(writer.written()) {
                return Ok(Upload { received: writer.written(), sink: Sink::Plain(writer) });
            }
            if offset != 0 {
                let written = writer.written();
                self.save_partial(name.to_owned(), writer);
                return Err(wrong_offset(offset, written));
            }
        }
        let writer = off_thread(move || store.writer(function, Some(digest))).await?;
        let sink = match resource.zstd {
            true => {
                Sink::Zstd(zstd::stream::write::Decoder::new(writer).map_err(zstd_setup_error)?)
            }
            false => Sink::Plain(writer),
        };
        Ok(Upload { received: 0, sink })
    }
}

fn wrong_offset(offset: i64, received: u64) -> Status {
    Status::invalid_argument(format!(
        "`write_offset` is {offset}, but the server has received {received} bytes; call \
         QueryWriteStatus to get the offset"
    ))
}

fn zstd_setup_error(error: io::Error) -> Status {
    tracing::error!(%error, "cannot set up zstd");
    Status::internal("the server cannot set up zstd; see the server's log")
}

/// The byte range of a read request.
struct ReadRange {
    from: u64,
    until: u64,
}

impl ReadRange {
    fn of(request: &ReadRequest, resource: &Resource) -> Result<Self, Status> {
        let size = resource.digest.size;
        let from = u64::try_from(request.read_offset)
            .map_err(|_| Status::out_of_range("`read_offset` is negative"))?;
        let limit = u64::try_from(request.read_limit)
            .map_err(|_| Status::invalid_argument("`read_limit` is negative"))?;
        if resource.zstd && limit != 0 {
            return Err(Status::invalid_argument("`read_limit` must be 0 for a compressed read"));
        }
        if from > size {
            return Err(Status::out_of_range(format!(
                "`read_offset` is {from}, but the blob has {size} bytes"
            )));
        }
        let until = if limit == 0 { size } else { size.min(from.saturating_add(limit)) };
        Ok(Self { from, until })
    }
}

struct BlobRead {
    store: Store,
    file: BlobFile,
    function: DigestFunction,
    digest: Digest,
    offset: u64,
    until: u64,
    /// Present if the whole blob is being read, to verify the data that is sent.
    hasher: Option<Hasher>,
    zstd: Option<zstd::stream::write::Encoder<'static, Vec<u8>>>,
}

impl BlobRead {
    /// Reads the next chunk. Returns the chunk, and the remaining read unless it is complete.
    fn next_chunk(mut self) -> Result<(Vec<u8>, Option<Self>), Status> {
        let failed = |error: io::Error| {
            tracing::error!(%error, "cannot read a blob");
            Status::internal("the server cannot read the blob; see the server's log")
        };
        let want = (self.until - self.offset).min(CHUNK_BYTES as u64) as usize;
        let mut data = vec![0; want];
        let count = read_at(&self.file, &mut data, self.offset).map_err(failed)?;
        data.truncate(count);
        self.offset += count as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&data);
        }
        let done = count < want || self.offset >= self.until;
        if done && self.hasher.take().is_some_and(|hasher| hasher.finish() != self.digest) {
            let Some(file) = self.file.local() else {
                let digest = self.digest;
                return Err(Status::data_loss(format!("blob `{digest}` is corrupt")));
            };
            self.store.discard(self.function, &self.digest, file);
            return Err(Status::data_loss(format!(
                "blob `{}` was corrupt and has been removed",
                self.digest
            )));
        }
        let Some(mut zstd) = self.zstd.take() else {
            return Ok((data, (!done).then_some(self)));
        };
        zstd.write_all(&data).map_err(failed)?;
        if done {
            return Ok((zstd.finish().map_err(failed)?, None));
        }
        zstd.flush().map_err(failed)?;
        let data = std::mem::take(zstd.get_mut());
        self.zstd = Some(zstd);
        Ok((data, Some(self)))
    }
}

struct Upload {
    /// Number of stream bytes received. For a zstd upload, these are compressed bytes.
    received: u64,
    sink: Sink,
}

enum Sink {
    Plain(BlobWriter),
    Zstd(zstd::stream::write::Decoder<'static, BlobWriter>),
}

impl Upload {
    fn push(mut self, data: &[u8]) -> Result<Self, Status> {
        match &mut self.sink {
            Sink::Plain(writer) => writer.push(data)?,
            Sink::Zstd(decoder) => decoder.write_all(data).map_err(not_zstd)?,
        }
        self.received += data.len() as u64;
        Ok(self)
    }

    fn commit(self) -> Result<(), Status> {
        let writer = match self.sink {
            Sink::Plain(writer) => writer,
            Sink::Zstd(mut decoder) => {
                decoder.flush().map_err(not_zstd)?;
                decoder.into_inner()
            }
        };
        writer.commit()?;
        Ok(())
    }
}

fn not_zstd(error: io::Error) -> Status {
    match error.downcast::<StoreError>() {
        Ok(error) => error.into(),
        Err(error) => {
            Status::invalid_argument(format!("the stream is not valid zstd data: {error}"))
        }
    }
}
