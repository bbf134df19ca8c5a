//! Tests that a step with `cache: true` behaves as it would without caching, even if the step turns
//! out to be uncacheable.

use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{CommandOutput, TestDir, wait_for};

/// The first three steps are uncacheable, and print `works` each time they execute. Each is tried
/// in the sandbox only in the first run, even if the sources change later.
#[test]
fn what_a_step_leaves_outside_of_the_workspace_later_steps_find() {
    let place = TestDir::empty();
    // The step starts its server only inside the sandbox, so it never takes a host port from other
    // tests.
    write(
        &place,
        "- run: echo works; mkdir -p ~/.local/bin; echo 'echo installed' > ~/.local/bin/tool
        x-steading: {cache: true}
      - run: echo works; echo written > ${{ runner.temp }}/a
        x-steading: {cache: true}
      - run: |
          echo works
          if [ -d /steading ]; then perl -MIO::Socket::INET -e '
            $it = IO::Socket::INET->new(Listen => 1, LocalAddr => \"127.0.0.1:8080\") or die; sleep 1000' &
          fi
        x-steading: {cache: true}
      - name: tidy
        run: echo x > $RUNNER_TEMP/b; mv $RUNNER_TEMP/b .; (cd; mkdir -p .cache; echo x > .cache/b)
        x-steading: {cache: true}
      - run: sh ~/.local/bin/tool; cat $RUNNER_TEMP/a",
    );
    for (source, times, cached) in [("one", 6, false), ("one", 3, true), ("two", 3, false)] {
        place.write("src/a.c", source);
        let said = run(&place)
            .assert_exit(0)
            .assert_contains("a | installed")
            .assert_contains("a | written");
        let said = said
            .assert_contains("the step writes outside the workspace (`~/.local/bin/tool`)")
            .assert_contains("the step writes outside the workspace (`$RUNNER_TEMP/a`)")
            .assert_contains(
                "the step leaves a server running (listening on 8080) that later steps may use",
            );
        let all = format!("{}{}", said.out, said.err);
        assert_eq!(all.matches("a | works").count(), times, "{said}");
        let tidy = all.lines().find(|line| line.contains("tidy …")).unwrap();
        assert_eq!(tidy.ends_with("(cached)"), cached, "{said}");
    }
}

/// These steps behave differently inside the sandbox, so the test can see whether a discarded
/// sandbox attempt had any effect.
#[test]
fn discarded_sandbox_attempt_has_no_effect() {
    let place = TestDir::empty();
    write(
        &place,
        "- id: told
        run: |
          if [ -d /steading ]; then
            echo '::set-output name=release::no'
            echo '::error::it is none'
            echo '::stop-commands::until-then'
          fi
          echo x > $RUNNER_TEMP/told
          echo '::set-output name=built::yes'
        x-steading: {cache: true}
      - run: echo 'told ${{ steps.told.outputs.built }}${{ steps.told.outputs.release }}.'
      - continue-on-error: true
        run: echo it failed > $RUNNER_TEMP/report; exit 1
        x-steading: {cache: true}
      - run: cat $RUNNER_TEMP/report
      - run: if [ -d /steading ]; then echo 'mkdir /opt/x - Read-only file system'; exit 1; fi
        x-steading: {cache: true}
      - run: echo $HOME/.local/bin >> $GITHUB_PATH
        x-steading: {cache: true}
      - run: 'case :$PATH: in *:$HOME/.local/bin:*) echo at home;; esac'
      - run: echo found > $RUNNER_TEMP/fetched
        x-steading: {cache: {network: true}}
      - run: cat $RUNNER_TEMP/fetched || true",
    );
    let said = run(&place)
        .assert_exit(0)
        .assert_contains("told yes.")
        .assert_contains("it failed")
        .assert_contains("at home");
    let said = said
        .assert_contains("| warning: not cached: the step writes")
        .assert_contains("from the step. Later steps may be missing");
    let counted =
        |said: &CommandOutput| said.out.lines().filter(|line| line.contains("it is none")).count();
    assert_eq!(counted(&said), 1, "the log has it, the list of errors does not: {said}");
    run(&place)
        .assert_exit(0)
        .assert_contains("told yes.")
        .assert_contains("at home")
        .assert_contains("| found");
}

#[test]
fn a_step_may_be_written_in_the_python_of_pyenv() {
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
fn a_step_runs_the_python_that_pyenv_would_choose_or_is_not_cached() {
    let place = TestDir::empty();
    let program = |path: &str, text: &str| {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(place.write(path, format!("#!/bin/sh\n{text}\n")), mode).unwrap();
    };
    for version in ["3.9.2", "3.9.10"] {
        program(&format!(".pyenv/versions/{version}/bin/python3"), &format!("echo is {version}"));
    }
    program(".pyenv/shims/python3", "echo asks pyenv");
    place.write("src/.python-version", "3.9\n");
    place.write("src/old/.python-version", "3.9.2\n");
    place.write("src/new/a.py", "# pyenv install\n");
    place.write("src/same/.python-version", "3.9.10\n");
    place.write("src/linked/a.py", "");
    let link = place.path().join("src/linked/.python-version");
    std::os::unix::fs::symlink("../old/.python-version", link).unwrap();
    let steps = [
        ("working-directory: new, run: python3", "is 3.9.10"),
        ("working-directory: old, run: python3", "is 3.9.2"),
        ("env: {PYENV_VERSION: '3'}, run: python3", "is 3.9.10"),
        ("env: {PYENV_VERSION: '3.8'}, run: python3", "asks pyenv"),
        (
            "env: {PYENV_VERSION: '3.8'}, run: 'echo $PATH | grep shims || echo is left to uv'",
            "is left to uv",
        ),
        ("working-directory: new, run: PYENV_VERSION=3.9.2 python3", "asks pyenv"),
        ("working-directory: new, run: cd ../old; python3", "asks pyenv"),
        ("run: cd o*; python3", "asks pyenv"),
        ("working-directory: old, run: cd ..; python3", "asks pyenv"),
        ("working-directory: same, run: cd ..; python3", "is 3.9.10"),
        ("working-directory: linked, run: python3", "asks pyenv"),
        ("working-directory: new, run: cat a.py; python3", "is 3.9.10"),
    ];
    write(
        &place,
        &steps.map(|it| format!("- {{{}, x-steading: {{cache: true}}}}", it.0)).join("\n      "),
    );
    let path = format!("{}/.pyenv/shims:/usr/bin:/bin", place.path().display());
    let mut command = command(&place);
    command.env("PATH", path).env("PYENV_ROOT", place.path().join(".pyenv"));
    let said = CommandOutput::of(command.output().unwrap())
        .assert_exit(0)
        .assert_contains("pyenv has no installed version that matches `3.8`");
    let lines = said.out.lines().filter_map(|line| line.strip_prefix("a | "));
    let says: Vec<&str> =
        lines.filter(|it| it.starts_with("is ") || it.starts_with("asks ")).collect();
    assert_eq!(says, steps.map(|it| it.1), "{said}");
}

#[test]
fn a_step_that_waits_for_its_own_server_is_cached_and_one_that_sees_nothing_is_warned() {
    let place = TestDir::empty();
    // The script connects to its own server before and after the server listens, and then to the
    // port given as an argument.
    let serves = "use IO::Socket::INET;
$own = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Proto => 'tcp') or die;
sub ask { IO::Socket::INET->new(qq(127.0.0.1:$_[0])) }
ask($own->sockport) and die for 1..50; $own->listen(1); ask($own->sockport) or die;
print ask($ARGV[0]) ? qq(found $ARGV[0]\n) : qq(skipped\n);";
    place.write("src/serves.pl", serves);
    let database = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = database.local_addr().unwrap().port();
    write(&place, &format!("- {{run: perl serves.pl {port}, x-steading: {{cache: true}}}}"));
    CommandOutput::of(
        command(&place).args(["--forward-port", &port.to_string()]).output().unwrap(),
    )
    .assert_exit(0)
    .assert_contains("the step tried to use the network, which `cache: true` does not allow")
    .assert_contains(&format!("a | found {port}"));
    // Make the step's own server use the same port as the listener outside the sandbox.
    place.write(
        "src/serves.pl",
        serves.replace("LocalAddr", &format!("LocalPort => {port}, LocalAddr")),
    );
    write(
        &place,
        "- run: perl serves.pl 9; echo > /tmp/sorted.$$
        x-steading: {cache: true}
      - run: mkdir -m 700 out
      - run: mkdir -p out; echo 2 > out/n
        x-steading: {cache: {inputs: [web/src], outputs: [out/n]}}
      - run: echo $(stat -c 'mode %a of' out) $(cat out/n)",
    );
    let warning =
        "| warning: the step ran without input files because `inputs` matched nothing: `web/src`";
    run(&place).assert_exit(0).assert_contains(warning).assert_contains("a | mode 700 of 2");
    run(&place)
        .assert_exit(0)
        .assert_contains(warning)
        .assert_contains("a | mode 700 of 2")
        .assert_contains("2 cached");
}

#[test]
fn sandbox_paths_do_not_leak_and_host_home_is_visible() {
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
    CommandOutput::of(command.output().unwrap())
        .assert_exit(0)
        .assert_contains("passes the path of a rustup toolchain")
        .assert_contains("a | strict");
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
fn a_step_finds_what_it_would_without_a_cache() {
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
fn a_test_that_would_skip_itself_for_want_of_a_program_finds_it() {
    let place = TestDir::empty();
    place.write("env/lib/a", "");
    for path in ["env/bin/linter", "env/bin/uniq", "env/bin/both", "first/both", "npm/lib/x.js"] {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(place.write(path, "#!/bin/sh\nexit 3\n"), mode).unwrap();
    }
    place.write("npm/bin/a", "");
    place.write("env/lib/cmake/a", "");
    for (link, to) in [("first/tsc", "../npm/bin/tsc"), ("npm/bin/tsc", "../lib/x.js")] {
        std::os::unix::fs::symlink(to, place.path().join(link)).unwrap();
    }
    let root = place.path().display();
    let tools = format!("{{tools: [{root}/env]}}");
    for (name, cache, code, is_missed) in [
        ("lin''ter", "true", 3, true),
        // Listing the directory under `tools`, as the warning suggests, takes effect immediately.
        ("lin''ter", &tools, 3, false),
        // A second `uniq` exists later on `PATH`, in the system directories.
        ("un''iq", "true", 3, true),
        ("bo''th", "true", 3, false),
        ("t''s''c", "true", 3, true),
        ("tsc", "true", 3, false),
        ("lin''ter${cmake}", "true", 3, false),
        // The warning appears on every run, because the result is not cached.
        ("lin''ter", "{inputs: ['*'], outputs: ['?a']}", 0, true),
        ("lin''ter", "{inputs: ['*'], outputs: ['?a']}", 0, true),
        ("nobodys", "true", 0, false),
    ] {
        let test = format!("! command -v {name} || {name} || c=$?; echo ends ${{c-0}}");
        write(&place, &format!("- run: \"{test}\"\n        x-steading: {{cache: {cache}}}"));
        let path = format!("{root}/first:{root}/env/bin:/usr/bin:/bin");
        let said = CommandOutput::of(command(&place).env("PATH", path).output().unwrap());
        let said = said.assert_exit(0).assert_contains(&format!("a | ends {code}")).to_string();
        assert_eq!(said.contains("looks for the program"), is_missed, "{said}");
    }
}

/// Earlier steps leave browsers, toolchains and keys in the home directory. The cached steps
/// neither receive nor request those files.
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
fn a_step_finds_which_yarn_was_chosen() {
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

/// A step with network access is never run twice, because network effects cannot be undone. Its
/// first sandbox must therefore contain every path that its script names.
#[test]
fn a_step_with_the_network_runs_once() {
    let place = TestDir::empty();
    write(
        &place,
        "- run: mkdir ../sdk; truncate -s 200M ../sdk/it; echo 1.2 > ../sdk/version
      - run: if [ -e ../sdk/version ]; then cp ../sdk/version out; else echo none > out; fi
        x-steading: {cache: {network: true}}
      - run: echo of $(cat out)
      - continue-on-error: true
        run: echo published; echo 1.2 > ~/.published; exit 1
        x-steading: {cache: {network: true}}",
    );
    let said = run(&place).assert_exit(0).assert_contains("a | of 1.2");
    assert_eq!(said.out.matches("a | published").count(), 1, "{said}");
}

#[test]
fn a_result_with_something_that_a_later_step_masks_is_not_kept() {
    // The secret reaches the result through an output file and a step output, through the step's
    // environment, or as a file name.
    let tells = "cp a.env out.env; echo \"t=$(cat a.env)\" >> $GITHUB_OUTPUT";
    let steps = [(tells, ""), ("test -n $T", "echo T=$(cat a.env) >> $GITHUB_ENV; rm a.env")];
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
        let mut search = Command::new("grep");
        search.args(["-rqF", "token-1123456698", "data"]).current_dir(place.path());
        assert_eq!(search.status().unwrap().success(), is_kept, "{step}: {mask}");
    }
}

#[test]
fn what_the_source_has_may_be_masked() {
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
    let mut search = Command::new("grep");
    search.args(["-rqF", "token-1123456698", "data"]).current_dir(place.path());
    assert!(!search.status().unwrap().success());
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
fn what_a_cancelled_job_made_is_kept_though_it_masks_something() {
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

fn write(place: &TestDir, steps: &str) {
    place.write("src/a.c", "");
    let job = format!(
        "runs-on: ubuntu-latest\n    steps:\n      - uses: actions/checkout@v6\n      {steps}\n"
    );
    place.write("ci.yml", format!("on: push\njobs:\n  a:\n    {job}"));
}

fn run(place: &TestDir) -> CommandOutput {
    CommandOutput::of(command(place).output().unwrap())
}

fn command(place: &TestDir) -> Command {
    place.stead(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"])
}
