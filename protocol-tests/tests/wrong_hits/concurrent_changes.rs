//! Tests inputs that no cache key can cover: files that change while a step runs, and responses
//! from servers. Such results must not be reused.

use std::io::{BufRead as _, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixListener;

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached, pipeline};
use steading_protocol_tests::port_allocation::reserve_port;

use crate::STEAD;

/// Returns a unique sleep duration in seconds. The test finds the sleeping step's process by this
/// argument.
fn time(test: u32) -> String {
    format!("0.7{}{test}", std::process::id())
}

/// Defines the shell function `sleeps`, which tests whether the step's `sleep` process is running.
const SLEEPS: &str = "sleeps() { grep -qs '[0]TIME' /proc/[0-9]*/cmdline; }";

#[test]
fn tool_that_changes_while_the_step_runs() {
    tool(&time(1), "true", &cached("sleep TIME; cat /opt/story/data > out.txt"));
}

#[test]
fn tool_that_changes_and_is_restored_while_the_step_runs() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt; mkdir /opt/story; echo one > /opt/story/data");
    let (before, after) = (time(8), time(9));
    let step = format!("sleep {before}; cat /opt/story/data > out.txt; sleep {after}");
    let pipeline = pipeline(&cached(&step));
    let write = |time: &str, text: &str| {
        let sleeps = SLEEPS.replace("TIME", &time[1..]);
        format!(
            "{sleeps}; until sleeps || [ -e done ]; do sleep 0.02; done; echo {text} > /opt/story/data"
        )
    };
    let (change, back) = (write(&before, "two"), write(&after, "one"));
    machine.start(&format!("({change}; {back}; touch changed) >/dev/null 2>&1 &"));
    machine.run("cached", &pipeline);
    machine.sh("touch done; until [ -e changed ]; do sleep 0.01; done");
    machine.start("true");
    let second = machine.run("cached", &pipeline);
    assert_eq!(second.step_output, "one\n", "{}", second.log);
}

/// The second cached step starts right after the first, so the agent might reuse the file's earlier
/// digest and miss the change.
#[test]
fn tool_that_changes_between_two_cached_steps() {
    let first = "- run: sleep TIME; cat /opt/story/data > first.txt
  x-steading: {cache: {inputs: [in.txt], outputs: [first.txt]}}
";
    let steps = format!("{first}{}", cached("cat /opt/story/data > out.txt"));
    tool(&time(2), "while sleeps; do sleep 0.01; done", &steps);
}

/// Changes a tool's data from `one` to `two` during the first run, once a step is sleeping and the
/// command `when` has finished. Then restores the data and asserts that the second run reads `one`.
fn tool(time: &str, when: &str, steps: &str) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt; mkdir /opt/story; echo one > /opt/story/data");
    let pipeline = pipeline(&steps.replace("TIME", time));
    let change = format!(
        "{SLEEPS}
        (until sleeps || [ -e done ]; do sleep 0.02; done; {when}
         echo two > /opt/story/data; touch changed) >/dev/null 2>&1 &"
    );
    machine.start(&change.replace("TIME", &time[1..]));
    machine.run("cached", &pipeline);
    machine.sh("touch done; until [ -e changed ]; do sleep 0.01; done; echo one > /opt/story/data");
    machine.start("true");
    let second = machine.run("cached", &pipeline);
    assert_eq!(second.step_output, "one\n", "{}", second.log);
}

/// A background process from an earlier step writes to the workspace. The background process needs
/// `--host-env` to see the cached step's processes.
#[test]
fn input_that_changes_while_the_step_runs() {
    for (test, cache) in [(3, "true"), (4, "{inputs: [in.txt], outputs: [out.txt]}")] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.sh("echo one > src/in.txt");
        let steps = format!(
            "- run: |
    {SLEEPS}
    [ '${{{{ vars.CHANGE }}}}' = yes ] || exit 0
    (until sleeps; do sleep 0.02; done; echo two > in.txt) >/dev/null 2>&1 &
- run: sleep 0TIME; cat in.txt > out.txt
  x-steading: {{cache: {cache}}}
- run: sed 's/^/= /' out.txt"
        );
        let pipeline = pipeline(&steps.replace("TIME", &time(test)[1..]));
        machine.start("WITH='--host-env --var CHANGE=yes'");
        machine.run("cached", &pipeline);
        machine.start("WITH='--host-env --var CHANGE=no'");
        let second = machine.run("cached", &pipeline);
        assert_eq!(second.step_output, "one\n", "cache: {cache}: {}", second.log);
    }
}

/// An earlier step of the same job starts the server, so the response can differ in each run.
#[test]
fn response_of_the_jobs_server_is_not_reused() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.sh("echo x > src/in.txt");
    let port = reserve_port(Ipv4Addr::LOCALHOST).port();
    let ask = format!("cat < /dev/tcp/127.0.0.1/{port} > out.txt");
    let ask = cached(&ask).replace("cache: {", "cache: {network: true, ");
    for now in ["one", "two"] {
        let serve = format!(
            "- run: |
    python3 -c \"import socket; it = socket.create_server(('127.0.0.1', {port}))
    while True: it.accept()[0].send(b'{now}\\n')\" > /dev/null 2>&1 &
    until (exec 3<>/dev/tcp/127.0.0.1/{port}) 2> /dev/null; do :; done
"
        );
        let ran = machine.run("cached", &pipeline(&format!("{serve}{ask}")));
        assert_eq!(ran.step_output, format!("{now}\n"), "{}", ran.log);
    }
}

