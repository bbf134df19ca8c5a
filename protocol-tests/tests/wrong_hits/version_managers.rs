//! Tests tools that are installed as on developers' machines: behind version manager shims, through
//! environment variables, or through the symlinks of a virtual environment.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached};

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
fn a_shim_is_not_passed_over_and_hinders_no_step_that_does_not_reach_it() {
    let (first, last) = ("PATH=/srv/manager/shims:$PATH", "PATH=$PATH:/srv/manager/shims");
    check_upgrade(first, &cached("story > out.txt"), Then::NeverCached);
    check_upgrade(first, &cached("cat in.txt > out.txt"), Then::Hit);
    check_upgrade(last, &cached("story > out.txt"), Then::Hit);
}

#[test]
fn a_shim_that_another_program_runs() {
    let start = "PATH=/srv/manager/shims:$PATH";
    check_upgrade(start, &cached("$(echo STORY | tr A-Z a-z) > out.txt"), Then::NeverCached);
}

#[test]
fn a_profile_of_nix() {
    let before = format!(
        "{TOOLS} at=/srv/nix/store/0123456789abcdfghijklmnpqrsvwxyz; mkdir -p $at-{{sh,story,profile}}/bin
         cp /bin/sh $at-sh/bin; echo one > $at-version
         program $at-story/bin/story \"cat $at-version\"; sed -i \"1s|/bin|$at-sh/bin|\" $at-story/bin/story
         ln -s $at-story/bin/story $at-profile/bin; ln -s $at-profile /srv/profile
         echo 'PATH=/srv/profile/bin:$PATH' > start"
    );
    let steps = cached("env story > out.txt");
    for (steps, then) in [
        (steps.clone(), Then::NeverCached),
        (steps.replace("inputs:", "tools: [/srv/nix/store], inputs:"), Then::Right),
        (cached("cat in.txt > out.txt"), Then::Hit),
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let between = "echo two | tee /srv/nix/store/*-version";
        machine.run_scenario(&CacheScenario { before: &before, steps: &steps, between, then });
    }
}

#[test]
fn a_program_that_the_job_links_to() {
    let link = "- run: mkdir -p env/bin; ln -s /srv/one/bin/story env/bin";
    let on_path =
        format!("{link}; echo $PWD/env/bin >> $GITHUB_PATH\n{}", cached("story > out.txt"));
    check_upgrade("", &on_path, Then::Right);
    check_upgrade(
        "",
        &format!("{link}\n{}", whole("PATH=env/bin:$PATH; story > out.txt")),
        Then::NeverCached,
    );
    let declared = cached("PATH=env/bin:$PATH; story > out.txt").replace("in.txt", "env");
    check_upgrade("", &format!("{link}\n{declared}"), Then::NeverCached);
    let with_tool = declared.replace("inputs:", "tools: [/srv/one], inputs:");
    check_upgrade("", &format!("{link}\n{with_tool}"), Then::Right);
}

#[test]
fn a_folder_of_path_behind_a_link_and_a_link_to_a_link() {
    let result = "- run: ln -s /srv/one result; echo $PWD/result/bin >> $GITHUB_PATH";
    let env = "- run: mkdir -p env/bin; ln -s /srv/one/bin/story env/bin/story3; ln -s story3 env/bin/story";
    for (link, script) in
        [(result, "story > out.txt"), (env, "PATH=env/bin:$PATH; story > out.txt")]
    {
        for step in [whole(script), cached(script).replace("in.txt", "in.txt, env")] {
            check_upgrade("", &format!("{link}\n{step}"), Then::NeverCached);
        }
    }
    let beside =
        format!("{env}; cp /usr/bin/cat env/bin\n{}", whole("env/bin/cat in.txt > out.txt"));
    check_upgrade("", &beside, Then::Hit);
}

#[test]
fn flags_that_lead_to_what_is_not_seen_or_hold_a_password() {
    let steps = cached("cat ${CPPFLAGS#-I}/version > out.txt || true");
    let start = "WITH=--host-env; export CPPFLAGS=-I/srv/one/lib";
    check_upgrade(start, &steps, Then::NeverCached);
    check_upgrade(start, &steps.replace("inputs:", "tools: [/srv/one], inputs:"), Then::Right);
    let start = "WITH=--host-env; export CFLAGS=\"-DAT=/srv/one -ffile-prefix-map=/srv/one=.\"";
    check_upgrade(start, &cached("cat in.txt > out.txt"), Then::Hit);
    for flags in ["-DAT=/srv/one/lib/version", "-DA\n-I/srv/one/lib"] {
        let start = format!("WITH=--host-env; export CFLAGS=\"{flags}\"");
        check_upgrade(&start, &cached("cat in.txt > out.txt"), Then::NeverCached);
    }
    let start = "WITH=--host-env; export PYTEST_ADDOPTS=--db=pg://me:word@db";
    check_upgrade(start, &cached("cat in.txt > out.txt"), Then::NeverCached);
}

