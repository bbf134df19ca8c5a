//! The other coordinators of the group: what Raft says to them and hears from them.
//!
//! One [`Link`] a peer with one bounded queue. Snapshots go their own way ([`ship`]), so
//! that no heartbeat waits behind one. What can go wrong: a message late, lost or doubled
//! is Raft's daily business; one from an older leader carries its term; one for another
//! directory at the same address, or of another group, is refused by its `Sender`; a
//! hostile caller needs a coordinator's certificate, and can speak for its own id only.
//!
//! A copy of a directory that is started beside its original has all its names:
//!
//! 1. Each start draws a number, its incarnation, and tells it in every call and in answers to pings.
//! 2. A replica is the process that answers over the link to it. While that link stands, nobody with
//!    another number is heard, nor is its address noted.
//! 3. After a restart the link to the process before breaks, within a ping's time at worst.
//! 4. Who is refused for longer than that stops, and stays so until somebody has looked ([`second`]).
//! 5. Versions that tell no number are believed. So is a second process by a peer without a link to the first.

pub(crate) mod addresses;
mod clock;
mod connect;
mod link;
mod outbox;
pub(crate) mod second;
mod service;
mod ship;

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
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use crate::replica::{Replica, is_last_word};
pub(crate) use connect::Dialler;
use link::{Link, Place, Signed};
pub(crate) use service::ReplicationService;

/// Largest message between replicas, bytes: one of Raft's with the largest entry.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long the others are spoken to yet by a replica that stopped by itself.
const LAST_WORDS_MAX: Duration = Duration::from_secs(8);

/// How long another member leads since it said so. It says so several times a second.
const LED_MAX: Duration = Duration::from_secs(2);

/// For how long it counts what a peer said of itself.
const HEARD_MAX: Duration = Duration::from_secs(5);

/// Who this replica is.
#[derive(Clone, Debug)]
pub(crate) struct Me {
    pub(crate) cluster_id: String,
    pub(crate) id: u64,
    pub(crate) storage_id: String,
    /// Where it listens, as others reach it.
    pub(crate) endpoint: String,
    /// It shares no place for blobs with others.
    pub(crate) own_origin: bool,
    /// The newest one that this version knows.
    pub(crate) feature_level: u32,
    pub(crate) dialler: Dialler,
    /// Names this start. Not 0.
    pub(crate) incarnation: u64,
}

impl Me {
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
    me: Arc<Me>,
    replica: Replica,
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
    /// Held while a snapshot is taken in.
    receiving: tokio::sync::Mutex<()>,
    /// When another member last spoke as the leader of a term that is not over here.
    led: Mutex<Option<Instant>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// This replica has told the others that it stops for good.
    condemned: AtomicBool,
    /// What a peer says of another process that is this replica.
    double: watch::Sender<Option<String>>,
    /// What the others are told of this one's origin; empty where it can be used.
    pub(crate) own_origin_error: Mutex<String>,
    /// The last of its [signs](crate::signs) there; 0 before the first.
    pub(crate) own_sign: AtomicU64,
    pub(crate) apart: Mutex<Option<Apart>>,
    /// Whose signs are not there.
    pub(crate) elsewhere: Mutex<BTreeSet<u64>>,
}

/// This coordinator's origin is not that of the others.
#[derive(Debug)]
pub(crate) struct Apart {
    /// As it is said of a coordinator.
    pub(crate) why: String,
    /// They are more.
    pub(crate) is_outvoted: bool,
}

impl Peers {
    pub(crate) fn new(me: Me, replica: Replica) -> Self {
        Self {
            me: Arc::new(me),
            replica,
            links: Mutex::default(),
            receiving: tokio::sync::Mutex::default(),
            led: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            condemned: AtomicBool::new(false),
            double: watch::Sender::default(),
            own_origin_error: Mutex::default(),
            own_sign: AtomicU64::new(0),
            apart: Mutex::default(),
            elsewhere: Mutex::default(),
        }
    }

    pub(crate) fn me(&self) -> &Me {
        &self.me
    }

