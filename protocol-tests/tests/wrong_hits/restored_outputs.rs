//! Tests that the outputs stored in the cache and restored from it are exactly what the step
//! produced.

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached};

use super::{DEFAULT_SCENARIO, check};
use crate::STEAD;

#[test]
fn thousand_nested_directories() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let step = cached("mkdir -p $(printf 'd/%.0s' $(seq 1000)); find d | wc -l > out.txt");
    let steps = step.replace("{inputs: [in.txt], outputs: [out.txt]}", "true");
    machine.run_scenario(&CacheScenario {
        steps: &steps,
        then: Then::Unspecified,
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
    cat in.txt; seq 5
  x-steading: {cache: {inputs: [in.txt], outputs: []}}",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn writes_to_dev_stdout_and_dev_stderr() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: &cached(
            "echo '= an error' > /dev/stderr; echo '= twice' | tee /dev/stdout > out.txt",
        ),
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn step_that_works_outside_the_workspace() {
    for step in [
        "run: pwd > out\n  working-directory: /usr",
        "run: cd ..; rm -rf w; mkdir w; echo $PWD > w/out",
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let print = "- run: echo = $(cat /usr/out ../w/out)";
        machine.run_scenario(&CacheScenario {
            steps: &format!("- {step}\n  x-steading: {{cache: true}}\n{print}"),
            ..DEFAULT_SCENARIO
        });
    }
}

/// The hit's last output is on a file system that has become full or read-only, so the restore
/// fails partway. The changes already made must be rolled back before the step executes.
#[test]
fn hit_that_cannot_be_applied_is_rolled_back() {
    for options in ["size=4k", "ro"] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.run_scenario(&CacheScenario {
            before: "echo first > src/log; echo > src/old; mkdir /srv/z; mount -t tmpfs z /srv/z
                echo 'rm -f /srv/z/out' > start",
            steps: "
- run: |
    echo second >> log; rm old; mkdir new ~/new; chmod 600 in.txt
    seq 9999 > /srv/z/out || echo cannot write >> log
  x-steading: {cache: true}
- run: echo = $(cat log; ls; stat -c %a in.txt)",
            between: &format!("rm /srv/z/out; mount -o remount,{options} /srv/z"),
            then: Then::Unspecified,
        });
    }
}

#[test]
fn input_symlink_to_an_undeclared_file() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: "mkdir src/cases src/shared; echo bad > src/shared/one; ln -s ../shared/one src/cases/one",
        steps: "
- run: 'grep -q bad cases/one && echo \"= bad\" || echo \"= all is well\"'
  x-steading: {cache: {inputs: [cases/one], outputs: []}}",
        between: "echo good > src/shared/one",
        then: Then::MayMiss,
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
        then: Then::MayMiss,
    });
}

#[test]
fn modes_symlinks_and_directories_of_outputs() {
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
fn removed_moved_and_replaced_files() {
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
fn path_recorded_by_a_step_exists_in_the_next_step() {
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
fn corrupt_blob() {
    for (word, script) in
        [("of-1-step", "echo of-$((1))-step > out.txt"), ("of-the-source", "cat in.txt > out.txt")]
    {
        let rot = format!(
            "blobs=$(grep -rl {word} cached | grep cas/)
             for it in $blobs; do chmod u+w $it; printf X | dd of=$it conv=notrunc status=none; done"
        );
        check("echo of-the-source > src/in.txt", script, &rot, Then::MayMiss);
    }
}

#[test]
fn step_is_cached_on_a_machine_without_user_namespaces() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: r#"echo one > /srv/data; chmod 777 .
            echo 'echo 0 > /proc/sys/user/max_user_namespaces; exec "$@"' > /usr/local/bin/alone
            echo 'AS="unshare --user --map-root-user --mount sh /usr/local/bin/alone"' > start"#,
        steps: &cached("cat /srv/data > out.txt"),
        between: "echo two > /srv/data",
        then: Then::MayMiss,
    });
}

#[test]
fn changed_owners_are_restored() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: mkdir dir; echo > dir/new; chown -R 123:456 dir in.txt
  x-steading: {cache: true}
- run: stat -c '= %n %u:%g' dir dir/new in.txt",
        ..DEFAULT_SCENARIO
    });
}

#[test]
fn step_that_sets_an_extended_attribute_is_not_cached() {
    let Some(machine) = Machine::new(STEAD, &["python"]) else { return };
    let set = "python3 -c \"import os; os.setxattr('in.txt', 'user.mark', b'set')\"";
    if !machine.sh(&format!("touch in.txt; {set} 2>&1 || true")).is_empty() {
        return skip("xattr", "the file system has no extended attributes");
    }
    machine.run_scenario(&CacheScenario {
        steps: &format!(
            "- run: {set}
  x-steading: {{cache: true}}
- run: python3 -c \"import os; print('=', os.listxattr('in.txt'))\""
        ),
        then: Then::NeverCached,
        ..DEFAULT_SCENARIO
    });
}
