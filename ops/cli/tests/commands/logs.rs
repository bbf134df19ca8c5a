//! Tests `stead logs` and related commands with queued jobs, reusable workflows, matrices and slow
//! readers.

use std::io::Read as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, job_visible_dir, wait_for};

#[test]
fn waiting_job_is_reported_and_does_not_block_other_logs() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let steps = "steps: [run: echo hello]";
    place.write(
        "p.yml",
        format!(
            "on: push\njobs:\n  g: {{runs-on: gpu, {steps}}}\n  h: {{runs-on: ubuntu-latest, {steps}}}\n  \
             last: {{name: The end, needs: g, runs-on: ubuntu-latest, {steps}}}\n  \
             never: {{if: false, runs-on: ubuntu-latest, {steps}}}\n"
        ),
    );
    let stead = |words: &[&str]| place.stead(&[words, &["--coordinator", &farm.endpoint]].concat());
    let run = |words: &[&str]| CommandOutput::of(stead(words).output().unwrap());
    run(&["submit", "p.yml"]).assert_exit(0);
    for name in ["last", "The end"] {
        run(&["logs", "1", name])
            .assert_exit(0)
            .assert_contains("waiting for the jobs it needs: g");
    }
    run(&["logs", "1", "lost"]).assert_exit(2).assert_contains("job `lost` not found");
    run(&["logs", "-f", "1", "never"]).assert_exit(0).assert_contains("no step has run");
    let logs = stead(&["logs", "-f", "1"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let said = wait_for(logs.unwrap(), &["hello"], || drop(run(&["cancel", "1"]).assert_exit(0)));
    said.assert_exit(0).assert_contains("`g` is waiting: ");
}

#[test]
fn a_caller_stands_for_the_jobs_that_it_calls() {
    let place = TestDir::empty();
    let job = |word| format!("runs-on: host, steps: [run: echo {word}]");
    let (t, u) = (job("one"), job("two"));
    let called = format!("on: workflow_call\njobs: {{t: {{{t}}}, u: {{needs: t, {u}}}}}");
    place.write(".github/workflows/lib.yml", called);
    place.write(
        ".github/workflows/ci.yml",
        "on: push\njobs: {call: {uses: ./.github/workflows/lib.yml}}",
    );
    place.run(&["run"]).assert_exit(0);
    for verb in ["logs", "explain"] {
        place
            .run(&[verb, "1", "call"])
            .assert_exit(0)
            .assert_contains("call / t")
            .assert_contains("call / u");
    }
    place
        .run(&["run", "--job", "t"])
        .assert_exit(0)
        .assert_contains("running the reusable workflow on its own");
    place.run(&["tests"]).assert_exit(0).assert_contains("or a run with --job");
    let said = place.run(&["logs", "-f", "1", "job-1"]).assert_exit(0).assert_contains("one");
    assert!(!said.out.contains("==="), "one that is called is no call: {said}");
}

#[test]
fn unplanned_called_jobs_and_matrix_callers_are_found_by_name() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let job = "runs-on: gpu, steps: [run: 'true']";
    let called = format!("on: workflow_call\njobs: {{t: {{{job}}}, u: {{needs: t, {job}}}}}");
    place.write(".github/workflows/lib.yml", called);
    let (uses, legs) = ("uses: ./.github/workflows/lib.yml", "strategy: {matrix: {to: [x, y]}}");
    let jobs = format!("call: {{{uses}}}, dep: {{name: Deploy, {legs}, {uses}}}");
    place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
    let run = |words: &[&str]| place.run(&[words, &["--coordinator", &farm.endpoint]].concat());
    run(&["submit"]).assert_exit(0);
    run(&["logs", "1", "call/u"])
        .assert_exit(0)
        .assert_contains("has not created a matching job yet");
    assert!(
        !run(&["explain", "1", "call/t"])
            .assert_exit(0)
            .out
            .contains("has not created a matching job")
    );
    run(&["logs", "1", "Deploy"])
        .assert_exit(0)
        .assert_contains("the job has no log because no step has run");
}

#[test]
fn matrix_name_selects_all_of_its_jobs_in_every_command() {
    let place = TestDir::empty();
    let job = "runs-on: host, steps: [run: 'echo said >$GITHUB_STEP_SUMMARY']";
    let legs = "strategy: {matrix: {on: [x, y]}}";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{t: {{name: Test, {legs}, {job}}}, other: {{{job}}}}}"),
    );
    place.run(&["run", "p.yml"]).assert_exit(0);
    for verb in ["logs", "explain", "summary"] {
        let said = place
            .run(&[verb, "1", "Test"])
            .assert_exit(0)
            .assert_contains("Test (x)")
            .assert_contains("Test (y)");
        assert!(!said.out.contains("other"), "{said}");
    }
}

fn one_job(place: &TestDir, steps: &str) {
    place.write(
        ".github/workflows/ci.yml",
        format!("on: push\njobs: {{a: {{runs-on: host, steps: [{steps}]}}}}"),
    );
}

