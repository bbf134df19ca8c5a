//! Tests that polling the forge finds events whose webhooks were lost.

use serde_json::{Value, json};

use super::fake_github::{FakeGitHub, ID};
use super::{Site, workflow};

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_pull_request_that_is_retargeted_after_its_events_are_gone_is_tested_again() {
    let site = Site::start(1);
    let ci = workflow("pull_request", "test $GITHUB_BASE_REF = main");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "--poll 1s");
    hub.git(&["branch", "stable", "main"]);
    let mut pull = hub.pull(1, ID, "Long-lived", &[("a", "")]);
    let commit = pull["pull_request"]["head"]["sha"].as_str().unwrap().to_owned();
    hub.status(&site, &commit, "ci.yml", "success");

    // A project keeps only 500 events, so 500 new ones evict the first pull request's event. With
    // `--forks off`, events from a fork finish immediately.
    site.stead("project set web --forks off");
    (pull["action"], pull["number"]) = ("reopened".into(), 2.into());
    pull["pull_request"]["head"]["repo"]["id"] = 5.into();
    pull["before"] = commit.as_str().into();
    hub.state.lock().pulls.push(pull["pull_request"].clone());
    hub.state.lock().pulls[1]["number"] = 2.into();
    for body in 0..500 {
        pull["pull_request"]["body"] = body.into();
        hub.deliver("pull_request", &pull);
    }
    assert!(site.events().iter().all(|it| it["pull"] != 1));

    let base = json!({"ref": "stable", "sha": hub.git(&["rev-parse", "refs/heads/stable"])});
    hub.state.lock().pulls[0]["base"] = base;
    hub.status(&site, &commit, "ci.yml", "failure");
}

#[test]
fn a_release_starts_its_workflows_once_whether_its_webhook_is_lost_late_or_on_time() {
    let site = Site::start(1);
    let on = "{release: {types: [published, created]}}";
    let hub = FakeGitHub::start(&site, &[("ci.yml", &workflow(on, ":"))], "--poll 1s");
    let now = || hub.repository()["pushed_at"].clone();
    let release = |id: u64, at: Value| {
        let tag = format!("v{id}");
        hub.git(&["tag", &tag, "refs/heads/main"]);
        json!({"id": id, "tag_name": tag, "draft": false, "prerelease": false, "published_at": at})
    };
    let deliver = |release: &Value| {
        let repository = hub.repository();
        let payload = json!({"action": "published", "release": release, "repository": repository});
        hub.deliver("release", &payload)
    };
    let (old, on_time, lost) =
        (release(1, "2020-01-01T00:00:00Z".into()), release(2, now()), release(3, now()));
    // This release was first saved as a draft, so GitHub sends no `created` webhook for it.
    assert!(deliver(&on_time).starts_with("202 event"));
    hub.state.lock().releases = vec![lost.clone(), on_time, old];
    site.event(|it| it["ref"] == "refs/tags/v3" && it["activity"] == "published");
    assert!(!deliver(&lost).starts_with("202 event"));

    let requests = hub.state.lock().release_requests;
    site.until("another whole poll", || hub.state.lock().release_requests > requests + 1);
    let events = site.events().into_iter().rev().filter(|it| it["kind"] == "release");
    assert_eq!(
        Vec::from_iter(events.map(|it| json!([it["ref"], it["activity"], it["cause"]]))),
        [
            json!(["refs/tags/v2", "published", "hook"]),
            json!(["refs/tags/v3", "created", "poll"]),
            json!(["refs/tags/v3", "published", "poll"]),
        ]
    );
    hub.status(&site, &hub.git(&["rev-parse", "v3"]), "ci.yml (release)", "success");
}

