//! Tools as people's machines have them: behind shims, by a variable, by the links of a virtual environment.

use steading_protocol_tests::machine::{Machine, Story, Then, cached};

use super::check;
use crate::STEAD;

/// The system has a `story`, and so has `/srv/one`, where it needs what stands beside it.
const TOOLS: &str = r#"mkdir -p /srv/one/bin /srv/one/lib /srv/manager/shims; echo one > /srv/one/lib/version
program() { printf '#!/bin/sh\n%s\n' "$2" > $1; chmod +x $1; }
program /usr/bin/story 'echo of the system'
program /srv/one/bin/story 'cat /srv/one/lib/version || /usr/bin/story'
program /srv/manager/shims/story '/srv/one/bin/story || /usr/bin/story'
"#;

const UPGRADE: &str = "echo two > /srv/one/lib/version";

/// The same steps, with the first cached as a whole.
fn whole(script: &str) -> String {
    cached(script).replace("{inputs: [in.txt], outputs: [out.txt]}", "true")
}

fn tell(start: &str, steps: &str, then: Then) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let before = format!("{TOOLS} echo '{start}' > start");
    machine.tell(&Story { before: &before, steps, between: UPGRADE, then });
}

#[test]
fn a_shim_is_not_passed_over_and_hinders_no_step_that_does_not_reach_it() {
    let (first, last) = ("PATH=/srv/manager/shims:$PATH", "PATH=$PATH:/srv/manager/shims");
    tell(first, &cached("story > out.txt"), Then::NeverKept);
    tell(first, &cached("cat in.txt > out.txt"), Then::Hit);
    tell(last, &cached("story > out.txt"), Then::Hit);
}

#[test]
fn a_program_that_the_job_links_to() {
    let link = "- run: mkdir -p env/bin; ln -s /srv/one/bin/story env/bin";
    let on_path =
        format!("{link}; echo $PWD/env/bin >> $GITHUB_PATH\n{}", cached("story > out.txt"));
    tell("", &on_path, Then::Right);
    tell("", &format!("{link}\n{}", whole("PATH=env/bin:$PATH; story > out.txt")), Then::NeverKept);
}

#[test]
fn a_java_that_only_its_variable_names() {
    check(
        &format!("{TOOLS} touch /srv/one/release; echo 'export JAVA_HOME=/srv/one' > start"),
        "${JAVA_HOME:-/usr}/bin/story > out.txt",
        UPGRADE,
        Then::Right,
    );
}

#[test]
fn a_java_is_nothing_to_a_step_that_names_none() {
    let java =
        |home: &str| format!("touch /srv/one/release; echo 'export JAVA_HOME={home}' > start");
    let (before, between) = (format!("{TOOLS}{}", java("/srv/one")), java("/srv/one/bin/.."));
    check(&before, "cat in.txt > out.txt", &format!("{UPGRADE}; {between}"), Then::Hit);
}

#[test]
fn another_variable_of_the_machine() {
    let steps = cached("echo ${ANDROID_HOME:-none} > out.txt");
    tell("export ANDROID_HOME=/srv/one", &steps, Then::NeverKept);
    tell("export ANDROID_HOME=/srv/one", &steps.replace("_HOME", "_HOMES"), Then::Hit);
}

#[test]
fn a_prefix_of_which_only_a_part_is_on_path() {
    let prefix = "- run: echo PREFIX=/srv/one >> $GITHUB_ENV";
    let steps = format!("{prefix}\n{}", whole("ls $PREFIX > out.txt"));
    tell("mkdir -p /srv/one/more; PATH=$PATH:/srv/one/more", &steps, Then::NeverKept);
}

#[test]
fn options_with_a_secret_among_them() {
    let set = "- run: echo ::add-mask::tok-8f2c91aa; echo 'OPTIONS=-Dmode=prod -Dkey=tok-8f2c91aa' >> $GITHUB_ENV";
    let reads = "program /usr/bin/story 'echo ${OPTIONS%% *}.'";
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let (before, steps) =
        (format!("{TOOLS}{reads}"), format!("{set}\n{}", cached("story > out.txt")));
    machine.tell(&Story { before: &before, steps: &steps, between: "true", then: Then::NeverKept });
}

#[test]
fn a_path_that_is_handed_on_whole() {
    let steps =
        format!("{}\n- run: echo = $(story)", cached("echo $PATH >> $GITHUB_PATH; echo > out.txt"));
    tell("PATH=/srv/one/bin:$PATH", &steps, Then::Hit);
}
