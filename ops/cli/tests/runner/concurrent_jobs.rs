//! Tests jobs that run concurrently on one machine, although on GitHub each job would have its own
//! machine.

use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use steading_capabilities::skip;

use crate::support::{CommandOutput, TestDir, wait_for};

/// Builds a command that runs `steps` in two matrix jobs, with one slot for each.
fn legs(place: &TestDir, steps: &str) -> Command {
    let job = format!(
        "    runs-on: host\n    timeout-minutes: 5\n    strategy: {{matrix: {{leg: [a, b]}}}}\n    env: {{LEG: '${{{{ matrix.leg }}}}'}}\n    steps:\n{steps}"
    );
    place.write("src/p.yml", format!("on: push\njobs:\n  it:\n{job}"));
    place.stead(&["run", "src/p.yml", "--data-dir", "data", "--slots", "2", "--verbose"])
}

/// Returns a directory shared by all jobs, and a shell command that makes each matrix job wait
/// there for the other.
fn shared_barrier() -> (tempfile::TempDir, String) {
    let dir = crate::support::job_visible_dir();
    let at = dir.path().display();
    let meet = format!("touch {at}/$LEG; until [ -e {at}/a -a -e {at}/b ]; do sleep 0.02; done");
    (dir, meet)
}

#[test]
fn a_job_that_waits_for_the_same_step_of_another_says_so() {
    let place = TestDir::empty();
    if !place.run(&["doctor"]).out.contains("found    isolation") {
        return skip("step-cache", "steps cannot be observed, so every job runs them");
    }
    let step = "{run: sleep 600, x-steading: {cache: {inputs: [], outputs: []}}}";
    let job = format!(
        "{{runs-on: host, timeout-minutes: 2, strategy: {{matrix: {{leg: [a, b]}}}}, steps: [{step}]}}"
    );
    place.write("src/p.yml", format!("on: push\njobs:\n  it: {job}"));
    let mut run = place.stead(&["run", "src/p.yml", "--data-dir", "data", "--slots", "2"]);
    let child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(child.id().try_into().unwrap());
    let waits = ["… waiting for the same step in another job"];
    wait_for(child, &waits, || kill(pid, Signal::SIGINT).unwrap()).assert_exit(130);
}

#[test]
fn rustup_default_is_private_to_each_job_and_its_cached_steps() {
    let (place, (dir, meet)) = (TestDir::empty(), shared_barrier());
    let (rustup, programs) = (dir.path().join("home/.rustup"), dir.path().join("home/.cargo/bin"));
    for folder in [rustup.join("toolchains"), programs.clone()] {
        std::fs::create_dir_all(folder).unwrap();
    }
    // Make `.rustup` a symlink, as on machines with small home directories.
    std::fs::rename(&rustup, dir.path().join("large")).unwrap();
    std::os::unix::fs::symlink(dir.path().join("large"), &rustup).unwrap();
    let settings = "default_toolchain = \"own\"\n";
    std::fs::write(rustup.join("settings.toml"), settings).unwrap();
    std::fs::copy("/bin/cat", programs.join("rustup")).unwrap();
    let steps = format!(
        "      - run: test \"$RUNNER_TEMP\" = /runner/_temp || {{ echo 'no namespaces'; exit 1; }}
      - run: grep own $RUSTUP_HOME/settings.toml; echo \"default_toolchain = '$LEG'\" >$RUSTUP_HOME/settings.toml; {meet}
      - run: grep \"'$LEG'\" $RUSTUP_HOME/settings.toml
      - run: rustup $RUSTUP_HOME/settings.toml | grep \"'$LEG'\"
        x-steading: {{cache: true}}"
    );
    let path = format!("{}:/usr/bin:/bin", programs.display());
    let run = || {
        CommandOutput::of(
            legs(&place, &steps).env("RUSTUP_HOME", &rustup).env("PATH", &path).output().unwrap(),
        )
    };
    let said = run();
    if said.to_string().contains("| no namespaces") {
        return skip("namespaces", "jobs get no mount namespace");
    }
    said.assert_exit(0);
    run().assert_exit(0).assert_contains("2 cached");
    assert_eq!(std::fs::read_to_string(rustup.join("settings.toml")).unwrap(), settings);
}
