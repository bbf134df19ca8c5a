//! Decides the trust level of a run.
//!
//! The contents of a submission can lower the trust level but never raise it. A submitted ref and
//! commit are trusted only if the submitter has the `vouch` permission, which exists for that
//! purpose.
//!
//! # Design
//!
//! - Admins do not have `vouch` implicitly. An admin's experiment from a laptop must not count as a
//!   run of the default branch.
//! - A run is verified if the farm trusts its ref and commit. A run with uncommitted changes is
//!   never verified, because its source differs from its commit.
//! - A partial run is never verified, because the jobs that it omits might have failed.

use serde_json::Value;
use steading_core::{Project, Repository, State, Tenancy, matches};
use steading_model::Trust;
use steading_workflow::event::is_untrusted;
pub(crate) use steading_workflow::event::{DEPENDABOT, is_agit_pull_request};
use tonic::Status;

use crate::runs::intake::submission::{Submission, ValidatedRequest};

/// Events that run code from a trusted ref with untrusted input, even if that input is only a user
/// name.
pub(crate) const UNTRUSTED_INPUT_EVENTS: [&str; 8] = [
    "pull_request_target",
    "issue_comment",
    "workflow_run",
    "issues",
    "discussion",
    "discussion_comment",
    "fork",
    "watch",
];

/// Determines a submitted run's trust level and cache scope. Also returns a notice if the result
/// may surprise the submitter.
///
/// # Errors
///
/// `INVALID_ARGUMENT` for a verified run of an event in `UNTRUSTED_INPUT_EVENTS`.
pub(crate) fn tenancy(
    project: &Project,
    vouches: bool,
    received: &ValidatedRequest,
) -> Result<(Tenancy, Option<String>), Status> {
    let submission = &received.submission;
    let (git_ref, event) = (submission.git_ref.as_str(), submission.event_name.as_str());
    if received.trust_max == Trust::Foreign || is_from_untrusted_source(received) {
        let notice = "this run is untrusted: it gets none of the project's secrets and requires \
             an agent started with `--foreign`";
        let tenancy = Tenancy::new(project.id, Trust::Foreign, false, &pull_request(received));
        return Ok((tenancy, Some(notice.to_owned())));
    }
    let lacks_head_repository = submission.event.pointer("/pull_request/head/repo").is_none();
    let source_warning = (submission.is_pull_request() && lacks_head_repository).then(|| {
        "the event does not say which repository the pull request comes from, so the run gets \
         the project's secrets: pass the forge's complete `--event-payload`, or `--trust \
         foreign` for a fork"
            .to_owned()
    });
    let own = |vouched| Tenancy::new(project.id, Trust::Own, vouched, git_ref);
    if !vouches || received.trust_max == Trust::Own {
        return Ok((own(false), source_warning));
    }
    if UNTRUSTED_INPUT_EVENTS.contains(&event) {
        return Err(Status::invalid_argument(format!(
            "`{event}` runs cannot be verified yet, because the event passes untrusted input to \
             trusted code: submit the run with `--trust own` or `--trust foreign`"
        )));
    }
    if let Some(unverified_reason) = unverified_reason(project, received) {
        let source_warning = source_warning.map(|it| format!("; also, {it}")).unwrap_or_default();
        let notice = format!(
            "this run is not verified despite your `vouch` permission: {unverified_reason}{source_warning}"
        );
        return Ok((own(false), Some(notice)));
    }
    // A pull request is never trusted, because its branch can have any name.
    if submission.is_pull_request() {
        return Ok((
            Tenancy::new(project.id, Trust::Own, true, &pull_request(received)),
            source_warning,
        ));
    }
    match trusts(project, git_ref) {
        true => Ok((Tenancy::new(project.id, Trust::Trusted, true, git_ref), None)),
        false => Ok((own(true), None)),
    }
}

