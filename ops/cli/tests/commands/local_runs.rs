//! Tests `stead run` from a user's point of view: output, caching, interrupts and local state.
//! Examples run from temporary copies.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};

use crate::support::job_isolation::host_pid;
use crate::support::{CommandOutput, TestDir};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn hello_runs_its_matrix_and_passes_outputs_on() {
    let place = TestDir::example("hello");
    let said = place.run(&["run", "--verbose"]).assert_exit(0);
    let said = said
        .assert_contains("Hello, world")
        .assert_contains("Hello, farm!!!")
        .assert_contains("planned: world, farm");
    let said = said.assert_contains("run-1: success");
    assert!(!said.out.contains("Hello, world!!!"), "{said}");
    let ignore = std::fs::read_to_string(place.path().join(".steading/state/.gitignore"));
    assert_eq!(ignore.unwrap(), "*\n");
}

#[test]
fn a_summary_is_one_json_object_and_nothing_else_is_on_stdout() {
    let said = TestDir::example("hello").run(&["run", "--json"]).assert_exit(0);
    let summary = said.json();
    assert_eq!(summary["run"], "run-1");
    assert_eq!(summary["result"], "success");
    assert!(summary["wall_ms"].is_u64());
    let jobs = serde_json::json!(
        {"total": 4, "succeeded": 4, "failed": 0, "cancelled": 0, "skipped": 0, "unfinished": 0}
    );
    assert_eq!(summary["jobs"], jobs);
    assert_eq!(summary["cacheable"], serde_json::json!({"hit": 0, "executed": 0}));
}

#[test]
fn closed_or_full_stdout_does_not_panic() {
    let place = TestDir::empty();
    place.write("p.yml", QUICK);
    for words in [&["expr", "1"][..], &["runs", "--json"], &["run", "p.yml", "--json"]] {
        place.run(&["run", "p.yml"]).assert_exit(0);
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let status = place.stead(words).stdout(writer).status().unwrap();
        assert_eq!(status.code(), Some(0), "{words:?}");
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = place.stead(words).stdout(full).output().unwrap();
        CommandOutput::of(output).assert_exit(3).assert_contains("cannot write to stdout");
    }
}

#[test]
fn a_log_ends_with_its_reader_however_long_it_is() {
    let place = TestDir::empty();
    // Each step's log is a separate chunk, so 300 steps overflow the queue of pending chunks.
    let steps = "      - run: echo y\n".repeat(300);
    let job = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n";
    place.write("p.yml", format!("{job}{steps}"));
    place.run(&["run", "p.yml"]).assert_exit(0);
    assert_eq!(first_line(&place, &["logs", "run-1"]), "--- step 1 Run echo y\n");
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = place.stead(&["logs", "run-1"]).stdout(full).output().unwrap();
    CommandOutput::of(output).assert_exit(3).assert_contains("cannot write to stdout");
}

#[test]
fn a_log_that_is_followed_ends_with_its_reader_though_the_job_goes_on() {
    let place = TestDir::empty();
    let (mut child, lines, _) = start_slow(&place);
    let line = first_line(&place, &["logs", "run-1", "--follow", "--step", "1"]);
    assert!(line.starts_with("pid "), "{line}");
    place.run(&["cancel", "run-1"]).assert_exit(0);
    drop(lines.map_while(Result::ok).last());
    child.wait().unwrap();
}

/// Starts [`SLOW`] and waits for its step to begin. Returns the process, its remaining output lines
/// and the step's PID.
fn start_slow(place: &TestDir) -> (Child, Lines<BufReader<ChildStdout>>, i32) {
    start(place, SLOW)
}

fn start_and_kill(place: &TestDir, pipeline: &str) {
    let (mut child, _lines, _) = start(place, pipeline);
    child.kill().unwrap();
    child.wait().unwrap();
}

fn start(place: &TestDir, pipeline: &str) -> (Child, Lines<BufReader<ChildStdout>>, i32) {
    place.write("p.yml", pipeline);
    let mut run = place.stead(&["run", "p.yml", "--verbose"]);
    let mut child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut said = lines.by_ref().map_while(Result::ok);
    let pid = said.find_map(|line| line.strip_prefix("a | pid ")?.trim().parse().ok());
    let pid = host_pid(child.id(), pid.expect("the step prints its pid")).expect("the step runs");
    (child, lines, pid.cast_signed())
}

