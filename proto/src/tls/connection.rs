//! A TLS connection that closes when the peer's certificate expires.

use std::future::Future as _;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::certificate::{CertificateInfo, now};
use super::throughput::ThroughputMeter;

/// The remote end of a connection. It is attached to the extensions of every request received on
/// the connection.
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: SocketAddr,
    /// The peer's certificate. A peer without one may only join.
    pub certified: Option<Arc<CertificateInfo>>,
    /// Cancelling this token closes the connection and all of its streams. The token is also
    /// cancelled when the connection ends.
    pub close: CancellationToken,
    /// The measured throughput towards the peer.
    pub pace: ThroughputMeter,
}

/// A connection whose reads and writes fail once the peer's certificate expires or [`Peer::close`]
/// is cancelled.
#[derive(Debug)]
pub struct Connection<S> {
    stream: S,
    peer: Peer,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    expiry: Pin<Box<Sleep>>,
    /// The number of bytes that may still be read from the peer.
    bytes_left: u64,
}

/// Maximum lifetime of a connection without a certificate, which is enough for one join.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(60);

/// Maximum lifetime of a connection with an expired certificate. The peer can only renew the
/// certificate, and must then reconnect.
const EXPIRED_LIFETIME: Duration = Duration::from_secs(10);

/// Maximum total bytes read from a peer without a valid certificate. Received data uses memory even
/// before it forms a request.
const ANONYMOUS_BYTES_MAX: u64 = 256 << 10;

impl<S> Connection<S> {
    pub(super) fn new(stream: S, address: SocketAddr, certified: Option<CertificateInfo>) -> Self {
        let (left, bytes_left) = match &certified {
            Some(certified) if certified.not_after > now() => {
                (Duration::from_millis(certified.not_after.since_ms(now())), u64::MAX)
            }
            Some(_) => (EXPIRED_LIFETIME, ANONYMOUS_BYTES_MAX),
            None => (ANONYMOUS_LIFETIME, ANONYMOUS_BYTES_MAX),
        };
        let close = CancellationToken::new();
        let closed = Box::pin(close.clone().cancelled_owned());
        let over = Box::pin(tokio::time::sleep_until(Instant::now() + left));
        let peer = Peer {
            address,
            certified: certified.map(Arc::new),
            close,
            pace: ThroughputMeter::default(),
        };
        Self { stream, peer, closed, expiry: over, bytes_left }
    }

    /// Makes the connection also close when `cut` is cancelled.
    pub(super) fn close_on(mut self, cut: &CancellationToken) -> Self {
        self.peer.close = cut.child_token();
        self.closed = Box::pin(self.peer.close.clone().cancelled_owned());
        self
    }

    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Fails if the connection must close. Otherwise registers the task to be woken when that
    /// happens.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the connection to the peer was closed locally",
            ));
        }
        if self.bytes_left == 0 {
            let why =
                "the peer exceeded the data limit for connections without a valid certificate";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why));
        }
        if self.expiry.as_mut().poll(context).is_ready() {
            let over = "the peer's certificate has expired";
            return Err(io::Error::new(io::ErrorKind::TimedOut, over));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_open(context)?;
        let room = buffer.remaining();
        let read = Pin::new(&mut this.stream).poll_read(context, buffer);
        this.bytes_left = this.bytes_left.saturating_sub((room - buffer.remaining()) as u64);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_open(context)?;
        Pin::new(&mut this.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_open(context)?;
        Pin::new(&mut this.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

/// Cancels `Peer::close`, so that code which tracks connections can see that this one has ended.
impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        self.peer.close.cancel();
    }
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_peer_without_a_certificate_has_a_read_limit() {
        let mut anonymous = Connection::new(tokio::io::repeat(0), ([127, 0, 0, 1], 0).into(), None);
        anonymous.read_exact(&mut vec![0; ANONYMOUS_BYTES_MAX as usize]).await.unwrap();
        assert_eq!(anonymous.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
