//! The input and output of an import job, which fetches an event's commit from the forge into the
//! content-addressed store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Directories that are searched for a commit's workflows. Only the first directory that contains a
/// workflow is used.
pub const WORKFLOW_DIRECTORIES: [&str; 4] =
    [".steading/pipelines", ".forgejo/workflows", ".gitea/workflows", ".github/workflows"];

/// Path of the overlay file, which adds Steading's settings to workflows without editing them.
/// Relative to the repository root.
pub const OVERLAY_FILE: &str = ".steading/overlay.yml";

/// Name of the import job's only secret, a token with read access to the repository.
pub const TOKEN: &str = "forge_token";

/// Name of the import job's only output, which holds an [`Imported`] as JSON.
pub const OUTPUT: &str = "imported";

/// Describes the commit that an import job fetches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSpec {
    /// Clone URL of the project's repository. Never the URL of a fork.
    pub url: String,
    /// The commit SHA or full ref to fetch.
    pub wanted: String,
    /// If not empty, the fetched commit must be a merge of this commit into another.
    pub merges: String,
    /// The commit of a pull request's new base branch, if the base has just been changed. The
    /// fetched commit must then be a merge into this commit, or into the tip of the branch in
    /// `changed`. Any other merge commit is stale, and still merges into the previous base.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub moved_onto: String,
    /// The ref that the resulting runs belong to.
    pub git_ref: String,
    pub changed: DiffBase,
    /// For a new branch, the branch's first commit. Changed paths are computed from this commit's
    /// parent. This overrides `changed`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub first: String,
    /// For a merged pull request, its last commit. The changed paths are the difference between
    /// this commit and its merge base with the commit in `changed`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub merged: String,
}

/// Prefix of the error message when an import job cannot find a pull request's merge commit. The
/// leading coordinator then queries the forge for the reason.
pub const NO_MERGE: &str = "the forge has no merge of this commit";

/// The baseline for computing changed paths, which the `paths` filters of `on:` are matched
/// against.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiffBase {
    #[default]
    Unknown,
    /// Paths changed since this commit (`git diff COMMIT..`).
    Since(String),
    /// Paths changed since the merge base with this branch (`git diff REF...`).
    Beside(String),
}

/// The output of an import job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    pub commit: String,
    /// The commit message. For a pull request's merge commit, this is the message of the merged
    /// commit.
    pub message: String,
    /// Email address of the author of the commit that `message` comes from.
    #[serde(default)]
    pub author: String,
    /// Digest (`HASH/SIZE`) of the root `Directory` of the commit's files. `git` is the digest of
    /// the data from which checkouts build `.git`, and may be empty.
    pub source: String,
    pub git: String,
    /// The changed paths. `None` if no workflow filters on paths, or if the paths are unknown or
    /// too many. `None` matches every filter.
    pub changed: Option<Vec<String>>,
    /// Paths of the commit's workflow files.
    pub workflows: Vec<String>,
    /// Contents of the workflows, the workflows that they call, the overlay and the lock file. A
    /// file that could not be read maps to an error message.
    pub texts: BTreeMap<String, Result<String, String>>,
}
