//! Fails queued jobs that no registered agent can run, after a configured timeout.
//!
//! Such a job stays queued at first, because a matching agent may be about to join. `stead watch`
//! and `stead explain` show the problem immediately. The timers live in the leader's memory and
//! restart after a change of leader.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use steading_core::Proposal;
use steading_model::JobId;
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_raft::Replica;
use tokio::time::Instant;

use crate::util::controller::{Controller, Next, Scope};

/// Interval between scans of the queue.
const PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of jobs tracked at once. Others are found once these have left the queue.
const JOBS_MAX: usize = 10_000;

/// Fails jobs that have been unplaceable for longer than `timeout`.
#[derive(Debug)]
pub(crate) struct UnplaceableTimeout {
    replica: Replica,
    timeout: Duration,
    waiting: UnplaceableJobs,
}

impl UnplaceableTimeout {
    pub(crate) fn new(replica: Replica, timeout: Duration) -> Self {
        Self { replica, timeout, waiting: UnplaceableJobs::default() }
    }
}

impl Controller for UnplaceableTimeout {
    const NAME: &'static str = "unplaceable-jobs";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let unplaceable = self.replica.view().unplaceable(JOBS_MAX);
        for (wait, jobs) in &unplaceable {
            if let Some(job) = jobs.iter().find(|job| !self.waiting.since.contains_key(*job)) {
                tracing::warn!(%job, jobs = jobs.len(), %wait, "no registered agent can run a job");
            }
        }
        let jobs = unplaceable.into_iter().flat_map(|(_, jobs)| jobs);
        let overdue = self.waiting.overdue(Instant::now(), jobs, self.timeout);
        for jobs in overdue.chunks(JOBS_PER_PROPOSAL_MAX) {
            let proposal = Proposal::FailUnplaceable { jobs: jobs.to_vec() };
            self.replica
                .propose(proposal)
                .await
                .context("cannot fail jobs that no agent can run")?;
        }
        Ok(Next::After(PERIOD))
    }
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
