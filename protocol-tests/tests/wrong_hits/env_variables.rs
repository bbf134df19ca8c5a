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
fn the_runs_number() {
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
fn options_beside_the_runs_number_and_what_is_only_called_like_it() {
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
fn a_secret() {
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

/// A cached step does not receive variables that change on every run unless it refers to them. The
/// log must list those variables, because a binary may read them without the agent's knowledge.
#[test]
fn people_are_told_what_a_step_does_not_get() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    let env = "env: {NUMBER: '${{ github.run_number }}'}\njobs:";
    let pipeline = pipeline(&cached("cat in.txt > out.txt")).replacen("jobs:", env, 1);
    for hit in [0, 1] {
        let ran = machine.run("cached", &pipeline);
        assert_eq!(ran.hit, hit, "{}", ran.log);
        assert!(
            ran.log.contains("variables not passed to this cached step: `NUMBER`"),
            "{}",
            ran.log
        );
    }
}
