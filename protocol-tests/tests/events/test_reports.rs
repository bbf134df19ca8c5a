//! Tests the features for users' test suites: splitting tests across matrix jobs by duration, and
//! detecting flaky tests from their history.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Site, workflow};

/// A workflow in which each matrix job reports its tests' durations, read from the file `times`,
/// and prints their sum.
const SPLIT: &str = r#"
on: push
jobs:
  test:
    runs-on: ubuntu-latest
    strategy: {max-parallel: 1, matrix: {leg: [1, 2, 3, 4]}}
    steps:
      - uses: actions/checkout@v4
      - {id: all, run: 'echo "names<<END" >>$GITHUB_OUTPUT; cut -d" " -f1 times >>$GITHUB_OUTPUT; echo END >>$GITHUB_OUTPUT'}
      - {id: mine, uses: steading/split@v1, with: {names: '${{ steps.all.outputs.names }}', files: '*.slow'}}
      - env: {MINE: '${{ steps.mine.outputs.lines }}'}
        run: |
          echo "$MINE" | sed 's/^/has /'
          echo "$MINE" | awk 'NR == FNR { time[$1] = $2; next } FNR == 1 { print "<testsuite>" >"junit.xml" }
            { sum += time[$1]; printf "<testcase classname=\"suite\" name=\"%s\" time=\"%f\"/>\n", $1, time[$1] >"junit.xml" }
            END { print "</testsuite>" >"junit.xml"; print "sum", sum }' times -
          test $GITHUB_RUN_ATTEMPT${FAILS}${{ matrix.leg }} != 1yes4
"#;

#[test]
fn tests_are_split_evenly_and_a_retry_keeps_the_split() {
    let site = Site::start(1);
    // A few tests take most of the time. Every fourth test is slow, so a round-robin split is
    // unbalanced.
    let times = |slow: u32| {
        (0..2_000_u32)
            .map(|it| {
                format!(
                    "t{it:04} {}\n",
                    if it % 4 == slow { 600.0 / f64::from(1 + it / 4) } else { 0.05 }
                )
            })
            .collect::<String>()
    };
    let legs = |run: u64| {
        let log = site.stead(&format!("logs {run}"));
        let has = Vec::from_iter(log.lines().filter_map(|it| it.strip_prefix("has ")));
        assert_eq!((has.len(), BTreeSet::from_iter(&has).len()), (2_001, 2_001));
        let sums = Vec::from_iter(
            log.lines().filter_map(|it| it.strip_prefix("sum ")?.parse::<f64>().ok()),
        );
        sums.iter().copied().fold(0.0, f64::max) / (sums.iter().sum::<f64>() / 4.0)
    };
    let first = legs(site.run(SPLIT, &[("times", &times(0)), ("new.slow", "")], ""));
    let run = site.run(SPLIT, &[], "--env FAILS=yes");
    let second = legs(run);
    println!("the longest leg by the mean: {first:.3} without times, {second:.3} with them");
    assert!(first > 3.0 && second <= 1.1);

    for _ in 0..2 {
        site.run(SPLIT, &[("times", &times(1))], "");
    }
    site.stead(&format!("retry {run}"));
    site.stead(&format!("watch {run}"));
    assert!((legs(run) - second).abs() < 1e-9);
    let spans = site.json()(&format!("/runs/{run}"))["timeline"]["jobs"][3]["spans"].take();
    assert!(
        spans[0]["kind"] == "KIND_REPEATED"
            && spans[0]["until_ms"].as_u64() > spans[0]["from_ms"].as_u64(),
        "{spans}"
    );
}

