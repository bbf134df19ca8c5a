//! Connections that end when somebody wants another one.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use steading_proto::channel::Stream;
use tokio::io::{AsyncRead, Join, ReadBuf, ReadHalf, WriteHalf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A connection that can be given up from outside.
pub type Leaving = Join<Reading, WriteHalf<Stream>>;

/// The stream, until `leave` is cancelled.
pub fn leaving(stream: Stream, leave: CancellationToken) -> Leaving {
    let (stream, writing) = tokio::io::split(stream);
    tokio::io::join(Reading { stream, left: Box::pin(leave.cancelled_owned()) }, writing)
}

/// A client always waits for bytes, so that this is where it hears of the end.
pub struct Reading {
    stream: ReadHalf<Stream>,
    left: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl AsyncRead for Reading {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}
