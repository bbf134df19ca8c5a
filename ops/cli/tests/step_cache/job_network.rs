//! Tests that a cached step with `network` runs in its job's network.

use std::io::Write as _;
use std::net::TcpListener;

use steading_capabilities::skip;

use crate::support::{CommandOutput, TestDir};

#[test]
fn step_uses_the_jobs_network_and_is_cached_while_the_host_opens_ports() {
    let [forwarded, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [port, other_port] = [&forwarded, &other].map(|it| it.local_addr().unwrap().port());
    // Each request opens another port on the host, as a neighbouring job might.
    std::thread::spawn(move || {
        let mut opened = Vec::new();
        for mut client in forwarded.incoming().flatten() {
            opened.push(TcpListener::bind("127.0.0.1:0").unwrap());
            client.write_all(b"reply\n").unwrap();
        }
    });
    let place = TestDir::empty();
    let steps = format!(
        "- run: |
          cat < /dev/tcp/127.0.0.1/{port}
          cat /etc/hosts /etc/resolv.conf > resolver || true
      - run: |
          echo forwarded $(cat < /dev/tcp/127.0.0.1/{port})
          (exec 3<> /dev/tcp/127.0.0.1/{other_port}) 2> /dev/null || echo other port closed
          cat /etc/hosts /etc/resolv.conf | cmp - resolver && echo same resolver
        x-steading: {{cache: {{network: true}}}}"
    );
    let Some(first) = run(&place, &steps, &["--forward-port", &port.to_string()]) else { return };
    first
        .assert_contains("a | forwarded reply")
        .assert_contains("a | other port closed")
        .assert_contains("a | same resolver");
    let second = run(&place, &steps, &["--forward-port", &port.to_string()]).unwrap();
    second.assert_contains("1 cached");
}

#[test]
fn step_reaches_the_jobs_server_and_is_not_cached() {
    let place = TestDir::empty();
    let steps = "- run: |
          mkfifo $RUNNER_TEMP/ready
          perl -MIO::Socket::INET -e '
            $server = IO::Socket::INET->new(Listen => 1, LocalAddr => q(127.0.0.1)) or die;
            print $server->sockport; close STDOUT;
            while ($client = $server->accept) { print $client qq(reply\\n); close $client }' > $RUNNER_TEMP/ready 2> /dev/null &
          cat $RUNNER_TEMP/ready > port
      - run: echo server sent $(cat < /dev/tcp/127.0.0.1/$(cat port))
        x-steading: {cache: {network: true, inputs: [port], outputs: ['?out']}}";
    let Some(output) = run(&place, steps, &[]) else { return };
    output
        .assert_contains("a | server sent reply")
        .assert_contains("could depend on a server that a job started");
}

#[test]
fn init_process_is_not_a_leftover_of_an_earlier_step() {
    let place = TestDir::empty();
    let steps = "- {run: kill -0 $$, x-steading: {cache: true}}";
    if run(&place, steps, &[]).is_some() {
        run(&place, steps, &[]).unwrap().assert_contains("1 cached");
    }
}

/// Runs a job with these steps. Reports a skip if the job did not get its own network.
fn run(place: &TestDir, steps: &str, options: &[&str]) -> Option<CommandOutput> {
    place.write("src/a.c", "");
    place.write(
        "ci.yml",
        format!(
            "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: readlink /proc/self/ns/net
      {steps}
"
        ),
    );
    let mut command =
        place.stead(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "-v"]);
    let output = CommandOutput::of(command.args(options).output().unwrap()).assert_exit(0);
    let host = std::fs::read_link("/proc/self/ns/net").unwrap();
    if output.out.contains(&format!("a | {}", host.display())) {
        skip("netns", "jobs do not get their own network");
        return None;
    }
    Some(output)
}
