//! The farm as the backing store of a cache proxy. The cache may change how fast a build is, but
//! never whether the build passes.
//!
//! # Design
//!
//! - A write is acknowledged at once and uploaded in the background. An action result is uploaded
//!   only after all blobs that were written before it.
//! - An upload that the farm does not accept is counted and dropped.
//! - A lookup that the farm does not answer in time is a miss. The proxy then stops asking the farm
//!   for one second, and doubles that backoff after each consecutive failure, up to 128 seconds.
//!   The proxy does not wait for the coordinators to elect a leader, because the build tool has its
//!   own timeout.
//! - The proxy remembers a hit for ten seconds. A coordinator does the same for hits from the
//!   object store. A miss is never remembered.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use steading_base::{Backoff, format_error_chain};
use steading_model::{Digest, DigestFunction};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::recent_results::{RESULT_TTL, RecentResults};
use crate::action_entry::ActionEntry;
use crate::client::actions::{Actions, ActionsError};
use crate::client::error::BlobsError;
use crate::client::remote::RemoteBlobs;
use crate::durable_store::DurableStoreError;
use crate::store::{Pin, Store};

/// Timeout for a request to the farm. ccache gives up after ten seconds and needs two requests. A
/// download gets one extra second for every `SLOWEST_BYTES_A_SECOND` bytes.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(4_500);
const SLOWEST_BYTES_A_SECOND: u64 = 256 << 10;

/// Concurrent downloads share bandwidth, so their extra time is multiplied by the number of
/// downloads, up to this factor.
const TIMEOUT_FACTOR_MAX: usize = 16;

/// How long the farm is skipped after a failed request.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(128));

/// Maximum number of attempts for an upload. The delay doubles after each attempt, so the retries
/// outlast a leader election.
const TRIES_MAX: u32 = 5;
const UPLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// Limits of the upload queue: the number of blobs, and the total encoded size of results. Queued
/// blobs are also limited to half of the local store.
const BLOBS_MAX: usize = 500_000;
const RESULT_BYTES_MAX: usize = 64 << 20;
const RESULT_BYTES_MIN: usize = 512;

/// Maximum number of uploaded digests to remember, which takes about 8 MiB. A blob whose digest was
/// forgotten counts toward the upload limit again if it is queued again.
const CHARGED_BLOBS_MAX: usize = 100_000;

/// Blobs above this size are uploaded individually. The next two constants limit the concurrent
/// uploads of blobs and of results.
const LARGE_BYTES_MIN: u64 = 16 << 20;
const UPLOADS_AT_ONCE: usize = 4;
const RESULTS_AT_ONCE: usize = 32;

const UPLOAD_LIMIT_EXCEEDED: &str = "the job exceeded its cache upload limit";
const QUEUE_FULL: &str =
    "pending uploads exceeded the upload queue's limits or half of this machine's blob store";

/// Statistics of a cache proxy's requests to the farm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyStats {
    pub hits: u64,
    pub misses: u64,
    /// The number of results that the farm stored, and the number that it did not.
    pub stored: u64,
    pub lost: u64,
    /// The most recent error.
    pub last_error: Option<String>,
}

type Key = (String, DigestFunction, Digest);

#[derive(Debug)]
pub(crate) struct Upstream {
    store: Store,
    blobs: RemoteBlobs,
    actions: Actions,
    /// Recent hits from the farm. Build tools often check that an entry exists and then request it.
    hits: RecentResults,
    queue: Mutex<Queue>,
    /// Whether any upload is queued or in progress.
    is_busy: watch::Sender<bool>,
    /// The number of consecutive failures, and the time at which the current backoff ends.
    backoff: Mutex<(u32, Option<Instant>)>,
    /// Each running download holds a reference, so the reference count tracks the number of
    /// downloads.
    downloads: Arc<()>,
    pub(crate) stats: watch::Sender<ProxyStats>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: UploadBatch,
    /// The action results in the batch that is being uploaded. The batch's blobs and pins are held
    /// by the upload loop.
    sent: Arc<HashMap<Key, ActionEntry>>,
    bytes_sent: u64,
    /// Bytes remaining of the proxy's upload limit.
    bytes_left: u64,
    /// Blobs already charged to `bytes_left`, with the time at which the farm last confirmed having
    /// each blob. Build tools query the same blobs repeatedly.
    charged: HashMap<(DigestFunction, Digest), Option<Instant>>,
    /// Number of results written so far. A lookup that overlaps a write is not cached, because its
    /// response may be stale.
    puts: u64,
    /// The reason why a blob was dropped from the queue. Cleared when the reason is reported.
    dropped: Option<&'static str>,
}