/// Starts `stead logs` and reads only the first byte, as a paused pager would.
fn in_a_pager(place: &TestDir, words: &[&str]) -> Child {
    let mut logs =
        place.stead(words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    logs.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    logs
}

#[test]
fn paused_log_reader_does_not_lock_the_local_state() {
    let place = TestDir::empty();
    one_job(&place, "run: seq 200000");
    place.run(&["run"]).assert_exit(0);
    let (read_on, mut quit) = (in_a_pager(&place, &["logs"]), in_a_pager(&place, &["logs"]));

    place.run(&["run"]).assert_exit(0);

    let read = CommandOutput::of(read_on.wait_with_output().unwrap()).assert_exit(0).out;
    assert!(read.ends_with(&String::from_iter((1..=200_000).map(|it| format!("{it}\n")))));
    drop(quit.stdout.take());
    assert!(quit.wait().unwrap().success());
}

#[test]
fn slow_reader_gets_all_logs_after_the_run_ends() {
    let (place, dir) = (TestDir::empty(), job_visible_dir());
    let go = dir.path().join("go");
    nix::unistd::mkfifo(&go, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let job = |step: &str| format!("runs-on: host, steps: [run: '{step}']");
    let (a, b) = (
        job(&format!("echo begun $((1 + 1)); read <{}; seq 1000000", go.display())),
        job("echo END"),
    );
    place.write("p.yml", format!("on: push\njobs: {{a: {{{a}}}, b: {{needs: a, {b}}}}}"));
    let run = place.stead(&["run", "p.yml"]).stdout(Stdio::null()).spawn();
    let (mut run, began) = (run.unwrap(), Instant::now());
    // Wait until the state directory exists and the run has started.
    while !place.path().join(".steading/state/socket").exists()
        || !place.run(&["logs"]).out.contains("begun 2")
    {
        assert!(began.elapsed() < Duration::from_secs(60), "the job does not begin");
    }
    let logs = in_a_pager(&place, &["logs", "--follow"]);

    std::fs::write(go, "\n").unwrap();
    assert!(run.wait().unwrap().success());

    let read = CommandOutput::of(logs.wait_with_output().unwrap()).assert_exit(0).out;
    assert!(
        read.starts_with("== a\n")
            && read.contains("\n1000000\n=== b\n")
            && read.ends_with("END\n")
    );
}

#[test]
fn a_checkout_within_another_does_not_get_that_ones_runs() {
    let place = TestDir::empty();
    one_job(&place, "run: exit 1");
    place.run(&["run"]).assert_exit(1);
    place.write("plain/file", "");
    place.write("worktree/.git", "gitdir: elsewhere");
    let within = |folder, verb| {
        CommandOutput::of(
            place.stead(&[verb]).current_dir(place.path().join(folder)).output().unwrap(),
        )
    };
    within("plain", "logs").assert_exit(0).assert_contains("exit code 1");
    for verb in ["logs", "retry"] {
        within("worktree", verb).assert_exit(2).assert_contains("no .steading/state");
    }
}

#[test]
fn a_failure_is_shown_by_the_lines_of_the_step_that_failed_however_long_they_are() {
    let place = TestDir::empty();
    let action = |steps: &str| format!("runs: {{using: composite, steps: [{steps}]}}");
    let clean = "{if: always(), continue-on-error: true, run: seq 20000; exit 1, shell: sh}";
    place.write(
        "inner/action.yml",
        action(&format!("{{run: echo cause $((1 + 1)); exit 1, shell: sh}}, {clean}")),
    );
    place.write("outer/action.yml", action(&format!("{{uses: ./inner}}, {clean}")));
    one_job(&place, "uses: actions/checkout@v6, uses: ./outer");
    let said = place.run(&["run"]).assert_exit(1).assert_contains("cause 2");
    assert!(!said.out.contains("19999"), "{said}");

    one_job(&place, "run: 'seq -s. 30000 | tr -d \"\\n\"; echo \" cause $((1 + 2))\"; exit 1'");
    place.run(&["run"]).assert_exit(1).assert_contains("30000 cause 3");
}

#[test]
fn the_summary_of_a_step_runs_into_no_other() {
    let place = TestDir::empty();
    let steps =
        ["| a |", "~~~", "## done"].map(|it| format!("run: 'echo \"{it}\" >$GITHUB_STEP_SUMMARY'"));
    one_job(&place, &steps.join(", "));
    place.run(&["run"]).assert_exit(0);
    assert_eq!(place.run(&["summary"]).assert_exit(0).out, "| a |\n\n~~~\n~~~\n\n## done\n");
}

#[test]
fn the_hint_for_a_job_that_is_named_like_an_id_shows_its_own_log() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  setup: {runs-on: host, steps: [{run: echo in setup}]}
  job-1: {runs-on: host, needs: setup, steps: [{run: echo in first}]}
  job-2: {runs-on: host, needs: job-1, steps: [{run: 'echo in second; exit 1'}]}
",
    );
    let said = place.run(&["run", "p.yml"]).assert_exit(1).to_string();
    let hint = said.lines().find_map(|it| it.trim().strip_prefix("full log: stead ")).unwrap();
    place.run(&Vec::from_iter(hint.split(' '))).assert_contains("in second");
}
