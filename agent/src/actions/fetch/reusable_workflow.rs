//! Fetches reusable workflows from other repositories. They are needed before the calling workflow
//! can be parsed: by a source fetch job, by `stead run`, and by `stead submit`, which asks an agent.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use steading_proto::v1;
use steading_proto::v1::fetched_workflow::Outcome;
use steading_workflow::action::RemoteAction;

use super::git::{self, Remote};
use super::{ActionSource, DefaultSources, sources, with_retries};

/// The commit that each repository ref has resolved to, by [`RemoteAction::locked_name`]. It ensures
/// that all workflows from one repository and ref come from the same commit.
pub type Commits = Mutex<BTreeMap<String, String>>;

/// Fetches the workflow or lock file `OWNER/REPO/PATH@REF` from the matching action source.
///
/// # Errors
///
/// Returns a message for the user if the file cannot be fetched.
pub async fn fetch_workflow(
    known: &[ActionSource],
    defaults: &DefaultSources,
    name: &str,
    commits: &Commits,
) -> Result<String, String> {
    let workflow: RemoteAction =
        name.parse().map_err(|error| format!("invalid workflow reference `{name}`: {error}"))?;
    let (_, location) = sources::locate(known, defaults, &workflow).ok_or_else(|| {
        format!(
            "no source is configured for the repository of `{name}`; pass a matching `--actions`"
        )
    })?;
    let known = commits.lock().get(&workflow.locked_name()).cloned();
    let (commit, text) = fetch_file(&location, &workflow, known).await?;
    commits.lock().insert(workflow.locked_name(), commit);
    Ok(text)
}

/// Fetches a file for `stead submit`. The response contains no credentials of the sources.
///
/// The response has no outcome for a default location, which the submitter then fetches itself. The
/// agent may have no route to it, and would take minutes to find that out.
pub(crate) async fn serve_workflow_request(
    known: &[ActionSource],
    request: v1::WorkflowFetch,
) -> v1::FetchedWorkflow {
    let mut response = v1::FetchedWorkflow { id: request.id, ..Default::default() };
    let defaults = DefaultSources::of_project(&request.forge_owner_urls);
    let Ok(workflow) = request.name.parse::<RemoteAction>() else { return response };
    let Some((_, location)) = sources::locate(known, &defaults, &workflow) else { return response };
    if defaults.location_of(&workflow).as_ref() == Some(&location) {
        return response;
    }
    let commit = Some(request.commit).filter(|it| steading_model::is_commit(it));
    match fetch_file(&location, &workflow, commit).await {
        Ok((commit, text)) => {
            (response.commit, response.outcome) = (commit, Some(Outcome::Text(text)));
        }
        Err(message) => response.outcome = Some(Outcome::Error(message)),
    }
    response
}

/// Returns the commit and the file's text. Resolves the workflow's ref unless `commit` is given.
async fn fetch_file(
    location: &str,
    workflow: &RemoteAction,
    commit: Option<String>,
) -> Result<(String, String), String> {
    let (remote, name) = (Remote::new(location), workflow.to_string());
    let commit = match commit {
        Some(commit) => commit,
        None if workflow.is_pinned() => workflow.reference.to_lowercase(),
        None => with_retries(&name, false, || git::commit_of(&remote, &workflow.reference))
            .await
            .map_err(|error| error.message)?,
    };
    let text = with_retries(&name, false, || async {
        let scratch = tempfile::tempdir();
        let scratch = scratch.map_err(|error| git::GitError::Transient(error.to_string()))?;
        git::text_of(&remote, &commit, scratch.path(), &workflow.path).await
    });
    let text = text.await.map_err(|error| error.message)?;
    Ok((commit, text))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn default_location_is_left_to_the_submitter_without_a_fetch() {
        let forge = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let request = v1::WorkflowFetch {
            id: 7,
            name: "acme/ci/.github/workflows/build.yml@v1".to_owned(),
            forge_owner_urls: vec![format!("http://{}/acme", forge.local_addr().unwrap())],
            ..Default::default()
        };
        let response = serve_workflow_request(&[ActionSource::default()], request).now_or_never();
        assert_eq!(response, Some(v1::FetchedWorkflow { id: 7, ..Default::default() }));
    }
}
