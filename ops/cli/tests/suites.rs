//! What is told of the legs and callers of one job, from run to run.

use serde_json::Value;

use crate::support::Place;

/// `x` fails where `$OS` is `a`, which reports nothing if `$DOWN` is.
const SUITE: &str = r#"
      - env: {DOWN: '${{ vars.DOWN }}', OS: '${{ matrix.os || inputs.os }}'}
        run: |
          test "$OS" != "$DOWN"
          echo "<testsuite><testcase name='x'>$([ $OS != a ] || echo '<failure/>')</testcase></testsuite>" >junit.xml
"#;

const CALLED: &str =
    "on: {workflow_call: {inputs: {os: {type: string}}}}\njobs:\n  t:\n    runs-on: host\n";

fn report(place: &Place) -> Value {
    serde_json::from_str(&place.run(&["tests", "--json"]).out).unwrap()
}

#[test]
fn a_test_is_not_flaky_for_a_run_in_which_its_broken_leg_left_no_report() {
    let place = Place::empty();
    let job = "runs-on: host\n    strategy: {fail-fast: false, matrix: {os: [a, b]}}";
    place.write("p.yml", format!("on: push\njobs:\n  t:\n    {job}\n    steps:{SUITE}"));
    for (down, code) in [("DOWN=", 0), ("DOWN=a", 1), ("DOWN=", 0)] {
        place.run(&["run", "p.yml", "--var", down]).ended(code);
    }
    let test = &report(&place)["failed"][0];
    assert_eq!([&test["history"], &test["flaky"], &test["since"]], ["F.F", "", "run-1"], "{test}");
}

#[test]
fn a_test_is_one_in_all_legs_of_its_caller_whatever_their_order() {
    let place = Place::empty();
    place.write(".github/workflows/lib.yml", format!("{CALLED}    steps:{SUITE}"));
    let call = "uses: ./.github/workflows/lib.yml\n    with: {os: '${{ matrix.os }}'}\n    \
                strategy: {matrix: {os: '${{ fromJSON(vars.ALL) }}'}}";
    place.write(".github/workflows/ci.yml", format!("on: push\njobs:\n  c:\n    {call}\n"));
    for all in [r#"ALL=["a","b"]"#, r#"ALL=["b","a"]"#] {
        place.run(&["run", "--var", all]).ended(0);
    }
    let report = report(&place);
    let test = &report["failed"][0];
    assert_eq!(report["passed"], 0, "{report}");
    assert_eq!([&test["job"], &test["history"], &test["flaky"]], ["c/t", "FF", ""], "{report}");
}

#[test]
fn a_report_that_was_written_a_moment_before_the_job_is_not_its_own() {
    let place = Place::empty();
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
    place.run(&["run", "p.yml"]).ended(0);
    let report = report(&place);
    let of_u = report["slowest"].as_array().unwrap().iter().filter(|it| it["job"] == "u");
    assert_eq!(Vec::from_iter(of_u.map(|it| &it["name"])), ["own"], "{report}");
}

#[test]
fn each_caller_has_its_own_deal_and_its_own_last_run() {
    let place = Place::empty();
    let steps = "    strategy: {matrix: {leg: [1, 2]}}\n    steps:\n      \
                 - {uses: steading/split@v1, with: {names: '${{ inputs.os }}'}}\n      \
                 - {run: echo $OS >out, env: {OS: '${{ inputs.os }}'}, x-steading: {cache: {inputs: [], outputs: [out]}}}\n";
    place.write(".github/workflows/lib.yml", format!("{CALLED}{steps}"));
    let call = "uses: ./.github/workflows/lib.yml";
    place.write(
        ".github/workflows/ci.yml",
        format!("on: push\njobs:\n  one: {{{call}, with: {{os: a}}}}\n  two: {{{call}, name: Two, with: {{os: b}}, needs: one}}\n"),
    );
    let said = place.run(&["run", "-v"]).ended(0).to_string();
    assert!(
        !said.contains("cache miss") && !said.contains("split a different list of tests"),
        "{said}"
    );
}
