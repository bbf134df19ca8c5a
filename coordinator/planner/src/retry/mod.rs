//! Plans a retried run consistently with the jobs from its earlier attempts.

pub(crate) mod replaced_jobs;
pub(crate) mod run_attempt;
