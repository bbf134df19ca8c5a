//! Tests JUnit report history and test splitting across matrix jobs, reusable workflow callers and
//! runs.

use serde_json::Value;

use crate::support::TestDir;

/// A step that writes a JUnit report in which the test `x` fails if `$OS` is `a`. If `$OS` equals
/// `$DOWN`, the step fails without a report.
const SUITE: &str = r#"
      - env: {DOWN: '${{ vars.DOWN }}', OS: '${{ matrix.os || inputs.os }}'}
        run: |
          test "$OS" != "$DOWN"
          echo "<testsuite><testcase name='x'>$([ $OS != a ] || echo '<failure/>')</testcase></testsuite>" >junit.xml
"#;

const CALLED: &str =
    "on: {workflow_call: {inputs: {os: {type: string}}}}\njobs:\n  t:\n    runs-on: host\n";

fn report(place: &TestDir) -> Value {
    serde_json::from_str(&place.run(&["tests", "--json"]).out).unwrap()
}

#[test]
fn a_test_is_not_flaky_for_a_run_in_which_its_broken_leg_left_no_report() {
    let place = TestDir::empty();
    let job = "runs-on: host\n    strategy: {fail-fast: false, matrix: {os: [a, b]}}";
    place.write("p.yml", format!("on: push\njobs:\n  t:\n    {job}\n    steps:{SUITE}"));
    for (down, code) in [("DOWN=", 0), ("DOWN=a", 1), ("DOWN=", 0)] {
        place.run(&["run", "p.yml", "--var", down]).assert_exit(code);
    }
    let test = &report(&place)["failed"][0];
    assert_eq!([&test["history"], &test["flaky"], &test["since"]], ["F.F", "", "run-1"], "{test}");
}

#[test]
fn history_merges_caller_matrix_jobs_in_any_order() {
    let place = TestDir::empty();
    place.write(".github/workflows/lib.yml", format!("{CALLED}    steps:{SUITE}"));
    let call = "uses: ./.github/workflows/lib.yml\n    with: {os: '${{ matrix.os }}'}\n    \
                strategy: {matrix: {os: '${{ fromJSON(vars.ALL) }}'}}";
    place.write(".github/workflows/ci.yml", format!("on: push\njobs:\n  c:\n    {call}\n"));
    for all in [r#"ALL=["a","b"]"#, r#"ALL=["b","a"]"#] {
        place.run(&["run", "--var", all]).assert_exit(0);
    }
    let report = report(&place);
    let test = &report["failed"][0];
    assert_eq!(report["passed"], 0, "{report}");
    assert_eq!([&test["job"], &test["history"], &test["flaky"]], ["c/t", "FF", ""], "{report}");
}

#[test]
fn a_report_that_was_written_a_moment_before_the_job_is_not_its_own() {
    let place = TestDir::empty();
    let cache = "with: {path: junit.xml, key: k}";
    let write = "echo '<testsuite><testcase name=\"x\"/></testsuite>' >junit.xml";
    place.write(
        "p.yml",
        format!(
            "on: push\njobs:\n  t:\n    runs-on: host\n    steps:\n      - run: {write}; touch -d '1 second ago' junit.xml\n      \
             - {{uses: actions/cache/save@v4, {cache}}}\n  u:\n    needs: t\n    runs-on: host\n    steps:\n      \
             - {{uses: actions/cache/restore@v4, {cache}}}\n      - run: |\n          test -f junit.xml; sed s/x/own/ junit.xml >own.xml\n"
        ),
    );
    place.run(&["run", "p.yml"]).assert_exit(0);
    let report = report(&place);
    let of_u = report["slowest"].as_array().unwrap().iter().filter(|it| it["job"] == "u");
    assert_eq!(Vec::from_iter(of_u.map(|it| &it["name"])), ["own"], "{report}");
}

#[test]
fn each_caller_has_its_own_test_split_and_cache_history() {
    let place = TestDir::empty();
    let steps = "    strategy: {matrix: {leg: [1, 2]}}\n    steps:\n      \
                 - {uses: steading/split@v1, with: {names: '${{ inputs.os }}'}}\n      \
                 - {run: echo $OS >out, env: {OS: '${{ inputs.os }}'}, x-steading: {cache: {inputs: [], outputs: [out]}}}\n";
    place.write(".github/workflows/lib.yml", format!("{CALLED}{steps}"));
    let call = "uses: ./.github/workflows/lib.yml";
    place.write(
        ".github/workflows/ci.yml",
        format!("on: push\njobs:\n  one: {{{call}, with: {{os: a}}}}\n  two: {{{call}, name: Two, with: {{os: b}}, needs: one}}\n"),
    );
    let said = place.run(&["run", "-v"]).assert_exit(0).to_string();
    let mut reasons = said.split("cache miss: ").skip(1);
    assert!(reasons.all(|it| it.starts_with("the step has no stored result")), "{said}");
}

