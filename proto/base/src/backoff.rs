//! The exponential backoff that all retries use.
//!
//! `backon` computes the delays. Its own jitter is not used, because that jitter can double a delay
//! beyond the maximum, and callers rely on the maximum as a bound on recovery time.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::time::Instant;

use crate::jittered;

/// After this many doublings, a delay of one millisecond exceeds any practical maximum.
const DOUBLINGS_MAX: u32 = 32;

/// A delay that doubles after each consecutive failure, up to a maximum.
///
/// Declare the policy as a constant, and copy it for each operation that is retried:
/// `let mut backoff = RECONNECT_BACKOFF;`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// A lower maximum that applies during the first `early_period` of an outage.
    early_max: Duration,
    early_period: Duration,
    doublings: u32,
    /// The time of the first failure since the last reset.
    failing_since: Option<Instant>,
}

impl Backoff {
    /// A backoff that starts at `min` and doubles up to `max`. Its resolution is one millisecond.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            early_max: max,
            early_period: Duration::ZERO,
            doublings: 0,
            failing_since: None,
        }
    }

    /// Limits the delay to `early_max` until failures have lasted for `period`, so that a short
    /// outage is followed by a quick recovery. The delay resumes doubling afterwards.
    #[must_use]
    pub const fn with_early_max(self, early_max: Duration, period: Duration) -> Self {
        Self { early_max, early_period: period, ..self }
    }

    /// The delay without jitter that follows `earlier_failures + 1` consecutive failures, for
    /// callers that count failures themselves.
    pub fn delay(&self, earlier_failures: u32) -> Duration {
        let mut delays = ExponentialBuilder::new()
            .with_min_delay(self.min)
            .with_max_delay(self.max)
            .without_max_times()
            .build();
        let delay = delays.nth(earlier_failures.min(DOUBLINGS_MAX) as usize).unwrap_or(self.max);
        // Remove the rounding error of backon's `f32` arithmetic.
        Duration::from_millis((delay + Duration::from_micros(500)).as_millis() as u64)
    }

    /// Records a failure and returns the time to wait before the next attempt. Jitter shortens the
    /// delay by up to half, so that clients that failed together do not retry together.
    pub fn next_delay(&mut self) -> Duration {
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        let max = if since.elapsed() < self.early_period { self.early_max } else { self.max };
        let delay = self.delay(self.doublings);
        if delay < max {
            self.doublings = self.doublings.saturating_add(1);
        }
        jittered(delay.min(max))
    }

    /// Records a failure and sleeps until the next attempt is due.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// The time since the first failure, or zero if none was recorded since the last reset.
    pub fn failing_for(&self) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns to the initial delay. Call this after a success.
    pub fn reset(&mut self) {
        (self.doublings, self.failing_since) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const POLICY: Backoff = Backoff::new(ms(20), ms(1_000));

    #[track_caller]
    fn assert_delays(backoff: &mut Backoff, want_ms: &[u64]) {
        for &want in want_ms {
            let delay = backoff.next_delay();
            assert!((ms(want) / 2..=ms(want)).contains(&delay), "{delay:?} for {want} ms");
        }
    }

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let delays = [0, 1, 2, 5, 6, u32::MAX].map(|failures| POLICY.delay(failures));
        assert_eq!(delays, [20, 40, 80, 640, 1_000, 1_000].map(ms));
    }

    #[test]
    fn reset_returns_to_the_initial_delay() {
        let mut backoff = POLICY;
        assert_delays(&mut backoff, &[20, 40, 80, 160, 320, 640, 1_000, 1_000]);
        backoff.reset();
        assert_eq!(backoff.failing_for(), Duration::ZERO);
        assert_delays(&mut backoff, &[20, 40]);
    }

    #[test]
    fn early_maximum_applies_only_during_the_early_period() {
        let mut backoff = POLICY.with_early_max(ms(100), Duration::from_secs(3_600));
        assert_delays(&mut backoff, &[20, 40, 80, 100, 100, 100]);
        backoff.early_period = Duration::ZERO;
        assert_delays(&mut backoff, &[160, 320, 640, 1_000]);
    }
}
