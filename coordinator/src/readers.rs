//! Limits on readers: clients that watch a run or follow a log.
//!
//! The number of readers is bounded, and so is the data that is buffered for each. When all seats
//! are taken, a new reader replaces the oldest reader of the caller that has the most, or is turned
//! away. A reader that is turned away retries, and resumes where it stopped.
//!
//! A listener without certificates cannot tell agents from clients, so they share one limit on
//! connections. While that limit is reached, a reader that is turned away also loses its connection.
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
use steading_proto::layer::{Answer, Middleware, Next};
use steading_proto::tls::Room;
use steading_proto::{Crowd, channel};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::server::Connected;

use crate::auth::Caller;
use crate::forward::{READING, Until};

/// Most readers at once. What waits for one of them is below half a megabyte.
const READERS_MAX: usize = 2_048;
/// How long each may read at least, though many of the same caller come.
const TURN: Duration = Duration::from_secs(5);
/// How often the connection of a reader that was turned away checks whether it must close. The
/// first interval lets the status reach the client.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
/// Most connections of clients at once.
const CLIENTS_MAX: usize = 8_192;
/// Most connections of those without a certificate, and most handshakes under way.
const STRANGERS_MAX: usize = 256;

/// Parts of the files that this process may have open. What is left is for agents, admins,
/// other coordinators and the stores.
const READERS_PART: usize = 4;
const CLIENTS_PART: usize = 4;
const STRANGERS_PART: usize = 16;
/// Eighths of them for the connections of a listener without certificates: half as many again as may read.
const LOCAL_EIGHTHS: usize = 3;

/// How many files this process may have open.
fn files_max() -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    usize::try_from(soft).unwrap_or(usize::MAX)
}

/// How many connections of whom there may be.
pub(crate) fn room() -> Room {
    let files = files_max();
    let strangers = (files / STRANGERS_PART).min(STRANGERS_MAX);
    let clients = (files / CLIENTS_PART).min(CLIENTS_MAX);
    Room { handshakes: strangers, strangers, clients }
}

