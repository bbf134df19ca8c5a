//! Builds the leases and job specifications that the session tests offer.

use steading_proto::v1;
use steading_workflow::job::{DIALECT, JobSpec, StepSpec};

pub(super) use crate::step_builders::{run_step, text, uses};

pub(super) fn lease(job: u64) -> v1::Lease {
    v1::Lease { job_id: job, attempt: 1, epoch: job }
}

pub(super) fn leases(jobs: &[u64]) -> Vec<v1::Lease> {
    jobs.iter().map(|job| lease(*job)).collect()
}

pub(super) fn spec(steps: Vec<StepSpec>) -> JobSpec {
    JobSpec {
        dialect: DIALECT.to_owned(),
        file: "ci.yml".to_owned(),
        key: "job".to_owned(),
        name: "job".to_owned(),
        contexts: serde_json::json!({"github": {}}),
        steps,
        timeout_ms: 60_000,
        ..JobSpec::default()
    }
}