/// Reads one line of a command's output and closes the pipe, like `head -n 1`. Asserts that the
/// command still exits with 0.
fn first_line(place: &TestDir, words: &[&str]) -> String {
    let mut child = place.stead(words).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0), "{words:?}");
    line
}

#[test]
fn a_job_knows_which_run_it_is() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      \
         - run: echo \"run=$GITHUB_RUN_ID number=$GITHUB_RUN_NUMBER attempt=$GITHUB_RUN_ATTEMPT\"\n",
    );
    for run in ["1", "2"] {
        let want = format!("run={run} number={run} attempt=1");
        place.run(&["run", "p.yml", "--verbose"]).assert_exit(0).assert_contains(&want);
    }
}

#[test]
fn a_called_workflow_sees_what_its_caller_gives_and_no_more() {
    let place = TestDir::empty();
    place.write(
        ".github/workflows/ci.yml",
        "on: push
jobs:
  deploy:
    strategy: {matrix: {to: [north, south]}}
    uses: ./.github/workflows/deploy.yml
    with: {to: '${{ matrix.to }}'}
    secrets: {KEY: '${{ secrets.DEPLOY }}'}
  last:
    needs: deploy
    runs-on: ubuntu-latest
    env: {'${{ insert }}': \"${{ fromJSON('{\\\"A\\\":\\\"one\\\"}') }}\"}
    steps: [{run: 'echo \"$A went ${{ needs.deploy.outputs.where }}\"'}]
  live: {runs-on: ubuntu-latest, environment: live, steps: [{run: echo it is live}]}
",
    );
    place.write(
        ".github/workflows/deploy.yml",
        "on:
  workflow_call:
    inputs: {to: {type: string}}
    secrets: {KEY: {required: true}}
    outputs: {where: {value: '${{ jobs.push.outputs.where }}'}}
jobs:
  push:
    runs-on: ubuntu-latest
    outputs: {where: '${{ steps.go.outputs.where }}'}
    steps:
      - id: go
        run: |
          echo \"$GITHUB_JOB has ${#KEY} and ${#OTHER}\"
          echo where=${{ inputs.to }} >> $GITHUB_OUTPUT
        env: {KEY: '${{ secrets.KEY }}', OTHER: '${{ secrets.OTHER }}'}
",
    );
    let run = ["run", "--verbose", "--secret", "DEPLOY=12345", "--secret", "OTHER=678"];
    let said = place.run(&run).assert_exit(0);
    let said = said.assert_contains("push has 5 and 0").assert_contains("one went south");
    let said = said.assert_contains("deploy (north) / push").assert_contains("--environment live");
    assert!(!said.out.contains("it is live\n"), "{said}");
    place
        .run(&[&run[..], &["--environment", "live"]].concat())
        .assert_exit(0)
        .assert_contains("it is live");
    place.run(&["explain", "run-1", "deploy:1/push"]).assert_exit(0).assert_contains("success");
}

#[test]
fn a_failure_shows_the_last_lines_the_exit_code_and_the_command_for_the_log() {
    let place = TestDir::example("failing");
    let said = place.run(&["run"]).assert_exit(1);
    let said = said
        .assert_contains("exit code 7")
        .assert_contains("case 4: want 4, got 5")
        .assert_contains("test: error: check.sh:9: case 4: want 4, got 5")
        .assert_contains("SIGSEGV")
        .assert_contains("failure (allowed)")
        .assert_contains("1 failed, 1 failed (allowed)")
        .assert_contains("clean-up")
        .assert_contains("full log: stead logs run-1 test --step 3");
    assert!(!said.out.contains("not printed"), "{said}");

    // The suggested command works after the run has finished.
    let log = place.run(&["logs", "run-1", "test", "--step", "3"]).assert_exit(0);
    assert!(log.out.starts_with("case 1: ok\n"), "{log}");
    let end = "case 4: want 4, got 5\n##[error]Process completed with exit code 7.\n";
    assert!(log.out.ends_with(end), "{log}");
    assert_eq!(place.run(&["logs", "test", "--step", "3"]).assert_exit(0).out, log.out);
    place.run(&["explain", "test"]).assert_exit(0).assert_contains("test  failure");
    place.run(&["logs", "seven"]).assert_exit(2).assert_contains("job `seven` not found");
    place
        .run(&["logs", "run-1"])
        .assert_exit(0)
        .assert_contains("=== test")
        .assert_contains("--- step 3 Fails");
    place.run(&["runs"]).assert_exit(0).assert_contains("run-1").assert_contains("failure");
    place.run(&["watch", "run-1"]).assert_exit(1).assert_contains("run-1: failure");
    place.run(&["logs", "run-1", "deploy"]).assert_exit(2).assert_contains("clean-up");
    place
        .run(&["logs", "run-1", "test", "--step", "9"])
        .assert_exit(0)
        .assert_contains("step 9 not found; `test` has");
    place
        .run(&["summary", "run-1"])
        .assert_exit(0)
        .assert_contains("wrote a summary to $GITHUB_STEP_SUMMARY");
    place.run(&["logs", "run-9"]).assert_exit(2).assert_contains("run-9");

    let summary = place.run(&["run", "--json"]).assert_exit(1).json();
    assert_eq!(summary["result"], "failure");
    assert_eq!(summary["jobs"]["failed"], 2);
    assert_eq!(summary["jobs"]["skipped"], 1);
}

#[test]
fn the_second_run_of_the_c_program_executes_no_cacheable_step() {
    let place = TestDir::example("c-program");
    let first = place.run(&["run", "--json"]).assert_exit(0).json();
    assert_eq!(first["cacheable"], serde_json::json!({"hit": 0, "executed": 10}));
    let second = place.run(&["run", "--json", "--artifacts", "out"]).assert_exit(0);
    let summary = second.json();
    assert_eq!(summary["cacheable"], serde_json::json!({"hit": 10, "executed": 0}), "{second}");
    // Both runs executed the same uncached steps, including the step whose `if` reads a cached
    // step's outputs.
    assert_eq!(first["steps"]["executed"].as_u64().unwrap() - 10, summary["steps"]["executed"]);
    assert!(place.path().join("out/dist/ini.tar.gz").is_file());
    place.write("got/program/older", "");
    let got = place.run(&["artifacts", "get", "run-2", "program", "--dir", "got"]).assert_exit(0);
    got.assert_contains("got/program (the directory also has 1 older file)");
    let ini =
        std::process::Command::new(place.path().join("got/program/ini")).arg("--help").output();
    assert!(ini.unwrap().stdout.starts_with(b"ini 1.0"));
    place
        .run(&["artifacts", "get", "run-2", "none", "--dir", "got"])
        .assert_exit(2)
        .assert_contains("objects");
}

#[test]
fn a_change_executes_what_depends_on_it_and_nothing_else() {
    let place = TestDir::example("c-program");
    place.run(&["run"]).assert_exit(0);
    let executed = |place: &TestDir| {
        let said = place.run(&["run", "--json"]).assert_exit(0);
        said.json()["cacheable"]["executed"].as_u64().unwrap()
    };
    // A new comment recompiles one object file. The result is identical, so all later steps are
    // cache hits.
    place.replace("src/main.c", "int main", "/* begins here */\nint main");
    assert_eq!(executed(&place), 1);
    // The version affects `commands.o`, the program, its test and the package.
    place.replace("src/version.h", "1.0", "1.1");
    assert_eq!(executed(&place), 4);
    assert_eq!(executed(&place), 0);
    // Timestamps and inode numbers are not part of the cache key.
    for name in ["src/ini.c", "src/text.h", "tests/cli.sh"] {
        let path = place.path().join(name);
        let (bytes, mode) = (std::fs::read(&path).unwrap(), path.metadata().unwrap().permissions());
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, bytes).unwrap();
        std::fs::set_permissions(&path, mode).unwrap();
    }
    assert_eq!(executed(&place), 0);
}

