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
mod layer;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use steading_proto::leader::not_leader;
use steading_proto::tls::Windows;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, Version};
use tonic::transport::Channel;
use tower::Service as _;

use crate::answer::stops;
use crate::auth::{Caller, ON_BEHALF_OF};
use crate::leadership::{LEADER_WAIT, Leader, Leadership};
use crate::peers::Dialler;
use body::Lent;
pub(crate) use body::Until;

/// Header of a request that was passed on.
pub(crate) const HOP: &str = "steading-hop";
/// Our own services.
const OURS: &str = "/steading.v1.";
/// Of them, those in which every replica speaks for itself.
const ANSWERED_HERE: [&str; 4] = ["Agents", "Replication", "Join", "Results"];
/// And methods that are served from what every replica has.
const SERVED_HERE: [&str; 1] = ["/steading.v1.Pipelines/WatchRun"];

/// The calls that last as long as their caller reads.
pub(crate) const READING: [&str; 2] =
    ["/steading.v1.Pipelines/WatchRun", "/steading.v1.Pipelines/ReadLog"];

/// The way to the leader, whoever it is.
#[derive(Clone, Debug)]
pub(crate) struct Forward {
    leadership: Leadership,
    dialler: Dialler,
    /// By endpoint, and whether for readers: who does not read must not stall the calls of
    /// others. Those of replicas that no longer are go when the next is made.
    channels: Arc<Mutex<BTreeMap<(String, bool), Channel>>>,
    /// Ends what is being passed on.
    stop: CancellationToken,
}

/// As the gate in front of this found out.
fn who_asked(request: &Request<Body>) -> Option<HeaderValue> {
    request.extensions().get::<Caller>()?.to_string().parse().ok()
}

/// Where a request is answered.
enum Place {
    Here,
    There(Leader),
}

impl Forward {
    pub(crate) fn new(leadership: Leadership, dialler: Dialler, stop: CancellationToken) -> Self {
        Self { leadership, dialler, channels: Arc::default(), stop }
    }

    /// Answers the request at the leader; `Err` gives it back, for this replica leads.
    async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, Request<Body>> {
        let hopped = request.headers().contains_key(HOP);
        let Some(asked) = who_asked(&request) else {
            return Ok(Status::unauthenticated("the request is not authenticated").into_http());
        };
        let (mut parts, mut body) = request.into_parts();
        let patience = tokio::time::Instant::now() + LEADER_WAIT;
        let status = loop {
            let leader = match self.place(hopped, patience).await {
                Ok(Place::Here) => return Err(Request::from_parts(parts, body)),
                Ok(Place::There(leader)) => leader,
                Err(status) => break status,
            };
            parts.headers.insert(ON_BEHALF_OF, asked.clone());
            let lent = Lent::new(body);
            match self.send(&leader, &parts, lent.borrow()).await {
                Ok(response) => return Ok(response),
                Err(status) => match lent.take_back() {
                    // Nobody heard of it: the next leader may.
                    Some(untouched) => body = untouched,
                    None => break status,
                },
            }
            if !self.left(&leader, patience).await {
                break self.leadership.refusal();
            }
        };
        Ok(status.into_http())
    }

    async fn place(&self, hopped: bool, patience: tokio::time::Instant) -> Result<Place, Status> {
        let settled = self.leadership.clone().settled();
        match tokio::time::timeout_at(patience, settled).await {
            Ok(None) => Ok(Place::Here),
            Ok(Some(leader)) if hopped => Err(not_leader(Some(&leader.endpoint))),
            Ok(Some(leader)) => Ok(Place::There(leader)),
            Err(_) => Err(self.leadership.refusal()),
        }
    }

    /// Waits until another one leads. False: none did in time.
    async fn left(&self, leader: &Leader, patience: tokio::time::Instant) -> bool {
        tokio::time::timeout_at(patience, self.leadership.clone().left(leader.id)).await.is_ok()
    }

    async fn send(
        &self,
        leader: &Leader,
        parts: &tonic::codegen::http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, Status> {
        let reads = READING.contains(&parts.uri.path());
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
        Ok(response.map(|body| Body::new(Until::new(body, Box::pin(until)))))
    }

    /// Resolves once this replica leads no longer to this leader, or is to stop: what
    /// to tell those whose requests were passed on.
    fn ended(&self, leader: u64) -> impl Future<Output = Status> + Send + use<> {
        let (leadership, stop) = (self.leadership.clone(), self.stop.clone());
        async move {
            tokio::select! {
                () = leadership.clone().left(leader) => leadership.refusal(),
                () = stop.cancelled() => stops(),
            }
        }
    }

    /// A channel to the replica there, shared by all who ask.
    pub(crate) fn channel(&self, endpoint: &str, reads: bool) -> Result<Channel, Status> {
        let key = (endpoint.to_owned(), reads);
        let windows = if reads { Windows::PATIENT } else { Windows::FAST };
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

/// Whether only the leader can answer this method.
fn is_the_leaders(path: &str) -> bool {
    let Some(rest) = path.strip_prefix(OURS) else {
        return false;
    };
    let service = rest.split('/').next().unwrap_or_default();
    !ANSWERED_HERE.contains(&service) && !SERVED_HERE.contains(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_methods_are_the_leaders_but_for_watches() {
        for theirs in ["Pipelines/Submit", "Pipelines/ReadLog", "Cluster/RemoveReplica"] {
            assert!(is_the_leaders(&format!("/steading.v1.{theirs}")), "{theirs}");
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
            assert!(!is_the_leaders(here), "{here}");
        }
    }
}
