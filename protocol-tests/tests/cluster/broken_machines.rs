//! Tests crashed or misconfigured agents, whose jobs restart on other agents, and leaders that lose
//! access to their storage.

use crate::STEAD;
use std::process::Command;

use steading_capabilities::skip;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Farm, wait_for};

const PIPELINE: &str = r#"on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - uses: me/act@v1
      - run: |
          echo x >> "$STARTS"
          until [ -e "$GO" ]; do sleep 0.05; done
"#;

/// The agent dies between an action's main and post steps. Before the retry, the action's tag moves
/// and its repository is deleted.
#[test]
fn a_job_with_actions_begins_again_elsewhere_with_the_same_commits() {
    if !Command::new("node").arg("--version").output().is_ok_and(|said| said.status.success()) {
        return skip("node", "no node");
    }
    let farm = Farm::new(STEAD);
    let repository = farm.dir().join("forge/me/act");
    std::fs::create_dir_all(&repository).unwrap();
    let publish = |version: &str| {
        let metadata = "name: x\nruns: {using: node20, main: main.js, post: post.js}\n";
        std::fs::write(repository.join("action.yml"), metadata).unwrap();
        for stage in ["main", "post"] {
            let text = format!("console.log('{stage} of {version}')\n");
            std::fs::write(repository.join(format!("{stage}.js")), text).unwrap();
        }
        for words in ["init -q", "add .", "commit -qm x", "tag -f v1"] {
            let mut git = Command::new("git");
            git.args(["-c", "user.name=a", "-c", "user.email=a@b.example"]).args(words.split(' '));
            assert!(git.current_dir(&repository).output().unwrap().status.success(), "{words}");
        }
    };
    publish("old");
    let project = farm.project("project", PIPELINE, &[]);
    let _coordinator = farm.coordinator();
    let actions = format!("*={}", farm.dir().join("forge").display());
    let endpoint = farm.endpoint();
    let agent = |name: &str| {
        let words = ["agent", "--coordinator", &endpoint, "--data-dir", name, "--name", name];
        farm.spawn(name, &[&words[..], &["--user", "self", "--actions", &actions]].concat(), false)
    };
    let (starts, go) = (farm.dir().join("starts"), farm.dir().join("go"));
    let first = agent("first");
    let variables = [format!("STARTS={}", starts.display()), format!("GO={}", go.display())];
    let words = ["submit", "--coordinator", &endpoint, "--wait"];
    let place = [project.to_str().unwrap(), "--env", &variables[0], "--env", &variables[1]];
    let submitted = farm.spawn("submit", &[&words[..], &place].concat(), true);
    wait_for("the action's main to end", || starts.exists());
    first.kill_9();
    wait_for("the job's agent to be missed", || {
        let told = farm.stead(&["explain", "1", "--coordinator", &endpoint]);
        String::from_utf8_lossy(&told.stdout).contains("is on first, which is disconnected")
    });
    publish("new");
    std::fs::remove_dir_all(&repository).unwrap();
    std::fs::write(&go, "").unwrap();
    let _second = agent("second");
    let (code, said) = submitted.finish();
    assert_eq!(code, Some(0), "{said}\n{}", farm.log("second"));
    let logs = farm.stead(&["logs", "run-1", "--coordinator", &endpoint]);
    let logs = String::from_utf8_lossy(&logs.stdout);
    assert_eq!(std::fs::read_to_string(&starts).unwrap(), "x\nx\n");
    for (text, times) in [("main of old", 1), ("post of old", 1), ("of new", 0)] {
        assert_eq!(logs.matches(text).count(), times, "`{text}` in {logs}");
    }
}

/// A broken agent fails its jobs immediately, so it is always the only agent with a free slot.
#[test]
fn a_broken_agent_of_a_full_farm_fails_no_job_and_is_named() {
    let farm = Cluster::start(STEAD, 1, 1, 1);
    let dir = farm.farm().dir();
    let of = |job: &str| format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, {job}}}}}\n");
    let waits = format!("steps: [run: 'until [ -e {}/go ]; do sleep 0.05; done']", dir.display());
    farm.submit(&farm.farm().project("long", &of(&waits), &[]));
    wait_for("the farm to be full", || farm.stead(&["agents"]).contains("1/1"));
    let _broken = farm.start_agent("broken", 1, &["--user", "self"]);
    wait_for("the broken agent", || farm.stead(&["agents"]).contains("0/1"));

    let loses = "run: 'test $RUNNER_NAME != broken || { echo it is here; kill -9 $PPID; }'";
    let legs = &format!("strategy: {{matrix: {{n: [1, 2, 3, 4]}}}}, steps: [{loses}]");
    let run = farm.submit(&farm.farm().project("short", &of(legs), &[]));
    wait_for("all legs to wait for the other agent", || {
        farm.stead(&["explain", &run]).matches("earlier attempts were lost on broken").count() == 4
    });
    assert!(farm.stead(&["status"]).contains("no problems found"), "the jobs may be to blame");
    farm.farm().shared_file("go");
    assert_eq!(farm.watch(&run).finish().0, Some(0));

    let status = farm.output(&["status"]);
    let said =
        String::from_utf8_lossy(&status.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        status.status.code() == Some(3) && said.contains("`broken` keeps losing jobs"),
        "{said}"
    );
    let offered = said.split('`').find_map(|it| it.strip_prefix("stead logs")).unwrap();
    let words: Vec<&str> = ["logs"].into_iter().chain(offered.split_whitespace().take(4)).collect();
    assert!(farm.stead(&words).contains("##[error]"), "{words:?}");
    farm.stead(&["agent", "cordon", "broken"]);
    assert!(farm.stead(&["status"]).contains("no problems found"));
}

