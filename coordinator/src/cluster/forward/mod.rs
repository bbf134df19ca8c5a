//! Forwards client requests from a follower to the leader.
//!
//! A request is forwarded with its headers, body and trailers, plus two more headers:
//!
//! - `HOP` marks the request as forwarded. A follower that receives such a request answers with a
//!   leader hint instead of forwarding the request again, so two coordinators with stale views
//!   cannot forward in a loop.
//! - `ON_BEHALF_OF` names the original caller. The leader trusts this header only from
//!   coordinators, and the follower discards any value that the client sent.
//!
//! Watches and log streams use a separate connection with a small flow-control window for each
//! stream. A client that stops reading therefore stalls no other request.
//!
//! # Failures
//!
//! - If there is no leader, the request waits until a leader is elected or a timeout expires.
//! - If the leader is unreachable, the request is retried as long as none of its body has been
//!   read.
//! - If the leader is lost after that point, the response ends with `UNAVAILABLE`. This includes a
//!   leader that is still connected but is stopped or cut off from the other coordinators. As after
//!   a broken connection, the client cannot know whether the request took effect. The client
//!   retries with the same request ID, watch token or log offset.

mod body;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use steading_proto::leader_hint::not_leader;
use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use steading_proto::tls::FlowWindows;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, Version};
use tonic::transport::Channel;
use tower::Service as _;

use crate::auth::{Caller, ON_BEHALF_OF};
use crate::cluster::peers::Dialler;
use crate::util::leadership::{LEADER_WAIT, Leader, Leadership};
use crate::util::rpc::shutting_down;
pub(crate) use body::InterruptibleBody;
use body::RetryableBody;

/// Header that marks a request as forwarded.
pub(crate) const HOP: &str = "steading-hop";
/// Path prefix of Steading's own gRPC services.
const SERVICE_PREFIX: &str = "/steading.v1.";
/// Services that every replica handles itself.
const LOCAL_SERVICES: [&str; 4] = ["Agents", "Replication", "Join", "Results"];
/// Individual methods that every replica serves from its local state.
const LOCAL_METHODS: [&str; 1] = ["/steading.v1.Pipelines/WatchRun"];

/// Streaming methods that stay open for as long as the client keeps reading.
pub(crate) const STREAMING_METHODS: [&str; 2] =
    ["/steading.v1.Pipelines/WatchRun", "/steading.v1.Pipelines/ReadLog"];

/// Middleware that forwards requests to the current leader.
#[derive(Clone, Debug)]
pub(crate) struct LeaderForwarder {
    leadership: Leadership,
    dialler: Dialler,
    /// Cached channels, keyed by endpoint and by whether the channel carries long-lived streams.
    /// Streams use a separate channel, so a stalled reader cannot block other calls. Channels to
    /// former replicas are dropped when a new channel is created.
    channels: Arc<Mutex<BTreeMap<(String, bool), Channel>>>,
    /// Cancels all forwarded requests on shutdown.
    stop: CancellationToken,
}

/// Returns the caller that the authentication middleware identified, as a header value.
fn caller_header(request: &Request<Body>) -> Option<HeaderValue> {
    request.extensions().get::<Caller>()?.to_string().parse().ok()
}

/// The replica that must handle a request.
enum Destination {
    Local,
    Remote(Leader),
}

impl LeaderForwarder {
    pub(crate) fn new(leadership: Leadership, dialler: Dialler, stop: CancellationToken) -> Self {
        Self { leadership, dialler, channels: Arc::default(), stop }
    }

