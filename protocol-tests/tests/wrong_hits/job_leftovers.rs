//! Tests that files and processes left by one job or step affect neither later jobs and steps nor
//! cached results.

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{
    CacheScenario, Machine, Then, cached, pipeline, program,
};
use steading_protocol_tests::test_farm::Farm;

use super::as_a_user;
use crate::STEAD;

/// Checks world-writable directories and System V shared memory. A root agent gives each slot its
/// own user, and the slot's next job may belong to another project.
#[test]
fn temporary_files_and_shared_memory_do_not_reach_the_next_job() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only an agent that is root gives a slot a user of its own");
    }
    let farm = Farm::new(&program(STEAD).display().to_string());
    let _coordinator = farm.coordinator();
    let endpoint = farm.endpoint();
    let words = ["agent", "--coordinator", &endpoint, "--data-dir", "a", "--slots", "1"];
    let _agent = farm.spawn("a", &words, false);
    let run = |name: &str, steps: &str| {
        let (code, text) = farm.submit(&farm.project(name, &pipeline(steps), &[])).finish();
        assert_eq!(code, Some(0), "{text}{}", farm.log("a"));
        let out = farm.stead(&["logs", "--coordinator", &endpoint, name]);
        String::from_utf8_lossy(&out.stdout).into_owned()
    };
    let mine = format!("steading-story-{}", std::process::id());
    run(
        "run-1",
        &format!(
            "- run: |
    for it in /tmp /var/tmp /dev/shm; do (umask 077; echo mine > $it/{mine}); done
    ipcmk -M 4096 -p 0600"
        ),
    );
    let second = run(
        "run-2",
        &format!(
            "- run: |
    for it in /tmp /var/tmp /dev/shm; do [ ! -e $it/{mine} ] || {{ echo \"= $it\"; rm $it/{mine}; }}; done
    for it in /proc/[0-9]*; do [ $it = /proc/1 ] || [ -O $it/cmdline ] || [ ! -e $it/cmdline ] || echo \"= $it\"; done
    ipcs -m -c | awk -v me=$(id -u) '$3 == me || $5 == me {{ print \"= memory\"; system(\"ipcrm -m \" $1) }}'
    echo '= that is all'"
        ),
    );
    let said: Vec<&str> = second.lines().filter(|line| line.starts_with("= ")).collect();
    assert_eq!(said, ["= that is all"], "{second}");
}

#[test]
fn earlier_steps_process_cannot_write_a_later_steps_command_files() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let ran = machine.run(
        "data",
        &pipeline(
            "- run: |
    for it in $GITHUB_ENV $GITHUB_OUTPUT $GITHUB_STEP_SUMMARY; do exec {fd}>> $it; all+=\" $fd $it\"; done
    (set +e; until [ -e second ] || [ $((n += 1)) -gt 500 ]; do sleep 0.02; done
    for n in $(seq 200); do
      for it in $all; do case $it in /*) echo PLANTED=yes >> $it;; *) echo PLANTED=yes >&$it;; esac; done
      sleep 0.02
    done) > /dev/null 2>&1 &
- id: second
  run: touch second; sleep 0.3
- run: echo \"= ${PLANTED-none} ${{ steps.second.outputs.PLANTED || 'none' }}\"",
        ),
    );
    assert_eq!(ran.step_output, "none none\n", "{}", ran.log);
}

/// Observing a step without root would disable setuid programs, which `stead run --sudo` allows.
#[test]
fn setuid_program_works_in_a_cached_step() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let Some(user) = as_a_user(&machine) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!(
            "{user}; echo WITH=--sudo >> start; install -m 4755 /usr/bin/id /usr/local/bin/sudo"
        ),
        steps: &format!("- run: echo = $(sudo -u)\n{}", cached("sudo -u > out.txt")),
        between: "true",
        then: Then::NeverCached,
    });
}
