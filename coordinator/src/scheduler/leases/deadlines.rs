//! Lease deadlines as pure logic. Callers pass in the time of one monotonic clock, with any zero
//! point.
//!
//! A lease expires [`LEASE_MS`] after its last acknowledged renewal. The deadline is extended
//! before the acknowledgement is sent, and a lease selected for expiry is never acknowledged again.
//! An agent therefore never relies on a lease that is about to be ended.
//!
//! Only the leader tracks deadlines. If the leader itself stalls, all deadlines restart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use steading_core::Lease;
use steading_model::limits::LEASE_MS;

pub(super) const LEASE: Duration = Duration::from_millis(LEASE_MS);

/// Maximum interval between checks while any deadline exists, so that a stall can be detected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A longer gap between two checks means that this process was stalled (stopped, swapped out or
/// blocked on its disk). It could not receive renewals, so no agent is at fault.
const STALL_THRESHOLD: Duration = Duration::from_secs(4);

/// The deadlines of all leases during one leader's term.
#[derive(Debug, Default)]
pub struct LeaseDeadlines {
    deadlines: BTreeMap<Lease, Duration>,
    by_time: BTreeSet<(Duration, Lease)>,
    /// Leases selected for expiry. The proposal is in flight, and may still be applied even if its
    /// response was lost.
    expiring: BTreeSet<Lease>,
    /// The time of the last check. `None` while there are no deadlines.
    last_check: Option<Duration>,
    /// The term in which this coordinator leads. `None` on a follower, which tracks no deadlines.
    term: Option<u64>,
}

/// The result of checking the deadlines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadlineCheck {
    /// These leases missed their deadlines in `term`, and the caller must propose their expiry.
    /// They cannot be renewed until the caller calls [`LeaseDeadlines::ended`] or
    /// [`LeaseDeadlines::not_expired`].
    Overdue { term: u64, leases: Vec<Lease> },
    /// No lease is overdue. Check again no later than this time.
    At(Duration),
    /// There are no deadlines, so no check is needed until one is added.
    Never,
}

impl LeaseDeadlines {
    /// Starts a new lease's deadline, whether or not its agent accepts the lease.
    ///
    /// Returns true if it is the only deadline, in which case the caller must wake the waiting
    /// task. Otherwise an earlier deadline already exists.
    pub fn granted(&mut self, now: Duration, lease: Lease) -> bool {
        if self.term.is_none() || self.deadlines.contains_key(&lease) {
            return false;
        }
        let first = self.by_time.is_empty();
        self.set(lease, now + LEASE);
        first
    }

    /// Extends the leases whose renewal is about to be acknowledged, and returns them. Omits leases
    /// that are being expired. Returns none if this coordinator is not the leader.
    pub fn renew(&mut self, now: Duration, leases: &[Lease]) -> Vec<Lease> {
        if self.term.is_none() {
            return Vec::new();
        }
        let kept = leases.iter().copied().filter(|lease| !self.expiring.contains(lease));
        let renewed: Vec<Lease> = kept.collect();
        renewed.iter().for_each(|lease| self.set(*lease, now + LEASE));
        renewed
    }

    /// Stops tracking a lease that has ended.
    pub fn ended(&mut self, lease: Lease) {
        self.remove(lease);
        self.expiring.remove(&lease);
    }

    /// Gives every lease a full lease period from now, as a new leader's grace period. Leases that
    /// are being expired are skipped.
    ///
    /// Call once per term, after the leader's first commit, with all leases in the state.
    pub fn begin_term(
        &mut self,
        now: Duration,
        term: u64,
        leases: impl IntoIterator<Item = Lease>,
    ) {
        self.term = Some(term);
        self.deadlines.clear();
        self.by_time.clear();
        self.start_deadlines(now, leases);
    }

    /// Clears all deadlines when this coordinator stops leading.
    pub fn end_term(&mut self) {
        self.term = None;
        self.deadlines.clear();
        self.by_time.clear();
        self.last_check = None;
    }

    /// Reconciles the deadlines with the state's leases after effects were missed. New leases get a
    /// deadline, ended leases are removed, and existing deadlines are unchanged.
    pub fn resync(&mut self, now: Duration, leases: &BTreeSet<Lease>) {
        if self.term.is_none() {
            return;
        }
        let known: BTreeSet<Lease> = self.deadlines.keys().copied().collect();
        known.difference(leases).for_each(|lease| self.remove(*lease));
        self.start_deadlines(now, leases.difference(&known).copied());
    }

    /// Restarts the deadlines of leases whose expiry has definitely not been applied. They get a
    /// full period, because another leader may have renewed them.
    pub fn not_expired(&mut self, now: Duration, leases: &[Lease]) {
        for lease in leases {
            if self.expiring.remove(lease) && self.term.is_some() {
                self.set(*lease, now + LEASE);
            }
        }
    }

    /// Selects up to `max` overdue leases for expiry, or returns when to check again.
    ///
    /// If this process was stalled, all deadlines restart first, as in a new term.
    pub fn check(&mut self, now: Duration, max: usize) -> DeadlineCheck {
        self.reset_after_stall(now);
        let due = self.take_overdue(now, max);
        if let (Some(term), false) = (self.term, due.is_empty()) {
            return DeadlineCheck::Overdue { term, leases: due };
        }
        let first = self.by_time.first().map(|(deadline, _)| *deadline);
        self.last_check = first.map(|_| now);
        first.map_or(DeadlineCheck::Never, |deadline| {
            DeadlineCheck::At(deadline.min(now + CHECK_INTERVAL))
        })
    }

    fn start_deadlines(&mut self, now: Duration, leases: impl IntoIterator<Item = Lease>) {
        for lease in leases {
            if !self.expiring.contains(&lease) {
                self.set(lease, now + LEASE);
            }
        }
    }

    fn set(&mut self, lease: Lease, deadline: Duration) {
        if let Some(before) = self.deadlines.insert(lease, deadline) {
            self.by_time.remove(&(before, lease));
        }
        self.by_time.insert((deadline, lease));
    }

    fn remove(&mut self, lease: Lease) {
        if let Some(deadline) = self.deadlines.remove(&lease) {
            self.by_time.remove(&(deadline, lease));
        }
    }

    fn reset_after_stall(&mut self, now: Duration) {
        let stood_still = self.last_check.map(|looked| now.saturating_sub(looked));
        if let Some(stood_still) = stood_still.filter(|time| *time > STALL_THRESHOLD) {
            tracing::warn!(
                ?stood_still,
                "this coordinator was stalled, resetting all lease deadlines"
            );
            for lease in self.deadlines.keys().copied().collect::<Vec<_>>() {
                self.set(lease, now + LEASE);
            }
        }
        self.last_check = Some(now);
    }

    fn take_overdue(&mut self, now: Duration, max: usize) -> Vec<Lease> {
        let due: Vec<Lease> = self
            .by_time
            .iter()
            .take_while(|(deadline, _)| *deadline <= now)
            .take(max)
            .map(|(_, lease)| *lease)
            .collect();
        for &lease in &due {
            self.remove(lease);
            self.expiring.insert(lease);
        }
        due
    }
}
