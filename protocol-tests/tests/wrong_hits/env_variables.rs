//! Tests that an environment variable affects a cached step wherever it is read: in the script, in
//! a file that the script names, or in a file that nothing names.

use steading_protocol_tests::isolated_machine::{Machine, cached, pipeline};

use crate::STEAD;

/// Creates `build.sh`, which sources `*.inc`, and `version.inc`, which reads `NUMBER` and `KEY`. No
/// file mentions `version.inc` by name.
const BUILD: &str = "echo 'for it in *.inc; do . ./$it; done' > src/build.sh
echo 'echo \"1.0+${NUMBER-dev}\"; [ -z \"$KEY\" ] || echo with a key' > src/version.inc; echo x > src/in.txt";

fn build() -> String {
    cached("sh build.sh > out.txt").replace("in.txt", "'*.sh', '*.inc'")
}

#[test]
fn run_number_read_by_a_sourced_file_causes_a_miss() {
    let env = "env: {NUMBER: 'n${{ github.run_number }}'}";
    let of_the_workflow = pipeline(&build()).replacen("jobs:", &format!("{env}\njobs:"), 1);
    let script = "sh build.sh > out.txt";
    let of_the_step = pipeline(&build().replacen(script, &format!("{script}\n  {env}"), 1));
    for pipeline in [of_the_workflow, of_the_step] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.sh(BUILD);
        for number in [1, 2] {
            let ran = machine.run("cached", &pipeline);
            assert_eq!(ran.step_output, format!("1.0+n{number}\n"), "{}", ran.log);
        }
    }
}

/// `CFLAGS` must reach the step although no source file mentions it, even if its value contains the
/// run number or an expression with a similar name.
#[test]
fn variable_that_no_source_file_names_reaches_the_step() {
    for (value, want) in [
        ("-O2 -DBUILD=${{ github.run_number }}", "-O2 -DBUILD=1\n"),
        ("${{ vars.dry_run_id || 'fast' }}", "fast\n"),
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        machine.sh("echo x > src/in.txt; printf '#!/bin/sh\\necho \"$CFLAGS\"\\n' > /usr/bin/story; chmod +x /usr/bin/story");
        let env = format!("env: {{CFLAGS: \"{value}\"}}\njobs:");
        let ran =
            machine.run("cached", &pipeline(&cached("story > out.txt")).replacen("jobs:", &env, 1));
        assert_eq!(ran.step_output, want, "{}", ran.log);
    }
}

#[test]
fn variables_selected_by_prefix_are_passed() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo 'env | grep ^GITHUB_ | sed -n s/^GITHUB_REF_NAME=//p' > src/list.sh; echo x > src/in.txt");
    let list = cached("sh list.sh > out.txt").replace("in.txt", "'*.sh'");
    for _ in 0..2 {
        let ran = machine.run("cached", &pipeline(&list));
        assert_eq!(ran.step_output, "main\n", "{}", ran.log);
    }
}

#[test]
fn step_with_a_masked_variable_receives_it_and_is_not_cached() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh(BUILD);
    let mask = "- run: echo ::add-mask::tok-8f2c91aa; echo KEY=tok-8f2c91aa >> $GITHUB_ENV\n";
    for when in ["the first run", "the second run"] {
        let ran = machine.run("cached", &pipeline(&format!("{mask}{}", build())));
        assert_eq!(
            (ran.step_output.as_str(), ran.hit),
            ("1.0+dev\nwith a key\n", 0),
            "{when}: {}",
            ran.log
        );
    }
}

/// A program may compute a variable's name, so a cached step receives even the variables that are
/// not in its key.
#[test]
fn step_receives_a_per_run_variable_that_nothing_names() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let env = "env: {BUILD_SERIAL: '${{ github.run_number }}'}\njobs:";
    let step = cached("name=BUI$(echo LD_SERIAL); echo ${!name:+set} > out.txt");
    let pipeline = pipeline(&step).replacen("jobs:", env, 1);
    for hits in [0, 1] {
        let ran = machine.run("cached", &pipeline);
        assert_eq!((ran.step_output.as_str(), ran.hit), ("set\n", hits), "{}", ran.log);
    }
}