/// Determines the trust level and cache scope of a run whose ref and commit were reported by the
/// project's own forge.
pub(crate) fn of_event(project: &Project, received: &ValidatedRequest) -> Tenancy {
    let Submission { git_ref, event_name, .. } = &received.submission;
    let is_pull_request = received.submission.is_pull_request();
    let scope = if is_pull_request { &pull_request(received) } else { git_ref };
    // A merge queue is not trusted, because it contains unmerged code.
    let is_trusted = !is_pull_request && event_name != "merge_group" && trusts(project, git_ref);
    match received.trust_max {
        Trust::Foreign => Tenancy::new(project.id, Trust::Foreign, false, scope),
        _ => Tenancy::new(
            project.id,
            if is_trusted { Trust::Trusted } else { Trust::Own },
            true,
            scope,
        ),
    }
}

/// A forge's description of a job in its own CI system.
#[derive(Debug)]
pub(crate) struct ForgeJobSource<'a> {
    pub(crate) repository: &'a str,
    /// The repository that the job's commit comes from. `None` if that repository was deleted.
    pub(crate) head: Option<&'a str>,
    pub(crate) actor: &'a str,
    pub(crate) event: &'a str,
    pub(crate) git_ref: &'a str,
    /// Whether the forge itself confirmed the ref, and not only its runner.
    pub(crate) is_confirmed: bool,
    /// The short names of the pull request's base branch and of the default branch. Either may be
    /// empty.
    pub(crate) bases: [&'a str; 2],
}

/// Determines the trust level and the readable cache scopes of a job from a forge's own CI system.
/// The job writes to the first scope.
///
/// `is_foreign` means that the job runs on an agent for untrusted jobs, which makes it untrusted
/// regardless of its source.
pub(crate) fn of_forge(
    project: &Project,
    job: &ForgeJobSource<'_>,
    is_foreign: bool,
) -> (Trust, Vec<String>) {
    let is_own = job.head.is_some_and(|head| head.eq_ignore_ascii_case(job.repository));
    let is_of_its_ref =
        !UNTRUSTED_INPUT_EVENTS.contains(&job.event) && !job.event.starts_with("pull_request");
    let trust = match () {
        () if is_foreign || !is_own || job.actor == DEPENDABOT => Trust::Foreign,
        () if is_of_its_ref && job.is_confirmed && trusts(project, job.git_ref) => Trust::Trusted,
        () => Trust::Own,
    };
    let name = |git_ref: &str| format!("{} {git_ref}", job.repository.to_ascii_lowercase());
    // Some events, such as `issue_comment`, run on the default branch no matter who triggered them.
    // Their jobs write to a separate cache scope, so that they cannot poison that branch's cache.
    let apart = match trust {
        Trust::Foreign => Some(format!("of {}", job.head.unwrap_or_default().to_ascii_lowercase())),
        Trust::Own if UNTRUSTED_INPUT_EVENTS.contains(&job.event) => {
            Some(format!("on {}", job.event))
        }
        Trust::Own | Trust::Trusted => None,
    };
    let mut refs: Vec<String> =
        apart.map(|it| format!("{} {it}", name(job.git_ref))).into_iter().collect();
    let bases = job.bases.iter().filter(|it| !it.is_empty()).map(|it| format!("refs/heads/{it}"));
    for git_ref in [job.git_ref.to_owned()].into_iter().chain(bases).map(|it| name(&it)) {
        refs.extend((!refs.contains(&git_ref)).then_some(git_ref));
    }
    (trust, refs)
}

/// Returns the reason if a submission that was verified earlier would no longer get the same trust
/// level under the project's current settings.
pub(crate) fn revocation_reason(
    state: &State,
    project: &Project,
    submission: &Submission,
) -> Option<String> {
    // Only submissions that the farm creates from events have a `server`. Their repository is
    // matched by ID, which survives a rename.
    let is_its =
        |it: (&str, &Repository)| submission.event["repository"]["id"] == it.1.definition.id;
    let is_linked = submission.server.is_some() && state.repositories_of(project.id).any(is_its);
    let git_ref = &submission.git_ref;
    let is_untrusted = submission.is_protected && !trusts(project, git_ref);
    let untrusted = is_untrusted.then(|| format!("`{git_ref}` is no longer trusted"));
    untrusted.or_else(|| of_another_repository(project, submission).filter(|_| !is_linked))
}

