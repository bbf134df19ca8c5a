//! Accounts for the memory of killed jobs until the kernel has freed it.
//!
//! A dying process reports no memory, although its pages still count as used. They must not be
//! mistaken for the agent's own memory, which would shrink the shares of the other jobs.

use std::time::{Duration, Instant};

use super::policy::{Estimate, Usage};

/// How long memory is attributed to a killed job at most.
const DURATION_MAX: Duration = Duration::from_secs(5);

/// The memory of killed jobs that may still be in use. All amounts are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Release {
    /// Identifies the amount of memory that was exhausted. See [`Usage::limit`].
    limit: u64,
    /// The memory that belonged to no job before the kill.
    unattributed: u64,
    /// An upper bound on the memory of the killed jobs.
    bytes: u64,
    /// The usage below which that memory counts as freed.
    freed_below: u64,
    deadline: Instant,
}

impl Release {
    /// Describes the kill of a job with the memory `killed`, while all jobs used `total` bytes.
    pub(super) fn new(usage: Usage, total: u64, killed: Estimate, now: Instant) -> Self {
        Self {
            limit: usage.limit,
            unattributed: usage.used.saturating_sub(total),
            bytes: killed.max,
            freed_below: usage.used.saturating_sub(killed.min - killed.min / 8),
            deadline: now + DURATION_MAX,
        }
    }

    /// Includes the memory of an earlier kill.
    pub(super) fn after(self, earlier: Option<Self>) -> Self {
        Self { bytes: self.bytes + earlier.map_or(0, |earlier| earlier.bytes), ..self }
    }

    pub(super) fn is_over(self, usage: Usage, now: Instant) -> bool {
        now >= self.deadline || usage.limit == self.limit && usage.used < self.freed_below
    }

    /// Subtracts the memory that killed jobs still hold, given the `total` of the running jobs.
    pub(super) fn subtract_from(self, usage: Usage, total: u64) -> Usage {
        if usage.limit != self.limit {
            return usage;
        }
        let held = usage.used.saturating_sub(total + self.unattributed).min(self.bytes);
        Usage { used: usage.used - held, ..usage }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_belongs_to_the_killed_job_until_it_is_freed() {
        let (usage, now) = (|used| Usage::of_budget(used, 1_000), Instant::now());
        let release = Release::new(usage(1_010), 990, Estimate { min: 500, max: 500 }, now);
        // The killed job reports nothing, and its neighbor has grown from 490 to 520.
        assert_eq!(release.subtract_from(usage(1_040), 520), usage(540));
        // A job that fills the freed memory is still responsible for it.
        assert_eq!(release.subtract_from(usage(1_040), 1_020), usage(1_040));
        assert!(!release.is_over(usage(900), now));
        assert!(release.is_over(usage(540), now));
        assert!(release.is_over(usage(900), now + DURATION_MAX));
    }
}
