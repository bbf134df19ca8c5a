//! HTTP body wrappers for forwarding: a request body that can be reused if it was never read, and a
//! response body that ends when the leader is lost.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, header};

/// A request body that can be recovered for a retry, provided that it has not been read.
pub(super) struct RetryableBody(Arc<Mutex<Slot>>);

struct Slot {
    body: Option<Body>,
    touched: bool,
}

struct Borrowed(Arc<Mutex<Slot>>);

impl RetryableBody {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(Slot { body: Some(body), touched: false })))
    }

    /// Returns a handle to the body for one attempt.
    pub(super) fn borrow(&self) -> Body {
        Body::new(Borrowed(Arc::clone(&self.0)))
    }

    /// Returns the original body, or `None` if an attempt has started to read it.
    pub(super) fn take_back(self) -> Option<Body> {
        let mut slot = self.0.lock();
        if slot.touched { None } else { slot.body.take() }
    }
}

impl HttpBody for Borrowed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut slot = self.0.lock();
        slot.touched = true;
        match &mut slot.body {
            Some(body) => Pin::new(body).poll_frame(context),
            // The body was taken back for a retry, so this attempt is obsolete.
            None => Poll::Ready(Some(Err(Status::cancelled(
                "the request was redirected to another coordinator",
            )))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().body.as_ref().is_some_and(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

/// A future that resolves to the status with which to end a body early.
type End = Pin<Box<dyn Future<Output = Status> + Send>>;

/// A response body that ends early, with a gRPC status, when its `end` future resolves or its
/// connection breaks.
pub(crate) struct InterruptibleBody {
    body: Body,
    end: Option<End>,
}

impl InterruptibleBody {
    pub(crate) fn new(body: Body, end: End) -> Self {
        Self { body, end: Some(end) }
    }
}

impl HttpBody for InterruptibleBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Deliver the frames that have already arrived first. They are valid even if the leader has
        // changed.
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending => (),
            Poll::Ready(Some(Err(error))) => {
                self.end = None;
                tracing::debug!(%error, "the leader's response was interrupted");
                let lost = Status::unavailable("lost the connection to the leader; try again");
                return Poll::Ready(Some(Ok(trailers(lost))));
            }
            ready @ Poll::Ready(_) => return ready,
        }
        let Some(end) = &mut self.end else {
            return Poll::Ready(None);
        };
        match end.as_mut().poll(context) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(status) => {
                self.end = None;
                self.body = Body::empty();
                Poll::Ready(Some(Ok(trailers(status))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Encodes `status` as the trailers of a gRPC response.
fn trailers(status: Status) -> Frame<Bytes> {
    let mut headers: HeaderMap = status.into_http::<Body>().into_parts().0.headers;
    headers.remove(header::CONTENT_TYPE);
    Frame::trailers(headers)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn body_can_be_taken_back_only_if_unread() {
        let lent = RetryableBody::new(body("whole"));
        drop(lent.borrow());
        let body = lent.take_back().unwrap();
        let lent = RetryableBody::new(body);
        let mut borrowed = lent.borrow();
        assert_eq!(frame(&mut borrowed).await.unwrap().into_data().unwrap(), "whole");
        assert!(lent.take_back().is_none());
    }

    #[tokio::test]
    async fn interrupted_response_delivers_received_frames_first() {
        let status = Status::unavailable("lost");
        let mut body = InterruptibleBody::new(body("one"), Box::pin(async { status }));
        assert_eq!(frame(&mut body).await.unwrap().into_data().unwrap(), "one");
        let mut body = InterruptibleBody::new(
            Body::new(Silent),
            Box::pin(async { Status::unavailable("lost") }),
        );
        let trailers = frame(&mut body).await.unwrap().into_trailers().unwrap();
        assert_eq!(trailers.get("grpc-status").unwrap(), "14");
        assert!(frame(&mut body).await.is_none());
    }

    #[tokio::test]
    async fn broken_response_ends_with_unavailable_trailers() {
        let mut body = InterruptibleBody::new(Body::new(Broken), Box::pin(std::future::pending()));
        let trailers = frame(&mut body).await.unwrap().into_trailers().unwrap();
        assert_eq!(trailers.get("grpc-status").unwrap(), "14");
    }

    /// A body that never yields a frame and never ends.
    struct Silent;

    impl HttpBody for Silent {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Pending
        }
    }

    struct Broken;

    impl HttpBody for Broken {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(Some(Err(Status::unknown("h2 protocol error"))))
        }
    }

    fn body(text: &'static str) -> Body {
        Body::new(Text(Some(text.into())))
    }

    /// A body that consists of a single frame.
    struct Text(Option<Bytes>);

    impl HttpBody for Text {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.take().map(|text| Ok(Frame::data(text))))
        }
    }

    async fn frame<B>(body: &mut B) -> Option<Frame<Bytes>>
    where
        B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    {
        poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await.map(Result::unwrap)
    }
}
