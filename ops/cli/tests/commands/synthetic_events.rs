//! Tests the synthetic event that `stead run` builds when the event payload is missing or
//! incomplete.

use std::process::Stdio;

use crate::checkout::{commit, git, pipeline, repository};
use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, wait_for};

#[test]
fn a_workflow_that_no_push_starts_gets_an_event_of_its_own() {
    let place = repository();
    let by_hand = "workflow_dispatch: {inputs: {dry: {type: boolean, default: true}}}";
    let nightly = "schedule: [cron: '1 2 * * *']";
    for (on, want) in [
        ("release: , pull_request: ".to_owned(), "pull_request refs/pull/0/merge"),
        (format!("{nightly}, {by_hand}"), "workflow_dispatch refs/heads/main true"),
        (nightly.to_owned(), "schedule refs/heads/main 1 2 * * *"),
        ("release: , workflow_dispatch: {inputs: {v: {required: true}}}".to_owned(), "release"),
        ("release: ".to_owned(), "release refs/tags/v1.0 v1.0"),
        (format!("push: , {by_hand}"), "push refs/heads/main"),
    ] {
        let of_event = "inputs.dry || github.event.schedule || github.event.release.tag_name";
        let said =
            echo_expressions(&place, &on, &["github.event_name", "github.ref", of_event], "");
        assert_eq!(said.err.contains("; simulating `"), !on.contains("push"), "{said}");
        said.assert_contains(&format!("| [{want}"));
    }
    let said = echo_expressions(&place, "push: {tags: ['v*']}", &[], "");
    said.assert_contains("`push` trigger only matches tags")
        .assert_contains("pass `--ref refs/tags/NAME`");
    assert!(
        echo_expressions(&place, "push: {tags: ['v*']}", &[], "--ref refs/tags/v1").err.is_empty()
    );
    echo_expressions(&place, "issues: ", &[], "")
        .assert_contains("has no details of the `issues` event");
    place.write("b", "");
    commit(&place, "two");
    echo_expressions(&place, "release: ", &[], "")
        .assert_contains("the `release` event has no tag");
}

#[test]
fn pull_request_uses_the_current_branch_and_a_matching_base() {
    let place = repository();
    git(&place, &["checkout", "-q", "-b", "develop"]);
    place.write("b", "");
    commit(&place, "two");
    let [main, develop] = ["main", "develop"].map(|it| git(&place, &["rev-parse", it]));
    git(&place, &["checkout", "-q", "-b", "topic"]);
    let told = ["github.head_ref", "github.base_ref", "github.event.pull_request.base.sha"];
    for (filter, more, want) in [
        ("", "", format!("topic main {main}")),
        ("", "--ref refs/pull/7/merge", format!("topic main {main}")),
        ("{branches: ['v*', gone, develop]}", "", format!("topic develop {develop}")),
        ("{branches: [develop, main]}", "", format!("topic main {main}")),
    ] {
        let said = echo_expressions(&place, &format!("pull_request: {filter}"), &told, more);
        said.assert_contains(&format!("| [{}]", want.trim_end()));
    }
    echo_expressions(&place, "pull_request: {branches: ['v*']}", &told, "")
        .assert_contains("the workflow's branch filter excludes");
    git(&place, &["checkout", "-q", "--detach"]);
    echo_expressions(&place, "pull_request: ", &told, "").assert_contains("| [detached main");
}

