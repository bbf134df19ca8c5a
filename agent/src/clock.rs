//! The clocks of the machine.

use nix::time::{ClockId, clock_gettime};
use steading_base::if_any;
use tokio::time::Instant;

/// A file that changed this short a time before it was looked at may change again
/// without a new time. Nanoseconds.
pub(crate) const RACY_NS: i64 = 2_000_000_000;

/// Milliseconds on CLOCK_BOOTTIME: never set back, and goes on while the
/// machine sleeps, so that a machine that was suspended does not wake up inside
/// a lease that has ended elsewhere.
pub fn boottime_ms() -> u64 {
    let now =
        clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has had this clock since 2.6.39");
    now.tv_sec() as u64 * 1000 + now.tv_nsec() as u64 / 1_000_000
}

/// For ever where there is no such time.
pub(crate) async fn sleep_until(at: Option<Instant>) {
    if_any(at.map(tokio::time::sleep_until)).await;
}

/// Of a time as the kernel tells it.
pub(crate) fn nanoseconds(seconds: i64, rest: i64) -> i64 {
    seconds.wrapping_mul(1_000_000_000).wrapping_add(rest)
}
