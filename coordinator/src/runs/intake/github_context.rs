//! Builds the parts of the `github` expression context that are known before a job starts.
//!
//! The agent adds the values that only it has (`workspace`, `action`, `job`, …) and the values that
//! differ between runs (`run_id`, `run_number`). Identical jobs in different runs therefore share
//! one specification blob.

use serde_json::{Map, Value, json};

use crate::runs::intake::submission::{Server, Submission};

/// The default server, for repositories on GitHub and repositories without a remote.
const SERVER_URL: &str = "https://github.com";
const API_URL: &str = "https://api.github.com";

/// Builds the `github` context. `title` is the workflow's name, and `inputs` is the `inputs`
/// context.
pub(crate) fn context(submission: &Submission, title: &str, inputs: &Value) -> Value {
    let repository = or(&submission.repository, "local/local");
    let (owner, name) = repository.split_once('/').unwrap_or(("", repository));
    let actor = or(&submission.actor, "local");
    let git_ref = or(&submission.git_ref, "refs/heads/main");
    let sha = or(&submission.sha, "0000000000000000000000000000000000000000");
    let has_branches = ["pull_request", "pull_request_target"].contains(&&*submission.event_name);
    let pull_request = submission.event.get("pull_request").filter(|_| has_branches);
    let branch_of = |side: &str| {
        let branch = pull_request.and_then(|request| request.get(side)?.get("ref")?.as_str());
        branch.unwrap_or_default().to_owned()
    };
    let url = match submission.repository_url.as_str() {
        "" => format!("git://github.com/{repository}.git"),
        url => url.to_owned(),
    };
    let server = submission.server.clone().or_else(|| server_of_remote(submission));
    let (server_url, api_url) =
        server.as_ref().map_or((SERVER_URL, API_URL), |it| (&it.url, &it.api_url));
    let has_secrets = submission.has_secrets || !submission.secrets.is_empty();
    let mut context = json!({
        "event": event(submission, owner, name, actor, git_ref, sha, inputs),
        "event_name": submission.event_name,
        "ref": git_ref,
        "ref_name": ref_name(git_ref),
        "ref_type": if git_ref.starts_with("refs/tags/") { "tag" } else { "branch" },
        "ref_protected": submission.is_protected,
        "head_ref": branch_of("head"),
        "base_ref": branch_of("base"),
        "sha": sha,
        "repository": repository,
        "repository_owner": owner,
        "repositoryUrl": url,
        "actor": actor,
        "triggering_actor": actor,
        "workflow": title,
        "workflow_ref": format!("{repository}/{}@{git_ref}", submission.file),
        "workflow_sha": sha,
        "run_attempt": "1",
        "retention_days": "90",
        "secret_source": if has_secrets { "Actions" } else { "None" },
        "server_url": server_url,
        "api_url": api_url,
        "graphql_url": format!("{}/graphql", api_url.trim_end_matches("/v3")),
    });
    for (name, at) in [
        ("repository_id", "/repository/id"),
        ("repository_owner_id", "/repository/owner/id"),
        ("actor_id", "/sender/id"),
    ] {
        if let Some(id) = submission.event.pointer(at).and_then(Value::as_u64) {
            context[name] = id.to_string().into();
        }
    }
    context
}

/// Derives the server from the submitted repository's HTTP(S) remote, or returns `None` for GitHub.
/// Actions send the job's token to this server.
fn server_of_remote(submission: &Submission) -> Option<Server> {
    let (scheme, rest) = submission.repository_url.split_once("://")?;
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let host = format!(".{}", authority.split(':').next()?.to_ascii_lowercase());
    // An SSH configuration may alias GitHub as, for example, `github.com-work`.
    let is_github = host.split(['-', '_']).next().is_some_and(|it| it.ends_with(".github.com"));
    if is_github || !["http", "https"].contains(&scheme) {
        return None;
    }
    // A server can be installed below a path, which precedes `OWNER/NAME`.
    let below = path.trim_end_matches('/').rsplitn(3, '/').nth(2).unwrap_or_default();
    let url = format!("{scheme}://{authority}/{below}").trim_end_matches('/').to_owned();
    let api_url = match submission.file.split('/').next() {
        _ if host.ends_with(".ghe.com") => format!("{scheme}://api.{authority}"),
        Some(".gitea" | ".forgejo") => format!("{url}/api/v1"),
        _ => format!("{url}/api/v3"),
    };
    Some(Server { url, api_url })
}

