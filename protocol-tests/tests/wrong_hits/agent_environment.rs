//! Tests that the way an agent was started causes no wrong hit. Each of the agent's limits, signal
//! dispositions and variables must either not reach the step or be part of its cache key.

use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline, without_cache};

use crate::STEAD;

#[test]
fn resource_limits_and_umask_of_the_agent() {
    check(&[
        ("ulimit -s; getconf ARG_MAX", "ulimit -Ss 4096"),
        ("ulimit -n", "ulimit -Sn 300"),
        ("ulimit -v", "ulimit -Sv 50000000"),
        ("umask", "umask 077"),
    ]);
}

#[test]
fn signals_variables_and_input_of_the_agent() {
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
/// Caches all scripts with a normal agent first. Then applies each change separately and compares
/// the output with an uncached run. If the changes were combined, a miss caused by one change could
/// hide a wrong hit for another.
fn check(cases: &[(&str, &str)]) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let scripts = Vec::from_iter(cases.iter().map(|(script, _)| format!("echo $({script})")));
    let pipeline = pipeline(&cached(&format!("(\n{}\n) > out.txt", scripts.join("\n"))));
    for hits in [0, 1] {
        let ran = machine.run("cached", &pipeline);
        assert_eq!((ran.code, ran.hit), (Some(0), hits), "{}", ran.log);
    }
    for (_, start) in cases {
        machine.start(start);
        let ran = machine.run("cached", &pipeline);
        let plain = machine.run("plain", &without_cache(&pipeline));
        assert_eq!(ran.step_output, plain.step_output, "{start}: {}", ran.log);
    }
}
