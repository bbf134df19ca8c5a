//! Blobs into a store: from other agents as far as they have them at once, and from the server.
//!
//! Peers only save bytes. What a holder lacks, refuses or does not begin to send in time is asked of the next one, and in
//! the end of the server; whatever comes is hashed. So a holder may still be fetching, have evicted half, hang or lie.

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

/// For less than this nobody is asked who has it, bytes.
const SHARED_BYTES_MIN: u64 = if cfg!(test) { 0 } else { 16 << 20 };

/// How long batches wait for a holder's first word to another one: a handshake within a zone, several times over.
const FIRST_WORD_MAX: Duration = Duration::from_millis(50);

/// For how long a holder that was late is not asked; twice as long each time in a row, and after so many not at all.
const REST: Duration = Duration::from_millis(250);
const LATE_MAX: u32 = 5;

/// How often blobs that somebody else was fetching are looked for again.
const FETCH_ROUNDS_MAX: usize = 16;

/// Blobs that somebody is fetching; the sender is dropped when they are done.
pub(super) type Flights = Mutex<HashMap<(Space, Digest), watch::Receiver<()>>>;

/// Knows who else has something. Its answers come soon, or are empty.
#[tonic::async_trait]
pub trait Peers: fmt::Debug + Send + Sync {
    /// Says that this machine has this tree or blob, or is about to. Answers who said so before.
    async fn share(&self, root: Digest) -> Vec<Holder>;

    /// The same without waiting. It may be lost.
    fn announce(&self, _root: Digest) {}

    /// The holder is not to be named again for a while, as the fault deserves.
    async fn blame(&self, holder: &Holder, fault: Fault);
}

/// What a holder did wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Once, and it brought nothing: a busy moment, unless that happens again.
    Late,
    Unreachable,
    WrongBytes,
}

/// Another agent that may have what is wanted.
#[derive(Debug)]
pub struct Holder {
    pub name: String,
    pub lines: Lines,
    seen: Mutex<Seen>,
    first_asked: OnceLock<Instant>,
    /// An answer has begun, or was waited for in vain.
    known: SetOnce<()>,
}

/// Within one fetch.
#[derive(Debug, Default)]
struct Seen {
    has_answered: bool,
    /// How often it was late in a row, and until when it rests for that.
    late: u32,
    rests_until: Option<Instant>,
    /// After its rest one request tries it, and the others go on.
    asked: Option<Instant>,
    fault: Option<Fault>,
}

impl Holder {
    /// One that was not asked yet.
    pub fn new(name: String, lines: Lines) -> Self {
        Self {
            name,
            lines,
            seen: Mutex::default(),
            first_asked: OnceLock::new(),
            known: SetOnce::new(),
        }
    }

    /// Whether another batch is still finding out if anybody is there. Else all would stand at a closed firewall.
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

    /// How a request ended. `began`: when.
    fn note(&self, began: Instant, trouble: Option<Trouble>, brought_some: bool) {
        let mut seen = self.seen.lock();
        seen.has_answered |= brought_some;
        match trouble {
            None => (seen.has_answered, seen.late) = (true, 0),
            // Those that were late together count once.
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
    /// Fetches into the store what it lacks of these blobs, each once however many ask. `root`: what others
    /// know all of them by; a blob that is wanted alone is its own.
    ///
    /// # Errors
    ///
    /// [`BlobsError::Missing`] names all that the server lacks.
    pub(crate) async fn fetch(
        &self,
        store: &Store,
        digests: &[Digest],
        root: Option<Digest>,
    ) -> Result<(), BlobsError> {
        let mut wanted = store.lacks(self.function, digests.to_vec()).await;
        let root = root.or(alone(digests));
        if !is_shared(&wanted) {
            // Who lacks little or nothing, as after a small commit, is the best holder.
            self.announce(digests, root);
        }
        let holders = self.share(&wanted, root).await;
        for _ in 0..FETCH_ROUNDS_MAX {
            if wanted.is_empty() {
                return Ok(());
            }
            let (flight, others) = self.take_off(store.space(), &wanted);
            let fetched = self.fetch_mine(store, flight.digests.clone(), &holders).await;
            // Landed before waiting for others, who may wait for these.
            drop(flight);
            self.blame(&holders).await;
            fetched?;
            for mut other in others {
                // Closed, whether they got it or not: the next round tells.
                let _ = other.changed().await;
            }
            wanted.retain(|digest| !store.is_listed(self.function, digest));
        }
        if wanted.is_empty() { Ok(()) } else { Err(BlobsError::Missing(wanted)) }
    }

    /// Says that this machine has these blobs, or will, if they are worth it. Answers who else does.
    pub(super) async fn share(&self, digests: &[Digest], root: Option<Digest>) -> Vec<Holder> {
        match (&self.peers, root) {
            (Some(peers), Some(root)) if is_shared(digests) => peers.share(root).await,
            _ => Vec::new(),
        }
    }

    /// The same without an answer.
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

    /// Takes those of the blobs that nobody is fetching; of the others, their end.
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
        // Those of a batch lie in few folders, here and there.
        digests.sort_unstable();
        let (small, large): (Vec<Digest>, Vec<Digest>) = digests.into_iter().partition(is_small);
        let mut requests = batches(small);
        requests.extend(large.into_iter().map(|digest| vec![digest]));
        // An order of its own: those who begin together soon have something for each other.
        let order = RandomState::new();
        requests.sort_by_cached_key(|request| {
            request.first().map(|it| (!self.has_begun(it), order.hash_one(it)))
        });
        let fetch = |(number, mut wanted): (usize, Vec<Digest>)| async move {
            for turn in 0..holders.len() {
                let holder = &holders[(number + turn) % holders.len()];
                let Some(first) = wanted.first() else { break };
                // A large blob is worth the whole wait.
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

    /// Fetches a batch, or one large blob. Answers what the server lacks.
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

/// The one of a list of one.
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

/// Blobs that this caller is fetching. However it ends, those who wait for it go on.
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
