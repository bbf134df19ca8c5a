//! Tracks lease deadlines in the leader's memory. [`LeaseDeadlines`] has the logic, and this module
//! adds a clock, a lock and a way to wait for overdue leases.

mod deadlines;
pub(crate) mod expiry;

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::Lease;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use deadlines::{DeadlineCheck, LeaseDeadlines};

/// The lease deadlines of the current leader. See [`LeaseDeadlines`] for the meaning of each
/// method.
#[derive(Debug)]
pub(crate) struct Leases {
    book: Mutex<LeaseDeadlines>,
    /// The zero point of the clock passed to [`LeaseDeadlines`].
    began: Instant,
    /// Notified when the earliest deadline may have changed.
    changed: Notify,
}

impl Default for Leases {
    fn default() -> Self {
        Self { book: Mutex::default(), began: Instant::now(), changed: Notify::new() }
    }
}

impl Leases {
    pub(crate) fn granted(&self, lease: Lease) {
        if self.book.lock().granted(self.now(), lease) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn renew(&self, leases: &[Lease]) -> Vec<Lease> {
        self.change(|book, now| book.renew(now, leases))
    }

    pub(crate) fn ended(&self, lease: Lease) {
        self.book.lock().ended(lease);
    }

    pub(crate) fn begin_term(&self, term: u64, leases: impl IntoIterator<Item = Lease>) {
        self.change(|book, now| book.begin_term(now, term, leases));
    }

    pub(crate) fn end_term(&self) {
        self.book.lock().end_term();
    }

    pub(crate) fn resync(&self, leases: &BTreeSet<Lease>) {
        self.change(|book, now| book.resync(now, leases));
    }

    pub(crate) fn not_expired(&self, leases: &[Lease]) {
        self.change(|book, now| book.not_expired(now, leases));
    }

    /// Waits until leases are overdue, and returns up to `max` of them with the current term. They
    /// stay marked as expiring until the caller calls [`Leases::ended`] or [`Leases::not_expired`].
    pub(crate) async fn overdue(&self, max: usize) -> (u64, Vec<Lease>) {
        loop {
            let look = self.book.lock().check(self.now(), max);
            match look {
                DeadlineCheck::Overdue { term, leases } => return (term, leases),
                DeadlineCheck::Never => self.changed.notified().await,
                DeadlineCheck::At(time) => tokio::select! {
                    () = tokio::time::sleep_until(self.began + time) => (),
                    () = self.changed.notified() => (),
                },
            }
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut LeaseDeadlines, Duration) -> T) -> T {
        let mut book = self.book.lock();
        // Read the clock under the lock, so that the times passed in never go backwards.
        let done = change(&mut book, self.now());
        drop(book);
        self.changed.notify_one();
        done
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use steading_model::{Epoch, JobId, Work};

    use super::deadlines::LEASE;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lease_expires_one_full_time_after_its_last_renewal() {
        let leases = leading();
        let start = Instant::now();
        leases.granted(lease(1));
        leases.granted(lease(2));
        tokio::time::advance(LEASE / 2).await;
        assert_eq!(leases.renew(&[lease(2)]), [lease(2)]);
        assert_eq!(leases.overdue(10).await.1, [lease(1)]);
        assert_eq!(start.elapsed(), LEASE);
        assert_eq!(leases.overdue(10).await.1, [lease(2)]);
        assert_eq!(start.elapsed(), LEASE + LEASE / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_chosen_for_expiry_is_not_acknowledged_again() {
        let leases = leading();
        leases.granted(lease(1));
        assert_eq!(leases.overdue(10).await.1, [lease(1)]);
        assert_eq!(leases.renew(&[lease(1)]), []);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_that_could_not_be_expired_gets_a_new_deadline() {
        let leases = leading();
        leases.granted(lease(1));
        let (_, overdue) = leases.overdue(10).await;
        // A lease stays marked as expiring across a new term, because the proposal may still be
        // applied.
        leases.begin_term(1, [lease(1)]);
        assert_eq!(leases.renew(&[lease(1)]), []);
        leases.not_expired(&overdue);
        let start = Instant::now();
        assert_eq!(leases.renew(&[lease(1)]), [lease(1)]);
        assert_eq!(leases.overdue(10).await.1, [lease(1)]);
        assert_eq!(start.elapsed(), LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_term_gives_every_lease_its_full_time() {
        let leases = leading();
        leases.granted(lease(1));
        tokio::time::advance(LEASE - Duration::from_secs(1)).await;
        leases.begin_term(1, [lease(1), lease(2)]);
        let start = Instant::now();
        assert_eq!(leases.overdue(10).await.1, [lease(1), lease(2)]);
        assert_eq!(start.elapsed(), LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn coordinator_stall_resets_all_deadlines() {
        let leases = leading();
        leases.granted(lease(1));
        let none = tokio::time::timeout(LEASE / 2, leases.overdue(10)).await;
        assert!(none.is_err());
        tokio::time::advance(LEASE * 2).await;
        let start = Instant::now();
        assert_eq!(leases.overdue(10).await.1, [lease(1)]);
        assert_eq!(start.elapsed(), LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_tracks_no_deadlines() {
        let leases = leading();
        leases.granted(lease(1));
        leases.granted(lease(2));
        tokio::time::advance(LEASE / 2).await;
        leases.renew(&[lease(2)]);
        let (_, overdue) = leases.overdue(10).await;
        leases.end_term();
        leases.not_expired(&overdue);
        leases.granted(lease(3));
        leases.resync(&BTreeSet::from([lease(4)]));
        assert_eq!(leases.renew(&[lease(2)]), []);
        let none = tokio::time::timeout(LEASE * 3, leases.overdue(10)).await;
        assert!(none.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn resync_does_not_extend_known_leases() {
        let leases = leading();
        leases.granted(lease(1));
        leases.granted(lease(2));
        let start = Instant::now();
        tokio::time::advance(LEASE / 2).await;
        leases.resync(&BTreeSet::from([lease(2), lease(3)]));
        assert_eq!(leases.overdue(10).await.1, [lease(2)]);
        assert_eq!(start.elapsed(), LEASE);
        assert_eq!(leases.overdue(10).await.1, [lease(3)]);
        assert_eq!(start.elapsed(), LEASE + LEASE / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn an_ended_lease_never_expires() {
        let leases = leading();
        leases.granted(lease(1));
        leases.ended(lease(1));
        let none = tokio::time::timeout(LEASE * 3, leases.overdue(10)).await;
        assert!(none.is_err());
    }

    fn leading() -> Leases {
        let leases = Leases::default();
        leases.begin_term(1, []);
        leases
    }

    fn lease(job: u64) -> Lease {
        Lease {
            work: Work { job: JobId::from_counter(job), attempt: 1 },
            epoch: Epoch::from_counter(job),
        }
    }
}
