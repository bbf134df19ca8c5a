//! Tests retries, matrices, concurrency groups and skipped jobs in calls to reusable workflows.

use crate::farm::Farm;
use crate::support::{Place, Said};

/// Builds a reusable workflow from the opening text of each job's YAML mapping. The `build` job
/// fails on the first attempt when the input `n` is `a`.
fn called(jobs: &[&str]) -> String {
    let step = "test $GITHUB_JOB-${{ inputs.n }}-$GITHUB_RUN_ATTEMPT != build-a-1";
    let job = |begin: &&str| match begin.contains("uses") {
        true => format!("  {begin}, with: {{n: '${{{{ inputs.n }}}}'}}}}\n"),
        false => format!("  {begin}, runs-on: ubuntu-latest, steps: [run: '{step}']}}\n"),
    };
    let jobs: String = jobs.iter().map(job).collect();
    format!("on: {{workflow_call: {{inputs: {{n: {{type: string}}}}}}}}\njobs:\n{jobs}")
}

fn run(place: &Place, strategy: &str) -> Said {
    let calls = "uses: ./.github/workflows/p.yml, with: {n: '${{ matrix.n }}'}";
    let last = "last: {needs: d, runs-on: ubuntu-latest, steps: [run: echo]}";
    let jobs = format!("  d: {{strategy: {{{strategy}}}, {calls}}}\n  {last}");
    place.write("src/ci.yml", format!("on: push\njobs:\n{jobs}\n"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data", "--slots", "2"])
}

fn retry(place: &Place) -> Said {
    place.run(&["retry", "--data-dir", "data"])
}

/// Returns the names of the jobs that ran, in the order in which they finished.
fn did(said: &Said) -> Vec<&str> {
    let ended =
        said.out.lines().chain(said.err.lines()).filter_map(|it| it.strip_prefix(['✓', '✗']));
    ended.filter_map(|line| line.trim_start().split("  ").next()).collect()
}

/// For each prefix in `begins`, returns the last word of every finished job name with that prefix,
/// joined by spaces.
fn ran(said: &Said, begins: &[&str]) -> Vec<String> {
    let of = |begin: &&str| {
        let names = did(said).into_iter().filter(|name| name.starts_with(begin));
        names.filter_map(|name| name.rsplit(' ').next()).collect::<Vec<_>>().join(" ")
    };
    begins.iter().map(of).collect()
}

#[test]
fn a_retry_does_what_fail_fast_held_back_and_in_its_order() {
    let place = Place::empty();
    let jobs = [
        "ci: {uses: ./.github/workflows/ci.yml",
        "report: {needs: ci, if: always()",
        "deploy: {needs: [ci, report], if: \"always() && needs.ci.result == 'success'\"",
        "tidy: {needs: deploy, if: always(), uses: ./.github/workflows/tidy.yml",
    ];
    // The build of matrix entry `b` waits until a later job has observed that the build of entry
    // `a` failed.
    let shared = crate::support::seen_by_jobs();
    let known = shared.path().join("known").display().to_string();
    let tells = format!("run: 'touch {known}; ");
    let waits =
        format!("run: 'until [ ${{{{ inputs.n }}}} = a -o -e {known} ]; do sleep 0.05; done; ");
    place.write("src/.github/workflows/p.yml", called(&jobs).replace("run: '", &tells));
    let ci = called(&["build: {name: build", "test: {needs: build"]);
    place.write("src/.github/workflows/ci.yml", ci.replace("run: '", &waits));
    place.write("src/.github/workflows/tidy.yml", called(&["down: {name: down"]));
    let said = run(&place, "matrix: {n: [a, b]}")
        .ended(1)
        .said("another matrix job failed and `fail-fast` is enabled");
    assert_eq!(
        ran(&said, &["d (a)", "d (b)", "last"]),
        ["build report down", "build report down", ""]
    );
    let said = retry(&place).ended(0);
    let all = "build test report deploy down";
    assert_eq!(ran(&said, &["d (a)", "d (b)", "last"]), [all, all, "last"]);
}

#[test]
fn calls_that_take_turns_do_so_when_they_are_retried() {
    let place = Place::empty();
    let text = called(&["build: {name: build", "deploy: {needs: build"]);
    place.write("src/.github/workflows/p.yml", text.replace("-${{ inputs.n }}-$", "-a-$"));
    run(&place, "max-parallel: 1, fail-fast: false, matrix: {n: [a, b]}").ended(1);
    let said = retry(&place).ended(0);
    assert_eq!(
        did(&said),
        ["d (a) / build", "d (a) / deploy", "d (b) / build", "d (b) / deploy", "last"],
        "{said}"
    );
}

#[test]
fn what_needs_a_call_is_left_out_with_a_job_of_that_but_not_for_one_that_skips_itself() {
    for (staging, last) in [("environment: staging", ""), ("if: false", "last")] {
        let place = Place::empty();
        let staging = format!("staging: {{needs: build, {staging}");
        place.write("src/.github/workflows/p.yml", called(&["build: {name: build", &staging]));
        let said = run(&place, "matrix: {n: [b]}").ended(0);
        assert_eq!(ran(&said, &["d (b)", "last"]), ["build", last]);
    }
}

#[test]
fn a_retry_knows_what_a_job_with_a_very_long_key_needs() {
    let place = Place::empty();
    let long = "j".repeat(99);
    let inner = format!("{long}: {{uses: ./.github/workflows/q.yml");
    place.write("src/.github/workflows/p.yml", called(&[&inner]));
    let test = format!("{long}: {{needs: build, name: test");
    place.write("src/.github/workflows/q.yml", called(&["build: {name: build", &test]));
    run(&place, "matrix: {n: [a]}").ended(1);
    let said = retry(&place).ended(0).said("jobs: 3 succeeded");
    assert_eq!(did(&said).last(), Some(&"last"), "{said}");
}

#[test]
fn a_retry_decides_anew_what_asks_for_the_attempt() {
    let place = Place::empty();
    let job = |more: &str| format!("{{runs-on: ubuntu-latest, {more}, steps: [run: 'false']}}");
    let soft = job("continue-on-error: '${{ github.run_attempt == 1 }}'");
    let first = job("if: github.run_attempt == 1");
    place.write("src/ci.yml", format!("on: push\njobs: {{soft: {soft}, first: {first}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1).said("failed: first");
    assert_eq!(did(&retry(&place).ended(1).said("failed: soft")), ["soft"]);
}

#[test]
fn a_matrix_or_call_that_a_retry_skips_keeps_its_earlier_logs() {
    let place = Place::empty();
    let job = |more: &str, run: &str| {
        format!("{{runs-on: ubuntu-latest, {more}, steps: [run: '{run}']}}")
    };
    let called = job("name: inner", "echo from the call");
    place
        .write("src/.github/workflows/p.yml", format!("on: workflow_call\njobs: {{it: {called}}}"));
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
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1);
    retry(&place).ended(0);
    place.run(&["logs", "run-1", "legs", "--data-dir", "data"]).ended(0).said("pass `--attempt 1`");
    let logs = place.run(&["logs", "run-1", "--attempt", "1", "--data-dir", "data"]).ended(0);
    logs.said("from leg 1").said("from leg 2").said("from the call");
}

#[test]
fn all_jobs_of_a_call_that_run_again_are_given_the_same_attempt() {
    let place = Place::empty();
    let jobs = called(&["build: {name: build", "test: {needs: build, name: test"]);
    place.write("src/.github/workflows/p.yml", jobs.replace("!= build-a-1", "= $GITHUB_JOB-2-2"));
    let call = "{uses: ./.github/workflows/p.yml, with: {n: '${{ github.run_attempt }}'}}";
    place.write("src/ci.yml", format!("on: push\njobs: {{d: {call}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1);
    assert_eq!(did(&retry(&place).ended(0)).len(), 2);
}

#[test]
fn a_call_that_has_ended_names_what_it_built_however_often_its_run_is_retried() {
    let place = Place::empty();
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
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1);
    retry(&place).ended(1);
    retry(&place).ended(0);
    let logs = place.run(&["logs", "1", "--data-dir", "data"]).ended(0);
    logs.said("built v-1").said("built own-2").said("ships v-1/1 own-2/2 as v-3");
}

#[test]
fn no_call_is_retried_that_cannot_be_told_its_attempt() {
    let (place, id) = (Place::empty(), "x".repeat(70));
    let calls = format!("{id}: {{uses: ./.github/workflows/q.yml");
    place.write("src/.github/workflows/p.yml", called(&[&calls]));
    place.write("src/.github/workflows/q.yml", called(&[&format!("{id}: {{name: it")]));
    let call = "{uses: ./.github/workflows/p.yml, with: {n: '${{ github.run_attempt }}'}}";
    let fails = "{runs-on: ubuntu-latest, steps: [run: 'false']}";
    place.write("src/ci.yml", format!("on: push\njobs: {{{id}: {call}, b: {fails}}}"));
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1);
    retry(&place).ended(2).said("start a new run");
}

#[test]
fn a_matrix_of_calls_keeps_its_legs_as_long_as_a_job_of_it_stays() {
    let retried = |first: &str| {
        let place = Place::empty();
        place.write(
            "src/.github/workflows/p.yml",
            called(&["build: {name: build", "test: {needs: build"]),
        );
        let legs = format!(r#"fromJSON(github.run_attempt == 1 && ''{first}'' || ''["c"]'')"#);
        run(&place, &format!("fail-fast: false, matrix: {{n: '${{{{ {legs} }}}}'}}")).ended(1);
        did(&retry(&place).ended(0)).join(", ")
    };
    assert_eq!(
        retried(r#"["b", "a"]"#),
        "d (b) / build, d (b) / test, d (a) / build, d (a) / test, last"
    );
    assert_eq!(retried(r#"["a"]"#), "d (c) / build, d (c) / test, last");
}

#[test]
fn a_retry_keeps_what_jobs_said_that_it_plans_anew() {
    let place = Place::empty();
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
    place.run(&["run", "src/ci.yml", "--data-dir", "data"]).ended(1);
    let ask = |words: &[&str]| place.run(&[words, &["--data-dir", "data"]].concat()).ended(0);
    ask(&["tests", "1"]).said("1 failed");
    let said = retry(&place).ended(0);
    assert!(
        did(&said) == ["build", "report"] && !said.to_string().contains(": succeeded"),
        "{said}"
    );
    assert!(!ask(&["tests", "1"]).out.contains("1 failed"));
    let now = ask(&["logs", "1"]).said("report-2").out;
    assert!(!now.contains("report-1") && !now.contains("alarm"), "{now}");
    ask(&["logs", "1", "--attempt", "1"]).said("report-1").said("alarm-1");
    ask(&["logs", "1", "alarm", "--attempt", "1"]).said("step 1 Its step");
    ask(&["logs", "1", "alarm"]).said("was skipped").said("--attempt 1");
    assert!(ask(&["explain", "1", "report"]).out.trim_end().ends_with(": succeeded"));
}

#[test]
fn a_retry_takes_the_group_of_a_call_again_but_only_of_one_that_has_work_left() {
    let place = Place::empty();
    let jobs = called(&["first: {name: first", "build: {needs: first"]);
    place.write("src/.github/workflows/p.yml", format!("concurrency: ${{{{ inputs.n }}}}\n{jobs}"));
    let said = run(&place, "fail-fast: false, matrix: {n: [a, b]}").ended(1);
    assert_eq!(ran(&said, &["d (a)", "d (b)"]), ["concurrency first build"; 2]);
    let said = retry(&place).ended(0);
    assert_eq!(ran(&said, &["d (a)", "d (b)"]), ["first concurrency build", "first build"]);
}

#[test]
fn calls_of_one_group_follow_each_other_whole_and_what_tidies_up_outlives_their_cancel() {
    let (farm, place) = (Farm::start(), Place::empty());
    let shared = crate::support::seen_by_jobs();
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

    say(&["submit", "ci.yml"]).ended(0);
    until("1", &|| did().contains("1a"));
    say(&["submit", "ci.yml"]).ended(0);
    until("2", &|| say(&["explain", "2"]).out.contains("group `g`"));
    allow("1a 1b");
    until("1", &|| did().contains("1tidy"));
    say(&["cancel", "1"]).ended(0);
    allow("1tidy");
    until("2", &|| did().contains("2a"));
    allow("2tidy 3a 3b 3tidy");
    say(&["submit", "--wait", "ci.yml"]).ended(0);
    assert_eq!(did(), "1a ok 1b ok 1tidy ok 2a 2tidy ok 3a ok 3b ok 3tidy ok ");
    say(&["watch", "2"]).said("run-2: cancelled");
}

#[test]
fn a_retry_names_what_it_repeats_and_deploys_again_unasked_only_behind_what_made_the_run_fail() {
    let run = |audit: &str, deploy: &str| {
        let place = Place::empty();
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
        place.run(&["run", "ci.yml", "--data-dir", "data", "--environment", "prod"]).ended(1);
        place
    };
    let named = "already succeeded may run again: `deploy`, `notes`";

    let place = run("continue-on-error: true, ", "");
    let refused = retry(&place).ended(2).said("would re-run `deploy`").said("`prod`");
    assert!(did(&refused).is_empty());
    refused.said("`stead retry run-1 --redeploy --data-dir data`");
    let said = place.run(&["retry", "run-1", "--redeploy", "--data-dir", "data"]).ended(0);
    assert_eq!(did(&said.said(named)), ["audit", "notes", "deploy", "smoke"]);

    let said = retry(&run("", "if: always(), ")).ended(0);
    assert_eq!(did(&said.said(named)), ["audit", "notes", "deploy", "smoke"]);
}
