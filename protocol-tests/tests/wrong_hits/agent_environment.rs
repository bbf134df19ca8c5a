//! Tests that a cached step cannot observe how its agent was started. The agent's limits, signal
//! dispositions and environment are not part of the cache key.

use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline};

use crate::STEAD;

#[test]
fn limits_and_places_of_an_agent() {
    check(&[
        ("ulimit -s; getconf ARG_MAX", "ulimit -Ss 4096"),
        ("ulimit -n", "ulimit -Sn 300"),
        ("ulimit -v", "ulimit -Sv 50000000"),
        ("umask", "umask 077"),
    ]);
}

#[test]
fn signals_variables_and_input_of_an_agent() {
    check(&[
        ("yes | head -n 1; echo ${PIPESTATUS[0]}", "trap '' PIPE"),
        ("grep SigIgn /proc/self/status", "trap '' INT HUP QUIT TERM USR1"),
        ("cat; stat -L -c %F /dev/stdin", "exec < <(echo some input)"),
        ("printf 'b\\nA\\na\\nB\\n' | sort", "export LC_ALL= LANG=en_US.UTF-8 LC_COLLATE=POSIX"),
        (
            "env | grep -e FLAGS -e PYTHON -e proxy || true",
            "export CFLAGS=-O3 PYTHONPATH=/srv http_proxy=x",
        ),
        ("echo ${MARK-none}", "echo MARK=two > rc; export BASH_ENV=$PWD/rc ENV=$PWD/rc"),
        ("date -d @0 +%H%z", "export TZ=Asia/Tokyo"),
    ]);
}

/// Each case is a script and a shell command that changes how the agent starts.
///
/// Runs all scripts with a normal agent first. Then applies all the changes, and asserts that the
/// cache hit prints the same output as an execution with an empty cache.
fn check(cases: &[(&str, &str)]) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let scripts = cases
        .iter()
        .map(|(script, _)| format!("echo \"{}: $({script})\"", script.replace(['"', '$'], "")));
    let scripts: Vec<String> = scripts.collect();
    let pipeline = pipeline(&cached(&format!("(\n{}\n) > out.txt", scripts.join("\n"))));
    let first = machine.run("cached", &pipeline);
    assert_eq!(first.code, Some(0), "{}", first.log);
    let starts: Vec<&str> = cases.iter().map(|(_, start)| *start).collect();
    machine.start(&starts.join("\n"));
    let again = machine.run("cached", &pipeline);
    assert_eq!(again.hit, 1, "that is no other machine: {}", again.log);
    let new = machine.run("new", &pipeline);
    let wrong =
        again.step_output.lines().filter(|line| !new.step_output.lines().any(|it| it == *line));
    let wrong: Vec<&str> = wrong.collect();
    assert!(wrong.is_empty(), "hits say {wrong:#?}, executed it is\n{}", new.step_output);
}