pub(crate) fn trusts(project: &Project, git_ref: &str) -> bool {
    project.trusted_refs.iter().any(|pattern| matches(pattern, git_ref))
}

/// Returns the reason if the farm cannot verify that the submitted source snapshot is the content
/// of its ref.
fn unverified_reason(project: &Project, received: &ValidatedRequest) -> Option<String> {
    let submission = &received.submission;
    if submission.dirty {
        Some("the source has uncommitted changes".to_owned())
    } else if !submission.part.is_whole() {
        Some("it is a partial run".to_owned())
    } else if !received.ref_is_known || submission.git_ref.is_empty() || submission.sha.is_empty() {
        Some(
            "it has no ref (from `--ref` or the checked-out branch) or no commit (`--sha`)"
                .to_owned(),
        )
    } else {
        of_another_repository(project, submission)
    }
}

fn of_another_repository(project: &Project, submission: &Submission) -> Option<String> {
    let repository = submission.repository.to_ascii_lowercase();
    (!project.repositories.is_empty() && !project.repositories.contains(&repository))
        .then(|| format!("`{repository}` is not a repository of project `{}`", project.name))
}

/// Whether the submission's actor or event marks it as untrusted.
fn is_from_untrusted_source(received: &ValidatedRequest) -> bool {
    let submission = &received.submission;
    submission.actor == DEPENDABOT || is_untrusted(&submission.event, &submission.repository)
}

