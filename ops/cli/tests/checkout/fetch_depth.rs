//! Tests how much history a checkout gets when `fetch-depth` is computed or set inside an action,
//! or when the local clone is shallow.

use std::process::Stdio;

use steading_capabilities::skip;

use crate::checkout::{commit, git, pipeline, repository};
use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, job_visible_dir, reserve_port, wait_for};

const COUNT: &str = "- run: echo \"commits=$(git rev-list --count HEAD) tags=[$(git tag)]\"";
const DEEP: &str =
    "runs: {using: composite, steps: [{uses: actions/checkout@v6, with: {fetch-depth: 0}}]}";

#[test]
fn computed_fetch_depth_is_honored_or_warned_about() {
    let place = four_commit_repository();
    for (with, want, is_warned) in [
        ("fetch-depth: '${{ vars.ONE }}'", "commits=1 tags=[]", false),
        ("fetch-depth: '${{ vars.ONE && 3 || 0 }}'", "commits=3 tags=[]", false),
        ("fetch-depth: 2, fetch-tags: '${{ vars.NONE }}'", "commits=2 tags=[]", false),
        ("fetch-depth: '${{ vars.THREE }}'", "commits=4 tags=[v1.0]", true),
    ] {
        let said = run(&place, &format!("- {{uses: actions/checkout@v6, with: {{{with}}}}}"), &[]);
        let said = said.assert_contains(want);
        assert_eq!(said.out.contains("has more history than"), is_warned, "{said}");
    }
}

#[test]
fn a_checkout_within_actions_of_the_source_has_its_history() {
    let place = four_commit_repository();
    place.write("inner/action.yml", DEEP);
    let steps = "[{uses: ./outer, if: 'false'}, uses: ./inner]";
    place.write("outer/action.yml", format!("runs: {{using: composite, steps: {steps}}}"));
    for steps in ["- uses: actions/checkout@v6\n- uses: ./outer", "- uses: $/inner"] {
        run(&place, steps, &[]).assert_contains("commits=4 tags=[v1.0]");
    }
    let written = "echo 'runs: {using: composite, steps: [uses: actions/checkout@v6]}' >action.yml";
    run(&place, &format!("- run: \"{written}\"\n- uses: ./"), &[])
        .assert_contains("commits=1 tags=[]");
}

#[test]
fn checkout_in_a_third_party_action_fetches_pushed_history() {
    let (place, forge, action) = (four_commit_repository(), TestDir::empty(), repository());
    action.write("action.yml", DEEP);
    commit(&action, "it checks out");
    let at = |name: &str| forge.path().join(name).display().to_string();
    git(&action, &["clone", "-q", "--bare", ".", &at("acme/setup")]);
    git(&place, &["clone", "-q", "--bare", ".", &at("acme/web")]);
    git(&place, &["remote", "add", "origin", &format!("file://{}", at("acme/web"))]);
    // `--host-env` lets jobs reach the forge in the host's `/tmp`.
    let more = ["--actions", &format!("*={}", at("")), "--host-env"];
    run(&place, "- uses: acme/setup@main", &more).assert_contains("commits=4 tags=[v1.0]");
    // The run's tag stays on the run's commit even if the tag points elsewhere on `origin`.
    let steps = "- uses: acme/setup@main\n- run: test \"$(git tag --points-at HEAD)\" = v1.0";
    run(&place, steps, &[&more[..], &["--ref", "refs/tags/v1.0"]].concat())
        .assert_contains("commits=4");
    // A tag on `origin` that points to the run's commit keeps its annotation.
    git(&forge, &["-C", "acme/web", "tag", "--message=two", "v2", "HEAD"]);
    let steps = "- uses: acme/setup@main\n- run: test \"$(git describe)\" = v2";
    run(&place, steps, &[&more[..], &["--ref", "refs/tags/v2"]].concat());
    // A tag that was recreated locally also keeps its annotation.
    git(&forge, &["-C", "acme/web", "tag", "--force", "--message=old", "v2", "HEAD~"]);
    git(&place, &["tag", "--message=new", "v2"]);
    run(&place, steps, &[&more[..], &["--ref", "refs/tags/v2"]].concat());
    git(&place, &["tag", "--delete", "v2"]);
    commit(&place, "not pushed");
    let said = run(&place, "- uses: acme/setup@main", &more);
    said.assert_contains("commits=1 tags=[]")
        .assert_contains("has less history or fewer tags than requested");
    // If the workflow itself sets `fetch-depth`, the source snapshot includes the history. The tags
    // come from `origin`.
    let told = "- {uses: acme/setup@main, with: {fetch-depth: 0}}";
    run(&place, told, &more).assert_contains("commits=5 tags=[v1.0\n").assert_contains("| v2]");
}