#[test]
fn an_interrupt_cancels_the_run_and_leaves_no_process_and_a_clean_state() {
    // Skip SIGHUP if it is ignored, as it is when the tests run under `nohup`.
    let hung_up = std::process::Command::new("sh").args(["-c", "kill -HUP $$"]).status().unwrap();
    let hangup = (!hung_up.success()).then_some(Signal::SIGHUP);
    for signal in [Signal::SIGINT, Signal::SIGTERM].into_iter().chain(hangup) {
        let place = TestDir::empty();
        let (child, lines, pid) = start_slow(&place);
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
        let rest: Vec<String> = lines.map_while(Result::ok).collect();
        let said = CommandOutput::of(child.wait_with_output().unwrap());
        assert_eq!(said.code, Some(130), "{rest:?} {said}");
        assert!(kill(Pid::from_raw(pid), None).is_err(), "the step's process is gone");
        assert!(rest.iter().any(|line| line.contains("cancelled")), "{rest:?}");
        // The local state is still usable and records the run as cancelled.
        place
            .run(&["runs", "--data-dir", ".steading/state"])
            .assert_exit(0)
            .assert_contains("cancelled");
        let later = place.run(&["watch", "1"]).assert_exit(1);
        assert!(
            !later.out.contains("is being cancelled") && !later.out.contains("so far"),
            "{later}"
        );
    }
}

