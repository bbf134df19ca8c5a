//! The parser for a step's `uses:` value.
//!
//! A job specification stores `uses:` as text, and each reader parses an `ActionReference` from the
//! text with this one parser. The stored specification therefore does not depend on the version of
//! the agent that reads it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Whether `name` ends in `.yml` or `.yaml`. A reference to a workflow in another repository does
/// not, because it ends in `@REF`.
pub fn is_yaml(name: &str) -> bool {
    name.ends_with(".yml") || name.ends_with(".yaml")
}

/// The action that a step uses, parsed from the text of `uses:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionReference {
    /// A built-in action, which the agent runs in place of the original.
    Native {
        action: NativeAction,
        original: RemoteAction,
    },
    Remote(RemoteAction),
    /// `./path`: an action in the workspace, read when the step runs. An empty path is the
    /// workspace root.
    Local {
        path: String,
    },
    /// `$/path`: an action in the same repository and commit as the file that refers to it. An
    /// empty path is the repository root.
    SameRepository {
        path: String,
    },
    /// `docker://IMAGE`: a container image.
    Docker {
        image: String,
    },
}

/// The server for action references that do not name one.
pub const GITHUB: &str = "https://github.com";

/// A reference of the form `[SERVER/]OWNER/REPO[/PATH]@REF`. Every part except the server is safe
/// to use in a directory path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteAction {
    /// The lowercase `https://HOST[:PORT]` prefix that Forgejo and Gitea allow. Usually empty.
    pub server: String,
    pub owner: String,
    pub repo: String,
    /// The action's directory in its repository. Empty for the root.
    pub path: String,
    /// A branch, a tag or a commit.
    pub reference: String,
}

/// The commits pinned by a lock file, keyed by [`RemoteAction::locked_name`].
pub type LockedCommits = BTreeMap<String, String>;

/// An action that is built into the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeAction {
    Checkout,
    UploadArtifact,
    DownloadArtifact,
    Cache,
    RestoreCache,
    SaveCache,
    MergeArtifacts,
    UploadSarif,
    Split,
    Release,
    DownloadRelease,
    Rollout,
}

impl NativeAction {
    const ALL: [Self; 12] = [
        Self::Checkout,
        Self::UploadArtifact,
        Self::DownloadArtifact,
        Self::Cache,
        Self::RestoreCache,
        Self::SaveCache,
        Self::MergeArtifacts,
        Self::UploadSarif,
        Self::Split,
        Self::Release,
        Self::DownloadRelease,
        Self::Rollout,
    ];

    /// The `OWNER/REPO[/PATH]` by which workflows refer to the action.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Checkout => "actions/checkout",
            Self::UploadArtifact => "actions/upload-artifact",
            Self::DownloadArtifact => "actions/download-artifact",
            Self::Cache => "actions/cache",
            Self::RestoreCache => "actions/cache/restore",
            Self::SaveCache => "actions/cache/save",
            Self::MergeArtifacts => "actions/upload-artifact/merge",
            Self::UploadSarif => "github/codeql-action/upload-sarif",
            Self::Split => "steading/split",
            Self::Release => "steading/release",
            Self::DownloadRelease => "steading/release/download",
            Self::Rollout => "steading/rollout",
        }
    }

    fn of(remote: &RemoteAction) -> Option<Self> {
        let RemoteAction { owner, repo, path, .. } = remote;
        let name = format!("{owner}/{repo}/{path}");
        let name = name.trim_end_matches('/');
        let native = Self::ALL.into_iter().find(|native| native.name().eq_ignore_ascii_case(name));
        // A reference with an explicit server always means the action on that server.
        native.filter(|_| remote.server.is_empty())
    }
}

impl RemoteAction {
    /// The repository that `$/` refers to in a workflow from the run's own source snapshot. The
    /// parser never produces this value, and its parts must not be used as directory names.
    pub fn source(repository: &str, commit: &str) -> Self {
        let (owner, repo) = repository.split_once('/').unwrap_or(("", repository));
        let [server, owner, repo, path, reference] =
            ["$", owner, repo, "", commit].map(str::to_owned);
        Self { server, owner, repo, path, reference }
    }

    /// Whether the action is in the run's own source snapshot.
    pub fn is_in_run_source(&self) -> bool {
        self.server == "$"
    }

    /// Whether the reference is a full commit SHA, which cannot be moved like a tag.
    pub fn is_pinned(&self) -> bool {
        steading_model::is_commit(&self.reference)
    }

    /// The repository and ref, in the form used as a key in lock files and in a run's record of
    /// resolved actions.
    pub fn locked_name(&self) -> String {
        let Self { server, owner, repo, reference, .. } = self;
        let name = format!("{server}/{owner}/{repo}").to_lowercase();
        format!("{}@{reference}", name.trim_start_matches('/'))
    }
}

