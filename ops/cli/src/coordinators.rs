//! The coordinators of a farm, and the one connection that is kept to one of them.
//!
//! Any replica answers any request, so that one connection is enough, but for [`uploads`]. When it breaks,
//! the next endpoint is tried first, and while it does not answer, the one behind it as
//! well; when the replica at its other end is alive but of
//! no use (cut off from the others, or itself looking for the leader), the connection
//! is given up, which breaks whatever else goes over it: all of that resumes.

mod addresses;
mod unreached;
mod uploads;

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_cas::{Blobs, BlobsError, Outages, RemoteBlobs};
use steading_proto::channel::{self, Stream};
use steading_proto::endpoint::{Endpoint, no_address};
use steading_proto::tls::{self, Identity};
use steading_proto::{leader, v1};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

pub(crate) use addresses::{addresses, takes_part};
use unreached::{ByCause, Unreached};

use crate::connect::{
    AWAY_MAX, Backoff, FIRST_ANSWER_MAX, LOCAL_AWAY_MAX, is_hopeless, is_transient,
};
use crate::exit::Failure;
use crate::guest::Guest;
use crate::leaving::{Leaving, leaving};
use crate::out::tell_line;
use crate::services::{Pipelines, Service};

/// How long one endpoint may take to answer a connection attempt: a coordinator that is
/// stopped lets it be opened, and says nothing.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// Or twice as long as the last one took, up to this: a handshake goes three times through a full line's queue.
const SLOW_ATTEMPT_MAX: Duration = Duration::from_secs(8);

/// How long an endpoint is waited for alone, before the next one is tried beside it.
const ALONE_MAX: Duration = Duration::from_millis(300);

/// How long a connection waits for the renewal of a certificate.
const RENEWAL_MAX: Duration = Duration::from_secs(5);

/// A connection on which something is waited for is asked for a sign of life this
/// often, and given up when none comes for as long.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// So many times in all a replica may say that it knows no leader before another one is
/// asked.
const REFUSALS_MAX: u32 = 2;

/// A farm's coordinators. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Coordinators {
    channel: Channel,
    route: Arc<Route>,
}

/// Where to connect next.
#[derive(Debug, Default)]
struct Route {
    /// None: the connection is to this process, and there is no other.
    endpoints: Vec<Endpoint>,
    /// Who this is, for those that ask.
    identity: Option<Arc<Identity>>,
    /// Or who gets one for a while, again and again.
    guest: Option<Guest>,
    /// The file that names the endpoints: it is brought up to date with each renewal.
    context: Option<PathBuf>,
    /// It is that of a `stead run`, and no farm's.
    is_local: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The endpoint that is tried first, by its number.
    next: usize,
    /// Where the leader was said to be. Tried before all others, once.
    hint: Option<Endpoint>,
    /// Tried after those that the user named.
    learned: Vec<Endpoint>,
    /// The one behind the connection.
    current: Option<Endpoint>,
    /// How long it took the last time to open one, or to fail at that.
    opened_in: Duration,
    /// Counts connections.
    connection: u64,
    /// Requests over this one that were refused for want of a leader.
    refusals: u32,
    /// Breaks the connection.
    leave: CancellationToken,
}

impl Coordinators {
    /// Those that listen there. Nothing is connected before the first request.
    pub fn new(endpoints: Vec<Endpoint>, identity: Option<Arc<Identity>>) -> Self {
        Self::along(Route { endpoints, identity, ..Route::default() })
    }

    /// The same for those that a context file names.
    pub fn of_context(
        endpoints: Vec<Endpoint>,
        identity: Option<Arc<Identity>>,
        context: Option<PathBuf>,
    ) -> Self {
        Self::along(Route { endpoints, identity, context, ..Route::default() })
    }

    /// The same for who has no certificate of their own.
    pub fn of_guest(endpoints: Vec<Endpoint>, guest: Guest) -> Self {
        Self::along(Route { endpoints, guest: Some(guest), ..Route::default() })
    }

    /// That of a `stead run` in another process.
    pub fn of_local_run(socket: PathBuf) -> Self {
        Self::along(Route {
            endpoints: vec![Endpoint::Unix(socket)],
            is_local: true,
            ..Route::default()
        })
    }

