//! Tests several teams sharing one farm: projects, grants, secrets and trust levels, with real
//! processes.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::farm::identity::{ChildGuard, Farm};
use crate::support::{CommandOutput, wait_for};

const SECRETS: &str = r#"on: [push, pull_request]
concurrency: {group: deploy, cancel-in-progress: true}
jobs:
  a:
    runs-on: self-hosted
    steps:
      - run: echo "on $RUNNER_NAME npm=${#NPM} deploy=${#DEPLOY} in ${{ vars.region }}, $NPM ${{ github.secret_source }} ${{ github.ref_protected }}"
        env: {NPM: "${{ secrets.npm }}", DEPLOY: "${{ secrets.DEPLOY }}"}
"#;

const FORK: &str = r#"{"pull_request": {"number": 7,
  "head": {"ref": "main", "repo": {"full_name": "eve/web"}},
  "base": {"ref": "main", "repo": {"full_name": "acme/web"}}}}"#;

#[test]
fn a_farm_of_one_team_becomes_one_of_several() {
    let farm = Teams::start(&["ada", "bo", "ci"]);
    let _agents = [farm.agent("plain", &[]), farm.agent("apart", &["--foreign"])];
    farm.commit("web", SECRETS);
    let submit = "submit web/ci.yml --project web --wait";

    // With a wildcard grant, a team can submit runs without setting up a project. Only secrets
    // require that setup.
    farm.admin("grant add * run --project *").assert_exit(0);
    farm.run_as("ada", submit).assert_exit(0).assert_contains("on plain npm=0 deploy=0 in ,");
    farm.0.place.write("npm", "hunter22");
    farm.run_as("ada", "secret set npm --project web --from-file npm")
        .assert_exit(2)
        .assert_contains("`manage` is required");
    farm.admin("secret set npm --project web --from-file npm")
        .assert_exit(0)
        .assert_contains("every user of the farm");
    farm.admin("secret set deploy --project web --from-file npm --trusted-only").assert_exit(0);
    // Replacing a secret keeps its restriction to trusted runs.
    farm.admin("secret set deploy --project web --from-file npm")
        .assert_exit(0)
        .assert_contains("available to trusted runs");
    farm.admin("variable set region eu --project web").assert_exit(0);
    farm.run_as("ada", "secret list --project web --environment prdo")
        .assert_exit(2)
        .assert_contains("has no environment `prdo`");
    let listed = farm
        .run_as("ada", "secret list --project web")
        .assert_exit(0)
        .assert_contains("AGE")
        .assert_contains("DEPLOY");
    assert!(!listed.out.contains("hunter22"), "{listed}");
    assert_eq!(farm.run_as("ada", "variable list --project web --json").json()["value"], "eu");

    farm.0.place.write("all.yml", SECRETS.replace("secrets.npm", "toJSON(secrets)"));
    farm.run("lint all.yml")
        .assert_exit(0)
        .assert_contains("warning: all.yml:8:32: this expression gives the job every secret");

    // Removing or reducing the wildcard grant first lists the users who would lose access.
    farm.admin("grant remove * --project *")
        .assert_exit(2)
        .assert_contains("ada   web")
        .assert_contains("nothing was changed");
    farm.admin("grant add * read --project *")
        .assert_exit(2)
        .assert_contains("ada   web")
        .assert_contains("nothing was changed");
    farm.admin("grant add ada manage --project web").assert_exit(0);
    farm.admin("project add shop --slots 2").assert_exit(0).assert_contains("at most 2");
    farm.admin("grant add bo run --project shop").assert_exit(0);
    farm.run_as("ada", "grant add ci run --vouch --project web").assert_exit(0);
    farm.admin("grant remove * --project *").assert_exit(0);
    farm.run_as("bo", submit)
        .assert_exit(2)
        .assert_contains("project `web` not found, or you cannot read it");
    farm.run_as("bo", "logs run-1").assert_exit(2).assert_contains("run-1 not found");
    assert_eq!(farm.run_as("bo", "project list --json").json()["name"], "shop");
    assert_eq!(farm.run_as("bo", "grant list --json").json()["name"], "bo");
    farm.run_as("ada", "grant add newhire read --project web")
        .assert_exit(2)
        .assert_contains("no user has joined");
    farm.run_as("ada", "project set web --slots 99")
        .assert_exit(2)
        .assert_contains("only an admin can change");
    farm.run_as("ada", "grant add ada run --project shop")
        .assert_exit(2)
        .assert_contains("project `shop` not found");

    farm.admin("secret set npm --project wbe --from-file npm")
        .assert_exit(2)
        .assert_contains("project `wbe` not found");
    farm.admin("project set shop --requests 1").assert_exit(0);
    farm.run_as("bo", "submit web/ci.yml --project shop").assert_exit(0);
    farm.run_as("bo", "submit web/ci.yml --project shop")
        .assert_exit(2)
        .assert_contains("--requests");

    // Passing `--ref main` does not make a run trusted. The farm trusts a stated ref only if the
    // submitter has the `vouch` permission.
    farm.run_as("ada", &format!("{submit} --ref main"))
        .assert_exit(0)
        .assert_contains("npm=8 deploy=0 in eu, *** Actions false");
    farm.run_as("ci", submit)
        .assert_exit(0)
        .assert_contains("on plain npm=8 deploy=8 in eu, *** Actions true");
    farm.run_as("ci", &format!("{submit} --ref topic"))
        .assert_exit(0)
        .assert_contains("npm=8 deploy=0");
    farm.run_as("ci", &format!("{submit} --job a"))
        .assert_exit(0)
        .assert_contains("it is a partial run")
        .assert_contains("npm=8 deploy=0");
    farm.run_as("ci", &format!("{submit} --trust own"))
        .assert_exit(0)
        .assert_contains("npm=8 deploy=0");
    farm.0.place.write("fork.json", FORK);
    let fork = format!("{submit} --event pull_request --event-payload fork.json");
    farm.run_as("ci", &fork)
        .assert_exit(0)
        .assert_contains("this run is untrusted")
        .assert_contains("on apart npm=0 deploy=0 in eu,  None");
    // CI systems check out a detached commit, which could come from any branch.
    farm.git("web", "checkout -q --detach");
    farm.run_as("ci", submit)
        .assert_exit(0)
        .assert_contains("has no ref")
        .assert_contains("npm=8 deploy=0")
        .assert_contains("HEAD is detached, so the run uses refs/heads/main");
    let submit = &format!("{submit} --ref main");
    farm.run_as("ci", submit).assert_exit(0).assert_contains("npm=8 deploy=8");
    farm.git("web", "-c user.name=a -c user.email=a@b commit -q --allow-empty -m later");
    let main =
        std::fs::read_to_string(farm.0.place.path().join("web/.git/refs/heads/main")).unwrap();
    farm.run_as("ci", &format!("{submit} --sha {}", main.trim()))
        .assert_contains("has uncommitted changes");
    farm.0.place.write("web/new.txt", "no commit has this");
    farm.run_as("ci", submit)
        .assert_exit(0)
        .assert_contains("has uncommitted changes")
        .assert_contains("npm=8 deploy=0");
    farm.run_as("ada", "project set web --forks off").assert_exit(0);
    farm.run_as("ci", &fork).assert_exit(2).assert_contains("workflows from forks are disabled");

    farm.admin("project remove web").assert_exit(2).assert_contains("pass --yes");
    farm.admin("project remove web --yes").assert_exit(0);
    farm.run_as("ada", "project list")
        .assert_exit(0)
        .assert_contains("no projects are visible to you");
}

