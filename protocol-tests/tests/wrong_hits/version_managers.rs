//! Tests tools that are installed as on developers' machines: behind version manager shims, through
//! environment variables, or through the symlinks of a virtual environment.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached, pipeline};
use steading_protocol_tests::leak_search::find_leaks;

use super::check;
use crate::STEAD;

/// Installs two versions of a tool named `story`, and a shim. One version is in `/usr/bin`. The
/// other is in `/srv/one` and needs a file from its own `lib` directory.
const TOOLS: &str = r#"mkdir -p /srv/one/bin /srv/one/lib /srv/manager/shims; echo one > /srv/one/lib/version
program() { printf '#!/bin/sh\n%s\n' "$2" > $1; chmod +x $1; }
program /usr/bin/story 'echo of the system'
program /srv/one/bin/story 'cat /srv/one/lib/version || /usr/bin/story'
program /srv/manager/shims/story '/srv/one/bin/story || /usr/bin/story'
"#;

const UPGRADE: &str = "echo two > /srv/one/lib/version";

/// Like `cached`, but uses `cache: true` instead of declaring inputs and outputs.
fn whole(script: &str) -> String {
    cached(script).replace("{inputs: [in.txt], outputs: [out.txt]}", "true")
}

fn check_upgrade(start: &str, steps: &str, then: Then) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let before = format!("{TOOLS} echo '{start}' > start");
    machine.run_scenario(&CacheScenario { before: &before, steps, between: UPGRADE, then });
}

#[test]
fn tool_behind_a_shim_affects_only_the_steps_that_run_it() {
    let (first, last) = ("PATH=/srv/manager/shims:$PATH", "PATH=$PATH:/srv/manager/shims");
    check_upgrade(first, &cached("$(echo STORY | tr A-Z a-z) > out.txt"), Then::MayMiss);
    check_upgrade(first, &cached("cat in.txt > out.txt"), Then::Hit);
    check_upgrade(last, &cached("story > out.txt"), Then::Hit);
}

#[test]
fn tool_in_a_nix_profile() {
    check(
        &format!(
            "{TOOLS} at=/srv/nix/store/0123456789abcdfghijklmnpqrsvwxyz; mkdir -p $at-{{sh,story,profile}}/bin
             cp /bin/sh $at-sh/bin; echo one > $at-version
             program $at-story/bin/story \"cat $at-version\"; sed -i \"1s|/bin|$at-sh/bin|\" $at-story/bin/story
             ln -s $at-story/bin/story $at-profile/bin; ln -s $at-profile /srv/profile
             echo 'PATH=/srv/profile/bin:$PATH' > start"
        ),
        "env story > out.txt",
        "echo two | tee /srv/nix/store/*-version",
        Then::MayMiss,
    );
}

#[test]
fn tool_that_the_workspace_links_to() {
    let result = "- run: ln -s /srv/one result; echo $PWD/result/bin >> $GITHUB_PATH";
    let env = "- run: mkdir -p env/bin; ln -s /srv/one/bin/story env/bin/story3; ln -s story3 env/bin/story";
    for (link, script) in
        [(result, "story > out.txt"), (env, "PATH=env/bin:$PATH; story > out.txt")]
    {
        for step in [whole(script), cached(script).replace("in.txt", "env, result")] {
            check_upgrade("", &format!("{link}\n{step}"), Then::MayMiss);
        }
    }
    let unused =
        format!("{env}; cp /usr/bin/cat env/bin\n{}", whole("env/bin/cat in.txt > out.txt"));
    check_upgrade("", &unused, Then::Hit);
}

#[test]
fn path_in_a_variable_matters_only_if_the_step_uses_it() {
    let start = "WITH=--host-env; export CPPFLAGS=-I/srv/one/lib";
    check_upgrade(start, &cached("cat ${CPPFLAGS#-I}/version > out.txt || true"), Then::MayMiss);
    check_upgrade(start, &cached("cat in.txt > out.txt"), Then::Hit);
}

#[test]
fn password_in_a_variable_of_the_host_is_not_stored() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.sh("echo x > src/in.txt");
    machine.start("WITH=--host-env; export TEST_OPTIONS=--db=pg://me:Xk29vTq7Lm41@db");
    let ran = machine.run("cached", &pipeline(&cached("cat in.txt > out.txt")));
    assert_eq!(ran.step_output, "x\n", "{}", ran.log);
    assert_eq!(find_leaks(&machine.dir().join("cached"), "Xk29vTq7Lm41"), Vec::<String>::new());
}

#[test]
fn tool_that_only_a_variable_names() {
    let step = cached("[ -d \"$JAVA_HOME\" ] || JAVA_HOME=/usr; $JAVA_HOME/bin/story > out.txt");
    let links = "ln -sfn /srv/one /srv/now; ln -sfn /srv/now /usr/local/java";
    for home in ["/srv/one", "/srv/one/bin/..", "/usr/local/java"] {
        check_upgrade(&format!("{links}; export JAVA_HOME={home}"), &step, Then::MayMiss);
    }
    for (command, home) in [("cp -r", "$RUNNER_TEMP/j"), ("ln -s", "$PWD/j")] {
        let install =
            format!("- run: {command} /srv/one {home}; echo JAVA_HOME={home} >> $GITHUB_ENV");
        check_upgrade("", &format!("{install}\n{}", step.replace("in.txt", "j")), Then::MayMiss);
    }
    check_upgrade("export JAVA_HOME=/srv/one", &cached("cat in.txt > out.txt"), Then::Hit);
}

#[test]
fn toolchain_variable_of_the_host_changes() {
    for (options, name) in [("--host-env", "CFLAGS"), ("", "ANDROID_HOME")] {
        let start = |value| format!("echo 'WITH={options}; export {name}=/srv/{value}' > start");
        let before = format!("{TOOLS} program /usr/bin/story 'echo ${name}.'; {}", start("one"));
        check(&before, "story > out.txt", &start("manager"), Then::MayMiss);
    }
}

#[test]
fn options_that_contain_a_secret_reach_the_tool() {
    let set = "- run: echo ::add-mask::tok-8f2c91aa; echo 'OPTIONS=-Dmode=prod -Dkey=tok-8f2c91aa' >> $GITHUB_ENV";
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: &format!("{TOOLS} program /usr/bin/story 'echo ${{OPTIONS%% *}}.'"),
        steps: &format!("{set}\n{}", cached("story > out.txt")),
        between: "true",
        then: Then::NeverCached,
    });
}

#[test]
fn step_adds_its_whole_path_to_github_path() {
    let steps =
        format!("{}\n- run: echo = $(story)", cached("echo $PATH >> $GITHUB_PATH; echo > out.txt"));
    check_upgrade("PATH=/srv/one/bin:$PATH", &steps, Then::Hit);
}
