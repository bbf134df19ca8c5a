//! Blob transfers between agents, which reduce the load on the coordinators. This module finds
//! other agents (peers) that hold a directory tree, and serves this agent's blob store to them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use steading_cas::peer::{PeerClient, serve_peers};
use steading_cas::{Blobs, PeerFault, Peers, SourcePeer};
use steading_model::Digest;
use steading_proto::tls::Identity;
use steading_proto::v1;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::client::CoordinatorClient;

/// Timeout for the leader's list of peers. After the timeout, the agent proceeds without peers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to avoid a peer that was unreachable, and a peer that sent corrupt data.
const UNREACHABLE_FOR: Duration = Duration::from_secs(600);
const CORRUPT_FOR: Duration = Duration::from_secs(24 * 3_600);

/// How long to avoid a peer that was slow twice within [`UNREACHABLE_FOR`]. The penalty is short
/// because this machine may have caused the delay.
const LATE_FOR: Duration = Duration::from_secs(60);

/// Maximum number of concurrent calls that announce a locally stored tree to the leader. Further
/// announcements are dropped.
const ANNOUNCING_MAX: usize = 64;

/// Maximum number of peers on the avoid list.
const AVOIDED_PEERS_MAX: usize = 10_000;

/// Settings for blob transfers between agents.
#[derive(Clone, Debug)]
pub struct PeerSettings {
    pub identity: Arc<Identity>,
    /// The address on which to serve blobs. With `None`, the agent only fetches.
    pub listen: Option<SocketAddr>,
    /// The `https://HOST:PORT` address to advertise, if it differs from the listening address.
    pub endpoint: Option<String>,
}

/// The agent's state for blob transfers with other agents.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    agents: CoordinatorClient,
    identity: Arc<Identity>,
    /// The advertised address, or an empty string if the agent does not serve blobs.
    endpoint: String,
    key: [u8; 32],
    avoided: Mutex<AvoidedPeers>,
    /// Announcements in flight. Each ends within [`LOOKUP_TIMEOUT`].
    announcing: Mutex<JoinSet<()>>,
    _serving: JoinSet<()>,
}

impl PeerNetwork {
    /// Sets up peer transfers. If `sharing` has a listening address, the local store is served
    /// until the returned value is dropped.
    pub(crate) async fn start(
        sharing: PeerSettings,
        agents: CoordinatorClient,
        blobs: &Blobs,
    ) -> anyhow::Result<Self> {
        let PeerSettings { identity, listen, endpoint } = sharing;
        let (key, mut serving) = (steading_base::random_bytes()?, JoinSet::new());
        let mut told = String::new();
        if let Some((address, store)) = listen.zip(blobs.local()) {
            let listener = TcpListener::bind(address).await;
            let listener =
                listener.with_context(|| format!("cannot listen for peer agents on {address}"))?;
            told = endpoint.unwrap_or(format!("https://{}", listener.local_addr()?));
            serving.spawn(serve_peers(listener, Arc::clone(&identity), store.clone(), key));
        }
        let (shunned, announcing) = Default::default();
        Ok(Self {
            agents,
            identity,
            endpoint: told,
            key,
            avoided: shunned,
            announcing,
            _serving: serving,
        })
    }

    /// Returns the handle through which the job that holds `lease` finds peers to fetch blobs from.
    pub(crate) fn for_job(self: &Arc<Self>, lease: v1::Lease) -> Arc<dyn Peers> {
        Arc::new(JobPeers { all: Arc::clone(self), lease })
    }

    fn holder(&self, v1::Holder { name, endpoint, ticket }: v1::Holder) -> Option<SourcePeer> {
        if self.avoided.lock().has(&name) {
            return None;
        }
        let lines = PeerClient::to_agent(&endpoint, &name, Arc::clone(&self.identity), ticket);
        Some(SourcePeer::new(name, lines))
    }
}

#[derive(Clone, Debug)]
struct JobPeers {
    all: Arc<PeerNetwork>,
    lease: v1::Lease,
}