#[test]
fn untrusted_pool_agent_cannot_take_other_jobs() {
    let farm = Teams::start(&[]);
    let made = farm.admin("token create --role agent --pool spot-foreign");
    let token = made.assert_contains("--pool spot-foreign --foreign").out;
    let (token, at) = (token.trim(), &farm.0.endpoint);
    let agent = format!(
        "agent --coordinator {at} --join {token} --data-dir a --user self --pool spot-foreign"
    );
    farm.run(&agent).assert_contains("reserved for untrusted jobs");
    farm.run(&format!("{agent} --foreign also"))
        .assert_exit(2)
        .assert_contains("could read the secrets");
}

#[test]
fn a_retry_does_not_bring_back_trust_that_was_taken_away() {
    let farm = Teams::start(&["ada", "ci"]);
    farm.commit("web", SECRETS);
    farm.git("web", "remote add origin https://forge.example/acme/web");
    farm.admin("project add web").assert_exit(0);
    farm.admin("grant add ada run --project web").assert_exit(0);
    farm.admin("grant add ci run --vouch --project web").assert_exit(0);
    farm.run_as("ci", "submit web/ci.yml --project web").assert_exit(0);
    farm.admin("cancel run-1").assert_exit(0);
    farm.admin("project set web --trusted-ref release").assert_exit(0);
    farm.run_as("ada", "retry run-1").assert_contains("is no longer trusted");
    farm.admin("project set web --trusted-ref main").assert_exit(0);
    farm.admin("project set web --repository acme/new").assert_exit(0);
    farm.run_as("ada", "retry run-1").assert_contains("is not a repository of project `web`");
    farm.admin("project set web --repository acme/web").assert_exit(0);
    farm.admin("deny client/ci").assert_exit(0);
    farm.run_as("ada", "retry run-1").assert_contains("no longer has the `vouch` permission");
    farm.admin("allow client/ci").assert_exit(0);
    farm.admin("grant add ci run --project web").assert_exit(0);
    farm.run_as("ada", "retry run-1").assert_contains("no longer has the `vouch` permission");
    farm.admin("grant add ci run --vouch --project web").assert_exit(0);
    farm.run_as("ada", "retry run-1").assert_exit(0);

    // A user of the admin socket has every other permission, but needs a `vouch` grant like any
    // client.
    farm.admin("grant add local run --vouch --project web").assert_exit(0);
    farm.admin("submit web/ci.yml --project web").assert_exit(0);
    farm.admin("cancel run-2").assert_exit(0);
    farm.admin("grant remove local --project web").assert_exit(0);
    farm.run_as("ada", "retry run-2").assert_contains("no longer has the `vouch` permission");
}

