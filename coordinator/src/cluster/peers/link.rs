//! The persistent connection to one peer, with health pings and fast reconnection.
//!
//! This layer has no acknowledgements. When the connection breaks, queued messages are dropped and
//! the peer is reported to Raft as unreachable. Raft then probes the peer and resends the missing
//! entries.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use steading_base::causes;
use steading_base::now_ms;
use steading_proto::v1;
use steading_proto::v1::replication_client::ReplicationClient;
use steading_raft::Replica;
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::outbox::Outbox;
use super::{LocalReplica, MESSAGE_BYTES_MAX, clock_skew};

/// Interval between pings.
const PING_PERIOD: Duration = Duration::from_millis(500);

/// Ping timeout. It detects a suspended process, whose connections stay open.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between connection attempts. It is short, so that a restarting peer reconnects in time
/// for the election that its restart caused.
const ATTEMPT_PERIOD: Duration = Duration::from_millis(50);

/// Interval between connection attempts while the peer is reachable but rejects this replica.
const REFUSED_PERIOD: Duration = Duration::from_secs(1);

/// Maximum number of concurrent connection attempts. After packet loss ends, an older attempt would
/// wait for TCP's next retransmission, but a new attempt succeeds at once.
const ATTEMPTS_MAX: usize = 8;

/// Timeout for a connection attempt, including its first ping.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A longer timeout that one attempt at a time gets, in case the peer is distant or busy.
const SLOW_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of "duplicate replica" rejections after which this process concludes that another process
/// runs under its ID. After an ordinary restart, a peer also rejects this process until it notices
/// that the previous process is gone, so the limit exceeds the attempts that fit into that time.
/// Attempts are counted instead of time, because the peer's clock may have been suspended.
const DUPLICATE_REJECTIONS_MAX: u128 =
    (4 * PING_PERIOD.as_millis() + PING_TIMEOUT.as_millis()) / ATTEMPT_PERIOD.as_millis();

/// Maximum random delay added between connection attempts.
const JITTER_MS_MAX: u64 = 25;

/// Value of `ahead_ms` before the first clock measurement.
const CLOCK_UNKNOWN: i64 = i64::MIN;

/// The connection to one peer, and the peer's last reported status.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) peer: u64,
    pub(crate) outbox: Outbox,
    addresses: Mutex<PeerAddresses>,
    /// Notified when the peer's addresses change.
    moved: Notify,
    started: Instant,
    /// The time of the last ping response, in milliseconds after `started`, or 0 if the peer has
    /// never responded.
    answered_ms: AtomicU64,
    /// How far the peer's clock is ahead, according to the last sufficiently fast ping.
    ahead_ms: AtomicI64,
    /// The disk status from the last ping response.
    disk: Mutex<Option<v1::Disk>>,
    pub(super) store_error: Mutex<String>,
    pub(super) last_ping: Mutex<PingIdentity>,
    /// While the connection is up: the peer's random process ID (incarnation) and endpoint.
    reached: Mutex<Option<(u64, String)>>,
    /// When the peer last reported that another process runs as this replica.
    duplicate_reported_at: Mutex<Option<Instant>>,
    pub(crate) stop: CancellationToken,
}

/// The identity of the process that answered the last ping, and its latest object store probe.
#[derive(Clone, Debug, Default)]
pub(super) struct PingIdentity {
    pub(super) storage_id: String,
    pub(super) incarnation: u64,
    pub(super) sign: u64,
}

/// The known addresses of the peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PeerAddresses {
    /// The address in the peer's row in the state.
    row: Option<PeerAddress>,
    /// The address from the peer's last call, or from the object store.
    heard: Option<PeerAddress>,
}

/// A replica's endpoint and storage ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerAddress {
    pub(crate) endpoint: String,
    pub(crate) storage_id: String,
}

impl Link {
    pub(crate) fn new(peer: u64, stop: CancellationToken) -> Self {
        Self {
            peer,
            outbox: Outbox::default(),
            addresses: Mutex::default(),
            moved: Notify::new(),
            started: Instant::now(),
            answered_ms: AtomicU64::new(0),
            ahead_ms: AtomicI64::new(CLOCK_UNKNOWN),
            disk: Mutex::default(),
            store_error: Mutex::default(),
            last_ping: Mutex::default(),
            reached: Mutex::default(),
            duplicate_reported_at: Mutex::default(),
            stop,
        }
    }

    /// Sets the address from the peer's row in the state.
    pub(crate) fn set_recorded_address(&self, place: PeerAddress) {
        self.update_addresses(|places| places.row = Some(place));
    }

    /// Sets the address that the peer itself reported.
    pub(crate) fn set_reported_address(&self, place: PeerAddress) {
        self.update_addresses(|places| places.heard = Some(place));
    }