impl JobPeers {
    /// Sends `request` to the leader without retrying. Returns no peers if the leader is
    /// unreachable or too old to support the call.
    async fn ask(&self, request: v1::ShareTreeRequest) -> Vec<v1::Holder> {
        let request = v1::ShareTreeRequest { lease: Some(self.lease), ..request };
        let mut client = self.all.agents.client();
        match tokio::time::timeout(LOOKUP_TIMEOUT, client.share_tree(request)).await {
            Ok(Ok(answer)) => answer.into_inner().holders,
            failed => {
                tracing::debug!(?failed, "cannot get the list of peers from the coordinator");
                Vec::new()
            }
        }
    }
}

#[tonic::async_trait]
impl Peers for JobPeers {
    async fn share(&self, root: Digest) -> Vec<SourcePeer> {
        let request = v1::ShareTreeRequest {
            root_digest: root.to_string(),
            endpoint: self.all.endpoint.clone(),
            ticket_key: self.all.key.to_vec().into(),
            ..Default::default()
        };
        self.ask(request).await.into_iter().filter_map(|it| self.all.holder(it)).collect()
    }

    fn announce(&self, root: Digest) {
        let (job, mut announcing) = (self.clone(), self.all.announcing.lock());
        while announcing.try_join_next().is_some() {}
        if !self.all.endpoint.is_empty() && announcing.len() < ANNOUNCING_MAX {
            announcing.spawn(async move { drop(job.share(root).await) });
        }
    }

    async fn report_fault(&self, holder: &SourcePeer, fault: PeerFault) {
        let Some(left_alone) = self.all.avoided.lock().add(&holder.name, fault) else { return };
        let (holder, endpoint) = (&holder.name, &holder.client.endpoint);
        tracing::warn!(
            holder,
            endpoint,
            ?fault,
            ?left_alone,
            "temporarily not fetching blobs from this peer"
        );
        if fault == PeerFault::WrongBytes {
            self.ask(v1::ShareTreeRequest { liar: holder.to_owned(), ..Default::default() }).await;
        }
    }
}

/// Maps each avoided peer to the end of its penalty. Entries are kept after that time, so that
/// repeated faults can be recognized.
#[derive(Debug, Default)]
struct AvoidedPeers(HashMap<String, Instant>);

impl AvoidedPeers {
    fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|until| Instant::now() < *until)
    }

    /// Records a fault, and returns how long the peer is avoided. Returns `None` the first time
    /// that a peer is slow.
    fn add(&mut self, name: &str, fault: PeerFault) -> Option<Duration> {
        let now = Instant::now();
        self.0.retain(|_, until| now < *until + UNREACHABLE_FOR);
        let is_known = self.0.contains_key(name);
        let left_alone = match fault {
            PeerFault::Late => is_known.then_some(LATE_FOR),
            PeerFault::Unreachable => Some(UNREACHABLE_FOR),
            PeerFault::WrongBytes => Some(CORRUPT_FOR),
        };
        if is_known || self.0.len() < AVOIDED_PEERS_MAX {
            let until = self.0.entry(name.to_owned()).or_insert(now);
            *until = (*until).max(now + left_alone.unwrap_or_default());
        }
        left_alone
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_slowness_is_penalized_and_penalties_never_shrink() {
        let mut shunned = AvoidedPeers::default();
        shunned.add("liar", PeerFault::WrongBytes);
        shunned.add("liar", PeerFault::Unreachable);
        for _ in 0..2 {
            assert_eq!((shunned.add("slow", PeerFault::Late), shunned.has("slow")), (None, false));
            assert_eq!(
                (shunned.add("slow", PeerFault::Late), shunned.has("slow")),
                (Some(LATE_FOR), true)
            );
            advance(LATE_FOR).await;
            assert!(!shunned.has("slow"));
            advance(UNREACHABLE_FOR).await;
        }
        assert!(shunned.has("liar"));
    }
}