#[test]
fn retry_has_its_own_triggering_actor_and_concurrency_groups() {
    let farm = Teams::start(&["ada", "bo"]);
    let group = |name| {
        format!("{{group: '{name}-${{{{ github.run_attempt }}}}', cancel-in-progress: true}}")
    };
    let by = "echo by $GITHUB_TRIGGERING_ACTOR, not $GITHUB_ACTOR; test $GITHUB_RUN_ATTEMPT = 2";
    let jobs = [
        format!("a: {{runs-on: '${{{{ vars.ON }}}}', concurrency: {}, steps: [run: '{by}']}}", group("job")),
        "b: {runs-on: '${{ vars.ON }}', if: github.triggering_actor != 'bo', steps: [run: 'false']}".to_owned(),
    ];
    farm.commit(
        "web",
        &format!("on: push\nconcurrency: {}\njobs: {{{}}}", group("run"), jobs.join(", ")),
    );
    let _agent = farm.agent("plain", &[]);
    farm.run_as("ada", "submit web/ci.yml --var ON=self-hosted --wait").assert_exit(1);
    farm.run_as("ada", "submit web/ci.yml --var ON=nobody").assert_exit(0);
    farm.run_as("bo", "retry run-1").assert_exit(0);
    farm.run_as("bo", "watch run-1")
        .assert_exit(1)
        .assert_contains("1 succeeded")
        .assert_contains("1 failed");
    let said = farm.run_as("bo", "logs run-1 a").assert_contains("by bo, not ");
    assert!(!said.out.contains("not bo"), "{said}");
    let other = farm.run_as("ada", "explain run-2").assert_exit(0);
    assert!(!other.out.contains("cancel"), "{other}");
    farm.admin("cancel run-2").assert_exit(0);
}

