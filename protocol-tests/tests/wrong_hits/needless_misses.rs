//! Tests that irrelevant changes do not cause cache misses. A cache that never hits would be
//! correct but useless.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached, pipeline};

use super::{DEFAULT_SCENARIO, as_a_user, check};
use crate::STEAD;

#[test]
fn unrelated_package_is_installed() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: &cached("python3 -B -c 'import json; print(json.dumps(1))' > out.txt"),
        between: "mkdir /usr/share/other /usr/lib/other; echo > /etc/other.conf
            cp /usr/bin/true /usr/bin/other",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn log_file_grows_next_to_a_tool() {
    for log in ["/opt/story/agent.log", "/usr/local/story/out.log"] {
        check(
            &format!("mkdir -p $(dirname {log}); echo started > {log}"),
            "cat in.txt > out.txt",
            &format!("echo more >> {log}"),
            Then::Hit,
        );
    }
}

#[test]
fn modification_times_and_inodes_of_tools_change() {
    check(
        "mkdir /opt/story; echo one > /opt/story/data",
        "cat /opt/story/data > out.txt",
        "cp /opt/story/data new; mv new /opt/story/data; touch /usr/bin/cat",
        Then::Hit,
    );
}

#[test]
fn run_number_is_in_the_workflows_env() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let env = "env: {RUN: '${{ github.run_id }}', NUMBER: '${{ github.run_number }}'}";
    let run = |script: &str| {
        let pipeline = pipeline(&cached(script)).replacen("jobs:", &format!("{env}\njobs:"), 1);
        machine.run("cached", &pipeline)
    };
    let without = "cat in.txt > out.txt";
    run(without);
    let second = run(without);
    assert_eq!(second.hit, 1, "the step does not use it: {}", second.log);
    for script in
        ["echo $RUN > out.txt", "bash -c 'echo ${!R*}' > out.txt; env | grep ^RUN= > out.txt"]
    {
        let (third, fourth) = (run(script), run(script));
        assert_ne!(third.step_output, fourth.step_output, "the step uses it: {}", fourth.log);
    }
}

/// Two concurrent jobs use different slots and temporary directories, but the step must execute
/// only once.
#[test]
fn tool_is_in_the_jobs_temporary_directory() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let steps = format!(
        "- run: |
    mkdir \"$RUNNER_TEMP/tools\"; echo \"$RUNNER_TEMP/tools\" >> \"$GITHUB_PATH\"
    printf '#!/bin/sh\\necho mine\\n' > \"$RUNNER_TEMP/tools/story\"; chmod +x \"$RUNNER_TEMP/tools/story\"
{}",
        cached("story > out.txt")
    );
    let matrix = "runs-on: ubuntu-latest\n    strategy: {matrix: {leg: [1, 2]}}";
    machine.start("WITH='--slots 2'");
    let ran = machine.run("cached", &pipeline(&steps).replace("runs-on: ubuntu-latest", matrix));
    assert_eq!(
        (ran.step_output.as_str(), ran.executed, ran.hit),
        ("mine\nmine\n", 1, 1),
        "{}",
        ran.log
    );
}

/// An earlier step writes the cached step's two inputs at different times. That step's script
/// contains the run number, which must not cause a miss.
#[test]
fn run_number_is_in_an_earlier_script() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: |
    echo this is run ${{ github.run_id }} ${{ env.RUN }}
    echo a > a; sleep 0.05; echo b > b
  env: {RUN: '${{ github.run_number }}'}
- run: cat a b > out.txt
  x-steading: {cache: {inputs: [a, b], outputs: [out.txt]}}
- run: sed 's/^/= /' out.txt",
        ..DEFAULT_SCENARIO
    });
}

/// An earlier step writes one input, and its script contains the current time. With only one
/// generated input, the order of writes cannot matter, so the changing script must not cause a
/// miss.
#[test]
fn time_is_in_the_script_that_made_an_input() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- {id: now, run: 'echo at=$(date +%s%N) >> $GITHUB_OUTPUT'}
- run: echo at ${{ steps.now.outputs.at }}; echo made > made
- run: cat in.txt made > out.txt
  x-steading: {cache: true}
- run: sed 's/^/= /' out.txt",
        ..DEFAULT_SCENARIO
    });
}

/// Fedora installs `sudo` like this: non-root users can execute the binary but cannot read it.
#[test]
fn file_is_touched_next_to_an_unreadable_program() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let Some(user) = as_a_user(&machine) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!(
            "{user}; echo one > /usr/local/bin/data
             install -m 4111 /usr/bin/true /usr/local/bin/gains; install -m 711 /usr/bin/true /usr/local/bin/runs"
        ),
        steps: &cached("cat /usr/local/bin/data > out.txt"),
        between: "touch /usr/local/bin/data",
        then: Then::Hit,
    });
}

#[test]
fn unused_socket_is_in_the_workspace() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: python3 -c \"import socket; socket.socket(socket.AF_UNIX).bind('my.sock')\"
- run: echo hi > out.txt
  x-steading: {cache: true}
- run: sed 's/^/= /' out.txt",
        ..DEFAULT_SCENARIO
    });
}
