//! A separate connection for blob uploads and artifact downloads.
//!
//! On a slow link, every message on a connection waits for seconds behind a transfer. On a shared
//! connection, transfers would delay a cache proxy's lookups. They would also delay the keepalive
//! pings, and a connection is dropped if its pings go unanswered.
//!
//! Pings on the separate connection have a longer timeout (`TRANSFER_PING_TIMEOUT`), because they
//! wait behind the data. A coordinator that hangs therefore stalls a transfer for that long.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use steading_cas::{Blobs, RemoteBlobs};
use steading_model::Space;
use steading_proto::endpoint::{Endpoint, placeholder_endpoint};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::{Connector, Coordinators, KEEPALIVE_INTERVAL};
use crate::client::coordinators::closable_stream::{ClosableStream, close_on_cancel};

/// Keepalive timeout on the transfer connection.
const TRANSFER_PING_TIMEOUT: Duration = Duration::from_secs(15);

/// Path suffixes of the gRPC methods that upload blobs.
const UPLOAD_METHODS: [&str; 2] = ["/BatchUpdateBlobs", ".ByteStream/Write"];

impl Coordinators {
    /// A blob client for the REAPI instance `instance`. For a remote farm, the client sends uploads
    /// over a separate connection.
    pub fn uploads(&self, instance: String) -> RemoteBlobs {
        match self.route.is_remote() {
            true => self.with_upload_channel(instance),
            false => RemoteBlobs::new(self.channel(), instance),
        }
    }

    /// Like [`Self::blobs`], but with its own connection, for large downloads. `None` if the farm
    /// is on this machine, in which case the main connection is sufficient.
    pub fn downloads(&self) -> Option<Blobs> {
        self.route.is_remote().then(|| {
            Blobs::Remote(RemoteBlobs::new(
                self.transfer_channel(true),
                Space::UNDIVIDED.to_string(),
            ))
        })
    }

    fn transfer_channel(&self, is_standalone: bool) -> Channel {
        let route = Arc::clone(&self.route);
        let settings = placeholder_endpoint()
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(TRANSFER_PING_TIMEOUT);
        steading_proto::channel::lazy(&settings, move || {
            let route = Arc::clone(&route);
            async move { route.connect_for_transfers(is_standalone).await }
        })
    }

    fn with_upload_channel(&self, instance: String) -> RemoteBlobs {
        let (own, usual) = (self.transfer_channel(false), self.channel());
        let way = tower::service_fn(move |request: Request<Body>| {
            let is_upload =
                UPLOAD_METHODS.iter().any(|method| request.uri().path().ends_with(method));
            let channel = if is_upload { &own } else { &usual };
            channel.clone().oneshot(request)
        });
        RemoteBlobs::new(way, instance)
    }
}

impl Connector {
    /// Whether the farm is reached over the network.
    ///
    /// Local clients open no transfer connection, because a coordinator limits its local
    /// connections and queues the excess. Clients that each held one connection and waited for a
    /// second could deadlock.
    fn is_remote(&self) -> bool {
        self.endpoints.iter().any(|it| matches!(it, Endpoint::Tls(_)))
    }

    /// Opens the transfer connection to the coordinator that the main connection uses. The main
    /// connection has just been used, so the certificate needs no renewal.
    ///
    /// Normally a failover of the main connection also closes the transfer connection. If
    /// `is_standalone` is true, the main connection is idle, so the transfer connection fails over
    /// by itself.
    async fn connect_for_transfers(&self, is_standalone: bool) -> io::Result<ClosableStream> {
        let (current, mut leave) = {
            let state = self.state.lock();
            (state.current.clone(), state.close.clone())
        };
        let mut candidates = Vec::from_iter(current.clone().map(|it| (it, 0)));
        if is_standalone {
            candidates
                .extend(self.candidates().into_iter().filter(|it| Some(&it.0) != current.as_ref()));
            leave = CancellationToken::new();
        }
        let (.., stream) = self.open(candidates).await?;
        Ok(close_on_cancel(stream, leave))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::StreamExt as _;
    use steading_model::limits::BATCH_BYTES_MAX;
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::codegen::http::Response;

    use super::*;

    #[tokio::test]
    async fn uploads_use_a_different_connection_than_lookups() {
        for bytes in [1, BATCH_BYTES_MAX + 1] {
            let dir = tempfile::tempdir().unwrap();
            let (socket, count) = (dir.path().join("s"), Arc::new(AtomicUsize::new(0)));
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            let counted = Arc::clone(&count);
            let incoming = UnixListenerStream::new(listener).inspect(move |_| {
                counted.fetch_add(1, Ordering::SeqCst);
            });
            let mut server = tokio::task::JoinSet::new();
            let farm = tower::service_fn(fake_empty_cas);
            server.spawn(tonic::transport::Server::builder().serve_with_incoming(farm, incoming));
            let farm = Coordinators::new(vec![Endpoint::Unix(socket)], None);
            let put = Blobs::Remote(farm.with_upload_channel(String::new()))
                .put(vec![0; bytes].into())
                .await;
            assert!(put.is_err());
            assert_eq!(count.load(Ordering::SeqCst), 2, "{bytes}: {put:?}");
        }
    }

    /// A fake CAS server that reports every blob as missing and rejects all uploads. Echoing a
    /// `FindMissingBlobs` request produces a valid response that lists all requested blobs.
    async fn fake_empty_cas(
        request: Request<Body>,
    ) -> Result<Response<Body>, std::convert::Infallible> {
        if !request.uri().path().ends_with("/FindMissingBlobs") {
            return Ok(tonic::Status::permission_denied("no").into_http());
        }
        let ok = tonic::Status::ok("").into_http::<()>().into_parts().0.headers;
        let answer =
            http_body_util::BodyExt::with_trailers(request.into_body(), async { Some(Ok(ok)) });
        Ok(Response::new(Body::new(answer)))
    }
}
