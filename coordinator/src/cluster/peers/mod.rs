//! The Raft transport between coordinators.
//!
//! Each peer has one [`Link`] with a bounded queue. Snapshots use a separate stream (see
//! `snapshot_transfer`), so they never delay a heartbeat.
//!
//! Raft itself tolerates late, lost and duplicated messages, and rejects messages from an old term.
//! Each call carries a `Sender`, which is used to reject messages meant for another data directory
//! or cluster. A caller needs a coordinator certificate, and can send only under its own ID.
//!
//! # Duplicate data directories
//!
//! A copy of a data directory has the same IDs as the original, so the two are distinguished as
//! follows:
//!
//! 1. Each process draws a random incarnation number at startup, and includes it in every call and
//!    ping response.
//! 2. A replica is the process that responds on the link to that replica. While the link is up,
//!    calls and address updates from other incarnations are rejected.
//! 3. After a restart, the link to the previous process breaks within one ping timeout.
//! 4. A process that is rejected for longer stops, and refuses to restart until an operator
//!    intervenes (see `duplicate_marker`).
//! 5. A peer without a link to the first process accepts the second.

pub(crate) mod address_exchange;
mod clock_skew;
mod dialler;
pub(crate) mod duplicate_marker;
mod link;
mod outbox;
mod service;
mod snapshot_transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use steading_model::limits::REPLICAS_MAX;
use steading_proto::v1;
use steading_raft::{Replica, is_stop_notice};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

pub(crate) use dialler::Dialler;
use link::{Link, PeerAddress, PingIdentity};
pub(crate) use service::ReplicationService;

/// Maximum size of a message between replicas. It fits a Raft message with the largest possible
/// entry.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long a replica that stops permanently keeps trying to notify its peers.
const STOP_NOTICE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long another replica counts as the leader after its last heartbeat or append. A leader sends
/// several per second.
const LEADER_SEEN_TTL: Duration = Duration::from_secs(2);

/// How long the status in a peer's ping response stays valid.
const PEER_STATUS_TTL: Duration = Duration::from_secs(5);

/// The identity of this replica.
#[derive(Clone, Debug)]
pub(crate) struct LocalReplica {
    pub(crate) cluster_id: String,
    pub(crate) id: u64,
    pub(crate) storage_id: String,
    /// The address at which other coordinators reach this replica.
    pub(crate) endpoint: String,
    /// True if this replica does not use a shared object store.
    pub(crate) own_origin: bool,
    /// The highest feature level that this binary supports.
    pub(crate) feature_level: u32,
    pub(crate) dialler: Dialler,
    /// A random nonzero number that identifies this process.
    pub(crate) incarnation: u64,
}

impl LocalReplica {
    fn sender(&self, to: u64, to_storage_id: &str) -> v1::Sender {
        v1::Sender {
            cluster_id: self.cluster_id.clone(),
            from: self.id,
            from_storage_id: self.storage_id.clone(),
            to,
            to_storage_id: to_storage_id.to_owned(),
            from_endpoint: self.endpoint.clone(),
            incarnation: self.incarnation,
        }
    }
}

/// The links to all peers.
#[derive(Debug)]
pub(crate) struct Peers {
    me: Arc<LocalReplica>,
    replica: Replica,
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
    /// Locked while a snapshot is being received.
    receiving: tokio::sync::Mutex<()>,
    /// When another replica last sent a heartbeat or append in the current or a later term.
    leader_seen_at: Mutex<Option<Instant>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Set once this replica has announced to its peers that it is stopping permanently.
    is_stopping_permanently: AtomicBool,
    /// Set to a peer's error message once that peer reports another process running with this
    /// replica's ID.
    duplicate_error: watch::Sender<Option<String>>,
    /// The object store error that this replica reports to its peers. Empty if the store is usable.
    pub(crate) own_store_error: Mutex<String>,
    /// The number of the last probe (test object) that this replica wrote to the object store, or 0
    /// before the first. See `store_probes`.
    pub(crate) own_probe: AtomicU64,
    pub(crate) store_mismatch: Mutex<Option<StoreMismatch>>,
    /// The peers whose probes (test objects) are missing from this replica's object store, which
    /// shows that they use a different store.
    pub(crate) on_other_store: Mutex<BTreeSet<u64>>,
}

/// Describes a mismatch between the object stores of this coordinator and other coordinators.
#[derive(Debug)]
pub(crate) struct StoreMismatch {
    /// A description of the mismatch, for the coordinator's status.
    pub(crate) why: String,
    /// True if the majority of voters uses the other object store.
    pub(crate) is_outvoted: bool,
}

