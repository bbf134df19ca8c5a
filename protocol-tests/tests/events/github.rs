//! Tests pushes, pull requests, schedules and commit statuses against the fake GitHub.

use std::time::Duration;

use serde_json::json;

use super::fake_github::{FakeGitHub, ID};
use super::{Site, workflow};

#[test]
fn pull_request_runs_its_merge_and_fork_commits_need_approval() {
    let site = Site::start(1);
    let script = "echo \"$GITHUB_REF has\" *.txt \"and key-${{ secrets.KEY != '' }} at $GITHUB_API_URL\"; env; cat $GITHUB_EVENT_PATH";
    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", &workflow("pull_request", script)), ("main.txt", "")],
        "",
    );
    site.stead("secret set KEY --project web --from-file config.json");
    let commit_of = |payload: &serde_json::Value| {
        payload["pull_request"]["head"]["sha"].as_str().unwrap().to_owned()
    };

    hub.commit("refs/pull/1/head", "Begun before main went on", &[]);
    site.event_of(&hub.push("main", "Main goes on", &[("newer.txt", "")]), "done");
    let own = hub.pull(1, ID, "Our own", &[("own.txt", "")]);
    hub.deliver("pull_request", &own);
    hub.status(&site, &commit_of(&own), "ci.yml (pull_request)", "success");
    let log = site.log_of(&site.event_of(&commit_of(&own), "done"));
    assert!(
        log.contains(&format!(
            "refs/pull/1/merge has main.txt newer.txt own.txt and key-true at {}/api/v3",
            hub.url
        )),
        "{log}"
    );
    assert!(!log.contains("token-of-the-forge"), "{log}");

    let _foreign = site.farm.start_agent("apart", 1, &["--foreign"]);
    let first = hub.pull(2, 5, "A stranger's", &[("one.txt", "")]);
    hub.deliver("pull_request", &first);
    assert_eq!(
        hub.status(&site, &commit_of(&first), "steading (", "pending")["description"],
        "Waiting for approval"
    );
    // The pull request gets a new commit before it is approved, so an approval of the old commit
    // must fail.
    let second = hub.pull(2, 5, "A stranger's", &[("two.txt", "")]);
    hub.deliver("pull_request", &second);
    hub.status(&site, &commit_of(&first), "steading (", "error");
    assert!(site.try_stead("approve 4 --project web").1.contains("the event is finished"));
    assert!(
        site.try_stead(&format!("approve 5 --project web --commit {}", commit_of(&first)))
            .1
            .contains("a different commit")
    );
    assert_eq!(site.runs().len(), 1, "nothing was even imported");

    site.stead(&format!("approve 5 --project web --commit {:.8}", commit_of(&second)));
    let event = site.event_of(&commit_of(&second), "done");
    assert!(site.log_of(&event).contains("one.txt two.txt and key-false"), "{event}");
    assert!(
        site.stead(&format!("explain {}", event["runs"][0].as_str().unwrap())).contains("apart")
    );
    hub.status(&site, &commit_of(&second), "steading (", "success");

    // The forge's merge ref contains a newer commit that the approver has not seen.
    let third = hub.pull(2, 5, "A stranger's", &[("three.txt", "")]);
    hub.deliver("pull_request", &third);
    hub.pull(2, 5, "A stranger's", &[("four.txt", "")]);
    let (code, said) = site.try_stead("approve 6 --project web");
    assert!(code == 1 && said.contains("superseded by a newer commit"), "{said}");
    assert!(hub.statuses(&commit_of(&third), "ci.yml").is_empty());
}

