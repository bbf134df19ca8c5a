//! The time that a job has. It stands still while the job's processes are frozen.

use std::time::Duration;

use tokio::time::Instant;

use crate::supervisor::LeaseHandle;

/// How long steps may run on after a cancel unless the job says it, milliseconds: what GitHub
/// gives.
const CANCEL_WINDOW_MS: u64 = 300_000;

/// How often the end is looked for at most while it moves, milliseconds.
const FROZEN_POLL_MS: u64 = 100;

#[derive(Clone, Debug)]
pub(super) struct Clock {
    /// After a cancel: when the window of `always()` steps is over. As if nothing were frozen
    /// after `frozen`.
    ends_at: Instant,
    /// For how long the job had been frozen when `ends_at` was set.
    frozen: Duration,
    lease: LeaseHandle,
    /// How long steps may run on after a cancel.
    window: Duration,
    pub(super) cancelled: bool,
    /// It was the job's own time that ended it.
    pub(super) timed_out: bool,
}

impl Clock {
    pub(super) fn new(timeout: Duration, lease: LeaseHandle) -> Self {
        // Far away, but not so far that adding overflows.
        let timeout = timeout.min(Duration::from_secs(366 * 86_400));
        let (ends_at, frozen) = (Instant::now() + timeout, lease.frozen());
        let window = Duration::from_millis(CANCEL_WINDOW_MS);
        Self { ends_at, frozen, lease, window, cancelled: false, timed_out: false }
    }

    /// The same with `cancel-timeout-minutes`.
    pub(super) fn with_window(self, ms: Option<u64>) -> Self {
        let window = ms.map_or(self.window, Duration::from_millis);
        Self { window, ..self }
    }

    /// One that begins now, and stands still with this.
    pub(super) fn another(&self, timeout: Duration) -> Self {
        Self::new(timeout, self.lease.clone())
    }

    pub(super) fn left(&self) -> Duration {
        self.end().saturating_duration_since(Instant::now())
    }

    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.end()
    }

    pub(super) fn window_is_over(&self) -> bool {
        self.cancelled && self.is_over()
    }

    /// Waits until [`Self::is_over`].
    pub(super) async fn over(&self) {
        while !self.is_over() {
            tokio::time::sleep(self.left().max(Duration::from_millis(FROZEN_POLL_MS))).await;
        }
    }

    pub(super) fn cancel(&mut self, timed_out: bool) {
        if !self.cancelled {
            let begun = Self::new(self.window, self.lease.clone());
            *self = Self { cancelled: true, timed_out, ..begun };
        }
    }

    fn end(&self) -> Instant {
        self.ends_at + self.lease.frozen().saturating_sub(self.frozen)
    }
}
