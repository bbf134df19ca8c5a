//! A stream wrapper that lets another task close a connection, which forces the gRPC channel to
//! reconnect.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use steading_proto::channel::Stream;
use tokio::io::{AsyncRead, Join, ReadBuf, ReadHalf, WriteHalf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A connection that can be closed with a cancellation token.
pub type ClosableStream = Join<ClosableReader, WriteHalf<Stream>>;

/// Wraps `stream` so that reads fail after `close` is cancelled.
pub fn close_on_cancel(stream: Stream, close: CancellationToken) -> ClosableStream {
    let (stream, writing) = tokio::io::split(stream);
    tokio::io::join(ClosableReader { stream, closed: Box::pin(close.cancelled_owned()) }, writing)
}

/// The read half of a [`ClosableStream`]. Failing only the reads is sufficient, because an HTTP/2
/// client always has a read pending.
pub struct ClosableReader {
    stream: ReadHalf<Stream>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl AsyncRead for ClosableReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}
