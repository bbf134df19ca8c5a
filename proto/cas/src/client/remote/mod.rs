//! The client for the cache services of a coordinator, or of any other server that implements the
//! Remote Execution API.
//!
//! # Retries
//!
//! An agent's client (`RemoteBlobs::outlasting_elections`) retries for five seconds while no server
//! responds. The retry is built into the client, so that callers do not each have to handle a
//! leader election. A cached step adds a longer wait of its own, because giving up would execute
//! the step twice. A cache proxy does not retry, because the build tool has its own timeout.
//!
//! An agent's client does not retry if the server reports that its object store is full or
//! read-only (`STORAGE_FAILURE`), because a cached step can continue without the cache. A caller
//! that requires the blobs uses `Blobs::outlasting_outages`, which retries for a minute whether the
//! server is unreachable or its object store is failing.

mod batch_read;
mod byte_stream;
mod fetch;
pub(crate) mod outage_counter;

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use steading_base::{Backoff, off_thread};
use steading_model::limits::BATCH_BYTES_MAX;
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::bytestream::byte_stream_client::ByteStreamClient;
use steading_proto::reapi;
use steading_proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use steading_proto::{blob_digest, reapi_digest, reapi_digest_function};
use tonic::body::Body;
use tonic::codegen::http;
use tower::Service;
use tower::util::BoxCloneSyncService;

use crate::client::error::{BlobsError, is_storage_failure, is_unreachable};
use crate::hash::{FUNCTION, digest_of, hashed};
use crate::store::{Store, hash_reader};
use crate::transport::compression;
use crate::transport::memory_budget::{BusyTracker, retry_while_busy};
pub use crate::transport::message_buffers::MESSAGE_BYTES_MAX;
use crate::util::batches::PACKED_BLOBS_MIN;
use byte_stream::Source;
pub use fetch::{PeerFault, Peers, SourcePeer};

/// Maximum number of digests in one `FindMissingBlobs` request. A digest takes about 80 bytes.
const FIND_DIGESTS_MAX: usize = 20_000;

/// Each blob counts as at least this many bytes toward a batch's size limit, so a batch holds at
/// most about 4,000 blobs.
const BLOB_BYTES_MIN: u64 = 768;

/// Encoding overhead of each blob in a batch.
const BLOB_OVERHEAD_BYTES: u64 = 128;

/// Maximum number of concurrent requests for one transfer.
const CONCURRENT_REQUESTS: usize = 8;

/// How long to retry an unreachable server, which is longer than a leader election takes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The delays between retries, which stay short for the duration of an election.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1))
    .with_early_max(Duration::from_millis(200), ELECTION_TIMEOUT);

/// How long a client from [`RemoteBlobs::outlasting_outages`] keeps retrying.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A type-erased gRPC transport: a channel, or a service that selects among several channels.
pub(crate) type BoxedChannel =
    BoxCloneSyncService<http::Request<Body>, http::Response<Body>, tonic::transport::Error>;

/// A client for the blobs in one REAPI instance of a server. Clones share the connection.
#[derive(Clone, Debug)]
pub struct RemoteBlobs {
    inner: Arc<Inner>,
    instance: String,
    function: DigestFunction,
    peers: Option<Arc<dyn Peers>>,
    retry_timeout: Duration,
    unfinished: Option<Arc<Mutex<byte_stream::PartialTransfers>>>,
}

#[derive(Debug)]
struct Inner {
    cas: ContentAddressableStorageClient<BoxedChannel>,
    streams: ByteStreamClient<BoxedChannel>,
    channel: BoxedChannel,
    downloads: fetch::ActiveDownloads,
    busy_tracker: BusyTracker,
}

impl RemoteBlobs {
    /// Creates a client for the REAPI instance `instance`. `service` is a gRPC channel or a service
    /// that selects a channel.
    pub fn new<S>(service: S, instance: String) -> Self
    where
        S: Service<
                http::Request<Body>,
                Response = http::Response<Body>,
                Error = tonic::transport::Error,
                Future: Send + 'static,
            > + Clone
            + Send
            + Sync
            + 'static,
    {
        let (plain, compression) = (BoxedChannel::new(service), compression::Client::default());
        let busy_tracker = BusyTracker::default();
        let same = busy_tracker.clone();
        let call =
            move |request| compression.call(request, |it| same.clone().call(plain.clone(), it));
        let channel = BoxedChannel::new(tower::service_fn(call));
        let cas = ContentAddressableStorageClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let streams = ByteStreamClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let inner =
            Arc::new(Inner { cas, streams, channel, downloads: Mutex::default(), busy_tracker });
        let retry_timeout = Duration::ZERO;
        Self { inner, instance, function: FUNCTION, peers: None, retry_timeout, unfinished: None }
    }

    /// Enables retries, so that [`Blobs`](crate::Blobs) operations survive the failure of one
    /// coordinator.
    pub fn outlasting_elections(self) -> Self {
        Self { retry_timeout: ELECTION_TIMEOUT, ..self }
    }

