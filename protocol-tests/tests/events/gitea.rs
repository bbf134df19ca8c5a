//! Tests repository events against a real Gitea server. Set `STEADING_AWAY_S=600` to extend the
//! simulated outage to 600 seconds.

use std::process::Command;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::Method;
use serde_json::{Value, json};
use steading_protocol_tests::gitea_server::{Gitea, PASSWORD};

use super::load_balancer::{RUNTIME, fetch, pass};
use super::{Site, size, workflow};
use crate::bridges::tool;

const CI: &str = "steading/ci.yml";

#[test]
fn pushes_get_statuses_despite_replayed_or_forged_webhooks_and_outages() {
    let Some((site, mut gitea)) = start() else { return };
    let began = Instant::now();
    let said = connect(&site, &gitea);
    assert!(said.contains("MISSING  the default branch of boss/web has no workflows"), "{said}");
    let script = format!("cat README.md; test ! -e wait || {}", site.gate("it"));
    let first = put(
        &gitea,
        &gitea.token,
        "boss",
        "main",
        (".github/workflows/ci.yml", &workflow("[push, workflow_dispatch]", &script)),
    );
    status(&site, &gitea, &first, CI, "success");
    println!("from `stead forge add` to a green check: {:?}", began.elapsed());
    assert!(
        site.stead("project check web").ends_with(
            "setup is complete: the next push will get a commit status, and you can follow its run with `stead web`\n"
        )
    );

    let narrow = gitea.run("admin user generate-access-token -u boss -t narrow --scopes read:repository,read:user --raw");
    std::fs::write(site.farm.farm().dir().join("narrow"), narrow).unwrap();
    site.stead("forge add home --token-file narrow");
    assert!(site.try_stead("project check web").1.contains(
        "MISSING  cannot report commit statuses for boss/web: give the token and its user write"
    ));
    site.stead("forge add home --token-file token");

    let second = put(&gitea, &gitea.token, "boss", "main", ("second", ""));
    status(&site, &gitea, &second, CI, "success");
    let hook = site.front.hooks.lock()[0].0.clone();
    redeliver(&gitea, hook.headers()["x-gitea-delivery"].to_str().unwrap());
    site.until("the hook again", || site.front.hooks.lock().len() == 3);
    let send = |change: &dyn Fn(&mut hyper::Request<bytes::Bytes>)| {
        let mut hook = hook.clone();
        change(&mut hook);
        RUNTIME.block_on(pass(&site.front.url, &hook)).unwrap();
    };
    send(&|_| ());
    send(&|it| drop(it.headers_mut().insert("x-github-event", "release".parse().unwrap())));
    send(&|it| {
        *it.body_mut() =
            String::from_utf8_lossy(it.body()).replace("heads/main", "heads/mine").into()
    });
    send(&|it| drop(it.headers_mut().remove("x-hub-signature-256")));
    send(&|it| *it.uri_mut() = "/hooks/nobody".parse().unwrap());
    let answers: Vec<String> = site.front.hooks.lock()[2..]
        .iter()
        .map(|(_, status, text)| format!("{status} {text:.26}"))
        .collect();
    let [old, unfit, none] = [
        "202 deferred to the next poll:",
        "202 the payload is not a `rele",
        "404 project not found, or the ",
    ];
    assert_eq!(answers, [old, old, unfit, none, none, none]);
    assert_eq!((site.runs().len(), site.events().len()), (2, 3));

    let third = put(&gitea, &gitea.token, "boss", "main", ("wait", ""));
    status(&site, &gitea, &third, CI, "pending");
    gitea.kill();
    let away = Instant::now();
    site.open("it");
    let _asked = site.farm.spawn(
        "dispatch",
        &["dispatch", "ci", "--project", "web", "--ref", "main"],
        false,
    );
    site.until("the farm to say so", || {
        let (code, said) = site.try_stead("status");
        code == 3
            && said.contains("boss/web: cannot report commit statuses: cannot reach")
            && said.contains("boss/web: cannot process events")
    });
    while let Some(left) =
        Duration::from_secs(size("STEADING_AWAY_S", 0)).checked_sub(away.elapsed())
    {
        std::thread::park_timeout(left);
    }
    gitea.serve();
    let (away, back) = (away.elapsed(), Instant::now());
    status(&site, &gitea, &third, "ci.yml (push)", "success");
    status(&site, &gitea, &third, "ci.yml (workflow_dispatch)", "success");
    println!("away for {away:?}; all was told {:?} after", back.elapsed());
    site.until("all to be well", || !site.try_stead("status").1.contains("boss/web"));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_forks_pull_request_waits_for_approval_and_merges_once_one_required_check_is_not_needed() {
    let Some((site, gitea)) = start() else { return };
    let (eve, _apart) =
        (gitea.add_user("eve", ""), site.farm.start_agent("apart", 1, &["--foreign"]));
    let ask = |token: &str, method, path: &str, body: Value| {
        gitea.api_as(token, method, &format!("repos/boss/web{path}"), Some(body))
    };
    let docs = workflow("{pull_request: {paths: ['docs/**']}}", "false");
    put(
        &gitea,
        &gitea.token,
        "boss",
        "main",
        (".gitea/workflows/ci.yml", &workflow("pull_request", "echo $GITHUB_REF has $(ls)")),
    );
    put(&gitea, &gitea.token, "boss", "main", (".gitea/workflows/docs.yml", &docs));
    ask(&gitea.token, Method::PATCH, "", json!({"private": false})).unwrap();
    ask(&eve, Method::POST, "/forks", json!({})).unwrap();
    // This commit to the base branch must not count as a change in the pull request.
    put(&gitea, &gitea.token, "boss", "main", ("docs/new", ""));
    let required = ["ci", "docs"].map(|it| format!("steading/{it}.yml (pull_request)"));
    ask(&gitea.token, Method::POST, "/branch_protections", json!({"rule_name": "main", "enable_status_check": true, "status_check_contexts": required})).unwrap();
    connect(&site, &gitea);

    let commit = put(&gitea, &eve, "eve", "main", ("code", ""));
    ask(&eve, Method::POST, "/pulls", json!({"head": "eve:main", "base": "main", "title": "Code"}))
        .unwrap();
    assert_eq!(
        status(&site, &gitea, &commit, "steading (pull_request)", "pending")["description"],
        "Waiting for approval"
    );
    let merge = || ask(&gitea.token, Method::POST, "/pulls/1/merge", json!({"Do": "merge"}));
    site.until("the merge to be refused", || merge().unwrap_err().contains("status checks"));
    assert!(
        site.runs().is_empty()
            && site.stead("events --project web").contains("`stead approve 2 --project web --co")
    );

    site.stead("approve 2 --project web");
    assert_eq!(
        status(&site, &gitea, &commit, "docs.yml", "success")["description"],
        "skipped: no changed file matches the path filter"
    );
    status(&site, &gitea, &commit, CI, "success");
    assert!(
        site.log_of(&site.event_of(&commit, "done"))
            .contains("refs/pull/1/head has README.md code\n")
    );
    site.until("the merge", || merge().is_ok());

    // A read-only user opens a pull request without a fork, so the payload names the base
    // repository as the source.
    let url = gitea.url.replace("://", &format!("://eve:{eve}@"));
    let script = format!(
        "git clone -q {url}/boss/web.git eve; cd eve; git -c user.name=E -c user.email=e@example.com commit -q --allow-empty -m More; git push -q origin HEAD:refs/for/main/more; git rev-parse HEAD"
    );
    let out = Command::new("sh")
        .args(["-ec", &script])
        .current_dir(site.farm.farm().dir())
        .output()
        .unwrap();
    assert!(out.status.success(), "{out:?}");
    site.event_of(String::from_utf8(out.stdout).unwrap().trim(), "asks");
}

#[test]
fn a_checkout_of_the_runs_branch_gets_the_commit_and_tag_that_an_earlier_job_pushed() {
    let Some((site, gitea)) = start() else { return };
    connect(&site, &gitea);
    site.stead("secret set GITHUB_TOKEN --project web --from-file token");
    let bump = "git -c user.name=a -c user.email=a@b commit --allow-empty -m 'Bump [skip ci]' \
        && git tag v2 && git push origin main v2";
    let release = workflow("{push: {branches: [main]}}", bump)
        + "  build:
    needs: it
    runs-on: ubuntu-latest
    steps:
      - {uses: actions/checkout@v6, with: {ref: main, fetch-tags: true}}
      - run: echo built $(git describe --tags --exact-match)";
    let commit = put(&gitea, &gitea.token, "boss", "main", (".gitea/workflows/a.yml", &release));
    let log = site.log_of(&site.event_of(&commit, "done"));
    assert!(log.contains("built v2"), "{log}");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_draft_that_is_ready_a_deleted_branch_and_a_checkout_of_the_head_are_as_on_github() {
    let Some((site, gitea)) = start() else { return };
    let ask = |method, path: &str, body| {
        gitea.api_as(&gitea.token, method, &format!("repos/boss/web{path}"), body).unwrap()
    };
    let ready = workflow(
        "{pull_request: {types: [ready_for_review]}}",
        "git branch --show-current; git push --dry-run",
    )
    .replace("checkout@v4", "checkout@v4\n        with: {ref: '${{ github.head_ref }}'}");
    put(&gitea, &gitea.token, "boss", "main", (".gitea/workflows/ready.yml", &ready));
    put(
        &gitea,
        &gitea.token,
        "boss",
        "main",
        (".gitea/workflows/end.yml", &workflow("{pull_request: {types: [closed]}}", ":")),
    );
    connect(&site, &gitea);
    site.stead("secret set GITHUB_TOKEN --project web --from-file token");
    ask(Method::POST, "/branches", Some(json!({"new_branch_name": "topic"})));
    let commit = put(&gitea, &gitea.token, "boss", "topic", ("code", ""));
    ask(
        Method::POST,
        "/pulls",
        Some(json!({"head": "topic", "base": "main", "title": "WIP: code"})),
    );
    ask(Method::PATCH, "/pulls/1", Some(json!({"title": "Code"})));
    status(&site, &gitea, &commit, "ready.yml", "success");
    assert!(
        site.log_of(&site.event(|it| it["activity"] == "ready_for_review")).contains("\ntopic\n")
    );

    ask(Method::DELETE, "/branches/topic", None);
    status(&site, &gitea, &commit, "end.yml", "success");
    site.until("the farm to hear of it", || {
        site.front
            .hooks
            .lock()
            .iter()
            .any(|it| it.0.headers()["x-gitea-event"] == "delete" && it.2.starts_with("accepted"))
    });
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn polls_find_unannounced_changes_and_quickly_merged_pulls_are_tested() {
    let Some((site, gitea)) = start() else { return };
    let ask = |method, path: &str, body| {
        gitea.api_as(&gitea.token, method, &format!("repos/boss/web{path}"), Some(body))
    };
    let put = |branch, file, text: &str| put(&gitea, &gitea.token, "boss", branch, (file, text));
    put(
        "main",
        ".gitea/workflows/ci.yml",
        &workflow("{pull_request: {paths: ['src/**']}}", "false"),
    );
    put("main", ".gitea/workflows/title.yml", &workflow("{pull_request: {types: [edited]}}", ":"));
    site.stead(&format!("forge add home --kind gitea --url {} --token-file token", gitea.url));
    site.stead("project add web --repository home:boss/web --poll 10s");
    site.event(|it| it["state"] == "done");
    let open = |head, base, file| {
        ask(Method::POST, "/branches", json!({"new_branch_name": head, "old_ref_name": base}))
            .unwrap();
        let commit = put(head, file, "");
        let title = if base == "main" { "Code" } else { "WIP: words" };
        ask(Method::POST, "/pulls", json!({"head": head, "base": base, "title": title})).unwrap();
        commit
    };
    let merge = |number: u32, how: &str| {
        let body = json!({"Do": how, "delete_branch_after_merge": true});
        site.until("the merge", || {
            ask(Method::POST, &format!("/pulls/{number}/merge"), body.clone()).is_ok()
        });
    };
    open("a", "main", "src/a");
    let above = open("b", "a", "docs/b");
    status(&site, &gitea, &above, CI, "success");
    ask(Method::PATCH, "/pulls/2", json!({"title": "Words"})).unwrap();
    status(&site, &gitea, &above, "title.yml", "success");
    // Merging pull request 1 retargets pull request 2 to `main`. Because of the squash, its diff
    // then also includes the changes of pull request 1.
    merge(1, "squash");
    status(&site, &gitea, &above, CI, "failure");

    site.stead("agent cordon a0");
    let hasty = open("c", "main", "src/c");
    site.event(|it| it["pull"] == 3);
    merge(3, "merge");
    site.stead("agent uncordon a0");
    status(&site, &gitea, &hasty, CI, "failure");

    let last = put("b", ".gitea/workflows/nightly.yml", &workflow("workflow_dispatch", "false"));
    site.event(|it| it["commit"] == last && it["kind"] == "push");
    status(&site, &gitea, &last, CI, "failure");
    site.until("all to be done", || site.events().iter().all(|it| it["state"] == "done"));
    ask(Method::PATCH, "", json!({"default_branch": "b", "name": "shop"})).unwrap();
    site.until("the new default", || site.try_stead("project check web").1.contains("nightly.yml"));
    site.stead("dispatch nightly --project web");
    let run = site.event(|it| it["kind"] == "workflow_dispatch" && it["state"] == "done");
    site.log_of(&run);
    site.stead(&format!("retry {}", run["runs"][0].as_str().unwrap()));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn polls_find_gitea_releases_of_new_tags_existing_tags_and_drafts() {
    let Some((site, gitea)) = start() else { return };
    let ask = |method, path: &str, body| {
        gitea.api_as(&gitea.token, method, &format!("repos/boss/web{path}"), Some(body)).unwrap()
    };
    let ci = workflow("{release: {types: [published]}}", ":");
    let commit = put(&gitea, &gitea.token, "boss", "main", (".gitea/workflows/ci.yml", &ci));
    // Release times have a resolution of one second.
    let next_second = || {
        let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let began = second();
        site.until("the next second", || second() > began);
    };
    ask(Method::POST, "/releases", json!({"tag_name": "oldest"}));
    next_second();
    ask(Method::POST, "/releases", json!({"tag_name": "old"}));
    ask(Method::POST, "/tags", json!({"tag_name": "existing"}));
    ask(Method::POST, "/tags", json!({"tag_name": "draft"}));
    let draft = ask(Method::POST, "/releases", json!({"tag_name": "draft", "draft": true}));
    let draft: Value = serde_json::from_str(&draft).unwrap();
    next_second();
    site.stead(&format!("forge add home --kind gitea --url {} --token-file token", gitea.url));
    site.stead("project add web --repository home:boss/web --no-hook --poll 1s");

    let found = |tag: &str| {
        site.event(|it| it["kind"] == "release" && it["ref"] == format!("refs/tags/{tag}"));
    };
    ask(Method::POST, "/releases", json!({"tag_name": "new"}));
    found("new");
    ask(Method::PATCH, &format!("/releases/{}", draft["id"]), json!({"draft": false}));
    ask(Method::POST, "/releases", json!({"tag_name": "existing"}));
    found("existing");
    found("draft");
    status(&site, &gitea, &commit, "ci.yml (release)", "success");
    assert_eq!(site.events().iter().filter(|it| it["kind"] == "release").count(), 3);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn turning_on_gitea_releases_starts_no_runs_for_old_releases() {
    let Some((site, gitea)) = start() else { return };
    let ask = |method, path: &str, body| {
        gitea.api_as(&gitea.token, method, &format!("repos/boss/web{path}"), Some(body)).unwrap()
    };
    let ci = workflow("{release: {types: [published]}}", ":");
    put(&gitea, &gitea.token, "boss", "main", (".gitea/workflows/ci.yml", &ci));
    ask(Method::POST, "/releases", json!({"tag_name": "old"}));
    ask(Method::PATCH, "", json!({"has_releases": false}));
    // Release times have a resolution of one second.
    let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let began = second();
    site.until("the next second", || second() > began);
    site.stead(&format!("forge add home --kind gitea --url {} --token-file token", gitea.url));
    site.stead("project add web --repository home:boss/web --no-hook --poll 1s");
    // Push three commits and wait for each. By then, at least one whole poll has run since the farm
    // read the workflow's triggers.
    for file in ["a", "b", "c"] {
        site.event_of(&put(&gitea, &gitea.token, "boss", "main", (file, "")), "done");
    }

    ask(Method::PATCH, "", json!({"has_releases": true}));
    ask(Method::POST, "/releases", json!({"tag_name": "new"}));
    site.event(|it| it["kind"] == "release" && it["ref"] == "refs/tags/new");
    assert_eq!(site.events().iter().filter(|it| it["kind"] == "release").count(), 1);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_poll_runs_gitea_tags_on_many_recent_commits() {
    let Some((mut site, gitea)) = start() else { return };
    site.stead(&format!("forge add home --kind gitea --url {} --token-file token", gitea.url));
    put(&gitea, &gitea.token, "boss", "main", ("first", ""));
    site.stead("project add web --repository home:boss/web --no-hook --poll 1s");
    // Stop the coordinator while the tags are created, so that a single poll finds all of them.
    site.farm.kill_9(0);
    let tags = ["v1", "v2", "v3", "v4"];
    for tag in tags {
        put(&gitea, &gitea.token, "boss", "main", (tag, ""));
        let body = json!({"tag_name": tag, "target": "main"});
        gitea.api_as(&gitea.token, Method::POST, "repos/boss/web/tags", Some(body)).unwrap();
    }
    site.farm.start_coordinator(0);
    for tag in tags {
        site.event(|it| it["ref"] == format!("refs/tags/{tag}"));
    }
}

fn start() -> Option<(Site, Gitea)> {
    let (program, site) = tool("STEADING_GITEA", "gitea").map(|it| (it, Site::start(1)))?;
    let gitea = Gitea::start(&program, site.farm.farm().dir());
    gitea
        .api_as(&gitea.token, Method::PATCH, "repos/boss/web", Some(json!({"has_actions": false})))
        .unwrap();
    Some((site, gitea))
}

/// Runs `stead forge add` and `stead project add`, and returns the second command's output.
fn connect(site: &Site, gitea: &Gitea) -> String {
    site.stead(&format!("forge add home --kind gitea --url {} --token-file token", gitea.url));
    site.stead("project add web --repository home:boss/web")
}

/// Commits a file and returns the commit's SHA.
fn put(
    gitea: &Gitea,
    token: &str,
    owner: &str,
    branch: &str,
    (file, text): (&str, &str),
) -> String {
    let body = json!({"content": BASE64_STANDARD.encode(text), "branch": branch});
    let made = gitea
        .api_as(token, Method::POST, &format!("repos/{owner}/web/contents/{file}"), Some(body))
        .unwrap();
    serde_json::from_str::<Value>(&made).unwrap()["commit"]["sha"].as_str().unwrap().to_owned()
}

/// Waits until `commit` has a status in `state` whose context contains `context`, and returns that
/// status.
fn status(site: &Site, gitea: &Gitea, commit: &str, context: &str, state: &str) -> Value {
    let mut found = None;
    site.until(&format!("{state} for {context} of {commit}"), || {
        let all = gitea.api(&format!("repos/boss/web/commits/{commit}/status"), None).unwrap();
        let all = serde_json::from_str::<Value>(&all).unwrap()["statuses"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        found = all
            .into_iter()
            .find(|it| it["context"].as_str().unwrap().contains(context) && it["status"] == state);
        found.is_some()
    });
    found.unwrap()
}

/// Redelivers a webhook through Gitea's web UI, because Gitea's API has no endpoint for redelivery.
fn redeliver(gitea: &Gitea, delivery: &str) {
    let mut jar = std::collections::BTreeMap::new();
    let lines = [
        "GET /user/login",
        "POST /user/login",
        "GET /boss/web/settings/hooks/1",
        &format!("POST /boss/web/settings/hooks/1/replay/{delivery}"),
    ];
    for line in lines {
        let cookies: String = jar.iter().map(|(name, value)| format!("{name}={value}; ")).collect();
        let form = format!(
            "user_name=boss&password={PASSWORD}&_csrf={}",
            jar.get("_csrf").map_or("", String::as_str)
        );
        let got = fetch(
            &gitea.url,
            line,
            &[("cookie", &cookies), ("content-type", "application/x-www-form-urlencoded")],
            form,
        );
        assert!(got.status().as_u16() < 400, "{line}: {}", got.status());
        let set = got
            .headers()
            .get_all("set-cookie")
            .iter()
            .filter_map(|it| it.to_str().ok()?.split(';').next()?.split_once('='));
        jar.extend(set.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
