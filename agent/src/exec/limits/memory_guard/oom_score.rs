//! Makes the kernel's OOM killer respect reservations, in case a job outruns the guard.
//!
//! The kernel kills the process with the highest sum of its size and its `oom_score_adj`, both in
//! thousandths of the available memory. All steps start with the same `oom_score_adj`, above the
//! agent's, which is right for jobs with equal shares. Subtracting the extra share of a job with a
//! reservation makes the sum measure the excess over the share.

use std::fs;

use super::RunningJob;
use super::job::step_processes;
use super::policy::{Reservation, shares};

/// How far the `oom_score_adj` of a new step is above the agent's.
const STEP_INCREASE: i64 = 500;

/// How far the `oom_score_adj` of any step stays above the agent's.
const INCREASE_MIN: i64 = 50;

const SCORE_MAX: i64 = 1_000;

/// Lowers the scores of the jobs whose reservations exceed an equal share of `available` bytes.
pub(super) fn favor_reservations(jobs: &[RunningJob], available: u64) {
    if jobs.len() < 2 || jobs.iter().all(|job| job.reservation == Reservation::None) {
        return;
    }
    let own = fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
    let Ok(own) = own.trim().parse() else { return };
    let shares = shares(available, jobs.iter().map(|job| job.reservation));
    let unreserved = jobs.iter().position(|job| job.reservation == Reservation::None);
    let equal_share = unreserved.map_or(0, |index| shares[index]);
    for (job, share) in jobs.iter().zip(shares).filter(|(_, share)| *share > equal_share) {
        let score = score(own, share - equal_share, available).to_string();
        for pid in step_processes(&job.supervisors) {
            // The process may have exited.
            let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), &score);
        }
    }
}

fn score(agent: i64, extra_share: u64, available: u64) -> i64 {
    let above_agent = |increase: i64| (agent.max(0) + increase).min(SCORE_MAX);
    let credit = (extra_share * 1_000 / available.max(1)).cast_signed();
    (above_agent(STEP_INCREASE) - credit).max(above_agent(INCREASE_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_lowers_the_score_but_never_to_the_agents() {
        let scores = [(0, 200), (0, 900), (-900, 200), (800, 100), (800, 500)];
        let scores = scores.map(|(agent, extra_share)| score(agent, extra_share, 1_000));
        assert_eq!(scores, [300, 50, 300, 900, 850]);
    }
}
