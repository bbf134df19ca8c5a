//! `stead logs` of jobs that have not begun, and of those that a call has.

use std::process::Stdio;

use crate::farm::Farm;
use crate::support::{Place, Said, wait_for};

#[test]
fn a_job_that_waits_is_told_of_and_holds_up_no_other_log() {
    let (farm, place) = (Farm::start(), Place::empty());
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
    let run = |words: &[&str]| Said::of(stead(words).output().unwrap());
    run(&["submit", "p.yml"]).ended(0);
    for name in ["last", "The end"] {
        run(&["logs", "1", name]).ended(0).said("it waits for the jobs that it needs: g");
    }
    run(&["logs", "1", "lost"]).ended(2).said("has no job `lost`");
    run(&["logs", "-f", "1", "never"]).ended(0).said("no step has run");
    let logs = stead(&["logs", "-f", "1"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let said = wait_for(logs.unwrap(), &["hello"], || drop(run(&["cancel", "1"]).ended(0)));
    said.ended(0).said("`g` waits: ");
}

#[test]
fn a_caller_stands_for_the_jobs_that_it_calls() {
    let place = Place::empty();
    let job = |word| format!("runs-on: host, steps: [run: echo {word}]");
    let (t, u) = (job("one"), job("two"));
    let called = format!("on: workflow_call\njobs: {{t: {{{t}}}, u: {{needs: t, {u}}}}}");
    place.write(".github/workflows/lib.yml", called);
    place.write(
        ".github/workflows/ci.yml",
        "on: push\njobs: {call: {uses: ./.github/workflows/lib.yml}}",
    );
    place.run(&["run"]).ended(0);
    for verb in ["logs", "explain"] {
        place.run(&[verb, "1", "call"]).ended(0).said("call / t").said("call / u");
    }
    let said = place.run(&["logs", "-f", "1", "job-1"]).ended(0).said("one");
    assert!(!said.out.contains("==="), "one that is called is no call: {said}");
}

#[test]
fn a_called_job_that_is_to_come_is_known_and_so_is_a_caller_with_legs_by_its_name() {
    let (farm, place) = (Farm::start(), Place::empty());
    let job = "runs-on: gpu, steps: [run: 'true']";
    let called = format!("on: workflow_call\njobs: {{t: {{{job}}}, u: {{needs: t, {job}}}}}");
    place.write(".github/workflows/lib.yml", called);
    let (uses, legs) = ("uses: ./.github/workflows/lib.yml", "strategy: {matrix: {to: [x, y]}}");
    let jobs = format!("call: {{{uses}}}, dep: {{name: Deploy, {legs}, {uses}}}");
    place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{{jobs}}}"));
    let run = |words: &[&str]| place.run(&[words, &["--coordinator", &farm.endpoint]].concat());
    run(&["submit"]).ended(0);
    run(&["logs", "1", "call/u"]).ended(0).said("it has not called such a job so far");
    assert!(!run(&["explain", "1", "call/t"]).ended(0).out.contains("so far"));
    run(&["logs", "1", "Deploy"]).ended(0).said("it has no log: no step has run");
}

#[test]
fn the_name_of_a_matrix_means_its_legs_to_every_verb() {
    let place = Place::empty();
    let job = "runs-on: host, steps: [run: 'echo said >$GITHUB_STEP_SUMMARY']";
    let legs = "strategy: {matrix: {on: [x, y]}}";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{t: {{name: Test, {legs}, {job}}}, other: {{{job}}}}}"),
    );
    place.run(&["run", "p.yml"]).ended(0);
    for verb in ["logs", "explain", "summary"] {
        let said = place.run(&[verb, "1", "Test"]).ended(0).said("Test (x)").said("Test (y)");
        assert!(!said.out.contains("other"), "{said}");
    }
}
