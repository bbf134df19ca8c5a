//! What agents say to each other over mTLS, one request at a time on a connection. It is not gRPC, so that each piece goes
//! from the socket through its hash into its file on one thread, while the processor's cache has it.
//!
//! 1. The asker sends four bytes of length, big-endian, and REAPI's `BatchReadBlobsRequest`, whose instance is a [`ticket()`].
//! 2. The holder sends one byte: `HERE`, and more follows; `BUSY`; or `FULL` or `DENIED`, which end the connection.
//! 3. For each blob in turn, for each piece of 1 MiB: `HERE` and its bytes, or `LACKED`, which ends that blob.
//! 4. A blob's last piece is sent only when the holder has seen that all of it is right.
//!
//! Attacked. *Hostile holder*: no length is its to say, and all is hashed. *Late, lost, power cut*: a connection is used
//! again only behind a whole answer, so none is taken for another's; whole blobs stay. *Rot*: by 4 it makes nobody a liar.
//! *Asker that stalls*: it loses its turn. *Another version*: ALPN names this one, and an asker takes no other.

pub(crate) mod ask;
pub(crate) mod lend;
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

pub use ask::{Lines, Trouble};
pub use lend::lend;
pub use ticket::ticket;

const HERE: u8 = b'+';
const LACKED: u8 = b'-';
const BUSY: u8 = b'B';
const FULL: u8 = b'F';
const DENIED: u8 = b'D';

/// Of each piece of a blob but the last.
const PIECE_BYTES: u64 = 1 << 20;

/// How long a holder waits for the next request of a connection.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// A connection between two agents.
pub(crate) trait Line: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Line for T {}

/// Bytes of the piece that begins at `offset`.
fn piece(digest: &Digest, offset: u64) -> usize {
    (digest.size - offset).min(PIECE_BYTES) as usize
}

/// Polls `work` on threads that may block, and holds none while it waits. Dropped, it ends at its next wait or yield.
async fn may_block<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    struct Bell(Notify);
    impl Wake for Bell {
        fn wake(self: Arc<Self>) {
            self.0.notify_one();
        }
    }
    let (mut work, bell) = (Box::pin(work), Arc::new(Bell(Notify::new())));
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
