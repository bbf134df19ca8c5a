//! Jobs that no agent can take.

use std::time::Duration;

use steading_model::RunId;
use steading_proto::v1;

use crate::exit::Failure;
use crate::reach::Reach;
use crate::text::{clean, count};
use crate::{explain, runs};

/// The newest runs that are looked at for jobs that no agent can take, those of them that go on, and
/// for how long.
const RUNS_MAX: u32 = 200;
const OPEN_RUNS_MAX: usize = 20;
pub(super) const LOOK_MAX: Duration = Duration::from_secs(3);

/// The jobs of the newest open runs that no agent that is known could take.
pub(super) async fn stuck(reach: &Reach) -> Result<Vec<(RunId, v1::JobExplanation)>, Failure> {
    let request = v1::ListRunsRequest { page_size: RUNS_MAX, open: true, ..Default::default() };
    let runs = runs::listed(reach, request).await?;
    let open = runs.iter().filter(|run| run.conclusion() == v1::Conclusion::Unspecified);
    // A stranger must not be able to ring the operator's bell.
    let open = open.filter(|run| run.trust() != v1::Trust::Foreign);
    let mut found = Vec::new();
    // Those of the oldest have waited longest.
    for id in open.rev().take(OPEN_RUNS_MAX).map(|run| RunId::from_counter(run.run_id)) {
        let jobs = explain::jobs(reach, id, String::new()).await?;
        found.extend(jobs.into_iter().filter(|job| job.hopeless).map(|job| (id, job)));
    }
    Ok(found)
}

/// Tells of them. What holds up those that pools grow for is told of the pools.
pub(super) fn of_stuck(stuck: &[(RunId, v1::JobExplanation)], arguments: &str) -> Option<String> {
    let ((run, job), jobs) = (stuck.first()?, count(stuck.len() as u64, "job"));
    let (name, why) = (clean(&job.name), clean(job.state.trim_start_matches("it waits: ")));
    Some(format!(
        "no agent can take {jobs}; `{name}` of {run}: {why}; see `stead explain{arguments} {run}`"
    ))
}
