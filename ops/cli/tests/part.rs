//! A part of a pipeline, run alone.

use crate::farm::Farm;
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
    said.ended(2)
        .said("`build`: no leg of its matrix has the values")
        .said("it has `os=a`, `os=b`");
    run(&["--job", "tests"])
        .0
        .ended(2)
        .said("there is no job `tests`; it has `build`, `test`, `deploy`");
    run(&["--matrix", "os"]).0.ended(2).said("write --matrix KEY=VALUE");
    place.replace("ci.yml", "needs: build", "needs: build\n    strategy: {matrix: {p: [v: 1]}}");
    let (said, did) = run(&["--matrix", "p.v=2"]);
    assert_eq!(did, "", "{}", said.ended(2).said("it has `p.v=1`"));
    // Known only once `build` has ended.
    place.replace("ci.yml", "[v: 1]", "[v: '${{ needs.build.result }}']");
    run(&["--job", "test", "--matrix", "p.v=2"]).0.ended(2).said("it has `p.v=success`");
    run(&["--job", "build", "--matrix", "so=a"]).0.ended(2).said("no job has a matrix with `so`");
}

#[test]
fn a_job_is_found_in_whichever_workflow_has_it_and_an_event_is_told_its_own() {
    let place = Place::empty();
    let write = |name: &str, on: &str, key: &str| {
        let jobs = format!("{{{key}: {{runs-on: host, steps: [{{run: 'true'}}]}}}}");
        place.write(&format!(".github/workflows/{name}.yml"), format!("on: {on}\njobs: {jobs}"));
    };
    write("ci", "push", "test");
    write("docs", "pull_request", "links");
    write("more", "push", "test");
    place.run(&["run", "--job", "links"]).ended(0).said("docs.yml on").said("✓ links");
    place.run(&["run", "--job", "test"]).ended(0).said("ci.yml on");
    place.run(&["run", "--job", "none"]).ended(2).said("there is no job `none`; it has `test`");
    place.run(&["run", "--job", "links", "--job", "test"]).ended(2).said("of different pipelines");
    let said = place.run(&["run", "--event", "pull_request", "--json"]).ended(0);
    assert!(said.json()["run"].is_null(), "{said}");
    said.said("ci.yml does not start").said("it would start .github/workflows/docs.yml; name one");
    write("more", "push", "links");
    place.run(&["run", "--job", "links"]).ended(2).said("docs.yml, .github/workflows/more.yml");
    place.run(&["run", "--job", "links", "--event", "push"]).ended(0).said("more.yml on");
    // It may have that job, too.
    write("ci", "pusj", "test");
    place.run(&["run", "--job", "links"]).ended(2).said("ci.yml:1:");
}

#[test]
fn a_farm_runs_a_part_so_that_a_leg_for_windows_holds_nothing_up() {
    let (farm, place) = (Farm::start(), Place::empty());
    let by_os = "runs-on: ${{ matrix.os }}\n    strategy: {matrix: {os: [ubuntu-latest, windows-latest], n: [1]}}";
    let text = PIPELINE.replacen(
        "runs-on: ubuntu-latest\n    strategy: {matrix: {os: [a, b], n: [1, 2]}}",
        by_os,
        1,
    );
    place.write(".github/workflows/all.yml", text);
    place.write(
        ".github/workflows/ci.yml",
        "on: push\njobs: {lint: {runs-on: none, steps: [{run: a}]}}",
    );
    let ask = |words: &str| {
        place.run(
            &[Vec::from_iter(words.split(' ')), vec!["--coordinator", &farm.endpoint]].concat(),
        )
    };
    let said = ask("submit --wait --job test --matrix os=ubuntu-latest").ended(0);
    assert_eq!(
        Vec::from_iter(said.out.lines().filter_map(did)),
        ["builds ubuntu-latest1", "tests"]
    );
    ask("runs").said("all.yml (part)");
    assert_eq!(ask("runs --json").json()["part"], "--job test --matrix os=ubuntu-latest");
    ask("watch 1").said("all.yml with --job test --matrix os=ubuntu-latest, 2 jobs\n");
    ask("submit all --job tests").ended(2).said("there is no job `tests`");
    ask("submit all --matrix os=mac")
        .ended(2)
        .said("it has `os=ubuntu-latest`, `os=windows-latest`");

    // A retry stays within the part.
    let gate = place.path().join("gate");
    place.replace(
        ".github/workflows/all.yml",
        "echo \"tests\"",
        &format!("test -e {}", gate.display()),
    );
    ask("submit --wait --job test --matrix os=ubuntu-latest").ended(1);
    std::fs::write(gate, "").unwrap();
    ask("retry 2").ended(0);
    assert_eq!(ask("watch 2 --json").ended(0).json()["jobs"]["total"], 2);

    // Known only once `build` has ended: that is no success.
    let late = "needs: build\n    strategy: {matrix: {v: ['${{ needs.build.result }}']}}";
    place.replace(".github/workflows/all.yml", "needs: build", late);
    ask("submit --wait --job test --matrix os=ubuntu-latest --matrix v=2")
        .ended(2)
        .said("it has `v=success`");
}

fn did(line: &str) -> Option<String> {
    let (_, text) = line.split_once(" | ")?;
    Some(text.to_owned())
}
