//! Downloads blobs into a local store, from peer agents where possible and otherwise from the
//! server.
//!
//! Peers only save bandwidth. If a peer lacks a blob, rejects the request or responds too slowly,
//! the client tries the next peer and finally the server. All received data is verified against its
//! digest. It is therefore safe for a peer to be still downloading, to have evicted blobs, to hang
//! or to send wrong data.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use steading_base::off_thread;
use steading_model::{Digest, Space};
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, timeout_at};

use super::{CONCURRENT_REQUESTS, Inner, RemoteBlobs, batches, is_small};
use crate::failure::BlobsError;
use crate::peer::ask::BEGIN_MAX;
use crate::peer::{Lines, Trouble};
use crate::store::Store;

/// Downloads up to this total size skip the search for peers.
const SHARED_BYTES_MIN: u64 = if cfg!(test) { 0 } else { 16 << 20 };

/// How long other batches wait for a peer's first response before they skip that peer. This is
/// several times the duration of a handshake within a zone.
const FIRST_WORD_MAX: Duration = Duration::from_millis(50);

/// Backoff after a peer times out, which doubles with each consecutive timeout. After
/// `TIMEOUTS_MAX` timeouts the peer is no longer used.
const REST: Duration = Duration::from_millis(250);
const LATE_MAX: u32 = 5;

/// Maximum number of rounds of waiting for blobs that other callers are downloading.
const FETCH_ROUNDS_MAX: usize = 16;

/// The blobs that are being downloaded. Each channel closes when its download ends.
pub(super) type Flights = Mutex<HashMap<(Space, Digest), watch::Receiver<()>>>;

/// Peer discovery for trees and blobs. Implementations must respond quickly, and return no peers if
/// they cannot.
#[tonic::async_trait]
pub trait Peers: fmt::Debug + Send + Sync {
    /// Registers this machine as a current or future source of the tree or blob `root`. Returns the
    /// peers that registered earlier.
    async fn share(&self, root: Digest) -> Vec<Holder>;

    /// Like `share`, but does not wait for a response. The registration may be lost.
    fn announce(&self, _root: Digest) {}

    /// Reports a faulty peer, so that the peer is not suggested again for a period that depends on
    /// the fault.
    async fn blame(&self, holder: &Holder, fault: Fault);
}

/// The way in which a peer misbehaved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The peer timed out once without sending any blob. This is treated as momentary load unless
    /// it recurs.
    Late,
    Unreachable,
    WrongBytes,
}

/// A peer agent that may have the requested blobs.
#[derive(Debug)]
pub struct Holder {
    pub name: String,
    pub lines: Lines,
    seen: Mutex<Seen>,
    first_asked: OnceLock<Instant>,
    /// Set once the first request has received a response or failed.
    known: SetOnce<()>,
}

/// A peer's behaviour during one fetch.
#[derive(Debug, Default)]
struct Seen {
    has_answered: bool,
    /// The number of consecutive timeouts, and the end of the current backoff.
    late: u32,
    rests_until: Option<Instant>,
    /// Start time of the latest request. After a backoff, only one request probes the peer while
    /// the other requests skip it.
    asked: Option<Instant>,
    fault: Option<Fault>,
}

impl Holder {
    /// Creates a peer that has not been contacted yet.
    pub fn new(name: String, lines: Lines) -> Self {
        Self {
            name,
            lines,
            seen: Mutex::default(),
            first_asked: OnceLock::new(),
            known: SetOnce::new(),
        }
    }

    /// Whether another batch is still waiting for this peer's first response. Skipping such a peer
    /// keeps a firewall that drops packets from stalling every batch.
    async fn is_in_doubt(&self) -> bool {
        if self.first_asked.set(Instant::now()).is_ok() {
            return false;
        }
        timeout_at(*self.first_asked.wait() + FIRST_WORD_MAX, self.known.wait()).await.is_err()
    }

    fn may_be_asked(&self) -> bool {
        let mut seen = self.seen.lock();
        let is_tried = seen.late > 0 && seen.asked.is_some_and(|at| at.elapsed() <= BEGIN_MAX);
        let may = seen.fault.is_none() && seen.late < LATE_MAX && !seen.rests() && !is_tried;
        seen.asked = if may { Some(Instant::now()) } else { seen.asked };
        may
    }

