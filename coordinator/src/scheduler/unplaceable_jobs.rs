//! Fails queued jobs that no registered agent can run, after a configured timeout.
//!
//! Such a job stays queued at first, because a matching agent may be about to join. `stead watch`
//! and `stead explain` show the problem immediately. The timers live in the leader's memory and
//! restart after a change of leader.
//!
//! The timeout is short if nothing suggests that a matching agent will ever join, as for a job with
//! `runs-on: windows-latest`. It is long if a pool or an earlier agent has the job's labels.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use steading_core::{Proposal, State};
use steading_model::JobId;
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_raft::Replica;
use tokio::time::Instant;

use crate::scheduler::pools::PoolsStatus;
use crate::util::controller::{Controller, Next, Scope};

/// Interval between scans of the queue.
const PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of jobs tracked at once. Others are found once these have left the queue.
const JOBS_MAX: usize = 10_000;

/// How long a job may be unplaceable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For a job whose labels no pool and no earlier agent has.
    pub(crate) unknown_labels: Duration,
    pub(crate) other: Duration,
}

/// Fails jobs that have been unplaceable for too long.
#[derive(Debug)]
pub(crate) struct UnplaceableTimeout {
    replica: Replica,
    pools: PoolsStatus,
    timeouts: Timeouts,
    waiting: UnplaceableJobs,
    /// The jobs in `waiting` whose labels are unknown, with timers of their own.
    unknown_labels: UnplaceableJobs,
}

impl UnplaceableTimeout {
    pub(crate) fn new(replica: Replica, pools: PoolsStatus, timeouts: Timeouts) -> Self {
        let (waiting, unknown_labels) = Default::default();
        Self { replica, pools, timeouts, waiting, unknown_labels }
    }
}

impl Controller for UnplaceableTimeout {
    const NAME: &'static str = "unplaceable-jobs";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let state = self.replica.view();
        let unplaceable = state.unplaceable(JOBS_MAX);
        for (wait, jobs) in &unplaceable {
            if let Some(job) = jobs.iter().find(|job| !self.waiting.since.contains_key(*job)) {
                tracing::warn!(%job, jobs = jobs.len(), %wait, "no registered agent can run a job");
            }
        }
        let (now, pools) = (Instant::now(), self.pools.labels());
        let groups = || unplaceable.iter().map(|(_, jobs)| jobs);
        let unknown = groups().filter(|jobs| {
            // The jobs of a group have the same labels.
            let job = jobs.first().and_then(|job| state.job(*job));
            job.is_some_and(|job| are_unknown(&job.definition.labels, &state, pools.as_deref()))
        });
        let mut overdue =
            self.waiting.overdue(now, groups().flatten().copied(), self.timeouts.other);
        let timeout = self.timeouts.unknown_labels;
        overdue.extend(self.unknown_labels.overdue(now, unknown.flatten().copied(), timeout));
        overdue.sort_unstable();
        overdue.dedup();
        drop(state);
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

/// Whether no pool and no earlier agent has all of `labels`. `pools` holds each pool's labels, and
/// is `None` while they are unavailable.
fn are_unknown(labels: &[String], state: &State, pools: Option<&[Vec<String>]>) -> bool {
    let Some(pools) = pools else { return false };
    // The operator of a new farm is probably still setting up its first agent.
    let is_new_farm = pools.is_empty() && state.agents().next().is_none();
    !is_new_farm
        && !state.has_had_agent_with(labels)
        && !pools.iter().any(|pool| labels.iter().all(|label| pool.contains(label)))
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

    #[cfg(feature = "testkit")]
    #[test]
    fn labels_are_unknown_only_if_no_pool_and_no_earlier_agent_has_them() {
        let list = |labels: &str| Vec::from_iter(labels.split('+').map(str::to_owned));
        let mut stage = steading_core::testkit::Stage::default();
        let pools = [list("linux+arm")];
        assert!(!are_unknown(&list("gpu"), &stage.state, Some(&[])), "a new farm");
        assert!(are_unknown(&list("gpu"), &stage.state, Some(&pools)));
        stage.execute(
            "0s agent A1 on=linux+night
             0s agent A2 on=linux+gpu
             1s retire-agent agent-1
             1s remove-agent A2",
        );
        for (labels, want) in [
            ("linux+night", false),
            ("gpu", false),
            ("linux+arm", false),
            ("windows", true),
            ("gpu+arm", true),
            ("linux+steading.containers", true),
        ] {
            assert_eq!(are_unknown(&list(labels), &stage.state, Some(&pools)), want, "{labels}");
            assert!(!are_unknown(&list(labels), &stage.state, None), "{labels}");
        }
    }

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