#[test]
fn response_of_a_daemon_on_the_machine_is_not_reused() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.sh("echo x > src/in.txt");
    let daemon = UnixListener::bind(machine.dir().join("srv/socket")).expect("listen");
    std::thread::spawn(move || {
        for (number, mut client) in daemon.incoming().flatten().enumerate() {
            // The client may have disconnected.
            let _ = client.write_all(number.to_string().as_bytes());
        }
    });
    let ask = "import socket; it = socket.socket(socket.AF_UNIX); it.connect('/srv/socket'); \
               print(it.recv(9).decode())";
    let pipeline = pipeline(&cached(&format!("python3 -c \"{ask}\" > out.txt")));
    for response in ["0\n", "1\n"] {
        let ran = machine.run("cached", &pipeline);
        assert_eq!(ran.step_output, response, "{}", ran.log);
    }
}

/// A background server appends to its log during a cached step. The log is in the step's output
/// directory, but the step does not touch it. The lines are numbered to reveal any loss.
#[test]
fn writes_of_other_processes_during_a_cached_step_are_kept() {
    let line = "(for it in $(seq 900); do echo $it >> out/server.log; sleep 0.02; done)";
    let open = "exec 5>> out/server.log; (for it in $(seq 900); do echo $it >&5; sleep 0.02; done)";
    for (server, cache) in
        [(line, "true"), (open, "true"), (open, "{inputs: [in.txt], outputs: [out]}")]
    {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.sh("echo x > src/in.txt");
        let steps = format!(
            "- run: mkdir out; {server} > /dev/null 2>&1 &
- run: mkdir -p out; sleep 0.5; echo hi > out/made
  x-steading: {{cache: {cache}}}
- run: |
    lines() {{ wc -l < out/server.log; }}
    before=$(lines); for it in $(seq 500); do [ $(lines) -gt $before ] && break; sleep 0.02; done
    [ $(lines) -gt $before ] && echo '= it grows'
    cp out/server.log now; seq $(wc -l < now) | cmp - now && echo '= nothing is lost'
    cat out/made | sed 's/^/= /'"
        );
        let ran = machine.run("cached", &pipeline(&steps));
        assert_eq!(ran.step_output, "it grows\nnothing is lost\nhi\n", "{cache}: {}", ran.log);
        assert_eq!(ran.executed, 1, "{}", ran.log);
    }
}

/// The step leaves a background process that writes only during the next step, after the agent has
/// stopped waiting for it.
#[test]
fn step_whose_output_is_written_after_it_ends_is_not_cached() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let steps = "- run: |
    echo early > out.txt
    (until [ -e go ]; do sleep 0.05; done; echo late >> out.txt) > /dev/null 2>&1 &
  x-steading: {cache: {inputs: [in.txt], outputs: [out.txt]}}
- run: |
    touch go; for it in $(seq 100); do grep -q late out.txt && break; sleep 0.05; done
    sed 's/^/= /' out.txt";
    for when in ["the first run", "the second run"] {
        let ran = machine.run("cached", &pipeline(steps));
        assert_eq!(
            (ran.step_output.as_str(), ran.hit),
            ("early\nlate\n", 0),
            "{when}: {}",
            ran.log
        );
    }
}

/// A cached step leaves a daemon running, as Gradle and some compilers do. Later steps can use the
/// daemon, and a hit would not start it.
#[test]
fn step_that_leaves_a_server_running_is_not_cached() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    let serve = "import socket; it = socket.socket(socket.AF_UNIX); it.bind('socket'); it.listen()
open('up', 'w')
while True: it.accept()";
    machine.run_scenario(&CacheScenario {
        before: "true",
        steps: &cached(&format!(
            "python3 -c \"{serve}\" > /dev/null 2>&1 &
until [ -e up ]; do sleep 0.01; done; echo hi > out.txt"
        )),
        between: "true",
        then: Then::NeverCached,
    });
}

/// The job asks a daemon to start the service, as `docker run` does. The service is therefore not
/// one of the job's processes.
#[test]
fn response_of_a_service_that_a_daemon_started_is_not_reused() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    machine.start("WITH='--network shared'");
    let listen = |port: u16| TcpListener::bind(("127.0.0.1", port)).expect("listen");
    let port = |listener: &TcpListener| listener.local_addr().expect("an address").port();
    let daemon = listen(0);
    let (control, service) = (port(&daemon), reserve_port(Ipv4Addr::LOCALHOST).port());
    std::thread::spawn(move || {
        for mut asked in daemon.incoming().flatten() {
            let mut word = String::new();
            let read = BufReader::new(&asked).read_line(&mut word);
            let serving = listen(service);
            // The client may have disconnected.
            let _ = read.and_then(|_| asked.write_all(b"it is up\n"));
            std::thread::spawn(move || {
                if let Ok((mut to, _)) = serving.accept() {
                    let _ = to.write_all(word.as_bytes());
                }
            });
        }
    });
    let ask = cached(&format!("cat < /dev/tcp/127.0.0.1/{service} > out.txt"));
    let ask = ask.replace("cache: {", "cache: {network: true, ");
    for now in ["one", "two"] {
        let start = format!("exec 3<>/dev/tcp/127.0.0.1/{control}; echo {now} >&3; read -r up <&3");
        let ran = machine.run("cached", &pipeline(&format!("- run: {start}\n{ask}")));
        assert_eq!(ran.step_output, format!("{now}\n"), "{}", ran.log);
    }
}