#[test]
fn a_retry_by_a_user_whom_the_if_excludes_keeps_the_failure_and_its_log() {
    let farm = Teams::start(&["ada", "bo"]);
    let job = |more: &str| {
        let step = "echo ran $GITHUB_JOB ${{ matrix.n }}; test $GITHUB_RUN_ATTEMPT != 1";
        format!("{{runs-on: self-hosted, {more}, steps: [run: '{step}']}}")
    };
    let called = format!(
        "on: {{workflow_call: {{inputs: {{by: {{type: string}}}}}}}}\njobs: {{inner: {}}}",
        job("if: inputs.by != 'bo'")
    );
    farm.0.place.write("web/.github/workflows/called.yml", called);
    let (call, not_bo) =
        ("uses: ./.github/workflows/called.yml", "github.triggering_actor != 'bo'");
    let jobs = [
        format!(
            "legs: {}",
            job(&format!("if: {not_bo}, strategy: {{fail-fast: false, matrix: {{n: [1, 2]}}}}"))
        ),
        format!("guarded: {{{call}, if: {not_bo}}}"),
        format!("passed: {{{call}, with: {{by: '${{{{ github.triggering_actor }}}}'}}}}"),
        format!("flaky: {}", job("if: true")),
        format!("alert: {}", job(&format!("needs: flaky, if: failure() && {not_bo}"))),
    ];
    farm.commit("web", &format!("on: push\njobs: {{{}}}", jobs.join(", ")));
    let _agent = farm.agent("plain", &[]);
    farm.run_as("ada", "submit web/ci.yml --wait").assert_exit(1).assert_contains("6 failed");
    for _ in 0..2 {
        farm.run_as("bo", "retry run-1").assert_exit(0);
        let watched = farm.run_as("bo", "watch run-1").assert_exit(1);
        watched
            .assert_contains("does not let this user re-run it")
            .assert_contains("5 failed")
            .assert_contains("1 skipped");
        farm.run_as("bo", "logs run-1 legs")
            .assert_contains("ran legs 1")
            .assert_contains("ran legs 2");
        farm.run_as("bo", "logs run-1 guarded").assert_contains("ran inner");
    }
    farm.run_as("ada", "retry run-1").assert_exit(0);
    farm.run_as("ada", "watch run-1").assert_exit(0).assert_contains("5 succeeded");
}

#[test]
fn a_grant_that_is_taken_away_ends_a_followed_log() {
    let farm = Teams::start(&["ada"]);
    let _agent = farm.agent("plain", &[]);
    let step = "[{run: echo begun; sleep 1000}]";
    farm.commit("web", &format!("on: push\njobs: {{a: {{runs-on: self-hosted, steps: {step}}}}}"));
    farm.admin("submit web/ci.yml --project web").assert_exit(0);
    farm.admin("grant add ada read --project web").assert_exit(0);
    farm.admin("grant remove * --project * --yes").assert_exit(0);
    let mut follow = farm.0.place.stead(&["logs", "run-1", "--follow", "--context", "ada.json"]);
    let follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut taken = Instant::now();
    let said = wait_for(follow, &["begun"], || {
        taken = Instant::now();
        farm.admin("grant remove ada --project web").assert_exit(0);
    });
    println!(
        "from the start of `stead grant remove` to the end of `stead logs`: {:?}",
        taken.elapsed()
    );
    said.assert_exit(2).assert_contains("you no longer have permission to read project `web`");
    farm.admin("cancel run-1").assert_exit(0);
}

#[test]
fn common_mistakes_on_a_new_farm_get_specific_messages() {
    let farm = Teams::start(&["ada"]);
    farm.admin("secret list").assert_exit(2).assert_contains("`stead project add default");
    let door = ["door", "--listen", "127.0.0.1:0", "--data-dir", "door", "--context", "ada.json"];
    let mut door = ChildGuard(farm.0.place.stead(&door).stdout(Stdio::piped()).spawn().unwrap());
    let said = BufReader::new(door.0.stdout.take().unwrap()).lines().next();
    assert!(said.expect("the door opens").unwrap().starts_with("listening on"));

    farm.0.place.write("f", "hunter22");
    let set = |more: &str| farm.admin(&format!("secret set key --from-file f {more}"));
    set("--project wbe --environment test").assert_exit(2);
    set("--project wbe").assert_exit(0).assert_contains("if the name is a typo");
    farm.admin("environment add test --project ewb")
        .assert_exit(0)
        .assert_contains("if the name is a typo");
    farm.admin("project remove ewb --yes").assert_exit(0);
    farm.admin("issuer list").assert_exit(0).assert_contains("no issuers yet");
    farm.admin("environment add test").assert_exit(0);
    set("--environment test")
        .assert_exit(0)
        .assert_contains("set secret `KEY` in environment `test`")
        .assert_contains("every user of the farm");
    farm.0.place.write("e.yml", "{name: live, refs: [main]}");
    farm.admin("environment apply e.yml").assert_exit(0);
    assert!(
        !set("--environment live").assert_exit(0).to_string().contains("every user of the farm")
    );
    farm.admin("secret list")
        .assert_exit(0)
        .assert_contains("`--environment` lists: `live`, `test`");

    farm.admin("deny admin/ada").assert_exit(2).assert_contains("use `client/ada`");
    farm.admin("cluster remove 1").assert_exit(2).assert_contains("the farm's last coordinator");
    for verb in ["remove", "transfer"] {
        farm.admin(&format!("cluster {verb} 9"))
            .assert_exit(2)
            .assert_contains("coordinator 9 not found");
    }
}