#[test]
fn what_a_shallow_clone_lacks_is_fetched_or_warned_of() {
    let (origin, place) = (four_commit_repository(), TestDir::empty());
    let url = format!("file://{}", origin.path().display());
    git(&place, &["clone", "-q", "--depth=2", &url, "."]);
    let with = |depth: u32| {
        let steps = format!("- {{uses: actions/checkout@v6, with: {{fetch-depth: {depth}}}}}");
        run(&place, &steps, &["--host-env"])
    };
    with(0).assert_contains("commits=4 tags=[v1.0]");
    with(3).assert_contains("commits=3");
    git(&place, &["remote", "set-url", "origin", &format!("{url}/gone")]);
    with(0)
        .assert_contains("commits=2")
        .assert_contains("has less history or fewer tags than requested");
    let is_enough = |said: CommandOutput| assert!(!said.out.contains("less history"), "{said}");
    is_enough(with(2).assert_contains("commits=2"));
    // Git now marks the clone as shallow, but only at the root commit and on an unrelated branch.
    // The history of `HEAD` is complete.
    git(&place, &["fetch", "-q", "--depth=4", &url]);
    git(&origin, &["checkout", "-q", "--orphan", "other"]);
    for subject in ["apart", "more"] {
        git(&origin, &["commit", "-q", "--allow-empty", "-m", subject]);
    }
    git(&place, &["fetch", "-q", "--depth=1", &url, "other"]);
    [0, 9].into_iter().for_each(|depth| is_enough(with(depth).assert_contains("commits=4")));
}

#[test]
fn a_repository_with_a_reftable_plays_the_same_events() {
    let (origin, place) = (four_commit_repository(), TestDir::empty());
    let mut clone = std::process::Command::new("git");
    clone.args(["clone", "-q", "--ref-format=reftable"]).args([origin.path(), place.path()]);
    if !clone.output().unwrap().status.success() {
        return skip("git-reftable", "this version of Git has no reftable format");
    }
    let pushed = git(&place, &["rev-parse", "HEAD"]);
    git(&place, &["commit", "-q", "--allow-empty", "-m", "not pushed"]);
    let steps =
        "- uses: actions/checkout@v6\n- run: echo $GITHUB_REF after ${{ github.event.before }}";
    run(&place, steps, &[]).assert_contains(&format!("refs/heads/main after {pushed}"));
    git(&place, &["checkout", "-q", "v1.0"]);
    run(&place, steps, &[]).assert_contains("refs/tags/v1.0 after").assert_contains("tags=[v1.0]");
}

#[test]
fn a_farm_waits_for_a_forge_that_is_away_and_not_for_one_that_lacks_the_commit() {
    let (farm, place, forge) = (Farm::start(), four_commit_repository(), job_visible_dir());
    let steps = format!("- run: \"echo '{DEEP}' >action.yml\"\n- uses: ./\n{COUNT}");
    place.write("ci.yml", pipeline(&steps));
    let origin = format!("file://{}/acme/web", forge.path().display());
    let bare = &origin["file://".len()..];
    git(&place, &["clone", "-q", "--bare", ".", bare]);
    git(&place, &["remote", "add", "origin", &origin]);
    let submit = ["submit", "ci.yml", "--wait", "--coordinator", &farm.endpoint];
    place.run(&submit).assert_exit(0).assert_contains("commits=4 tags=[v1.0]");
    // The `commits=1` assertion below needs a clone with no remote-tracking branches. Git 2.56
    // creates one when a push names the URL of `origin`, so push to the directory's path instead.
    git(&place, &["push", "-q", bare, "HEAD:refs/heads/fix/a"]);
    place
        .run(&[&submit[..], &["--ref", "refs/heads/fix"]].concat())
        .assert_exit(0)
        .assert_contains("commits=4");
    commit(&place, "not pushed");
    place
        .run(&submit)
        .assert_exit(0)
        .assert_contains("commits=1 tags=[]")
        .assert_contains("has less history");

    let away = format!("http://127.0.0.1:{}/acme/web", reserve_port());
    git(&place, &["remote", "set-url", "origin", &away]);
    let waits = place.stead(&submit).stdout(Stdio::piped()).spawn().unwrap();
    let said = wait_for(waits, &["Waiting 15 seconds before trying again"], || {
        place.run(&["cancel", "run-4", "--coordinator", &farm.endpoint]).assert_exit(0);
    });
    assert!(!said.out.contains("| commits=") && !said.out.contains("has less history"), "{said}");
}

fn four_commit_repository() -> TestDir {
    let place = repository();
    for text in ["2", "3", "4"] {
        place.write("a", text);
        commit(&place, text);
    }
    place
}

fn run(place: &TestDir, steps: &str, more: &[&str]) -> CommandOutput {
    place.write("ci.yml", pipeline(&format!("{steps}\n{COUNT}")));
    let words = ["run", "ci.yml", "--verbose", "--var", "ONE=1", "--var", "THREE=3"];
    place.run(&[&words, more].concat()).assert_exit(0)
}

#[test]
fn lfs_files_in_the_snapshot_need_no_remote() {
    let place = repository();
    // A fake of git-lfs 3.3, whose `ls-files` marks a pointer file without content with `-`.
    let program = "#!/bin/sh\ncase $1 in ls-files) echo \"4d7a214614 $MARK a - b.bin\";; pull) exit 2; esac\n";
    place.write("git-lfs", program);
    let steps = "- uses: actions/checkout@v6
                 - run: install git-lfs $RUNNER_TEMP && echo $RUNNER_TEMP >>$GITHUB_PATH
                 - {uses: actions/checkout@v6, with: {lfs: true}}";
    place.write("ci.yml", pipeline(steps));
    for (mark, code) in [("MARK=*", 0), ("MARK=-", 1)] {
        place
            .run(&["run", "ci.yml", "--verbose", "--env", mark])
            .assert_exit(code)
            .assert_contains("git lfs pull");
    }
    place.write("git-lfs", program.replace("exit 2", "exec sleep 600"));
    place.write("ci.yml", pipeline(&steps.replace("true}", "true}, timeout-minutes: 0.03")));
    place.run(&["run", "ci.yml", "--env", "MARK=*"]).assert_exit(1);
}
