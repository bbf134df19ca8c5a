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
use steading_base::{Backoff, off_thread};
use steading_model::{Digest, Space};
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, timeout_at};

use super::{CONCURRENT_REQUESTS, Inner, RemoteBlobs, batches, is_small};
use crate::client::error::BlobsError;
use crate::peer::client::FIRST_BYTE_TIMEOUT;
use crate::peer::{PeerClient, PeerError};
use crate::store::Store;

/// Downloads up to this total size skip the search for peers.
const SHARED_BYTES_MIN: u64 = if cfg!(test) { 0 } else { 16 << 20 };

/// How long batches wait for a peer to answer its first request, before they skip that peer. This
/// is several times the duration of a handshake within an availability zone.
const FIRST_RESPONSE_WAIT: Duration = Duration::from_millis(50);

/// Backoff after a peer times out, which doubles with each consecutive timeout. After
/// `TIMEOUTS_MAX` timeouts the peer is no longer used.
const PEER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
const TIMEOUTS_MAX: u32 = 5;

/// Maximum number of rounds of waiting for blobs that other callers are downloading.
const FETCH_ROUNDS_MAX: usize = 16;

/// The blobs that are being downloaded. Each channel closes when its download ends.
pub(super) type ActiveDownloads = Mutex<HashMap<(Space, Digest), watch::Receiver<()>>>;

/// Peer discovery for trees and blobs. Implementations must respond quickly, and return no peers if
/// they cannot.
#[tonic::async_trait]
pub trait Peers: fmt::Debug + Send + Sync {
    /// Registers this machine as a peer that has, or will soon have, the tree or blob `root`.
    /// Returns the peers that registered earlier.
    async fn share(&self, root: Digest) -> Vec<SourcePeer>;

    /// Like `share`, but does not wait for a response. The registration may be lost.
    fn announce(&self, _root: Digest) {}

    /// Reports a faulty peer, so that the peer is not suggested again for a period that depends on
    /// the fault.
    async fn report_fault(&self, holder: &SourcePeer, fault: PeerFault);
}

/// The way in which a peer misbehaved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerFault {
    /// The peer timed out once without sending any blob. This is treated as momentary load unless
    /// it recurs.
    Late,
    Unreachable,
    WrongBytes,
}

/// A peer agent that may have the requested blobs.
#[derive(Debug)]
pub struct SourcePeer {
    pub name: String,
    pub client: PeerClient,
    health: Mutex<PeerHealth>,
    first_asked: OnceLock<Instant>,
    /// Set once the first request has received a response or failed.
    first_outcome: SetOnce<()>,
}

/// A peer's behaviour during one fetch.
#[derive(Debug, Default)]
struct PeerHealth {
    has_answered: bool,
    /// The number of consecutive timeouts, and the end of the current backoff.
    timeouts: u32,
    backoff_until: Option<Instant>,
    /// Start time of the latest request. After a backoff, only one request probes the peer while
    /// the other requests skip it.
    asked: Option<Instant>,
    fault: Option<PeerFault>,
}

impl SourcePeer {
    /// Creates a peer that has not been contacted yet.
    pub fn new(name: String, lines: PeerClient) -> Self {
        Self {
            name,
            client: lines,
            health: Mutex::default(),
            first_asked: OnceLock::new(),
            first_outcome: SetOnce::new(),
        }
    }

    /// Whether another batch is still waiting for this peer's first response. Skipping such a peer
    /// keeps a firewall that drops packets from stalling every batch.
    async fn is_unconfirmed(&self) -> bool {
        if self.first_asked.set(Instant::now()).is_ok() {
            return false;
        }
        timeout_at(*self.first_asked.wait() + FIRST_RESPONSE_WAIT, self.first_outcome.wait())
            .await
            .is_err()
    }

    fn is_available(&self) -> bool {
        let mut seen = self.health.lock();
        let is_tried =
            seen.timeouts > 0 && seen.asked.is_some_and(|at| at.elapsed() <= FIRST_BYTE_TIMEOUT);
        let may = seen.fault.is_none()
            && seen.timeouts < TIMEOUTS_MAX
            && !seen.is_backing_off()
            && !is_tried;
        seen.asked = if may { Some(Instant::now()) } else { seen.asked };
        may
    }

    /// Records the outcome of a request that started at `began`.
    fn record_outcome(&self, began: Instant, trouble: Option<PeerError>, brought_some: bool) {
        let mut seen = self.health.lock();
        seen.has_answered |= brought_some;
        match trouble {
            None => (seen.has_answered, seen.timeouts) = (true, 0),
            // Concurrent requests that time out together count as one timeout.
            Some(PeerError::TimedOut) if seen.backoff_until.is_some_and(|it| began < it) => (),
            Some(PeerError::TimedOut) => {
                seen.backoff_until = Some(Instant::now() + PEER_BACKOFF.delay(seen.timeouts));
                seen.timeouts += 1;
            }
            Some(PeerError::Busy | PeerError::Local) => seen.has_answered = true,
            Some(PeerError::Denied) => (seen.has_answered, seen.timeouts) = (true, TIMEOUTS_MAX),
            Some(PeerError::Unreachable) => {
                seen.fault = seen.fault.or(Some(PeerFault::Unreachable))
            }
            Some(PeerError::WrongBytes) => seen.fault = Some(PeerFault::WrongBytes),
        }
    }
}