    /// Forwards the request to the leader. If this replica turns out to be the leader, returns the
    /// request in `Err` for local handling.
    async fn forward_request(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Body>, Request<Body>> {
        let hopped = request.headers().contains_key(HOP);
        let Some(asked) = caller_header(&request) else {
            return Ok(Status::unauthenticated("the request is not authenticated").into_http());
        };
        let (mut parts, mut body) = request.into_parts();
        let deadline = tokio::time::Instant::now() + LEADER_WAIT;
        let status = loop {
            let leader = match self.destination(hopped, deadline).await {
                Ok(Destination::Local) => return Err(Request::from_parts(parts, body)),
                Ok(Destination::Remote(leader)) => leader,
                Err(status) => break status,
            };
            parts.headers.insert(ON_BEHALF_OF, asked.clone());
            let lent = RetryableBody::new(body);
            match self.send(&leader, &parts, lent.borrow()).await {
                Ok(response) => return Ok(response),
                Err(status) => match lent.take_back() {
                    // The body was never read, so the request can safely go to the next leader.
                    Some(untouched) => body = untouched,
                    None => break status,
                },
            }
            if !self.wait_for_leader_change(&leader, deadline).await {
                break self.leadership.not_leader_error();
            }
        };
        Ok(status.into_http())
    }

    async fn destination(
        &self,
        hopped: bool,
        deadline: tokio::time::Instant,
    ) -> Result<Destination, Status> {
        let settled = self.leadership.clone().wait_for_leader();
        match tokio::time::timeout_at(deadline, settled).await {
            Ok(None) => Ok(Destination::Local),
            Ok(Some(leader)) if hopped => Err(not_leader(Some(&leader.endpoint))),
            Ok(Some(leader)) => Ok(Destination::Remote(leader)),
            Err(_) => Err(self.leadership.not_leader_error()),
        }
    }

    /// Waits until `leader` is no longer the leader. Returns false if the deadline passes first.
    async fn wait_for_leader_change(
        &self,
        leader: &Leader,
        deadline: tokio::time::Instant,
    ) -> bool {
        tokio::time::timeout_at(deadline, self.leadership.clone().wait_until_deposed(leader.id))
            .await
            .is_ok()
    }

    async fn send(
        &self,
        leader: &Leader,
        parts: &tonic::codegen::http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, Status> {
        let reads = STREAMING_METHODS.contains(&parts.uri.path());
        let mut channel = self.channel(&leader.endpoint, reads)?;
        let mut request = Request::new(body);
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = parts.uri.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = parts.headers.clone();
        request.headers_mut().insert(HOP, HeaderValue::from_static("1"));
        let ended = self.ended(leader.id);
        let answered = async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        tokio::pin!(ended);
        let response = tokio::select! {
            answered = answered => answered.map_err(|error| {
                let message = format!("the leader is not responding: {error}; try again");
                Status::unavailable(message)
            })?,
            status = &mut ended => return Err(status),
        };
        let until = self.ended(leader.id);
        Ok(response.map(|body| Body::new(InterruptibleBody::new(body, Box::pin(until)))))
    }

    /// Resolves when `leader` stops being the leader or this replica shuts down. The output is the
    /// status with which to end forwarded requests.
    fn ended(&self, leader: u64) -> impl Future<Output = Status> + Send + use<> {
        let (leadership, stop) = (self.leadership.clone(), self.stop.clone());
        async move {
            tokio::select! {
                () = leadership.clone().wait_until_deposed(leader) => leadership.not_leader_error(),
                () = stop.cancelled() => shutting_down(),
            }
        }
    }

    /// Returns the shared channel to `endpoint`. `reads` selects the channel for long-lived
    /// streams.
    pub(crate) fn channel(&self, endpoint: &str, reads: bool) -> Result<Channel, Status> {
        let key = (endpoint.to_owned(), reads);
        let windows = if reads { FlowWindows::MANY_STREAMS } else { FlowWindows::FAST };
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.dialler.channel_with(endpoint, windows).map_err(|error| {
            let error = anyhow::Error::from(error);
            tracing::error!(endpoint, error = format!("{error:#}"), "cannot connect to the leader");
            not_leader(Some(endpoint))
        })?;
        let known = self.leadership.endpoints();
        channels.retain(|(endpoint, _), _| known.contains(endpoint));
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}

/// Whether only the leader can handle this method.
fn requires_leader(path: &str) -> bool {
    let Some(rest) = path.strip_prefix(SERVICE_PREFIX) else {
        return false;
    };
    let service = rest.split('/').next().unwrap_or_default();
    !LOCAL_SERVICES.contains(&service) && !LOCAL_METHODS.contains(&path)
}

impl Middleware for LeaderForwarder {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        if !requires_leader(request.uri().path()) || self.leadership.term().is_ok() {
            return Box::pin(next.call(request));
        }
        // Keep the service instance that was polled as ready, and leave a clone in its place.
        let mut ready = std::mem::replace(next, next.clone());
        let forward = self.clone();
        Box::pin(async move {
            match forward.forward_request(request).await {
                Ok(response) => Ok(response),
                Err(request) => ready.call(request).await,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_methods_require_the_leader_except_watches() {
        for theirs in ["Pipelines/Submit", "Pipelines/ReadLog", "Cluster/RemoveReplica"] {
            assert!(requires_leader(&format!("/steading.v1.{theirs}")), "{theirs}");
        }
        for here in [
            "/steading.v1.Agents/Session",
            "/steading.v1.Replication/Send",
            "/steading.v1.Results/FindResults",
            "/steading.v1.Pipelines/WatchRun",
            "/grpc.health.v1.Health/Check",
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs",
            "/",
        ] {
            assert!(!requires_leader(here), "{here}");
        }
    }
}
