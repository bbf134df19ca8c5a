//! Identifies the workflow file that defines a job. The `job` context needs this, and so does
//! `uses: $/PATH`, which refers to an action in the workflow's own repository.
//!
//! The `github` context cannot be used for this, because in a reusable workflow it describes the
//! caller.

use steading_proto::v1;
use steading_workflow::LockedCommits;
use steading_workflow::action::{ActionReference, RemoteAction};
use steading_workflow::expression::{Object, Value};
use steading_workflow::job::JobSpec;

/// Adds the workflow's identity to the `job` context.
///
/// For a workflow in another repository, the commit is known only if the reference names one.
/// Otherwise `workflow_sha` holds the tag or branch, which also works for a checkout.
pub(crate) fn with_workflow_identity(mut job: Object, spec: &JobSpec, lease: v1::Lease) -> Object {
    let github = |name: &str| github(spec, name).to_owned();
    let (repository, path, at, sha) = match external_workflow(spec) {
        Some(it) => {
            (format!("{}/{}", it.owner, it.repo), it.path, it.reference.clone(), it.reference)
        }
        None => (github("repository"), spec.file.clone(), github("ref"), github("workflow_sha")),
    };
    // There is no real check run. The lease epoch is used because, like a check run ID, it differs
    // for each job attempt.
    job.insert("check_run_id", Value::Number(lease.epoch as f64));
    job.insert("workflow_ref", Value::string(format!("{repository}/{path}@{at}")));
    job.insert("workflow_sha", Value::string(sha));
    job.insert("workflow_repository", Value::string(repository));
    job.insert("workflow_file_path", Value::string(path));
    job
}

/// Returns the repository that `$/` refers to in the job's top-level steps. Returns `None` for a
/// job dispatched by Forgejo or Gitea. Such a job has no source snapshot, so `$/` refers to the
/// workspace.
pub(crate) fn repository(spec: &JobSpec) -> Option<RemoteAction> {
    match external_workflow(spec) {
        _ if spec.kind().is_bridged() => None,
        Some(it) => Some(it),
        None => Some(RemoteAction::source(github(spec, "repository"), github(spec, "sha"))),
    }
}

/// Resolves a step's action reference to a remote action, if it is one. `within` is the repository
/// that `$/` refers to.
pub(crate) fn resolve_reference(
    spec: &JobSpec,
    reference: &ActionReference,
    within: Option<&RemoteAction>,
) -> Option<RemoteAction> {
    match reference {
        // If the reference names the workflow's own repository, replace its ref with the commit
        // from the lock file. The lock file does not apply to `$/`, so the two forms could
        // otherwise have the same name but different commits.
        ActionReference::Remote(it) => {
            let commit = spec
                .locked
                .as_ref()
                .filter(|_| is_own(spec, it))
                .and_then(|all| all.get(&it.locked_name()));
            Some(RemoteAction { reference: commit.unwrap_or(&it.reference).clone(), ..it.clone() })
        }
        ActionReference::SameRepository { path } => {
            Some(RemoteAction { path: path.clone(), ..within?.clone() })
        }
        _ => None,
    }
}

/// Returns the lock file entries that apply to `action`. None apply to the workflow's own
/// repository, because a lock file cannot contain the hash of its own commit.
pub(crate) fn locked<'a>(spec: &'a JobSpec, action: &RemoteAction) -> Option<&'a LockedCommits> {
    spec.locked.as_ref().filter(|_| !is_own(spec, action))
}

fn is_own(spec: &JobSpec, action: &RemoteAction) -> bool {
    external_workflow(spec).is_some_and(|it| it.locked_name() == action.locked_name())
}

fn github<'a>(spec: &'a JobSpec, name: &str) -> &'a str {
    spec.contexts["github"][name].as_str().unwrap_or_default()
}

/// Returns the reference of the job's workflow if the workflow is in another repository.
fn external_workflow(spec: &JobSpec) -> Option<RemoteAction> {
    spec.file.parse().ok().filter(|_| !steading_workflow::is_yaml(&spec.file))
}