#[test]
fn an_interrupt_cancels_the_run_while_a_pager_does_not_read() {
    let place = TestDir::empty();
    let job = "{runs-on: ubuntu-latest, steps: [{run: 'seq -f line%0100g 5000; sleep 60'}]}";
    place.write("p.yml", format!("on: push\njobs:\n  a: {job}\n"));
    let mut child = place.stead(&["run", "p.yml", "-v"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    lines.find(|line| line.contains("line000")).unwrap();
    place.run(&["runs"]).assert_exit(0).assert_contains("running");
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGINT).unwrap();
    place.run(&["watch", "run-1"]).assert_contains("run-1: cancelled");
    drop(lines);
    assert_eq!(child.wait().unwrap().code(), Some(130));
}

#[test]
fn closed_stderr_does_not_change_the_exit_code() {
    let place = TestDir::example("hello");
    for (words, want) in [(&["run"][..], 0), (&["run", "nothing"], 2)] {
        let (_, unread) = std::io::pipe().unwrap();
        let said = place.stead(words).env("STEADING_LOG", "info").stderr(unread).output();
        CommandOutput::of(said.unwrap()).assert_exit(want);
    }
}

#[test]
fn two_runs_do_not_share_one_state() {
    let place = TestDir::empty();
    let (mut child, lines, _) = start_slow(&place);
    place.run(&["run", "p.yml"]).assert_exit(3).assert_contains(&format!("process {}", child.id()));
    // Queries and cancellation still work while the first run holds the state.
    place.run(&["runs"]).assert_exit(0).assert_contains("running");
    place.run(&["logs", "run-1", "a"]).assert_exit(0).assert_contains("pid ");
    place
        .run(&["logs"])
        .assert_exit(0)
        .assert_contains("pid ")
        .assert_contains("using run-1, the latest run");
    place.run(&["cancel", "run-1", "--reason", "too slow"]).assert_exit(0);
    let rest: Vec<String> = lines.map_while(Result::ok).collect();
    assert_eq!(child.wait().unwrap().code(), Some(1), "{rest:?}");
    place.run(&["explain"]).assert_exit(0).assert_contains("the run was cancelled: too slow");
    place
        .run(&["cancel", "run-1"])
        .assert_exit(2)
        .assert_contains("the run has already finished (run-1: cancelled)");
}

#[test]
fn what_a_killed_run_left_does_not_run_again() {
    let place = TestDir::empty();
    start_and_kill(&place, SLOW);
    place.write("q.yml", QUICK);
    place.run(&["run", "q.yml"]).assert_exit(0).assert_contains("run-2: success");
    // The killed run is also not resumed when the next run belongs to another project.
    start_and_kill(&place, SLOW);
    place
        .run(&["run", "q.yml", "--project", "other"])
        .assert_exit(0)
        .assert_contains("run-4: success");
    let runs = place.run(&["runs"]).assert_exit(0);
    for killed in ["run-1", "run-3"] {
        let is_told = |line: &str| line.starts_with(killed) && line.contains("cancelled");
        assert!(runs.out.lines().any(is_told), "{killed}: {runs}");
    }
    // Check the timestamps to prove that each killed run was cancelled before the next run began.
    // The state alone proves nothing, because `stead runs` also cancels killed runs.
    let runs = place.run(&["runs", "--json"]).assert_exit(0);
    let all = runs.out.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    for pair in Vec::from_iter(all).chunks(2) {
        let (next, killed) = (&pair[0]["created_ms"], &pair[1]["finished_ms"]);
        assert!(killed.as_u64().unwrap() <= next.as_u64().unwrap(), "{runs}");
    }
}

#[test]
fn always_jobs_of_a_killed_run_do_not_run_later() {
    let place = TestDir::empty();
    let after =
        "  after: {runs-on: ubuntu-latest, needs: a, if: always(), steps: [{run: 'true'}]}\n";
    start_and_kill(&place, &format!("{SLOW}{after}"));
    place.write("q.yml", QUICK);
    place.run(&["run", "q.yml"]).assert_exit(0);
    let told = place
        .run(&["explain", "1"])
        .assert_exit(0)
        .assert_contains("the `stead run` process was killed");
    assert!(!told.out.contains("after"), "{told}");
}

#[test]
fn killed_run_is_reported_as_cancelled() {
    let place = TestDir::empty();
    start_and_kill(&place, SLOW);
    place.run(&["runs"]).assert_exit(0).assert_contains("cancelled");
    place.run(&["watch", "1"]).assert_exit(1).assert_contains("run-1: cancelled");
}

#[test]
fn following_local_logs_includes_the_last_job() {
    let place = TestDir::empty();
    let after =
        "  after: {runs-on: ubuntu-latest, needs: a, if: always(), steps: [{run: echo last}]}\n";
    let (mut child, _lines, _) = start(&place, &format!("{SLOW}{after}"));
    let mut logs = place.stead(&["logs", "-f", "1"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(logs.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("pid ")));
    place.run(&["cancel", "1"]).assert_exit(0);
    assert!(Vec::from_iter(lines).contains(&"last".to_owned()));
    assert!(logs.wait().unwrap().success());
    child.wait().unwrap();
}

#[test]
fn secrets_are_masked_and_variables_arrive() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      \
         - run: echo \"$COLOUR ${{ secrets.TOKEN }} ${{ github.event_name }}\"\n",
    );
    let words =
        ["run", "p.yml", "--verbose", "--secret", "TOKEN=hunter2hunter2", "--env", "COLOUR=green"];
    let said = place.run(&words).assert_exit(0).assert_contains("green *** push");
    assert!(!said.out.contains("hunter2"), "{said}");
    assert!(!said.err.contains("hunter2"), "{said}");
}

