//! Tests that the outputs stored in the cache and restored from it are exactly what the step
//! produced.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached};

use super::{DEFAULT_SCENARIO, check};
use crate::STEAD;

/// The directories are nested too deeply for a stored tree. The step must not be cached, and the
/// agent must not crash.
#[test]
fn a_thousand_folders_within_each_other() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let step = cached("mkdir -p $(printf 'd/%.0s' $(seq 1000)); find d | wc -l > out.txt");
    let steps = step.replace("{inputs: [in.txt], outputs: [out.txt]}", "true");
    machine.run_scenario(&CacheScenario {
        steps: &steps,
        then: Then::NeverCached,
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn an_output_that_is_written_after_the_shell_has_ended() {
    let writers = [
        "seq 5 > >(while read -r n; do echo \"line $n\"; sleep 0.1; done > out.txt)",
        "exec > >(while read -r n; do echo \"line $n\"; sleep 0.1; done > out.txt) 2>&1; seq 5",
    ];
    for script in writers {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let pipeline = steading_protocol_tests::isolated_machine::pipeline(&cached(script));
        for when in ["the first run", "the second run"] {
            let ran = machine.run("cached", &pipeline);
            let lines: Vec<String> = (1..=5).map(|n| format!("line {n}\n")).collect();
            assert_eq!(ran.step_output, lines.concat(), "{when}: {}", ran.log);
        }
    }
}

#[test]
fn a_log_whose_last_lines_come_through_another_process() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: |
    exec > >(while read -r n; do sleep 0.1; echo \"= line $n\"; done) 2>&1
    seq 5
  x-steading: {cache: {inputs: [in.txt], outputs: []}}",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn what_is_written_to_the_devices_of_a_log() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: &cached(
            "echo '= an error' > /dev/stderr; echo '= twice' | tee /dev/stdout > out.txt",
        ),
        ..DEFAULT_SCENARIO
    });
}

/// A step that does something the sandbox forbids runs without a sandbox and is not cached.
#[test]
fn a_step_that_works_around_the_workspace() {
    for step in [
        "{run: 'pwd > out; echo \"= $(cat out)\"', working-directory: /usr, x-steading: {cache: true}}",
        "{run: 'cd ..; rm -rf w; mkdir w; echo \"= $(ls w)\"', x-steading: {cache: true}}",
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.run_scenario(&CacheScenario {
            steps: &format!("\n- {step}"),
            then: Then::NeverCached,
            ..DEFAULT_SCENARIO
        });
    }
}

#[test]
fn a_declared_link_to_what_is_not_declared() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "mkdir src/cases src/shared; echo bad > src/shared/one; ln -s ../shared/one src/cases/one",
        steps: "
- run: 'grep -q bad cases/one && echo \"= bad\" || echo \"= all is well\"'
  x-steading: {cache: {inputs: [cases/one], outputs: []}}",
        then: Then::NeverCached,
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn modes_of_inputs() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "echo 'WITH=\"--var MODE=600\"' > start",
        steps: &format!(
            "- run: chmod ${{{{ vars.MODE }}}} in.txt\n{}",
            cached("stat -c %a in.txt > out.txt")
        ),
        between: "echo 'WITH=\"--var MODE=644\"' > start",
        then: Then::Right,
    });
}

#[test]
fn modes_links_and_folders_of_outputs() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: |
    mkdir -p out/{private,shared,empty}; chmod 700 out/private; chmod 2775 out/shared
    echo a > out/a; chmod 4711 out/a; echo b > out/b; chmod 600 out/b; echo c > out/c; chmod 444 out/c
    ln -s a out/link; ln -s /nowhere out/dangling; ln -s $PWD/out/b out/absolute
  x-steading: {cache: {inputs: [in.txt], outputs: [out]}}
- run: |
    cd out; for it in * .; do echo \"= $it $(stat -c '%a %F' $it) $(readlink $it | sed s,$PWD,.,)\"; done
    echo \"= $(cat absolute)\"",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn files_that_a_step_removed_moved_or_made_anew() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "mkdir -p src/d/e; for it in a b c d/a d/e/b; do echo $it > src/$it; done; ln -s a src/link",
        steps: "
- run: |
    rm a; mv b moved; rm -r d/e; echo new > d/e; rm link; mkdir link; echo x > link/x; echo more >> c
  x-steading: {cache: true}
- run: find . ! -name . | sort | while read -r it; do echo \"= $it $(stat -c '%A %s' $it)\"; done",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn a_path_that_a_step_wrote_down_is_there_in_the_next() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: pwd > out.txt; echo $GITHUB_WORKSPACE >> out.txt; ls ${{ github.workspace }}/in.txt >> out.txt
  x-steading: {cache: {inputs: [in.txt], outputs: [out.txt]}}
- run: |
    for it in $(cat out.txt); do [ -e $it ] && echo '= there' || echo \"= no $it\"; done
    [ $PWD = $(head -n 1 out.txt) ] && echo '= the same'",
        ..DEFAULT_SCENARIO
    });
}

/// Corrupts the blob of a step's output in one case, and the blob of a source file in the other.
#[test]
fn a_blob_that_rotted_on_the_disk() {
    for (word, script) in
        [("of-1-step", "echo of-$((1))-step > out.txt"), ("of-the-source", "cat in.txt > out.txt")]
    {
        let rot = format!(
            "blobs=$(grep -rl {word} cached | grep cas/)
             for it in $blobs; do chmod u+w $it; printf X | dd of=$it conv=notrunc status=none; done"
        );
        check("echo of-the-source > src/in.txt", script, &rot, Then::Right);
    }
}

#[test]
fn nothing_is_kept_where_a_step_sees_the_whole_machine() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: r#"echo one > /srv/data; chmod 777 .
            echo 'echo 0 > /proc/sys/user/max_user_namespaces; exec "$@"' > /usr/local/bin/alone
            echo 'AS="unshare --user --map-root-user --mount sh /usr/local/bin/alone"' > start"#,
        steps: &cached("cat /srv/data > out.txt"),
        between: "echo two > /srv/data",
        then: Then::NeverCached,
    });
}
