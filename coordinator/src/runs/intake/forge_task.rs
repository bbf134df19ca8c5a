//! Plans a job that a bridge has taken from Gitea or Forgejo.

use bytes::Bytes;
use serde_json::Value;
use steading_core::NewJob;
use steading_planner::{RunInfo, Submission};
use steading_workflow::job::EphemeralRunnerSpec;

use crate::runs::intake::documents::{DocumentError, ParsedSubmission, ProjectDocuments};
use crate::runs::intake::planner::{Deploying, Results, plan, submission};

/// Plans the task's only job and stores its specification durably. `results` holds the results of
/// the jobs that it needs. Blocks.
pub(crate) fn plan_task(
    documents: &ProjectDocuments,
    parsed: &ParsedSubmission,
    results: &Results,
    hired: &EphemeralRunnerSpec,
) -> Result<NewJob, DocumentError> {
    let text = |name: &str| parsed.github[name].as_str().unwrap_or_default();
    let run = Some(RunInfo::new(text("run_id"), text("run_attempt").parse().unwrap_or(1)));
    let submission = Submission { run, ..submission(parsed, documents.all().site()) };
    let mark = |spec: Bytes| {
        let mut spec: Value = serde_json::from_slice(&spec).unwrap_or_default();
        spec["hired"] = serde_json::json!(hired);
        Bytes::from(spec.to_string())
    };
    let jobs = plan(documents, &submission, results, Deploying::HandledByForge, mark)?.jobs;
    let count = jobs.len();
    let [job] = jobs.try_into().map_err(|_| {
        DocumentError::Plan(format!("the forge's job expands to {count} jobs, expected exactly 1"))
    })?;
    Ok(NewJob { fail_fast: false, ..job })
}
