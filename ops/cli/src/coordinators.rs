//! A connection to a farm that fails over between the farm's coordinators.
//!
//! Any replica can serve any request, so the client keeps a single connection. Only [`transfers`]
//! opens a second one.
//!
//! When the connection breaks, the client tries the next endpoint. If that endpoint is slow to
//! respond, the client tries the following endpoints in parallel.
//!
//! The client also closes the connection if the replica is running but cannot serve requests, for
//! example because it is partitioned or has no leader. Closing interrupts the other requests on the
//! connection, and those requests are retried.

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

/// Timeout for connecting to one endpoint. A suspended coordinator process accepts connections but
/// never responds.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// On a slow network, the connect timeout grows to twice the duration of the previous attempt, up
/// to this limit. A handshake passes through a congested link's queue three times.
const SLOW_ATTEMPT_MAX: Duration = Duration::from_secs(8);

/// How long the client waits for one endpoint before it also tries the next endpoint.
const ALONE_MAX: Duration = Duration::from_millis(300);

/// How long a new connection waits for the client certificate to be renewed.
const RENEWAL_MAX: Duration = Duration::from_secs(5);

/// Interval between HTTP/2 keepalive pings while a request is pending. Also the timeout for the
/// reply to a ping.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The client switches to another replica after this many "no leader" responses on one connection.
const REFUSALS_MAX: u32 = 2;

/// A client for the coordinators of one farm. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Coordinators {
    channel: Channel,
    route: Arc<Route>,
}

/// The known endpoints, the credentials and the failover state.
#[derive(Debug, Default)]
struct Route {
    /// The configured endpoints. Empty if the coordinator runs in this process.
    endpoints: Vec<Endpoint>,
    /// The client certificate for TLS endpoints.
    identity: Option<Arc<Identity>>,
    /// Provides short-lived certificates in place of `identity` when the client authenticates with
    /// OIDC.
    guest: Option<Guest>,
    /// The context file, whose endpoint list is updated each time the certificate is renewed.
    context: Option<PathBuf>,
    /// True if the coordinator belongs to a `stead run` process instead of a farm.
    is_local: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Index of the endpoint to try first.
    next: usize,
    /// The leader's endpoint as reported by a replica. The next connection attempt tries this
    /// endpoint first.
    hint: Option<Endpoint>,
    /// Endpoints discovered from the farm, which are listed after the configured endpoints.
    learned: Vec<Endpoint>,
    /// The endpoint of the current connection.
    current: Option<Endpoint>,
    /// How long the previous connection attempt took to succeed or fail.
    opened_in: Duration,
    /// Sequence number of the current connection.
    connection: u64,
    /// Number of requests on the current connection that failed because there was no leader.
    refusals: u32,
    /// Cancelling this token closes the current connection.
    leave: CancellationToken,
}

impl Coordinators {
    /// Creates a client for `endpoints`. The client connects on the first request.
    pub fn new(endpoints: Vec<Endpoint>, identity: Option<Arc<Identity>>) -> Self {
        Self::along(Route { endpoints, identity, ..Route::default() })
    }

    /// Like [`Self::new`], but keeps the endpoints in the context file up to date.
    pub fn of_context(
        endpoints: Vec<Endpoint>,
        identity: Option<Arc<Identity>>,
        context: Option<PathBuf>,
    ) -> Self {
        Self::along(Route { endpoints, identity, context, ..Route::default() })
    }

    /// Like [`Self::new`], for a client that authenticates with OIDC instead of a stored
    /// certificate.
    pub fn of_guest(endpoints: Vec<Endpoint>, guest: Guest) -> Self {
        Self::along(Route { endpoints, guest: Some(guest), ..Route::default() })
    }

    /// Creates a client for the coordinator of a `stead run` in another process.
    pub fn of_local_run(socket: PathBuf) -> Self {
        Self::along(Route {
            endpoints: vec![Endpoint::Unix(socket)],
            is_local: true,
            ..Route::default()
        })
    }

