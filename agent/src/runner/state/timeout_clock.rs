//! Tracks a job's timeout and its grace period after a cancellation. The clock pauses while the
//! job's processes are frozen because their lease has expired.

use std::time::Duration;

use tokio::time::Instant;

use crate::exec::supervisor::LeaseHandle;

/// Default time in milliseconds that steps may keep running after a cancellation. It matches
/// GitHub's.
const CANCEL_WINDOW_MS: u64 = 300_000;

/// Minimum interval in milliseconds between deadline checks. The deadline keeps moving while the
/// job is frozen.
const FROZEN_POLL_MS: u64 = 100;

#[derive(Clone, Debug)]
pub(crate) struct Clock {
    /// The timeout deadline or, after a cancellation, the end of the grace period for `always()`
    /// steps. Time spent frozen since this was set is not included.
    ends_at: Instant,
    /// Total time that the job had been frozen when `ends_at` was set.
    frozen: Duration,
    lease: LeaseHandle,
    /// The grace period: how long steps may keep running after a cancellation.
    window: Duration,
    pub(crate) cancelled: bool,
    /// True if the job's timeout caused the cancellation.
    pub(crate) timed_out: bool,
}

impl Clock {
    pub(crate) fn new(timeout: Duration, lease: LeaseHandle) -> Self {
        // Clamp the timeout so that adding it to an `Instant` cannot overflow.
        let timeout = timeout.min(Duration::from_secs(366 * 86_400));
        let (ends_at, frozen) = (Instant::now() + timeout, lease.frozen());
        let window = Duration::from_millis(CANCEL_WINDOW_MS);
        Self { ends_at, frozen, lease, window, cancelled: false, timed_out: false }
    }

    /// Overrides the grace period with the job's `cancel-timeout-minutes`, if set.
    pub(crate) fn with_window(self, ms: Option<u64>) -> Self {
        let window = ms.map_or(self.window, Duration::from_millis);
        Self { window, ..self }
    }

    /// Starts a new clock that pauses together with this one.
    pub(crate) fn child(&self, timeout: Duration) -> Self {
        Self::new(timeout, self.lease.clone())
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.end().saturating_duration_since(Instant::now())
    }

    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.end()
    }

    pub(crate) fn window_is_over(&self) -> bool {
        self.cancelled && self.is_over()
    }

    /// Waits until [`Self::is_over`].
    pub(crate) async fn expired(&self) {
        while !self.is_over() {
            tokio::time::sleep(self.remaining().max(Duration::from_millis(FROZEN_POLL_MS))).await;
        }
    }

    pub(crate) fn cancel(&mut self, timed_out: bool) {
        if !self.cancelled {
            let begun = Self::new(self.window, self.lease.clone());
            *self = Self { cancelled: true, timed_out, ..begun };
        }
    }

    fn end(&self) -> Instant {
        self.ends_at + self.lease.frozen().saturating_sub(self.frozen)
    }
}
