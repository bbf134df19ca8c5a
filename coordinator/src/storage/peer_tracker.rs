//! Tracks which agents have each large directory tree, so that other agents can fetch the tree from
//! those agents (their peers) instead of from a coordinator.
//!
//! This information is only in the leader's memory. If it is lost, late or false, the only cost is
//! that the coordinators serve more bytes.
//!
//! # Design
//!
//! - An agent's request for peers also announces the agent as a peer, so a peer may not have the
//!   whole tree yet.
//! - An agent announces every large tree that a job uses, not only the trees that it has to
//!   download. Otherwise the tree of a small commit would have no peers, because every agent
//!   already has most of its files.
//! - An agent needs a ticket, signed by the leader, to fetch from a peer. Each peer generates the
//!   key that signs the tickets for that peer, so the Raft log contains no ticket keys.
//! - Once two agents report corrupt data from a peer, the peer is not listed again until it
//!   restarts. The reports are not verified, because a false report costs only bandwidth.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use steading_cas::peer::ticket;
use steading_core::{Agent, State};
use steading_model::{AgentId, Digest, Incarnation, Space};
use steading_proto::{tls, v1};
use tonic::Status;

use crate::util::lru_cache::WeightedLru;

/// Maximum number of tracked trees. Each tree lists the `HOLDERS_MAX` agents that announced it most
/// recently.
const TREES_MAX: usize = 100_000;
const HOLDERS_MAX: usize = 16;

/// Maximum number of peers in one response.
const PEERS_RETURNED_MAX: usize = 3;

/// Number of distinct agents that must report corrupt data before a peer is excluded.
const COMPLAINTS_MIN: usize = 2;

/// Maximum length of a peer's endpoint.
const ENDPOINT_BYTES_MAX: usize = 300;

type Connected = BTreeSet<(AgentId, Incarnation)>;

/// Records which agents can serve each tree.
#[derive(Debug)]
pub(crate) struct TreePeers {
    trees: WeightedLru<(Space, Digest), Vec<AgentId>>,
    /// This lock is also held while a tree's list of agents is updated.
    servers: Mutex<BTreeMap<AgentId, PeerServer>>,
}

/// An agent that serves blobs to other agents.
#[derive(Debug)]
struct PeerServer {
    incarnation: Incarnation,
    endpoint: String,
    key: [u8; 32],
    complaints: BTreeSet<AgentId>,
}

/// The agent that requests peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester<'a> {
    pub(crate) agent: &'a Agent,
    /// The source IP address of the request.
    pub(crate) address: Option<IpAddr>,
    pub(crate) space: Space,
}

impl Default for TreePeers {
    fn default() -> Self {
        Self { trees: WeightedLru::new(TREES_MAX), servers: Mutex::default() }
    }
}

impl TreePeers {
    /// Records the announcement and any complaint in `request`, and returns connected peers that
    /// have the tree.
    pub(crate) fn share(
        &self,
        (state, connected): (&State, &Connected),
        requester: Requester<'_>,
        request: &v1::ShareTreeRequest,
        now_ms: u64,
    ) -> Result<Vec<v1::Holder>, Status> {
        let Requester { agent, space, .. } = requester;
        let mut servers = self.servers.lock();
        let liar = state.agent_by_name(&request.liar).and_then(|it| servers.get_mut(&it.id));
        if let Some(liar) = liar.filter(|liar| liar.complaints.len() < COMPLAINTS_MIN) {
            tracing::warn!(
                holder = request.liar,
                by = agent.definition.name,
                "an agent served corrupt data to a peer"
            );
            liar.complaints.insert(agent.id);
        }
        let Ok(root) = request.root_digest.parse() else { return Ok(Vec::new()) };
        let mut holders = self.trees.get(&(space, root)).unwrap_or_default();
        holders.retain(|id| *id != agent.id);
        let zone = agent.definition.properties.get("zone");
        let holder = |id: &AgentId| {
            let (server, it) = (servers.get(id)?, &state.agent(*id)?.definition);
            let is_fit = connected.contains(&(*id, server.incarnation))
                && server.complaints.len() < COMPLAINTS_MIN
                && it.properties.get("zone") == zone
                && state.quarantine(&it.name).is_none();
            let ticket = || ticket(&server.key, space, &agent.definition.name, now_ms);
            let (name, endpoint) = (it.name.clone(), server.endpoint.clone());
            is_fit.then(|| v1::Holder { name, endpoint, ticket: ticket() })
        };
        let (mut by_chance, order) = (holders.clone(), RandomState::new());
        by_chance.sort_by_cached_key(|id| order.hash_one(id.counter()));
        let named = by_chance.iter().filter_map(holder).take(PEERS_RETURNED_MAX).collect();
        if request.endpoint.is_empty() {
            return Ok(named);
        }
        let new = PeerServer::of(requester, request)?;
        match servers.get_mut(&agent.id).filter(|known| known.key == new.key) {
            Some(known) => (known.incarnation, known.endpoint) = (new.incarnation, new.endpoint),
            None => {
                servers.retain(|id, it| {
                    state.agent(*id).is_some_and(|row| row.incarnation == it.incarnation)
                });
                servers.insert(agent.id, new);
            }
        }
        holders.drain(..holders.len().saturating_sub(HOLDERS_MAX - 1));
        holders.push(agent.id);
        self.trees.insert((space, root), holders, 1);
        Ok(named)
    }
}

