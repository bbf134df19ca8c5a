//! Measures `BatchReadBlobs` as an agent calls it: over mTLS and through the compression
//! middleware. The comparison replaces the client with tonic's generated code.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use steading_cas::hash::digest_of;
use steading_cas::server::Services;
use steading_cas::transport::compression::{self, CompressionMiddleware};
use steading_cas::{MESSAGE_BYTES_MAX, RemoteBlobs, Store};
use steading_model::Digest;
use steading_model::DigestFunction::Blake3;
use steading_proto::middleware::{MiddlewareLayer, Next};
use steading_proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use steading_proto::tls::{self, FlowWindows, Identity};
use steading_proto::{blob_digest, reapi_batch_read};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Server};
use tower::util::BoxCloneSyncService;
use tower::{Layer as _, ServiceExt as _};

use super::{Comparison, Download, put_blobs};
use crate::cache::peer_transfers::{CONNECTION_LIMITS, Farm};

/// The name of each workload, the number of blobs in its batch, and the bytes in each blob.
const WORKLOADS: [(&str, usize, usize); 2] =
    [("1000_blobs_of_1_kb", 1_000, 1_000), ("30_blobs_of_100_kb", 30, 100_000)];

/// The number of concurrent requests with which an agent fetches a tree.
const CONCURRENCY: usize = 8;

pub(super) async fn measure(
    stead: &Path,
    scratch: &Path,
    store: &Store,
    services: &Services,
) -> anyhow::Result<()> {
    // The coordinator process only issues the certificates.
    let client = Farm::start(stead, scratch).await?.agent("client").await?;
    let server = Identity::load(&scratch.join("c/identity"))?;
    let mut servers = Servers { client, server, tasks: JoinSet::new() };
    let channel = servers.start(services.cas.clone()).await?;
    for (workload, count, bytes) in WORKLOADS {
        let digests = put_blobs(store, count, bytes)?;
        let private = ProductClient::new(&channel, &digests);
        Comparison { piece: "batch_read", workload, concurrency: CONCURRENCY }
            .run(private, GeneratedClient::new(&channel, &digests))
            .await?;
    }
    Ok(())
}

/// gRPC servers that run until this value is dropped.
struct Servers {
    client: Arc<Identity>,
    server: Arc<Identity>,
    tasks: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Servers {
    /// Serves `service` on a new port and returns a channel to it.
    async fn start(&mut self, service: impl Next) -> anyhow::Result<Channel> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("https://{}", listener.local_addr()?);
        let incoming = tls::accept(listener, Arc::clone(&self.server), CONNECTION_LIMITS);
        let service = MiddlewareLayer(CompressionMiddleware { is_enabled: true }).layer(service);
        let server = Server::builder()
            .initial_stream_window_size(FlowWindows::FAST.stream)
            .initial_connection_window_size(FlowWindows::FAST.connection)
            .max_frame_size(FlowWindows::UPLOAD_FRAME_BYTES);
        self.tasks.spawn(server.serve_with_incoming(service, Box::pin(incoming)));
        Ok(tls::channel(&endpoint, Arc::clone(&self.client))?)
    }
}

#[derive(Clone)]
struct ProductClient {
    remote: RemoteBlobs,
    digests: Arc<[Digest]>,
}

impl ProductClient {
    fn new(channel: &Channel, digests: &[Digest]) -> Self {
        Self { remote: RemoteBlobs::new(channel.clone(), String::new()), digests: digests.into() }
    }
}

impl Download for ProductClient {
    async fn run(&mut self) -> anyhow::Result<()> {
        let blobs = self.remote.get_batch(&self.digests).await?;
        anyhow::ensure!(blobs.iter().all(|(_, bytes)| bytes.is_some()), "a blob is missing");
        Ok(())
    }
}

/// tonic's generated client. It verifies the blobs, as the product's client does.
#[derive(Clone)]
struct GeneratedClient {
    client: ContentAddressableStorageClient<
        BoxCloneSyncService<Request<Body>, Response<Body>, tonic::transport::Error>,
    >,
    digests: Arc<[Digest]>,
}

impl GeneratedClient {
    fn new(channel: &Channel, digests: &[Digest]) -> Self {
        let (channel, compression) = (channel.clone(), compression::Client::default());
        let call = move |request| compression.call(request, |it| channel.clone().oneshot(it));
        let service = BoxCloneSyncService::new(tower::service_fn(call));
        let client = ContentAddressableStorageClient::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        Self { client, digests: digests.into() }
    }
}

impl Download for GeneratedClient {
    async fn run(&mut self) -> anyhow::Result<()> {
        let request = reapi_batch_read("", Blake3, &self.digests);
        let blobs = self.client.batch_read_blobs(request).await?.into_inner().responses;
        anyhow::ensure!(blobs.len() == self.digests.len(), "a blob is missing");
        for blob in blobs {
            let digest = blob_digest("digest", &blob.digest.context("a blob has no digest")?)?;
            anyhow::ensure!(digest_of(Blake3, &blob.data) == digest, "a blob is corrupt");
        }
        Ok(())
    }
}