#[test]
fn secrets_lost_in_a_restore_are_reported_until_set_again() {
    const LOST: &str = "project `web` has secrets whose encryption key is lost";
    let mut farm = Teams::start(&[]);
    farm.0.place.write("npm", "hunter22");
    let set = "secret set npm --project web --from-file npm";
    farm.admin(set).assert_exit(0);
    assert!(!farm.admin("status").out.contains("encryption key"));
    farm.admin("backup b").assert_exit(0);
    farm.0.coordinators.clear();
    farm.run("restore b --data-dir new --object-store blobs --take-over").assert_exit(0);
    (farm.0.endpoint, farm.0.socket) = farm.0.listen("new", &[]);
    farm.admin("status --json").assert_exit(3).assert_contains(LOST);
    farm.admin("secret list --project web").assert_exit(0).assert_contains("encryption key lost");
    farm.admin(set).assert_exit(0);
    assert!(!farm.admin("status --json").out.contains(LOST));
    assert_eq!(farm.admin("secret list --project web --json").json()["lost"], false);
}

#[test]
fn resuming_a_restored_farm_stops_the_old_farm_unless_it_is_kept() {
    let mut farm = Teams::start(&[]);
    farm.admin("backup b").assert_exit(0);
    let restore = |farm: &mut Teams, dir: &str| {
        farm.run(&format!("restore b --data-dir {dir} --object-store blobs")).assert_exit(0);
        (farm.0.endpoint, farm.0.socket) = farm.0.listen(dir, &[]);
    };
    restore(&mut farm, "drill");
    farm.admin("cluster resume --keep-old-farm")
        .assert_exit(0)
        .assert_contains("jobs can start now");
    restore(&mut farm, "new");
    let marks = farm.0.place.path().join("blobs/taken-over");
    assert!(!marks.exists());

    farm.admin("cluster resume").assert_exit(0).assert_contains("took over from cluster");
    assert_eq!(marks.read_dir().unwrap().count(), 2);
    for old in &mut farm.0.coordinators[..2] {
        assert!(!old.0.wait().unwrap().success());
    }
    farm.admin("cache gc").assert_exit(0);
}

#[test]
fn new_farm_opens_only_the_default_project_to_every_user() {
    let farm = Teams::start(&["ada"]);
    farm.commit("web", SECRETS);
    farm.admin("project add web").assert_exit(0);
    farm.run_as("ada", "submit web/ci.yml --project web")
        .assert_exit(2)
        .assert_contains("project `web` not found");
    farm.run_as("ada", "submit web/ci.yml --project new")
        .assert_exit(2)
        .assert_contains("project `new` not found");
    farm.run_as("ada", "submit web/ci.yml").assert_exit(0);

    assert_eq!(farm.admin("status --json").json()["warnings"], serde_json::json!([]));
    farm.admin("grant add * run --project *").assert_exit(0);
    farm.admin("status").assert_contains("warning: every user can run workflows in every project");

    let unused = Teams::start(&["ada"]);
    unused
        .admin("grant remove * --project default")
        .assert_exit(2)
        .assert_contains("nothing was changed");
    unused.admin("grant remove * --project default --yes").assert_exit(0);
    unused
        .run_as("ada", "secret list")
        .assert_exit(2)
        .assert_contains("project `default` not found");
}

const CACHED: &str = r#"on: push
jobs:
  a:
    runs-on: self-hosted
    steps:
      - uses: actions/checkout@v4
      - run: echo kept
      - run: tr a-z A-Z < word
        x-steading: {cache: {inputs: [word]}}
"#;