impl Peers {
    pub(crate) fn new(me: LocalReplica, replica: Replica) -> Self {
        Self {
            me: Arc::new(me),
            replica,
            links: Mutex::default(),
            receiving: tokio::sync::Mutex::default(),
            leader_seen_at: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            is_stopping_permanently: AtomicBool::new(false),
            duplicate_error: watch::Sender::default(),
            own_store_error: Mutex::default(),
            own_probe: AtomicU64::new(0),
            store_mismatch: Mutex::default(),
            on_other_store: Mutex::default(),
        }
    }

    pub(crate) fn me(&self) -> &LocalReplica {
        &self.me
    }

    /// Sends outgoing Raft messages, and keeps the links in sync with the replica rows, until
    /// `stop` is cancelled.
    ///
    /// # Errors
    ///
    /// Another process is running as this replica.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut outbound: mpsc::Receiver<Vec<Message>>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let (mut changes, mut duplicate_error) =
            (self.replica.changes(), self.duplicate_error.subscribe());
        let follow = async {
            self.refresh();
            loop {
                tokio::select! {
                    messages = outbound.recv() => match messages {
                        Some(messages) => messages.into_iter().for_each(|message| self.send(message)),
                        None => return,
                    },
                    changed = changes.changed() => match changed {
                        Ok(()) => self.refresh(),
                        Err(_) => return,
                    },
                    _ = duplicate_error.wait_for(Option::is_some) => return,
                }
            }
        };
        stop.run_until_cancelled(follow).await;
        self.tasks.close();
        self.flush_stop_notices(&mut outbound).await;
        self.stop.cancel();
        self.tasks.wait().await;
        if let Some(why) = self.duplicate_error.borrow().as_ref() {
            return Err(duplicate_marker::DuplicateReplica(why.clone()).into());
        }
        // If the replica failed, its own task reports the error, so wait for shutdown.
        stop.cancelled().await;
        Ok(())
    }

    /// Before the process exits, delivers the messages that announce that this replica is stopping
    /// permanently. A flag signals that case, because `outbound` may close slightly later than the
    /// rest of the shutdown.
    async fn flush_stop_notices(&self, outbound: &mut mpsc::Receiver<Vec<Message>>) {
        let left = std::iter::from_fn(|| outbound.try_recv().ok()).flatten().collect::<Vec<_>>();
        left.into_iter().for_each(|message| self.send(message));
        if !self.is_stopping_permanently.load(Ordering::Relaxed) {
            return;
        }
        self.links.lock().values().for_each(|link| link.outbox.finish());
        if tokio::time::timeout(STOP_NOTICE_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "could not notify all other coordinators that this coordinator is stopping \
                 permanently"
            );
        }
    }

    /// Returns how far each peer's clock is ahead of this replica's, for peers with a recent
    /// measurement.
    pub(crate) fn clocks_ahead_ms(&self) -> BTreeMap<u64, i64> {
        let links = self.links.lock();
        links.iter().filter_map(|(id, link)| Some((*id, link.ahead_ms()?))).collect()
    }

    /// Returns the replicas, possibly including this one, whose clock skew is too large for them to
    /// lead.
    pub(crate) fn skewed_clocks(&self) -> BTreeSet<u64> {
        clock_skew::skewed_replicas(self.me.id, &self.clocks_ahead_ms())
    }

    /// Whether another replica has recently acted as the leader, even if the local Raft node has
    /// not processed its messages yet.
    pub(crate) fn has_other_leader(&self) -> bool {
        let led = *self.leader_seen_at.lock();
        led.is_some_and(|at| at.elapsed() <= LEADER_SEEN_TTL)
    }

    /// Records a heartbeat or append from another replica.
    fn record_leader_message(&self) {
        *self.leader_seen_at.lock() = Some(Instant::now());
    }

    /// Returns the disk status from the peer's last ping response.
    pub(crate) fn disk(&self, peer: u64) -> Option<v1::Disk> {
        self.links.lock().get(&peer)?.disk()
    }

    /// Returns the object store error of each responsive peer. An empty string means that the peer
    /// can use the store.
    pub(crate) fn store_errors(&self) -> BTreeMap<u64, String> {
        self.map_responsive(|link| Some(link.store_error.lock().clone()))
    }

    /// Returns each responsive peer's storage ID and the number of the last probe (test object)
    /// that the peer wrote to the object store, or 0 if it has written none.
    pub(crate) fn probes(&self) -> BTreeMap<u64, (String, u64)> {
        self.map_responsive(|link| {
            let PingIdentity { storage_id, sign, .. } = link.last_ping.lock().clone();
            (!storage_id.is_empty()).then_some((storage_id, sign))
        })
    }

    fn map_responsive<T>(&self, what: impl Fn(&Link) -> Option<T>) -> BTreeMap<u64, T> {
        let links = self.links.lock();
        let heard = links
            .iter()
            .filter(|(_, it)| it.since_last_response().is_some_and(|it| it <= PEER_STATUS_TTL));
        heard.filter_map(|(id, link)| Some((*id, what(link)?))).collect()
    }

    /// Fails with a description if most voters use a different object store than this replica.
    pub(crate) fn check_store_matches_majority(&self) -> Result<(), String> {
        let apart = self.store_mismatch.lock();
        apart.as_ref().filter(|it| it.is_outvoted).map_or(Ok(()), |it| Err(it.why.clone()))
    }

    /// Combines the random process IDs (incarnations) of all known coordinators into one number,
    /// which changes whenever any coordinator restarts.
    pub(crate) fn incarnations(&self) -> u64 {
        let links = self.links.lock();
        links.values().fold(self.me.incarnation, |all, it| all ^ it.last_ping.lock().incarnation)
    }

    /// Returns the time since the peer's last ping response, or `None` if the peer has never
    /// responded.
    pub(crate) fn since_last_response(&self, peer: u64) -> Option<Duration> {
        self.links.lock().get(&peer)?.since_last_response()
    }

    /// Returns the time since the peer's last ping response or, if it has never responded, since
    /// the link was created.
    pub(crate) fn quiet_for(&self, peer: u64) -> Duration {
        self.links.lock().get(&peer).map_or(Duration::ZERO, |link| link.quiet_for())
    }

    /// Checks that no other process is known to run as `replica`.
    ///
    /// # Errors
    ///
    /// ALREADY_EXISTS if a process with a different `incarnation` (random process ID) is running as
    /// that replica.
    pub(crate) fn check_not_duplicate(&self, replica: u64, incarnation: u64) -> Result<(), Status> {
        let known = match replica == self.me.id {
            true => Some((self.me.incarnation, self.me.endpoint.clone())),
            false => self.links.lock().get(&replica).and_then(|link| link.reached()),
        };
        match known {
            Some((known, at)) if known != incarnation && known != 0 && incarnation != 0 => {
                Err(Status::already_exists(format!(
                    "coordinator {replica} is already running at `{at}`, so one of the two data \
                     directories is a copy. To add or move a coordinator, join a new \
                     coordinator with an empty data directory"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn send(&self, message: Message) {
        let link = self.link(message.to);
        if message.from == self.me.id && is_stop_notice(&message) {
            self.is_stopping_permanently.store(true, Ordering::Relaxed);
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // Raft sends the peer nothing else until the outcome is reported, so each peer has at
            // most one transfer in progress.
            let (me, replica) = (Arc::clone(&self.me), self.replica.clone());
            let stop = link.stop.clone();
            self.tasks.spawn(snapshot_transfer::send(link, me, replica, message, stop));
            return;
        }
        let Ok(bytes) = message.write_to_bytes() else {
            tracing::error!(peer = message.to, "cannot encode a Raft message");
            return;
        };
        let has_entries = message.get_msg_type() == MessageType::MsgAppend;
        if !link.outbox.push(Bytes::from(bytes), has_entries) {
            self.replica.report_unreachable(message.to);
        }
    }

    /// Returns the link to `peer`, creating it if necessary.
    fn link(&self, peer: u64) -> Arc<Link> {
        let mut links = self.links.lock();
        let link = links.entry(peer).or_insert_with(|| {
            let link = Arc::new(Link::new(peer, self.stop.child_token()));
            let (me, replica) = (Arc::clone(&self.me), self.replica.clone());
            self.tasks.spawn(Arc::clone(&link).run(me, replica, self.duplicate_error.clone()));
            link
        });
        Arc::clone(link)
    }

    /// Whether a link to `peer` exists or the limit allows a new link.
    fn may_link(&self, peer: u64) -> bool {
        let links = self.links.lock();
        links.contains_key(&peer) || links.len() < 2 * REPLICAS_MAX
    }

    /// Updates the links to match the replica rows and the Raft membership.
    fn refresh(&self) {
        let state = self.replica.view();
        let membership = self.replica.membership();
        let mut wanted: BTreeSet<u64> = membership.all().collect();
        for row in state.replicas().filter(|row| row.id != self.me.id) {
            if row.removed && !wanted.contains(&row.id) {
                continue;
            }
            wanted.insert(row.id);
            self.link(row.id).set_recorded_address(PeerAddress {
                endpoint: row.endpoint.clone(),
                storage_id: row.storage_id.clone(),
            });
        }
        // Keep links to peers that have no row here yet. Such a peer may have called before this
        // replica caught up.
        let gone = |id: &u64| !wanted.contains(id) && state.replica(*id).is_some();
        self.links.lock().retain(|id, link| {
            let keep = !gone(id);
            if !keep {
                link.stop.cancel();
            }
            keep
        });
    }
}