#[derive(Debug, Default)]
struct UploadBatch {
    blobs: BTreeMap<DigestFunction, BTreeSet<Digest>>,
    pins: Vec<Pin>,
    results: HashMap<Key, ActionEntry>,
    bytes: u64,
    result_bytes: usize,
}

impl Upstream {
    pub(crate) fn new(store: Store, blobs: RemoteBlobs, actions: Actions, bytes_left: u64) -> Self {
        let (queue, resting) =
            (Mutex::new(Queue { bytes_left, ..Queue::default() }), Mutex::default());
        let (is_busy, fared) = (watch::Sender::new(false), watch::Sender::default());
        let (hits, line) = Default::default();
        Self {
            store,
            blobs,
            actions,
            hits,
            queue,
            is_busy,
            backoff: resting,
            downloads: line,
            stats: fared,
        }
    }

    /// Queues the locally stored blobs among `digests` for upload, unless the farm is known to have
    /// them. Returns the digests that the local store lacks.
    pub(crate) async fn enqueue_blobs(
        &self,
        function: DigestFunction,
        mut digests: Vec<Digest>,
    ) -> Vec<Digest> {
        let _pin = self.store.pin(function, &digests);
        let lacked = self.store.missing_async(function, digests.clone()).await;
        let is_lacked: BTreeSet<&Digest> = lacked.iter().collect();
        let Queue { waiting, bytes_sent, bytes_left, charged: paid, dropped, .. } =
            &mut *self.queue.lock();
        let blobs = waiting.blobs.entry(function).or_default();
        digests.retain(|digest| {
            let known = paid.get(&(function, *digest)).copied();
            let is_there = known.flatten().is_some_and(|at| at.elapsed() < RESULT_TTL);
            if is_there || is_lacked.contains(digest) || blobs.contains(digest) {
                return false;
            }
            let (bytes, price) = (waiting.bytes + digest.size, known.map_or(digest.size, |_| 0));
            // Drop the blob. The farm will reject the results that reference it, and those
            // rejections are counted.
            if blobs.len() >= BLOBS_MAX
                || bytes + *bytes_sent > self.store.bytes_max() / 2
                || price > *bytes_left
            {
                *dropped =
                    Some(if price > *bytes_left { UPLOAD_LIMIT_EXCEEDED } else { QUEUE_FULL });
                return false;
            }
            if paid.len() >= CHARGED_BLOBS_MAX {
                paid.clear();
            }
            paid.insert((function, *digest), None);
            *bytes_left -= price;
            waiting.bytes = bytes;
            blobs.insert(*digest)
        });
        if !digests.is_empty() {
            waiting.pins.push(self.store.pin(function, &digests));
            self.is_busy.send_replace(true);
        }
        lacked
    }

