//! Limits the number of readers: clients that watch a run or follow a log.
//!
//! The data buffered for each reader is bounded too. At the limit, a new reader evicts the oldest
//! reader of the caller that has the most, or is rejected. An evicted or rejected reader retries,
//! and resumes where it stopped.
//!
//! A listener without certificates cannot distinguish agents from clients, so they share one
//! connection limit. While that limit is reached, an evicted reader also loses its connection.
//! Otherwise waiting readers would hold every connection, and no agent could report a result.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Fuse, FusedFuture as _};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use http_body::{Body as HttpBody, Frame};
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use steading_model::Role;
use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use steading_proto::tls::ConnectionLimits;
use steading_proto::{FairSlots, channel};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::server::Connected;

use crate::auth::Caller;
use crate::cluster::forward::{InterruptibleBody, STREAMING_METHODS};

/// Maximum number of concurrent readers. Less than half a megabyte is buffered for each.
const READERS_MAX: usize = 2_048;
/// Minimum time before a reader can be evicted, even by other readers of the same caller.
const EVICTION_GRACE: Duration = Duration::from_secs(5);
/// After a reader is evicted or rejected, how often its connection checks whether it must close.
/// The first check waits this long too, so that the error reaches the client.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of client connections.
const CLIENTS_MAX: usize = 8_192;
/// Maximum number of connections without a certificate, and of handshakes in progress.
const UNAUTHENTICATED_MAX: usize = 256;

/// Divisors of the open file limit for readers, clients and unauthenticated connections. The
/// remainder is for agents, admins, other coordinators and the stores.
const READERS_PART: usize = 4;
const CLIENTS_PART: usize = 4;
const UNAUTHENTICATED_PART: usize = 16;
/// The connection limit of a listener without certificates, in eighths of the open file limit.
/// Three eighths is 1.5 times the share for readers.
const LOCAL_EIGHTHS: usize = 3;

/// The process's limit on open files.
fn files_max() -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    usize::try_from(soft).unwrap_or(usize::MAX)
}

/// The connection limits of a TLS listener, derived from the open file limit.
pub(crate) fn room() -> ConnectionLimits {
    let files = files_max();
    let strangers = (files / UNAUTHENTICATED_PART).min(UNAUTHENTICATED_MAX);
    let clients = (files / CLIENTS_PART).min(CLIENTS_MAX);
    ConnectionLimits { handshakes: strangers, anonymous: strangers, clients }
}

/// Limits the connections of a listener without certificates, such as a Unix socket. Excess
/// connections wait in the kernel's backlog. None is closed to admit another, because any of them
/// could be an agent's.
pub(crate) fn limit_connections<'a>(
    incoming: impl Stream<Item = io::Result<impl channel::AsyncReadWrite + 'static>> + Send + 'a,
) -> BoxStream<'a, io::Result<Counted>> {
    let room = (files_max() / 8 * LOCAL_EIGHTHS).min(Semaphore::MAX_PERMITS);
    let room = Arc::new(Semaphore::new(room));
    incoming
        .then(move |accepted| {
            let connection = Connection { turned_away: CancellationToken::new() };
            let closed = wait_until_must_close(connection.turned_away.clone(), Arc::clone(&room))
                .boxed()
                .fuse();
            // The semaphore is never closed.
            Arc::clone(&room).acquire_owned().map(|place| {
                accepted.map(|io| Counted {
                    io: Box::new(io),
                    connection,
                    closed,
                    _place: place.ok(),
                })
            })
        })
        .boxed()
}

/// Completes once a reader on this connection has been evicted or rejected and the listener is at
/// its connection limit.
async fn wait_until_must_close(turned_away: CancellationToken, room: Arc<Semaphore>) {
    turned_away.cancelled().await;
    loop {
        tokio::time::sleep(CLOSE_DELAY).await;
        if room.available_permits() == 0 {
            return;
        }
    }
}

/// A connection that counts towards its listener's limit.
pub(crate) struct Counted {
    io: channel::Stream,
    connection: Connection,
    /// Resolves when the connection must end.
    closed: Fuse<BoxFuture<'static, ()>>,
    _place: Option<OwnedSemaphorePermit>,
}

/// A handle on a [`Counted`] connection. Each request of the connection carries it.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    /// Cancelled when a reader on this connection is evicted or rejected.
    turned_away: CancellationToken,
}

impl Connected for Counted {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.closed.is_terminated() || self.closed.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.io).poll_read(context, into)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// Middleware that tracks and limits this coordinator's readers, grouped by caller.
#[derive(Clone, Debug)]
pub(crate) struct Readers(Arc<Mutex<FairSlots<String, Arc<ReaderSlot>>>>);

/// One reader's response stream.
#[derive(Debug)]
struct ReaderSlot {
    /// `None` once the reader has been evicted or has disconnected.
    body: Mutex<Option<Body>>,
    given_up: CancellationToken,
    /// None on a listener with certificates, which limits clients separately.
    connection: Option<Connection>,
}

impl Readers {
    /// Creates the limiter with as many readers as the open file limit allows.
    pub(crate) fn new() -> Self {
        Self::at_most((files_max() / READERS_PART).min(READERS_MAX))
    }