impl PeerServer {
    fn of(requester: Requester<'_>, request: &v1::ShareTreeRequest) -> Result<Self, Status> {
        let key = request.ticket_key[..].try_into();
        let key =
            key.map_err(|_| Status::invalid_argument("invalid `ticket_key`: expected 32 bytes"))?;
        let place =
            tls::authority(&request.endpoint).ok().filter(|it| it.len() <= ENDPOINT_BYTES_MAX);
        let place = place.ok_or_else(|| {
            Status::invalid_argument("invalid `endpoint`: expected https://HOST:PORT")
        })?;
        let anywhere = place.parse().ok().filter(|it: &SocketAddr| it.ip().is_unspecified());
        let seen = anywhere
            .zip(requester.address)
            .map(|(it, ip)| SocketAddr::new(ip.to_canonical(), it.port()));
        let endpoint = format!("https://{}", seen.map_or(place, |seen| seen.to_string()));
        Ok(Self {
            incarnation: requester.agent.incarnation,
            endpoint,
            key,
            complaints: BTreeSet::new(),
        })
    }
}

#[cfg(all(test, feature = "testkit"))]
mod tests {
    use steading_core::testkit::{Stage, digest};

    use super::*;

    #[test]
    fn lists_only_connected_healthy_peers_of_the_same_project() {
        let mut stage = Stage::default();
        (1..=6).for_each(|number| stage.execute(&format!("0s agent A{number}")));
        let (state, shares) = (&stage.state, TreePeers::default());
        let mut connected: Connected = state.agents().map(|it| (it.id, it.incarnation)).collect();
        let ask =
            |connected: &Connected, (name, project): (&str, u64), serves: bool, liar: &str| {
                let request = v1::ShareTreeRequest {
                    root_digest: digest("tree").to_string(),
                    endpoint: if serves { "https://0.0.0.0:7".to_owned() } else { String::new() },
                    ticket_key: vec![1; 32].into(),
                    liar: liar.to_owned(),
                    lease: None,
                };
                let (agent, address) =
                    (state.agent_by_name(name).unwrap(), "10.0.0.9".parse().ok());
                let requester = Requester { agent, address, space: Space::from_number(project) };
                let named = shares.share((state, connected), requester, &request, 0).unwrap();
                assert!(named.iter().all(|it| it.endpoint == "https://10.0.0.9:7"), "{named:?}");
                Vec::from_iter(BTreeSet::from_iter(named.into_iter().map(|it| it.name))).join(" ")
            };
        assert_eq!(ask(&connected, ("A1", 1), true, ""), "");
        assert_eq!(ask(&connected, ("A1", 1), true, ""), "", "not itself");
        assert_eq!(ask(&connected, ("A2", 2), true, ""), "", "another project");
        assert_eq!(ask(&connected, ("A3", 1), false, ""), "A1");
        assert_eq!(ask(&connected, ("A4", 1), true, ""), "A1", "who does not serve is not named");
        assert_eq!(ask(&connected, ("A3", 1), false, "A1"), "A1 A4");
        assert_eq!(ask(&connected, ("A3", 1), false, "A1"), "A1 A4", "one alone is not believed");
        assert_eq!(ask(&connected, ("A5", 1), true, "A1"), "A4");
        ask(&connected, ("A1", 1), true, "");
        connected.retain(|(id, _)| *id != state.agent_by_name("A4").unwrap().id);
        assert_eq!(ask(&connected, ("A6", 1), true, ""), "A5");
    }
}