    /// Returns the digests that the build tool must upload.
    pub(crate) async fn missing(
        &self,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Vec<Digest> {
        let lacked = self.enqueue_blobs(function, digests).await;
        if lacked.is_empty() {
            return lacked;
        }
        let blobs = self.blobs.with_digest_function(function);
        let missing = self.query(blobs.missing(&lacked)).await;
        missing.unwrap_or(lacked)
    }

    /// Downloads blobs from the farm into the local store.
    ///
    /// This ignores the backoff, because the blobs belong to hits that the proxy has already
    /// reported. A failed download returns an error instead of a missing blob, because build tools
    /// retry after an error but give up on a missing blob.
    pub(crate) async fn fetch(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<(), DurableStoreError> {
        let lacked = self.store.missing_async(function, digests.to_vec()).await;
        if lacked.is_empty() {
            return Ok(());
        }
        let seconds = lacked.iter().map(|it| it.size as f64 / SLOWEST_BYTES_A_SECOND as f64).sum();
        let mut more = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        let fetch = async {
            match self.blobs.with_digest_function(function).fetch(&self.store, &lacked, None).await
            {
                Err(BlobsError::Missing(_)) => {
                    // The farm has lost a blob. It now stops returning the results that reference
                    // the blob, so forget the cached hits, which may include those results.
                    self.hits.clear();
                    Ok(Ok(()))
                }
                // A local disk error must not trigger the backoff for the farm.
                Err(BlobsError::Store(error)) => {
                    self.record_error(format_error_chain(&error));
                    Ok(Err(error.into()))
                }
                fetched => fetched.map(Ok),
            }
        };
        let late = async {
            let line = Arc::clone(&self.downloads);
            sleep(REQUEST_TIMEOUT).await;
            while !more.is_zero() {
                let sharers = (Arc::strong_count(&line) - 1).min(TIMEOUT_FACTOR_MAX);
                let second = more.min(Duration::from_secs(1));
                sleep(second * sharers as u32).await;
                more -= second;
            }
        };
        let fetched = self.query_until(late, Box::pin(fetch)).await;
        fetched.ok_or(DurableStoreError::Busy("the farm is not responding"))?
    }

    pub(crate) async fn get_action(&self, key: Key) -> Option<ActionEntry> {
        let (own, puts) = {
            let Queue { waiting, sent, puts, .. } = &*self.queue.lock();
            (waiting.results.get(&key).or_else(|| sent.get(&key)).cloned(), *puts)
        };
        let key = (self.store.space(), key.0, key.1, key.2);
        let found = match own.or_else(|| self.hits.get(&key)) {
            Some(known) => Some(known),
            None => {
                let found = self.query(self.actions.get(&key.1, key.2, &key.3)).await;
                let (found, queue) = (found.flatten(), self.queue.lock());
                if let Some(entry) = found.as_ref().filter(|_| queue.puts == puts) {
                    self.hits.insert(key, entry);
                }
                found
            }
        };
        self.count(|it| if found.is_some() { &mut it.hits } else { &mut it.misses });
        found
    }

    pub(crate) fn put_action(&self, key: Key, entry: ActionEntry) {
        let Queue { waiting, bytes_left, puts, .. } = &mut *self.queue.lock();
        self.hits.remove(&(self.store.space(), key.0.clone(), key.1, key.2));
        *puts += 1;
        let bytes = prost::Message::encoded_len(&entry.result).max(RESULT_BYTES_MIN);
        let Some(left) = bytes_left.checked_sub(bytes as u64) else {
            return self.record_lost(UPLOAD_LIMIT_EXCEEDED.to_owned());
        };
        *bytes_left = left;
        if waiting.result_bytes + bytes > RESULT_BYTES_MAX {
            return self.record_lost(QUEUE_FULL.to_owned());
        }
        waiting.result_bytes += bytes;
        waiting.results.insert(key, entry);
        self.is_busy.send_replace(true);
    }

    /// Records that a written entry will not reach the farm.
    pub(crate) fn record_lost(&self, why: String) {
        self.record_error(why);
        self.count(|it| &mut it.lost);
    }

    /// Removes a counted hit whose content the build tool did not receive, and counts a miss if
    /// `is_miss` is set.
    pub(crate) fn retract_hit(&self, is_miss: bool) {
        self.stats.send_if_modified(|it| {
            (it.hits, it.misses) = (it.hits.saturating_sub(1), it.misses + u64::from(is_miss));
            false
        });
    }

    /// Waits until no upload is queued or in progress.
    pub(crate) async fn drained(&self) {
        let _ = self.is_busy.subscribe().wait_for(|is_busy| !is_busy).await;
    }

    /// Uploads queued blobs and results. This loop never returns.
    pub(crate) async fn run(&self) {
        let mut is_busy = self.is_busy.subscribe();
        while is_busy.wait_for(|is_busy| *is_busy).await.is_ok() {
            let (round, results) = {
                let mut queue = self.queue.lock();
                let mut round = std::mem::take(&mut queue.waiting);
                (queue.sent, queue.bytes_sent) =
                    (Arc::new(std::mem::take(&mut round.results)), round.bytes);
                if round.pins.is_empty() && queue.sent.is_empty() {
                    self.is_busy.send_replace(false);
                }
                (round, Arc::clone(&queue.sent))
            };
            // Once the farm is found unavailable, skip the rest of the batch instead of retrying
            // thousands of uploads.
            let is_unavailable = &Mutex::new(false);
            for (function, digests) in round.blobs {
                // Upload large blobs individually, so that one rejection does not fail other blobs.
                let (large, small): (Vec<_>, _) =
                    digests.into_iter().partition(|it| it.size > LARGE_BYTES_MIN);
                let groups: Vec<Vec<Digest>> =
                    large.into_iter().map(|it| vec![it]).chain([small]).collect();
                let blobs = &self.blobs.with_digest_function(function).resuming();
                let send = |group: Vec<Digest>| async move {
                    let upload = || Box::pin(blobs.upload(&self.store, &group, None));
                    let is_sent = !*is_unavailable.lock()
                        && self.upload_with_retries(BlobsError::is_short_lived, upload).await;
                    *is_unavailable.lock() |= !is_sent && self.is_backing_off();
                    let (paid, at) = (&mut self.queue.lock().charged, is_sent.then(Instant::now));
                    for digest in group {
                        paid.entry((function, digest)).and_modify(|it| *it = at);
                    }
                };
                stream::iter(groups).for_each_concurrent(UPLOADS_AT_ONCE, send).await;
            }
            let (results, lost) = (&*results, self.stats.borrow().lost);
            let keys: Vec<Key> = results.keys().cloned().collect();
            let send = |key: Key| async move {
                let put = || self.actions.put(&key.0, key.1, &key.2, results[&key].result.clone());
                let is_kept = !*is_unavailable.lock()
                    && self.upload_with_retries(ActionsError::is_transient, put).await;
                *is_unavailable.lock() |= !is_kept && self.is_backing_off();
                self.count(|it| if is_kept { &mut it.stored } else { &mut it.lost });
            };
            stream::iter(keys).for_each_concurrent(RESULTS_AT_ONCE, send).await;
            // If the queue dropped a blob, the farm rejects the results that reference it, and its
            // error mentions only a missing blob. Report why the blob was dropped instead.
            let is_refused = self.stats.borrow().lost > lost && !self.is_backing_off();
            let dropped = self.queue.lock().dropped.take_if(|_| is_refused);
            if let Some(why) = dropped {
                self.record_error(why.to_owned());
            }
        }
    }

    /// Runs an upload with retries. Returns whether the farm accepted the upload.
    async fn upload_with_retries<
        E: std::error::Error + 'static,
        F: Future<Output = Result<(), E>>,
    >(
        &self,
        is_transient: impl Fn(&E) -> bool,
        send: impl Fn() -> F,
    ) -> bool {
        for tries in 1.. {
            let Err(error) = send().await else { return true };
            if !is_transient(&error) || tries == TRIES_MAX {
                if tries == TRIES_MAX {
                    self.start_backoff();
                }
                self.record_error(format_error_chain(&error));
                break;
            }
            sleep(UPLOAD_BACKOFF.delay(tries - 1)).await;
        }
        false
    }

    /// Sends a request to the farm. Returns `None` during a backoff, and after an error or timeout.
    async fn query<T, E: std::error::Error + 'static>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        if self.is_backing_off() {
            None
        } else {
            self.query_until(sleep(REQUEST_TIMEOUT), request).await
        }
    }