impl PeerHealth {
    fn is_backing_off(&self) -> bool {
        self.backoff_until.is_some_and(|until| Instant::now() < until)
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
        let mut wanted = store.missing_async(self.function, digests.to_vec()).await;
        let root = root.or(sole_digest(digests));
        if !is_worth_sharing(&wanted) {
            // Too little is missing to look for peers, but still offer the blobs to other agents.
            // An agent that already has nearly everything, as after a small commit, is the best
            // peer to download from.
            self.announce(digests, root);
        }
        let holders = self.share(&wanted, root).await;
        for _ in 0..FETCH_ROUNDS_MAX {
            if wanted.is_empty() {
                return Ok(());
            }
            let (claim, others) = self.claim_downloads(store.space(), &wanted);
            let fetched = self.fetch_claimed(store, claim.digests.clone(), &holders).await;
            // Release the claim before waiting for other callers, because those callers may be
            // waiting for the claimed blobs.
            drop(claim);
            self.report_faults(&holders).await;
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

    /// Offers the blobs of `root` to other agents, if the blobs are large enough to share. Returns
    /// the other peers that have them.
    pub(super) async fn share(&self, digests: &[Digest], root: Option<Digest>) -> Vec<SourcePeer> {
        match (&self.peers, root) {
            (Some(peers), Some(root)) if is_worth_sharing(digests) => peers.share(root).await,
            _ => Vec::new(),
        }
    }

    /// Like `share`, but does not wait for the list of peers.
    pub(crate) fn announce(&self, digests: &[Digest], root: Option<Digest>) {
        if let Some((peers, root)) =
            self.peers.as_ref().zip(root).filter(|_| is_worth_sharing(digests))
        {
            peers.announce(root);
        }
    }

    async fn report_faults(&self, holders: &[SourcePeer]) {
        for holder in holders {
            let fault = {
                let mut seen = holder.health.lock();
                let is_silent = !seen.has_answered && seen.timeouts > 0;
                let silence =
                    if seen.timeouts > 1 { PeerFault::Unreachable } else { PeerFault::Late };
                let fault = seen.fault.take().or(is_silent.then_some(silence));
                if fault.is_some() {
                    (seen.has_answered, seen.timeouts) = (true, TIMEOUTS_MAX);
                }
                fault
            };
            if let Some((peers, fault)) = self.peers.as_ref().zip(fault) {
                peers.report_fault(holder, fault).await;
            }
        }
    }

    /// Claims the blobs that no other caller is downloading. Also returns a completion signal for
    /// each of the remaining blobs.
    fn claim_downloads(
        &self,
        space: Space,
        wanted: &[Digest],
    ) -> (DownloadClaim, Vec<watch::Receiver<()>>) {
        let (sender, receiver) = watch::channel(());
        let mut downloads = self.inner.downloads.lock();
        let (mut mine, mut others) = (Vec::new(), Vec::new());
        for digest in wanted {
            match downloads.get(&(space, *digest)) {
                Some(other) => others.push(other.clone()),
                None => {
                    downloads.insert((space, *digest), receiver.clone());
                    mine.push(*digest);
                }
            }
        }
        (
            DownloadClaim { inner: Arc::clone(&self.inner), space, digests: mine, _sender: sender },
            others,
        )
    }

    async fn fetch_claimed(
        &self,
        store: &Store,
        mut digests: Vec<Digest>,
        holders: &[SourcePeer],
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
            request.first().map(|it| (!self.has_partial_download(it), order.hash_one(it)))
        });
        let fetch = |(number, mut wanted): (usize, Vec<Digest>)| async move {
            for turn in 0..holders.len() {
                let holder = &holders[(number + turn) % holders.len()];
                let Some(first) = wanted.first() else { break };
                // A batch of small blobs skips a peer that has not answered any request yet. A
                // large blob is worth waiting for the peer's full timeout.
                if (is_small(first) && holder.is_unconfirmed().await) || !holder.is_available() {
                    continue;
                }
                let (asked, began) = (wanted.clone(), Instant::now());
                let begun = || _ = holder.first_outcome.set(());
                let ended = holder.client.fetch(store, self.function, &mut wanted, begun).await;
                holder.record_outcome(began, ended.err(), wanted.len() < asked.len());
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
pub(super) fn sole_digest(digests: &[Digest]) -> Option<Digest> {
    digests.first().copied().filter(|_| digests.len() == 1)
}

fn is_worth_sharing(digests: &[Digest]) -> bool {
    Digest::total_size(digests) > SHARED_BYTES_MIN
}

fn count(from: &'static str, wanted: &[Digest], lacked: &[Digest]) {
    let fetched = Digest::total_size(wanted).saturating_sub(Digest::total_size(lacked));
    metrics::counter!("steading_agent_fetched_bytes_total", "from" => from).increment(fetched);
}

/// A claim on the blobs that one caller is downloading. Dropping the claim wakes the callers that
/// wait for those blobs.
struct DownloadClaim {
    inner: Arc<Inner>,
    space: Space,
    digests: Vec<Digest>,
    _sender: watch::Sender<()>,
}

impl Drop for DownloadClaim {
    fn drop(&mut self) {
        let mut downloads = self.inner.downloads.lock();
        for digest in &self.digests {
            downloads.remove(&(self.space, *digest));
        }
    }
}
