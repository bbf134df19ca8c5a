//! Tests that a step with `cache: true` behaves as it would without caching, even if the step turns
//! out to be uncacheable.

use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::cases::Expect::NotCached;
use super::cases::{CASE, Case, check};
use super::{command, is_stored, run, write};
use crate::support::{CommandOutput, TestDir, job_visible_dir, wait_for};

#[test]
fn uncacheable_step_has_its_usual_effects() {
    check(&[
        Case {
            name: "masks",
            step: "echo ::add-mask::hunter22; echo made | tee ~/a > out",
            check: "cat ~/a out; echo hunter22",
            expect: NotCached("mask"),
            ..CASE
        },
        // The leftover process starts programs and opens files after its step has finished.
        Case {
            name: "leftover",
            setup: "echo $V > data",
            step: "(until [ -e go ]; do sleep 0.02; done; cp data tmp; mv tmp out) &> /dev/null &",
            check: "touch go; until [ -e out ]; do sleep 0.02; done; cat out",
            expect: NotCached("running"),
            ..CASE
        },
        Case {
            name: "daemon",
            step: "setsid sh -c 'until [ -e go ]; do sleep 0.02; done; ls go > tmp; mv tmp out' &> /dev/null &",
            check: "touch go; until [ -e out ]; do sleep 0.02; done; cat out",
            expect: NotCached("running"),
            ..CASE
        },
        // A hit would skip the time that the server needs to start.
        Case {
            name: "waits",
            setup: "sleep 600 &> /dev/null &",
            step: "sleep 0.1; echo waited > out",
            expect: NotCached("an earlier step left running"),
            ..CASE
        },
        // A process of an earlier step changes a file after the cached step has read it.
        Case {
            name: "raced",
            setup: "echo one > data
                (until [ -e out ]; do sleep 0.02; done; echo two > data) &> /dev/null &",
            step: "cp data out; until grep -q two data; do sleep 0.02; done",
            expect: NotCached("`data`"),
            ..CASE
        },
    ]);
}

/// Each step counts its executions in a file that outlives the job.
#[test]
fn step_executes_exactly_once_whatever_happens() {
    let scripts = [
        "exit 3",
        "kill -KILL $$",
        "echo ::add-mask::hunter22",
        "echo a=b >> $GITHUB_STATE",
        "sleep 600 &> /dev/null &",
        "mkfifo pipe ~/pipe",
        "git status",
        "echo Read-only file system; echo Network is unreachable; exit 1",
        "echo more > /dev/full",
        "cd ..; rm -r $GITHUB_WORKSPACE; mkdir $GITHUB_WORKSPACE",
    ];
    for cache in ["true", "{inputs: [a.c], outputs: [missing], strict: true, network: true}"] {
        let (place, shared) = (TestDir::empty(), job_visible_dir());
        let count = shared.path().join("count");
        let steps = scripts.iter().enumerate().map(|(index, script)| {
            format!(
                "- run: echo {index} >> {}; {script}
        continue-on-error: true
        x-steading: {{cache: {cache}}}",
                count.display()
            )
        });
        write(&place, &Vec::from_iter(steps).join("\n      "));
        let output = run(&place).assert_exit(0);
        let once = String::from_iter((0..scripts.len()).map(|index| format!("{index}\n")));
        assert_eq!(std::fs::read_to_string(count).unwrap(), once, "{output}");
    }
}

#[test]
fn failed_step_is_not_cached_and_leaves_its_files() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: echo report > $RUNNER_TEMP/report; echo log > log; exit 1
        continue-on-error: true
        x-steading: {cache: true}
      - run: echo left $(cat $RUNNER_TEMP/report log)",
    );
    for _ in 0..2 {
        run(&place)
            .assert_exit(0)
            .assert_contains("a | left report log")
            .assert_contains("3 executed");
    }
}