    /// Writes the farm's coordinators into the context whose certificate this shows, if there is one.
    pub fn note_members(&self, members: &[v1::ClusterMember]) {
        let Route { context, identity, endpoints, .. } = &*self.route;
        let is_its_farm =
            identity.is_some() && endpoints.iter().all(|it| matches!(it, Endpoint::Tls(_)));
        context.iter().filter(|_| is_its_farm).for_each(|path| addresses::note(path, members));
    }

    /// Whether it is that of a `stead run`.
    pub fn is_of_local_run(&self) -> bool {
        self.route.is_local
    }

    /// How long they may be away while a run is followed.
    pub fn away_max(&self) -> Duration {
        if self.route.is_local { LOCAL_AWAY_MAX } else { AWAY_MAX }
    }

    fn along(route: Route) -> Self {
        let route = Arc::new(route);
        let connector = Arc::clone(&route);
        let settings =
            no_address().http2_keep_alive_interval(SILENCE_MAX).keep_alive_timeout(SILENCE_MAX);
        let channel = channel::lazy(&settings, move || {
            let route = Arc::clone(&connector);
            async move { route.connect().await }
        });
        Self { channel, route }
    }

    /// The one at the other end of this channel.
    pub fn here(channel: Channel) -> Self {
        Self { channel, route: Arc::default() }
    }

    /// The farm's coordinators are these by now.
    pub fn learn(&self, endpoints: &[String]) {
        let all = endpoints.iter().filter_map(|it| it.parse().ok());
        let is_new =
            |it: &Endpoint| self.route.may_be_followed(it) && !self.route.endpoints.contains(it);
        if !endpoints.is_empty() {
            self.route.state.lock().learned = all.filter(is_new).collect();
        }
    }

    /// The channel to whichever of them answers.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// The client of the `Pipelines` service.
    pub fn pipelines(&self) -> Pipelines {
        Pipelines::over(self.channel())
    }

    /// The blobs behind them.
    pub fn blobs(&self) -> Blobs {
        Blobs::Remote(RemoteBlobs::new(self.channel(), String::new()))
    }

    /// The number of the connection that the next request takes, for [`Coordinators::refused`].
    pub fn connection(&self) -> u64 {
        self.route.state.lock().connection
    }

    /// The request that was made over this connection was answered so: whether another
    /// replica is to be tried is decided here. Whoever comes second changes nothing.
    pub fn refused(&self, connection: u64, status: &Status) {
        if status.code() == Code::Unavailable && !steading_cas::budget::is_busy(status) {
            self.route.leave(connection, leader::leader_of(status));
        }
    }

    /// One call, made again where no coordinator answered: every change can be repeated. `what` it
    /// is for, for messages.
    ///
    /// # Errors
    ///
    /// [`Failure`] where the farm refuses, or does not answer.
    pub async fn ask<S: Service, R: Clone, T>(
        &self,
        what: &str,
        request: &R,
        method: impl AsyncFn(&mut S, R) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(FIRST_ANSWER_MAX, request, method).await.map_err(|it| S::failure(what, it))
    }

    /// Makes the call, again and again while no replica can answer, for at most `bound`.
    ///
    /// # Errors
    ///
    /// What another try would not change, or the last of them.
    pub async fn call<S: Service, R: Clone, T>(
        &self,
        bound: Duration,
        request: &R,
        method: impl AsyncFn(&mut S, R) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let method = &method;
        let once = |channel| async move { method(&mut S::over(channel), request.clone()).await };
        self.call_over(bound, once).await
    }

    /// The same for whatever is asked over the channel.
    ///
    /// # Errors
    ///
    /// What another try would not change, or the last of them.
    pub async fn call_over<T, F>(
        &self,
        bound: Duration,
        mut call: impl FnMut(Channel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let connection = self.connection();
            match call(self.channel()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => {
                    self.refused(connection, &status);
                    // Somebody has to make room: that is said before long.
                    let bound = match status.code() {
                        Code::ResourceExhausted => bound.min(FIRST_ANSWER_MAX),
                        _ => bound,
                    };
                    if !is_transient(&status) || !backoff.wait_after(&status, bound).await {
                        return Err(status);
                    }
                }
            }
        }
    }
}

