//! Blobs go up over a connection of their own. On a slow line all waits behind them for seconds: a door's
//! questions, and the pings without which a connection is given up.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use steading_cas::RemoteBlobs;
use steading_proto::endpoint::{Endpoint, no_address};
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Uri;
use tower::ServiceExt as _;

use super::{Coordinators, Leaving, Route, SILENCE_MAX};

/// How long the answer to a ping may take on that connection.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// How the paths of the methods end that carry blobs there.
const UPLOADS: [&str; 2] = ["/BatchUpdateBlobs", ".ByteStream/Write"];

impl Coordinators {
    /// The blobs of this REAPI instance of a farm, for who may send many.
    pub fn uploads(&self, instance: String) -> RemoteBlobs {
        // On one machine connections wait for their turn: all might have their first, and none get its second.
        match self.route.endpoints.iter().any(|it| matches!(it, Endpoint::Tls(_))) {
            true => self.apart(instance),
            false => RemoteBlobs::new(self.channel(), instance),
        }
    }

    fn apart(&self, instance: String) -> RemoteBlobs {
        let (route, usual) = (Arc::clone(&self.route), self.channel());
        let own = no_address()
            .http2_keep_alive_interval(SILENCE_MAX)
            .keep_alive_timeout(ANSWER_MAX)
            .connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
                let route = Arc::clone(&route);
                async move { route.connect_beside().await.map(TokioIo::new) }
            }));
        let way = tower::service_fn(move |request: Request<Body>| {
            let is_upload = UPLOADS.iter().any(|method| request.uri().path().ends_with(method));
            let channel = if is_upload { &own } else { &usual };
            channel.clone().oneshot(request)
        });
        RemoteBlobs::new(way, instance)
    }
}

impl Route {
    /// One more, which is given up with the usual one. That has just said what is missing, so the
    /// certificate is good, and its coordinator is the one to ask.
    async fn connect_beside(&self) -> io::Result<Leaving> {
        let (current, leave) = {
            let state = self.state.lock();
            (state.current.clone(), state.leave.clone())
        };
        let candidates = Vec::from_iter(current.map(|it| (it, 0)));
        let (.., stream) = self.open(candidates).await?;
        Ok(Leaving { stream, left: Box::pin(leave.cancelled_owned()) })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::StreamExt as _;
    use steading_cas::Blobs;
    use steading_model::limits::BATCH_BYTES_MAX;
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::codegen::http::Response;

    use super::*;

    #[tokio::test]
    async fn small_and_large_blobs_go_another_way_than_questions() {
        for bytes in [1, BATCH_BYTES_MAX + 1] {
            let dir = tempfile::tempdir().unwrap();
            let (socket, count) = (dir.path().join("s"), Arc::new(AtomicUsize::new(0)));
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            let counted = Arc::clone(&count);
            let incoming = UnixListenerStream::new(listener).inspect(move |_| {
                counted.fetch_add(1, Ordering::SeqCst);
            });
            let mut server = tokio::task::JoinSet::new();
            let farm = tower::service_fn(lacks_all);
            server.spawn(tonic::transport::Server::builder().serve_with_incoming(farm, incoming));
            let farm = Coordinators::new(vec![Endpoint::Unix(socket)], None);
            let put = Blobs::Remote(farm.apart(String::new())).put(vec![0; bytes].into()).await;
            assert!(put.is_err());
            assert_eq!(count.load(Ordering::SeqCst), 2, "{bytes}: {put:?}");
        }
    }

    /// And takes none. That question, read as its answer, says that all are missing.
    async fn lacks_all(request: Request<Body>) -> Result<Response<Body>, std::convert::Infallible> {
        if !request.uri().path().ends_with("/FindMissingBlobs") {
            return Ok(tonic::Status::permission_denied("no").into_http());
        }
        let ok = tonic::Status::ok("").into_http::<()>().into_parts().0.headers;
        let answer =
            http_body_util::BodyExt::with_trailers(request.into_body(), async { Some(Ok(ok)) });
        Ok(Response::new(Body::new(answer)))
    }
}