#[test]
fn an_agent_that_cannot_write_takes_no_jobs_until_it_can() {
    let farm = Cluster::start(STEAD, 1, 1, 1);
    wait_for("the agent", || farm.stead(&["status"]).contains("1 agent"));
    let (tmp, away) = (farm.farm().dir().join("a0/cas/tmp"), farm.farm().dir().join("a0/cas/away"));
    std::fs::rename(&tmp, &away).unwrap();
    std::fs::write(&tmp, "no folder").unwrap();
    wait_for("it to say so", || {
        farm.stead(&["agents"]).contains("not accepting jobs: cannot write")
    });
    let pipeline =
        "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [uses: actions/checkout@v4]}}\n";
    let run = farm.submit(&farm.farm().project("one", pipeline, &[]));
    wait_for("the job to wait", || farm.stead(&["explain", &run]).contains("declined"));
    std::fs::remove_file(&tmp).unwrap();
    // Ignore a failure, because the agent may have recreated the directory.
    let _ = std::fs::rename(&away, &tmp);
    assert_eq!(farm.watch(&run).finish().0, Some(0));
}

#[test]
fn a_leader_that_cannot_write_blobs_hands_over_and_is_named() {
    let farm = Cluster::start(STEAD, 3, 1, 1);
    let first = farm.leader();
    let tmp = farm.data_dir(first).join("cas/tmp");
    std::fs::rename(&tmp, tmp.with_file_name("away")).unwrap();
    std::fs::write(&tmp, "no folder").unwrap();
    wait_for("another to lead", || farm.leader() != first);
    wait_for("status to say so", || {
        String::from_utf8_lossy(&farm.output(&["status"]).stdout).contains("cannot write")
    });
}

