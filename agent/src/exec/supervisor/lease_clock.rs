//! Tracks a lease's deadline and the time that a job has spent frozen.

use parking_lot::Mutex;

use crate::util::clock::boottime_ms;

/// Accumulates the time for which the job's processes were frozen because the lease had expired.
#[derive(Debug, Default)]
pub(super) struct LeaseClock {
    /// The lease deadline on [`boottime_ms`], if there is a lease, and the frozen time accumulated
    /// before that deadline. Both are in milliseconds.
    state: Mutex<(Option<u64>, u64)>,
}

impl LeaseClock {
    /// Sets the lease deadline. Zero means that there is no lease.
    pub(super) fn set_deadline(&self, at_ms: u64) {
        let lost_ms = self.frozen_ms();
        let mut state = self.state.lock();
        // Like the supervisor, never move the deadline earlier.
        let until = (at_ms > 0).then(|| state.0.map_or(at_ms, |old| old.max(at_ms)));
        // Ignore a new deadline that has already passed. The job stays frozen, so its frozen time
        // must keep accumulating from the old deadline.
        if state.0.is_none() || until.is_none_or(|until| until > boottime_ms()) {
            *state = (until, lost_ms);
        }
    }

    /// Returns the lease deadline, if there is a lease.
    pub(super) fn until_ms(&self) -> Option<u64> {
        self.state.lock().0
    }

    pub(super) fn frozen_ms(&self) -> u64 {
        let (until, lost_ms) = *self.state.lock();
        lost_ms + until.map_or(0, |until| boottime_ms().saturating_sub(until))
    }
}
