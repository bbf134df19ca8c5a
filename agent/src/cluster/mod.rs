//! The agent's connections to the coordinators, presented as one service that sends each call to
//! the leader.
//!
//! The agent keeps a connection to every coordinator, on which that coordinator announces the
//! current leader. When the leader fails, the first announcement of its successor moves the agent's
//! session and all calls to the new leader, without waiting for a new connection. If no
//! announcement arrives, the agent tries the coordinators in turn and follows their leader hints.
//!
//! # Bulk connections
//!
//! Blobs and results use a second connection to a coordinator, and logs use a third. On a slow
//! link, heartbeats would otherwise wait behind that data and jobs would lose their leases. Over a
//! Unix socket, logs share the session's connection.
//!
//! Keepalive pings on a bulk connection also wait behind the data, so their timeout is long: 30
//! seconds for the agent's pings and 20 seconds for the coordinator's. To fail over sooner, the
//! agent closes its bulk connections to a coordinator in two cases:
//!
//! - The session's connection to that coordinator breaks while another coordinator is still
//!   connected.
//! - The session's connection breaks and cannot be reestablished.
//!
//! If only a bulk connection is lost, for example at a firewall, the agent notices after the long
//! timeout.

pub(crate) mod client;
pub(crate) mod connect;
pub(crate) mod identity;
mod leader_tracker;
mod leader_watch;
pub(crate) mod peers;
mod saved_endpoints;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use steading_cas::transport::{compression, memory_budget};
use steading_proto::endpoint::EndpointError;
use steading_proto::leader_hint::{is_not_leader, leader_of};
use steading_proto::{tls, v1};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::{Channel, Error};
use tonic::{Code, Status};
use tower::Service;

use connect::{Dial, is_transient};
use leader_tracker::LeaderTracker;

/// Placeholder endpoint name for a cluster that was created from a single channel.
const SINGLE_ENDPOINT: &str = "the coordinator";

/// Maximum number of endpoints that are logged as belonging to another farm.
const OTHER_FARM_ENDPOINTS_MAX: usize = 64;

/// The farm's coordinators, as a gRPC service that sends each call to the leader. Clones share
/// their state.
#[derive(Clone)]
pub struct Cluster {
    shared: Arc<Shared>,
}

struct Shared {
    /// Opens new channels. `None` if the cluster consists of one fixed channel.
    dial: Option<Dial>,
    inner: Mutex<Inner>,
    /// Publishes the coordinator that calls currently go to.
    target: watch::Sender<Target>,
    /// Incremented whenever the set of known endpoints changes.
    endpoints: watch::Sender<u64>,
    /// Endpoints that have already been logged as belonging to another farm.
    other_farm_endpoints: Mutex<BTreeSet<String>>,
    /// Cancelled when a coordinator first accepts a session from this agent.
    welcome: CancellationToken,
    /// Compresses log uploads.
    compression: compression::Client,
}

struct Inner {
    tracker: LeaderTracker,
    channels: BTreeMap<(Lane, String), Channel>,
    /// For each endpoint, a token that closes its log and blob connections.
    bulk: BTreeMap<String, CancellationToken>,
}

/// A class of traffic with its own connection. On a slow link, heartbeats that queue behind bulk
/// data would make the agent lose all its leases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Session,
    Logs,
    /// Blobs and results.
    Blobs,
}

