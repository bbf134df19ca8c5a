//! Tests that a cached step resolves a command through PATH to the same binary as an uncached step.

use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached};

use super::{DEFAULT_SCENARIO, check};
use crate::STEAD;

/// Installs a tool named `story` in both `/srv/mine` and `/usr/bin`. Each copy prints its own
/// directory.
const TWO_TOOLS: &str = "mkdir /srv/mine
for it in /srv/mine /usr/bin; do
  printf '#!/bin/sh\\necho %s\\n' $it > $it/story; chmod +x $it/story
done
";

/// A path that a cached step records must be valid in later jobs.
#[test]
fn path_recorded_by_a_cached_step_is_valid_in_every_job() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        steps: "
- run: pwd > out.txt
  x-steading: {cache: {inputs: [in.txt], outputs: [out.txt]}}
- run: cd $(cat out.txt) && sed 's/^/= /' in.txt",
        ..DEFAULT_SCENARIO
    });
}

/// `HOME` is a symlink, which many installers resolve.
#[test]
fn tools_in_home_are_found_by_both_of_its_paths() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let install = "- run: |
    cd -P ~; mkdir -p sdk/bin .local/bin other
    for it in sdk/bin/first other/tool; do echo echo $it > $it; chmod +x $it; done
    ln -s $PWD/other/tool .local/bin/second; echo $PWD/sdk/bin >> $GITHUB_PATH";
    let step = cached("(first; second; ~/sdk/bin/first; cd; pwd; pwd -P) > out.txt");
    machine
        .run_scenario(&CacheScenario { steps: &format!("{install}\n{step}"), ..DEFAULT_SCENARIO });
}

#[test]
fn the_order_of_path() {
    check(
        &format!("{TWO_TOOLS} echo PATH=/usr/local/bin:/usr/bin:/bin:/srv/mine > start"),
        "story > out.txt",
        "echo PATH=/usr/local/bin:/srv/mine:/usr/bin:/bin > start",
        Then::MayMiss,
    );
}

#[test]
fn path_directory_moves_behind_the_system_directories() {
    check(
        &format!("{TWO_TOOLS} echo 'PATH=/srv/mine:$PATH' > start"),
        "story > out.txt",
        "echo 'PATH=$PATH:/srv/mine' > start",
        Then::MayMiss,
    );
}

/// The version manager fnm adds a directory under `/run` to PATH.
#[test]
fn path_directory_below_run() {
    let tools = TWO_TOOLS.replace("/srv", "/run");
    check(
        &format!("mount -t tmpfs own /run; {tools} echo 'PATH=/run/mine:$PATH' > start"),
        "story > out.txt",
        "sed -i 's/echo/echo new/' /run/mine/story",
        Then::MayMiss,
    );
}

/// A relative or empty PATH entry is resolved against the workspace, as a shell would resolve it.
#[test]
fn an_entry_of_path_that_is_relative_or_empty() {
    for path in [".:$PATH", "$PATH:"] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let tool = "printf '#!/bin/sh\\necho one\\n' > src/story; chmod +x src/story";
        machine.run_scenario(&CacheScenario {
            before: &format!("{tool}; echo 'PATH={path}' > start"),
            steps: &cached("story > out.txt").replace("in.txt", "story"),
            between: "sed -i s/one/two/ src/story",
            then: Then::MayMiss,
        });
    }
}

#[test]
fn tools_that_the_job_put_on_path_itself() {
    for place in ["$GITHUB_WORKSPACE", "$RUNNER_TEMP", "$HOME"] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let put = format!(
            "- run: |
    mkdir -p \"{place}/tools\"; echo \"{place}/tools\" >> \"$GITHUB_PATH\"
    printf '#!/bin/sh\\necho %s\\n' ${{{{ vars.SAYS }}}} > \"{place}/tools/story\"
    chmod +x \"{place}/tools/story\"
"
        );
        machine.run_scenario(&CacheScenario {
            before: &format!("{TWO_TOOLS} echo 'WITH=\"--var SAYS=one\"' > start"),
            steps: &format!("{put}{}", cached("story > out.txt")),
            between: "echo 'WITH=\"--var SAYS=two\"' > start",
            then: Then::MayMiss,
        });
    }
}

