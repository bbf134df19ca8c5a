//! Middleware that limits the entries in a request's repeated fields and charges them to the memory
//! budget, before the service decodes the request.

use std::convert::Infallible;
use std::task::{Context, Poll};

use bytes::Buf as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tower::Service;

use crate::transport::memory_budget::reserve_for_response;
use crate::transport::message_buffers::{BufferList, MESSAGE_BYTES_MAX, PREFIX_BYTES};
use crate::transport::repeated_fields::{self, Shape};

/// Wraps a gRPC service with the limit on repeated fields. The inner service must always be ready,
/// and must not accept compressed messages itself.
#[derive(Clone, Debug)]
pub struct RepeatedFieldLimit<S>(pub(super) S);

impl<S: NamedService> NamedService for RepeatedFieldLimit<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for RepeatedFieldLimit<S>
where
    S: Service<Request<Body>, Future = BoxFuture<Response<Body>, Infallible>>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next();
        let Some(shape) = method.and_then(repeated_fields::request_shape) else {
            return self.0.call(request);
        };
        let mut service = self.0.clone();
        Box::pin(async move {
            match check_request(request, shape).await {
                Ok(request) => service.call(request).await,
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

async fn check_request(request: Request<Body>, shape: Shape) -> Result<Request<Body>, Status> {
    let (head, mut body) = request.into_parts();
    let (mut received, mut whole) = (BufferList::default(), None);
    while let Some(frame) = body.frame().await {
        received.push(frame?.into_data().unwrap_or_default());
        if whole.is_none() {
            whole = received.next_message()?;
        }
        if whole.is_some() && received.has_remaining() {
            return Err(Status::invalid_argument("the request has more than one message"));
        }
    }
    // Pass on an incomplete or compressed message unchecked. The inner service rejects it with a
    // suitable error.
    if let Some(mut message) = whole.clone().filter(|it| it.first() == Some([0])) {
        message.advance(PREFIX_BYTES);
        let bytes = repeated_fields::charged_bytes(message, shape, MESSAGE_BYTES_MAX)
            .map_err(|why| Status::invalid_argument(format!("invalid request: {why}")))?;
        reserve_for_response(&head.extensions, bytes as u64).await?;
    }
    let frames =
        whole.unwrap_or(received).into_buffers().map(|it| Ok::<_, Infallible>(Frame::data(it)));
    Ok(Request::from_parts(head, Body::new(StreamBody::new(futures_util::stream::iter(frames)))))
}
