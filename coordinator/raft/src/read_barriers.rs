//! Tracks pending read barriers. They are batched into Raft ReadIndex requests, retried if a
//! request or response is lost, and failed after a timeout.
//!
//! Each request has a context that is unique in the cluster: the replica ID, the process ID and a
//! sequence number. If a context were reused, the leader would answer the second request with the
//! stale index of the first.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::ProposeError;

/// Delivers the outcome of a read barrier to its caller.
pub(crate) type ReadWaiter = oneshot::Sender<Result<(), ProposeError>>;

/// Interval after which an unanswered request is repeated.
const RETRY_TICKS: u64 = 4;

/// Timeout for a read barrier.
const WAIT_TICKS_MAX: u64 = 80;

/// Length of a request's context: the replica ID, the process ID and the sequence number.
const CONTEXT_BYTES: usize = 24;

/// A pending read barrier.
#[derive(Debug)]
struct Waiting {
    reader: ReadWaiter,
    /// True if the barrier requires this replica to be the leader.
    lead: bool,
    /// The tick at which the barrier was requested.
    since: u64,
}

/// The pending read barriers, grouped by stage.
#[derive(Debug)]
pub(crate) struct PendingReads {
    replica: u64,
    start: u64,
    /// The sequence number of the last request. `asked_at` is the tick at which it was sent.
    last: u64,
    asked_at: u64,
    new: Vec<Waiting>,
    /// Barriers keyed by the first request sent after they arrived. The response to that request or
    /// to any later request confirms them.
    asked: BTreeMap<u64, Vec<Waiting>>,
    /// Confirmed barriers, keyed by the index that must be applied before they complete.
    ready: BTreeMap<u64, Vec<ReadWaiter>>,
}

impl PendingReads {
    /// `start` must be unique among all processes that have run as this replica.
    pub(crate) const fn new(replica: u64, start: u64) -> Self {
        Self {
            replica,
            start,
            last: 0,
            asked_at: 0,
            new: Vec::new(),
            asked: BTreeMap::new(),
            ready: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, reads: Vec<ReadWaiter>, lead: bool, tick: u64) {
        self.new.extend(reads.into_iter().map(|reader| Waiting { reader, lead, since: tick }));
    }

    /// Returns the context for a new ReadIndex request, if one is due.
    pub(crate) fn next_request(&mut self, tick: u64) -> Option<Vec<u8>> {
        let again = !self.asked.is_empty() && tick >= self.asked_at + RETRY_TICKS;
        if self.new.is_empty() && !again {
            return None;
        }
        self.last += 1;
        self.asked_at = tick;
        if !self.new.is_empty() {
            self.asked.insert(self.last, std::mem::take(&mut self.new));
        }
        let parts = [self.replica, self.start, self.last];
        Some(parts.iter().flat_map(|part| part.to_be_bytes()).collect())
    }

    /// Records the leader's response to a ReadIndex request.
    pub(crate) fn record_response(&mut self, context: &[u8], index: u64) {
        let Some(number) = self.number(context) else { return };
        let later = self.asked.split_off(&(number + 1));
        let now = std::mem::replace(&mut self.asked, later).into_values().flatten();
        let now = now.map(|waiting| waiting.reader);
        self.ready.entry(index).or_default().extend(now);
    }

    /// Removes and returns the barriers whose index has been applied.
    pub(crate) fn take_completed(
        &mut self,
        applied: u64,
    ) -> impl Iterator<Item = ReadWaiter> + use<> {
        let later = self.ready.split_off(&(applied + 1));
        std::mem::replace(&mut self.ready, later).into_values().flatten()
    }

    /// Removes and returns the barriers that require this replica to be the leader.
    pub(crate) fn take_leader_only(&mut self) -> Vec<ReadWaiter> {
        self.take(|waiting| waiting.lead)
    }

    /// Removes and returns the barriers that have timed out.
    pub(crate) fn take_timed_out(&mut self, tick: u64) -> Vec<ReadWaiter> {
        self.take(|waiting| tick >= waiting.since + WAIT_TICKS_MAX)
    }

    fn take(&mut self, which: impl Fn(&Waiting) -> bool) -> Vec<ReadWaiter> {
        let mut taken = Vec::new();
        for list in std::iter::once(&mut self.new).chain(self.asked.values_mut()) {
            if list.iter().any(&which) {
                let (out, stay) = std::mem::take(list).into_iter().partition(&which);
                *list = stay;
                taken.extend(Vec::into_iter(out).map(|waiting| waiting.reader));
            }
        }
        self.asked.retain(|_, list| !list.is_empty());
        taken
    }

    fn number(&self, context: &[u8]) -> Option<u64> {
        let context: &[u8; CONTEXT_BYTES] = context.try_into().ok()?;
        let part = |at: usize| {
            context.get(at..at + 8).and_then(<[u8]>::first_chunk).map(|it| u64::from_be_bytes(*it))
        };
        let ours = part(0)? == self.replica && part(8)? == self.start;
        ours.then(|| part(16)).flatten()
    }
}
