//! Which workflow a job is written in, as the `job` context tells it and as `$/` means it: in a called one `github` speaks of the caller.

use steading_pipeline::Locked;
use steading_pipeline::action::{ActionReference, RemoteAction};
use steading_pipeline::expression::{Object, Value};
use steading_pipeline::job::JobSpec;
use steading_proto::v1;

/// Adds that to the context. Of another repository's the commit is known only where it is written: else the tag
/// or branch stands for it, by which a checkout finds it, too.
pub(super) fn named(mut job: Object, spec: &JobSpec, lease: v1::Lease) -> Object {
    let github = |name: &str| github(spec, name).to_owned();
    let (repository, path, at, sha) = match of_others(spec) {
        Some(it) => {
            (format!("{}/{}", it.owner, it.repo), it.path, it.reference.clone(), it.reference)
        }
        None => (github("repository"), spec.file.clone(), github("ref"), github("workflow_sha")),
    };
    // No check of a forge has it; as there, no other attempt of a job does.
    job.insert("check_run_id", Value::Number(lease.epoch as f64));
    job.insert("workflow_ref", Value::string(format!("{repository}/{path}@{at}")));
    job.insert("workflow_sha", Value::string(sha));
    job.insert("workflow_repository", Value::string(repository));
    job.insert("workflow_file_path", Value::string(path));
    job
}

/// The repository that `$/` means in the job's own steps. None in a forge's job, which has no source: there it is the workspace.
pub(super) fn repository(spec: &JobSpec) -> Option<RemoteAction> {
    match of_others(spec) {
        _ if spec.hired.is_some() => None,
        Some(it) => Some(it),
        None => Some(RemoteAction::source(github(spec, "repository"), github(spec, "sha"))),
    }
}

/// The action of a repository that a step means; `within`: what `$/` does there.
pub(super) fn meant(
    spec: &JobSpec,
    reference: &ActionReference,
    within: Option<&RemoteAction>,
) -> Option<RemoteAction> {
    match reference {
        // Who names the workflow's own repository means what is locked, and `$/` does not: they need two names.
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

/// The commits that such an action has to be one of. No lock file can have the commit that it is in.
pub(super) fn locked<'a>(spec: &'a JobSpec, action: &RemoteAction) -> Option<&'a Locked> {
    spec.locked.as_ref().filter(|_| !is_own(spec, action))
}

fn is_own(spec: &JobSpec, action: &RemoteAction) -> bool {
    of_others(spec).is_some_and(|it| it.locked_name() == action.locked_name())
}

fn github<'a>(spec: &'a JobSpec, name: &str) -> &'a str {
    spec.contexts["github"][name].as_str().unwrap_or_default()
}

/// The job's workflow where it is another repository's.
fn of_others(spec: &JobSpec) -> Option<RemoteAction> {
    spec.file.parse().ok().filter(|_| !steading_pipeline::is_yaml(&spec.file))
}
