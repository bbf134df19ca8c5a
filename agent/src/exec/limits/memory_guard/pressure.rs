//! The thread that reads the kernel's memory counters, and kills a job when memory is exhausted.

use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::policy::{INTERVAL_MAX, INTERVAL_MIN, Usage, safe_interval};
use super::{Shared, State, oom_score};

/// How long the guard waits for a killed job's memory to be freed before it may kill another job.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the guard waits before it measures the jobs again, if none of them is the cause.
const SPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between measurements during that wait, which can recur for a long time.
const SPARE_INTERVAL: Duration = Duration::from_millis(20);

/// The growth in usage that ends either wait early, in bytes.
const GROWTH_BYTES_MAX: u64 = 8 << 20;

/// The minimum interval between updates of the jobs' OOM scores.
const SCORE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(shared: &Shared) {
    let mut next_scoring = Instant::now();
    let mut state = shared.state.lock();
    while !state.is_stopped {
        if state.watched.is_empty() {
            shared.changed.wait(&mut state);
            continue;
        }
        let Some(usage) = MutexGuard::unlocked(&mut state, || shared.gauges.tightest()) else {
            shared.changed.wait_for(&mut state, INTERVAL_MAX);
            continue;
        };
        let now = Instant::now();
        state.release.take_if(|release| release.is_over(usage, now));
        let Some(headroom) = usage.headroom() else {
            relieve(shared, &mut state, usage);
            continue;
        };
        if headroom < usage.used && now >= next_scoring {
            next_scoring = now + SCORE_INTERVAL;
            oom_score::favor_reservations(&state.running_jobs(), usage.threshold);
        }
        shared.changed.wait_until(&mut state, now + safe_interval(headroom));
    }
}

fn relieve(shared: &Shared, state: &mut MutexGuard<'_, State>, usage: Usage) {
    let (timeout, interval, low, baseline) = match state.relieve(|_| usage) {
        // Memory that is still being freed must not get a second job killed.
        Some(freed) => {
            // The killed job kept growing while it was measured.
            let used = shared.gauges.tightest().map_or(0, |now| now.used).max(usage.used);
            (RELEASE_TIMEOUT, INTERVAL_MIN, used.saturating_sub(freed / 2), used)
        }
        None => (SPARE_TIMEOUT, SPARE_INTERVAL, 0, usage.used),
    };
    let grown = baseline + GROWTH_BYTES_MAX;
    let is_unchanged = |now: Usage| now.headroom().is_none() && (low..grown).contains(&now.used);
    let deadline = Instant::now() + timeout;
    loop {
        shared.changed.wait_for(state, interval);
        if state.is_stopped
            || Instant::now() >= deadline
            || !shared.gauges.tightest().is_some_and(is_unchanged)
        {
            return;
        }
    }
}
