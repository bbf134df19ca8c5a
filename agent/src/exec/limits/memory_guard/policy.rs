//! Decides when the memory guard measures again, and which job it kills under pressure.
//!
//! A job's *share* is its reservation. Jobs without one divide equally what the reservations leave.
//! Shares matter only under pressure: the job that is furthest over its share is killed.

use std::time::Duration;

use crate::process::OutOfMemory;

/// The fastest growth of memory usage that the guard expects, in bytes per millisecond (8 GiB/s).
const GROWTH_BYTES_PER_MS: u64 = 8 << 20;

/// Bounds on the interval between two measurements.
pub(super) const INTERVAL_MIN: Duration = Duration::from_millis(2);
pub(super) const INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Bounds on the margin, in bytes.
const MARGIN_BYTES_MIN: u64 = 64 << 20;
const MARGIN_BYTES_MAX: u64 = 512 << 20;

/// A job that uses all but this fraction (1/N) of the available memory is too large for the agent.
/// Running it alone would gain almost nothing.
const NEGLIGIBLE_DIVISOR: u64 = 20;

/// An amount of memory that jobs share, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    /// The memory that the kernel cannot reclaim. This excludes the page cache.
    pub(super) used: u64,
    /// The usage at which the guard kills a job.
    pub(super) threshold: u64,
    /// The size that users know, for messages.
    pub(super) limit: u64,
    /// The agent's own usage, if the memory is shared with other programs, such as the containers
    /// of the host's engine. With `None`, all memory outside the jobs is the agent's.
    pub(super) agent: Option<u64>,
}

/// The memory that is set aside for a job, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reservation {
    #[default]
    None,
    /// The job's `resources.memory`, which is also its limit.
    Requested(u64),
    /// The farm's estimate after an eviction. The job may exceed it while memory is free.
    Estimated(u64),
}

/// Bounds on the memory of one job, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate {
    pub(super) min: u64,
    pub(super) max: u64,
}

/// One running job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub(super) slot: u32,
    pub(super) reservation: Reservation,
    pub(super) memory: Estimate,
}

/// What the guard does under pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Kill {
        slot: u32,
        /// A lower bound on the bytes that the kill frees.
        freed: u64,
        reason: OutOfMemory,
    },
    /// No job is the cause: all are within their shares, or most of the memory belongs to no job.
    Spare,
    /// The estimates are too rough to decide. Exact measurements never have this result.
    Unclear,
}

/// The job to kill, given one figure for each job's memory.
#[derive(Clone, Copy, Debug)]
struct Choice {
    index: usize,
    share: u64,
    is_too_large: bool,
}

impl Usage {
    /// The usage of memory whose limit the kernel enforces, so that the guard must act before it.
    pub(super) fn below_kernel_limit(used: u64, limit: u64) -> Self {
        Self { used, threshold: limit - margin(limit), limit, agent: None }
    }

    /// The usage of the memory that the operator has given to jobs, all of which they may use.
    pub(super) const fn of_budget(used: u64, limit: u64) -> Self {
        Self { used, threshold: limit, limit, agent: None }
    }

    /// Returns the bytes that are left, or `None` under pressure.
    pub(super) const fn headroom(self) -> Option<u64> {
        self.threshold.checked_sub(self.used)
    }

    /// Decides which job to kill.
    pub(super) fn verdict(self, jobs: &[Demand]) -> Verdict {
        let sizes = |size: &dyn Fn(&Demand) -> u64| Vec::from_iter(jobs.iter().map(size));
        let Some(choice) = self.choose(jobs, &sizes(&|job| job.memory.max)) else {
            return Verdict::Spare;
        };
        let Demand { slot, memory, .. } = jobs[choice.index];
        // The choice must also hold for the sizes that favor the chosen job most.
        let smallest = sizes(&|job| job.memory.min);
        let rivals = sizes(&|job| if job.slot == slot { memory.min } else { job.memory.max });
        let agrees = |sizes: &[u64]| {
            self.choose(jobs, sizes).is_some_and(|other| {
                (other.index, other.is_too_large) == (choice.index, choice.is_too_large)
            })
        };
        if !agrees(&smallest) || !agrees(&rivals) {
            return Verdict::Unclear;
        }
        let others = smallest.iter().sum::<u64>() - memory.min;
        let used_mib = self.used.saturating_sub(others).clamp(memory.min, memory.max) >> 20;
        let (limit_mib, share_mib) = (self.limit >> 20, choice.share >> 20);
        let reason = match choice.is_too_large {
            true => OutOfMemory::AgentLimit { limit_mib, used_mib: Some(used_mib) },
            false => OutOfMemory::Evicted { limit_mib, used_mib, share_mib: Some(share_mib) },
        };
        Verdict::Kill { slot, freed: memory.min, reason }
    }