#[test]
fn missing_payload_fields_are_synthesized() {
    let place = repository();
    git(&place, &["checkout", "-q", "-b", "develop"]);
    place.write("b", "");
    commit(&place, "two");
    let [main, develop] = ["main", "develop"].map(|it| git(&place, &["rev-parse", it]));
    let told = ["github.ref", "github.base_ref", "github.event.pull_request.base.sha"];
    for (payload, want) in [
        ("{}", format!("0/merge main {main}")),
        (r#"{"number": 7, "pull_request": {"draft": false}}"#, format!("7/merge main {main}")),
        (r#"{"pull_request": {"base": {"ref": "develop"}}}"#, format!("0/merge develop {develop}")),
        (r#"{"pull_request": {"base": {"ref": "gone"}}}"#, "0/merge gone 0000".to_owned()),
        (
            r#"{"pull_request": {"base": {"ref": "main", "sha": "5"}}}"#,
            "0/merge main 5]".to_owned(),
        ),
    ] {
        place.write("e.json", payload);
        echo_expressions(
            &place,
            "pull_request: ",
            &told,
            "--event pull_request --event-payload e.json",
        )
        .assert_contains(&format!("| [refs/pull/{}", want.trim_end()));
    }
    place.write("e.json", r#"{"action": "closed", "pull_request": {"merged": true}}"#);
    echo_expressions(
        &place,
        "pull_request: {types: closed}",
        &told[..1],
        "--event pull_request --event-payload e.json",
    )
    .assert_contains("| [refs/heads/develop]");
    let merged =
        r#"{"action": "closed", "pull_request": {"merged": true, "base": {"ref": "main"}}}"#;
    place.write("e.json", merged);
    for event in ["pull_request", "pull_request_target"] {
        let on = format!("{event}: {{types: closed}}");
        echo_expressions(
            &place,
            &on,
            &["github.ref", "github.head_ref"],
            &format!("--event {event} --event-payload e.json"),
        )
        .assert_contains("| [refs/heads/main develop]");
    }
    place.write("e.json", r#"{"inputs": {"DRY": true}}"#);
    let form = "workflow_dispatch: {inputs: {dry: {type: boolean}}}";
    echo_expressions(&place, form, &["inputs.dry"], "--event-payload e.json")
        .assert_contains("| [true]");
    place.write("e.json", r#"{"inputs": {"dyr": true}}"#);
    place
        .run(&["run", "p.yml", "--event-payload", "e.json"])
        .assert_exit(2)
        .assert_contains("`dyr`")
        .assert_contains("the workflow declares: dry");
    place.write("e.json", "{}");
    let release = || {
        echo_expressions(&place, "release: ", &told[..1], "--event release --event-payload e.json")
    };
    release().assert_contains("the `release` event has no tag");
    git(&place, &["tag", "v2"]);
    release().assert_contains("| [refs/tags/v2]");
    echo_expressions(&place, "push: ", &told[..1], "--env GITHUB_REF=x")
        .assert_contains("which is set from `--ref`");
}

#[test]
fn the_only_remote_stands_for_the_forge_whatever_its_name() {
    let place = repository();
    git(&place, &["remote", "add", "up", "/unreachable/acme/anvil"]);
    // Put the remote's branch one commit ahead of the local branch.
    let base = git(&place, &["commit-tree", "-p", "HEAD", "-m", "two", "HEAD^{tree}"]);
    let base = base.trim_end();
    git(&place, &["update-ref", "refs/remotes/up/develop", base]);
    git(&place, &["symbolic-ref", "refs/remotes/up/HEAD", "refs/remotes/up/develop"]);
    let steps = "[{uses: actions/checkout@v6, with: {fetch-depth: 0}}, \
                 run: 'echo ${{ github.event.pull_request.base.sha }} $(git rev-parse origin/$GITHUB_BASE_REF)']";
    place.write(
        "p.yml",
        format!("on: pull_request\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"),
    );
    place.run(&["run", "p.yml", "-v"]).assert_exit(0).assert_contains(&format!("| {base} {base}"));
}

#[test]
fn synthetic_pull_request_includes_unpushed_commits() {
    let place = repository();
    git(&place, &["checkout", "-q", "-b", "topic"]);
    git(&place, &["update-ref", "refs/remotes/origin/topic", "HEAD"]);
    place.write(
        "p.yml",
        "on: pull_request
jobs:
  a:
    runs-on: host
    steps:
      - {uses: actions/checkout@v6, with: {fetch-depth: 0}}
      - run: git diff --name-only origin/$GITHUB_BASE_REF...origin/$GITHUB_HEAD_REF",
    );
    commit(&place, "not pushed");
    git(&place, &["update-ref", "refs/remotes/origin/main", "main"]);
    for words in [&["checkout", "-q", "topic"], &["checkout", "-q", "--detach"]] {
        git(&place, words);
        place.run(&["run", "p.yml", "-v"]).assert_exit(0).assert_contains("a | p.yml");
    }
    // When the base branch itself is checked out, its remote-tracking ref stays at the pushed
    // commit.
    git(&place, &["checkout", "-q", "-B", "main"]);
    place.replace("p.yml", "origin/$GITHUB_HEAD_REF", "HEAD");
    place.run(&["run", "p.yml", "-v"]).assert_exit(0).assert_contains("a | p.yml");
}

#[test]
fn changed_option_accepts_relative_paths_directories_and_git_output() {
    let place = repository();
    let file = place.write("src/a.c", "");
    place.write("docs/a.md", "");
    place.write("gone/deep/a", "");
    place.write("docs/old/a.md", "");
    commit(&place, "all");
    git(&place, &["rm", "-r", "gone"]);
    std::fs::remove_dir_all(place.path().join("docs/old")).unwrap();
    std::os::unix::fs::symlink("docs", place.path().join("link")).unwrap();
    let job = "{runs-on: host, steps: [run: 'true']}";
    place.write(
        ".github/workflows/ci.yml",
        format!("on: {{push: {{paths: ['src/*.c', link, 'doc*', 'gone/**', 'docs/**', '!**.md', 'é*']}}}}\njobs: {{a: {job}}}"),
    );
    for (here, changed, starts) in [
        ("", file.canonicalize().unwrap().to_str().unwrap(), true),
        ("", "src", true),
        ("", ".", true),
        ("", "docs", false),
        ("", "link", true),
        ("", "gone/", true),
        ("", "gone", true),
        ("", "gone/never/", true),
        ("src", "../gone/deep/a", true),
        ("", "docs/old/", false),
        ("", r#""\303\251.md""#, true),
        ("docs", ".", false),
        ("docs", "..", true),
        ("", "docs/a.md\nsrc/gone.c\n", true),
        ("", "docs/a.md\n", false),
        ("", "", false),
        ("src", "a.c", true),
        ("src", "./gone.c", true),
        ("src", "src/a.c", true),
        ("src", "../docs/a.md", false),
        ("src", "docs/gone.md", false),
    ] {
        let mut run = place.stead(&["run", "--changed", changed]);
        let said = CommandOutput::of(run.current_dir(place.path().join(here)).output().unwrap())
            .assert_exit(0);
        assert_eq!(!said.err.contains("was not triggered"), starts, "{changed}: {said}");
    }
}

#[test]
fn changes_outside_the_source_directory_trigger_nothing() {
    let place = repository();
    for file in ["api/a.c", "LICENSE", "README", "web/README", "web/lib/a", "web/docs/a.md"] {
        place.write(file, "");
    }
    let job = "{runs-on: host, steps: [run: 'true']}";
    place.write(
        "web/.github/workflows/ci.yml",
        format!("on: {{push: {{paths-ignore: ['docs/**']}}}}\njobs: {{a: {job}}}"),
    );
    commit(&place, "all");
    git(&place, &["rm", "web/README"]);
    for (here, changed, starts) in [
        ("", "web/lib/a", true),
        ("", "web/docs/a.md", false),
        ("", ".", true),
        ("", "api/a.c\nweb/docs/a.md", false),
        ("", "", false),
        ("web", "LICENSE", false),
        ("web", "api/a.c", false),
        ("web", "README", true),
        ("", "README", true),
        ("web", "../api", false),
        ("web", "lib/gone", true),
        // A deleted path could be relative to any directory, so it counts as a change in the source
        // directory.
        ("web", "gone", true),
    ] {
        let source = place.path().join("web");
        let mut run = place.stead(&["run", source.to_str().unwrap(), "--changed", changed]);
        let said = CommandOutput::of(run.current_dir(place.path().join(here)).output().unwrap())
            .assert_exit(0);
        assert_eq!(!said.err.contains("was not triggered"), starts, "{changed}: {said}");
    }
}

#[test]
fn submit_defaults_to_push_and_logs_mention_newer_local_runs() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let job = "{runs-on: ubuntu-latest, steps: [run: 'echo [$GITHUB_EVENT_NAME]']}";
    place.write("p.yml", format!("on: pull_request\njobs: {{a: {job}}}"));
    let ask = |words: &[&str]| {
        CommandOutput::of(
            place.stead(words).env("STEADING_COORDINATOR", &farm.endpoint).output().unwrap(),
        )
        .assert_exit(0)
    };
    let said = ask(&["submit", "p.yml", "--wait"]);
    said.assert_contains(
        "although this event would not trigger it: the workflow has no `push` trigger",
    );
    assert!(!ask(&["logs"]).assert_contains("[push]").err.contains("--data-dir"));
    ask(&["run", "p.yml"]);
    ask(&["logs"])
        .assert_contains("[push]")
        .assert_contains("for local runs, pass `--data-dir .steading/state`");
}

#[test]
fn a_fork_that_another_ci_system_submits_is_untrusted() {
    let (farm, place) = (Farm::start(), repository());
    place.write("ci.yml", pipeline("- run: 'true'"));
    place.write("fork.json", r#"{"pull_request": {"head": {"repo": {"full_name": "eve/r"}}}}"#);
    let buildkite = "BUILDKITE_PULL_REQUEST=7 BUILDKITE_REPO=git@f.example:o/r.git";
    let gitlab = "CI_MERGE_REQUEST_PROJECT_ID=1 CI_MERGE_REQUEST_SOURCE_PROJECT_ID";
    let plugin = "gitlabSourceRepoHttpUrl=https://f.example/a/o/r.git gitlabTargetRepoHttpUrl";
    let gerrit = "GERRIT_CHANGE_NUMBER=7 GERRIT_EVENT_TYPE";
    for (env, more, is_untrusted) in [
        (format!("{plugin}="), "", false),
        (format!("{plugin}= gitlabMergeRequestIid=7"), "", true),
        (format!("{plugin}=https://f.example/a/o/r.git gitlabMergeRequestIid=7"), "", false),
        (format!("{plugin}=https://f.example/o/r.git gitlabMergeRequestIid=7"), "", true),
        ("ghprbPullId=7 ghprbGhRepository=o/r ghprbAuthorRepoGitUrl=".to_owned(), "", true),
        (format!("{gerrit}=patchset-created"), "", true),
        (format!("{gerrit}=change-merged"), "", false),
        ("CHANGE_FORK=eve".to_owned(), "", true),
        ("CHANGE_FORK=eve".to_owned(), "--trust own", true),
        ("GITHUB_EVENT_PATH=fork.json GITHUB_REPOSITORY=o/r".to_owned(), "", true),
        ("GITHUB_EVENT_PATH=fork.json GITHUB_REPOSITORY=eve/r".to_owned(), "", false),
        (format!("{gitlab}=2"), "", true),
        (format!("{gitlab}=1"), "", false),
        (format!("{buildkite} BUILDKITE_PULL_REQUEST_REPO=https://f.example/eve/r"), "", true),
        (format!("{buildkite} BUILDKITE_PULL_REQUEST_REPO=https://f.example/o/r"), "", false),
        ("BUILDKITE_PULL_REQUEST=false SYSTEM_PULLREQUEST_ISFORK=False".to_owned(), "", false),
        ("DRONE_PULL_REQUEST=7".to_owned(), "", true),
        ("DRONE_PULL_REQUEST=7".to_owned(), "--trust own", false),
    ] {
        let mut submit = place.stead(&["submit", "ci.yml", "--coordinator", &farm.endpoint]);
        submit
            .args(more.split_whitespace())
            .envs(env.split(' ').filter_map(|it| it.split_once('=')));
        let said = CommandOutput::of(submit.output().unwrap()).assert_exit(0);
        assert_eq!(
            said.err.contains("this run is untrusted"),
            is_untrusted,
            "{env} {more}: {said}"
        );
    }
}

#[test]
fn a_run_ends_when_its_state_is_removed() {
    let place = TestDir::empty();
    let step = "echo it waits; sleep 600";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: host, steps: [run: '{step}']}}}}"),
    );
    let mut run = place.stead(&["run", "p.yml", "-v"]);
    let run = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let [state, gone] = [".steading/state", "gone"].map(|it| place.path().join(it));
    let said = wait_for(run, &["| it waits"], || {
        std::fs::rename(&state, gone).unwrap();
        // Recreate the state directory, as the next run would.
        std::fs::create_dir_all(state.join("coordinator")).unwrap();
    });
    said.assert_exit(3).assert_contains("was removed or replaced while in use");
}

/// Runs a workflow that prints the values of `expressions` in square brackets.
fn echo_expressions(place: &TestDir, on: &str, expressions: &[&str], more: &str) -> CommandOutput {
    let words = Vec::from_iter(expressions.iter().map(|it| format!("${{{{ {it} }}}}"))).join(" ");
    let job = format!("runs-on: host\n    steps:\n      - run: echo '[{words}]'");
    place.write("p.yml", format!("on: {{{on}}}\njobs:\n  a:\n    {job}\n"));
    place
        .run(&Vec::from_iter(["run", "p.yml", "-v"].into_iter().chain(more.split_whitespace())))
        .assert_exit(0)
}
