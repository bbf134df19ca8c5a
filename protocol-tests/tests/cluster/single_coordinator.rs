//! Tests that runs survive coordinator and agent crashes in a single-coordinator farm of real
//! processes.

use crate::STEAD;
use std::path::Path;

use nix::sys::signal::Signal;
use steading_protocol_tests::job_isolation::{JOB_PROCESS, host_pid};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Farm, Process, process_state, wait_for, wait_for_lines};

/// A workflow whose job appends its PID to `started` and then prints numbered lines until the file
/// `go` exists.
const LONG_JOB: &str = r#"on: push
jobs:
  long:
    runs-on: ubuntu-latest
    steps:
      - run: |
          echo PROCESS >> "$DIR/started"
          count=0
          while [ ! -e "$DIR/go" ]; do
            count=$((count + 1))
            echo "line $count"
            sleep 0.05
          done
          echo "last $count"
"#;

#[test]
fn a_run_survives_the_death_of_its_coordinator() {
    let farm = Farm::new(STEAD);
    let coordinator = farm.coordinator();
    let _agent = farm.agent("a1");
    let submit = farm.submit(&long_project(&farm));
    let started = wait_for_lines(&farm.dir().join("started"), 1);

    coordinator.kill_9();
    let _coordinator = farm.coordinator();
    std::fs::write(farm.dir().join("go"), "").expect("let the job end");

    assert_run_succeeds(&farm, submit);
    assert_eq!(wait_for_lines(&farm.dir().join("started"), 1), started, "it started once");
    assert_log_has_no_gap(&farm);
}

#[test]
fn a_job_without_a_coordinator_freezes_and_thaws() {
    let farm = Farm::new(STEAD);
    let coordinator = farm.coordinator();
    let _agent = farm.agent("a1");
    let submit = farm.submit(&long_project(&farm));
    let pid = first_job_process(&farm);

    coordinator.kill_9();
    wait_for("the job to freeze", || process_state(pid) == Some('T'));
    let _coordinator = farm.coordinator();
    wait_for("the job to thaw", || process_state(pid).is_some_and(|state| state != 'T'));
    std::fs::write(farm.dir().join("go"), "").expect("let the job end");

    assert_run_succeeds(&farm, submit);
    assert_eq!(wait_for_lines(&farm.dir().join("started"), 1).len(), 1, "it started once");
    assert_log_has_no_gap(&farm);
    let log = farm.stead(&["logs", "run-1", "--coordinator", &farm.endpoint()]).stdout;
    assert!(String::from_utf8_lossy(&log).contains("the job was paused for"));
}

#[test]
fn a_job_whose_agent_dies_is_gone_before_it_starts_again() {
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let agent = farm.agent("a1");
    let submit = farm.submit(&long_project(&farm));
    let first = first_job_process(&farm);

    let killed = std::time::Instant::now();
    agent.kill_9();
    wait_for("the job's process to be gone", || process_state(first).is_none());
    println!("the job's process was gone {:?} after its agent", killed.elapsed());

    let _agent = farm.agent("a1");
    let second = wait_for_lines(&farm.dir().join("started"), 2);
    assert_eq!(process_state(first), None, "the first attempt was gone before the second began");
    std::fs::write(farm.dir().join("go"), "").expect("let the job end");
    assert_run_succeeds(&farm, submit);
    assert_eq!(second.len(), 2);
}

#[test]
fn a_log_that_ends_without_a_coordinator_has_no_gap() {
    let farm = Farm::new(STEAD);
    let coordinator = farm.coordinator();
    let _agent = farm.agent("a1");
    let submit = farm.submit(&long_project(&farm));
    let pid = first_job_process(&farm);

    coordinator.kill_9();
    std::fs::write(farm.dir().join("go"), "").expect("let the job end");
    wait_for("the job to end", || process_state(pid).is_none());
    wait_for("the agent to notice", || {
        farm.log("a1").contains("request to the coordinator failed; retrying")
    });
    let _coordinator = farm.coordinator();

    assert_run_succeeds(&farm, submit);
    assert_log_has_no_gap(&farm);
}

#[test]
fn a_claim_outlives_the_coordinator() {
    let farm = Farm::new(STEAD);
    let coordinator = farm.coordinator();
    let _agent = farm.agent("a1");
    let pipeline = r#"on: push
jobs:
  one:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: |
          echo claimed
          sleep 3
          sort input > sorted
        x-steading: {cache: {inputs: [input], outputs: [sorted]}}
"#;
    let project = farm.project("build", pipeline, &[("input", "b\nc\na\n")]);
    // Kill the coordinator while one run executes the cached step and the other run waits for the
    // result.
    let runs = [farm.submit(&project), farm.submit(&project)];
    wait_for("both to be at the cached step", || {
        farm.log("submit").matches("checkout@v4 … ok").count() == 2
    });
    coordinator.kill_9();
    let _coordinator = farm.coordinator();
    let mut executed = 0;
    for run in runs {
        let (code, summary) = run.finish();
        assert_eq!(code, Some(0), "{summary}\n{}\n{}", farm.log("submit"), farm.log("a1"));
        let summary: serde_json::Value = serde_json::from_str(&summary).expect("a summary");
        executed += summary["cacheable"]["executed"].as_u64().expect("a number");
    }
    assert_eq!(executed, 1, "{}", farm.log("a1"));
}

