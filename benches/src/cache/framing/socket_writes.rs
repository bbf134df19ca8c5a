//! Measures `ByteStream.Read` as a build tool calls it on the cache proxy: without TLS and with
//! HTTP/2's default frames of 16 KiB. The two servers differ only in the socket's write buffer.

use bazel_remote_apis::google::bytestream::ReadRequest;
use bazel_remote_apis::google::bytestream::byte_stream_client::ByteStreamClient;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use steading_cas::Store;
use steading_cas::cache_proxy::buffered_socket::serve_coalesced;
use steading_cas::server::Services;
use steading_model::Digest;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

use super::{Comparison, Download, put_blobs};

/// The name of each workload and the bytes in its blob.
const WORKLOADS: [(&str, usize); 2] = [("blob_of_8_kb", 8_000), ("blob_of_1_mb", 1_000_000)];

/// The number of concurrent requests, as in the `lookups` benchmark.
const CONCURRENCY: usize = 32;

pub(super) async fn measure(store: &Store, services: &Services) -> anyhow::Result<()> {
    let (routes, mut servers) = (Routes::new(services.streams.clone()).prepare(), JoinSet::new());
    let buffered = connect(routes.clone(), true, &mut servers).await?;
    let unbuffered = connect(routes, false, &mut servers).await?;
    for (workload, bytes) in WORKLOADS {
        let digest = put_blobs(store, 1, bytes)?[0];
        let reader =
            |channel: &Channel| Reader { client: ByteStreamClient::new(channel.clone()), digest };
        Comparison { piece: "buffered_socket", workload, concurrency: CONCURRENCY }
            .run(reader(&buffered), reader(&unbuffered))
            .await?;
    }
    Ok(())
}

/// Opens a connection, and serves `routes` on its other end in a task of `servers`.
async fn connect(
    routes: Routes,
    is_buffered: bool,
    servers: &mut JoinSet<()>,
) -> anyhow::Result<Channel> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr()?))?;
    let channel = endpoint.connect().await?;
    let (stream, _) = listener.accept().await?;
    stream.set_nodelay(true)?;
    servers.spawn(async move {
        let server = auto::Builder::new(TokioExecutor::new());
        let service = TowerToHyperService::new(routes);
        let served = if is_buffered {
            serve_coalesced(stream, |it| server.serve_connection(TokioIo::new(it), service)).await
        } else {
            server.serve_connection(TokioIo::new(stream), service).await
        };
        if let Err(error) = served {
            eprintln!("the server's connection failed: {error}");
        }
    });
    Ok(channel)
}

#[derive(Clone)]
struct Reader {
    client: ByteStreamClient<Channel>,
    digest: Digest,
}

impl Download for Reader {
    async fn run(&mut self) -> anyhow::Result<()> {
        let resource_name = format!("blobs/blake3/{}", self.digest);
        let request = ReadRequest { resource_name, read_offset: 0, read_limit: 0 };
        let (mut parts, mut bytes) = (self.client.read(request).await?.into_inner(), 0);
        while let Some(part) = parts.message().await? {
            bytes += part.data.len() as u64;
        }
        anyhow::ensure!(bytes == self.digest.size, "the blob is truncated");
        Ok(())
    }
}
