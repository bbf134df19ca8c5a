//! The event that a run plays: its payload in GitHub's shape, and whether it would start the
//! pipeline there.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use steading_pipeline::Trigger;
use steading_pipeline::event::{self, NoMatch};
use steading_proto::v1;

use crate::find;

/// How GitHub spells the commit before the first one.
const SHA_NONE: &str = "0000000000000000000000000000000000000000";

/// What the source's repository is asked for.
#[derive(Debug, Default)]
pub struct Known {
    default_branch: Option<String>,
    /// The commit that is built.
    head: Option<Value>,
}

impl Known {
    /// The mail address of who wrote the commit; empty where there is none.
    pub fn author(&self) -> String {
        self.head
            .as_ref()
            .and_then(|it| it["author"]["email"].as_str())
            .unwrap_or_default()
            .to_owned()
    }

    /// `commit`: empty for the one that is checked out.
    pub fn of(source: &Path, commit: &str) -> Self {
        let branches = ["refs/remotes/origin/HEAD", "refs/heads/main", "refs/heads/master"];
        let ask = [&["for-each-ref", "--format=%(refname) %(symref)"], &branches[..]].concat();
        let found = git(source, &ask).unwrap_or_default();
        let of = |name: &str| {
            let line = found.lines().find_map(|line| line.strip_prefix(name))?.trim();
            let name = if line.is_empty() { name } else { line };
            let name = name.strip_prefix("refs/remotes/origin/").unwrap_or(name);
            Some(name.trim_start_matches("refs/heads/").to_owned())
        };
        let default_branch = branches.iter().find_map(|name| of(name));
        let format = "--format=%H%x00%T%x00%cI%x00%an%x00%ae%x00%cn%x00%ce%x00%B";
        let commit = if commit.is_empty() { "HEAD" } else { commit };
        let said = git(source, &["log", "-1", format, commit, "--"]).unwrap_or_default();
        let parts: Vec<&str> = said.trim_end().splitn(8, '\0').collect();
        let head = match parts[..] {
            [id, tree, time, author, author_email, committer, committer_email, message] => {
                Some(json!({
                    "id": id,
                    "tree_id": tree,
                    "distinct": true,
                    "message": message,
                    "timestamp": time,
                    "author": { "name": author, "email": author_email },
                    "committer": { "name": committer, "email": committer_email },
                }))
            }
            _ => None,
        };
        Self { default_branch, head }
    }
}

/// What git says in a folder; nothing where there is none, or no repository.
fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    find::repository_of(folder)?;
    let mut command = Command::new("git");
    command.arg("-C").arg(folder).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The payload of an event that only the command line tells of.
pub fn payload(request: &v1::SubmitRequest, known: Known) -> Value {
    let here = || request.r#ref.strip_prefix("refs/heads/").unwrap_or("main").to_owned();
    let default_branch = known.default_branch.unwrap_or_else(here);
    let head = known.head.unwrap_or_else(|| json!({ "id": request.sha, "message": "" }));
    let (owner, name) = request.repository.split_once('/').unwrap_or(("", &request.repository));
    let mut payload = json!({
        "repository": {
            "name": name,
            "full_name": request.repository,
            "owner": { "login": owner, "name": owner },
            "default_branch": default_branch,
        },
        "sender": { "login": request.actor },
    });
    let more = match request.event_name.as_str() {
        "push" => json!({
            "ref": request.r#ref,
            "before": SHA_NONE,
            "after": request.sha,
            "created": false,
            "deleted": false,
            "forced": false,
            "commits": [head.clone()],
            "head_commit": head,
            "pusher": { "name": request.actor },
        }),
        "workflow_dispatch" => json!({ "ref": request.r#ref, "inputs": request.inputs }),
        _ => json!({}),
    };
    if let (Value::Object(payload), Value::Object(more)) = (&mut payload, more) {
        payload.extend(more);
    }
    payload
}

/// The ref that the event is about, if that is another one than what is checked out: a pull
/// request is built as it would be merged.
pub fn ref_of(event_name: &str, payload: &[u8]) -> Option<String> {
    let payload: Value = serde_json::from_slice(payload).ok()?;
    match event_name {
        "pull_request" => {
            let number = payload.get("number").or_else(|| payload.pointer("/pull_request/number"));
            Some(format!("refs/pull/{}/merge", number?.as_u64()?))
        }
        "pull_request_target" => {
            let base = payload.pointer("/pull_request/base/ref")?.as_str()?;
            Some(format!("refs/heads/{base}"))
        }
        _ => None,
    }
}

/// Why the event would not start the pipeline, as the filters of its `on:` have it.
pub fn not_started(
    request: &v1::SubmitRequest,
    triggers: &[Trigger],
    changed: &[String],
) -> Option<NoMatch> {
    let payload: Value = serde_json::from_slice(&request.event_payload).unwrap_or_default();
    let text = |pointer: &str| payload.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let is_pull_request = request.event_name.starts_with("pull_request");
    let base = text("/pull_request/base/ref");
    let event = event::Event {
        name: &request.event_name,
        activity: text("/action"),
        git_ref: if is_pull_request { base } else { &request.r#ref },
        changed: (!changed.is_empty()).then_some(changed),
        workflow: text("/workflow_run/name"),
    };
    event::matches(&event, triggers).err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_request_is_built_as_it_would_be_merged() {
        let of = |name: &str, payload: Value| ref_of(name, payload.to_string().as_bytes());
        let request = json!({"number": 7, "pull_request": {"base": {"ref": "next"}}});
        assert_eq!(of("pull_request", request.clone()).unwrap(), "refs/pull/7/merge");
        assert_eq!(of("pull_request_target", request).unwrap(), "refs/heads/next");
        assert_eq!(of("pull_request", json!({})), None);
        assert_eq!(of("push", json!({"number": 7})), None);
    }

    #[test]
    fn a_payload_has_githubs_shape() {
        let request = v1::SubmitRequest {
            event_name: "push".to_owned(),
            repository: "acme/anvil".to_owned(),
            r#ref: "refs/heads/main".to_owned(),
            sha: "abc".to_owned(),
            ..Default::default()
        };
        let payload = payload(&request, Known::default());
        assert_eq!(payload["ref"], "refs/heads/main");
        assert_eq!(payload["head_commit"]["id"], "abc");
        assert_eq!(payload["repository"]["owner"]["login"], "acme");
    }
}
