//! Fetches reusable workflows from other repositories. A client needs them when it submits the
//! calling workflow.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use steading_workflow::action::RemoteAction;

use super::git::{self, Remote};
use super::{ActionSource, sources, with_retries};

/// The commit that each repository ref has resolved to. It ensures that all workflows from one
/// repository and ref come from the same commit.
pub type Commits = Mutex<BTreeMap<String, String>>;

/// Fetches the workflow or lock file `OWNER/REPO/PATH@REF` from the matching action source.
///
/// # Errors
///
/// Returns a message for the user if the file cannot be fetched.
pub async fn fetch_workflow(
    known: &[ActionSource],
    name: &str,
    commits: &Commits,
) -> Result<String, String> {
    let workflow: RemoteAction =
        name.parse().map_err(|error| format!("invalid workflow reference `{name}`: {error}"))?;
    let place = sources::location_of(known, &workflow).ok_or_else(|| {
        format!(
            "no source is configured for the repository of `{name}`; pass a matching `--actions`"
        )
    })?;
    let (place, RemoteAction { reference, path, .. }) = (Remote::new(&place), &workflow);
    let which = format!("{}/{}@{reference}", workflow.owner, workflow.repo).to_lowercase();
    let known = commits.lock().get(&which).cloned();
    let commit = match known {
        Some(commit) => commit,
        None if workflow.is_pinned() => reference.to_lowercase(),
        None => with_retries(name, false, || git::commit_of(&place, reference))
            .await
            .map_err(|error| error.message)?,
    };
    commits.lock().insert(which, commit.clone());
    let text = with_retries(name, false, || async {
        let scratch = tempfile::tempdir();
        let scratch = scratch.map_err(|error| git::GitError::Transient(error.to_string()))?;
        git::text_of(&place, &commit, scratch.path(), path).await
    });
    text.await.map_err(|error| error.message)
}