#[test]
fn a_java_of_conda_and_one_that_the_job_has_put_somewhere() {
    let mvn = "program /usr/bin/mvn '$JAVA_HOME/bin/java || story'; mkdir -p /srv/one/{conda-meta,lib/jvm/bin}
        for at in bin lib/jvm/bin; do cp /srv/one/bin/story /srv/one/$at/java; done";
    let put = |how: &str, at: &str| {
        format!("- run: {how} /srv/one {at}; echo JAVA_HOME={at} >> $GITHUB_ENV\n")
    };
    for (start, first, then) in [
        ("export JAVA_HOME=/srv/one", String::new(), Then::Right),
        ("export JAVA_HOME=/srv/one/lib/jvm", String::new(), Then::Right),
        ("", put("cp -r", "$RUNNER_TEMP/j"), Then::NeverCached),
        ("", put("ln -s", "$PWD/j"), Then::NeverCached),
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let before = format!("{TOOLS} {mvn}; echo '{start}' > start");
        let steps = first + &cached("mvn > out.txt").replace("in.txt", "in.txt, j");
        machine.run_scenario(&CacheScenario {
            before: &before,
            steps: &steps,
            between: UPGRADE,
            then,
        });
    }
}

#[test]
fn a_java_that_only_its_variable_names() {
    let links = "ln -s /srv/one /srv/now; ln -s /srv/now /usr/local/java; ln -s /srv/one /etc/alternatives/sdk";
    for home in ["/srv/one", "/srv/one/bin/..", "/usr/local/java", "/etc/alternatives/sdk"] {
        let start = format!("echo 'export JAVA_HOME={home}' > start");
        check(
            &format!(
                "{TOOLS} touch /srv/one/release; mkdir -p /etc/alternatives; {links}; {start}"
            ),
            "[ -d \"$JAVA_HOME\" ] || JAVA_HOME=/usr; $JAVA_HOME/bin/story > out.txt",
            UPGRADE,
            Then::Right,
        );
    }
}

#[test]
fn a_java_that_is_declared_or_that_the_job_has_chosen() {
    let starter = "touch /srv/one/release; program /usr/bin/mvn '$JAVA_HOME/bin/story || story'; cp /usr/bin/mvn /usr/bin/other";
    let with = |key| cached("other > out.txt").replace("inputs:", &format!("{key}, inputs:"));
    let chosen = "- run: echo JAVA_HOME=/srv/one >> $GITHUB_ENV";
    for (start, steps) in [
        ("export JAVA_HOME=/srv/one", with("env: [JAVA_HOME]")),
        ("export JAVA_HOME=/srv/one", with("tools: [/srv/one]")),
        ("", format!("{chosen}\n{}", cached("mvn > out.txt"))),
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let before = format!("{TOOLS} {starter}; echo '{start}' > start");
        machine.run_scenario(&CacheScenario {
            before: &before,
            steps: &steps,
            between: UPGRADE,
            then: Then::Right,
        });
    }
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
    check_upgrade("export ANDROID_HOME=/srv/one", &steps, Then::NeverCached);
    check_upgrade("export ANDROID_HOME=/srv/one", &steps.replace("_HOME", "_HOMES"), Then::Hit);
}

#[test]
fn flags_for_compilers_in_a_persons_environment() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let start = |flags| format!("echo 'WITH=--host-env; export CFLAGS={flags} OTHER=$$' > start");
    let before = format!("{TOOLS} program /usr/bin/story 'echo $CFLAGS.'; {}", start("-O1"));
    let (steps, between) = (cached("story > out.txt"), start("-O2"));
    machine.run_scenario(&CacheScenario {
        before: &before,
        steps: &steps,
        between: &between,
        then: Then::Right,
    });
}

#[test]
fn a_step_with_inputs_that_fetches_is_not_left_without_a_network() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let before =
        format!("{TOOLS} program /usr/bin/npm '[ -d /steading ] && echo alone || echo ok'");
    let steps = cached("npm ci > out.txt");
    machine.run_scenario(&CacheScenario {
        before: &before,
        steps: &steps,
        between: "true",
        then: Then::NeverCached,
    });
}

#[test]
fn a_prefix_of_which_only_a_part_is_on_path() {
    let prefix = "- run: echo PREFIX=/srv/one >> $GITHUB_ENV";
    let steps = format!("{prefix}\n{}", whole("ls $PREFIX > out.txt"));
    check_upgrade("mkdir -p /srv/one/more; PATH=$PATH:/srv/one/more", &steps, Then::NeverCached);
}

#[test]
fn options_with_a_secret_among_them() {
    let set = "- run: echo ::add-mask::tok-8f2c91aa; echo 'OPTIONS=-Dmode=prod -Dkey=tok-8f2c91aa' >> $GITHUB_ENV";
    let reads = "program /usr/bin/story 'echo ${OPTIONS%% *}.'";
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let (before, steps) =
        (format!("{TOOLS}{reads}"), format!("{set}\n{}", cached("story > out.txt")));
    machine.run_scenario(&CacheScenario {
        before: &before,
        steps: &steps,
        between: "true",
        then: Then::NeverCached,
    });
}

#[test]
fn a_path_that_is_handed_on_whole() {
    let steps =
        format!("{}\n- run: echo = $(story)", cached("echo $PATH >> $GITHUB_PATH; echo > out.txt"));
    check_upgrade("PATH=/srv/one/bin:$PATH", &steps, Then::Hit);
}