/// The cache scope shared by all runs of one pull request. It is not based on the branch, because
/// many forks use the same branch names.
fn pull_request(received: &ValidatedRequest) -> String {
    let submission = &received.submission;
    let by_ref = || submission.git_ref.strip_prefix("refs/pull/")?.split('/').next()?.parse().ok();
    let number = submission.event.pointer("/pull_request/number").and_then(Value::as_u64);
    match number.or_else(by_ref) {
        Some(number) => format!("{}#{number}", submission.repository.to_ascii_lowercase()),
        None => format!("source {}", submission.source),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use steading_core::Limits;
    use steading_model::{ProjectId, Timestamp};
    use steading_proto::v1;

    use super::*;

    #[test]
    fn trust_requires_vouch_and_submission_can_only_lower_it() {
        assert_eq!(trust(true, |_| ()), "trusted vouched");
        assert_eq!(trust(false, |_| ()), "own");
        assert_eq!(trust(true, |it| it.r#ref = "refs/heads/main-2".into()), "own vouched");
        assert_eq!(trust(true, |it| it.r#ref = "refs/tags/main".into()), "own vouched");
        assert_eq!(trust(true, |it| it.r#ref = "refs/tags/v1.2".into()), "trusted vouched");
        assert_eq!(trust(true, |it| it.dirty = true), "own, told");
        assert_eq!(
            trust(true, |it| it.ref_is_known = false),
            "own, told",
            "the client does not know the ref"
        );
        assert_eq!(trust(true, |it| it.jobs = vec!["deploy".into()]), "own, told");
        assert_eq!(trust(true, |it| it.matrix = vec!["os=a".into()]), "own, told");
        assert_eq!(trust(true, |it| it.sha.clear()), "own, told");
        assert_eq!(trust(true, |it| it.repository = "acme/shop".into()), "own, told");
        assert_eq!(trust(true, |it| it.set_trust_max(v1::Trust::Own)), "own");
        assert_eq!(trust(true, |it| it.set_trust_max(v1::Trust::Foreign)), "foreign, told");
        assert_eq!(trust(false, |it| it.set_trust_max(v1::Trust::Trusted)), "own");
        assert_eq!(trust(true, |it| it.actor = DEPENDABOT.into()), "foreign, told");
        assert_eq!(trust(true, |it| it.event_name = "pull_request".into()), "own vouched, told");
        assert_eq!(trust(true, |it| it.event_name = "issue_comment".into()), "refused");
    }

    #[test]
    fn pull_request_from_another_repository_is_untrusted() {
        for (head, want) in [
            (json!({"full_name": "Acme/Web", "fork": true}), "own vouched"),
            (json!({"full_name": "eve/web", "fork": true}), "foreign, told"),
            (json!(null), "foreign, told"),
        ] {
            let event = json!({"pull_request": {"number": 7, "head": {"repo": head}}});
            assert_eq!(trust(true, |it| it.event_payload = event.to_string().into()), want);
        }
    }

    #[test]
    fn forks_with_the_same_branch_name_get_separate_scopes() {
        let scope = |number: u64| {
            let event = json!({"pull_request": {"number": number, "head": {"repo": null}}});
            let received = received(|it| it.event_payload = event.to_string().into());
            tenancy(&project(), true, &received).unwrap().0.scope()
        };
        assert_eq!(scope(7), scope(7));
        assert_ne!(scope(7), scope(8));
    }

    #[test]
    fn a_forges_job_writes_the_caches_of_main_only_where_a_member_pushed_it() {
        let main = "acme/web refs/heads/main";
        let of = |change: fn(&mut ForgeJobSource<'_>)| {
            let (repository, git_ref) = ("Acme/web", "refs/heads/main");
            let mut job = ForgeJobSource {
                repository,
                head: Some("acme/Web"),
                actor: "ann",
                event: "push",
                git_ref,
                is_confirmed: true,
                bases: ["", "main"],
            };
            change(&mut job);
            let (trust, refs) = of_forge(&project(), &job, false);
            (trust, refs[0] == main)
        };
        assert_eq!(of(|_| ()), (Trust::Trusted, true));
        assert_eq!(of(|it| it.is_confirmed = false).0, Trust::Own);
        assert_eq!(of(|it| it.git_ref = "refs/heads/topic"), (Trust::Own, false));
        assert_eq!(of(|it| it.event = "issue_comment"), (Trust::Own, false));
        assert_eq!(of(|it| it.event = "issues"), (Trust::Own, false));
        assert_eq!(of(|it| it.head = Some("eve/web")), (Trust::Foreign, false));
        assert_eq!(of(|it| it.head = None), (Trust::Foreign, false));
        assert_eq!(of(|it| it.actor = DEPENDABOT), (Trust::Foreign, false));
    }

    #[test]
    fn star_in_a_ref_pattern_matches_any_text() {
        for (pattern, text, want) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "a/b", true),
            ("a*a", "a", false),
            ("*b*c", "abbc", true),
            ("a*b*b", "ab", false),
        ] {
            assert_eq!(matches(pattern, text), want, "{pattern} {text}");
        }
    }

    fn trust(vouches: bool, change: impl FnOnce(&mut v1::SubmitRequest)) -> String {
        let Ok((tenancy, notice)) = tenancy(&project(), vouches, &received(change)) else {
            return "refused".to_owned();
        };
        let vouched = if tenancy.vouched { " vouched" } else { "" };
        format!("{}{vouched}{}", tenancy.trust, if notice.is_some() { ", told" } else { "" })
    }

    fn received(change: impl FnOnce(&mut v1::SubmitRequest)) -> ValidatedRequest {
        let mut request = v1::SubmitRequest {
            request_id: "1".into(),
            file: "ci.yml".into(),
            source_digest: format!("{}/0", "0".repeat(64)),
            r#ref: "refs/heads/main".into(),
            ref_is_known: true,
            sha: "a".repeat(40),
            repository: "Acme/web".into(),
            ..Default::default()
        };
        change(&mut request);
        ValidatedRequest::from_wire(request).unwrap()
    }

    fn project() -> Project {
        Project {
            id: ProjectId::from_counter(7),
            name: "web".parse().unwrap(),
            repositories: vec!["acme/web".into()],
            trusted_refs: vec!["refs/heads/main".into(), "refs/tags/v*".into()],
            forks_off: false,
            limits: Limits::default(),
            created: Timestamp::default(),
            configured: true,
            isolates_regular_runs: false,
            removed: false,
        }
    }
}
