//! Parses `.github/workflows/actions.lock`, which pins the tags and branches of a repository's
//! actions to commits.
//!
//! The lock file is passed to the parser in `CalledWorkflows`, together with the lock file of every
//! other repository whose workflows are called.

use std::collections::BTreeSet;

use super::node_reader::diagnostic;
use super::yaml::{Kind, SourcePosition};
use super::{CalledWorkflows, decode, tree};
use crate::Diagnostic;
use crate::action_reference::{LockedCommits, RemoteAction, is_yaml};

/// Path of the lock file, relative to the repository root.
pub const LOCK_FILE: &str = ".github/workflows/actions.lock";

/// For a workflow in another repository, returns its path in that repository and the
/// `CalledWorkflows` key of that repository's lock file.
pub(super) fn remote_lock_file(workflow: &str) -> Option<(String, String)> {
    let workflow: RemoteAction = workflow.parse().ok().filter(|_| !is_yaml(workflow))?;
    let path = workflow.path.clone();
    Some((path, RemoteAction { path: LOCK_FILE.to_owned(), ..workflow }.to_string()))
}

/// Counts the `CalledWorkflows` keys that refer to workflows rather than lock files.
pub fn count_workflows<'a>(names: impl Iterator<Item = &'a String>) -> usize {
    names
        .filter(|name| !name.split('@').next().is_some_and(|path| path.ends_with(LOCK_FILE)))
        .count()
}

/// A parsed lock file. The default value locks nothing.
#[derive(Debug, Default)]
pub(super) struct LockFile {
    /// The workflows that the lock file covers. Every unpinned action in these workflows must have
    /// an entry.
    workflows: BTreeSet<String>,
    commits: LockedCommits,
}

impl LockFile {
    /// Parses the lock file with the key `file`. A missing file locks nothing.
    ///
    /// # Errors
    ///
    /// Fails if the file is malformed, because the intended commits are then unknown.
    pub(super) fn find(texts: &CalledWorkflows, file: &str) -> Result<Self, Vec<Diagnostic>> {
        let Some(text) = texts.get(file) else { return Ok(Self::default()) };
        let Some(root) = tree(file, decode(file, text.as_bytes())?)? else {
            return Ok(Self::default());
        };
        let wrong = |place: SourcePosition, message: String| {
            let hint = Some("regenerate the lock file with the tool that created it".to_owned());
            vec![diagnostic(file, place, message, hint, false)]
        };
        if !matches!(root.kind, Kind::Mapping(_)) {
            return Err(wrong(
                root.place,
                "the lock file must be a mapping (symbolic links are not followed)".to_owned(),
            ));
        }
        let members = |name: &str| root.member(name).map(|node| node.members()).unwrap_or_default();
        let workflows = members("workflows").iter().filter_map(|(file, _)| file.text()).collect();
        let mut commits = LockedCommits::new();
        for (key, about) in members("dependencies") {
            let name = key.text().unwrap_or_default();
            let action: RemoteAction = name
                .parse()
                .map_err(|_| wrong(key.place, format!("invalid action reference `{name}`")))?;
            let commit = about.member("commit").and_then(super::yaml::Node::text);
            let commit = commit.as_deref().and_then(commit_of).ok_or_else(|| {
                wrong(
                    about.place,
                    format!("`{name}` has no valid `commit`: expected `sha1-` and the commit SHA"),
                )
            })?;
            commits.insert(action.locked_name(), commit.to_ascii_lowercase());
        }
        Ok(Self { workflows, commits })
    }

    /// The pinned commits for a workflow, or `None` if the lock file does not cover the workflow.
    pub(super) fn commits_for(&self, file: &str) -> Option<&LockedCommits> {
        self.workflows.contains(file).then_some(&self.commits)
    }
}

/// Extracts the hexadecimal commit ID from `sha1-…` or `sha256-…`.
fn commit_of(text: &str) -> Option<&str> {
    let (kind, digits) = text.split_once('-')?;
    let length = match kind {
        "sha1" => 40,
        "sha256" => 64,
        _ => return None,
    };
    let is_commit = digits.len() == length && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_commit.then_some(digits)
}

#[cfg(test)]
mod tests {
    use super::super::parse_with;
    use super::*;

    const CI: &str = ".github/workflows/ci.yml";

    #[test]
    fn the_lock_file_pins_the_actions_of_listed_workflows() {
        let commit = "a".repeat(40);
        let lock = format!(
            "version: v0.0.3\nworkflows:\n  {CI}: [Me/Tool@v1]\ndependencies:\n  \
             Me/Tool@v1: {{ref: refs/tags/v1, commit: sha1-{commit}, uses: []}}\n"
        );
        let parse = |file: &str, lock: &str, uses: &str| {
            let text = format!(
                "on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: [{{uses: '{uses}'}}]}}}}"
            );
            let called = CalledWorkflows::from([(LOCK_FILE.to_owned(), lock.to_owned())]);
            parse_with(file, text.as_bytes(), None, &called)
        };
        let parsed = parse(CI, &lock, "me/tool/sub@v1").unwrap();
        let want = LockedCommits::from([("me/tool@v1".to_owned(), commit)]);
        assert_eq!(parsed.pipeline.locked, Some(want));
        assert_eq!(parsed.warnings, [], "it cannot change without a file changing");

        let errors = parse(CI, &lock, "me/tool@v2").unwrap_err();
        assert!(errors[0].to_string().contains("`me/tool@v2` is not in"), "{}", errors[0]);
        // Actions pinned to a commit and built-in actions need no entry.
        parse(CI, &lock, &format!("me/tool@{}", "b".repeat(40))).unwrap();
        parse(CI, &lock, "actions/checkout@v4").unwrap();
        // A workflow that the lock file does not list is unaffected.
        let other = parse(".github/workflows/other.yml", &lock, "me/tool@v2").unwrap();
        assert_eq!((other.pipeline.locked, other.warnings.len()), (None, 1));

        let errors = parse(CI, &lock.replace("sha1-", "sha1-x"), "me/tool@v1").unwrap_err();
        assert!(errors[0].to_string().starts_with(&format!("{LOCK_FILE}:5:")), "{}", errors[0]);
    }
}
