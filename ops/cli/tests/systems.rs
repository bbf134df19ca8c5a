//! Tests local runs of matrices that span several operating systems, of which only one matches this
//! machine.

use crate::support::Place;

const PIPELINE: &str = "on: push
jobs:
  test:
    strategy: {matrix: {os: [ubuntu-latest, macos-latest, windows-latest], n: [1, 2]}}
    runs-on: ${{ matrix.os }}
    steps: [{run: 'echo tested on ${{ matrix.os }}'}]
  release:
    needs: test
    runs-on: ubuntu-latest
    steps: [{run: echo released}]
";

#[test]
fn legs_of_other_systems_are_left_out_and_nothing_is_made_of_the_rest() {
    let place = Place::empty();
    place.write("p.yml", PIPELINE);
    let said = place.run(&["run", "p.yml", "--verbose"]).ended(0);
    let said = said
        .said("| tested on ubuntu-latest")
        .said("`macos-latest`, which does not match this machine");
    assert_eq!(said.out.matches("`macos-latest`, which").count(), 1, "one warning: {said}");
    assert!(!said.out.contains("tested on macos") && !said.out.contains("| released"), "{said}");
    let claimed = ["run", "p.yml", "--verbose", "--labels", "macos-latest,windows-latest"];
    place.run(&claimed).ended(0).said("| tested on macos-latest").said("| released");
}

#[test]
fn a_job_for_a_label_that_this_machine_lacks_keeps_no_other_from_running() {
    let place = Place::empty();
    let gpu = "  gpu: {runs-on: [self-hosted, GPU], steps: [{run: echo on a gpu}]}\n";
    place.write("p.yml", format!("on: push\njobs:\n{gpu}"));
    let said =
        place.run(&["run", "p.yml"]).ended(2).said("no job can run here").said("--labels gpu");
    assert!(!said.out.contains("success"), "{said}");
    place.run(&["run", "p.yml", "--labels", "gpu"]).ended(0);
    let own = "  own: {runs-on: [self-hosted, Linux], steps: [{run: echo on my own}]}\n";
    place.write("p.yml", format!("on: push\njobs:\n{gpu}{own}"));
    let said = place.run(&["run", "p.yml", "--verbose"]).ended(0).said("--labels gpu");
    said.said("| on my own");
}

#[test]
fn a_run_is_not_green_for_what_the_job_needs_that_was_asked_for() {
    let place = Place::empty();
    place.write("p.yml", PIPELINE);
    place.run(&["run", "p.yml", "--job", "test"]).ended(0);
    place
        .run(&["run", "p.yml", "--job", "release"])
        .ended(1)
        .said("`release` cannot run: `test` is excluded");
    assert_eq!(place.run(&["runs", "-n", "1", "--json"]).json()["state"], "failure");
    let offered = "--matrix os=ubuntu-latest";
    place.run(&["run", "p.yml"]).ended(0).said(&format!("`{offered}` to run it after"));
    let words = Vec::from_iter(["run", "p.yml", "-v"].into_iter().chain(offered.split(' ')));
    place.run(&words).ended(0).said("| released");
    place.replace("p.yml", "  test:\n", "  test:\n    if: false\n");
    place.run(&["run", "p.yml", "--job", "release"]).ended(0);
}

#[test]
fn the_legs_that_are_offered_are_those_of_all_that_a_job_needs_and_cost_no_other_job_its_own() {
    let place = Place::empty();
    let job = |on: &str, matrix: &str| {
        format!("{{runs-on: '{on}', strategy: {{matrix: {{{matrix}}}}}, steps: [run: 'true']}}")
    };
    let test = job("${{ matrix.os }}", "os: [ubuntu-latest, windows-latest]");
    let pack = job("${{ matrix.system }}-latest", "system: [ubuntu, macos]");
    let lint = job("${{ matrix.os }}", "os: [ubuntu-22.04]");
    let release = "{runs-on: host, needs: [test, pack], steps: [run: echo released]}";
    let jobs = format!("test: {test}, pack: {pack}, lint: {lint}, release: {release}");
    place.write("p.yml", format!("on: push\njobs: {{{jobs}}}"));
    let offered = "--matrix os=ubuntu-22.04 --matrix os=ubuntu-latest --matrix system=ubuntu";
    let run = |more: &str| {
        let words = ["run", "p.yml", "-v"].into_iter().chain(more.split_whitespace());
        place.run(&Vec::from_iter(words)).ended(0)
    };
    run("").said(&format!("`{offered}` to run it after"));
    run("--matrix os=ubuntu-latest")
        .said("`--matrix os=ubuntu-latest --matrix system=ubuntu` to run it");
    assert!(!run(offered).said("| released").out.contains("skipped"));

    place.replace("p.yml", &lint, &job("host", "os: [plan9]"));
    run("").said("`--matrix os=plan9 --matrix os=ubuntu-latest --matrix system=ubuntu` to run it");
    // No `--matrix` option is suggested if it would be truncated or would not let the job run.
    place.replace("p.yml", "plan9", &"plan9".repeat(20));
    assert!(!run("").out.contains("--matrix"));
    place.replace("p.yml", &"plan9".repeat(20), "plan9");
    place.replace("p.yml", "[ubuntu, macos]", "[macos]");
    assert!(!run("").out.contains("--matrix"));
}

#[test]
fn a_mistyped_label_lets_no_run_succeed() {
    let place = Place::empty();
    place.write("p.yml", PIPELINE.replace("runs-on: ubuntu-latest", "runs-on: ubuntu-lastest"));
    let run = ["run", "p.yml", "--labels", "macos-latest,windows-latest"];
    place.run(&run).ended(1).said("did you mean `ubuntu-latest`?");
    place.run(&[&run[..], &["--labels", "ubuntu-lastest"]].concat()).ended(0);
}

#[test]
fn a_leg_that_is_cancelled_while_it_runs_says_that_another_has_failed() {
    let place = Place::empty();
    let begun = place.path().join("begun");
    nix::unistd::mkfifo(&begun, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let legs = format!("['cat {0}; false', 'echo >{0}; exec tail -f /dev/null']", begun.display());
    let job = format!("runs-on: host, strategy: {{matrix: {{do: {legs}}}}}");
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{{job}, steps: [run: '${{{{ matrix.do }}}}']}}}}"),
    );
    let why = "another matrix job failed and `fail-fast` is on";
    place.run(&["run", "p.yml", "--slots", "2", "--host-env"]).ended(1).said(why);
    place.run(&["explain"]).ended(0).said(&format!("attempt 1: {why}"));
}
