//! Tests how the CLI reports job outcomes: failure excerpts, timeouts, skips, allowed failures and
//! deployment URLs.

use std::process::Command;

use serde_json::json;

use crate::support::TestDir;

#[test]
fn the_log_that_is_offered_is_that_of_the_job_that_failed() {
    let place = TestDir::empty();
    let job =
        |name: &str, run: &str| format!("{{name: {name}, runs-on: host, steps: [run: '{run}']}}");
    let jobs = [
        ("a", job("Twin", "echo good")),
        ("b", job("Twin", "echo b; false")),
        ("c", job(r#""two\nlines""#, "echo c; false")),
        ("d", job("Alone", "echo d; false")),
    ];
    let jobs = Vec::from_iter(jobs.map(|(key, job)| format!("{key}: {job}"))).join(", ");
    place.write("p.yml", format!("on: push\njobs: {{{jobs}}}"));
    let said = place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("run-1 Alone --step 1");
    let offered = said.out.lines().filter_map(|it| it.strip_prefix("  full log: stead "));
    let logs = offered.map(|it| place.run(&Vec::from_iter(it.split(' '))).assert_exit(0).out);
    let mut first = Vec::from_iter(logs.map(|log| log.lines().next().unwrap().to_owned()));
    first.sort();
    assert_eq!(first, ["b", "c", "d"]);
}

#[test]
fn the_last_lines_of_an_action_are_those_of_its_step_that_failed() {
    let place = TestDir::empty();
    let steps =
        "[{shell: sh, run: 'echo the cause; exit 9'}, {if: always(), shell: sh, run: seq 60}]";
    place.write("tool/action.yml", format!("name: x\nruns: {{using: composite, steps: {steps}}}"));
    let steps = "[uses: actions/checkout@v6, uses: ./tool]";
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: {steps}}}}}"));
    let said = place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("    the cause\n");
    assert!(!said.out.contains("    60\n"), "{said}");
}

#[test]
fn logs_and_explanations_tell_of_a_time_out_a_skip_and_a_failure_that_is_allowed() {
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push
jobs:
  late: {runs-on: host, timeout-minutes: 0.01, steps: [run: exec tail -f /dev/null]}
  soft: {runs-on: host, continue-on-error: true, steps: [run: 'false']}
  idle: {runs-on: host, if: false, steps: [run: 'true']}",
    );
    place.run(&["run", "p.yml"]).assert_exit(1);
    place
        .run(&["logs", "late"])
        .assert_exit(0)
        .assert_contains("job timed out after 600ms (`timeout-minutes: 0.01`)");
    place.run(&["logs", "idle"]).assert_exit(0).assert_contains("the job has no log");
    place
        .run(&["explain", "soft"])
        .assert_exit(0)
        .assert_contains("allowed by `continue-on-error`");
    assert_eq!(place.run(&["explain", "soft", "--json"]).json()["allowed"], true);
}

#[test]
fn unstarted_matrix_job_is_not_reported_as_a_lost_log() {
    let place = TestDir::empty();
    let job = "runs-on: host, strategy: {matrix: {n: [1, 2, 3]}}, steps: [run: 'false']";
    place.write("p.yml", format!("on: push\njobs: {{a: {{{job}}}}}"));
    let said = place.run(&["run", "p.yml", "--slots", "1"]).assert_exit(1);
    let logs = place.run(&["logs"]).assert_exit(0);
    for loss in ["no longer available", "ended without a result"] {
        assert!(!logs.err.contains(loss), "{logs}\n{said}");
    }
}

#[test]
fn a_log_without_a_line_is_said_to_be_empty() {
    let place = TestDir::empty();
    for (script, is_empty) in [("true", true), ("echo", false)] {
        place.write(
            "p.yml",
            format!("on: push\njobs: {{a: {{runs-on: host, steps: [run: '{script}']}}}}"),
        );
        place.run(&["run", "p.yml"]).assert_exit(0);
        let said = place.run(&["logs"]).assert_exit(0);
        assert_eq!(said.err.contains("the log is empty"), is_empty, "{said}");
    }
}

#[test]
fn failure_excerpt_renders_workflow_commands_without_duplicates() {
    let place = TestDir::empty();
    let script = "echo ::notice::far above; seq 40; echo ::group::Schema; echo ::error::it is old; \
                  echo ::endgroup::; echo '::warning file=a.c,line=3::unused'; exit 4";
    place.write("p.yml", format!("on: push\njobs:\n  a:\n    runs-on: host\n    steps:\n      - {{name: Check, run: \"{script}\"}}"));
    let said = place.run(&["run", "p.yml"]).assert_exit(1);
    let said = said.assert_contains("a: notice: far above\na: warning: a.c:3: unused\n");
    let said = said.assert_contains(
        "    40\n    ▸ Schema\n    error: it is old\n    warning: unused\n  full log:",
    );
    for once in ["it is old", "exit code 4"] {
        assert_eq!(said.out.matches(once).count(), 1, "{said}");
    }
}

#[test]
fn a_job_that_has_deployed_says_where_unless_that_is_secret() {
    let place = TestDir::empty();
    let job = |url: &str, end: &str| {
        let step = format!("{{id: up, run: 'echo host=v7.example.com >>$GITHUB_OUTPUT; {end}'}}");
        format!("{{runs-on: host, environment: {{name: dev, url: \"{url}\"}}, steps: [{step}]}}")
    };
    let known = "https://${{ steps.up.outputs.host }}/";
    for (job, code, urls, told) in [
        (
            job(known, "true"),
            0,
            json!({"job-1": "https://v7.example.com/"}),
            "  url: https://v7.example.com/\n",
        ),
        (job(known, "false"), 1, json!({}), "exit code 1"),
        (
            job(known, "echo ::add-mask::v7.example"),
            0,
            json!({}),
            "skipped `environment.url`: it may contain a secret",
        ),
        (
            job("${{ fromJSON(steps.up.outputs.host) }}", "true"),
            0,
            json!({}),
            "skipped `environment.url`",
        ),
    ] {
        place.write("p.yml", format!("on: push\njobs: {{a: {job}}}"));
        let said = place.run(&["run", "p.yml", "--environment", "dev", "--json"]);
        assert_eq!(said.assert_exit(code).assert_contains(told).json()["urls"], urls, "{job}");
    }
}

#[test]
fn only_a_run_of_a_clone_of_githubs_is_warned_of_keys_that_github_refuses() {
    const WARNING: &str = "GitHub rejects a workflow that contains `x-steading`";
    let place = TestDir::empty();
    let job = "runs-on: host, x-steading: {retry: 1}, steps: [run: 'true']";
    place.write(".github/workflows/ci.yml", format!("on: push\njobs: {{a: {{{job}}}}}"));
    let git = |words: &[&str]| {
        assert!(
            Command::new("git").args(words).current_dir(place.path()).status().unwrap().success()
        );
    };
    git(&["init", "--quiet"]);
    for (remote, is_warned) in
        [("git@github.com:acme/web", true), ("git@forge.example:acme/web", false)]
    {
        git(&["config", "remote.origin.url", remote]);
        let said = place.run(&["run"]).assert_exit(0);
        assert_eq!(said.err.contains(WARNING), is_warned, "{said}");
        place.run(&["lint"]).assert_exit(0).assert_contains(WARNING);
    }
}
