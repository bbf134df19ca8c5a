//! What an agent tells back of a job. Additive, as [`crate::job`] is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What an attempt left, besides its exit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobResult {
    /// The job's outputs, masked values left out.
    pub outputs: BTreeMap<String, String>,
    pub steps: Vec<StepResult>,
    pub annotations: Vec<Annotation>,
    /// What steps wrote to GITHUB_STEP_SUMMARY, in step order.
    pub summary: String,
    /// Complete logs, one blob per stream, as `HASH/SIZE`.
    pub logs: BTreeMap<u32, String>,
    /// What the job waited for before it had an agent; empty where that took no time.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waited: String,
    /// Of the JUnit files that it left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tests: Option<Tested>,
    /// What `environment.url` came to, in a job that succeeded. It may be any text.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub environment_url: String,
    /// Advice for the user on how to fix a failure to set up the job. The advice has its own field
    /// because the outcome's message is limited in length.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

/// The tests of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tested {
    /// Names a JSON list of [`TestCase`], as `HASH/SIZE`.
    pub cases: String,
    pub passed: u32,
    pub failed: u32,
}

/// One test of an attempt, however often that ran it. Skipped ones are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TestCase {
    /// JUnit's `classname`, else the name of its suite.
    pub suite: String,
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub file: String,
    /// Microseconds.
    pub us: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// It passed, when its runner tried it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rerun: bool,
    /// Of its failure.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// What a built-in action spends its time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moves {
    Fetches,
    Uploads,
    /// Of a later version.
    #[serde(other)]
    Other,
}

/// The message of a job that a step of this name has failed.
pub fn failed_by(step: &str, message: &str) -> String {
    format!("step `{step}`: {message}")
}

/// Begins the line with which a step's log tells the exit code of a process that has failed, as GitHub's runner does.
pub const PROCESS_FAILED: &str = "##[error]Process completed with";

/// How one step ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepResult {
    pub id: String,
    pub name: String,
    /// Before `continue-on-error`: success, failure, cancelled or skipped.
    pub outcome: String,
    /// After it.
    pub conclusion: String,
    /// Position among the job's steps; also its log stream.
    pub index: u32,
    #[serde(default)]
    pub exit_code: Option<i32>,
    #[serde(default)]
    pub signal: Option<i32>,
    /// Of an action with steps: the length of its log, bytes, when the one that failed had ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<u64>,
    /// Declares a cache.
    #[serde(default)]
    pub cacheable: bool,
    /// Its result came from the cache.
    #[serde(default)]
    pub cached: bool,
    /// Why it did not succeed, or what to know of it.
    #[serde(default)]
    pub message: String,
    /// Why a timeout is no failure of the user's.
    #[serde(default)]
    pub failure_class: Option<String>,
    /// Workspace files that the output of a failed cached step names but its inputs do not.
    #[serde(default)]
    pub undeclared: Vec<String>,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub started_ms: u64,
    #[serde(default)]
    pub finished_ms: u64,
    /// Of the REAPI `Action`, of cacheable steps.
    #[serde(default)]
    pub action: String,
    /// Who wrote the result that came from the cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit: Option<Hit>,
    /// It only brings files, or takes them away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<Moves>,
}

/// Where a result of the cache came from, as the coordinators noted it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hit {
    /// `ROLE/ID`: `agent/NAME`, mostly.
    pub writer: String,
    /// Milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// The number of the run that executed the step.
    #[serde(default)]
    pub run: Option<u64>,
    /// How long that took, milliseconds; 0 where it is not known.
    #[serde(default)]
    pub took_ms: u64,
    /// The step waited while that run executed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// An `::error::`, `::warning::` or `::notice::`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    /// error, warning or notice.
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
    /// Position of the step.
    #[serde(default)]
    pub step: u32,
}

/// Adds an annotation to at most `max` others. Where there is no room, an error takes that of the last
/// warning or notice: a build warns for long before it fails. `level`: [`Annotation::level`].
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