    /// Updates the endpoints in the context file from `members`. Does nothing unless the client
    /// uses that file's certificate and only TLS endpoints.
    pub fn note_members(&self, members: &[v1::ClusterMember]) {
        let Route { context, identity, endpoints, .. } = &*self.route;
        let is_its_farm =
            identity.is_some() && endpoints.iter().all(|it| matches!(it, Endpoint::Tls(_)));
        context.iter().filter(|_| is_its_farm).for_each(|path| addresses::note(path, members));
    }

    /// Whether the coordinator belongs to a `stead run` in another process.
    pub fn is_of_local_run(&self) -> bool {
        self.route.is_local
    }

    /// How long to wait for unreachable coordinators while following a run.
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

    /// Creates a client for a coordinator in this process.
    pub fn here(channel: Channel) -> Self {
        Self { channel, route: Arc::default() }
    }

    /// Records the farm's current endpoints as additional failover targets.
    pub fn learn(&self, endpoints: &[String]) {
        let all = endpoints.iter().filter_map(|it| it.parse().ok());
        let is_new =
            |it: &Endpoint| self.route.may_be_followed(it) && !self.route.endpoints.contains(it);
        if !endpoints.is_empty() {
            self.route.state.lock().learned = all.filter(is_new).collect();
        }
    }

    /// The gRPC channel, which connects to any responsive coordinator.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// A client for the `Pipelines` service.
    pub fn pipelines(&self) -> Pipelines {
        Pipelines::over(self.channel())
    }

    /// A client for the farm's blob store.
    pub fn blobs(&self) -> Blobs {
        Blobs::Remote(RemoteBlobs::new(self.channel(), String::new()))
    }

    /// The sequence number of the current connection. Pass it to [`Coordinators::report_error`] if
    /// a request fails.
    pub fn connection(&self) -> u64 {
        self.route.state.lock().connection
    }

    /// Reports that a request on `connection` failed, which may trigger a failover. Has no effect
    /// if that connection has already been replaced.
    pub fn refused(&self, connection: u64, status: &Status) {
        if status.code() == Code::Unavailable && !steading_cas::budget::is_busy(status) {
            self.route.leave(connection, leader::leader_of(status));
        }
    }

    /// Calls `method` with the default retry timeout, and converts an error into a message for the
    /// user. `what` describes the operation in that message. The request must be safe to repeat.
    ///
    /// # Errors
    ///
    /// [`Failure`] if the farm is unreachable or rejects the request.
    pub async fn ask<S: Service, R: Clone, T>(
        &self,
        what: &str,
        request: &R,
        method: impl AsyncFn(&mut S, R) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(FIRST_ANSWER_MAX, request, method).await.map_err(|it| S::failure(what, it))
    }

    /// Calls `method`, and retries transient errors for up to `timeout`.
    ///
    /// # Errors
    ///
    /// The first permanent error, or the last transient error.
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

    /// Like [`Self::call`], for a closure that makes any number of requests on the channel.
    ///
    /// # Errors
    ///
    /// The first permanent error, or the last transient error.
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
                    // Report exhausted resources early, because an operator may have to free up
                    // space.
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

/// Runs a blob operation and retries transient errors. `timeout` applies to each outage separately.
///
/// # Errors
///
/// The first permanent error, or the last transient error.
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
    /// Connects to the first endpoint that responds, and renews the client certificate if renewal
    /// is due.
    async fn connect(&self) -> io::Result<Leaving> {
        // Connect before renewing, so that an unreachable farm is not reported as a certificate
        // problem.
        let mut opened = self.open(self.candidates()).await?;
        if let Some(identity) = self.identity.as_ref().filter(|identity| tls::is_due(identity)) {
            drop(opened);
            self.renew(identity).await;
            opened = self.open(self.candidates()).await?;
        }
        let (endpoint, next, stream) = opened;
        Ok(self.connected(endpoint, next, stream))
    }