const QUICK: &str =
    "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      - run: echo done\n";

/// A workflow whose step starts a child process and runs longer than any test waits.
const SLOW: &str = "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      \
    - run: |\n          echo \"pid $$\"\n          sleep 1000 &\n          wait\n";

#[test]
fn dispatch_inputs_reach_called_workflows_and_are_type_checked() {
    let place = TestDir::empty();
    let write =
        |name: &str, text: &str| place.write(&format!(".github/workflows/{name}.yml"), text);
    write("ci", "on: {push: , workflow_dispatch: {inputs: {dry: {type: boolean, default: true}, to: {default: all}}}}
jobs: {a: {uses: ./.github/workflows/middle.yml, with: {dry: false}}}");
    write(
        "middle",
        "on: {workflow_call: {inputs: {dry: {type: boolean}}}}
jobs: {b: {uses: ./.github/workflows/last.yml, with: {days: '${{ fromJSON(vars.DAYS) }}'}}}",
    );
    write("last", "on:
  workflow_call:
    inputs: {TO: {type: string, default: few}, days: {type: number}, loud: {type: boolean, default: '${{ vars.LOUD }}'}}
jobs: {c: {runs-on: ubuntu-latest, steps: [{run: 'echo dry=${{ inputs.dry }} to=${{ inputs.to }}'}]}}");
    let run = |event, days, loud| {
        place.run(&["run", "ci.yml", "--verbose", "--event", event, "--var", days, "--var", loud])
    };
    run("workflow_dispatch", "DAYS=3", "LOUD=true")
        .assert_exit(0)
        .assert_contains("dry=true to=few");
    run("push", "DAYS=3", "LOUD=true").assert_exit(0).assert_contains("dry= to=few");
    run("push", "DAYS=null", "LOUD=true").assert_exit(1).assert_contains("`days` must be a number");
    run("push", "DAYS=3", "LOUD=1").assert_exit(1).assert_contains("the default of input `loud`");
}

#[test]
fn a_mapping_is_no_output_of_a_call() {
    let place = TestDir::empty();
    place.write(".github/workflows/ci.yml", "on: push
jobs: {a: {uses: ./.github/workflows/c.yml}, b: {needs: a, runs-on: ubuntu-latest, steps: [{run: 'true'}]}}");
    place.write(
        ".github/workflows/c.yml",
        "on: {workflow_call: {outputs: {all: {value: '${{ jobs.c.outputs }}'}}}}
jobs: {c: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}}",
    );
    place.run(&["run"]).assert_exit(1).assert_contains("`all` must be a string");
}
