//! Detects that the CI system that runs `stead submit` is building code from a fork.
//!
//! CI systems report this only through their own environment variables. If they show a pull request
//! but not its source repository, the code counts as a fork's unless the submitter passes `--trust`.

use serde_json::Value;
use steading_workflow::event::is_untrusted;

use crate::args::Trust;
use crate::env::non_empty_env_var;
use crate::submission::{clone_url, owner_and_name};

/// Environment variables that are set only for a pull request from a fork.
const FORK_FLAGS: [&str; 3] = [
    "CHANGE_FORK",               // Jenkins multibranch pipelines
    "CIRCLE_PR_REPONAME",        // CircleCI
    "SYSTEM_PULLREQUEST_ISFORK", // Azure Pipelines
];

/// Pairs of environment variables: a pull request's source repository, and the repository that is
/// being built.
const REPOSITORIES: [(&str, &str); 8] = [
    ("CI_MERGE_REQUEST_SOURCE_PROJECT_ID", "CI_MERGE_REQUEST_PROJECT_ID"),
    ("CI_EXTERNAL_PULL_REQUEST_SOURCE_REPOSITORY", "CI_EXTERNAL_PULL_REQUEST_TARGET_REPOSITORY"),
    ("BUILDKITE_PULL_REQUEST_REPO", "BUILDKITE_REPO"),
    ("TRAVIS_PULL_REQUEST_SLUG", "TRAVIS_REPO_SLUG"),
    ("SEMAPHORE_GIT_PR_SLUG", "SEMAPHORE_GIT_REPO_SLUG"),
    ("APPVEYOR_PULL_REQUEST_HEAD_REPO_NAME", "APPVEYOR_REPO_NAME"),
    // Jenkins plugins: GitHub Pull Request Builder, and GitLab.
    ("ghprbAuthorRepoGitUrl", "ghprbGhRepository"),
    ("gitlabSourceRepoHttpUrl", "gitlabTargetRepoHttpUrl"),
];

/// Environment variables that are set for every pull request. They are used only if no variable
/// names the source repository.
const PULL_REQUEST_FLAGS: [&str; 8] = [
    "GITHUB_HEAD_REF",
    "CI_MERGE_REQUEST_PROJECT_ID",
    "BUILDKITE_PULL_REQUEST",
    "DRONE_PULL_REQUEST",
    "CI_COMMIT_PULL_REQUEST", // Woodpecker
    "GERRIT_CHANGE_NUMBER",
    "ghprbPullId",
    "gitlabMergeRequestIid",
];

/// Environment variable with the path of the event payload in GitHub, Gitea and Forgejo Actions.
const EVENT_PATH: &str = "GITHUB_EVENT_PATH";

/// Returns the reason why the submission must be untrusted, if the environment shows one. `trust`
/// is the value of `--trust`.
pub(super) fn untrusted_reason(trust: Option<Trust>) -> Option<String> {
    let flag =
        |name: &&str| non_empty_env_var(name).is_some_and(|it| !it.eq_ignore_ascii_case("false"));
    let fork = |name| {
        Some(format!("{name} shows that this CI job builds untrusted code, such as a fork's"))
    };
    if let Some(name) = FORK_FLAGS.into_iter().find(flag) {
        return fork(name);
    }
    let payload = non_empty_env_var(EVENT_PATH).and_then(|path| std::fs::read(path).ok());
    let payload = payload.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
    let own = non_empty_env_var("GITHUB_REPOSITORY").unwrap_or_default();
    if payload.as_ref().is_some_and(|payload| is_untrusted(payload, &own)) {
        return fork(EVENT_PATH);
    }
    let mut is_source_known = payload.is_some();
    for (source, target) in REPOSITORIES {
        // For a push, the Jenkins GitLab plugin sets the source and leaves the target empty.
        let Some((from, to)) = non_empty_env_var(source).zip(non_empty_env_var(target)) else {
            continue;
        };
        if !is_same_repository(&from, &to) {
            return fork(source);
        }
        is_source_known = true;
    }
    let name = PULL_REQUEST_FLAGS.into_iter().find(flag)?;
    // Gerrit also sets the change number for the build that runs after the change is merged.
    let is_merged = non_empty_env_var("GERRIT_EVENT_TYPE").is_some_and(|it| it == "change-merged");
    (!is_source_known && !is_merged && trust.is_none()).then(|| {
        format!(
            "{name} shows a pull request, but not its source repository; if it is not from a \
             fork, pass `--trust own`"
        )
    })
}

/// Compares two IDs, `OWNER/NAME` pairs or URLs.
fn is_same_repository(one: &str, other: &str) -> bool {
    // Compare two web URLs in full, because GitLab nests groups and `eve/team/app` can be a fork of
    // `team/app`. In all other cases compare only `OWNER/NAME`, because a server's SSH and HTTPS
    // paths may differ.
    let are_web_urls = [one, other].iter().all(|it| it.starts_with("http") && it.contains("://"));
    let [one, other] = [one, other].map(|it| match are_web_urls {
        true => clone_url(it).trim_end_matches('/').trim_end_matches(".git").to_owned(),
        false => owner_and_name(it).unwrap_or_else(|| it.to_owned()),
    });
    one.eq_ignore_ascii_case(&other)
}