/// A job that splits four tests, and prints `ran DB:TEST` for each test of its shard.
fn split_job(matrix: &str, with: &str) -> String {
    format!(
        "runs-on: host\n    strategy: {{fail-fast: false{matrix}}}\n    steps:\n      \
         - {{id: s, uses: steading/split@v1, with: {{names: \"a\\nb\\nc\\nd${{{{ matrix.more }}}}\", {with}}}}}\n      \
         - run: for t in ${{{{ steps.s.outputs.tests }}}}; do echo ran ${{{{ matrix.db }}}}:$t; done\n"
    )
}

const BY_SHARD: &str = "index: '${{ matrix.shard }}', total: 2";

#[test]
fn a_split_that_would_leave_tests_out_fails() {
    let place = TestDir::empty();
    let two_axes = ", matrix: {db: [x, y], shard: [0, 1]}";
    let by_job = "index: '${{ strategy.job-index }}', total: 4";
    let cases = [
        (two_axes, "", "more than one axis (`db`, `shard`)"),
        (", matrix: {db: [x], shard: [0, 1], include: [{db: y}]}", "", "more than one axis"),
        (two_axes, by_job, "are not as many as `total`"),
        (
            ", matrix: {db: [x, y], shard: [0, 1], exclude: [{db: y, shard: 1}]}",
            BY_SHARD,
            "as many",
        ),
        (", matrix: {shard: [0, 1]}", "total: 3", "are not as many as `total`"),
        (", matrix: {shard: [0, 1]}", "index: 1", "do not all have a different `index`"),
        (", matrix: {more: [1, 2]}", "", "have different lists of tests"),
        ("", "index: 0, total: 2", "the job has no matrix"),
    ];
    for (matrix, with, why) in cases {
        place.write("p.yml", format!("on: push\njobs:\n  t:\n    {}", split_job(matrix, with)));
        place.run(&["run", "p.yml", "-v"]).assert_exit(1).assert_contains(why);
    }
}

#[test]
fn every_group_of_shards_runs_each_test_once() {
    let place = TestDir::empty();
    let by_caller = split_job(", matrix: {db: [called]}", "index: '${{ inputs.os }}', total: 2");
    let (head, _) = CALLED.split_once("runs-on").unwrap();
    place.write(".github/workflows/lib.yml", format!("{head}{by_caller}"));
    // `include` adds variables to existing matrix jobs. `more` gives the `db: y` jobs a different
    // list of tests.
    let matrix = ", matrix: {db: [x, y], shard: [0, 1], include: [{db: y, more: 2}, {shard: 0, lint: true}]}";
    place.write(
        ".github/workflows/ci.yml",
        format!(
            "on: push\njobs:\n  t:\n    {}  c:\n    uses: ./.github/workflows/lib.yml\n    \
             strategy: {{matrix: {{shard: ['0', '1']}}}}\n    with: {{os: '${{{{ matrix.shard }}}}'}}\n",
            split_job(matrix, BY_SHARD)
        ),
    );
    let said = place.run(&["run", "-v"]).assert_exit(0).to_string();
    let mut ran = Vec::from_iter(said.lines().filter_map(|it| Some(it.split_once("| ran ")?.1)));
    ran.sort_unstable();
    let all = "called:a called:b called:c called:d x:a x:b x:c x:d y:a y:b y:c y:d2";
    assert_eq!(ran.join(" "), all, "{said}");
}

#[test]
fn reports_in_utf16_are_read_and_an_oversized_report_is_named() {
    let place = TestDir::empty();
    let script = r#"|
          report() { echo "<?xml version='1.0' encoding='UTF-16'?><testsuite><testcase name='é$1'><failure/></testcase></testsuite>"; }
          for it in UTF-16 UTF-16LE UTF-16BE; do report $it | iconv -f UTF-8 -t $it >$it.xml; done
          echo '<testsuite><testcase name="early"/><testcase name="cut"><system-out>' >0.xml; truncate -s 257M 0.xml"#;
    place.write(
        "p.yml",
        format!("on: push\njobs:\n  t:\n    runs-on: host\n    steps:\n      - run: {script}\n"),
    );
    let said = place.run(&["run", "p.yml", "-v"]).assert_exit(0);
    let report = report(&place);
    assert_eq!([&report["passed"], &report["failures"]], [1, 3], "{report}");
    assert_eq!(report["failed"][0]["name"], "éUTF-16");
    said.assert_contains("`./0.xml`: the job's reports exceed the limit of 256 MiB");
}
