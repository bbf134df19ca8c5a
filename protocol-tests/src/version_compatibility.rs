//! A coordinator that sends fields and messages from a future version, for protocol compatibility
//! tests.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, header};
use tonic::transport::{Channel, Server};
use tower::{Layer, Service, ServiceExt as _};

/// A proxy that imitates a future coordinator. It forwards all requests to a real coordinator, and
/// adds unknown fields and messages to the responses in agent sessions.
#[derive(Clone, Debug)]
pub struct FutureCoordinator {
    coordinator: Channel,
    /// Number of sessions opened.
    pub sessions: Arc<AtomicUsize>,
    /// Number of offers to which an unknown field was added.
    pub offers: Arc<AtomicUsize>,
}

impl FutureCoordinator {
    /// Creates a proxy that forwards to `coordinator`.
    pub fn new(coordinator: Channel) -> Self {
        Self { coordinator, sessions: Arc::default(), offers: Arc::default() }
    }

    /// Serves on the Unix socket `path` until the future is dropped.
    pub async fn serve(self, path: &Path) {
        let listener = tokio::net::UnixListener::bind(path).expect("listen");
        Server::builder()
            .layer(self)
            .add_routes(tonic::service::Routes::default())
            .serve_with_incoming(UnixListenerStream::new(listener))
            .await
            .expect("serve");
    }
}

impl<S> Layer<S> for FutureCoordinator {
    type Service = Self;

    fn layer(&self, _: S) -> Self {
        self.clone()
    }
}

impl Service<Request<Body>> for FutureCoordinator {
    type Response = Response<Body>;
    type Error = std::convert::Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let session = request.uri().path() == "/steading.v1.Agents/Session";
        let later = self.clone();
        Box::pin(async move {
            let response = match later.coordinator.clone().oneshot(request).await {
                Ok(response) => response,
                Err(error) => return Ok(Status::unavailable(error.to_string()).into_http()),
            };
            if !session {
                return Ok(response);
            }
            later.sessions.fetch_add(1, Ordering::Relaxed);
            let (mut head, body) = response.into_parts();
            head.headers.remove(header::CONTENT_LENGTH);
            let (raw, offers) = (BytesMut::new(), later.offers);
            Ok(Response::from_parts(head, Body::new(UnknownFieldsBody { body, raw, offers })))
        })
    }
}

/// A session response body that adds unknown fields to each message, and an unknown message after
/// each one.
struct UnknownFieldsBody {
    body: Body,
    /// Buffered bytes of an incomplete message.
    raw: BytesMut,
    offers: Arc<AtomicUsize>,
}

impl UnknownFieldsBody {
    /// Removes all complete messages from the buffer, and returns them with the unknown data added.
    fn take_extended_messages(&mut self) -> Bytes {
        const HEAD: usize = 5;
        let mut out = Vec::new();
        let frame = |message: &[u8], out: &mut Vec<u8>| {
            out.push(0);
            out.extend_from_slice(&(message.len() as u32).to_be_bytes());
            out.extend_from_slice(message);
        };
        while self.raw.len() >= HEAD {
            assert_eq!(self.raw[0], 0, "sessions are not compressed");
            let len = u32::from_be_bytes([self.raw[1], self.raw[2], self.raw[3], self.raw[4]]);
            if self.raw.len() < HEAD + len as usize {
                break;
            }
            self.raw.advance(HEAD);
            let mut message = self.raw.split_to(len as usize).to_vec();
            // For an `Offer` (field 2), append a second field 2 that contains the unknown field 99.
            // Protobuf merges it into the offer.
            if message.first() == Some(&0x12) {
                self.offers.fetch_add(1, Ordering::Relaxed);
                message.extend([0x12, 3, 0x98, 0x06, 1]);
            }
            // Append the unknown field 98 to the message itself, once as a varint and once as
            // length-delimited data.
            message.extend([0x90, 0x06, 1, 0x92, 0x06, 2, 0x08, 1]);
            frame(&message, &mut out);
            // Add a message of an unknown type (field 99).
            frame(&[0x9a, 0x06, 2, 0x08, 1], &mut out);
        }
        out.into()
    }
}

impl HttpBody for UnknownFieldsBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => {
                    self.raw.extend_from_slice(&data);
                    let more = self.take_extended_messages();
                    if !more.is_empty() {
                        return Poll::Ready(Some(Ok(Frame::data(more))));
                    }
                }
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
