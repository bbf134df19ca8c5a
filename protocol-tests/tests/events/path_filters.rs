//! Tests which changed files the `paths` filter sees. The expectations come from "Git diff
//! comparisons" in GitHub's "Workflow syntax".

use serde_json::{Value, json};

use super::fake_github::{FakeGitHub, ID};
use super::{Site, workflow};

fn start(site: &Site) -> std::sync::Arc<FakeGitHub> {
    let on = |folder| {
        let paths = format!("paths: ['{folder}/**']");
        let push = format!("push: {{branches: [topic], {paths}}}");
        workflow(&format!("{{{push}, pull_request: {{types: [closed], {paths}}}}}"), ":")
    };
    FakeGitHub::start(site, &[("a.yml", &on("a")), ("b.yml", &on("b"))], "")
}

fn only_a_ran(site: &Site, commit: &Value) {
    let event = site.event_of(commit.as_str().unwrap(), "done");
    let note = event["notes"][0].as_str().unwrap_or_default();
    let is_left_out = note.starts_with("b.yml: ") && note.contains(" path");
    assert!(is_left_out && event["runs"].as_array().unwrap().len() == 1, "{event}");
}

#[test]
fn new_branch_changes_only_the_files_of_its_own_commits() {
    let site = Site::start(1);
    let hub = start(&site);
    let develop = hub.commit("develop", "Long since", &[("b/old", "")]);
    hub.git(&["update-ref", "refs/heads/topic", develop["after"].as_str().unwrap()]);
    let first = hub.commit("topic", "First", &[("a/new", "")]);
    let mut push = hub.commit("topic", "Second", &[("other", "")]);
    let listed = |it: &Value| json!({"id": it["after"], "distinct": true});
    push["commits"] = json!([listed(&first), listed(&push)]);
    (push["before"], push["created"]) = (develop["before"].clone(), true.into());
    hub.deliver("push", &push);
    only_a_ran(&site, &push["after"]);
}

#[test]
fn a_merged_pull_request_has_not_changed_what_others_put_into_its_base() {
    let site = Site::start(1);
    let hub = start(&site);
    let mut closed = hub.pull(1, ID, "Ours", &[("a/new", "")]);
    let base = hub.commit("main", "Theirs", &[("b/new", "")])["before"].clone();
    let squashed = hub.commit("main", "Ours (#1)", &[("a/new", "")])["after"].clone();
    closed["action"] = "closed".into();
    let pull = &mut closed["pull_request"];
    (pull["state"], pull["merged"]) = ("closed".into(), true.into());
    (pull["base"]["sha"], pull["merge_commit_sha"]) = (base, squashed.clone());
    hub.deliver("pull_request", &closed);
    only_a_ran(&site, &squashed);
}

#[test]
fn a_branch_whose_first_hook_is_lost_may_have_changed_anything() {
    let site = Site::start(1);
    let hub = start(&site);
    hub.commit("topic", "First", &[("a/new", "")]);
    let event = site.event_of(&hub.push("topic", "Second", &[("other", "")]), "done");
    assert_eq!(event["runs"].as_array().unwrap().len(), 2, "{event}");
}

#[test]
fn push_after_a_failed_import_matches_every_path_filter() {
    let site = Site::start(1);
    let hub = start(&site);
    site.stead("agent cordon a0");
    let first = hub.push("topic", "First", &[("a/new", "")]);
    let event = site.event_of(&first, "imports");
    assert!(event["runs"][0].is_null() && !event["next"].to_string().contains("watch"), "{event}");
    let import = &event["import"];
    site.stead(&format!("cancel {}", import.as_str().unwrap()));
    site.event_of(&first, "failed");
    site.stead("agent uncordon a0");
    let event = site.event_of(&hub.push("topic", "Second", &[("other", "")]), "done");
    assert_eq!(event["runs"].as_array().unwrap().len(), 2, "{event}");
}

#[test]
fn a_pull_request_whose_first_hook_is_lost_is_opened_by_its_next() {
    let site = Site::start(1);
    let hub = FakeGitHub::start(
        &site,
        &[("a.yml", &workflow("{pull_request: {types: [opened]}}", ":"))],
        "",
    );
    hub.pull(1, ID, "First", &[("a", "")]);
    let runs = ["Second", "Third"].map(|title| {
        let pushed = hub.pull(1, ID, title, &[("a", title)]);
        hub.deliver("pull_request", &pushed);
        let event = site.event_of(pushed["pull_request"]["head"]["sha"].as_str().unwrap(), "done");
        event["runs"].as_array().unwrap().len()
    });
    assert_eq!(runs, [1, 0]);
}

#[test]
fn branch_at_the_same_commit_does_not_overwrite_a_main_failure() {
    let site = Site::start(1);
    let script = format!("test $GITHUB_REF = refs/heads/topic && {}", site.gate("topic"));
    let hub = FakeGitHub::start(&site, &[("a.yml", &workflow("push", &script))], "");
    site.stead("agent cordon a0");
    let main = hub.commit("main", "Both", &[("a", "")]);
    let (mut topic, commit) = (main.clone(), main["after"].as_str().unwrap());
    hub.git(&["update-ref", "refs/heads/topic", commit]);
    (topic["ref"], topic["before"]) = ("refs/heads/topic".into(), "0".repeat(40).into());
    hub.deliver("push", &topic);
    hub.deliver("push", &main);
    site.stead("agent uncordon a0");
    hub.status(&site, commit, "a.yml", "failure");
    site.open("topic");
    site.log_of(&site.event(|it| it["ref"] == "refs/heads/topic" && it["state"] == "done"));
    // Statuses are reported in order, so once the later commit has its status, the earlier commit's
    // status is final.
    hub.status(&site, &hub.push("main", "Later", &[]), "a.yml", "failure");
    hub.status(&site, commit, "a.yml", "failure");
}