    /// Sends what Raft has to say, and follows the rows of the peers, until `stop`.
    ///
    /// # Errors
    ///
    /// Another process is this replica.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut outbound: mpsc::Receiver<Vec<Message>>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let (mut changes, mut double) = (self.replica.changes(), self.double.subscribe());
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
                    _ = double.wait_for(Option::is_some) => return,
                }
            }
        };
        stop.run_until_cancelled(follow).await;
        self.tasks.close();
        self.say_last_words(&mut outbound).await;
        self.stop.cancel();
        self.tasks.wait().await;
        if let Some(why) = self.double.borrow().as_ref() {
            return Err(second::Second(why.clone()).into());
        }
        // The replica stops first where it failed, and then says so itself.
        stop.cancelled().await;
        Ok(())
    }

    /// A replica that stops for good has told the others so: that is sent before its process ends.
    /// Not its queue tells that it has, which may close a moment later than all else ends.
    async fn say_last_words(&self, outbound: &mut mpsc::Receiver<Vec<Message>>) {
        let left = std::iter::from_fn(|| outbound.try_recv().ok()).flatten().collect::<Vec<_>>();
        left.into_iter().for_each(|message| self.send(message));
        if !self.condemned.load(Ordering::Relaxed) {
            return;
        }
        self.links.lock().values().for_each(|link| link.outbox.finish());
        if tokio::time::timeout(LAST_WORDS_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "could not notify all other coordinators that this coordinator is stopping \
                 permanently"
            );
        }
    }

    /// How far the clocks of the peers are ahead of ours, as far as that is known.
    pub(crate) fn clocks_ahead_ms(&self) -> BTreeMap<u64, i64> {
        let links = self.links.lock();
        links.iter().filter_map(|(id, link)| Some((*id, link.ahead_ms()?))).collect()
    }

    /// Whose clock is too far off the others' for it to lead, this replica's among them.
    pub(crate) fn clocks_off(&self) -> BTreeSet<u64> {
        clock::who_is_off(self.me.id, &self.clocks_ahead_ms())
    }

    /// Whether another member leads, whatever this replica knows of it yet.
    pub(crate) fn others_go_on(&self) -> bool {
        let led = *self.led.lock();
        led.is_some_and(|at| at.elapsed() <= LED_MAX)
    }

    /// Another member spoke as the leader.
    fn is_led_now(&self) {
        *self.led.lock() = Some(Instant::now());
    }

    /// What the peer last said of its disk.
    pub(crate) fn disk(&self, peer: u64) -> Option<v1::Disk> {
        self.links.lock().get(&peer)?.disk()
    }

    /// What each peer that answers says of its origin; empty where that can be used.
    pub(crate) fn origin_errors(&self) -> BTreeMap<u64, String> {
        self.of_those_heard(|link| Some(link.origin_error.lock().clone()))
    }

    /// What the directory of each peer that answers is called, and the sign that it has left, or 0.
    pub(crate) fn signs(&self) -> BTreeMap<u64, (String, u64)> {
        self.of_those_heard(|link| {
            let Signed { storage_id, sign, .. } = link.signed.lock().clone();
            (!storage_id.is_empty()).then_some((storage_id, sign))
        })
    }

    fn of_those_heard<T>(&self, what: impl Fn(&Link) -> Option<T>) -> BTreeMap<u64, T> {
        let links = self.links.lock();
        let heard = links.iter().filter(|(_, it)| it.silent().is_some_and(|it| it <= HEARD_MAX));
        heard.filter_map(|(id, link)| Some((*id, what(link)?))).collect()
    }

    /// Fails with the reason where most voters have another origin than this one.
    pub(crate) fn is_with_most(&self) -> Result<(), String> {
        let apart = self.apart.lock();
        apart.as_ref().filter(|it| it.is_outvoted).map_or(Ok(()), |it| Err(it.why.clone()))
    }

    /// A number that is a new one once any coordinator is heard to have started.
    pub(crate) fn incarnations(&self) -> u64 {
        let links = self.links.lock();
        links.values().fold(self.me.incarnation, |all, it| all ^ it.signed.lock().incarnation)
    }

    /// How long ago the peer answered.
    pub(crate) fn silent(&self, peer: u64) -> Option<Duration> {
        self.links.lock().get(&peer)?.silent()
    }

    /// For how long it has said nothing, as far as this process knows.
    pub(crate) fn quiet_for(&self, peer: u64) -> Duration {
        self.links.lock().get(&peer).map_or(Duration::ZERO, |link| link.quiet_for())
    }

    /// Whether this incarnation may speak for the replica.
    ///
    /// # Errors
    ///
    /// ALREADY_EXISTS.
    pub(crate) fn check_is_alone(&self, replica: u64, incarnation: u64) -> Result<(), Status> {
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
        if message.from == self.me.id && is_last_word(&message) {
            self.condemned.store(true, Ordering::Relaxed);
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // Raft sends nothing else until it hears how this went, so that there is one at
            // a time for each peer.
            let (me, replica) = (Arc::clone(&self.me), self.replica.clone());
            let stop = link.stop.clone();
            self.tasks.spawn(ship::send(link, me, replica, message, stop));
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

    /// The link to a peer, made where there is none.
    fn link(&self, peer: u64) -> Arc<Link> {
        let mut links = self.links.lock();
        let link = links.entry(peer).or_insert_with(|| {
            let link = Arc::new(Link::new(peer, self.stop.child_token()));
            let (me, replica) = (Arc::clone(&self.me), self.replica.clone());
            self.tasks.spawn(Arc::clone(&link).run(me, replica, self.double.clone()));
            link
        });
        Arc::clone(link)
    }

    /// Whether there is a link to this peer, or room for one.
    fn may_link(&self, peer: u64) -> bool {
        let links = self.links.lock();
        links.contains_key(&peer) || links.len() < 2 * REPLICAS_MAX
    }

    /// Follows the rows: a link to everybody who is to be reached, and to nobody else.
    fn refresh(&self) {
        let state = self.replica.view();
        let membership = self.replica.membership();
        let mut wanted: BTreeSet<u64> = membership.all().collect();
        for row in state.replicas().filter(|row| row.id != self.me.id) {
            if row.removed && !wanted.contains(&row.id) {
                continue;
            }
            wanted.insert(row.id);
            self.link(row.id).is_recorded_at(Place {
                endpoint: row.endpoint.clone(),
                storage_id: row.storage_id.clone(),
            });
        }
        // Somebody that this replica has not heard of yet may have called, and stays.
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
