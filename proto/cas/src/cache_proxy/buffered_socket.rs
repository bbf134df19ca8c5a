//! A connection wrapper that coalesces small writes, like `TCP_CORK`.
//!
//! The HTTP/2 server writes each frame with a separate system call, and build tools limit frames to
//! 16 KiB. This wrapper flushes only when the server is idle or the buffer is full.
//!
//! This module exists only for speed. `steading-bench framing` compares it with a plain socket.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Size of each connection's write buffer.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The buffered stream that is passed to the server.
#[derive(Debug)]
pub struct CoalescedStream<S>(Arc<Mutex<BufWriter<S>>>);

/// Runs `serve` on `stream` with coalesced writes. The server must use the stream only from the
/// future that `serve` returns, and not from another task.
///
/// # Errors
///
/// Returns the error of `serve`, or the error of a write to `stream`.
pub async fn serve_coalesced<S, E, F>(
    stream: S,
    serve: impl FnOnce(CoalescedStream<S>) -> F,
) -> Result<(), E>
where
    S: AsyncWrite + Unpin,
    E: From<io::Error>,
    F: Future<Output = Result<(), E>>,
{
    let stream = Arc::new(Mutex::new(BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream)));
    let send = |context: &mut Context<'_>| Pin::new(&mut *stream.lock()).poll_flush(context);
    let broken =
        poll_fn(|context| ready!(send(context)).map_or_else(Poll::Ready, |()| Poll::Pending));
    let served = tokio::select! {
        biased;
        served = serve(CoalescedStream(Arc::clone(&stream))) => served,
        error = broken => return Err(error.into()),
    };
    // Flush even after an error, so that the client receives the response to a malformed request.
    let sent = poll_fn(send).await;
    served.and(sent.map_err(E::from))
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(context, bytes)
    }

    /// Returns true, because the server would otherwise copy its buffers before writing them.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_are_flushed_when_the_server_idles_or_fails() {
        let (mut tool, door) = duplex(100);
        let answer = &Vec::from_iter((0..WRITE_BUFFER_BYTES + 1_000).map(|at| (at % 251) as u8));
        let serve = serve_coalesced(door, |mut door| async move {
            for piece in answer.chunks(999) {
                door.write_all(piece).await?;
            }
            door.read_u8().await?;
            door.write_all(b"no").await?;
            Err(io::Error::other("a bad request"))
        });
        let ask = async {
            let mut heard = vec![0; answer.len()];
            tool.read_exact(&mut heard).await.unwrap();
            tool.write_u8(0).await.unwrap();
            tool.read_to_end(&mut heard).await.unwrap();
            heard
        };
        let (served, heard) = tokio::join!(serve, ask);
        assert_eq!(served.unwrap_err().to_string(), "a bad request");
        assert_eq!(heard, [answer, &b"no"[..]].concat());
    }
}
