//! Tests jobs that run concurrently on one machine, although on GitHub each job would have its own
//! machine.

use std::net::TcpListener;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use steading_capabilities::skip;

use crate::farm::Farm;
use crate::support::{CommandOutput, TestDir, reserve_port, wait_for};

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
fn jobs_that_name_one_port_take_turns_at_it() {
    let (place, port, (dir, _)) = (TestDir::empty(), reserve_port(), shared_barrier());
    let gate = dir.path().join("open");
    let steps = format!(
        "      - run: echo \"$LEG has localhost:{port}\"; until [ -e {} ]; do sleep 0.02; done; echo \"$LEG is done\"",
        gate.display()
    );
    let mut run = legs(&place, &steps);
    let child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let said =
        wait_for(child, &[&format!("Wait for port {port} … waiting for another job")], || {
            let why = format!(": Wait for port {port} (waiting for another job)");
            place.run(&["explain", "--data-dir", "data"]).assert_exit(0).assert_contains(&why);
            std::fs::write(&gate, "").unwrap();
        });
    let said = said.assert_exit(0).assert_contains(&format!("is using port {port}"));
    let kept = place.run(&["logs", "--data-dir", "data"]).assert_exit(0).out;
    assert_eq!(kept.matches("is done\n").count(), 2, "{said}");
    assert_eq!(kept.matches("another job on this machine").count(), 1, "{kept}");
}

#[test]
fn a_job_that_waits_for_the_same_step_of_another_says_so() {
    let place = TestDir::empty();
    if !place.run(&["doctor"]).out.contains("found    isolation") {
        return skip("namespaces", "steps are not isolated, so every job runs them");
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
fn undeclared_port_causes_a_warning_only_with_concurrent_jobs() {
    let (place, (_dir, meet)) = (TestDir::empty(), shared_barrier());
    // The server binds the first free port and keeps running after its step ends.
    let server = "#include <netinet/in.h>\n#include <unistd.h>\nint main() { int s = socket(AF_INET, SOCK_STREAM, 0);
        struct sockaddr_in at = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
        for (int port = 9100; at.sin_port = htons(port), bind(s, (void *)&at, sizeof at); port++);
        listen(s, 1); if (!fork()) close(1), close(2), pause(); }";
    place.write("src/server.c", server);
    let steps = |then: &str| {
        format!("      - uses: actions/checkout@v4\n      - run: cc server.c; ./a.out; {then}")
    };
    let said = CommandOutput::of(legs(&place, &steps(&meet)).output().unwrap()).assert_exit(0);
    assert_eq!(said.out.matches("this job's server listened on port 9").count(), 2, "{said}");
    let alone =
        CommandOutput::of(legs(&place, &steps("")).args(["--matrix", "leg=a"]).output().unwrap());
    assert!(!alone.assert_exit(0).out.contains("this job's server listened on port"));
}

#[test]
fn jobs_do_not_wait_for_the_port_of_a_host_server() {
    let (place, (_dir, meet)) = (TestDir::empty(), shared_barrier());
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let steps = format!("      - run: echo {}; {meet}", server.local_addr().unwrap());
    let said = CommandOutput::of(legs(&place, &steps).output().unwrap()).assert_exit(0);
    assert!(!said.out.contains("Wait for port"), "{said}");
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
        "      - run: test \"$GITHUB_WORKSPACE\" = /runner/work/w || {{ echo 'no namespaces'; exit 1; }}
      - run: grep own $RUSTUP_HOME/settings.toml; echo \"default_toolchain = '$LEG'\" >$RUSTUP_HOME/settings.toml; {meet}
      - run: grep \"'$LEG'\" $RUSTUP_HOME/settings.toml
      - run: rustup ~/.rustup/settings.toml | grep \"'$LEG'\"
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

#[test]
fn an_agent_that_is_drained_gives_back_the_job_that_waits_for_a_port() {
    let (farm, place, port, (dir, _)) =
        (Farm::start(), TestDir::empty(), reserve_port(), shared_barrier());
    let run = |words: &[&str]| place.run(&[words, &["--coordinator", &farm.endpoint]].concat());
    let gate = dir.path().join("open");
    let step =
        format!("echo localhost:{port}; until [ -e {} ]; do sleep 0.02; done", gate.display());
    // Use deployment jobs, which are never repeated once they have started.
    run(&["project", "add", "default"]).assert_exit(0);
    ["a", "b"].iter().for_each(|it| drop(run(&["environment", "add", it]).assert_exit(0)));
    let job = format!(
        "{{runs-on: host, environment: '${{{{ matrix.leg }}}}', strategy: {{matrix: {{leg: [a, b]}}}}, steps: [{{run: '{step}'}}]}}"
    );
    place.write("p.yml", format!("on: push\njobs:\n  it: {job}"));
    let mut submit = place.stead(&["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint]);
    let child = submit.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let said = wait_for(child, &["waiting for another job"], || {
        let agent = run(&["agents", "--json"]).assert_exit(0).json()["name"].clone();
        let agent = agent.as_str().unwrap();
        run(&["agent", "drain", agent]).assert_exit(0);
        let mut watch = place.stead(&["watch", "1", "--coordinator", &farm.endpoint]);
        let watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_for(watch, &["  retrying"], || {
            run(&["agent", "uncordon", agent]).assert_exit(0);
            std::fs::write(&gate, "").unwrap();
        });
    });
    said.assert_exit(0).assert_contains("attempt 2");
}
