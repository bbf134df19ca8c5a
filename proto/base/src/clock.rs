//! Wall-clock time. This clock can jump backwards, so use a monotonic clock where that matters.

use std::time::{Duration, UNIX_EPOCH};

/// The time since the Unix epoch, or zero if the system clock is set before the epoch.
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
