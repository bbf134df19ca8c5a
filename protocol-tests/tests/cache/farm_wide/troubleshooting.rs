//! Tests corrupted or unwritable cache storage, and the commands that help users diagnose and
//! repair the cache.

use steading_protocol_tests::test_cluster::Cluster;

use super::{can_cache_steps, submit};
use crate::STEAD;

const PIPELINE: &str = "on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {uses: actions/cache@v4, with: {path: fetched, key: npm/1}}
      - run: test -e fetched || echo $GITHUB_RUN_ID > fetched
      - {run: cat input empty > program, x-steading: {cache: {inputs: [input, empty], outputs: [program]}}}
      - run: echo \"has $(cat program) and $(cat fetched).\"
";

#[test]
fn builds_survive_damaged_stores_and_bad_entries_can_be_removed() {
    if !can_cache_steps() {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let (dir, _agent) = (cluster.farm().dir(), cluster.start_agent("a", 1, &[]));
    let project = cluster.farm().project("web", PIPELINE, &[("input", "one"), ("empty", "")]);
    let mut run = 0;
    let mut build = |hits: u64, want: &str| {
        run += 1;
        assert_eq!(submit(&cluster, &project, &[])["cacheable"]["hit"], hits, "run {run}");
        let log = cluster.stead(&["logs", &run.to_string()]);
        assert!(log.contains(want), "run {run}: {log}");
    };
    let sh = |script: &str| {
        let done = std::process::Command::new("sh").args(["-ec", script]).current_dir(dir).status();
        assert!(done.expect("sh").success(), "{script}");
    };
    build(0, "has one and 1.");
    sh(
        "for it in a/cas/blobs/@1/*/*/*-3 c0/cas/blobs/@1/*/*/*-3; do chmod u+w $it; printf two >$it; done",
    );
    build(1, "has one and 1.");
    sh("rm -rf a/cas c0/cas");
    build(1, "has one and 1.");

    cluster.stead(&["project", "add", "shop"]);
    let mut forget = cluster.command(&["cache", "forget", "--steps", "--delete"]);
    let told = forget.env("STEADING_PROJECT", "shop").output().expect("it runs").stdout;
    assert_eq!(String::from_utf8_lossy(&told), "0 entries removed from `shop`\n");
    for (words, want) in [
        ("--steps", "2 entries would be removed"),
        ("--key npm/", "1 entry would be removed"),
        ("--tool nx --delete", "0 entries removed"),
        ("--key npm/2 --delete", "0 entries removed"),
        ("--key npm/ --delete", "1 entry removed"),
        ("--steps --delete", "2 entries removed"),
    ] {
        let told =
            cluster.stead(&Vec::from_iter(["cache", "forget"].into_iter().chain(words.split(' '))));
        assert!(told.starts_with(want), "{words}: {told}");
    }
    build(0, "has one and 4.");
    assert!(cluster.stead(&["logs", "4"]).contains("cache miss: the step has no stored result"));

    // If the cache cannot be written, the job continues instead of waiting for an operator.
    sh("rm -r origin/ac; touch origin/ac; printf new >web/input");
    build(0, "not cached: cannot store the result: action cache request failed: cannot write");
    assert!(!cluster.farm().log("a").contains("request to the coordinator failed; retrying"));
    assert!(cluster.stead(&["status"]).contains("the object store is rejecting writes"));
    sh("rm origin/ac");
    build(0, "has new and 4.");
    assert!(!cluster.stead(&["status"]).contains("object store"));
}

#[test]
fn cached_steps_obey_cache_mode_and_are_recognized_after_an_inserted_step() {
    if !can_cache_steps() {
        return;
    }
    let cluster = Cluster::start(STEAD, 1, 1, 1);
    let build = |pipeline: &str, input| {
        let project = cluster.farm().project("web", pipeline, &[("input", input), ("empty", "")]);
        submit(&cluster, &project, &[])["cacheable"]["hit"].clone()
    };
    let misses = ["none", "read", "read", "write-only", "write-only", "none"].map(|it| (it, 0));
    for (mode, hits) in misses.into_iter().chain([("read", 1)]) {
        assert_eq!(build(&format!("cache-mode: {mode}\n{PIPELINE}"), "one"), hits, "{mode}");
    }
    let new = "{run: touch b, x-steading: {cache: {inputs: [], outputs: [b]}}}\n      - {run: cat";
    build(&PIPELINE.replace("{run: cat", new), "two");
    let told = cluster.stead(&["explain", "8"]);
    assert!(told.contains("> program: cache miss: `input` changed"), "{told}");
}

#[test]
fn explain_reports_why_a_step_is_never_a_hit() {
    if !can_cache_steps() {
        return;
    }
    let pipeline = "on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {name: Serve, run: sh serve.sh, x-steading: {cache: true}}
      - {name: Stamp, run: sh stamp.sh, x-steading: {cache: true}}
      - {name: Copy, run: cp serve.sh out, x-steading: {cache: true}}
";
    let files = [("serve.sh", "sleep 600 > /dev/null 2>&1 &"), ("stamp.sh", "echo $GITHUB_SHA")];
    let cluster = Cluster::start(STEAD, 1, 1, 1);
    let project = cluster.farm().project("web", pipeline, &files);
    for digit in ["1", "2"] {
        submit(&cluster, &project, &["--sha", &digit.repeat(40)]);
    }
    let report = cluster.stead(&["explain", "2"]);
    let stamp = "Stamp: cache miss: the variable `GITHUB_SHA` changed";
    for line in ["Serve: not cached: ", stamp, "cached: Copy"] {
        assert!(report.contains(line), "{line}: {report}");
    }
}
