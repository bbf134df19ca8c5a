//! The lifecycle of runs and jobs: admission, attempts, retries, artifacts, concurrency groups and
//! deletion.

mod artifacts;
mod attempts;
mod called_workflow_concurrency;
mod client_quotas;
mod concurrency_groups;
mod deletion;
mod evictions;
pub(crate) mod job_lifecycle;
pub(crate) mod lost_attempts;
mod retry;
mod run_lifecycle;
pub(crate) mod side_effects;
mod superseded_attempts;