#[test]
fn trusted_run_does_not_reuse_what_a_branch_cached() {
    let farm = Teams::start(&["ci"]);
    let _agent = farm.agent("plain", &[]);
    farm.0.place.write("web/word", "word\n");
    farm.commit("web", CACHED);
    farm.admin("project add default").assert_exit(0);
    farm.admin("grant add ci run --vouch --project default").assert_exit(0);
    let is_hit = |branch: &str| {
        let said =
            farm.run_as("ci", &format!("submit web/ci.yml --wait --ref {branch}")).assert_exit(0);
        said.out.contains("1 cached")
    };
    assert_eq!(["topic", "topic", "main", "other"].map(is_hit), [false, true, false, true]);

    assert_eq!(farm.admin("status --json").json()["warnings"], serde_json::json!([]));
    farm.admin("project set default --own-results shared").assert_exit(0);
    farm.admin("status")
        .assert_contains("warning: trusted runs reuse step results")
        .assert_contains("`default`");
}

#[test]
fn deleted_run_leaves_its_output_in_no_store_of_the_farm() {
    let farm = Teams::start(&["ada", "bo"]);
    let _agent = farm.agent("plain", &[]);
    // The step prints this word in capitals. A search for `HUNTER22` therefore finds the step's
    // output but not the source file.
    farm.0.place.write("web/word", "hunter22\n");
    farm.commit("web", CACHED);
    let holders = || {
        let mut grep = Command::new("grep");
        grep.args(["-rl", "HUNTER22", "first", "blobs"]).current_dir(farm.0.place.path());
        String::from_utf8(grep.output().unwrap().stdout).unwrap()
    };
    let submit =
        || farm.run_as("bo", "submit web/ci.yml --wait").assert_exit(0).assert_contains("HUNTER22");
    submit();
    farm.run_as("bo", "submit web/ci.yml --wait").assert_exit(0).assert_contains("1 cached");
    farm.admin("grant add ada manage --project default").assert_exit(0);

    farm.run_as("bo", "delete run-1 --yes").assert_exit(2).assert_contains("`manage` is required");
    farm.run_as("ada", "delete run-1").assert_exit(2).assert_contains("nothing was changed");
    farm.run_as("ada", "delete run-1 --yes").assert_exit(0).assert_contains("deleted run-1");
    farm.run_as("bo", "logs run-1").assert_exit(2).assert_contains("run-1 not found");
    // The second run shares log blobs with the first, and keeps them.
    farm.run_as("bo", "logs run-2")
        .assert_exit(0)
        .assert_contains("kept")
        .assert_contains("HUNTER22");
    assert_ne!(holders(), "");

    for _repeated in 0..2 {
        farm.run_as("ada", "delete run-2 --yes").assert_exit(0);
    }
    assert_eq!(holders(), "");
    farm.run_as("bo", "search HUNTER22").assert_exit(1);
    farm.run_as("ada", "audit --project default").assert_exit(0).assert_contains("run.deleted");
    assert!(!submit().out.contains("1 cached"));
}

const PRINTS: &str = "on: push\njobs: {a: {runs-on: self-hosted, steps: [{run: echo same}]}}";

#[test]
fn deleting_a_run_keeps_the_identical_log_of_a_job_that_finishes_meanwhile() {
    let farm = Teams::start(&[]);
    let _agent = farm.agent("plain", &[]);
    farm.commit("web", PRINTS);
    farm.admin("submit web/ci.yml --wait").assert_exit(0);
    // Repeat 30 times to hit a race: a run is deleted after the next job has uploaded the same
    // blobs, but before that job reports its result.
    for run in 1..=30 {
        farm.admin("submit web/ci.yml").assert_exit(0);
        farm.admin(&format!("delete run-{run} --yes")).assert_exit(0);
        farm.admin(&format!("watch run-{}", run + 1)).assert_exit(0);
        farm.admin("cache verify").assert_exit(0);
    }
}