    fn update_addresses(&self, change: impl FnOnce(&mut PeerAddresses)) {
        let mut places = self.addresses.lock();
        let before = places.clone();
        change(&mut places);
        let moved = *places != before;
        drop(places);
        if moved {
            self.moved.notify_waiters();
        }
    }

    /// Returns the addresses to try, in order.
    pub(crate) fn candidates(&self) -> Vec<PeerAddress> {
        let places = self.addresses.lock().clone();
        let mut all: Vec<PeerAddress> = places.heard.into_iter().chain(places.row).collect();
        all.dedup();
        all
    }

    /// Returns the time since the last ping response, or `None` if the peer has never responded.
    pub(crate) fn since_last_response(&self) -> Option<Duration> {
        match self.answered_ms.load(Ordering::Relaxed) {
            0 => None,
            at => Some(self.started.elapsed().saturating_sub(Duration::from_millis(at))),
        }
    }

    pub(crate) fn quiet_for(&self) -> Duration {
        self.since_last_response().unwrap_or_else(|| self.started.elapsed())
    }

    pub(crate) fn disk(&self) -> Option<v1::Disk> {
        *self.disk.lock()
    }

    pub(crate) fn reached(&self) -> Option<(u64, String)> {
        self.reached.lock().clone()
    }

    /// Whether the peer recently reported that another process runs as this replica.
    pub(crate) fn reports_duplicate(&self) -> bool {
        self.duplicate_reported_at.lock().is_some_and(|at| at.elapsed() <= PING_TIMEOUT)
    }

    /// Returns how far the peer's clock is ahead of the local clock, if a recent measurement
    /// exists.
    pub(crate) fn ahead_ms(&self) -> Option<i64> {
        let ahead = self.ahead_ms.load(Ordering::Relaxed);
        let fresh = self.since_last_response().is_some_and(|silent| silent <= 4 * PING_PERIOD);
        (fresh && ahead != CLOCK_UNKNOWN).then_some(ahead)
    }

    /// Maintains the connection until the link is stopped, or until the outbox is closed and all
    /// its messages are delivered. If the peer reports that another process runs as this replica,
    /// the error is sent to `duplicate_error`.
    pub(crate) async fn run(
        self: Arc<Self>,
        me: Arc<LocalReplica>,
        replica: Replica,
        duplicate_error: watch::Sender<Option<String>>,
    ) {
        let stop = self.stop.clone();
        let keep = async {
            let mut before = None;
            loop {
                let on_refused = |place: &PeerAddress| {
                    if before.as_ref() == Some(place) {
                        replica.report_exited(self.peer);
                    }
                };
                let (channel, place) = match self.connect(&me, on_refused).await {
                    Ok(connected) => connected,
                    Err(doubled) => {
                        return drop(
                            duplicate_error.send_replace(Some(doubled.message().to_owned())),
                        );
                    }
                };
                self.outbox.connected();
                let why = self.stream_messages(&me, channel, &place).await;
                self.reached.lock().take();
                self.outbox.disconnected();
                replica.report_unreachable(self.peer);
                tracing::debug!(peer = self.peer, why = why.message(), "peer.lost");
                if self.outbox.is_finished() {
                    return;
                }
                before = Some(place);
            }
        };
        stop.run_until_cancelled(keep).await;
    }