    /// Describes a kill by the kernel, given the bytes that the other jobs use. The killed process
    /// is gone, so the job is assumed to have used all other memory.
    pub(super) const fn kernel_kill(self, others: u64) -> OutOfMemory {
        let (limit_mib, used) = (self.limit >> 20, self.threshold.saturating_sub(others));
        match is_too_large(used, self.threshold) {
            true => OutOfMemory::AgentLimit { limit_mib, used_mib: None },
            false => OutOfMemory::Evicted { limit_mib, used_mib: used >> 20, share_mib: None },
        }
    }

    fn choose(self, jobs: &[Demand], sizes: &[u64]) -> Option<Choice> {
        let total: u64 = sizes.iter().sum();
        let unattributed = self.used.saturating_sub(total);
        if unattributed > total {
            return None;
        }
        // The memory of other programs must neither shrink the shares nor make a job too large.
        let agent = self.agent.map_or(unattributed, |bytes| bytes.min(unattributed));
        let available = self.threshold.saturating_sub(agent);
        let shares = shares(available, jobs.iter().map(|job| job.reservation));
        let excess = |index: &usize| i128::from(sizes[*index]) - i128::from(shares[*index]);
        let index = (0..jobs.len()).max_by_key(excess).filter(|index| excess(index) > 0)?;
        let is_too_large = is_too_large(sizes[index], available);
        Some(Choice { index, share: shares[index], is_too_large })
    }
}

/// Divides `available` bytes among jobs. Reservations that exceed it shrink in proportion.
pub(super) fn shares(available: u64, jobs: impl Iterator<Item = Reservation>) -> Vec<u64> {
    let reserved = Vec::from_iter(jobs.map(|reservation| match reservation {
        Reservation::None => None,
        Reservation::Requested(bytes) => Some(bytes),
        // Leave a remainder. Otherwise a job that allocates without end would get every small
        // neighbor killed before it is found to be too large.
        Reservation::Estimated(bytes) => {
            Some(bytes.min(available - available / NEGLIGIBLE_DIVISOR))
        }
    }));
    let total: u64 = reserved.iter().flatten().sum();
    let others = reserved.iter().filter(|bytes| bytes.is_none()).count() as u64;
    let share = |bytes: &Option<u64>| match *bytes {
        None => available.saturating_sub(total) / others,
        Some(bytes) if total <= available => bytes,
        Some(bytes) => (u128::from(bytes) * u128::from(available) / u128::from(total)) as u64,
    };
    reserved.iter().map(share).collect()
}

/// Returns how long jobs need at least to allocate `headroom` bytes.
pub(super) fn safe_interval(headroom: u64) -> Duration {
    Duration::from_millis(headroom / GROWTH_BYTES_PER_MS).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// The distance between the guard's threshold and the kernel's limit, in bytes. It covers what a
/// job allocates while the guard reacts, and leaves room for the page cache.
pub(crate) fn margin(limit: u64) -> u64 {
    (limit / 10).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX).min(limit / 4)
}