    /// Extends the retry period and also retries when the server's storage is full or failing. This
    /// has no effect unless retries are enabled.
    pub(crate) fn outlasting_outages(&self) -> Self {
        let retry_timeout =
            if self.retry_timeout.is_zero() { Duration::ZERO } else { OUTAGE_TIMEOUT };
        Self { retry_timeout, ..self.clone() }
    }

    /// Calls `attempt`, and retries while the server is unreachable until the retry timeout
    /// expires.
    pub(crate) async fn with_retries<T, F: Future<Output = Result<T, BlobsError>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, BlobsError> {
        let (mut backoff, mut outages) = (BACKOFF, outage_counter::OutageCounter::default());
        loop {
            let began = tokio::time::Instant::now();
            let answer = Box::pin(attempt()).await;
            let Err(BlobsError::Remote(status)) = &answer else { return answer };
            if !self.retry_timeout.is_zero() && outages.is_new(began, status) {
                let (after_s, why) = (began.elapsed().as_secs(), status.message());
                tracing::warn!(
                    after_s,
                    why,
                    "a transfer was interrupted: the network is unreliable or the coordinator is \
                     down"
                );
                backoff.reset();
            }
            let waits = match is_storage_failure(status) {
                true => self.retry_timeout == OUTAGE_TIMEOUT,
                false => is_unreachable(status),
            };
            if !waits || backoff.failing_for() >= self.retry_timeout {
                return answer;
            }
            backoff.wait().await;
        }
    }

    /// Whether the server recently rejected a call because its memory budget was exhausted.
    pub(crate) fn is_busy(&self) -> bool {
        self.inner.busy_tracker.was_recently_busy()
    }

    /// Returns a client for the cache namespace `space` on the same farm.
    pub fn for_space(&self, space: Space) -> Self {
        Self { instance: space.to_string(), ..self.clone() }
    }

    /// Returns a client that tries `peers` before the server for large downloads.
    pub fn with_peers(&self, peers: Arc<dyn Peers>) -> Self {
        Self { peers: Some(peers), ..self.clone() }
    }

    pub(crate) fn with_digest_function(&self, function: DigestFunction) -> Self {
        Self { function, ..self.clone() }
    }

    /// Returns the digests that the server does not have.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Remote`] for a server or connection error.
    pub async fn missing(&self, digests: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
        let mut missing = Vec::new();
        for part in digests.chunks(FIND_DIGESTS_MAX) {
            let request = || reapi::FindMissingBlobsRequest {
                instance_name: self.instance.clone(),
                blob_digests: part.iter().map(reapi_digest).collect(),
                digest_function: reapi_digest_function(self.function),
            };
            let attempt = || async { self.inner.cas.clone().find_missing_blobs(request()).await };
            let response = retry_while_busy(attempt).await?.into_inner();
            for digest in &response.missing_blob_digests {
                missing.push(blob_digest("missing_blob_digests", digest)?);
            }
        }
        Ok(missing)
    }

    /// Downloads a blob into memory and verifies its digest. Returns `None` if the server does not
    /// have the blob.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Remote`], or [`BlobsError::Corrupt`] if the content does not match the digest.
    pub async fn get(&self, digest: &Digest) -> Result<Option<Bytes>, BlobsError> {
        if is_small(digest) {
            return Ok(self.get_batch(&[*digest]).await?.pop().and_then(|it| it.1));
        }
        let mut bytes = Vec::new();
        let Some(mut stream) = self.read_stream(digest, 0).await? else { return Ok(None) };
        while let Some(message) = stream.message().await? {
            if bytes.len() as u64 + message.data.len() as u64 > digest.size {
                return Err(BlobsError::Corrupt(*digest));
            }
            bytes.extend_from_slice(&message.data);
        }
        let (digest, function) = (*digest, self.function);
        off_thread(move || match digest_of(function, &bytes) == digest {
            true => Ok(Some(Bytes::from(bytes))),
            false => Err(BlobsError::Corrupt(digest)),
        })
        .await
    }

    /// Downloads blobs into memory with one request and verifies their digests. Returns the blobs
    /// in order, with `None` for each blob that the server does not have. Their total size must not
    /// exceed [`BATCH_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// As for [`RemoteBlobs::get`].
    pub async fn get_batch(
        &self,
        digests: &[Digest],
    ) -> Result<Vec<(Digest, Option<Bytes>)>, BlobsError> {
        self.read_batch(digests).await?.verified(self.function, digests)
    }

    /// Uploads the blobs that the server lacks. The caller must have computed each digest from
    /// these exact bytes.
    pub(crate) async fn put(&self, blobs: Vec<(Digest, Bytes)>) -> Result<(), BlobsError> {
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let missing: std::collections::HashSet<Digest> =
            self.missing(&digests).await?.into_iter().collect();
        let wanted = blobs.into_iter().filter(|(digest, _)| missing.contains(digest));
        let (small, large): (Vec<_>, Vec<_>) = wanted.partition(|(digest, _)| is_small(digest));
        self.write_batches(small).await?;
        for (digest, bytes) in large {
            self.write_stream(&digest, Source::Memory(bytes)).await?;
        }
        Ok(())
    }