impl fmt::Display for RemoteAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, owner, repo, path, reference } = self;
        if self.is_in_run_source() {
            return write!(f, "$/{path}");
        }
        if !server.is_empty() {
            write!(f, "{server}/")?;
        }
        let slash = if path.is_empty() { "" } else { "/" };
        write!(f, "{owner}/{repo}{slash}{path}@{reference}")
    }
}

/// The reason why a string is not a valid action reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseActionReferenceError {
    #[error("invalid action reference `{0}`")]
    Shape(String),
    #[error("action reference `{0}` has no commit, branch or tag")]
    NoReference(String),
    #[error("invalid repository name `{0}`")]
    Repository(String),
    #[error("invalid commit, branch or tag `{0}`")]
    Reference(String),
    #[error("path `{0}` points outside the repository")]
    Path(String),
}

impl ParseActionReferenceError {
    /// A hint that describes the expected form.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Shape(_) | Self::Repository(_) | Self::Path(_) => {
                "expected `{org}/{repo}[/path]@ref`, as in `actions/checkout@v4`, or `./path`"
            }
            Self::NoReference(text) if text.starts_with('.') => {
                "the path of a local action must start with `./`"
            }
            Self::NoReference(_) => "add a version, as in `actions/checkout@v4`",
            Self::Reference(_) => {
                "expected a tag, branch or commit, such as `v4`, `main` or a 40-character SHA"
            }
        }
    }
}

impl FromStr for ActionReference {
    type Err = ParseActionReferenceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(image) = text.strip_prefix("docker://") {
            return Ok(Self::Docker { image: image.to_owned() });
        }
        if let Some(path) = text.strip_prefix("./").or_else(|| text.strip_prefix(".\\")) {
            return Ok(Self::Local { path: path_components(path).join("/") });
        }
        if let Some(path) = text.strip_prefix("$/") {
            return Ok(Self::SameRepository { path: inner_path(path)? });
        }
        // Steading's own actions need no version, because they are versioned with the agent.
        let is_ours =
            text.starts_with("steading/") && NativeAction::ALL.iter().any(|it| it.name() == text);
        let remote: RemoteAction =
            if is_ours { format!("{text}@v1").parse()? } else { text.parse()? };
        Ok(match NativeAction::of(&remote) {
            Some(action) => Self::Native { action, original: remote },
            None => Self::Remote(remote),
        })
    }
}

impl FromStr for RemoteAction {
    type Err = ParseActionReferenceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, reference) = match text.split_once('@') {
            Some((name, reference)) if !reference.contains('@') => (name, reference),
            Some(_) => return Err(ParseActionReferenceError::Shape(text.to_owned())),
            None if path_components(text).len() >= 2 => {
                return Err(ParseActionReferenceError::NoReference(text.to_owned()));
            }
            None => return Err(ParseActionReferenceError::Shape(text.to_owned())),
        };
        let (server, name) = split_server(name);
        let parts = path_components(name);
        let [owner, repo, path @ ..] = parts.as_slice() else {
            return Err(ParseActionReferenceError::Shape(text.to_owned()));
        };
        if !is_repository_name(owner) || !is_repository_name(repo) {
            return Err(ParseActionReferenceError::Repository(format!("{owner}/{repo}")));
        }
        if reference.is_empty() {
            return Err(ParseActionReferenceError::NoReference(text.to_owned()));
        }
        if !is_git_reference(reference) {
            return Err(ParseActionReferenceError::Reference(reference.to_owned()));
        }
        Ok(Self {
            server: server.to_ascii_lowercase(),
            owner: (*owner).to_owned(),
            repo: (*repo).to_owned(),
            path: inner_path(&path.join("/"))?,
            reference: reference.to_owned(),
        })
    }
}

/// Splits a leading `https://HOST[:PORT]`, if any, from the rest of the name.
fn split_server(name: &str) -> (&str, &str) {
    let behind = name.strip_prefix("https://").or_else(|| name.strip_prefix("http://"));
    let is_of_host = |c: char| c.is_ascii_alphanumeric() || ".-:".contains(c);
    match behind.map(|behind| behind.trim_start_matches(is_of_host)) {
        Some(rest) if rest.starts_with('/') => name.split_at(name.len() - rest.len()),
        Some(_) | None => ("", name),
    }
}

/// Splits a path at `/` and `\`, dropping empty and `.` components.
fn path_components(path: &str) -> Vec<&str> {
    path.split(['/', '\\']).filter(|part| !part.is_empty() && *part != ".").collect()
}

fn inner_path(path: &str) -> Result<String, ParseActionReferenceError> {
    let parts = path_components(path);
    if parts.contains(&"..") {
        return Err(ParseActionReferenceError::Path(path.to_owned()));
    }
    Ok(parts.join("/"))
}

/// Whether `name` is safe as a directory name and cannot be mistaken for a command-line option. URL
/// metacharacters are rejected, because a server could decode them into a repository that the agent
/// may not use.
fn is_repository_name(name: &str) -> bool {
    let is_plain = |c: char| !c.is_control() && !"%?#".contains(c);
    name.chars().all(is_plain) && !name.starts_with('-') && name.chars().any(|c| c != '.')
}