const fn is_too_large(used: u64, available: u64) -> bool {
    used >= available - available / NEGLIGIBLE_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::Reservation::{Estimated, None as Free, Requested};
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Judges jobs, given as reservation and bounds in MiB, that share 1,000 MiB.
    fn judge(used_mib: u64, jobs: &[(Reservation, u64, u64)]) -> String {
        let demand = |(slot, &(reservation, min, max))| Demand {
            slot,
            reservation,
            memory: Estimate { min: min * MIB, max: max * MIB },
        };
        let jobs = Vec::from_iter((0..).zip(jobs).map(demand));
        match Usage::of_budget(used_mib * MIB, 1_000 * MIB).verdict(&jobs) {
            Verdict::Kill { slot, reason: OutOfMemory::Evicted { used_mib, .. }, .. } => {
                format!("evict {slot} at {used_mib}")
            }
            Verdict::Kill { slot, .. } => format!("fail {slot}"),
            verdict => format!("{verdict:?}"),
        }
    }

    #[test]
    fn interval_shrinks_with_the_headroom_and_ends_at_the_margin() {
        for (used, limit, ms) in [
            (100, 11_264, Some(500)),
            (9_952, 11_264, Some(100)),
            (10_750, 11_264, Some(2)),
            (10_753, 11_264, None),
            (48, 512, Some(50)),
            (449, 512, None),
            (95, 128, Some(2)),
            (97, 128, None),
        ] {
            let headroom = Usage::below_kernel_limit(used * MIB, limit * MIB).headroom();
            let expected = ms.map(Duration::from_millis);
            assert_eq!(headroom.map(safe_interval), expected, "{used} of {limit}");
        }
    }

    #[test]
    fn shares_are_the_reservations_and_equal_parts_of_the_rest() {
        for (jobs, expected) in [
            (&[Free, Free][..], &[500, 500][..]),
            (&[Requested(400), Free, Estimated(200), Free], &[400, 200, 200, 200]),
            (&[Estimated(1_000), Free], &[950, 50]),
            (&[Requested(1_500), Requested(500), Free], &[750, 250, 0]),
        ] {
            assert_eq!(shares(1_000, jobs.iter().copied()), expected, "{jobs:?}");
        }
    }

    #[test]
    fn job_furthest_over_its_share_is_killed_even_if_another_is_larger() {
        for (jobs, expected) in [
            (&[(Free, 300, 300), (Free, 710, 710)][..], "evict 1 at 710"),
            (&[(Requested(700 * MIB), 650, 650), (Free, 360, 360)], "evict 1 at 360"),
            (&[(Estimated(600 * MIB), 590, 590), (Free, 420, 420)], "evict 1 at 420"),
            (&[(Estimated(600 * MIB), 700, 700), (Free, 310, 310)], "evict 0 at 700"),
        ] {
            assert_eq!(judge(1_010, jobs), expected, "{jobs:?}");
        }
    }

    #[test]
    fn job_that_fills_the_agent_almost_alone_fails_instead_of_being_evicted() {
        for reservation in [Free, Estimated(1_000 * MIB)] {
            assert_eq!(judge(1_010, &[(Free, 20, 20), (reservation, 990, 990)]), "fail 1");
        }
        // The agent itself uses 200 MiB.
        assert_eq!(judge(1_010, &[(Free, 810, 810)]), "fail 0");
    }

    #[test]
    fn no_job_is_killed_unless_it_is_certainly_the_cause() {
        for (jobs, expected) in [
            // Eight forked processes share 100 MiB.
            (&[(Free, 100, 800), (Free, 700, 700)][..], "Unclear"),
            (&[(Free, 100, 800)], "Unclear"),
            (&[(Free, 100, 300), (Free, 700, 1_600)], "Unclear"),
            (&[(Free, 250, 260), (Free, 700, 710)], "evict 1 at 710"),
            (&[(Free, 400, 400), (Free, 1, 2)], "Spare"),
            (&[], "Spare"),
        ] {
            assert_eq!(judge(1_010, jobs), expected, "{jobs:?}");
        }
    }

    #[test]
    fn memory_of_other_programs_neither_shrinks_shares_nor_makes_a_job_too_large() {
        let host = Usage { agent: Some(20 * MIB), ..Usage::of_budget(1_010 * MIB, 1_000 * MIB) };
        let verdict = |sizes: [u64; 2]| {
            host.verdict(&[0, 1].map(|slot| {
                let bytes = sizes[slot as usize] * MIB;
                Demand { slot, reservation: Free, memory: Estimate { min: bytes, max: bytes } }
            }))
        };
        assert_eq!(verdict([480, 40]), Verdict::Spare);
        let reason = OutOfMemory::Evicted { limit_mib: 1_000, used_mib: 600, share_mib: Some(490) };
        assert_eq!(verdict([600, 5]), Verdict::Kill { slot: 0, freed: 600 * MIB, reason });
    }

    #[test]
    fn kill_by_the_kernel_is_an_eviction_only_if_other_jobs_hold_memory() {
        let usage = Usage::of_budget(0, 1_000 * MIB);
        let alone = OutOfMemory::AgentLimit { limit_mib: 1_000, used_mib: None };
        let evicted = OutOfMemory::Evicted { limit_mib: 1_000, used_mib: 700, share_mib: None };
        assert_eq!([10, 300].map(|others| usage.kernel_kill(others * MIB)), [alone, evicted]);
    }
}