#[test]
fn a_test_that_fails_one_time_in_five_is_flaky_after_ten_runs_and_one_that_a_commit_broke_is_not() {
    let site = Site::start(1);
    let script = r#"n=$(cat commit); case_() { echo "<testcase classname='shop' name='$1' time='$2'>$(if [ $3 = 1 ]; then echo '<failure message="no"/>'; fi)</testcase>"; }
        mkdir -p build/results; { echo '<testsuite>'; case_ sound 0.1 0; case_ moody 0.2 $((n % 5 == 3)); case_ broken 0.3 $((n >= 7)); case_ mended 9 $((n >= 4 && n <= 5))
        echo '</testsuite>'; } >build/results/TEST-shop.xml
        sed s/sample/restored/ sample.xml >old.xml; touch -d '1 hour ago' old.xml"#;
    let sample = "<testsuite><testcase name='sample'><failure/></testcase></testsuite>";
    for commit in 1..=10 {
        site.run(
            &workflow("push", script),
            &[("commit", &commit.to_string()), ("sample.xml", sample)],
            "",
        );
    }
    let report: Value = serde_json::from_str(&site.stead("tests --project web --json")).unwrap();
    let names = |list: &str| {
        Vec::from_iter(report[list].as_array().unwrap().iter().map(|it| {
            format!("{} {}", it["name"].as_str().unwrap(), it["history"].as_str().unwrap())
        }))
    };
    assert_eq!(
        [names("flaky"), names("failed")],
        [["moody ..F....F.."], ["broken ......FFFF"]],
        "{report}"
    );
    assert_eq!(
        (names("slowest")[0].as_str(), &report["failed"][0]["since"]),
        ("mended ...FF.....", &"run-7".into())
    );
    assert!(site.stead("tests run-4").contains("failed   ...F  shop mended  since run-4: no\n"));
    assert!(site.stead("tests --project web --ref other").starts_with("no test results found"));
}

/// A job with unusual reports and file locations. Its first attempt cannot load a test file.
const ODD: &str = r#"
on: push
jobs:
  test:
    runs-on: ubuntu-latest
    strategy: {fail-fast: false, matrix: {leg: [1, 2]}}
    steps:
      - {uses: actions/checkout@v4, with: {path: in}}
      - {uses: github/codeql-action/upload-sarif@v3, with: {sarif_file: in}}
      - run: |
          echo "::warning file=$PWD/in/a.c,line=1::said"
          echo '{"problemMatcher": [{"owner": "cc", "pattern": [{"regexp": "^cc (.+) (1) (.+)$", "file": 1, "line": 2, "message": 3}]}]}' >cc.json
          echo "::add-matcher::cc.json"
          echo "cc $PWD/in/a.c 1 matched"
          for it in $(seq 40); do echo '<other/>' >$it.xml; done
          long=$(printf %0300d 0)
          echo "<testsuite><testcase name='${long}a' time='1'/><testcase name='${long}b' time='1'/></testsuite>" | tee junit.xml >test-copy.xml
          [ $GITHUB_RUN_ATTEMPT = 2 ] || { echo '<testsuite><testcase name="load"><error/></testcase></testsuite>' >test.xml; false; }
"#;

#[test]
fn unusual_reports_and_file_locations_are_interpreted_correctly() {
    let site = Site::start(1);
    let sarif = r#"{"runs": [{"results": [{"message": {"text": "found"}, "locations": [{"physicalLocation":
        {"artifactLocation": {"uri": "a.c"}, "region": {"startLine": 1}}}]}]}]}"#;
    let run = site.run(
        ODD,
        &[("a.c", "int a;"), ("deep.sarif/lint.sarif", sarif), ("deep.sarif/log", "")],
        "",
    );
    let json = site.json();
    let view = json(&format!("/runs/{run}"));
    let all = view["annotations"]["annotations"].as_array().unwrap();
    let placed =
        Vec::from_iter(all.iter().filter(|it| it["file"] == "a.c" && it["source"][0] == "int a;"));
    assert_eq!(placed.len(), 3, "{all:?}");
    let tests = || json(&format!("/projects/web/tests?run={run}"))["tests"].take();
    let first = tests();
    assert_eq!((&first["passed"], &first["failures"]), (&2.into(), &1.into()), "{first}");
    assert_eq!(first["slowest"][0]["us"], 1_000_000);
    site.stead(&format!("retry {run}"));
    site.stead(&format!("watch {run}"));
    assert_eq!(tests()["failures"].as_u64().unwrap_or(0), 0, "{}", tests());
}
