//! Fails queued jobs that no registered agent can run, after a configured timeout.
//!
//! Such a job stays queued at first, because a matching agent may be about to join. `stead watch`
//! and `stead explain` show the problem immediately. The timers live in the leader's memory and
//! restart after a change of leader.

use std::collections::BTreeMap;
use std::time::Duration;

use steading_core::Proposal;
use steading_model::JobId;
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::replica::Replica;

/// Interval between scans of the queue.
const PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of jobs tracked at once. Others are found once these have left the queue.
const JOBS_MAX: usize = 10_000;

/// Fails jobs that have been unplaceable for longer than `timeout`, until `stop` is cancelled.
pub(crate) async fn run(
    replica: Replica,
    timeout: Duration,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut waiting = UnplaceableJobs::default();
    let mut ticks = tokio::time::interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        if !replica.raft_status().borrow().leads {
            waiting = UnplaceableJobs::default();
            continue;
        }
        let unplaceable = replica.view().unplaceable(JOBS_MAX);
        for (wait, jobs) in &unplaceable {
            if let Some(job) = jobs.iter().find(|job| !waiting.since.contains_key(*job)) {
                tracing::warn!(%job, jobs = jobs.len(), %wait, "no registered agent can run a job");
            }
        }
        let jobs = unplaceable.into_iter().flat_map(|(_, jobs)| jobs);
        let overdue = waiting.overdue(Instant::now(), jobs, timeout);
        for jobs in overdue.chunks(JOBS_PER_PROPOSAL_MAX) {
            // The next scan retries if necessary.
            if let Err(error) =
                replica.propose(Proposal::FailUnplaceable { jobs: jobs.to_vec() }).await
            {
                tracing::warn!(%error, "cannot fail jobs that no agent can run");
                break;
            }
        }
    }
    Ok(())
}

/// Tracks since when each job has been unplaceable.
#[derive(Debug, Default)]
struct UnplaceableJobs {
    since: BTreeMap<JobId, Instant>,
}

impl UnplaceableJobs {
    /// Updates the timers for the currently unplaceable `jobs`, and returns those that have
    /// exceeded `timeout`.
    fn overdue(
        &mut self,
        now: Instant,
        jobs: impl Iterator<Item = JobId>,
        timeout: Duration,
    ) -> Vec<JobId> {
        let before = std::mem::take(&mut self.since);
        let since = |job: JobId| (job, before.get(&job).copied().unwrap_or(now));
        self.since = jobs.map(since).collect();
        let overdue = self.since.iter().filter(|(_, since)| now - **since >= timeout);
        overdue.map(|(job, _)| *job).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuously_unplaceable_jobs_time_out() {
        let timeout = Duration::from_secs(10);
        let start = Instant::now();
        let mut waiting = UnplaceableJobs::default();
        let mut overdue = |after_s: u64, jobs: &[u64]| -> Vec<u64> {
            let jobs = jobs.iter().map(|job| JobId::from_counter(*job));
            let now = start + Duration::from_secs(after_s);
            waiting.overdue(now, jobs, timeout).iter().map(|job| job.counter()).collect()
        };
        let cases: [(u64, &[u64], &[u64]); 5] = [
            (0, &[1, 2], &[]),
            (4, &[1], &[]),
            (9, &[1, 2], &[]),
            (10, &[1, 2], &[1]),
            (19, &[2], &[2]),
        ];
        for (after_s, jobs, want) in cases {
            assert_eq!(overdue(after_s, jobs), want, "after {after_s} s");
        }
    }
}
