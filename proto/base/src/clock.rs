//! The clock on the wall. It may be set back: what must not, asks another.

use std::time::{Duration, UNIX_EPOCH};

/// The time since the Unix epoch; zero where the clock says that it is earlier.
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The same in milliseconds.
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