    /// Uploads blobs concurrently, in requests so small that the server stores each blob as its own
    /// object. A larger request would be stored as a pack (one object with many blobs). One pack
    /// per job would be costly, because every coordinator keeps the index of every pack.
    pub(crate) async fn put_loose(&self, blobs: Vec<Bytes>) -> Result<Vec<Digest>, BlobsError> {
        let (digests, blobs) = hashed(self.function, blobs);
        let requests = Vec::from_iter(blobs.chunks(PACKED_BLOBS_MIN - 1).map(<[_]>::to_vec));
        let send = |few: Vec<(Digest, Bytes)>| async move {
            self.with_retries(|| self.put(few.clone())).await
        };
        let sent = futures_util::stream::iter(requests).map(send);
        sent.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
        Ok(digests)
    }

    /// Uploads a file's content, unless the server already has it.
    pub(crate) async fn put_file(&self, path: PathBuf) -> Result<Digest, BlobsError> {
        let function = self.function;
        let hash = move || {
            let mut file = File::open(path).map_err(BlobsError::Read)?;
            let digest = hash_reader(function, &mut file).map_err(BlobsError::Read)?;
            Ok::<_, BlobsError>((digest, Arc::new(file)))
        };
        let (digest, file) = off_thread(hash).await?;
        if !self.missing(&[digest]).await?.is_empty() {
            self.write_stream(&digest, Source::File(file)).await?;
        }
        Ok(digest)
    }

    /// Uploads blobs from `store`, skipping those that the server already has. See
    /// [`RemoteBlobs::fetch`] for `root`.
    pub(crate) async fn upload(
        &self,
        store: &Store,
        digests: &[Digest],
        root: Option<Digest>,
    ) -> Result<(), BlobsError> {
        let function = self.function;
        let send = |batch: Vec<Digest>| async move {
            let store = store.clone();
            let lacked = |digest| BlobsError::Missing(vec![digest]);
            if let [large] = batch[..]
                && !is_small(&large)
            {
                let file = off_thread(move || store.open_blob(function, &large)).await?;
                let file = Arc::new(file.ok_or_else(|| lacked(large))?);
                return self.write_stream(&large, Source::File(file)).await;
            }
            let read = move |it| Ok((it, store.get(function, &it)?.ok_or_else(|| lacked(it))?));
            let read: Result<_, BlobsError> =
                off_thread(|| batch.into_iter().map(read).collect()).await;
            self.write_batches(read?).await
        };
        let mut missing = self.missing(digests).await?;
        // Group the small blobs together, so that they share batch requests.
        missing.sort_by_key(|digest| !is_small(digest));
        let sent = futures_util::stream::iter(batches(missing)).map(send);
        sent.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
        self.share(digests, root.or(fetch::sole_digest(digests))).await;
        Ok(())
    }

    async fn write_batches(&self, blobs: Vec<(Digest, Bytes)>) -> Result<(), BlobsError> {
        let mut bytes = HashMap::new();
        let once = blobs
            .into_iter()
            .filter_map(|(it, data)| bytes.insert(it, data).is_none().then_some(it));
        let batches = batches(once.collect());
        let send = |batch: &[Digest]| {
            let blob = |digest| reapi::batch_update_blobs_request::Request {
                digest: Some(reapi_digest(digest)),
                data: bytes[digest].to_vec(),
                compressor: 0,
            };
            let request = reapi::BatchUpdateBlobsRequest {
                instance_name: self.instance.clone(),
                requests: batch.iter().map(blob).collect(),
                digest_function: reapi_digest_function(self.function),
            };
            async move { self.inner.cas.clone().batch_update_blobs(request).await }
        };
        let mut answers = futures_util::stream::iter(batches)
            .map(|batch| retry_while_busy(move || send(&batch)))
            .buffer_unordered(CONCURRENT_REQUESTS);
        while let Some(answer) = answers.next().await {
            for blob in answer?.into_inner().responses {
                if let Some(status) = blob.status.filter(|status| status.code != 0) {
                    let code = tonic::Code::from(status.code);
                    return Err(tonic::Status::new(code, status.message).into());
                }
            }
        }
        Ok(())
    }
}

/// Splits digests into batches of at most [`BATCH_BYTES_MAX`]. A larger blob gets a batch of its
/// own.
pub(crate) fn batches(digests: Vec<Digest>) -> Vec<Vec<Digest>> {
    let weight = |digest: &Digest| (digest.size + BLOB_OVERHEAD_BYTES).max(BLOB_BYTES_MIN);
    crate::in_batches(digests, BATCH_BYTES_MAX as u64, weight)
}

/// Whether the blob fits in a batch request. Larger blobs are streamed.
fn is_small(digest: &Digest) -> bool {
    digest.size <= BATCH_BYTES_MAX as u64
}