#[test]
fn deleting_a_run_in_a_restore_drill_leaves_the_logs_of_the_real_farm() {
    let mut farm = Teams::start(&[]);
    let _agent = farm.agent("plain", &[]);
    farm.commit("web", PRINTS);
    farm.admin("submit web/ci.yml --wait").assert_exit(0);
    farm.admin("backup b").assert_exit(0);
    farm.run("restore b --data-dir drill --object-store blobs").assert_exit(0);
    let (_, drill) = farm.0.listen("drill", &[]);
    let in_drill = |line: &str| farm.run(&format!("{line} --coordinator {drill}"));

    in_drill("delete run-1 --yes")
        .assert_exit(3)
        .assert_contains("no longer listed")
        .assert_contains("paused");
    in_drill("cluster resume --keep-old-farm").assert_exit(0);
    in_drill("delete run-1 --yes").assert_exit(3).assert_contains("shared with farm");
    farm.admin("cache verify").assert_exit(0);
}

#[test]
fn agent_without_root_serves_one_project_and_takes_no_imports() {
    let farm = Teams::start(&[]);
    let place = farm.0.place.path();
    farm.commit("web", "on: push\njobs: {a: {runs-on: self-hosted, steps: [{run: 'true'}]}}");
    // Copy the binary so that another user can execute it. Use `cp`, because a child forked by
    // another test could inherit a descriptor that this process has open for writing, and execution
    // would then fail.
    let program = place.join("stead");
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_stead")).arg(&program).status();
    assert!(copied.unwrap().success());
    std::fs::set_permissions(place, std::fs::Permissions::from_mode(0o777)).unwrap();
    let start = |name: &str, more: &[&str]| {
        let token = farm.0.token(&["--role", "agent"]);
        let mut agent = Command::new(&program);
        agent.args(["agent", "--coordinator", &farm.0.endpoint, "--join", &token]);
        agent.args(["--data-dir", name, "--name", name]).args(more);
        agent.current_dir(place).env("HOME", place).stdout(Stdio::null());
        if nix::unistd::geteuid().is_root() {
            agent.uid(65_534).gid(65_534);
        }
        ChildGuard(agent.spawn().unwrap())
    };

    let _restricted = start("restricted", &[]);
    farm.admin("submit web/ci.yml --project web --wait").assert_exit(0);
    farm.admin("submit web/ci.yml --project shop").assert_exit(0);
    farm.admin("explain run-2")
        .assert_contains("serve only another project")
        .assert_contains("`--user self`");
    farm.admin("status").assert_exit(3).assert_contains("1 job cannot run on any agent");
    farm.admin("submit web/ci.yml --project web --wait").assert_exit(0);
    assert!(!farm.admin("agents --json").out.contains("steading.import"));

    let _unrestricted = start("unrestricted", &["--user", "self"]);
    farm.admin("watch run-2").assert_exit(0);
    farm.admin("agents --json").assert_contains("steading.import");
}

/// A farm over mTLS in which each client has a context file called `NAME.json`.
struct Teams(Farm);

impl Teams {
    fn start(clients: &[&str]) -> Self {
        let farm = Self(Farm::start());
        for name in clients {
            let token = farm.0.token(&["--role", "client", "--name", name]);
            farm.run_as(name, &format!("login --token {token} --coordinator {}", farm.0.endpoint))
                .assert_exit(0);
        }
        farm
    }

    fn agent(&self, name: &str, more: &[&str]) -> ChildGuard {
        let token = self.0.token(&["--role", "agent"]);
        let farm = ["agent", "--coordinator", &self.0.endpoint, "--join", &token, "--user", "self"];
        let words = [&farm[..], &["--data-dir", name, "--name", name], more].concat();
        ChildGuard(self.0.place.stead(&words).stdout(Stdio::null()).spawn().unwrap())
    }

    /// Creates a Git repository in `folder` with `workflow` committed to `main`.
    fn commit(&self, folder: &str, workflow: &str) {
        self.0.place.write(&format!("{folder}/ci.yml"), workflow);
        for line in ["init -q -b main", "add .", "-c user.name=a -c user.email=a@b commit -qm a"] {
            self.git(folder, line);
        }
    }

    fn git(&self, folder: &str, line: &str) {
        let mut git = Command::new("git");
        git.args(line.split(' ')).current_dir(self.0.place.path().join(folder));
        assert!(git.status().unwrap().success());
    }

    fn run_as(&self, client: &str, line: &str) -> CommandOutput {
        self.run(&format!("{line} --context {client}.json"))
    }

    fn admin(&self, line: &str) -> CommandOutput {
        self.run(&format!("{line} --coordinator {}", self.0.socket))
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.0.place.run(&line.split(' ').collect::<Vec<_>>())
    }
}