#[test]
fn push_starts_matching_workflows_and_explains_skipped_ones() {
    let site = Site::start(1);
    let deep = workflow("{push: {tags: ['v*']}}", "git describe; git rev-list --count HEAD")
        .replace("checkout@v4", "checkout@v4\n        with: {fetch-depth: 0}");
    let files = [
        (
            "all.yml",
            &*workflow(
                "{push: {branches: ['**']}}",
                "echo key-${{ secrets.KEY != '' }} since ${{ github.event.before }}",
            ),
        ),
        ("docs.yml", &workflow("{push: {branches: ['**'], paths: ['docs/**']}}", ":")),
        ("tags.yml", &deep),
        ("part.yml", &workflow("workflow_call", "echo called")),
        (
            "calls.yml",
            "on: {push: {branches: [calls]}}\njobs: {it: {uses: ./.github/workflows/part.yml}}",
        ),
    ];
    let hub = FakeGitHub::start(&site, &files, "");
    assert!(site.runs().is_empty(), "nothing runs for what was there");
    site.stead("secret set KEY --project web --from-file config.json --trusted-only");
    let ran = |commit: &str| {
        let event = site.event_of(commit, "done");
        let runs = site
            .runs()
            .into_iter()
            .filter(|run| event["runs"].as_array().unwrap().contains(&run["run"]));
        let names =
            runs.rev().map(|run| run["name"].as_str().unwrap().replace(".github/workflows/", ""));
        (names.collect::<Vec<_>>().join(" "), event)
    };

    let (names, event) = ran(&hub.push("main", "Code", &[("code", "")]));
    assert!(
        names == "all.yml"
            && event["notes"].to_string().contains("docs.yml: the workflow's path filter"),
        "{names} {event}"
    );
    assert!(site.log_of(&event).contains("key-true"));
    // Only the default branch is trusted. For a new branch, path filters see only the branch's own
    // commits.
    let (names, event) = ran(&hub.push("master", "Words", &[("docs/a", "")]));
    assert!(
        names == "all.yml docs.yml" && site.log_of(&event).contains("key-false"),
        "{names} {event}"
    );
    assert_eq!(ran(&hub.push("calls", "A call", &[])).0, "all.yml calls.yml");

    // If a webhook is lost, the next push's run also covers the lost changes. If the lost webhook
    // arrives after all, the farm leaves it to the next poll.
    let lost = hub.commit("main", "Lost", &[("docs/b", "")]);
    let (names, event) = ran(&hub.push("main", "Next", &[("code", "2")]));
    assert!(
        names == "all.yml docs.yml"
            && site.log_of(&event).contains(lost["before"].as_str().unwrap()),
        "{names}"
    );
    assert!(hub.deliver("push", &lost).starts_with("202 deferred to the next poll"));

    // A push is reverted, and the two webhooks arrive out of order.
    let wrong = hub.commit("topic", "Wrong", &[]);
    hub.deliver("push", &wrong);
    let worse = hub.commit("topic", "Worse", &[]);
    hub.git(&["update-ref", "refs/heads/topic", wrong["after"].as_str().unwrap()]);
    let mut back = worse.clone();
    (back["before"], back["after"]) = (worse["after"].clone(), wrong["after"].clone());
    hub.deliver("push", &back);
    assert!(hub.deliver("push", &worse).starts_with("202 deferred to the next poll"));
    assert_eq!(
        ran(&hub.push("main", "Nothing [skip ci]", &[])).1["notes"],
        json!(["skipped: the commit message contains `[skip ci]`"])
    );
    let mut of_bot = hub.commit("main", "By a workflow", &[]);
    of_bot["sender"]["login"] = "helper".into();
    hub.deliver("push", &of_bot);
    let commit = of_bot["after"].as_str().unwrap();
    assert_eq!(
        ran(commit).1["notes"],
        json!(["events caused by the bot account `helper` do not start runs"])
    );

    hub.git(&["tag", "--annotate", "--message=One", "v1", commit]);
    let mut tag = of_bot.clone();
    (tag["ref"], tag["after"], tag["before"]) =
        ("refs/tags/v1".into(), hub.git(&["rev-parse", "v1"]).into(), "0".repeat(40).into());
    tag["sender"]["login"] = "ada".into();
    hub.deliver("push", &tag);
    hub.status(&site, commit, "tags.yml (tag)", "success");
    assert!(site.log_of(&site.event(|it| it["ref"] == "refs/tags/v1")).contains("v1\n6\n"));

    let broken = hub.push("main", "Broken", &[("docs.yml", "on: push\njobs: {a: {steps: 3}}")]);
    let status = hub.status(&site, &broken, "docs.yml", "failure");
    assert!(
        status["description"].as_str().unwrap().starts_with(".github/workflows/docs.yml:2:"),
        "{status}"
    );
    hub.status(&site, &broken, "all.yml", "success");
    hub.commit("main", "Its hook is lost", &[]);
    let said = site.try_stead("project check web").1;
    assert!(
        said.contains("MISSING  .github/workflows/docs.yml:2:")
            && said.contains("no webhook was received for the last push"),
        "{said}"
    );
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn polls_dispatches_and_schedules_start_runs_without_webhooks() {
    let site = Site::start(1);
    let by_hand =
        "{workflow_dispatch: {inputs: {size: {type: choice, options: [s, m], default: s}}}}";
    let files = [
        (
            "ci.yml",
            &*workflow(
                "[push, pull_request]",
                "echo ${{ github.event.head_commit.message }}; cat $GITHUB_EVENT_PATH",
            ),
        ),
        (
            "hand.yml",
            &workflow(by_hand, "echo size ${{ inputs.size }} on $GITHUB_REF_NAME by $GITHUB_ACTOR"),
        ),
        (
            "clock.yml",
            &workflow(
                "{schedule: [{cron: '* * * * *', timezone: Asia/Kolkata}]}",
                "echo 'at ${{ github.event.schedule }}'",
            ),
        ),
    ];
    let hub = FakeGitHub::start(&site, &files, "--no-hook --poll 1s");
    assert!(hub.state.lock().hook.is_null());
    // Rename the repository. Anyone could then register the old name.
    hub.state.lock().name = "acme/shop".to_owned();
    let commit = hub.commit("topic", "Found", &[])["after"].as_str().unwrap().to_owned();
    hub.status(&site, &commit, "ci.yml (push)", "success");
    let log = site.log_of(&site.event_of(&commit, "done"));
    assert!(
        log.contains("Found\n") && log.contains("acme/shop") && !log.contains("token-that-clones"),
        "{log}"
    );
    let said = site.stead("project add web --repository hub:acme/web --no-hook");
    assert!(said.contains("acme/web was renamed to acme/shop"), "{said}");

    let asks = hub.pull(1, 5, "A stranger's", &[])["pull_request"]["head"]["sha"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(site.event_of(&asks, "asks")["cause"], "poll");
    hub.state.lock().pulls.clear();
    assert_eq!(
        site.event_of(&asks, "done")["notes"],
        json!(["pull request closed or branch deleted before approval"])
    );

    hub.git(&["branch", "refs/tags/v9", "topic"]);
    let run = site.stead("dispatch hand --project web --ref topic -i size=m");
    assert!(site.log_of(&json!({"runs": [run.trim()]})).contains("size m on topic by admin:root"));
    for (words, want) in [
        ("hand -i size=l", "expected one of s, m"),
        ("ci", "the workflow has no `workflow_dispatch` trigger"),
        ("none", "`refs/heads/main` has no workflow `none`"),
        ("hand --ref refs/pull/1/head", "is not a branch or tag"),
        ("hand --ref nowhere", "acme/shop has no ref `refs/heads/nowhere`"),
        ("hand --ref refs/tags/v9", "has no ref `refs/tags/v9`"),
    ] {
        let (code, said) = site.try_stead(&format!("dispatch {words} --project web"));
        assert!(code > 0 && said.contains(want), "{words}: {said}");
    }
    let fired = site.event(|it| it["kind"] == "schedule" && it["state"] == "done");
    assert!(site.log_of(&fired).contains("at * * * * *"));
    assert_eq!(
        site.events()
            .iter()
            .filter(|it| it["ref"] == "refs/heads/topic" && it["kind"] == "push")
            .count(),
        1
    );
}

#[test]
fn statuses_respect_retry_after_and_reflect_retried_runs() {
    let site = Site::start(1);
    let hub = FakeGitHub::start(
        &site,
        &[("ci.yml", &workflow("push", "test $GITHUB_RUN_ATTEMPT = 2"))],
        "",
    );
    hub.state.lock().git_fails = 1;
    hub.state.lock().rate_limited_requests = 2;
    let commit = hub.push("main", "Once more", &[]);
    let status = hub.status(&site, &commit, "ci.yml", "failure");
    let asked = hub.state.lock().status_request_times.clone();
    assert!(asked[..3].windows(2).all(|it| it[1] - it[0] >= Duration::from_secs(1)), "{asked:?}");
    let [run] = &site.runs()[..] else { panic!("imports are not kept") };
    // A run of the same commit on a new branch does not replace the status from the default branch.
    hub.git(&["branch", "copy", "main"]);
    let copy = json!({"ref": "refs/heads/copy", "before": "0".repeat(40), "after": commit, "pusher": {}, "repository": hub.repository()});
    hub.deliver("push", &copy);
    site.log_of(&site.event(|it| it["ref"] == "refs/heads/copy" && it["state"] == "done"));
    assert!(hub.statuses(&commit, "ci.yml").iter().all(|it| {
        it["target_url"]
            .as_str()
            .unwrap()
            .contains(&run["run"].as_str().unwrap().replace("run-", "/runs/"))
    }));
    let run = run["run"].as_str().unwrap();
    assert_eq!(status["target_url"], format!("{}/runs/{}/failure", site.front.url, &run[4..]));

    site.stead(&format!("retry {run}"));
    assert_eq!(
        hub.status(&site, &commit, "ci.yml", "success")["description"],
        format!("Successful after a retry ({run})")
    );

    assert!(site.try_stead("forge remove hub").1.contains("`acme/web` still uses this forge"));
    site.stead("project set web --repository=");
    assert!(hub.deliver("push", &hub.commit("main", "Nobody's", &[])).starts_with("404"));
    site.stead("forge remove hub");
}

#[test]
fn git_errors_delay_a_push_and_abort_project_add_cleanly() {
    let site = Site::start(1);
    let hub = FakeGitHub::start(&site, &[("ci.yml", &workflow("push", "true"))], "");
    for status in [502, 403] {
        hub.state.lock().git_error_status = Some(status);
        let (code, said) = site.try_stead("project check web");
        assert!(code == 3 && said.contains("cannot list the branches of acme/web"), "{said}");
        let commit = hub.push("main", "Meanwhile", &[]);
        site.until("status to tell", || {
            site.try_stead("status").1.contains("cannot fetch the commit")
        });
        hub.state.lock().git_error_status = None;
        hub.status(&site, &commit, "ci.yml", "success");
        assert!(hub.statuses(&commit, "").iter().all(|it| it["state"] != "failure"));
    }

    site.stead(
        "project set web --repository= --trusted-ref refs/heads/old --trusted-ref refs/tags/v*",
    );
    hub.state.lock().git_error_status = Some(502);
    let (_, said) = site.try_stead("project add web --repository hub:acme/web");
    assert!(said.contains("the repository was not added"), "{said}");
    assert!(!site.stead("forge list").contains("acme/web"));
    hub.state.lock().git_error_status = None;
    let said = site.stead("project add web --repository hub:acme/web");
    let all = "'refs/heads/main' --trusted-ref 'refs/heads/old' --trusted-ref 'refs/tags/v*'";
    assert!(said.contains(all), "{said}");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn pull_requests_use_the_current_base_and_queues_report_required_checks() {
    let site = Site::start(1);
    let ci = workflow("[pull_request, merge_group]", "test ! -e bad");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &ci)], "");
    let base = hub.push("release", "Breaks it", &[("bad", "")]);
    site.event_of(&base, "done");
    let tell = |payload: &serde_json::Value| {
        assert!(hub.deliver("pull_request", payload).starts_with("202 event"))
    };
    let mut pulls =
        [1, 2].map(|number| hub.pull(number, ID, "Moved", &[(&format!("file-{number}"), "")]));
    let [late, never] =
        [0, 1].map(|at| pulls[at]["pull_request"]["head"]["sha"].as_str().unwrap().to_owned());
    tell(&pulls[1]);
    hub.status(&site, &never, "ci.yml (pull_request)", "success");
    // Retarget both pull requests to `release` while their merge refs are still based on `main`.
    // The first merge ref is updated only after the farm's first fetch has failed. The second is
    // never updated.
    hub.state.lock().trap = Some(("/pulls/1 ", true));
    for (at, it) in pulls.iter_mut().enumerate() {
        (it["action"], it["changes"]) =
            ("edited".into(), json!({"base": {"ref": {"from": "main"}}}));
        it["pull_request"]["base"] = json!({"ref": "release", "sha": base});
        it["pull_request"]["mergeable"] = [json!(null), json!(false)][at].clone();
        hub.state.lock().pulls[at] = it["pull_request"].clone();
        tell(it);
    }
    // The next webhook for this pull request does not mention the change of base branch.
    (pulls[1]["action"], pulls[1]["changes"]) = ("reopened".into(), json!(null));
    tell(&pulls[1]);
    site.until("the forge to be asked why", || *hub.holds.borrow());
    hub.git(&["checkout", "--quiet", "--detach", "refs/heads/release"]);
    hub.git(&["merge", "--quiet", "--no-ff", "--no-edit", &late]);
    hub.git(&["update-ref", "refs/pull/1/merge", "HEAD"]);
    hub.holds.send_replace(false);
    hub.status(&site, &late, "ci.yml (pull_request)", "failure");
    assert!(hub.statuses(&late, "").iter().all(|it| it["state"] != "success"));
    let taken_back = hub.status(&site, &never, "ci.yml (pull_request)", "failure");
    assert_eq!(taken_back["description"], "Not tested against the new base branch");
    let last =
        site.event(|it| it["number"] == 6 && (it["state"] == "failed" || it["state"] == "done"));
    assert!(last["notes"].to_string().contains("has merge conflicts"), "{last}");

    // Retarget the pull request back to `main`. Then retry the outdated event of the change to
    // `release`.
    (pulls[1]["action"], pulls[1]["changes"]) =
        ("edited".into(), json!({"base": {"ref": {"from": "release"}}}));
    pulls[1]["pull_request"]["base"] =
        json!({"ref": "main", "sha": hub.git(&["rev-parse", "refs/heads/main"])});
    hub.state.lock().pulls[1] = pulls[1]["pull_request"].clone();
    tell(&pulls[1]);
    hub.status(&site, &never, "ci.yml (pull_request)", "success");
    site.try_stead("approve 5 --project web");
    site.until("the move to be given up", || {
        hub.statuses(&never, "steading (").last().unwrap()["description"]
            == "the pull request's base branch has changed"
    });
    assert_eq!(hub.statuses(&never, "ci.yml").last().unwrap()["state"], "success");

    let queue = "gh-readonly-queue/main/pr-3";
    let commit = hub.commit(queue, "Queued", &[])["after"].as_str().unwrap().to_owned();
    let group = json!({"head_ref": format!("refs/heads/{queue}"), "head_sha": commit, "base_ref": "refs/heads/main"});
    hub.deliver("merge_group", &json!({"action": "checks_requested", "merge_group": group, "repository": hub.repository()}));
    hub.status(&site, &commit, "steading/ci.yml (pull_request)", "success");
}

