//! The job result that an agent reports. Like [`crate::job`], the format only ever gains fields.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Everything that a job attempt produced, apart from its conclusion.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobResult {
    /// The job's outputs, omitting any that contain masked values.
    pub outputs: BTreeMap<String, String>,
    pub steps: Vec<StepResult>,
    pub annotations: Vec<Annotation>,
    /// The text that the steps wrote to `GITHUB_STEP_SUMMARY`, in step order.
    pub summary: String,
    /// The digest (`HASH/SIZE`) of each complete log, keyed by log stream number.
    pub logs: BTreeMap<u32, String>,
    /// The reason why the job waited for an agent. Empty if the job did not wait.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waited: String,
    /// Test results from the JUnit reports that the job wrote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tests: Option<TestSummary>,
    /// The evaluated `environment.url` of a successful job. The value is not validated as a URL.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub environment_url: String,
    /// Advice for the user on how to fix a failure to set up the job. The advice has its own field
    /// because the outcome's message is limited in length.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

/// A summary of the tests in one job attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestSummary {
    /// Digest (`HASH/SIZE`) of a JSON array of [`TestCase`].
    pub cases: String,
    pub passed: u32,
    pub failed: u32,
}

/// The result of one test in a job attempt, combining repeated runs of the test. Skipped tests are
/// not recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TestCase {
    /// The JUnit `classname`, or else the name of the test suite.
    pub suite: String,
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub file: String,
    /// Duration in microseconds.
    pub us: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// True if the test passed after the test runner retried it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rerun: bool,
    /// The failure message.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// The kind of file transfer that a built-in action performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferKind {
    Fetches,
    Uploads,
    /// A kind added by a later version.
    #[serde(other)]
    Other,
}

/// Formats the message of a job that failed because of `step`.
pub fn step_failure_message(step: &str, message: &str) -> String {
    format!("step `{step}`: {message}")
}

/// Prefix of the log line that reports a failed process's exit code. It matches GitHub's runner.
pub const PROCESS_FAILED: &str = "##[error]Process completed with";

/// The result of one step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepResult {
    pub id: String,
    pub name: String,
    /// The result before `continue-on-error` is applied: `success`, `failure`, `cancelled` or
    /// `skipped`.
    pub outcome: String,
    /// The result after `continue-on-error` is applied.
    pub conclusion: String,
    /// The step's position in the job, which is also the number of its log stream.
    pub index: u32,
    #[serde(default)]
    pub exit_code: Option<i32>,
    #[serde(default)]
    pub signal: Option<i32>,
    /// For a composite action, the length of the log in bytes when the failing inner step finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<u64>,
    /// True if the step has cache settings.
    #[serde(default)]
    pub cacheable: bool,
    /// True if the step's result came from the cache.
    #[serde(default)]
    pub cached: bool,
    /// The reason for a failure, or an informational note about the step.
    #[serde(default)]
    pub message: String,
    /// The class of the failure, which distinguishes a timeout from a user error.
    #[serde(default)]
    pub failure_class: Option<String>,
    /// The workspace files outside `inputs` that a failed cached step looked for.
    #[serde(default)]
    pub undeclared: Vec<String>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub started_ms: u64,
    #[serde(default)]
    pub finished_ms: u64,
    /// For a cacheable step, the digest of its REAPI `Action`.
    #[serde(default)]
    pub action: String,
    /// For a cache hit, where the cached result came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit: Option<CacheHitInfo>,
    /// Set if the step only downloads or uploads files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<TransferKind>,
}

/// The provenance of a cached step result, as recorded by the coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheHitInfo {
    /// The identity that wrote the result, as `ROLE/ID`. Usually `agent/NAME`.
    pub writer: String,
    /// Milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// The number of the run that executed the step.
    #[serde(default)]
    pub run: Option<u64>,
    /// How long the original execution took, or 0 if unknown.
    #[serde(default)]
    pub took_ms: u64,
    /// True if another run was executing the same step at the time, and this step waited for its
    /// result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// An `::error::`, `::warning::` or `::notice::`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    /// `error`, `warning` or `notice`.
    pub level: String,
    pub message: String,
    #[serde(default)]
    pub title: Option<String>,
    #[serde(default)]
    pub file: Option<String>,
    #[serde(default)]
    pub line: Option<u32>,
    #[serde(default)]
    pub column: Option<u32>,
    /// The index of the step that created the annotation.
    #[serde(default)]
    pub step: u32,
}

/// Appends an annotation to a list of at most `max`. `level` returns an item's
/// [`Annotation::level`].
///
/// If the list is full, an error replaces the last warning or notice, because builds often emit
/// many warnings before they fail.
pub fn add_annotation<T>(all: &mut Vec<T>, new: T, max: usize, level: fn(&T) -> &str) {
    if all.len() >= max
        && level(&new) == "error"
        && let Some(at) = all.iter().rposition(|it| level(it) != "error")
    {
        all.remove(at);
        all.push(new);
    } else if all.len() < max {
        all.push(new);
    }
}
