//! The parser for a step's `uses:` value.
//!
//! A job specification stores `uses:` as text, and each reader parses an `ActionReference` from the
//! text with this one parser. The stored specification therefore does not depend on the version of
//! the agent that reads it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Whether the name ends as a workflow's file does. One of another repository does not: it ends in `@REF`.
pub fn is_yaml(name: &str) -> bool {
    name.ends_with(".yml") || name.ends_with(".yaml")
}

/// The action that a step uses. Parsed from the text of `uses:`, which is what a job carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionReference {
    /// Part of the agent, which runs it instead of the original.
    Native {
        action: NativeAction,
        original: RemoteAction,
    },
    Remote(RemoteAction),
    /// `./path`: below the workspace, read when the step runs. Empty: the workspace itself.
    Local {
        path: String,
    },
    /// `$/path`: in the repository and commit of the file that says it. Empty: its root.
    SameRepository {
        path: String,
    },
    /// `docker://IMAGE`.
    Docker {
        image: String,
    },
}

/// Whose names those are that name no server.
pub const GITHUB: &str = "https://github.com";

/// `[SERVER/]OWNER/REPO[/PATH]@REF`. Every part but the server is safe as a name of folders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteAction {
    /// `https://HOST[:PORT]` in lower case, as Forgejo and Gitea allow; mostly empty.
    pub server: String,
    pub owner: String,
    pub repo: String,
    /// Folder of the action in its repository; empty for the root.
    pub path: String,
    /// A branch, a tag or a commit.
    pub reference: String,
}

/// Commits, by [`RemoteAction::locked_name`].
pub type Locked = BTreeMap<String, String>;

/// An action that is part of the agent.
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

    /// Whether every agent has it, also of release 0.1.
    pub const fn is_in_all(self) -> bool {
        matches!(self, Self::Checkout | Self::UploadArtifact | Self::DownloadArtifact)
    }

    /// `OWNER/REPO[/PATH]` of the original.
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
        // Who names a server wants what is there.
        native.filter(|_| remote.server.is_empty())
    }
}

impl RemoteAction {
    /// What `$/` means in a workflow of the run's own source. No text parses to it, and its parts name no folders.
    pub fn source(repository: &str, commit: &str) -> Self {
        let (owner, repo) = repository.split_once('/').unwrap_or(("", repository));
        let [server, owner, repo, path, reference] =
            ["$", owner, repo, "", commit].map(str::to_owned);
        Self { server, owner, repo, path, reference }
    }

    /// Whether it is in that.
    pub fn is_of_source(&self) -> bool {
        self.server == "$"
    }

    /// Whether the reference is a whole commit, which nobody can move.
    pub fn is_pinned(&self) -> bool {
        steading_model::is_commit(&self.reference)
    }

    /// What its repository is called at this reference, in a lock file and in a run's memory.
    pub fn locked_name(&self) -> String {
        let Self { server, owner, repo, reference, .. } = self;
        let name = format!("{server}/{owner}/{repo}").to_lowercase();
        format!("{}@{reference}", name.trim_start_matches('/'))
    }
}

impl fmt::Display for RemoteAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, owner, repo, path, reference } = self;
        if self.is_of_source() {
            return write!(f, "$/{path}");
        }
        if !server.is_empty() {
            write!(f, "{server}/")?;
        }
        let slash = if path.is_empty() { "" } else { "/" };
        write!(f, "{owner}/{repo}{slash}{path}@{reference}")
    }
}

/// Why a text names no action.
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
    /// What would be right.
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
            return Ok(Self::Local { path: folders(path).join("/") });
        }
        if let Some(path) = text.strip_prefix("$/") {
            return Ok(Self::SameRepository { path: inner_path(path)? });
        }
        // Ours have no versions but the agent's.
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
            None if folders(text).len() >= 2 => {
                return Err(ParseActionReferenceError::NoReference(text.to_owned()));
            }
            None => return Err(ParseActionReferenceError::Shape(text.to_owned())),
        };
        let (server, name) = split_server(name);
        let parts = folders(name);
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

/// `https://HOST[:PORT]` where a name begins so, and the rest.
fn split_server(name: &str) -> (&str, &str) {
    let behind = name.strip_prefix("https://").or_else(|| name.strip_prefix("http://"));
    let is_of_host = |c: char| c.is_ascii_alphanumeric() || ".-:".contains(c);
    match behind.map(|behind| behind.trim_start_matches(is_of_host)) {
        Some(rest) if rest.starts_with('/') => name.split_at(name.len() - rest.len()),
        Some(_) | None => ("", name),
    }
}

/// The names of a path, in either system's spelling.
fn folders(path: &str) -> Vec<&str> {
    path.split(['/', '\\']).filter(|part| !part.is_empty() && *part != ".").collect()
}

fn inner_path(path: &str) -> Result<String, ParseActionReferenceError> {
    let parts = folders(path);
    if parts.contains(&"..") {
        return Err(ParseActionReferenceError::Path(path.to_owned()));
    }
    Ok(parts.join("/"))
}

/// A name for a folder, and no option of a command line. Nothing that a server could undo: it would
/// lead to other repositories than those that an agent may use.
fn is_repository_name(name: &str) -> bool {
    let is_plain = |c: char| !c.is_control() && !"%?#".contains(c);
    name.chars().all(is_plain) && !name.starts_with('-') && name.chars().any(|c| c != '.')
}

/// What git takes as a name, and no option of its command line.
fn is_git_reference(name: &str) -> bool {
    let bad = |c: char| c.is_control() || c.is_whitespace() || "~^:?*[\\".contains(c);
    !name.chars().any(bad)
        && !name.contains("..")
        && !name.starts_with('-')
        && name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_action_is_told_apart() {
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
    fn what_names_no_action_is_told_why() {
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
