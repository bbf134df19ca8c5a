//! Sends GitHub's official example webhook payloads to the coordinator's web server.
//!
//! `STEADING_WEBHOOKS` is the path of `api.github.com/index.json` in the npm package
//! `@octokit/webhooks-examples`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fake_github::{FakeGitHub, ID};
use super::{Site, workflow};
use crate::bridges::tool;

/// The event types that can start runs.
const KINDS: [&str; 4] = ["push", "pull_request", "release", "merge_group"];

/// The event types that are rejected with an explanation, because they carry untrusted input.
const UNTRUSTED_KINDS: [&str; 7] = [
    "issue_comment",
    "workflow_run",
    "issues",
    "discussion",
    "discussion_comment",
    "fork",
    "watch",
];

#[test]
fn example_payloads_are_handled_by_type_and_never_confused() {
    let Some(file) = tool("STEADING_WEBHOOKS", "webhooks") else { return };
    let kinds: Vec<Value> = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let mut site = Site::start(1);
    let hub = FakeGitHub::start(
        &site,
        &[(
            "ci.yml",
            &workflow("{release: {types: [published]}, pull_request: {types: [labeled]}}", ":"),
        )],
        "",
    );
    // Stop the agents, because the commits in the examples do not exist and cannot be imported.
    site.farm.agents().clear();
    let (mut seen, mut number) = (BTreeMap::<String, u32>::new(), 0);
    for (kind, example) in kinds.iter().flat_map(|it| {
        it["examples"].as_array().unwrap().iter().map(|one| (it["name"].as_str().unwrap(), one))
    }) {
        number += 1;
        assert_eq!(
            hub.deliver(kind, example),
            "202 the payload is for a different repository than the project's",
            "{kind}"
        );
        let (ours, action) =
            (adapt_example(example, number, false), example["action"].as_str().unwrap_or_default());
        let want = match (kind, action) {
            _ if !example["repository"].is_object() => {
                "the payload is for a different repository than the project's"
            }
            ("push", _) if example["deleted"] == true => "accepted",
            ("pull_request", "closed") => "accepted",
            ("push", _) | ("merge_group", "checks_requested") | ("release", "published") => "event",
            ("pull_request", "opened" | "synchronize" | "reopened" | "labeled") => "event",
            ("release", _) if example["release"]["draft"] == true => "the payload is not a",
            ("pull_request" | "release", _) => "no workflow on the default branch is triggered",
            _ if UNTRUSTED_KINDS.contains(&kind) => {
                &format!("`{kind}` events are not supported, because they pass untrusted input")
            }
            ("ping", _) => "ping received",
            _ => "this event type is not supported",
        };
        if want == "event" {
            assert_eq!(
                hub.deliver(kind, &ours),
                "202 the event is more than a day old",
                "{kind} {action}"
            );
        }
        let fresh = adapt_example(example, number, true);
        for other in KINDS.iter().filter(|other| **other != kind) {
            let said = hub.deliver(other, &fresh);
            assert!(
                said.starts_with("202 the payload is not a")
                    || said.starts_with("202 the payload is for a different"),
                "{kind} {action} as {other}: {said}"
            );
        }
        let said = hub.deliver(kind, &fresh);
        assert!(said.starts_with(&format!("202 {want}")), "{kind} {action}: {said}");
        if want == "event" {
            check(&site.events()[0], kind, &fresh);
            let again = hub.deliver(kind, &fresh);
            assert_eq!(again, format!("{said} (already received)"));
        }
        *seen.entry(want.to_owned()).or_default() += 1;
    }
    println!("{number} payloads of {} kinds: {seen:#?}", kinds.len());
    assert!(seen["event"] > 10 && seen["accepted"] > 2);
}

fn check(event: &Value, kind: &str, payload: &Value) {
    let pull = &payload["pull_request"];
    let (git_ref, commit) = match kind {
        "push" => (payload["ref"].clone(), payload["after"].clone()),
        "pull_request" => {
            (format!("refs/pull/{}/merge", payload["number"]).into(), pull["head"]["sha"].clone())
        }
        "release" => (
            format!("refs/tags/{}", payload["release"]["tag_name"].as_str().unwrap()).into(),
            "".into(),
        ),
        _ => {
            (payload["merge_group"]["head_ref"].clone(), payload["merge_group"]["head_sha"].clone())
        }
    };
    let is_forks = pull["head"]["repo"]["full_name"] != pull["base"]["repo"]["full_name"];
    let got = (
        &event["kind"],
        &event["ref"],
        &event["commit"],
        &event["actor"],
        event["state"] == "asks",
    );
    assert_eq!(got, (&kind.into(), &git_ref, &commit, &payload["sender"]["login"], is_forks));
}

/// Rewrites an example so that it refers to the project's repository and to a unique ref or pull
/// request. If `is_new` is true, its timestamps are set to the current time.
fn adapt_example(example: &Value, number: u64, is_new: bool) -> Value {
    let id = format!("\"id\":{},", example["repository"]["id"]);
    let mut it: Value =
        serde_json::from_str(&example.to_string().replace(&id, &format!("\"id\":{ID},"))).unwrap();
    if it["number"].is_u64() {
        it["number"] = number.into();
    }
    if let Some(git_ref) = it["ref"].as_str().filter(|it| it.starts_with("refs/")) {
        it["ref"] = format!("{git_ref}-{number}").into();
    }
    if let Some(git_ref) = it.pointer_mut("/merge_group/head_ref") {
        *git_ref = format!("{}-{number}", git_ref.as_str().unwrap()).into();
    }
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let dates = [
        "/repository/pushed_at",
        "/pull_request/updated_at",
        "/release/published_at",
        "/merge_group/head_commit/timestamp",
    ];
    for date in dates.iter().filter(|_| is_new) {
        if let Some(date) = it.pointer_mut(date) {
            *date = now.into();
        }
    }
    it
}

#[test]
fn a_pull_request_that_is_closed_without_a_merge_keeps_its_ref() {
    let site = Site::start(1);
    let script = format!("test $GITHUB_REF = refs/pull/1/merge -a $GITHUB_REPOSITORY_ID = {ID}");
    let text = workflow("{pull_request: {types: [closed]}}", &script);
    let hub = FakeGitHub::start(&site, &[("ci.yml", &text)], "");
    let mut pull = hub.pull(1, ID, "Not wanted", &[("a", "")]);
    (pull["action"], pull["pull_request"]["state"]) = ("closed".into(), "closed".into());
    hub.state.lock().pulls.clear();
    hub.deliver("pull_request", &pull);
    let runs = site.event(|it| it["pull"] == 1 && it["state"] == "done")["runs"].clone();
    site.stead(&format!("watch {}", runs[0].as_str().unwrap()));
}
