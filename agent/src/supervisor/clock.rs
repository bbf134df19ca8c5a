//! For how long a lease lasts.

use parking_lot::Mutex;

use crate::clock::boottime_ms;

/// Counts the time for which the lease was over: the tree is frozen then.
#[derive(Debug, Default)]
pub(super) struct LeaseClock {
    /// When the lease ends on [`boottime_ms`], if one holds the tree; and for how long
    /// earlier ones were over, milliseconds.
    state: Mutex<(Option<u64>, u64)>,
}

impl LeaseClock {
    /// 0: no lease holds the tree.
    pub(super) fn lasts_until(&self, at_ms: u64) {
        let lost_ms = self.lost_ms();
        let mut state = self.state.lock();
        // Never shortened, as in the supervisor.
        let until = (at_ms > 0).then(|| state.0.map_or(at_ms, |old| old.max(at_ms)));
        // One that is over already changes nothing: its time is still being counted.
        if state.0.is_none() || until.is_none_or(|until| until > boottime_ms()) {
            *state = (until, lost_ms);
        }
    }

    /// When the lease ends, if one holds the tree.
    pub(super) fn until_ms(&self) -> Option<u64> {
        self.state.lock().0
    }

    pub(super) fn lost_ms(&self) -> u64 {
        let (until, lost_ms) = *self.state.lock();
        lost_ms + until.map_or(0, |until| boottime_ms().saturating_sub(until))
    }
}