    async fn query_until<T, E: std::error::Error + 'static>(
        &self,
        late: impl Future<Output = ()>,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        let why = tokio::select! {
            biased;
            answer = request => match answer {
                Ok(answer) => {
                    *self.backoff.lock() = (0, None);
                    return Some(answer);
                }
                Err(error) => format_error_chain(&error),
            },
            () = late => {
                // A busy farm is still reachable and serves small requests, so do not back off.
                if self.blobs.is_busy() {
                    self.record_error("the farm has too many transfers in progress".to_owned());
                    return None;
                }
                "the request to the farm timed out".to_owned()
            }
        };
        self.start_backoff();
        self.record_error(why);
        None
    }

    fn is_backing_off(&self) -> bool {
        self.backoff.lock().1.is_some_and(|until| Instant::now() < until)
    }

    /// Starts a backoff. Failures during a backoff do not extend it.
    fn start_backoff(&self) {
        if !self.is_backing_off() {
            let (failures, until) = &mut *self.backoff.lock();
            *until = Some(Instant::now() + BACKOFF.delay(*failures));
            *failures = failures.saturating_add(1);
        }
    }

    fn record_error(&self, why: String) {
        let why = Some(why);
        self.stats.send_if_modified(|it| std::mem::replace(&mut it.last_error, why.clone()) != why);
    }

    /// Increments a counter without notifying subscribers.
    fn count(&self, which: impl FnOnce(&mut ProxyStats) -> &mut u64) {
        self.stats.send_if_modified(|fared| {
            *which(fared) += 1;
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreOptions;

    #[tokio::test(start_paused = true)]
    async fn busy_farm_does_not_trigger_backoff() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(dir.path(), options).unwrap();
        let busy = tower::service_fn(|_| {
            std::future::ready(Ok(crate::transport::memory_budget::busy("no room").into_http()))
        });
        let farm =
            Upstream::new(store, RemoteBlobs::new(busy, String::new()), Actions::remote(busy), 0);
        farm.fetch(DigestFunction::Blake3, &[Digest { hash: [1; 32], size: 1 << 20 }])
            .await
            .unwrap_err();
        assert!(!farm.is_backing_off());
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_downloads_get_a_longer_but_bounded_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(dir.path(), options).unwrap();
        let silent = tower::service_fn(|_| std::future::pending());
        let farm = &Upstream::new(
            store,
            RemoteBlobs::new(silent, String::new()),
            Actions::remote(silent),
            0,
        );
        for (fetches, seconds) in [(1, 10), (4, 40), (100, 160)] {
            let began = Instant::now();
            let fetch = |number| async move {
                let digest = Digest { hash: [number; 32], size: 10 * SLOWEST_BYTES_A_SECOND };
                farm.fetch(DigestFunction::Blake3, &[digest]).await.unwrap_err();
                assert_eq!(began.elapsed().saturating_sub(REQUEST_TIMEOUT).as_secs(), seconds);
            };
            stream::iter(0..fetches).for_each_concurrent(None, fetch).await;
        }
    }
}
