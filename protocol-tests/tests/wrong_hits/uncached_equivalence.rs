//! Tests nearly identical workflows that share one cache, and steps with effects that a stored file
//! tree cannot represent. Each workflow must behave as it does without a cache.

use steading_protocol_tests::isolated_machine::{Machine, pipeline, without_cache};

use crate::STEAD;

/// Runs each workflow once without the cache and twice with it, and asserts that the exit codes and
/// output match.
fn compare(parts: &[&str], before: &str, all: &[&str]) {
    let Some(machine) = Machine::new(STEAD, parts) else { return };
    machine.sh(before);
    for steps in all {
        let pipeline = pipeline(steps);
        let plain = machine.run("plain", &without_cache(&pipeline));
        assert!(!plain.step_output.is_empty(), "{steps} says nothing: {}", plain.log);
        for when in ["executed", "again"] {
            let cached = machine.run("cached", &pipeline);
            let found = (cached.code, &cached.step_output);
            assert_eq!(found, (plain.code, &plain.step_output), "{when}: {steps}\n{}", cached.log);
        }
    }
}

#[test]
fn a_later_step_dates_what_an_earlier_one_wrote() {
    let build = |date: &str| {
        format!(
            "- run: |
    echo 0 > app; sleep 0.05; echo 1 > conf; printf 'app: conf\\n\\tcp conf app\\n' > Makefile
- run: {date}
- run: make -s; sed 's/^/= /' app
  x-steading: {{cache: true}}"
        )
    };
    let dates = ["touch -r conf app", "touch -r conf Makefile", "touch -d '+1 hour' app"];
    let all = dates.map(build);
    compare(&["make"], "true", &all.each_ref().map(|steps| &**steps));
}

#[test]
fn outputs_take_no_source_away() {
    let steps = "- run: echo doc > notes.txt; mkdir build
- run: echo 1 > ../report.txt
  working-directory: build
  x-steading: {cache: {inputs: [in.txt], outputs: ['*.txt']}}
- run: ls *.txt | sed 's/^/= /'";
    compare(&[], "echo x > src/in.txt", &[steps]);
}

#[test]
fn removed_directories_vanish_including_their_uncached_files() {
    let steps = "- run: mkdir -p dep/.git pkg/__pycache__; touch dep/.git/HEAD dep/a pkg/b
- run: rm -r dep; mv pkg other
  x-steading: {cache: true}
- run: mkdir dep pkg; ls -A . dep pkg | sed 's/^/= /'";
    compare(&[], "true", &[steps]);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_step_that_runs_out_of_time_leaves_what_it_has() {
    let steps = "- id: it
  run: echo part > report; echo o=1 >> $GITHUB_OUTPUT; sleep 100
  timeout-minutes: 0.1
  continue-on-error: true
  x-steading: {cache: true}
- run: sed 's/^/= /' report; echo '= ${{ steps.it.outputs.o }}'";
    compare(&[], "true", &[steps]);
}

#[test]
fn a_pipe_that_a_step_leaves_is_no_reason_to_run_it_again() {
    let steps = "- run: mkfifo pipe; echo '= once'
  x-steading: {cache: true}";
    compare(&[], "true", &[steps]);
}
