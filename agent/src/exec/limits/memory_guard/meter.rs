//! The thread that enforces `resources.memory` and the agent's budget where jobs have no cgroups.
//!
//! It has to add up the memory of processes, which is slow. Exceeding one of these limits briefly
//! harms nobody, so the thread bounds its own cost instead of its delay.

use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::job::Job;
use super::policy::{Estimate, Reservation, Usage, safe_interval};
use super::{RunningJob, Shared, State};
use crate::process::OutOfMemory;

/// Bounds on the interval between two measurements.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Within those bounds, the thread sleeps this many times as long as a measurement took.
const SLEEP_FACTOR: u32 = 50;

pub(super) fn run(shared: &Shared) {
    let mut state = shared.state.lock();
    while !state.is_stopped {
        let (budget, mut jobs) = (shared.gauges.unmeasured_budget(), state.running_jobs());
        jobs.retain(|job| budget.is_some() || limit_of(job).is_some());
        if jobs.is_empty() {
            shared.changed.wait(&mut state);
            continue;
        }
        let began = Instant::now();
        let sizes = MutexGuard::unlocked(&mut state, || measure(&jobs, budget));
        let mut headroom = u64::MAX;
        for (job, size) in jobs.iter().zip(&sizes) {
            let Some(limit) = limit_of(job) else { continue };
            headroom = headroom.min(limit.saturating_sub(*size));
            if *size > limit {
                kill_if_over_limit(&mut state, job.slot);
            }
        }
        if let Some(budget) = budget {
            let total: u64 = sizes.iter().sum();
            headroom = headroom.min(budget.saturating_sub(total));
            if total > budget {
                state.relieve(|used| Usage::of_budget(used, budget));
            }
        }
        let interval = safe_interval(headroom).max(began.elapsed() * SLEEP_FACTOR);
        shared.changed.wait_for(&mut state, interval.clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}

const fn limit_of(job: &RunningJob) -> Option<u64> {
    match job.reservation {
        Reservation::Requested(bytes) => Some(bytes),
        Reservation::None | Reservation::Estimated(_) => None,
    }
}

/// Returns the bytes of each job. An upper bound suffices while it is within the limits.
fn measure(running: &[RunningJob], budget: Option<u64>) -> Vec<u64> {
    let jobs = Vec::from_iter(running.iter().map(Job::new));
    let estimates = Vec::from_iter(jobs.iter().map(Job::estimate));
    let total: u64 = estimates.iter().map(|estimate| estimate.max).sum();
    let size = |((running, job), estimate): ((&RunningJob, &Job), Estimate)| {
        let is_unclear = match limit_of(running) {
            Some(limit) if estimate.min > limit => false,
            Some(limit) if estimate.max > limit => true,
            _ => budget.is_some_and(|budget| total > budget),
        };
        if is_unclear { job.measure().max } else { estimate.max }
    };
    running.iter().zip(&jobs).zip(estimates).map(size).collect()
}

/// Measures the slot's job again while it is paused. The first measurement ran without the lock,
/// and counts shared pages twice if a process exits meanwhile.
fn kill_if_over_limit(state: &mut State, slot: u32) {
    let running = state.running_jobs().into_iter().find(|job| job.slot == slot);
    let Some((limit, running)) = running.as_ref().and_then(limit_of).zip(running.as_ref()) else {
        return;
    };
    let job = Job::new(running);
    let _pause = job.pause();
    if job.estimate().min > limit || job.measure().min > limit {
        job.kill();
        state.record_kill(slot, OutOfMemory::JobLimit { limit_mib: limit >> 20 });
    }
}