#[test]
fn a_merge_queue_entry_is_tested_once_although_its_webhook_is_lost_or_late() {
    let site = Site::start(1);
    let script = "git cat-file -t $GITHUB_SHA; test -n '${{ github.event.merge_group.base_sha }}'";
    let ci = workflow("{merge_group: {branches: [main]}}", script);
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "--poll 1s");
    let branch = format!("gh-readonly-queue/main/pr-3-{}", hub.git(&["rev-parse", "main"]));
    let pushed = hub.commit(&branch, "Queued", &[]);
    hub.status(&site, pushed["after"].as_str().unwrap(), "ci.yml (pull_request)", "success");

    let group = json!({"head_ref": pushed["ref"], "head_sha": pushed["after"], "base_ref": "refs/heads/main"});
    let late =
        json!({"action": "checks_requested", "merge_group": group, "repository": hub.repository()});
    assert!(!hub.deliver("merge_group", &late).starts_with("202 event"));
    assert_eq!(hub.state.lock().release_requests, 0, "no workflow has the `release` trigger");
}

#[test]
fn every_tag_that_one_poll_finds_starts_a_run() {
    let site = Site::start(1);
    let ci = workflow("{push: {tags: ['v*']}}", ":");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "--no-hook --poll 1s");
    // Make Git requests fail while the tags are created, so that a single poll finds all of them.
    hub.state.lock().git_error_status = Some(502);
    for tag in ["v1", "v2", "v3", "v4"] {
        hub.git(&["tag", tag, "refs/heads/main"]);
    }
    hub.state.lock().git_error_status = None;
    site.until("four runs", || {
        site.events()
            .iter()
            .filter(|it| it["kind"] == "push" && it["state"] == "done" && it["runs"][0].is_string())
            .count()
            == 4
    });
}

#[test]
fn pushing_the_tags_of_past_versions_starts_no_runs() {
    let site = Site::start(1);
    let ci = workflow("{push: {tags: ['v*']}}", ":");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "--no-hook --poll 1s");
    let tags = || {
        let refs = site.events().into_iter().map(|it| it["ref"].as_str().unwrap().to_owned());
        Vec::from_iter(refs.filter(|it| it.starts_with("refs/tags/")))
    };
    // Make Git requests fail while the tags are created, so that a single poll finds all of them.
    hub.state.lock().git_error_status = Some(502);
    for (tag, days) in [("v1", 300), ("v2", 30), ("v3", 2), ("v4", 0)] {
        hub.tag_commit_of_age(tag, days);
    }
    hub.state.lock().git_error_status = None;
    site.event(|it| it["ref"] == "refs/tags/v4");
    assert_eq!(tags(), ["refs/tags/v4"]);

    // If a poll finds only one new tag, the tag starts its workflows even if its commit is old.
    hub.tag_commit_of_age("v5", 30);
    site.event(|it| it["ref"] == "refs/tags/v5");
    assert_eq!(tags(), ["refs/tags/v5", "refs/tags/v4"]);
}

#[test]
fn a_restored_farm_does_not_run_the_tags_that_its_backup_lacks() {
    let mut site = Site::start(1);
    let ci = workflow("{push: {tags: ['v*']}}", ":");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "--no-hook --poll 1s");
    site.stead("backup old --include-keys");
    site.farm.terminate(0);
    hub.tag_commit_of_age("v1", 0);
    hub.git(&["branch", "topic", "main"]);

    site.farm.wipe(0);
    let (dir, store) = (site.farm.data_dir(0), site.farm.object_store.clone());
    let (dir, store) = (dir.to_str().unwrap(), store.to_str().unwrap());
    let restore = ["restore", "old", "--keys", "old.keys", "--data-dir", dir];
    let restored = site.farm.farm().stead(&[&restore[..], &["--object-store", store]].concat());
    assert!(restored.status.success(), "{restored:?}");
    site.farm.start_coordinator(0);
    site.farm.log_in();
    site.stead("cluster resume --keep-old-farm");

    site.event(|it| it["ref"] == "refs/heads/topic");
    hub.tag_commit_of_age("v2", 0);
    site.event(|it| it["ref"] == "refs/tags/v2");
    assert!(site.events().iter().all(|it| it["ref"] != "refs/tags/v1"));
}