#[test]
fn retargeting_a_pull_request_always_invalidates_its_statuses() {
    let site = Site::start(1);
    let ci = workflow(
        "{pull_request: {types: [opened, synchronize]}}",
        "test ${{ github.event.action }} != reopened",
    );
    let docs = workflow("{pull_request: {paths: ['docs/**']}}", "true");
    let hello = workflow("{pull_request: {types: [opened]}}", "true");
    let files = [("ci.yml", &*ci), ("docs.yml", &docs), ("hello.yml", &hello)];
    let hub = FakeGitHub::start(&site, &files, "");
    let mut pull = hub.pull(1, ID, "Moved", &[("code", "")]);
    pull["pull_request"]["base"]["sha"] = hub.git(&["rev-parse", "refs/heads/main"]).into();
    let commit = pull["pull_request"]["head"]["sha"].as_str().unwrap().to_owned();
    // Delivers a pull request webhook. Returns the event's number, or 0 if no event was created.
    let mut tell = |action: &str, by: &str| {
        let is_open = action != "closed";
        (pull["action"], pull["sender"]["login"]) = (action.into(), by.into());
        if action == "edited" {
            let base = format!("base-{}", site.events().len());
            pull["pull_request"]["base"]["ref"] = base.into();
        }
        pull["pull_request"]["state"] = if is_open { "open" } else { "closed" }.into();
        pull["pull_request"]["body"] = site.events().len().into();
        pull["changes"] = json!((action == "edited").then(|| json!({"base": {"ref": {}}})));
        hub.state.lock().pulls = vec![pull["pull_request"].clone()];
        let answer = hub.deliver("pull_request", &pull);
        answer.strip_prefix("202 event ").map_or(0, |number| number.parse::<u64>().unwrap())
    };
    let runs_of = |number: u64| {
        let event = site.event(|it| it["number"] == number && it["state"] == "done");
        event["runs"].as_array().unwrap().len()
    };
    let both = |state: &str| ["ci.yml", "docs.yml"].map(|it| hub.status(&site, &commit, it, state));

    assert_eq!(runs_of(tell("opened", "ada")), 2);
    both("success");
    for _ in 0..2 {
        tell("closed", "ada");
        assert_eq!(runs_of(tell("reopened", "ada")), 0, "its base is the same");
    }
    assert_eq!(runs_of(tell("edited", "helper")), 1, "also where the farm's own user moves it");

    // The pull request is closed before its retargeting event is processed.
    hub.state.lock().git_error_status = Some(502);
    let moved = tell("edited", "ada");
    site.event(|it| it["number"] == moved && it["state"] != "waits");
    tell("closed", "ada");
    let moved = site.event(|it| it["number"] == moved && it["state"] == "done");
    assert_eq!(moved["notes"][0], "the pull request was closed before its workflows ran");
    hub.state.lock().git_error_status = None;
    assert_eq!(runs_of(tell("reopened", "ada")), 1);

    hub.state.lock().git_error_status = Some(404);
    tell("edited", "ada");
    assert!(
        both("failure")
            .iter()
            .all(|it| it["description"] == "Not tested against the new base branch")
    );
    hub.state.lock().git_error_status = None;
    tell("closed", "ada");
    assert_eq!(runs_of(tell("reopened", "ada")), 1);
    both("success");
    assert_eq!(hub.statuses(&commit, "hello.yml").last().unwrap()["state"], "success");
}