/// Builds `github.event`: the submitted payload, with defaults for the fields that every payload
/// has.
fn event(
    submission: &Submission,
    owner: &str,
    name: &str,
    actor: &str,
    git_ref: &str,
    sha: &str,
    inputs: &Value,
) -> Value {
    let mut event = submission.event.as_object().cloned().unwrap_or_else(Map::new);
    let mut give = |key: &str, value: Value| {
        event.entry(key).or_insert(value);
    };
    give(
        "repository",
        json!({
            "name": name,
            "full_name": format!("{owner}/{name}"),
            "owner": {"login": owner, "name": owner},
            "default_branch": "main",
        }),
    );
    give("sender", json!({"login": actor}));
    match submission.event_name.as_str() {
        "push" => {
            give("ref", git_ref.into());
            give("after", sha.into());
            give("pusher", json!({"name": actor}));
        }
        "workflow_dispatch" => {
            give("ref", git_ref.into());
            give("workflow", submission.file.as_str().into());
            // Include default values, and convert all values to strings. Only the `inputs` context
            // is typed.
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
            let inputs = inputs.as_object().into_iter().flatten();
            let mut all: Map<String, Value> =
                inputs.map(|(name, value)| (name.clone(), text(value).into())).collect();
            // Keep the given inputs as they were written, so that `1.10` does not become `1.1`.
            let given = submission.given_inputs().into_iter().filter(|(_, text)| !text.is_empty());
            all.extend(given.map(|(name, text)| (name.to_owned(), text.into())));
            event.insert("inputs".to_owned(), all.into());
        }
        _ => (),
    }
    event.into()
}

/// The short name of a ref: the branch or tag name, or `7/merge` for a pull request.
fn ref_name(git_ref: &str) -> &str {
    ["refs/heads/", "refs/tags/", "refs/pull/"]
        .iter()
        .find_map(|prefix| git_ref.strip_prefix(prefix))
        .unwrap_or(git_ref)
}

fn or<'a>(value: &'a str, default: &'a str) -> &'a str {
    if value.is_empty() { default } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_to_a_branch_and_a_tag_and_a_pull_request_look_as_on_github() {
        check(
            "push",
            "refs/heads/topic/x",
            json!({}),
            &[
                ("/ref_name", json!("topic/x")),
                ("/ref_type", json!("branch")),
                ("/head_ref", json!("")),
                ("/repository_owner", json!("farm")),
                ("/workflow_ref", json!("farm/barn/.github/workflows/ci.yml@refs/heads/topic/x")),
                ("/event/repository/full_name", json!("farm/barn")),
                ("/event/ref", json!("refs/heads/topic/x")),
            ],
        );
        check(
            "push",
            "refs/tags/v1",
            json!({"ref": "given", "repository": {"id": 77, "owner": {"id": 8}}, "sender": {"id": 9}}),
            &[
                ("/repository_id", json!("77")),
                ("/repository_owner_id", json!("8")),
                ("/actor_id", json!("9")),
                ("/ref_name", json!("v1")),
                ("/ref_type", json!("tag")),
                ("/event/ref", json!("given")),
            ],
        );
        check(
            "pull_request",
            "refs/pull/7/merge",
            json!({"pull_request": {"head": {"ref": "fix"}, "base": {"ref": "main"}}}),
            &[
                ("/ref_name", json!("7/merge")),
                ("/head_ref", json!("fix")),
                ("/base_ref", json!("main")),
                ("/event/pull_request/head/ref", json!("fix")),
            ],
        );
    }

    #[test]
    fn the_inputs_of_a_dispatch_are_texts_with_their_defaults() {
        check(
            "workflow_dispatch",
            "refs/heads/main",
            json!({"inputs": {"to": "here"}}),
            &[("/event/inputs", json!({"fast": "true", "to": "here"}))],
        );
    }

    fn check(event_name: &str, git_ref: &str, event: Value, want: &[(&str, Value)]) {
        let submission = Submission {
            file: ".github/workflows/ci.yml".into(),
            event_name: event_name.into(),
            event,
            git_ref: git_ref.into(),
            repository: "farm/barn".into(),
            ..Default::default()
        };
        let context = context(&submission, "CI", &json!({"fast": true, "to": "x"}));
        for (pointer, value) in want {
            assert_eq!(context.pointer(pointer), Some(value), "{pointer} of {event_name}");
        }
    }
}