    /// Retries until a connection succeeds. Calls `on_refused` for each address at which no process
    /// listens.
    ///
    /// # Errors
    ///
    /// Another process is running as this replica.
    async fn connect(
        &self,
        me: &LocalReplica,
        on_refused: impl Fn(&PeerAddress),
    ) -> Result<(Channel, PeerAddress), Status> {
        let mut attempts = FuturesUnordered::new();
        let mut next = 0;
        let mut patient_at = Instant::now();
        let mut due = interval(ATTEMPT_PERIOD);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut refused, mut told, mut doubled) = (false, false, 0);
        loop {
            tokio::select! {
                Some((outcome, place)) = attempts.next() => match outcome {
                    Ok(channel) => return Ok((channel, place)),
                    Err(status) => {
                        if Status::code(&status) == Code::AlreadyExists {
                            doubled += 1;
                            *self.duplicate_reported_at.lock() = Some(Instant::now());
                        }
                        if doubled > DUPLICATE_REJECTIONS_MAX {
                            return Err(status);
                        }
                        if is_refused(&status) {
                            on_refused(&place);
                        }
                        refused = matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied);
                        // This replica was removed or denied. Log the error once, because the
                        // retries continue until an operator intervenes.
                        if refused && !told {
                            told = true;
                            tracing::error!(peer = self.peer, why = status.message(), "peer.refuses");
                        }
                        tracing::trace!(peer = self.peer, why = status.message(), "peer.unreachable");
                    }
                },
                _ = due.tick() => {
                    // Register before reading the addresses, so that no change is missed.
                    let moved = self.moved.notified();
                    let candidates = self.candidates();
                    if candidates.is_empty() {
                        moved.await;
                    } else if attempts.len() < ATTEMPTS_MAX {
                        let place = candidates[next % candidates.len()].clone();
                        next += 1;
                        let mut bound = ATTEMPT_TIMEOUT;
                        if patient_at <= Instant::now() {
                            bound = SLOW_ATTEMPT_TIMEOUT;
                            patient_at = Instant::now() + bound;
                        }
                        attempts.push(self.attempt(me, place, bound));
                    }
                    let pause = if refused { REFUSED_PERIOD } else { ATTEMPT_PERIOD };
                    due.reset_after(pause + jitter());
                }
            }
        }
    }

    async fn attempt(
        &self,
        me: &LocalReplica,
        place: PeerAddress,
        bound: Duration,
    ) -> (Result<Channel, Status>, PeerAddress) {
        let attempt = async {
            let channel = me.dialler.channel(&place.endpoint)?;
            let mut client = ReplicationClient::new(channel.clone());
            match timeout(bound, self.ping(me, &mut client, &place)).await {
                Ok(answer) => answer.map(|()| channel),
                Err(_) => Err(Status::deadline_exceeded("the connection attempt timed out")),
            }
        };
        (attempt.await, place)
    }

    /// Sends queued messages and pings until the connection breaks, and returns the cause.
    async fn stream_messages(
        &self,
        me: &LocalReplica,
        channel: Channel,
        place: &PeerAddress,
    ) -> Status {
        let mut client =
            ReplicationClient::new(channel.clone()).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let first = v1::ReplicationBatch {
            sender: Some(me.sender(self.peer, &place.storage_id)),
            messages: Vec::new(),
        };
        // tonic requires a `'static` request stream, so batches go through a channel. The stream
        // still ends with the call.
        let (batches, incoming) = tokio::sync::mpsc::channel(1);
        let rest = tokio_stream::wrappers::ReceiverStream::new(incoming);
        let sent = client.send(stream::iter([first]).chain(rest));
        let outbox = &self.outbox;
        let fill = async move {
            while let Ok(room) = batches.reserve().await {
                let Some(messages) = outbox.batch().await else { break };
                room.send(v1::ReplicationBatch { sender: None, messages });
            }
            // End the stream. The peer responds after it has processed all batches, or returns an
            // error.
            drop(batches);
            std::future::pending::<()>().await;
        };
        let pings = async {
            let mut client = ReplicationClient::new(channel);
            let mut due = interval(PING_PERIOD);
            due.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                due.tick().await;
                // Reconnect when the peer's address changes, although the old address still works.
                // After a restart this replica would know only the new address, so a wrong address
                // should be noticed now.
                if self.candidates().iter().all(|it| it.endpoint != place.endpoint) {
                    return Status::unavailable("the peer's address changed");
                }
                match timeout(PING_TIMEOUT, self.ping(me, &mut client, place)).await {
                    Ok(Ok(())) => (),
                    Ok(Err(status)) => return status,
                    Err(_) => return Status::deadline_exceeded("ping timed out"),
                }
            }
        };
        tokio::select! {
            ended = sent => match ended {
                Ok(_) => Status::unavailable("the peer closed the stream"),
                Err(status) => status,
            },
            () = fill => Status::unavailable("the stream ended"),
            status = pings => status,
        }
    }

    async fn ping(
        &self,
        me: &LocalReplica,
        client: &mut ReplicationClient<Channel>,
        place: &PeerAddress,
    ) -> Result<(), Status> {
        let sender = me.sender(self.peer, &place.storage_id);
        let sent_ms = now_ms();
        let answer = client.ping(v1::PingRequest { sender: Some(sender) }).await?.into_inner();
        if let Some(ahead) = clock_skew::ahead_ms(sent_ms, answer.now_ms, now_ms()) {
            self.ahead_ms.store(ahead, Ordering::Relaxed);
        }
        *self.disk.lock() = answer.disk;
        *self.store_error.lock() = answer.object_store_error;
        let (storage_id, incarnation) = (place.storage_id.clone(), answer.incarnation);
        *self.last_ping.lock() = PingIdentity { storage_id, incarnation, sign: answer.sign };
        *self.reached.lock() = Some((incarnation, place.endpoint.clone()));
        let at = self.started.elapsed().as_millis() as u64;
        self.answered_ms.store(at.max(1), Ordering::Relaxed);
        Ok(())
    }
}

/// Whether the error is "connection refused", meaning that no process listens at the address.
fn is_refused(status: &Status) -> bool {
    let of_the_system = causes(status).find_map(|error| error.downcast_ref::<io::Error>());
    of_the_system.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns a random delay of up to [`JITTER_MS_MAX`], so that two disconnected peers do not retry
/// in lockstep.
fn jitter() -> Duration {
    Duration::from_millis(steading_base::random() % (JITTER_MS_MAX + 1))
}
