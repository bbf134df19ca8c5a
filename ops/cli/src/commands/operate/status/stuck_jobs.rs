//! Finds queued jobs that no agent can take, for `stead status`.
//!
//! This includes jobs whose only suitable agents have left the farm. The farm keeps those jobs
//! queued instead of failing them. That rule is part of the replicated state machine, so changing
//! it would need a cluster upgrade to a new feature level.

use std::time::{Duration, Instant};

use steading_model::RunId;
use steading_proto::v1;

use crate::commands::inspect::{explain, runs};
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, count};

/// Number of recent runs to check, and the timeout for the whole check. No further run is checked
/// after half of the timeout has passed.
const RUNS_MAX: u32 = 200;
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the jobs of recent unfinished runs that no known agent can run.
pub(super) async fn stuck(farm: &FarmHandle) -> Result<Vec<(RunId, v1::JobExplanation)>, Failure> {
    let began = Instant::now();
    let request = v1::ListRunsRequest { page_size: RUNS_MAX, open: true, ..Default::default() };
    let runs = runs::fetch_runs(farm, request).await?;
    let open = runs.iter().filter(|run| run.conclusion() == v1::Conclusion::Unspecified);
    // Skip untrusted runs, so that a pull request from a fork cannot trigger an alert.
    let open = open.filter(|run| run.trust() != v1::Trust::Foreign);
    let mut found = Vec::new();
    // Check the oldest runs first, because their jobs have waited longest.
    let mut open = open.rev().map(|run| RunId::from_counter(run.run_id));
    for id in open.by_ref() {
        let jobs = explain::jobs(farm, id, String::new()).await?;
        found.extend(jobs.into_iter().filter(|job| job.hopeless).map(|job| (id, job)));
        if began.elapsed() > CHECK_TIMEOUT / 2 {
            break;
        }
    }
    if let left @ 1.. = open.count() {
        eprintln_wrapped!(
            "warning: timed out before checking {} for stuck jobs",
            count(left as u64, "newer run")
        );
    }
    Ok(found)
}

/// Summarizes the stuck jobs in one line. Jobs that wait for a pool to scale up are reported as
/// pool problems instead.
pub(super) fn stuck_jobs_problem(
    stuck: &[(RunId, v1::JobExplanation)],
    arguments: &str,
) -> Option<String> {
    let ((run, job), jobs) = (stuck.first()?, count(stuck.len() as u64, "job"));
    let (name, why) = (clean(&job.name), clean(&job.state));
    Some(format!(
        "{jobs} cannot run on any agent; `{name}` of {run} is {why}; see `stead \
         explain{arguments} {run}`"
    ))
}
