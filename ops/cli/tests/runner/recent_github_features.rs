//! Tests workflow and `actions/checkout` features that GitHub has added since 2025.

use std::collections::BTreeSet;

use serde_json::json;

use crate::checkout::{git, pipeline, repository};
use crate::support::TestDir;

#[test]
fn newest_ubuntu_labels_run_and_check_run_ids_are_distinct() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  a:
    runs-on: ${{ matrix.os }}
    strategy: {matrix: {os: [ubuntu-24.04, ubuntu-26.04]}}
    snapshot: {image-name: mine, if: \"success() && steps.say.outcome == 'success'\"}
    steps: [{id: say, run: 'echo number ${{ job.check_run_id }}'}]",
    );
    let said = place.run(&["run", "p.yml", "--verbose"]).assert_exit(0);
    let numbers =
        said.out.lines().filter_map(|it| it.split_once("| number ")?.1.parse::<u64>().ok());
    assert_eq!(BTreeSet::from_iter(numbers).len(), 2, "{said}");
}

#[test]
fn empty_persist_credentials_leaves_no_token_in_git_config() {
    let place = repository();
    git(&place, &["remote", "add", "origin", "https://forge.example/acme/web"]);
    for (with, has_token) in [("", true), ("persist-credentials: '${{ vars.NONE }}'", false)] {
        let steps = format!(
            "- {{uses: actions/checkout@v7, with: {{{with}}}}}\n- run: cat .git/config; git config --list"
        );
        place.write("p.yml", pipeline(&steps));
        let said = place
            .run(&["run", "p.yml", "--verbose", "--secret", "GITHUB_TOKEN=a-token"])
            .assert_exit(0);
        let said = said
            .assert_contains("url = https://forge.example/acme/web\n")
            .assert_contains("merge = refs/heads/main\n");
        assert_eq!(said.out.contains(".extraheader="), has_token, "{said}");
    }
}

#[test]
fn privileged_fork_checkout_requires_allow_unsafe_pr_checkout() {
    const REFUSED: &str = "refusing to check out fork pull request code";
    let (place, commit) = (TestDir::empty(), "a".repeat(40));
    for (event, from, with, is_refused) in [
        ("pull_request_target", 2, "repository: Eve/web".to_owned(), true),
        ("pull_request_target", 2, format!("ref: {commit}"), true),
        ("workflow_run", 2, "ref: refs/pull/7/head".to_owned(), true),
        ("pull_request_target", 2, format!("ref: {commit}, allow-unsafe-pr-checkout: true"), false),
        ("pull_request_target", 1, format!("ref: {commit}"), false),
        ("pull_request_target", 2, String::new(), false),
        ("pull_request", 2, format!("ref: {commit}"), false),
    ] {
        let head = json!({"id": from, "full_name": "eve/web"});
        let payload = json!({
            "action": if event == "workflow_run" { "completed" } else { "opened" },
            "repository": {"id": 1},
            "pull_request": {"number": 7, "head": {"sha": commit, "ref": "x", "repo": head}},
            "workflow_run": {"event": "pull_request", "head_repository": head, "head_sha": commit},
        });
        place.write("event.json", payload.to_string());
        let steps = format!("[{{uses: actions/checkout@v7, with: {{{with}}}}}]");
        place
            .write("p.yml", format!("on: {event}\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"));
        let said = place.run(&["run", "p.yml", "--event", event, "--event-payload", "event.json"]);
        let said = said.assert_contains("step 1 Run actions/checkout");
        assert_eq!(said.out.contains(REFUSED), is_refused, "{event} {with}: {said}");
    }
}