    /// Tries the candidates with staggered starts and returns the first connection that opens.
    ///
    /// The error kind is `PermissionDenied` only if every candidate is a Unix socket that the user
    /// may not access.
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
            // Pending attempts are aborted when this function returns.
            let alone = tokio::time::sleep(ALONE_MAX);
            let ended = tokio::select! {
                Some(ended) = attempts.join_next() => ended.map_err(io::Error::other)?,
                () = alone, if candidates.len() > 0 => continue,
            };
            // Estimate the network latency from the first attempt that finishes. An endpoint that
            // refused the connection may be back shortly, so the next timeout should stay short.
            self.state.lock().opened_in = *first_ended.get_or_insert_with(|| began.elapsed());
            match ended {
                (endpoint, next, Ok(stream)) => return Ok((endpoint, next, stream)),
                (endpoint, _, Err(error)) => {
                    tracing::debug!(%endpoint, %error, "cannot reach a coordinator");
                    // A firewall also causes `PermissionDenied` on TCP, and that error may be
                    // temporary.
                    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
                    are_forbidden &= is_denied && matches!(endpoint, Endpoint::Unix(_));
                    // Keep an error about another farm's certificate, because it is more
                    // informative than an unreachable endpoint.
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

    /// Renews the client certificate. A failure is only reported, because a certificate that is due
    /// for renewal is usually still valid.
    async fn renew(&self, identity: &Arc<Identity>) {
        let endpoints = self.all().into_iter().map(|it| it.to_string());
        let endpoints: Vec<String> = endpoints.filter(|it| it.starts_with("https://")).collect();
        // Wait longer if the certificate has expired, because no request can succeed without the
        // renewal.
        let bound = if tls::is_over(identity) { FIRST_ANSWER_MAX } else { RENEWAL_MAX };
        let renewed = tokio::time::timeout(bound, tls::renew(identity, &endpoints)).await;
        match renewed {
            Ok(Ok(())) => {
                let farm = || Coordinators::new(self.all(), Some(Arc::clone(identity)));
                if let Some(path) = &self.context {
                    addresses::note(path, &addresses::members(&farm()).await);
                }
            }
            // Print nothing, because the farm returns the same error for the actual request.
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

    /// The endpoints in the order in which to try them, each paired with the index of the following
    /// endpoint.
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
        // Close the upload connection too, so that uploads move to the new coordinator.
        std::mem::take(&mut state.leave).cancel();
        leaving(stream, state.leave.clone())
    }

    /// Records that `connection` could not serve a request. Closes the connection if the replica
    /// named another leader, or if the replica has failed repeatedly and another endpoint exists.
    fn leave(&self, connection: u64, leader: Option<&str>) {
        let mut state = self.state.lock();
        if state.connection != connection {
            return;
        }
        let hint = leader.and_then(|text| text.parse().ok());
        let hint =
            hint.filter(|hint| self.may_be_followed(hint) && Some(hint) != state.current.as_ref());
        // Tolerate one failure, which any replica can return just after its leader has died.
        state.refusals += 1;
        let is_lost =
            state.refusals >= REFUSALS_MAX && self.endpoints.len() + state.learned.len() > 1;
        if hint.is_some() || is_lost {
            state.hint = hint;
            state.leave.cancel();
        }
    }

    /// Whether an endpoint reported by a replica is at least as secure as the configured endpoints.
    fn may_be_followed(&self, hint: &Endpoint) -> bool {
        self.endpoints.iter().any(|known| known.is_like(hint))
    }
}

/// Connects to one endpoint with a timeout.
async fn attempt(
    endpoint: Endpoint,
    next: usize,
    identity: Option<Arc<Identity>>,
    bound: Duration,
) -> (Endpoint, usize, io::Result<Stream>) {
    let opened = tokio::time::timeout(bound, endpoint.open(identity.as_deref())).await;
    let opened = opened.unwrap_or_else(|_| {
        // A plaintext connection to a TLS server times out, because the server waits for the TLS
        // handshake.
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
