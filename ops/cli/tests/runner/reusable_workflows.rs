//! Tests retries, matrices, concurrency groups and skipped jobs in calls to reusable workflows.

use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir};

/// Builds a reusable workflow from the opening text of each job's YAML mapping. The `build` job
/// fails on the first attempt when the input `n` is `a`.
fn reusable_workflow(jobs: &[&str]) -> String {
    let step = "test $GITHUB_JOB-${{ inputs.n }}-$GITHUB_RUN_ATTEMPT != build-a-1";
    let job = |begin: &&str| match begin.contains("uses") {
        true => format!("  {begin}, with: {{n: '${{{{ inputs.n }}}}'}}}}\n"),
        false => format!("  {begin}, runs-on: ubuntu-latest, steps: [run: '{step}']}}\n"),
    };
    let jobs: String = jobs.iter().map(job).collect();
    format!("on: {{workflow_call: {{inputs: {{n: {{type: string}}}}}}}}\njobs:\n{jobs}")
}

fn run(place: &TestDir, strategy: &str) -> CommandOutput {
    let calls = "uses: ./.github/workflows/p.yml, with: {n: '${{ matrix.n }}'}";
    let last = "last: {needs: d, runs-on: ubuntu-latest, steps: [run: echo]}";
    let jobs = format!("  d: {{strategy: {{{strategy}}}, {calls}}}\n  {last}");
    place.write("src/ci.yml", format!("on: push\njobs:\n{jobs}\n"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data", "--slots", "2"])
}

fn retry(place: &TestDir) -> CommandOutput {
    place.run(&["retry", "--data-dir", "data"])
}

/// Returns the names of the jobs that ran, in the order in which they finished.
fn did(said: &CommandOutput) -> Vec<&str> {
    let ended =
        said.out.lines().chain(said.err.lines()).filter_map(|it| it.strip_prefix(['✓', '✗']));
    ended.filter_map(|line| line.trim_start().split("  ").next()).collect()
}

/// For each prefix in `begins`, returns the last word of every finished job name with that prefix,
/// joined by spaces.
fn ran(said: &CommandOutput, begins: &[&str]) -> Vec<String> {
    let of = |begin: &&str| {
        let names = did(said).into_iter().filter(|name| name.starts_with(begin));
        names.filter_map(|name| name.rsplit(' ').next()).collect::<Vec<_>>().join(" ")
    };
    begins.iter().map(of).collect()
}

#[test]
fn retry_runs_jobs_skipped_by_fail_fast_in_order() {
    let place = TestDir::empty();
    let jobs = [
        "ci: {uses: ./.github/workflows/ci.yml",
        "report: {needs: ci, if: always()",
        "deploy: {needs: [ci, report], if: \"always() && needs.ci.result == 'success'\"",
        "tidy: {needs: deploy, if: always(), uses: ./.github/workflows/tidy.yml",
    ];
    // The build of matrix entry `b` waits until a later job has observed that the build of entry
    // `a` failed.
    let shared = crate::support::job_visible_dir();
    let known = shared.path().join("known").display().to_string();
    let tells = format!("run: 'touch {known}; ");
    let waits =
        format!("run: 'until [ ${{{{ inputs.n }}}} = a -o -e {known} ]; do sleep 0.05; done; ");
    place.write("src/.github/workflows/p.yml", reusable_workflow(&jobs).replace("run: '", &tells));
    let ci = reusable_workflow(&["build: {name: build", "test: {needs: build"]);
    place.write("src/.github/workflows/ci.yml", ci.replace("run: '", &waits));
    place.write("src/.github/workflows/tidy.yml", reusable_workflow(&["down: {name: down"]));
    let said = run(&place, "matrix: {n: [a, b]}")
        .assert_exit(1)
        .assert_contains("another matrix job failed and `fail-fast` is enabled");
    assert_eq!(
        ran(&said, &["d (a)", "d (b)", "last"]),
        ["build report down", "build report down", ""]
    );
    let said = retry(&place).assert_exit(0);
    let all = "build test report deploy down";
    assert_eq!(ran(&said, &["d (a)", "d (b)", "last"]), [all, all, "last"]);
}

#[test]
fn max_parallel_applies_to_retried_calls() {
    let place = TestDir::empty();
    let text = reusable_workflow(&["build: {name: build", "deploy: {needs: build"]);
    place.write("src/.github/workflows/p.yml", text.replace("-${{ inputs.n }}-$", "-a-$"));
    run(&place, "max-parallel: 1, fail-fast: false, matrix: {n: [a, b]}").assert_exit(1);
    let said = retry(&place).assert_exit(0);
    assert_eq!(
        did(&said),
        ["d (a) / build", "d (a) / deploy", "d (b) / build", "d (b) / deploy", "last"],
        "{said}"
    );
}

#[test]
fn omitted_deployment_skips_dependents_but_a_false_condition_does_not() {
    for (staging, last) in [("environment: staging", ""), ("if: false", "last")] {
        let place = TestDir::empty();
        let staging = format!("staging: {{needs: build, {staging}");
        place.write(
            "src/.github/workflows/p.yml",
            reusable_workflow(&["build: {name: build", &staging]),
        );
        let said = run(&place, "matrix: {n: [b]}").assert_exit(0);
        assert_eq!(ran(&said, &["d (b)", "last"]), ["build", last]);
    }
}

#[test]
fn a_retry_knows_what_a_job_with_a_very_long_key_needs() {
    let place = TestDir::empty();
    let long = "j".repeat(99);
    let inner = format!("{long}: {{uses: ./.github/workflows/q.yml");
    place.write("src/.github/workflows/p.yml", reusable_workflow(&[&inner]));
    let test = format!("{long}: {{needs: build, name: test");
    place.write("src/.github/workflows/q.yml", reusable_workflow(&["build: {name: build", &test]));
    run(&place, "matrix: {n: [a]}").assert_exit(1);
    let said = retry(&place).assert_exit(0).assert_contains("jobs: 3 succeeded");
    assert_eq!(did(&said).last(), Some(&"last"), "{said}");
}

#[test]
fn retry_reevaluates_expressions_that_use_run_attempt() {
    let place = TestDir::empty();
    let job = |more: &str| format!("{{runs-on: ubuntu-latest, {more}, steps: [run: 'false']}}");
    let soft = job("continue-on-error: '${{ github.run_attempt == 1 }}'");
    let first = job("if: github.run_attempt == 1");
    place.write("src/ci.yml", format!("on: push\njobs: {{soft: {soft}, first: {first}}}"));
    place
        .run(&["run", "src/ci.yml", "--data-dir", "data"])
        .assert_exit(1)
        .assert_contains("failed: first");
    assert_eq!(did(&retry(&place).assert_exit(1).assert_contains("failed: soft")), ["soft"]);
}

#[test]
fn a_matrix_or_call_that_a_retry_skips_keeps_its_earlier_logs() {
    let place = TestDir::empty();
    let job = |more: &str, run: &str| {
        format!("{{runs-on: ubuntu-latest, {more}, steps: [run: '{run}']}}")
    };
    let reusable_workflow = job("name: inner", "echo from the call");
    place.write(
        "src/.github/workflows/p.yml",
        format!("on: workflow_call\njobs: {{it: {reusable_workflow}}}"),
    );
    let alert = "needs: flaky, if: failure()";
    let flaky = job("name: flaky", "test $GITHUB_RUN_ATTEMPT = 2");
    let legs = job(
        &format!("{alert}, strategy: {{matrix: {{n: [1, 2]}}}}"),
        "echo from leg ${{ matrix.n }}",
    );
    let call = format!("{{{alert}, uses: ./.github/workflows/p.yml}}");
    place.write(
        "src/ci.yml",
        format!("on: push\njobs: {{flaky: {flaky}, legs: {legs}, call: {call}}}"),
    );
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).assert_exit(1);
    retry(&place).assert_exit(0);
    place
        .run(&["logs", "run-1", "legs", "--data-dir", "data"])
        .assert_exit(0)
        .assert_contains("pass `--attempt 1`");
    let logs = place.run(&["logs", "run-1", "--attempt", "1", "--data-dir", "data"]).assert_exit(0);
    logs.assert_contains("from leg 1")
        .assert_contains("from leg 2")
        .assert_contains("from the call");
}

#[test]
fn all_jobs_of_a_call_that_run_again_are_given_the_same_attempt() {
    let place = TestDir::empty();
    let jobs = reusable_workflow(&["build: {name: build", "test: {needs: build, name: test"]);
    place.write("src/.github/workflows/p.yml", jobs.replace("!= build-a-1", "= $GITHUB_JOB-2-2"));
    let call = "{uses: ./.github/workflows/p.yml, with: {n: '${{ github.run_attempt }}'}}";
    place.write("src/ci.yml", format!("on: push\njobs: {{d: {call}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).assert_exit(1);
    assert_eq!(did(&retry(&place).assert_exit(0)).len(), 2);
}

#[test]
fn finished_call_keeps_its_outputs_across_retries() {
    let place = TestDir::empty();
    let on = "on:
  workflow_call:
    inputs: {tag: {type: string, default: 'own-${{ github.run_attempt }}'}, works: {type: number}}
    outputs: {tag: {value: '${{ inputs.tag }}/${{ github.run_attempt }}'}}
jobs:
";
    let build = "  build:
    runs-on: ubuntu-latest
    steps: [run: 'test $GITHUB_RUN_ATTEMPT = ${{ inputs.works }} && echo built ${{ inputs.tag }}']
";
    let ship = "  first: {uses: ./.github/workflows/build.yml, with: {tag: '${{ inputs.tag }}', works: 1}}
  second: {uses: ./.github/workflows/build.yml, with: {works: 2}}
  test: {runs-on: ubuntu-latest, steps: [run: test $GITHUB_RUN_ATTEMPT = 3]}
  ship:
    needs: [first, second, test]
    runs-on: ubuntu-latest
    steps: [run: 'echo ships ${{ needs.first.outputs.tag }} ${{ needs.second.outputs.tag }} as ${{ inputs.tag }}']
";
    place.write("src/.github/workflows/build.yml", format!("{on}{build}"));
    place.write("src/.github/workflows/ship.yml", format!("{on}{ship}"));
    let call = "{uses: ./.github/workflows/ship.yml, with: {tag: 'v-${{ github.run_attempt }}'}}";
    place.write("src/ci.yml", format!("on: push\njobs: {{d: {call}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).assert_exit(1);
    retry(&place).assert_exit(1);
    retry(&place).assert_exit(0);
    let logs = place.run(&["logs", "1", "--data-dir", "data"]).assert_exit(0);
    logs.assert_contains("built v-1")
        .assert_contains("built own-2")
        .assert_contains("ships v-1/1 own-2/2 as v-3");
}

#[test]
fn retry_is_rejected_if_a_calls_attempt_cannot_be_tracked() {
    let (place, id) = (TestDir::empty(), "x".repeat(70));
    let calls = format!("{id}: {{uses: ./.github/workflows/q.yml");
    place.write("src/.github/workflows/p.yml", reusable_workflow(&[&calls]));
    place.write("src/.github/workflows/q.yml", reusable_workflow(&[&format!("{id}: {{name: it")]));
    let call = "{uses: ./.github/workflows/p.yml, with: {n: '${{ github.run_attempt }}'}}";
    let fails = "{runs-on: ubuntu-latest, steps: [run: 'false']}";
    place.write("src/ci.yml", format!("on: push\njobs: {{{id}: {call}, b: {fails}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).assert_exit(1);
    retry(&place).assert_exit(2).assert_contains("start a new run");
}

#[test]
fn retry_keeps_a_call_matrix_while_any_of_its_jobs_is_kept() {
    let retried = |first: &str| {
        let place = TestDir::empty();
        place.write(
            "src/.github/workflows/p.yml",
            reusable_workflow(&["build: {name: build", "test: {needs: build"]),
        );
        let legs = format!(r#"fromJSON(github.run_attempt == 1 && ''{first}'' || ''["c"]'')"#);
        run(&place, &format!("fail-fast: false, matrix: {{n: '${{{{ {legs} }}}}'}}"))
            .assert_exit(1);
        did(&retry(&place).assert_exit(0)).join(", ")
    };
    assert_eq!(
        retried(r#"["b", "a"]"#),
        "d (b) / build, d (b) / test, d (a) / build, d (a) / test, last"
    );
    assert_eq!(retried(r#"["a"]"#), "d (c) / build, d (c) / test, last");
}

#[test]
fn retry_keeps_earlier_logs_of_replanned_jobs() {
    let place = TestDir::empty();
    let job = |more: &str, script: &str| {
        format!("{{runs-on: ubuntu-latest, {more} steps: [{{name: Its step, run: '{script}'}}]}}")
    };
    let build = job("", "test $GITHUB_RUN_ATTEMPT = 2");
    let report = job("needs: build, if: always(),", "echo report-$GITHUB_RUN_ATTEMPT");
    let junit =
        r#"echo "<testsuite><testcase name=\"a\"><failure/></testcase></testsuite>" >junit.xml"#;
    let named = "name: 'alarm on ${{ github.event_name }}', needs: build, if: failure(),";
    let alarm = job(named, &format!("echo ::warning::alarm-$GITHUB_RUN_ATTEMPT; {junit}"));
    let jobs = format!("{{build: {build}, report: {report}, alarm: {alarm}}}");
    place.write("src/ci.yml", format!("on: push\njobs: {jobs}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).assert_exit(1);
    let ask = |words: &[&str]| place.run(&[words, &["--data-dir", "data"]].concat()).assert_exit(0);
    ask(&["tests", "1"]).assert_contains("1 failed");
    let said = retry(&place).assert_exit(0);
    assert!(
        did(&said) == ["build", "report"] && !said.to_string().contains(": succeeded"),
        "{said}"
    );
    assert!(!ask(&["tests", "1"]).out.contains("1 failed"));
    let now = ask(&["logs", "1"]).assert_contains("report-2").out;
    assert!(!now.contains("report-1") && !now.contains("alarm"), "{now}");
    ask(&["logs", "1", "--attempt", "1"]).assert_contains("report-1").assert_contains("alarm-1");
    ask(&["logs", "1", "alarm", "--attempt", "1"]).assert_contains("step 1 Its step");
    ask(&["logs", "1", "alarm"]).assert_contains("was skipped").assert_contains("--attempt 1");
    assert!(ask(&["explain", "1", "report"]).out.trim_end().ends_with(": succeeded"));
}

#[test]
fn retry_reacquires_the_concurrency_group_only_for_unfinished_calls() {
    let place = TestDir::empty();
    let jobs = reusable_workflow(&["first: {name: first", "build: {needs: first"]);
    place.write("src/.github/workflows/p.yml", format!("concurrency: ${{{{ inputs.n }}}}\n{jobs}"));
    let said = run(&place, "fail-fast: false, matrix: {n: [a, b]}").assert_exit(1);
    assert_eq!(ran(&said, &["d (a)", "d (b)"]), ["concurrency first build"; 2]);
    let said = retry(&place).assert_exit(0);
    assert_eq!(ran(&said, &["d (a)", "d (b)"]), ["first concurrency build", "first build"]);
}

#[test]
fn concurrency_group_serializes_whole_calls_including_cleanup_jobs() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let shared = crate::support::job_visible_dir();
    let job = |more: &str| {
        let does = "cd $AT; echo $GITHUB_RUN_ID$GITHUB_JOB >> did; until [ -e $GITHUB_RUN_ID$GITHUB_JOB ]; do sleep 0.05; done; echo ok >> did";
        format!("{{{more}runs-on: ubuntu-latest, steps: [run: '{does}']}}")
    };
    let (a, b, tidy) = (job(""), job("needs: a, "), job("needs: b, if: always(), "));
    let head = format!("on: workflow_call\nenv: {{AT: '{}'}}", shared.path().display());
    place.write(
        ".github/workflows/p.yml",
        format!("{head}\njobs: {{a: {a}, b: {b}, tidy: {tidy}}}"),
    );
    let group = "{group: g, cancel-in-progress: '${{ github.run_id == 3 }}'}";
    place.write(
        "ci.yml",
        format!("on: push\njobs: {{d: {{uses: ./.github/workflows/p.yml, concurrency: {group}}}}}"),
    );
    let say = |words: &[&str]| place.run(&[words, &["--coordinator", &farm.endpoint]].concat());
    let did = || {
        std::fs::read_to_string(shared.path().join("did")).unwrap_or_default().replace('\n', " ")
    };
    let allow = |jobs: &str| {
        jobs.split(' ').for_each(|it| std::fs::write(shared.path().join(it), "").unwrap())
    };
    // No sleep is needed, because each poll starts a process.
    let until = |run: &str, is_so: &dyn Fn() -> bool| {
        let end = std::time::Instant::now() + std::time::Duration::from_secs(120);
        while !is_so() {
            let said = say(&["explain", run]);
            assert!(std::time::Instant::now() < end, "{said}{}", did());
        }
    };

    say(&["submit", "ci.yml"]).assert_exit(0);
    until("1", &|| did().contains("1a"));
    say(&["submit", "ci.yml"]).assert_exit(0);
    until("2", &|| say(&["explain", "2"]).out.contains("group `g`"));
    allow("1a 1b");
    until("1", &|| did().contains("1tidy"));
    say(&["cancel", "1"]).assert_exit(0);
    allow("1tidy");
    until("2", &|| did().contains("2a"));
    allow("2tidy 3a 3b 3tidy");
    say(&["submit", "--wait", "ci.yml"]).assert_exit(0);
    assert_eq!(did(), "1a ok 1b ok 1tidy ok 2a 2tidy ok 3a ok 3b ok 3tidy ok ");
    say(&["watch", "2"]).assert_contains("run-2: cancelled");
}

#[test]
fn retry_requires_redeploy_unless_the_deployment_follows_the_failure() {
    let run = |audit: &str, deploy: &str| {
        let place = TestDir::empty();
        let (on, once) = ("runs-on: ubuntu-latest", "steps: [run: test $GITHUB_RUN_ATTEMPT = 2]");
        let jobs = [
            format!("audit: {{{audit}{on}, {once}}}"),
            format!("notes: {{needs: audit, if: always(), {on}, steps: [run: echo]}}"),
            format!(
                "deploy: {{{deploy}needs: notes, environment: prod, {on}, steps: [run: echo]}}"
            ),
            format!("smoke: {{needs: deploy, {on}, {once}}}"),
        ];
        place.write("ci.yml", format!("on: push\njobs:\n  {}\n", jobs.join("\n  ")));
        place.run(&["run", "ci.yml", "--data-dir", "data", "--environment", "prod"]).assert_exit(1);
        place
    };
    let named = "already succeeded may run again: `deploy`, `notes`";

    let place = run("continue-on-error: true, ", "");
    let refused = retry(&place)
        .assert_exit(2)
        .assert_contains("would re-run `deploy`")
        .assert_contains("`prod`");
    assert!(did(&refused).is_empty());
    refused.assert_contains("`stead retry run-1 --redeploy --data-dir data`");
    let said = place.run(&["retry", "run-1", "--redeploy", "--data-dir", "data"]).assert_exit(0);
    assert_eq!(did(&said.assert_contains(named)), ["audit", "notes", "deploy", "smoke"]);

    let said = retry(&run("", "if: always(), ")).assert_exit(0);
    assert_eq!(did(&said.assert_contains(named)), ["audit", "notes", "deploy", "smoke"]);
}