#[test]
fn a_pull_request_that_is_closed_before_its_turn_is_not_waited_for() {
    let site = Site::start(1);
    let hub = FakeGitHub::start(&site, &[("ci.yml", &workflow("pull_request", "true"))], "");
    hub.state.lock().git_error_status = Some(502);
    let mut pull = hub.pull(1, ID, "Short-lived", &[("a", "")]);
    hub.deliver("pull_request", &pull);
    (pull["action"], pull["pull_request"]["state"]) = ("closed".into(), "closed".into());
    hub.state.lock().pulls.clear();
    hub.deliver("pull_request", &pull);
    let commit = pull["pull_request"]["head"]["sha"].as_str().unwrap();
    assert_eq!(
        site.event_of(commit, "done")["notes"][0],
        "the pull request was closed before its workflows ran"
    );
    assert_eq!(hub.statuses(commit, ""), [""; 0]);
}

#[test]
fn statuses_are_not_inherited_across_pull_requests_bases_or_projects() {
    let site = Site::start(1);
    let only_a = workflow("{pull_request: {paths: ['a/**']}}", "false");
    let hub = FakeGitHub::start(&site, &[("ci.yml", &only_a)], "");
    let mut first = hub.pull(1, ID, "Elsewhere", &[("b", "")]);
    let commit = first["pull_request"]["head"]["sha"].as_str().unwrap().to_owned();
    hub.deliver("pull_request", &first);
    hub.status(&site, &commit, "ci.yml", "success");
    (first["action"], first["changes"]) =
        ("edited".into(), json!({"base": {"ref": {"from": "lax"}}}));
    assert_eq!(hub.deliver("pull_request", &first), "202 event 3");
    assert_eq!(site.event(|it| it["number"] == 3 && it["state"] == "done")["activity"], "reopened");

    hub.git(&["update-ref", "refs/pull/2/merge", "refs/pull/1/merge"]);
    (first["action"], first["number"]) = ("opened".into(), 2.into());
    hub.deliver("pull_request", &first);
    let second = site.event(|it| it["pull"] == 2 && it["state"] == "done");
    assert!(second["notes"].to_string().contains("the workflow's path filter"), "{second}");

    for _ in 0..2 {
        site.stead("project remove web --yes");
        site.until("its name to be free", || {
            site.try_stead("project add web --repository hub:acme/web").1.contains("ci.yml")
        });
        let pull = hub.pull(3, ID, "In a", &[("a/1", "")]);
        hub.deliver("pull_request", &pull);
        hub.status(
            &site,
            pull["pull_request"]["head"]["sha"].as_str().unwrap(),
            "ci.yml",
            "failure",
        );
    }
}