/// Installs a minimal imitation of pyenv: a shim calls the `pyenv` script, which selects the Python
/// version.
const PYENV: &str = r#"mkdir -p home/.pyenv/shims home/.pyenv/bin; cd home/.pyenv
echo 3.1 > version
for it in 3.1 3.2; do
  mkdir -p versions/$it/bin; printf '#!/bin/sh\necho Python %s\n' $it > versions/$it/bin/python3
done
cat > bin/pyenv <<'END'
#!/bin/bash
root=${PYENV_ROOT:-$HOME/.pyenv}
dir=$PWD
until [ -e "$dir/.python-version" ] || [ -z "$dir" ]; do dir=${dir%/*}; done
version=${PYENV_VERSION:-$(cat "$dir/.python-version" 2>/dev/null || cat "$root/version")}
shift; program=$1; shift
exec "$root/versions/$version/bin/$program" "$@"
END
printf '#!/bin/bash\nexport PYENV_ROOT="%s"\nexec "%s/bin/pyenv" exec python3 "$@"\n' "$PWD" "$PWD" > shims/python3
chmod +x versions/*/bin/* bin/* shims/*
cd ../..; echo 'PATH=$HOME/.pyenv/shims:$HOME/.pyenv/bin:$PATH' > start
echo 3.1 > src/.python-version
"#;

#[test]
fn source_selects_another_python_through_pyenv() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario {
        before: PYENV,
        steps: &cached("python3 > out.txt").replace("in.txt", ".python-version"),
        between: "echo 3.2 > src/.python-version",
        then: Then::MayMiss,
    });
}

/// Runs a cached step, the command `between`, and the same step again in one job. The steps run in
/// such quick succession that the agent might reuse the file state recorded for the first step.
fn twice(machine: &Machine, before: &str, script: &str, between: &str) {
    let step = cached(&format!("{script} > out.txt 2>&1 || echo none > out.txt"));
    let step = step.replace("in.txt", ".python-version");
    machine.run_scenario(&CacheScenario {
        before,
        steps: &format!("{step}\n- run: {between}\n{step}"),
        between: "true",
        then: Then::MayMiss,
    });
}

#[test]
fn symlink_above_a_path_directory_is_retargeted() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let before = "for it in v1 v2; do
  mkdir -p /srv/sdk/$it/bin; printf '#!/bin/sh\necho %s\n' $it > /srv/sdk/$it/bin/story
  chmod +x /srv/sdk/$it/bin/story
done; ln -s v1 /srv/sdk/current
echo 'ln -sfn v1 /srv/sdk/current; WITH=--host-env PATH=/srv/sdk/current/bin:$PATH' > start";
    twice(&machine, before, "story", "ln -sfn v2 /srv/sdk/current");
}

#[test]
fn path_directory_is_created_between_two_steps() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    let before = "echo 'rm -rf /srv/new; WITH=--host-env PATH=/srv/new:$PATH' > start";
    let make = "mkdir /srv/new; echo echo made > /srv/new/story; chmod +x /srv/new/story";
    twice(&machine, before, "story", make);
}

#[test]
fn job_selects_another_python_through_pyenv() {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    twice(&machine, PYENV, "python3", "echo 3.2 > .python-version");
}

/// The symlink's target is next to the PATH directory, in the workspace, or elsewhere on the
/// machine.
#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn symlinks_in_a_path_directory_of_the_job() {
    for (target, made) in [
        ("../sdk/tool", "$RUNNER_TEMP/sdk/tool"),
        ("../tool", "$RUNNER_TEMP/tool"),
        ("$GITHUB_WORKSPACE/sdk/tool", "$GITHUB_WORKSPACE/sdk/tool"),
        ("/srv/sdk/tool", "/srv/sdk/tool"),
    ] {
        let Some(machine) = Machine::new(STEAD, &[]) else { return };
        let make = format!(
            "- run: |
    mkdir -p \"$RUNNER_TEMP/bin\" \"$(dirname \"{made}\")\"
    printf '#!/bin/sh\\necho %s\\n' ${{{{ vars.SAYS }}}} > \"{made}\"; chmod +x \"{made}\"
    ln -s \"{target}\" \"$RUNNER_TEMP/bin/story\"; echo \"$RUNNER_TEMP/bin\" >> \"$GITHUB_PATH\"
"
        );
        machine.run_scenario(&CacheScenario {
            before: "echo 'WITH=\"--var SAYS=one\"' > start",
            steps: &format!("{make}{}", cached("story > out.txt")),
            between: "echo 'WITH=\"--var SAYS=two\"' > start",
            then: Then::MayMiss,
        });
    }
}