/// Whether `name` is a valid Git ref that cannot be mistaken for a command-line option.
fn is_git_reference(name: &str) -> bool {
    let bad = |c: char| c.is_control() || c.is_whitespace() || "~^:?*[\\".contains(c);
    !name.chars().any(bad)
        && !name.contains("..")
        && !name.starts_with('-')
        && name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

/// Resolves the reference `workflow`, found in `file`, to a key of `CalledWorkflows`: a repository
/// path or `OWNER/REPO/PATH@REF`. Returns `None` if the reference is invalid.
pub(crate) fn resolve_workflow(file: &str, workflow: &str) -> Option<String> {
    let own = workflow.strip_prefix("./").or_else(|| workflow.strip_prefix("$/"));
    let path = match own {
        Some(path) => path,
        None => {
            let remote: RemoteAction = workflow.parse().ok()?;
            return is_yaml(&remote.path).then(|| remote.to_string());
        }
    };
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if !is_yaml(path) || parts.iter().any(|part| matches!(*part, "." | "..")) {
        return None;
    }
    // Inside a workflow from another repository, a local path refers to that repository at the same
    // ref.
    match file.parse::<RemoteAction>() {
        Ok(caller) => Some(RemoteAction { path: parts.join("/"), ..caller }.to_string()),
        Err(_) => Some(parts.join("/")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_action_reference_is_parsed() {
        let remote = |owner: &str, repo: &str, path: &str, reference: &str| RemoteAction {
            server: String::new(),
            owner: owner.into(),
            repo: repo.into(),
            path: path.into(),
            reference: reference.into(),
        };
        let native = |action, original| ActionReference::Native { action, original };
        let local = |path: &str| ActionReference::Local { path: path.into() };
        let own = |path: &str| ActionReference::SameRepository { path: path.into() };
        for (text, wanted) in [
            (
                "actions/checkout@v4",
                native(NativeAction::Checkout, remote("actions", "checkout", "", "v4")),
            ),
            (
                "Actions/Upload-Artifact@v4",
                native(
                    NativeAction::UploadArtifact,
                    remote("Actions", "Upload-Artifact", "", "v4"),
                ),
            ),
            (
                "actions/upload-artifact/merge@v4",
                native(
                    NativeAction::MergeArtifacts,
                    remote("actions", "upload-artifact", "merge", "v4"),
                ),
            ),
            (
                "actions/cache/other@v4",
                ActionReference::Remote(remote("actions", "cache", "other", "v4")),
            ),
            (
                "a/b/c\\d@releases/v1",
                ActionReference::Remote(remote("a", "b", "c/d", "releases/v1")),
            ),
            ("./", local("")),
            ("./.github/actions/x/", local(".github/actions/x")),
            (".\\x\\y", local("x/y")),
            ("./../other", local("../other")),
            ("$/", own("")),
            ("$/actions/x", own("actions/x")),
            ("docker://alpine:3", ActionReference::Docker { image: "alpine:3".into() }),
        ] {
            assert_eq!(text.parse(), Ok(wanted), "{text}");
        }
    }

    #[test]
    fn invalid_references_report_the_reason() {
        for (text, wanted) in [
            ("", "invalid action reference ``"),
            ("checkout", "invalid action reference `checkout`"),
            ("checkout@v4", "invalid action reference `checkout@v4`"),
            (
                "$$docker://alpine:3.8",
                "action reference `$$docker://alpine:3.8` has no commit, branch or tag",
            ),
            ("a/b@c@d", "invalid action reference `a/b@c@d`"),
            ("a/b", "action reference `a/b` has no commit, branch or tag"),
            ("a/b@", "action reference `a/b@` has no commit, branch or tag"),
            ("a/..@v1", "invalid repository name `a/..`"),
            ("a/-b@v1", "invalid repository name `a/-b`"),
            ("a/b/../../c@v1", "path `../../c` points outside the repository"),
            ("$/../c", "path `../c` points outside the repository"),
            ("a/b@../../c", "invalid commit, branch or tag `../../c`"),
            ("a/b@--upload-pack=x", "invalid commit, branch or tag `--upload-pack=x`"),
            ("a/b@v1 ", "invalid commit, branch or tag `v1 `"),
        ] {
            let error = text.parse::<ActionReference>().unwrap_err();
            assert_eq!(error.to_string(), wanted);
        }
    }

    #[test]
    fn a_remote_action_is_written_as_it_was_read() {
        for text in ["a/b@v1", "a/b/c/d@0123456789abcdef0123456789abcdef01234567"] {
            let remote: RemoteAction = text.parse().unwrap();
            assert_eq!(remote.to_string(), text);
            assert_eq!(remote.is_pinned(), text.len() > 40);
        }
    }
}