/// Only the leader loses its mount of the object store. The other coordinators keep theirs.
#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_leader_without_its_object_store_hands_over_and_is_named() {
    let mut farm = Cluster::start(STEAD, 3, 1, 1);
    let dir = farm.farm().dir().to_owned();
    let (origin, own) = (dir.join("origin"), dir.join("own"));
    assert!(Command::new("cp").arg("-a").args([&origin, &own]).status().unwrap().success());
    // Coordinators detect a copied object store by looking for each other's probe files in `signs`.
    // Share that directory, so that this copy is not detected.
    let _ = std::fs::remove_dir_all(own.join("signs"));
    std::fs::create_dir_all(origin.join("signs")).unwrap();
    std::os::unix::fs::symlink(origin.join("signs"), own.join("signs")).unwrap();
    farm.terminate(0);
    farm.object_store = own.clone();
    farm.start_coordinator(0);
    farm.wait_until_healthy();
    assert_eq!(farm.stead(&["cluster", "transfer", "1", "--json"]).trim(), r#"{"leader":1}"#);
    assert_eq!(farm.leader(), 0);
    std::fs::rename(own.join("clusters"), dir.join("away")).unwrap();

    wait_for("another to lead", || farm.leader() != 0);
    let status = || String::from_utf8_lossy(&farm.output(&["status"]).stdout).into_owned();
    wait_for("status to say so", || status().contains("should not become the leader"));
    assert!(!farm.output(&["cluster", "transfer", "1"]).status.success());
    // The context file lists the broken coordinator first, so the client contacts it first.
    let pipeline =
        "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [uses: actions/checkout@v4]}}\n";
    let run = farm.submit(&farm.farm().project("one", pipeline, &[]));
    assert_eq!(farm.watch(&run).finish().0, Some(0));
    assert!(farm.output(&["summary", &run]).status.success());
    std::fs::rename(dir.join("away"), own.join("clusters")).unwrap();
    wait_for("all to be well", || status().contains("no problems found"));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn coordinator_on_a_copied_object_store_steps_down_and_is_reported() {
    let mut farm = Cluster::start(STEAD, 3, 1, 1);
    let (origin, copy) = (farm.object_store.clone(), farm.farm().dir().join("copy"));
    let signed = || std::fs::read_dir(origin.join("signs")).map_or(0, Iterator::count);
    wait_for("all to leave their signs", || signed() == 3);
    farm.terminate(0);
    // Ignore the exit status. `cp` fails if a running coordinator replaces one of its files during
    // the copy.
    Command::new("cp").arg("-a").args([&origin, &copy]).status().unwrap();
    let start_on_the_copy = |farm: &mut Cluster| {
        farm.object_store.clone_from(&copy);
        farm.start_coordinator(0);
        farm.object_store.clone_from(&origin);
    };
    start_on_the_copy(&mut farm);
    farm.wait_until_healthy();
    // The transfer is refused if the coordinator has already detected that its store is a copy.
    farm.output(&["cluster", "transfer", "1"]);

    let status = |farm: &Cluster| String::from_utf8(farm.output(&["status"]).stdout).unwrap();
    let named = "should not become the leader: the coordinator uses a different object store than coordinator 2 and 3";
    wait_for("status to name it", || status(&farm).contains(named));
    assert_eq!(status(&farm).matches("is a copy").count(), 1);
    assert_ne!(farm.leader(), 0);

    // With one healthy coordinator down and the other restarted, the status still identifies the
    // coordinator that uses the copy.
    farm.terminate(2);
    farm.terminate(1);
    farm.start_coordinator(1);
    wait_for("status to name it again", || status(&farm).contains(named));
    assert_eq!(farm.leader(), 1);
    // After its restart, coordinator 0 knows nothing about the stopped coordinator, so it counts
    // one coordinator on each store. The leader must still report the mismatch.
    farm.terminate(0);
    start_on_the_copy(&mut farm);
    wait_for("status to tell of a copy", || status(&farm).contains("is a copy"));
    farm.start_coordinator(2);
    wait_for("it to be outvoted again", || status(&farm).contains(named));

    // Repair the path while the coordinator is running, as a remount would.
    std::fs::rename(&copy, origin.with_file_name("gone")).unwrap();
    std::os::unix::fs::symlink(&origin, &copy).unwrap();
    wait_for("all to be well", || status(&farm).contains("no problems found"));
}

#[test]
fn an_agent_says_that_it_has_no_node() {
    let farm = Cluster::start(STEAD, 1, 1, 1);
    let _bare = farm.start_agent("bare", 1, &["--actions", "*=/forge", "--node", "/bin/false"]);
    wait_for("the agent", || farm.stead(&["agents"]).contains("bare"));
    // The farm's other agent has no `--actions` setting and runs no actions.
    let agents = farm.stead(&["agents"]);
    assert_eq!(
        ["(no node)", "(no actions)"].map(|it| agents.matches(it).count()),
        [1, 1],
        "{agents}"
    );
}

#[test]
fn missing_actions_directory_is_reported_as_an_infrastructure_failure() {
    let farm = Cluster::start(STEAD, 1, 0, 1);
    let folder = farm.farm().dir().join("mirror");
    let _agent = farm.start_agent("astray", 1, &["--actions", &format!("*={}", folder.display())]);
    let pipeline = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [uses: me/act@v1]}}\n";
    let project = farm.farm().project("one", pipeline, &[]);
    let check = |code, says: &str| {
        let ended = farm.output(&["submit", "--wait", project.to_str().unwrap()]);
        let said = String::from_utf8_lossy(&ended.stdout);
        assert_eq!(ended.status.code(), Some(code), "{said}");
        assert!(said.contains(says) && said.contains("  agent: astray"), "{said}");
    };
    check(3, "from the agent's `--actions` does not exist");
    let warning = format!("--actions directory `{}` does not exist", folder.display());
    assert!(farm.farm().log("astray").contains(&warning));
    // Once the directory exists, a missing action counts as a mistake in the workflow.
    std::fs::create_dir(&folder).unwrap();
    check(1, "cannot fetch `me/act@v1`");
}

#[test]
fn followed_log_marks_where_the_job_restarted() {
    let mut farm = Cluster::start(STEAD, 1, 1, 1);
    let go = farm.farm().dir().join("go");
    let step = format!("run: 'echo begun >&2; until [ -e {} ]; do sleep 0.05; done'", go.display());
    let pipeline = format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: [{step}]}}}}\n");
    let run = farm.submit(&farm.farm().project("one", &pipeline, &[]));
    let logs = farm.spawn("logs", &["logs", "--follow", &run], false);
    wait_for("its first line", || farm.farm().log("logs").contains("\nbegun"));
    farm.agents().remove(0).kill_9();
    let _second = farm.start_agent("second", 1, &[]);
    wait_for("that line again", || farm.farm().log("logs").matches("\nbegun").count() == 2);
    std::fs::write(go, "").unwrap();
    assert_eq!(logs.finish().0, Some(0));
    let said = farm.farm().log("logs");
    let (_, behind) = said.split_once("a: the job restarted as attempt 2\n").expect(&said);
    assert!(behind.contains("--- step 1"), "{said}");
}
