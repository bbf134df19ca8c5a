//! Which workflow a job is written in, as the `job` context tells it and as `$/` means it: in a called one `github` speaks of the caller.

use steading_pipeline::Locked;
use steading_pipeline::action::RemoteAction;
use steading_pipeline::expression::{Object, Value};
use steading_pipeline::job::JobSpec;
use steading_proto::v1;

/// Adds that to the context. Of another repository's the commit is known only where it is written or locked: else the tag
/// or branch stands for it, by which a checkout finds it, too.
pub(super) fn named(mut job: Object, spec: &JobSpec, lease: v1::Lease) -> Object {
    let github = |name: &str| spec.contexts["github"][name].as_str().unwrap_or_default().to_owned();
    let (repository, path, at, sha) = match of_others(spec) {
        Some((it, sha)) => (format!("{}/{}", it.owner, it.repo), it.path, it.reference, sha),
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
        Some((it, reference)) => Some(RemoteAction { reference, ..it }),
        None => Some(source(spec)),
    }
}

/// Whether the action lies in what the run has brought along.
pub(super) fn is_of_source(spec: &JobSpec, action: &RemoteAction) -> bool {
    spec.hired.is_none() && RemoteAction { path: action.path.clone(), ..source(spec) } == *action
}

/// The commits that the action has to be one of. A lock file does not list its own repository, which `$/` means.
pub(super) fn locked<'a>(spec: &'a JobSpec, action: &RemoteAction) -> Option<&'a Locked> {
    let is_own = repository(spec).is_some_and(|it| it.locked_name() == action.locked_name());
    spec.locked.as_ref().filter(|_| !is_own)
}

/// What the run's source is called as a repository of actions.
fn source(spec: &JobSpec) -> RemoteAction {
    let github = |name: &str| spec.contexts["github"][name].as_str().unwrap_or_default();
    let named = format!("{}@{}", github("repository"), github("sha")).parse().ok();
    // A tag of that name is not the source.
    named.filter(|it: &RemoteAction| it.is_pinned() && it.server.is_empty()).unwrap_or_else(|| {
        let [server, owner, repo, path] = ["", "local", "source", ""].map(str::to_owned);
        RemoteAction { server, owner, repo, path, reference: "0".repeat(40) }
    })
}

/// The job's workflow where it is another repository's, and what stands for its commit.
fn of_others(spec: &JobSpec) -> Option<(RemoteAction, String)> {
    let it: RemoteAction =
        spec.file.parse().ok().filter(|_| !steading_pipeline::is_yaml(&spec.file))?;
    let locked = spec.locked.as_ref().and_then(|all| all.get(&it.locked_name()));
    let sha = locked.unwrap_or(&it.reference).clone();
    Some((it, sha))
}
