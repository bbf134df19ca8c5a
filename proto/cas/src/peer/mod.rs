//! The protocol by which an agent downloads blobs from another agent (a peer) over mTLS. A
//! connection carries one request at a time.
//!
//! # Protocol
//!
//! 1. The client sends a four-byte big-endian length and REAPI's `BatchReadBlobsRequest`. The
//!    instance name is a ticket (see the `ticket` module).
//! 2. The peer sends one status byte: `OK` (the blobs follow), `BUSY` (too many requests), `FULL`
//!    (too many connections) or `DENIED`. `FULL` and `DENIED` end the connection.
//! 3. For each 1 MiB piece of each blob, the peer sends either `OK` and the bytes, or `MISSING`,
//!    which reports the blob as missing and skips its remaining pieces.
//! 4. The peer sends the last piece of a blob only after it has verified the whole blob.
//!
//! # Design
//!
//! REAPI's gRPC services would be slower, whatever the HTTP/2 settings, because one thread gathers
//! a batch and another thread hashes and writes the batch. In this protocol, the thread that
//! decrypts a piece also hashes and writes it, while the piece is still in the CPU cache. The
//! remaining costs are encryption, hashing and the kernel.
//!
//! Each concurrent request needs its own connection, and connecting counts toward the 200 ms in
//! which a peer must start its response. The network latency between peers therefore has to be low.
//!
//! The tests run both ends in virtual time, because the farm's simulator has no blobs.
//!
//! # Failure cases
//!
//! - Hostile peer: the peer never supplies a length, and the client hashes everything that it
//!   receives.
//! - Delay, lost connection or power failure: a connection is reused only after a complete
//!   response, so a response is never matched to the wrong request. The client keeps the blobs that
//!   arrived whole.
//! - Corrupt blob on the peer's disk: because of the check in step 4 of the protocol, the peer
//!   reports the blob as missing and is not mistaken for a hostile peer.
//! - Stalled client: the peer drops the request and frees its capacity.
//! - Different protocol version: ALPN names this version, and a client accepts no other.

pub(crate) mod client;
pub(crate) mod server;
#[cfg(test)]
mod tests;
mod ticket;

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use steading_base::off_thread;
use steading_model::Digest;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;

pub use client::{PeerClient, PeerError};
pub use server::serve_peers;
pub use ticket::ticket;

const OK: u8 = b'+';
const MISSING: u8 = b'-';
const BUSY: u8 = b'B';
const FULL: u8 = b'F';
const DENIED: u8 = b'D';

/// Size of each piece of a blob, except for the last piece.
const PIECE_BYTES: u64 = 1 << 20;

/// How long a peer keeps an idle connection open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection between two agents.
pub(crate) trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> PeerStream for T {}

/// Returns the length of the piece that begins at `offset`.
fn piece_len(digest: &Digest, offset: u64) -> usize {
    (digest.size - offset).min(PIECE_BYTES) as usize
}

/// Polls `work` on the blocking thread pool, without occupying a thread while `work` is pending. If
/// the returned future is dropped, `work` stops at its next await point.
async fn poll_on_blocking_pool<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    struct NotifyWaker(Notify);
    impl Wake for NotifyWaker {
        fn wake(self: Arc<Self>) {
            self.0.notify_one();
        }
    }
    let (mut work, bell) = (Box::pin(work), Arc::new(NotifyWaker(Notify::new())));
    loop {
        let waker = Waker::from(Arc::clone(&bell));
        let poll = move || (work.as_mut().poll(&mut Context::from_waker(&waker)), work);
        match off_thread(poll).await {
            (Poll::Ready(result), _) => return result,
            (Poll::Pending, rest) => work = rest,
        }
        bell.0.notified().await;
    }
}
