//! A part of a pipeline, run alone.

use crate::support::Place;

const PIPELINE: &str = r#"
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    strategy: {matrix: {os: [a, b], n: [1, 2]}}
    steps:
      - run: echo "builds ${{ matrix.os }}${{ matrix.n }}"
  test:
    runs-on: ubuntu-latest
    needs: build
    steps:
      - run: echo "tests"
  deploy:
    runs-on: ubuntu-latest
    needs: test
    steps:
      - run: echo "deploys"
"#;

#[test]
fn one_job_runs_with_what_it_needs_and_no_other() {
    let place = Place::empty();
    place.write("ci.yml", PIPELINE);
    let run = |more: &[&str]| {
        let said = place.run(&[&["run", "ci.yml", "--verbose"], more].concat());
        let mut did: Vec<String> = said.out.lines().filter_map(did).collect();
        did.sort();
        (said, did.join(", "))
    };
    let (said, did) = run(&["--job", "test", "--matrix", "os=a"]);
    assert_eq!(did, "builds a1, builds a2, tests", "{}", said.ended(0));
    assert_eq!(run(&["--job", "build", "--matrix", "os=b", "--matrix", "n=2"]).1, "builds b2");
    assert_eq!(run(&["--matrix", "os=b", "--matrix", "n=2"]).1, "builds b2, deploys, tests");
    let (said, did) = run(&["--job", "test", "--matrix", "os=c"]);
    assert_eq!(did, "");
    said.ended(2).said("`build`: no leg of its matrix has the values").said("but `os=a`, `os=b`");
    run(&["--job", "tests"])
        .0
        .ended(2)
        .said("there is no job `tests`, but `build`, `test`, `deploy`");
    run(&["--matrix", "os"]).0.ended(2).said("write --matrix KEY=VALUE");
    place.replace("ci.yml", "needs: build", "needs: build\n    strategy: {matrix: {p: [v: 1]}}");
    let (said, did) = run(&["--matrix", "p.v=2"]);
    assert_eq!(did, "", "{}", said.ended(2).said("but `p.v=1`"));
    // Known only once `build` has ended.
    place.replace("ci.yml", "[v: 1]", "[v: '${{ needs.build.result }}']");
    run(&["--job", "test", "--matrix", "p.v=2"]).0.ended(2).said("but `p.v=success`");
    run(&["--job", "build", "--matrix", "so=a"]).0.ended(2).said("no job has a matrix with `so`");
}

fn did(line: &str) -> Option<String> {
    let (_, text) = line.split_once(" | ")?;
    Some(text.to_owned())
}
