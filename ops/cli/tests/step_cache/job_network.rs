//! Tests that a cached step runs in its job's network, and which connections prevent caching.

use std::io::Write as _;
use std::net::TcpListener;

use steading_capabilities::skip;

use super::cases::Expect::{Miss, NotCached};
use super::cases::{CASE, Case, check};
use super::is_not_cached;
use crate::support::job_isolation::has_job_networks;
use crate::support::{CommandOutput, TestDir};

/// Writes two programs. `serve ADDRESS REPLY` returns once a background server listens, and prints
/// the server's process ID. `ask ADDRESS` prints the reply. An address is a port or the path of a
/// Unix socket.
macro_rules! with_programs {
    ($script:literal) => {
        concat!(
            r#"cat > serve <<'END'
#!/usr/bin/env perl
use IO::Socket; ($at, $reply) = @ARGV;
$server = ($at =~ /^\d+$/ ? IO::Socket::INET->new(Listen => 5, LocalAddr => "127.0.0.1:$at")
    : IO::Socket::UNIX->new(Listen => 5, Local => $at =~ s/^@/\0/r)) or die $!;
if ($pid = fork) { print $pid; exit } close STDOUT; close STDERR;
while ($client = $server->accept) { print $client "$reply\n"; close $client }
END
cat > ask <<'END'
#!/usr/bin/env perl
use IO::Socket; ($at) = @ARGV;
$server = $at =~ /^\d+$/ ? IO::Socket::INET->new("127.0.0.1:$at") : IO::Socket::UNIX->new($at =~ s/^@/\0/r);
print $server ? <$server> : "closed\n";
END
chmod +x serve ask
"#,
            $script
        )
    };
}

/// Each job has its own network, so the fixed ports cannot conflict.
#[test]
fn step_is_cached_only_if_it_contacts_its_own_servers() {
    if !has_job_networks() {
        return;
    }
    let network = r#"{"network": true}"#;
    let tcp = with_programs!("./serve 8123 $V > pid");
    let unix = with_programs!("./serve /tmp/db.sock $V > pid");
    let ask_tcp = Case { setup: tcp, step: "./ask 8123 > out", expect: NotCached("8123"), ..CASE };
    let ask_unix = Case {
        setup: unix,
        step: "./ask /tmp/db.sock > out",
        expect: NotCached("db.sock"),
        ..CASE
    };
    check(&[
        Case {
            name: "own-tcp",
            setup: with_programs!(""),
            step: "./ask 8123 > out; pid=$(./serve 8123 own); ./ask 8123 >> out
                kill $pid; while kill -0 $pid 2> /dev/null; do sleep 0.02; done",
            ..CASE
        },
        Case {
            name: "own-unix",
            setup: with_programs!(""),
            step: "pid=$(./serve /tmp/own.sock own); ./ask /tmp/own.sock > out; rm /tmp/own.sock
                kill $pid; while kill -0 $pid 2> /dev/null; do sleep 0.02; done",
            ..CASE
        },
        Case { name: "unused", setup: tcp, step: "echo built > out", cache: network, ..CASE },
        Case { name: "earlier-tcp", ..ask_tcp },
        Case { name: "earlier-tcp-network", cache: network, ..ask_tcp },
        Case { name: "earlier-unix", ..ask_unix },
        Case { name: "earlier-unix-network", cache: network, ..ask_unix },
        Case {
            name: "earlier-abstract",
            setup: with_programs!("./serve @database $V > pid"),
            step: "./ask @database > out",
            expect: NotCached("database"),
            ..CASE
        },
        Case {
            name: "port-opens",
            setup: with_programs!("[ $V = 1 ] || ./serve 8123 open > pid"),
            expect: Miss("8123"),
            ..ask_tcp
        },
        Case {
            name: "socket-opens",
            setup: with_programs!("[ $V = 1 ] || ./serve /tmp/db.sock open > pid"),
            expect: Miss("db.sock"),
            ..ask_unix
        },
    ]);
}

/// The outside host is the test's own server, which jobs reach as `host.steading.internal`.
#[test]
fn network_setting_decides_about_outside_hosts() {
    if !has_job_networks() {
        return;
    }
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    std::thread::spawn(move || {
        server.incoming().flatten().for_each(|mut client| client.write_all(b"reply").unwrap());
    });
    let port_text = port.to_string();
    for (cache, env, reply, not_cached) in [
        ("true", "", "reply", Some(port_text.as_str())),
        ("{network: true}", "", "reply", None),
        ("{network: false}", "", "nothing", None),
        ("{network: false}", "T: '${{ secrets.S }}'", "nothing", Some("secret")),
    ] {
        let place = TestDir::empty();
        let steps = format!(
            "- run: echo got $(cat < /dev/tcp/host.steading.internal/{port} || echo nothing)
        env: {{{env}}}
        x-steading: {{cache: {cache}}}"
        );
        for is_hit in [false, not_cached.is_none()] {
            let Some(output) = run(&place, &steps, &["--secret", "S=hunter22"]) else { return };
            let output = output.assert_contains(&format!("a | got {reply}\n")).to_string();
            assert_eq!(output.contains("1 cached"), is_hit, "{cache}: {output}");
            assert!(not_cached.is_none_or(|word| is_not_cached(&output, word)), "{output}");
        }
    }
}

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