/// A class of traffic with its own connection. With a shared connection on a slow link, heartbeats
/// would queue behind bulk data and the agent would lose all its leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) endpoint: String,
    /// Incremented whenever new information makes an immediate retry worthwhile.
    pub(crate) retry_signals: u64,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("book", &self.lock().tracker).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Creates a cluster from seed endpoints. Further coordinators are discovered through the
    /// seeds.
    ///
    /// # Errors
    ///
    /// [`EndpointError`] if the list is empty, or an endpoint is invalid or not allowed.
    pub fn new(endpoints: Vec<String>, dial: Dial) -> Result<Self, EndpointError> {
        let book = LeaderTracker::new(endpoints);
        let mut channels = BTreeMap::new();
        for endpoint in book.endpoints() {
            channels.insert((Lane::Session, endpoint.clone()), dial(endpoint, None)?);
        }
        if channels.is_empty() {
            return Err(EndpointError::Form(String::new()));
        }
        Ok(Self::from_parts(book, channels, Some(dial)))
    }

    /// Creates a cluster with a single coordinator, which is the leader and is reachable only
    /// through `channel`.
    pub fn single(channel: Channel) -> Self {
        let book = LeaderTracker::new(vec![SINGLE_ENDPOINT.to_owned()]);
        Self::from_parts(
            book,
            BTreeMap::from([((Lane::Session, SINGLE_ENDPOINT.to_owned()), channel)]),
            None,
        )
    }

    fn from_parts(
        book: LeaderTracker,
        channels: BTreeMap<(Lane, String), Channel>,
        dial: Option<Dial>,
    ) -> Self {
        let place = Target { endpoint: book.current().to_owned(), retry_signals: 0 };
        let shared = Shared {
            dial,
            inner: Mutex::new(Inner { tracker: book, channels, bulk: BTreeMap::new() }),
            target: watch::Sender::new(place),
            endpoints: watch::Sender::new(0),
            other_farm_endpoints: Mutex::default(),
            welcome: CancellationToken::new(),
            compression: compression::Client::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the configured and the discovered endpoints.
    pub(crate) fn known_endpoints(&self) -> Vec<String> {
        self.lock().tracker.endpoints().cloned().collect()
    }

    /// Returns the coordinator that calls currently go to.
    pub(crate) fn target(&self) -> Target {
        self.shared.target.borrow().clone()
    }

    /// Waits until calls go to a coordinator other than `endpoint`.
    pub(crate) async fn wait_for_switch_from(&self, endpoint: &str) {
        let mut place = self.shared.target.subscribe();
        // The sender is in `self`, so waiting cannot fail.
        let _ = place.wait_for(|place| place.endpoint != endpoint).await;
    }

    /// Waits until `Target::retry_signals` exceeds `seen`, which means that an immediate retry is
    /// worthwhile.
    pub(crate) async fn wait_for_retry_signal(&self, seen: u64) {
        let mut place = self.shared.target.subscribe();
        let _ = place.wait_for(|place| place.retry_signals > seen).await;
    }

    /// Records that the session with `endpoint` ended with `status`, and chooses the next
    /// coordinator to try.
    pub(crate) fn session_ended(&self, endpoint: &str, status: &Status) {
        // Switching would not help after a permanent error, because every coordinator returns the
        // same error.
        if is_transient(status) {
            self.update(|book| book.redirected(endpoint, leader_of(status)));
        }
    }

    /// Records that `endpoint` accepted a session and listed `endpoints` as the farm's
    /// coordinators.
    pub(crate) fn welcomed(&self, endpoint: &str, endpoints: &[String]) {
        self.shared.welcome.cancel();
        self.update(|book| {
            book.answered(endpoint);
            false
        });
        self.learn(endpoints);
    }

    /// Waits until a coordinator has accepted this agent's first session.
    pub async fn welcome(&self) {
        self.shared.welcome.cancelled().await;
    }

    /// Returns a service for blob requests, which every coordinator can serve. `number` selects
    /// among the connected coordinators, so that agents do not all use the leader.
    pub fn any(&self, number: u64) -> AnyCoordinator {
        AnyCoordinator { cluster: self.clone(), number }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.shared.inner.lock()
    }

    /// Applies `change` to the leader tracker and notifies waiting calls. `change` returns true if
    /// they should retry immediately.
    fn update(&self, change: impl FnOnce(&mut LeaderTracker) -> bool) {
        let mut inner = self.lock();
        let at_once = change(&mut inner.tracker);
        let current = inner.tracker.current().to_owned();
        // Publish while holding the lock, so that updates are seen in order.
        self.shared.target.send_if_modified(|place| {
            let moved = place.endpoint != current;
            if moved {
                tracing::info!(endpoint = current, "switching to another coordinator");
                place.endpoint = current;
            }
            place.retry_signals += u64::from(at_once);
            moved || at_once
        });
    }

    fn learn(&self, endpoints: &[String]) {
        if self.shared.dial.is_none() || endpoints.is_empty() {
            return;
        }
        let mut changed = false;
        self.update(|book| {
            let before: Vec<String> = book.endpoints().cloned().collect();
            book.learn(endpoints);
            changed = !book.endpoints().eq(&before);
            false
        });
        if changed {
            let mut inner = self.lock();
            let Inner { tracker: book, channels, bulk } = &mut *inner;
            bulk.retain(|endpoint, _| book.knows(endpoint));
            channels.retain(|(_, endpoint), _| book.knows(endpoint));
            drop(inner);
            self.shared.endpoints.send_modify(|count| *count += 1);
        }
    }

    /// Returns the channel to `endpoint` for `lane`, creating it if necessary.
    fn channel(&self, endpoint: &str, lane: Lane) -> Result<Channel, EndpointError> {
        let mut inner = self.lock();
        // Over a Unix socket, logs share the session's connection. The socket is fast, and it
        // accepts only a limited number of connections.
        let is_near = lane == Lane::Logs && endpoint.starts_with("unix:");
        let is_apart = self.shared.dial.is_some() && !is_near;
        let key = (if is_apart { lane } else { Lane::Session }, endpoint.to_owned());
        if let Some(channel) = inner.channels.get(&key) {
            return Ok(channel.clone());
        }
        let Some(dial) = &self.shared.dial else {
            return Err(EndpointError::Form(endpoint.to_owned()));
        };
        let is_bulk = key.0 != Lane::Session;
        let cut = is_bulk.then(|| inner.bulk.entry(endpoint.to_owned()).or_default().clone());
        let channel = dial(endpoint, cut)?;
        inner.channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// Closes the log and blob connections to `endpoint` after its session connection broke, in
    /// either of two cases:
    ///
    /// - Another coordinator is still connected, so `endpoint` has probably failed. A wrong guess
    ///   only costs a reconnect.
    /// - `is_gone` is set, which means that reconnecting failed too. TCP could then take a long
    ///   time to retransmit on the old connections.
    fn close_bulk_connections(&self, endpoint: &str, is_gone: bool) {
        let mut inner = self.lock();
        if (is_gone || inner.tracker.any_connected())
            && let Some(cut) = inner.bulk.remove(endpoint)
        {
            inner.channels.retain(|(lane, to), _| *lane == Lane::Session || to != endpoint);
            cut.cancel();
        }
    }

    /// Handles a leadership announcement received from `endpoint`.
    fn on_leadership(&self, endpoint: &str, said: &v1::Leadership) {
        self.learn(&said.endpoints);
        self.update(|book| {
            book.connected(endpoint, true);
            // If the sender is the leader, keep the address that reached it. Its advertised address
            // may be unreachable from this agent.
            match said.here {
                _ if self.shared.dial.is_none() => false,
                true => book.leads(said.term, endpoint),
                false => book.led_by(said.term, &said.leader),
            }
        });
    }

    /// Logs an error, once per endpoint, if `error` shows that the server belongs to another farm.
    fn log_other_farm(&self, endpoint: &str, error: &Error) {
        if !tls::is_unknown_issuer(error) {
            return;
        }
        let mut strangers = self.shared.other_farm_endpoints.lock();
        if strangers.len() < OTHER_FARM_ENDPOINTS_MAX && strangers.insert(endpoint.to_owned()) {
            tracing::error!(
                endpoint,
                "the server at this endpoint is not a coordinator of this agent's farm; if the \
                 farm was re-created, restart the agent with `--join TOKEN`"
            );
        }
    }

    /// Sends `request` to `endpoint`. Except for blob requests, the call fails as soon as the
    /// leader changes, because a former leader may never respond.
    async fn call_at(
        self,
        endpoint: String,
        lane: Lane,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Error> {
        let mut channel = match self.channel(&endpoint, lane) {
            Ok(channel) => channel,
            Err(error) => {
                tracing::warn!(%error, "cannot connect to the coordinator");
                self.update(|book| book.failed(&endpoint));
                return Ok(unavailable(error.to_string()));
            }
        };
        let call = async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let answer = tokio::select! {
            answer = call => answer,
            () = self.wait_for_switch_from(&endpoint), if lane != Lane::Blobs => {
                return Ok(unavailable("the leader changed"));
            }
        };
        match &answer {
            Ok(response) => match Status::from_header_map(response.headers()) {
                Some(status) if is_not_leader(&status) => {
                    self.update(|book| book.redirected(&endpoint, leader_of(&status)));
                }
                // Do not avoid a coordinator that is merely busy. Otherwise all agents would end up
                // sending their blob requests to the leader.
                Some(status) if memory_budget::is_busy(&status) => (),
                // Send blob requests elsewhere for a while. A coordinator that was removed or is
                // partitioned from its peers returns `Unavailable` indefinitely.
                Some(status) if lane == Lane::Blobs && status.code() == Code::Unavailable => {
                    self.lock().tracker.avoid_for_blobs(&endpoint, Instant::now());
                }
                Some(status) if status.code() != Code::Ok => (),
                _ => self.update(|book| {
                    book.answered(&endpoint);
                    false
                }),
            },
            Err(_) if lane == Lane::Blobs => {
                self.lock().tracker.avoid_for_blobs(&endpoint, Instant::now())
            }
            // Do not fail over because of a log upload error. If the coordinator has failed, the
            // session's connection detects that.
            Err(_) if lane == Lane::Logs => (),
            Err(error) => {
                self.log_other_farm(&endpoint, error);
                self.update(|book| book.failed(&endpoint));
            }
        }
        answer
    }
}

fn unavailable(message: impl Into<String>) -> http::Response<Body> {
    Status::unavailable(message).into_http()
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Error>> + Send>>;

impl Service<http::Request<Body>> for Cluster {
    type Response = http::Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> ResponseFuture {
        let endpoint = self.target().endpoint;
        let is_log = request.uri().path().ends_with("/AppendLog");
        let lane = if is_log { Lane::Logs } else { Lane::Session };
        self.shared.compression.call(request, |it| self.clone().call_at(endpoint, lane, it))
    }
}

/// A gRPC service that sends each call to one of the connected coordinators, which need not be the
/// leader.
#[derive(Clone, Debug)]
pub struct AnyCoordinator {
    cluster: Cluster,
    number: u64,
}

impl Service<http::Request<Body>> for AnyCoordinator {
    type Response = http::Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> ResponseFuture {
        let endpoint = self.cluster.lock().tracker.any(self.number, Instant::now()).to_owned();
        Box::pin(self.cluster.clone().call_at(endpoint, Lane::Blobs, request))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::UnixListener;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn blob_and_log_connections_are_independent_of_the_session() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = [format!("http://{}", listener.local_addr().unwrap()), "unix:/b".into()];
        let cluster = Cluster::new(endpoints.to_vec(), connect::dial(None, true)).unwrap();
        cluster.channel("unix:/b", Lane::Logs).unwrap();
        assert_eq!(cluster.lock().channels.len(), 2, "over a socket logs go with the session");
        let next = || tokio::time::timeout(Duration::from_secs(60), listener.accept());
        let mut calls = tokio::task::JoinSet::new();
        calls.spawn(cluster.clone().oneshot(http::Request::default()));
        let _of_session = next().await.unwrap().unwrap();
        calls.spawn(cluster.any(0).oneshot(http::Request::default()));
        drop(next().await.expect("blobs have a connection of their own"));
        assert!(calls.join_next().await.unwrap().unwrap().is_err());
        let mut client = v1::agents_client::AgentsClient::new(cluster.clone());
        let breaks = async { drop(next().await.expect("so have logs")) };
        assert!(tokio::join!(client.append_log(tokio_stream::empty()), breaks).0.is_err());
        assert_eq!(cluster.target().endpoint, endpoints[0]);
    }

    #[tokio::test]
    async fn blobs_do_not_wait_for_a_coordinator_that_is_gone() {
        let endpoints = vec!["unix:/none/a".to_owned(), "unix:/none/b".to_owned()];
        let cluster = Cluster::new(endpoints.clone(), connect::dial(None, false)).unwrap();
        let cut = || {
            cluster.channel(&endpoints[0], Lane::Blobs).unwrap();
            cluster.lock().bulk[&endpoints[0]].clone()
        };
        let first = cut();
        cluster.close_bulk_connections(&endpoints[0], false);
        assert!(!first.is_cancelled(), "it may be the agent's own line");
        let listens = first.run_until_cancelled(cluster.clone().listen(endpoints[0].clone()));
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), listens).await, Ok(None));
        let second = cut();
        assert!(!second.is_cancelled(), "it may come back");
        cluster.lock().tracker.connected(&endpoints[1], true);
        cluster.close_bulk_connections(&endpoints[0], false);
        assert!(second.is_cancelled());
    }

    #[tokio::test]
    async fn blob_requests_avoid_an_unavailable_coordinator() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("a")).unwrap();
        let refuses = tower::service_fn(async |request: http::Request<Body>| {
            Ok::<_, std::convert::Infallible>(match request.uri().path() {
                "/much" => memory_budget::busy("no room").into_http(),
                _ => unavailable("no leader"),
            })
        });
        let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener);
        let mut server = tokio::task::JoinSet::new();
        server.spawn(tonic::transport::Server::builder().serve_with_incoming(refuses, incoming));
        let endpoints = ["a", "b"].map(|it| format!("unix:{}", dir.path().join(it).display()));
        let cluster = Cluster::new(endpoints.to_vec(), connect::dial(None, false)).unwrap();
        endpoints.iter().for_each(|it| cluster.lock().tracker.connected(it, true));
        for (path, then) in [("/much", 0), ("/", 1)] {
            let request = http::Request::post(path).body(Body::empty()).unwrap();
            cluster.any(0).oneshot(request).await.expect("`a` answers");
            assert_eq!(cluster.lock().tracker.any(0, Instant::now()), endpoints[then]);
        }
    }
}
