//! Helpers for clocks and file timestamps.

use nix::time::{ClockId, clock_gettime};
use steading_base::await_or_pending;
use tokio::time::Instant;

/// A file modified this recently may change again without getting a new timestamp. In nanoseconds.
pub(crate) const RACY_NS: i64 = 2_000_000_000;

/// Returns `CLOCK_BOOTTIME` in milliseconds. This clock is monotonic and keeps running during
/// suspend, so a machine that resumes notices that its leases have expired.
pub fn boottime_ms() -> u64 {
    let now =
        clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has had this clock since 2.6.39");
    now.tv_sec() as u64 * 1000 + now.tv_nsec() as u64 / 1_000_000
}

/// Sleeps until `at`, or forever if `at` is `None`.
pub(crate) async fn sleep_until(at: Option<Instant>) {
    await_or_pending(at.map(tokio::time::sleep_until)).await;
}

/// Converts a kernel timestamp, given as seconds and nanoseconds, to nanoseconds.
pub(crate) fn nanoseconds(seconds: i64, rest: i64) -> i64 {
    seconds.wrapping_mul(1_000_000_000).wrapping_add(rest)
}