    /// Records the outcome of a request that started at `began`.
    fn note(&self, began: Instant, trouble: Option<Trouble>, brought_some: bool) {
        let mut seen = self.seen.lock();
        seen.has_answered |= brought_some;
        match trouble {
            None => (seen.has_answered, seen.late) = (true, 0),
            // Concurrent requests that time out together count as one timeout.
            Some(Trouble::Late) if seen.rests_until.is_some_and(|it| began < it) => (),
            Some(Trouble::Late) => {
                seen.rests_until = Some(Instant::now() + REST * (1 << seen.late.min(LATE_MAX)));
                seen.late += 1;
            }
            Some(Trouble::Busy | Trouble::Own) => seen.has_answered = true,
            Some(Trouble::Denied) => (seen.has_answered, seen.late) = (true, LATE_MAX),
            Some(Trouble::Unreachable) => seen.fault = seen.fault.or(Some(Fault::Unreachable)),
            Some(Trouble::WrongBytes) => seen.fault = Some(Fault::WrongBytes),
        }
    }
}

impl Seen {
    fn rests(&self) -> bool {
        self.rests_until.is_some_and(|until| Instant::now() < until)
    }
}

impl RemoteBlobs {
    /// Downloads the blobs that `store` lacks. Concurrent callers share the download of each blob.
    ///
    /// `root` identifies the set of blobs for peer discovery. For a single blob, it defaults to
    /// that blob's digest.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] lists every blob that the server lacks.
    pub(crate) async fn fetch(
        &self,
        store: &Store,
        digests: &[Digest],
        root: Option<Digest>,
    ) -> Result<(), BlobsError> {
        let mut wanted = store.lacks(self.function, digests.to_vec()).await;
        let root = root.or(alone(digests));
        if !is_shared(&wanted) {
            // Register as a source without looking for peers. An agent that already has nearly
            // everything, as after a small commit, is the best source.
            self.announce(digests, root);
        }
        let holders = self.share(&wanted, root).await;
        for _ in 0..FETCH_ROUNDS_MAX {
            if wanted.is_empty() {
                return Ok(());
            }
            let (flight, others) = self.take_off(store.space(), &wanted);
            let fetched = self.fetch_mine(store, flight.digests.clone(), &holders).await;
            // Release these downloads before waiting for other callers, which may be waiting for
            // them.
            drop(flight);
            self.blame(&holders).await;
            fetched?;
            for mut other in others {
                // The channel closes whether or not the download succeeded. The next round checks
                // the store.
                let _ = other.changed().await;
            }
            wanted.retain(|digest| !store.is_listed(self.function, digest));
        }
        if wanted.is_empty() { Ok(()) } else { Err(BlobsError::Missing(wanted)) }
    }

    /// Registers this machine as a source of `root` if the blobs are large enough to share. Returns
    /// the other peers that have them.
    pub(super) async fn share(&self, digests: &[Digest], root: Option<Digest>) -> Vec<Holder> {
        match (&self.peers, root) {
            (Some(peers), Some(root)) if is_shared(digests) => peers.share(root).await,
            _ => Vec::new(),
        }
    }

    /// Like `share`, but does not wait for the list of peers.
    pub(crate) fn announce(&self, digests: &[Digest], root: Option<Digest>) {
        if let Some((peers, root)) = self.peers.as_ref().zip(root).filter(|_| is_shared(digests)) {
            peers.announce(root);
        }
    }

    async fn blame(&self, holders: &[Holder]) {
        for holder in holders {
            let fault = {
                let mut seen = holder.seen.lock();
                let is_silent = !seen.has_answered && seen.late > 0;
                let silence = if seen.late > 1 { Fault::Unreachable } else { Fault::Late };
                let fault = seen.fault.take().or(is_silent.then_some(silence));
                if fault.is_some() {
                    (seen.has_answered, seen.late) = (true, LATE_MAX);
                }
                fault
            };
            if let Some((peers, fault)) = self.peers.as_ref().zip(fault) {
                peers.blame(holder, fault).await;
            }
        }
    }

    /// Claims the blobs that no other caller is downloading. Also returns a completion signal for
    /// each of the remaining blobs.
    fn take_off(&self, space: Space, wanted: &[Digest]) -> (Flight, Vec<watch::Receiver<()>>) {
        let (sender, receiver) = watch::channel(());
        let mut flights = self.inner.flights.lock();
        let (mut mine, mut others) = (Vec::new(), Vec::new());
        for digest in wanted {
            match flights.get(&(space, *digest)) {
                Some(other) => others.push(other.clone()),
                None => {
                    flights.insert((space, *digest), receiver.clone());
                    mine.push(*digest);
                }
            }
        }
        (Flight { inner: Arc::clone(&self.inner), space, digests: mine, _sender: sender }, others)
    }