#[test]
fn two_submissions_at_once_execute_each_cached_step_once() {
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let _agents = [farm.agent("a1"), farm.agent("a2")];
    let pipeline = r#"on: push
jobs:
  one:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: |
          sort input > sorted
          sleep 1
        x-steading: {cache: {inputs: [input], outputs: [sorted]}}
      - run: wc -l < sorted > count
        x-steading: {cache: {inputs: [sorted], outputs: [count]}}
  two:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: sort -r input > reversed
        x-steading: {cache: {inputs: [input], outputs: [reversed]}}
"#;
    let project = farm.project("build", pipeline, &[("input", "b\nc\na\n")]);
    let runs = [farm.submit(&project), farm.submit(&project)];
    let mut executed = 0;
    let mut hit = 0;
    for run in runs {
        let (code, summary) = run.finish();
        assert_eq!(code, Some(0), "{summary}\n{}", farm.log("submit"));
        let summary: serde_json::Value = serde_json::from_str(&summary).expect("a summary");
        executed += summary["cacheable"]["executed"].as_u64().expect("a number");
        hit += summary["cacheable"]["hit"].as_u64().expect("a number");
    }
    assert_eq!((executed, hit), (3, 3), "three actions, each executed once in all");
}

fn long_project(farm: &Farm) -> std::path::PathBuf {
    // Any user must be able to write the file: if other agents share the host, a restarted agent
    // may run jobs under different user IDs.
    farm.shared_file("started");
    let pipeline = LONG_JOB.replace("PROCESS", JOB_PROCESS);
    farm.project("long", &pipeline.replace("$DIR", &farm.dir().display().to_string()), &[])
}

/// Waits until the long job has started, and returns the host's ID of its shell.
fn first_job_process(farm: &Farm) -> u32 {
    host_pid(&wait_for_lines(&farm.dir().join("started"), 1)[0]).expect("the job runs")
}

/// Waits for the run to finish and asserts that it succeeded.
fn assert_run_succeeds(farm: &Farm, submit: Process) {
    let (code, summary) = submit.finish();
    let logs = ["submit", "coordinator", "a1"].map(|name| farm.log(name)).join("\n");
    assert_eq!(code, Some(0), "{summary}\n{logs}");
}

/// Asserts that the log contains every numbered line that the job printed, in order, and the final
/// line.
fn assert_log_has_no_gap(farm: &Farm) {
    let out = farm.stead(&["logs", "--coordinator", &farm.endpoint(), "1"]);
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    let number =
        |line: &str, word: &str| -> Option<u64> { line.rsplit_once(word)?.1.trim().parse().ok() };
    let lines: Vec<u64> = text.lines().filter_map(|line| number(line, "line ")).collect();
    let last = text.lines().find_map(|line| number(line, "last ")).expect("the last line");
    assert!(last > 0);
    assert_eq!(lines, (1..=last).collect::<Vec<_>>(), "{text}");
    assert!(Path::new(farm.dir()).exists());
}

#[test]
fn force_cancel_stops_an_always_step_on_a_briefly_unreachable_agent() {
    let mut farm = Cluster::start(STEAD, 1, 1, 1);
    let step = |word| format!("{{if: always(), run: 'echo {word}ed; sleep 600'}}");
    let steps = format!("[run: 'echo started; sleep 600', {}, {}]", step("clean"), step("follow"));
    let pipeline = format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}}}\n");
    let run = farm.submit(&farm.farm().project("hangs", &pipeline, &[]));
    let says =
        |farm: &Cluster, word: &str| farm.stead(&["logs", &run]).lines().any(|line| line == word);
    wait_for("its first step", || says(&farm, "started"));
    farm.stead(&["cancel", &run]);
    wait_for("its second step", || says(&farm, "cleaned"));
    farm.agents()[0].signal(Signal::SIGSTOP);
    farm.kill_9(0);
    farm.start_coordinator(0);
    farm.stead(&["cancel", "--force", &run]);
    farm.agents()[0].signal(Signal::SIGCONT);
    wait_for("its end", || farm.stead(&["explain", &run]).contains("cancelled, attempt 1"));
    assert!(!says(&farm, "followed"));
}