/// Connections that show no certificate, as of a Unix socket, as far as there is room: the others wait in the kernel. Nobody
/// knows which of them is an agent's, so none is cut off.
pub(crate) fn in_turn<'a>(
    incoming: impl Stream<Item = io::Result<impl channel::Bytes + 'static>> + Send + 'a,
) -> BoxStream<'a, io::Result<Counted>> {
    let room = (files_max() / 8 * LOCAL_EIGHTHS).min(Semaphore::MAX_PERMITS);
    let room = Arc::new(Semaphore::new(room));
    incoming
        .then(move |accepted| {
            let connection = Connection { turned_away: CancellationToken::new() };
            let closed = make_way(connection.turned_away.clone(), Arc::clone(&room)).boxed().fuse();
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

/// Resolves once a connection's reader was turned away and the listener has no free place.
async fn make_way(turned_away: CancellationToken, room: Arc<Semaphore>) {
    turned_away.cancelled().await;
    loop {
        tokio::time::sleep(CLOSE_DELAY).await;
        if room.available_permits() == 0 {
            return;
        }
    }
}

/// A connection that takes room.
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
    /// Cancelled when a reader on this connection is turned away.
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

/// Those who read along at this coordinator, by who they are.
#[derive(Clone, Debug)]
pub(crate) struct Readers(Arc<Mutex<Crowd<String, Arc<Seat>>>>);

/// What one of them reads.
#[derive(Debug)]
struct Seat {
    /// None once it was given up.
    body: Mutex<Option<Body>>,
    given_up: CancellationToken,
    /// None on a listener with certificates, which limits clients separately.
    connection: Option<Connection>,
}

impl Readers {
    /// As many as the process' files allow.
    pub(crate) fn new() -> Self {
        Self::at_most((files_max() / READERS_PART).min(READERS_MAX))
    }

    fn at_most(max: usize) -> Self {
        Self(Arc::new(Mutex::new(Crowd::new(max, TURN))))
    }

    /// The same body, for as long as its reader may stay.
    fn seat(&self, caller: String, connection: Option<Connection>, body: Body) -> Body {
        let given_up = CancellationToken::new();
        let told = given_up.clone().cancelled_owned();
        let seat = Arc::new(Seat { body: Mutex::new(Some(body)), given_up, connection });
        let mut readers = self.0.lock();
        readers.retain(|seat| !seat.given_up.is_cancelled());
        let oldest = readers.push(caller, Arc::clone(&seat));
        drop(readers);
        if let Some(oldest) = oldest {
            oldest.give_up();
            oldest.connection.iter().for_each(|it| it.turned_away.cancel());
        }
        let crowded = async move {
            told.await;
            Status::unavailable(
                "too many clients are following runs and logs on this coordinator; try again",
            )
        };
        Body::new(Until::new(Body::new(Seated(seat)), Box::pin(crowded)))
    }
}

impl Seat {
    /// What waits goes at once: whoever does not read would keep it.
    fn give_up(&self) {
        self.given_up.cancel();
        self.body.lock().take();
    }
}

/// The body of an answer whose reader may have to make room.
struct Seated(Arc<Seat>);

impl HttpBody for Seated {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self.0.body.lock() {
            Some(body) => Pin::new(body).poll_frame(context),
            // It is about to be told.
            None => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.body.lock().as_ref().is_some_and(HttpBody::is_end_stream)
    }
}

impl Drop for Seated {
    fn drop(&mut self) {
        self.0.give_up();
    }
}

impl Middleware for Readers {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> Answer {
        // Coordinators ask for those who read at them, which are bounded there.
        let caller = request.extensions().get::<Caller>();
        let caller = caller.filter(|caller| caller.role != Role::Coordinator);
        let caller = caller.filter(|_| READING.contains(&request.uri().path()));
        let caller = caller.map(ToString::to_string);
        let connection = request.extensions().get::<Connection>().cloned();
        let answer = next.call(request);
        let Some(caller) = caller else { return Box::pin(answer) };
        let readers = self.clone();
        Box::pin(
            async move { Ok(answer.await?.map(|body| readers.seat(caller, connection, body))) },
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
    async fn who_reads_most_makes_room_though_it_does_not_read() {
        let readers = Readers::at_most(3);
        let mut open = Vec::new();
        // Who comes, and whose answers have ended by then.
        for (caller, want) in
            [("a", ""), ("b", ""), ("a", ""), ("a", "0"), ("c", "02"), ("d", "025")]
        {
            tokio::time::advance(TURN).await;
            let (sender, receiver) = mpsc::channel(1);
            let body = readers.seat(caller.to_owned(), None, Body::new(Endless(receiver)));
            open.push((sender, body));
            let ended = |at: &usize| open[*at].0.is_closed();
            let ended: String = (0..open.len()).filter(ended).map(|at| at.to_string()).collect();
            assert_eq!(ended, want, "{caller}");
        }
        let mut first = open.remove(0).1;
        let told = poll_fn(|context| Pin::new(&mut first).poll_frame(context)).await;
        assert_eq!(told.unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "14");
        // Who is gone takes no room.
        drop(open);
        let (sender, receiver) = mpsc::channel(1);
        let _body = readers.seat("a".to_owned(), None, Body::new(Endless(receiver)));
        assert!(!sender.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_coordinator_asks_for_those_who_read_there_takes_no_place() {
        let readers = Readers::at_most(1);
        let mut open = Vec::new();
        // Who comes, and whether the first one stays.
        for (role, stays) in
            [(Role::Client, true), (Role::Coordinator, true), (Role::Client, false)]
        {
            tokio::time::advance(TURN).await;
            let (sender, receiver) = mpsc::channel(1);
            let answer = Response::new(Body::new(Endless(receiver)));
            let answer = Arc::new(Mutex::new(Some(answer)));
            let mut next = tower::service_fn(move |_| ready(Ok(answer.lock().take().unwrap())));
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = READING[0].parse().unwrap();
            request.extensions_mut().insert(Caller { role, ..Caller::local() });
            open.push((sender, readers.call(request, &mut next).await.unwrap()));
            assert_eq!(!open[0].0.is_closed(), stays, "{role:?}");
        }
    }

    /// Of which nothing comes.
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