#[test]
fn shell_may_be_a_version_managers_shim() {
    let place = TestDir::empty();
    let python = place.write(".pyenv/versions/3.9/bin/python", "#!/bin/sh\nexec sh \"$@\"\n");
    let shim = format!("#!/bin/sh\nexec {} \"$@\"\n", python.display());
    let shim = place.write(".pyenv/shims/python", shim);
    place.write(".pyenv/version", "3.9\n");
    for program in [&python, &shim] {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(program, mode).unwrap();
    }
    write(&place, "- {shell: python, run: echo hello, x-steading: {cache: true}}");
    let path = format!("{}:{}", shim.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = command(&place);
    command.env("PATH", path).env("PYENV_ROOT", place.path().join(".pyenv"));
    CommandOutput::of(command.output().unwrap()).assert_exit(0).assert_contains("a | hello");
}

#[test]
fn step_uses_the_hosts_tools_and_home_with_host_env() {
    let place = TestDir::empty();
    let rustc = place.write(".cargo/bin/rustc", "#!/bin/sh\n");
    std::fs::set_permissions(&rustc, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    place.write("home/.toolrc", "strict\n");
    write(
        &place,
        "- run: echo RUSTC=$(command -v rustc) >> $GITHUB_ENV
        x-steading: {cache: true}
      - run: $RUSTC
      - run: cat ~/.toolrc || echo lax
        x-steading: {cache: true}",
    );
    let path = format!("{}:/usr/bin:/bin", rustc.parent().unwrap().display());
    let mut command = command(&place);
    command.arg("--host-env").env("PATH", path).env("HOME", place.path().join("home"));
    CommandOutput::of(command.output().unwrap()).assert_exit(0).assert_contains("a | strict");
}

/// A setup script that creates files, mostly outside the workspace. Each entry of `FINDS` is a
/// later step that looks for some of those files.
const PREPARED: &str = "mkdir -p $RUNNER_TEMP/deps ~/models real ~/sdk/platform-tools ~/.cache/bazel/b
          echo x > $RUNNER_TEMP/deps/foo.pc; echo x > ~/models/m; ln -s ~/models models; ln -s real dist
          echo x > /tmp/left; echo x > ~/sdk/version; mkdir -p /tmp/parts-a /tmp/go/bin ~/.local/bin
          echo x > /tmp/parts-a/m; echo x > /tmp/arguments
          mkdir -p ~/.local/share/tool-3 ~/.local/libexec $RUNNER_TEMP/go/bin; echo x > ~/.local/libexec/x
          echo x > ~/.local/share/tool-3/x; echo go1 > $RUNNER_TEMP/go/VERSION
          echo 'cat ${0%/*}/../share/tool-3/x ${0%/*}/../libexec/x' > ~/.local/bin/tool
          echo 'cat ${0%/*}/../VERSION' > $RUNNER_TEMP/go/bin/go; chmod +x ~/.local/bin/* $RUNNER_TEMP/go/bin/*
          echo $RUNNER_TEMP/go/bin >> $GITHUB_PATH
          echo 'conda() { echo conda; }' > ~/.bash_profile
          echo $HOME/sdk/platform-tools >> $GITHUB_PATH";

const FINDS: [(&str, &str, &str); 16] = [
    ("DEPS: '${{ runner.temp }}/deps'", "sh", "ls $DEPS"),
    ("FLAGS: '-I${{ runner.temp }}/deps'", "sh", "ls ${FLAGS#-I}"),
    ("MODEL_CACHE: '${{ runner.temp }}'", "sh", "ls $MODEL_CACHE/deps"),
    ("A: b", "sh", "ls models/"),
    ("A: b", "sh", "cat /tmp/left"),
    ("A: b", "sh", "cat ~/sdk/version"),
    ("A: b", "bash -el {0}", "conda"),
    ("A: b", "sh", ". ./app.config"),
    ("A: b", "sh", ". lib/CMakeLists.txt"),
    ("A: b", "sh", "echo $(ls dist/) in $(readlink dist)"),
    ("A: b", "sh", "tool | wc -l"),
    ("A: b", "sh", "go"),
    ("A: b", "sh", "ls /tmp/parts-*"),
    ("NAME: parts-a", "sh", "ls /tmp/$NAME"),
    ("A: b", "sh", "ls \"$HOME\"/sdk"),
    ("A: b", "sh", "xargs -a/tmp/arguments echo"),
];

#[test]
fn step_finds_the_same_files_as_without_a_cache() {
    let says = |cache: &str, outputs: &str| {
        let place = TestDir::empty();
        place.write("src/app.config", "echo built for ${GITHUB_REF_NAME-dev}\n");
        place.write("src/lib/CMakeLists.txt", "echo lib for ${GITHUB_REF_NAME-dev}\n");
        let mut steps = format!("- run: |\n          {PREPARED}\n");
        for (env, shell, find) in FINDS {
            steps.push_str(&format!(
                "      - env: {{{env}}}\n        shell: {shell}\n        run: 'echo says $({find})'\n        \
                 x-steading: {cache}\n"
            ));
            if find.contains("models/") {
                // Remove the symlink, which would otherwise be visible to every later step.
                steps.push_str("      - run: rm models\n");
            }
        }
        for pattern in ["dist", "dist/**"] {
            steps.push_str(&format!(
                "      - run: mkdir -p dist/sub; date > dist/sub/{{made}}\n        x-steading: {}\n      - run: \
                 echo says $(readlink dist) $(ls real/sub); rm -r real/sub\n",
                outputs.replace("OUT", pattern)
            ));
        }
        write(&place, &steps.replace("{made}", "made"));
        [run(&place), run(&place)].map(|said| {
            let said = said.assert_exit(0);
            let says = said.out.lines().filter(|line| line.starts_with("a | says "));
            (says.map(str::to_owned).collect::<Vec<_>>(), said)
        })
    };
    let [(wanted, said), _] = says("{}", "{}");
    assert_eq!(wanted.len(), FINDS.len() + 2, "{said}");
    assert_eq!(wanted[1], "a | says foo.pc", "{said}");
    for (says, said) in says("{cache: true}", "{cache: {inputs: [a.c], outputs: ['OUT']}}") {
        assert_eq!(says, wanted, "{said}");
    }
}

#[test]
fn step_finds_every_program_on_path() {
    let place = TestDir::empty();
    for path in ["env/bin/linter", "env/bin/uniq", "npm/lib/x.js"] {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(place.write(path, "#!/bin/sh\nexit 3\n"), mode).unwrap();
    }
    place.write("npm/bin/a", "");
    for (link, to) in [("env/bin/tsc", "../../npm/bin/tsc"), ("npm/bin/tsc", "../lib/x.js")] {
        std::os::unix::fs::symlink(to, place.path().join(link)).unwrap();
    }
    for cache in ["true", "{inputs: ['*'], outputs: ['?a']}"] {
        let script =
            "for it in linter uniq tsc absent; do c=0; ! type $it >&2 || $it || c=$?; s+=$c; done";
        write(
            &place,
            &format!("- run: {script}; echo codes $s\n        x-steading: {{cache: {cache}}}"),
        );
        let path = format!("{}/env/bin:/usr/bin:/bin", place.path().display());
        for summary in ["2 executed", "1 cached"] {
            CommandOutput::of(command(&place).env("PATH", &path).output().unwrap())
                .assert_exit(0)
                .assert_contains("a | codes 3330")
                .assert_contains(summary);
        }
    }
}

/// Earlier steps leave browsers, toolchains and keys in the home directory. The cached steps
/// do not use those files.
#[test]
fn unrelated_files_in_home_do_not_cause_cache_misses() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: |
          for it in .cache/ms-playwright .rustup/toolchains/x .sdk; do
            mkdir -p ~/$it; truncate -s 200M ~/$it/it
          done
          mkdir -p ~/.ssh ~/go/pkg/mod/m; touch ~/.ssh/known_hosts
          echo 'os.Getenv(\"GITHUB_SHA\") // uname' > ~/go/pkg/mod/m/a.go
      - run: (cd; mkdir -p .cache; echo x > .cache/b); echo made > out
        x-steading: {cache: true}
      - run: cat out > other
        x-steading: {cache: {network: true}}",
    );
    run(&place).assert_exit(0).assert_contains(" executed\n");
    run(&place).assert_exit(0).assert_contains("2 cached");
}

#[test]
fn step_reads_a_tool_version_from_the_home_directory() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: mkdir -p ~/.cache/node/corepack; echo 4.5.0 > ~/.cache/node/corepack/lastKnownGood.json
      - run: echo yarn $(cd; cat .cache/*/*/*.json)
        x-steading: {cache: {network: true}}",
    );
    run(&place).assert_exit(0).assert_contains("yarn 4.5.0");
    run(&place).assert_exit(0).assert_contains("1 cached");
}

#[test]
fn result_with_a_value_that_a_later_step_masks_is_not_kept() {
    // The secret reaches the result through an output file and a step output, through the step's
    // environment, or as a file name.
    let tells = "cp a.env out.env; echo \"t=$(cat a.env)\" >> $GITHUB_OUTPUT";
    let steps =
        [(tells, ""), ("echo $T > out.env", "echo T=$(cat a.env) >> $GITHUB_ENV; rm a.env")];
    let steps = [&steps[..], &[("touch $(cat a.env)", "")]].concat();
    for (((step, before), mask), is_kept) in steps.iter().flat_map(|step| {
        [((step, "true"), true), ((step, "echo \"::add-mask::token-$((12345678 * 91))\""), false)]
    }) {
        let place = TestDir::empty();
        // Run a trivial cached step first, so that the store already holds the files that every
        // cached step writes.
        write(&place, "- {run: 'true', x-steading: {cache: true}}");
        run(&place).assert_exit(0);
        let steps = format!(
            "- run: echo token-$((12345678 * 91)) > a.env; {before}
      - run: {step}
        x-steading: {{cache: true}}
      - run: {mask}"
        );
        write(&place, &steps);
        run(&place).assert_exit(0);
        assert_eq!(is_stored(&place, "token-1123456698"), is_kept, "{step}: {mask}");
    }
}

#[test]
fn masking_a_value_from_the_source_does_not_prevent_caching() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: wc -c a.c > out
        x-steading: {cache: true}
      - run: echo ::add-mask::us-east-1",
    );
    place.write("src/conf.txt", "region: us-east-1\n");
    run(&place).assert_exit(0).assert_contains(" executed\n");
    run(&place).assert_exit(0).assert_contains("1 cached");
}

#[test]
fn masked_result_shared_by_other_jobs_is_not_kept() {
    let place = TestDir::empty();
    place.write(
        "src/ci.yml",
        "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    strategy: {matrix: {leg: [1, 2, 3, 4]}}
    steps:
      - run: echo token-$((12345678 * 91)) > out.env
        x-steading: {cache: true}
      - run: echo \"::add-mask::token-$((12345678 * 91))\"
",
    );
    place.stead(&["run", "src/ci.yml", "--data-dir", "data"]).output().unwrap();
    assert!(!is_stored(&place, "token-1123456698"));
}

#[test]
fn masked_result_shared_with_an_artifact_is_not_kept() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: echo token-$((12345678 * 91)) > out.env
        x-steading: {cache: true}
      - uses: actions/upload-artifact@v4
        with: {name: it, path: out.env}
      - run: echo \"::add-mask::token-$((12345678 * 91))\"",
    );
    run(&place).assert_exit(0);
    run(&place).assert_exit(0).assert_contains(" executed\n");
}

#[test]
fn cancelled_job_that_masks_a_value_keeps_its_earlier_results() {
    let place = TestDir::empty();
    let first = "- {name: first, run: echo made, x-steading: {cache: true}}";
    // Mask a long word. A short value can match the stored result by chance: `it` is `6974` in hex,
    // which occurs in one timestamp in a thousand.
    let masks = "- run: echo ::add-mask::something; echo begun; sleep 1000";
    write(&place, &format!("{first}\n      {masks}"));
    let child = command(&place).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let cancelled =
        wait_for(child, &["a | begun"], || kill(pid, Signal::SIGINT).unwrap()).assert_exit(130);
    write(&place, first);
    let said = run(&place).assert_exit(0);
    let all = format!("{}{}", said.out, said.err);
    assert!(
        all.lines().any(|it| it.contains("first") && it.ends_with("(cached)")),
        "{cancelled}{said}"
    );
}
