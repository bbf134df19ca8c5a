//! The wall clock for timestamping log entries, with protection against forward jumps.
//!
//! The log's time never goes backwards, so one entry dated next year would permanently expire all
//! request IDs and deadlines. A forward jump is therefore ignored for `JUMP_IGNORED_MS`. Within
//! that time, the other replicas detect the skew and take over leadership. If they do not, because
//! their clocks jumped too or the replica is alone, the jump is accepted as a correction.

use nix::time::{ClockId, clock_gettime};
use steading_model::Timestamp;

/// The largest forward step that counts as a normal clock adjustment rather than a jump.
const JUMP_MS: u64 = 1_000;

/// How long a jump is ignored. This covers several rounds of clock comparison and a leadership
/// transfer.
const JUMP_IGNORED_MS: u64 = 10_000;

/// A simultaneous reading of the wall clock and of `CLOCK_BOOTTIME`, which cannot be set and keeps
/// running during suspend.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall_ms: u64,
    boot_ms: u64,
}

/// A wall clock that delays forward jumps.
#[derive(Debug, Default)]
pub struct Clock {
    accepted: Option<Reading>,
    /// The boot-clock time at which the currently ignored jump was first seen.
    jumped_ms: Option<u64>,
}

impl Clock {
    /// Returns the timestamp for a new log entry.
    pub fn now(&mut self) -> Timestamp {
        let wall_ms = steading_base::now_ms();
        let boot = clock_gettime(ClockId::CLOCK_BOOTTIME);
        let boot_ms = boot.map_or(0, |boot| {
            let (seconds, nanoseconds) = (boot.tv_sec().max(0), boot.tv_nsec().max(0));
            seconds as u64 * 1_000 + nanoseconds as u64 / 1_000_000
        });
        Timestamp::from_ms(self.read(Reading { wall_ms, boot_ms }))
    }

    fn read(&mut self, new: Reading) -> u64 {
        let expected = self.accepted.map_or(new.wall_ms, |accepted| {
            accepted.wall_ms.saturating_add(new.boot_ms.saturating_sub(accepted.boot_ms))
        });
        if new.wall_ms > expected.saturating_add(JUMP_MS) {
            let jumped = *self.jumped_ms.get_or_insert_with(|| {
                let by_ms = new.wall_ms - expected;
                tracing::warn!(
                    by_ms,
                    "the system clock jumped forward, ignoring the jump for ten seconds"
                );
                new.boot_ms
            });
            if new.boot_ms.saturating_sub(jumped) < JUMP_IGNORED_MS {
                return expected;
            }
        }
        // A backward step is accepted at once. The log's time then stands still until the clock
        // catches up.
        *self = Self { accepted: Some(new), jumped_ms: None };
        new.wall_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forward_jump_is_accepted_after_a_delay() {
        check(&[(0, 1_000_000, 1_000_000), (100, 1_000_100, 1_000_100)]);
        // Repeated adjustments of less than a second are followed.
        check(&[(0, 1_000, 1_000), (100, 2_000, 2_000), (200, 3_000, 3_000)]);
        check(&[
            (0, 1_000, 1_000),
            (100, 90_000_000, 1_100),
            (9_000, 90_008_900, 10_000),
            (10_200, 90_010_100, 90_010_100),
            (10_300, 90_010_200, 90_010_200),
        ]);
    }

    #[test]
    fn reverted_jump_has_no_effect() {
        check(&[
            (0, 1_000, 1_000),
            (100, 90_000_000, 1_100),
            (5_000, 6_000, 6_000),
            // A second jump gets its own full delay.
            (9_000, 90_000_000, 10_000),
            (18_000, 90_009_000, 19_000),
            (19_100, 90_010_100, 90_010_100),
        ]);
    }

    #[test]
    fn backward_steps_and_suspend_are_followed_at_once() {
        check(&[(0, 100_000, 100_000), (100, 40_000, 40_000), (200, 40_100, 40_100)]);
        check(&[(0, 1_000, 1_000), (30_000_000, 30_001_000, 30_001_000)]);
    }

    /// Feeds readings of the form (boot clock, wall clock, expected timestamp) to a clock.
    fn check(readings: &[(u64, u64, u64)]) {
        let mut clock = Clock::default();
        for &(boot_ms, wall_ms, want) in readings {
            assert_eq!(clock.read(Reading { wall_ms, boot_ms }), want, "at {boot_ms}");
        }
    }
}