    async fn fetch_mine(
        &self,
        store: &Store,
        mut digests: Vec<Digest>,
        holders: &[Holder],
    ) -> Result<(), BlobsError> {
        // Sort by digest, so that each batch touches few shard directories on either machine.
        digests.sort_unstable();
        let (small, large): (Vec<Digest>, Vec<Digest>) = digests.into_iter().partition(is_small);
        let mut requests = batches(small);
        requests.extend(large.into_iter().map(|digest| vec![digest]));
        // Resume partial downloads first, and shuffle the rest. Agents that start together then
        // soon have different blobs to exchange.
        let order = RandomState::new();
        requests.sort_by_cached_key(|request| {
            request.first().map(|it| (!self.has_begun(it), order.hash_one(it)))
        });
        let fetch = |(number, mut wanted): (usize, Vec<Digest>)| async move {
            for turn in 0..holders.len() {
                let holder = &holders[(number + turn) % holders.len()];
                let Some(first) = wanted.first() else { break };
                // Only small batches skip an unconfirmed peer. A large blob is worth the full
                // timeout.
                if (is_small(first) && holder.is_in_doubt().await) || !holder.may_be_asked() {
                    continue;
                }
                let (asked, began) = (wanted.clone(), Instant::now());
                let begun = || _ = holder.known.set(());
                let ended = holder.lines.fetch(store, self.function, &mut wanted, begun).await;
                holder.note(began, ended.err(), wanted.len() < asked.len());
                count("peer", &asked, &wanted);
            }
            let lacked = self.request(store, &wanted).await;
            lacked.inspect(|lacked| count("coordinator", &wanted, lacked))
        };
        let requests = stream::iter(requests.into_iter().enumerate()).map(fetch);
        let missing: Vec<Digest> =
            requests.buffer_unordered(CONCURRENT_REQUESTS).try_concat().await?;
        if missing.is_empty() { Ok(()) } else { Err(BlobsError::Missing(missing)) }
    }

    /// Downloads a batch or one large blob from the server. Returns the digests that the server
    /// lacks.
    async fn request(&self, store: &Store, digests: &[Digest]) -> Result<Vec<Digest>, BlobsError> {
        let (store, function) = (store.clone(), self.function);
        match *digests {
            [] => Ok(Vec::new()),
            [large] if !is_small(&large) => {
                Ok(if self.download(store, large).await? { Vec::new() } else { vec![large] })
            }
            _ => {
                let answer = self.read_batch(digests).await?;
                let digests = digests.to_vec();
                off_thread(move || {
                    let got = answer.verified(function, &digests)?;
                    let lacked = got.iter().filter(|it| it.1.is_none()).map(|it| it.0).collect();
                    let blobs = got.into_iter().filter_map(|(it, bytes)| Some((it, bytes?)));
                    Ok(store.put_hashed(function, &Vec::from_iter(blobs)).map(|()| lacked)?)
                })
                .await
            }
        }
    }
}

/// Returns the digest if the list has exactly one element.
pub(super) fn alone(digests: &[Digest]) -> Option<Digest> {
    digests.first().copied().filter(|_| digests.len() == 1)
}

fn is_shared(digests: &[Digest]) -> bool {
    Digest::size_of_all(digests) > SHARED_BYTES_MIN
}

fn count(from: &'static str, wanted: &[Digest], lacked: &[Digest]) {
    let fetched = Digest::size_of_all(wanted).saturating_sub(Digest::size_of_all(lacked));
    metrics::counter!("steading_agent_fetched_bytes_total", "from" => from).increment(fetched);
}

/// A claim on the blobs that one caller is downloading. Dropping the claim wakes the callers that
/// wait for those blobs.
struct Flight {
    inner: Arc<Inner>,
    space: Space,
    digests: Vec<Digest>,
    _sender: watch::Sender<()>,
}

impl Drop for Flight {
    fn drop(&mut self) {
        let mut flights = self.inner.flights.lock();
        for digest in &self.digests {
            flights.remove(&(self.space, *digest));
        }
    }
}