    fn at_most(max: usize) -> Self {
        Self(Arc::new(Mutex::new(FairSlots::new(max, EVICTION_GRACE))))
    }

    /// Registers a reader, and wraps its response so that it ends with `UNAVAILABLE` on eviction.
    fn register(&self, caller: String, connection: Option<Connection>, body: Body) -> Body {
        let given_up = CancellationToken::new();
        let evicted = given_up.clone().cancelled_owned();
        let seat = Arc::new(ReaderSlot { body: Mutex::new(Some(body)), given_up, connection });
        let mut readers = self.0.lock();
        readers.retain(|seat| !seat.given_up.is_cancelled());
        let oldest = readers.push(caller, Arc::clone(&seat));
        drop(readers);
        if let Some(oldest) = oldest {
            oldest.give_up();
            oldest.connection.iter().for_each(|it| it.turned_away.cancel());
        }
        let crowded = async move {
            evicted.await;
            Status::unavailable(
                "too many clients are following runs and logs on this coordinator; try again",
            )
        };
        Body::new(InterruptibleBody::new(Body::new(EvictableBody(seat)), Box::pin(crowded)))
    }
}

impl ReaderSlot {
    /// Ends the stream and drops its buffered data immediately, because a stalled client would
    /// otherwise hold the memory.
    fn give_up(&self) {
        self.given_up.cancel();
        self.body.lock().take();
    }
}

/// A response body that can be evicted.
struct EvictableBody(Arc<ReaderSlot>);

impl HttpBody for EvictableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self.0.body.lock() {
            Some(body) => Pin::new(body).poll_frame(context),
            // The reader was evicted, and the wrapper is about to send the error status.
            None => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.body.lock().as_ref().is_some_and(HttpBody::is_end_stream)
    }
}

impl Drop for EvictableBody {
    fn drop(&mut self) {
        self.0.give_up();
    }
}

impl Middleware for Readers {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        // Exempt coordinators. They read on behalf of their own clients, whom they already limit.
        let caller = request.extensions().get::<Caller>();
        let caller = caller.filter(|caller| caller.role != Role::Coordinator);
        let caller = caller.filter(|_| STREAMING_METHODS.contains(&request.uri().path()));
        let caller = caller.map(ToString::to_string);
        let connection = request.extensions().get::<Connection>().cloned();
        let answer = next.call(request);
        let Some(caller) = caller else { return Box::pin(answer) };
        let readers = self.clone();
        Box::pin(
            async move { Ok(answer.await?.map(|body| readers.register(caller, connection, body))) },
        )
    }
}

#[cfg(test)]
mod tests {
    use std::future::{poll_fn, ready};

    use tokio::sync::mpsc;
    use tonic::codegen::http::Response;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn caller_with_most_readers_is_evicted_even_when_stalled() {
        let readers = Readers::at_most(3);
        let mut open = Vec::new();
        // Each case is the new caller, and the indexes of the readers that have ended afterwards.
        for (caller, want) in
            [("a", ""), ("b", ""), ("a", ""), ("a", "0"), ("c", "02"), ("d", "025")]
        {
            tokio::time::advance(EVICTION_GRACE).await;
            let (sender, receiver) = mpsc::channel(1);
            let body = readers.register(caller.to_owned(), None, Body::new(Endless(receiver)));
            open.push((sender, body));
            let ended = |at: &usize| open[*at].0.is_closed();
            let ended: String = (0..open.len()).filter(ended).map(|at| at.to_string()).collect();
            assert_eq!(ended, want, "{caller}");
        }
        let mut first = open.remove(0).1;
        let evicted = poll_fn(|context| Pin::new(&mut first).poll_frame(context)).await;
        assert_eq!(evicted.unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "14");
        // Disconnected readers do not count towards the limit.
        drop(open);
        let (sender, receiver) = mpsc::channel(1);
        let _body = readers.register("a".to_owned(), None, Body::new(Endless(receiver)));
        assert!(!sender.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn coordinator_streams_do_not_count_towards_the_limit() {
        let readers = Readers::at_most(1);
        let mut open = Vec::new();
        // Each case is the new caller's role, and whether the first reader survives.
        for (role, stays) in
            [(Role::Client, true), (Role::Coordinator, true), (Role::Client, false)]
        {
            tokio::time::advance(EVICTION_GRACE).await;
            let (sender, receiver) = mpsc::channel(1);
            let answer = Response::new(Body::new(Endless(receiver)));
            let answer = Arc::new(Mutex::new(Some(answer)));
            let mut next = tower::service_fn(move |_| ready(Ok(answer.lock().take().unwrap())));
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = STREAMING_METHODS[0].parse().unwrap();
            request.extensions_mut().insert(Caller { role, ..Caller::local() });
            open.push((sender, readers.call(request, &mut next).await.unwrap()));
            assert_eq!(!open[0].0.is_closed(), stays, "{role:?}");
        }
    }

    /// A response body that never produces data.
    struct Endless(mpsc::Receiver<Frame<Bytes>>);

    impl HttpBody for Endless {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.poll_recv(context).map(|frame| frame.map(Ok))
        }
    }
}
