//! Tests local runs of matrices that span several operating systems, of which only one matches this
//! machine.

use crate::support::TestDir;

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
fn jobs_for_other_systems_and_their_dependents_are_excluded() {
    let place = TestDir::empty();
    place.write("p.yml", PIPELINE);
    let said = place.run(&["run", "p.yml", "--verbose"]).assert_exit(0);
    let said = said
        .assert_contains("| tested on ubuntu-latest")
        .assert_contains("`macos-latest`, which does not match this machine");
    assert_eq!(said.out.matches("`macos-latest`, which").count(), 1, "one warning: {said}");
    assert!(!said.out.contains("tested on macos") && !said.out.contains("| released"), "{said}");
    let claimed = ["run", "p.yml", "--verbose", "--labels", "macos-latest,windows-latest"];
    place
        .run(&claimed)
        .assert_exit(0)
        .assert_contains("| tested on macos-latest")
        .assert_contains("| released");
}

#[test]
fn a_job_for_a_label_that_this_machine_lacks_keeps_no_other_from_running() {
    let place = TestDir::empty();
    let gpu = "  gpu: {runs-on: [self-hosted, GPU], steps: [{run: echo on a gpu}]}\n";
    place.write("p.yml", format!("on: push\njobs:\n{gpu}"));
    let said = place
        .run(&["run", "p.yml"])
        .assert_exit(2)
        .assert_contains("no job can run here")
        .assert_contains("--labels gpu");
    assert!(!said.out.contains("success"), "{said}");
    place.run(&["run", "p.yml", "--labels", "gpu"]).assert_exit(0);
    let own = "  own: {runs-on: [self-hosted, Linux], steps: [{run: echo on my own}]}\n";
    place.write("p.yml", format!("on: push\njobs:\n{gpu}{own}"));
    let said =
        place.run(&["run", "p.yml", "--verbose"]).assert_exit(0).assert_contains("--labels gpu");
    said.assert_contains("| on my own");
}

#[test]
fn run_fails_if_only_the_requested_jobs_dependencies_ran() {
    let place = TestDir::empty();
    place.write("p.yml", PIPELINE);
    place.run(&["run", "p.yml", "--job", "test"]).assert_exit(0);
    place
        .run(&["run", "p.yml", "--job", "release"])
        .assert_exit(1)
        .assert_contains("`release` cannot run: `test` is excluded");
    assert_eq!(place.run(&["runs", "-n", "1", "--json"]).json()["state"], "failure");
    let offered = "--matrix os=ubuntu-latest";
    place
        .run(&["run", "p.yml"])
        .assert_exit(0)
        .assert_contains(&format!("`{offered}` to run it after"));
    let words = Vec::from_iter(["run", "p.yml", "-v"].into_iter().chain(offered.split(' ')));
    place.run(&words).assert_exit(0).assert_contains("| released");
    place.replace("p.yml", "  test:\n", "  test:\n    if: false\n");
    place.run(&["run", "p.yml", "--job", "release"]).assert_exit(0);
}

#[test]
fn suggested_matrix_options_cover_dependencies_and_other_jobs() {
    let place = TestDir::empty();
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
        place.run(&Vec::from_iter(words)).assert_exit(0)
    };
    run("").assert_contains(&format!("`{offered}` to run it after"));
    run("--matrix os=ubuntu-latest")
        .assert_contains("`--matrix os=ubuntu-latest --matrix system=ubuntu` to run it");
    assert!(!run(offered).assert_contains("| released").out.contains("skipped"));

    place.replace("p.yml", &lint, &job("host", "os: [plan9]"));
    run("").assert_contains(
        "`--matrix os=plan9 --matrix os=ubuntu-latest --matrix system=ubuntu` to run it",
    );
    // No `--matrix` option is suggested if it would be truncated or would not let the job run.
    place.replace("p.yml", "plan9", &"plan9".repeat(20));
    assert!(!run("").out.contains("--matrix"));
    place.replace("p.yml", &"plan9".repeat(20), "plan9");
    place.replace("p.yml", "[ubuntu, macos]", "[macos]");
    assert!(!run("").out.contains("--matrix"));
}

#[test]
fn a_mistyped_label_lets_no_run_succeed() {
    let place = TestDir::empty();
    place.write("p.yml", PIPELINE.replace("runs-on: ubuntu-latest", "runs-on: ubuntu-lastest"));
    let run = ["run", "p.yml", "--labels", "macos-latest,windows-latest"];
    place.run(&run).assert_exit(1).assert_contains("did you mean `ubuntu-latest`?");
    place.run(&[&run[..], &["--labels", "ubuntu-lastest"]].concat()).assert_exit(0);
}

#[test]
fn a_leg_that_is_cancelled_while_it_runs_says_that_another_has_failed() {
    let place = TestDir::empty();
    let begun = place.path().join("begun");
    nix::unistd::mkfifo(&begun, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let legs = format!("['cat {0}; false', 'echo >{0}; exec tail -f /dev/null']", begun.display());
    let job = format!("runs-on: host, strategy: {{matrix: {{do: {legs}}}}}");
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{{job}, steps: [run: '${{{{ matrix.do }}}}']}}}}"),
    );
    let why = "another matrix job failed and `fail-fast` is on";
    place.run(&["run", "p.yml", "--slots", "2", "--host-env"]).assert_exit(1).assert_contains(why);
    place.run(&["explain"]).assert_exit(0).assert_contains(&format!("attempt 1: {why}"));
}
