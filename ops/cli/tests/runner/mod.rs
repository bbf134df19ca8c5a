//! Tests for how jobs and steps execute: workflow semantics, logs, masking and test reports.

mod background_steps;
mod concurrent_jobs;
mod github_semantics;
mod host_isolation;
mod job_layout;
mod multi_os_matrices;
mod oidc_tokens;
mod recent_github_features;
mod reusable_workflows;
mod slot_reuse;
mod test_reports;
mod unprivileged_user;