/// Does something with blobs, again and again while it may yet go well, for at most `bound` in each outage.
///
/// # Errors
///
/// What another try would not change, or the last of them.
pub(crate) async fn with_blobs<T, F>(
    bound: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, BlobsError>
where
    F: Future<Output = Result<T, BlobsError>>,
{
    let (mut backoff, mut outages) = (Backoff::default(), Outages::default());
    loop {
        let began = tokio::time::Instant::now();
        let done = attempt().await;
        let goes_on = match &done {
            _ if done.as_ref().err().is_none_or(|error| !error.is_transient()) => false,
            Err(BlobsError::Remote(status)) => {
                if outages.is_new(began, status) {
                    backoff.reset();
                }
                !is_hopeless(status) && backoff.wait_after(status, bound).await
            }
            _ => backoff.wait(bound).await,
        };
        if !goes_on {
            return done;
        }
    }
}

impl Route {
    /// A connection to the first endpoint that answers, with a certificate that is not due.
    async fn connect(&self) -> io::Result<Leaving> {
        // While nobody answers, that is the trouble, and not the certificate.
        let mut opened = self.open(self.candidates()).await?;
        if let Some(identity) = self.identity.as_ref().filter(|identity| tls::is_due(identity)) {
            drop(opened);
            self.renew(identity).await;
            opened = self.open(self.candidates()).await?;
        }
        let (endpoint, next, stream) = opened;
        Ok(self.connected(endpoint, next, stream))
    }

    /// Fails with `PermissionDenied` only where all are sockets that this user may not use.
    async fn open(
        &self,
        candidates: Vec<(Endpoint, usize)>,
    ) -> io::Result<(Endpoint, usize, Stream)> {
        let identity = match &self.guest {
            Some(guest) => Some(guest.identity().await),
            None => self.identity.clone(),
        };
        let mut failed = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let bound = (2 * self.state.lock().opened_in).clamp(ATTEMPT_MAX, SLOW_ATTEMPT_MAX);
        let (began, mut first_ended) = (tokio::time::Instant::now(), None);
        let (mut are_forbidden, mut by_cause) = (true, ByCause::new());
        let mut candidates = candidates.into_iter();
        let mut attempts = JoinSet::new();
        loop {
            match candidates.next() {
                Some((endpoint, next)) => {
                    attempts.spawn(attempt(endpoint, next, identity.clone(), bound));
                }
                None if attempts.is_empty() => return Err(failed),
                None => (),
            }
            // An attempt that is too late is dropped with the others.
            let alone = tokio::time::sleep(ALONE_MAX);
            let ended = tokio::select! {
                Some(ended) = attempts.join_next() => ended.map_err(io::Error::other)?,
                () = alone, if candidates.len() > 0 => continue,
            };
            // The first to end tells of the line: one that has refused may be back in a moment.
            self.state.lock().opened_in = *first_ended.get_or_insert_with(|| began.elapsed());
            match ended {
                (endpoint, next, Ok(stream)) => return Ok((endpoint, next, stream)),
                (endpoint, _, Err(error)) => {
                    tracing::debug!(%endpoint, %error, "cannot reach a coordinator");
                    // A packet filter says the same, and may not the next time.
                    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
                    are_forbidden &= is_denied && matches!(endpoint, Endpoint::Unix(_));
                    // It says more than that others are away.
                    if !tls::is_stranger(&failed) {
                        let kind = if is_denied && !are_forbidden {
                            io::ErrorKind::Other
                        } else {
                            error.kind()
                        };
                        by_cause
                            .entry(error.to_string())
                            .or_default()
                            .insert(format!("`{endpoint}`"));
                        failed = io::Error::new(kind, Unreached::new(&by_cause, error));
                    }
                }
            }
        }
    }

    /// Best effort: a certificate that is due is good for a while yet.
    async fn renew(&self, identity: &Arc<Identity>) {
        let endpoints = self.all().into_iter().map(|it| it.to_string());
        let endpoints: Vec<String> = endpoints.filter(|it| it.starts_with("https://")).collect();
        // Without it nothing goes on.
        let bound = if tls::is_over(identity) { FIRST_ANSWER_MAX } else { RENEWAL_MAX };
        let renewed = tokio::time::timeout(bound, tls::renew(identity, &endpoints)).await;
        match renewed {
            Ok(Ok(())) => {
                let farm = || Coordinators::new(self.all(), Some(Arc::clone(identity)));
                if let Some(path) = &self.context {
                    addresses::note(path, &addresses::members(&farm()).await);
                }
            }
            // The farm answers the call itself in the same words.
            Ok(Err(why)) if why.is_expired() => (),
            Ok(Err(why)) if tls::is_over(identity) => {
                tell_line!(
                    "your certificate has expired and cannot be renewed: {why}\n  \
                     hint: unless your access was revoked, ask an admin for a join token and run \
                     `stead login` again"
                )
            }
            Ok(Err(why)) => tracing::warn!(%why, "cannot renew the certificate"),
            Err(_) if tls::is_over(identity) => {
                tell_line!(
                    "your certificate has expired, and the request to renew it timed out\n  \
                     hint: if the farm has a leader, it no longer trusts the CA that signed your \
                     certificate; ask an admin for a join token and run `stead login` again"
                )
            }
            Err(_) => tracing::warn!(
                "certificate renewal timed out; it will be retried once the farm has a leader"
            ),
        }
    }

    fn all(&self) -> Vec<Endpoint> {
        [&self.endpoints[..], &self.state.lock().learned].concat()
    }

    /// In the order in which they are tried, each with the number of the one after it.
    fn candidates(&self) -> Vec<(Endpoint, usize)> {
        let all = self.all();
        let mut state = self.state.lock();
        let (first, count) = (state.next, all.len());
        let around = (0..count).map(|step| (first + step) % count);
        let listed = around.map(|number| (all[number].clone(), (number + 1) % count));
        state.hint.take().map(|hint| (hint, first)).into_iter().chain(listed).collect()
    }

    fn connected(&self, endpoint: Endpoint, next: usize, stream: Stream) -> Leaving {
        let mut state = self.state.lock();
        state.next = next;
        state.current = Some(endpoint);
        state.connection += 1;
        state.refusals = 0;
        // Uploads do not stay behind.
        std::mem::take(&mut state.leave).cancel();
        leaving(stream, state.leave.clone())
    }

    /// Gives the connection up, unless that was done before or there is no other place.
    fn leave(&self, connection: u64, leader: Option<&str>) {
        let mut state = self.state.lock();
        if state.connection != connection {
            return;
        }
        let hint = leader.and_then(|text| text.parse().ok());
        let hint =
            hint.filter(|hint| self.may_be_followed(hint) && Some(hint) != state.current.as_ref());
        // Once may happen to any replica whose leader has just died.
        state.refusals += 1;
        let is_lost =
            state.refusals >= REFUSALS_MAX && self.endpoints.len() + state.learned.len() > 1;
        if hint.is_some() || is_lost {
            state.hint = hint;
            state.leave.cancel();
        }
    }

    /// Whether a place that a replica named is no worse protected than those that the
    /// user did.
    fn may_be_followed(&self, hint: &Endpoint) -> bool {
        self.endpoints.iter().any(|known| known.is_like(hint))
    }
}

/// One endpoint's chance to answer.
async fn attempt(
    endpoint: Endpoint,
    next: usize,
    identity: Option<Arc<Identity>>,
    bound: Duration,
) -> (Endpoint, usize, io::Result<Stream>) {
    let opened = tokio::time::timeout(bound, endpoint.open(identity.as_deref())).await;
    let opened = opened.unwrap_or_else(|_| {
        // A server of TLS waits for the client to speak.
        let why = match endpoint {
            Endpoint::Loopback(_) => "timed out (the coordinator may require https://)",
            Endpoint::Unix(_) | Endpoint::Tls(_) => "timed out",
        };
        Err(io::Error::new(io::ErrorKind::TimedOut, why))
    });
    (endpoint, next, opened)
}

#[cfg(test)]
mod tests;
