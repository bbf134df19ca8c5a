//! Tests how `stead run` isolates jobs from the user's machine and from each other.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use nix::sys::signal::{SigSet, Signal};

use steading_capabilities::skip;

use crate::support::{CommandOutput, TestDir};

#[test]
fn jobs_get_the_users_home_and_variables_only_with_host_env() {
    let place = TestDir::empty();
    write(&place, "echo \"$HOME has ${MINE-nothing}\"; echo x > ~/left");
    let home = place.write("home/.keep", "").parent().unwrap().to_owned();
    let run = |words: &[&str]| {
        let mut command = place.stead(&[&["run", "p.yml", "--verbose"], words].concat());
        CommandOutput::of(command.env("HOME", &home).env("MINE", "a variable").output().unwrap())
    };
    let said = run(&[]).assert_contains(" has nothing");
    assert!(!said.out.contains(&format!("| {} has", home.display())), "{said}");
    assert!(!home.join("left").exists(), "{said}");
    run(&["--host-env"]).assert_contains(&format!("| {} has a variable", home.display()));
    assert!(home.join("left").exists());
}

#[test]
fn jobs_do_not_inherit_file_descriptors() {
    let place = TestDir::empty();
    write(&place, "ls -l /proc/self/fd/");
    place.write("a-lock", "");
    let script = "exec \"$0\" run p.yml --verbose 7<a-lock";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_stead")]).current_dir(place.path());
    let said =
        CommandOutput::of(shell.output().unwrap()).assert_exit(0).assert_contains(" 0 -> pipe:");
    assert!(!said.out.contains("a-lock"), "{said}");
}

#[test]
fn jobs_inherit_neither_blocked_signals_nor_the_jobserver() {
    let place = TestDir::empty();
    write(
        &place,
        "grep SigBlk /proc/self/status; echo \"make has [$MAKEFLAGS], cc has [$CFLAGS]\"",
    );
    SigSet::from(Signal::SIGUSR1).thread_block().unwrap();
    let mut run = place.stead(&["run", "p.yml", "--verbose", "--host-env"]);
    run.env("MAKEFLAGS", "-j3 --jobserver-auth=3,4").env("CFLAGS", "-O2");
    let said = CommandOutput::of(run.output().unwrap()).assert_exit(0);
    said.assert_contains("0000000000000000").assert_contains("| make has [], cc has [-O2]");
}

#[test]
fn a_step_that_a_real_time_signal_ends_has_failed() {
    let place = TestDir::empty();
    write(&place, "kill -35 $$");
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("killed by signal 35");
    // A cached step reports the same signal. A signal that kills only an orphaned child does not
    // affect the step's result.
    let script = "(sh -c 'kill -35 $$' &) | cat; kill -35 $$";
    write(&place, &format!("{script}\n        x-steading: {{cache: {{inputs: [p.yml]}}}}"));
    place.run(&["run", "p.yml"]).assert_exit(1).assert_contains("killed by signal 35");
}

#[test]
fn keep_option_preserves_the_directories_of_a_failed_job() {
    let place = TestDir::empty();
    let set = "echo PLACE=$PWD/made >> $GITHUB_ENV; echo $PWD >> $GITHUB_PATH; exit 1";
    let tool = "echo '#!/bin/sh' > own; echo cat '$PLACE' >> own; chmod +x own";
    write(&place, &format!("echo made here > made; echo at home > ~/.settings; {tool}; {set}"));
    place.run(&["run", "p.yml"]).assert_exit(1);
    assert!(!place.path().join(".steading/state/agent/kept").exists());
    let said = place.run(&["run", "p.yml", "--keep"]).assert_exit(1);
    place
        .run(&["retry"])
        .assert_exit(1)
        .assert_contains("to open a shell in the workspace of `a`, run: ");
    let (_, enter) =
        said.out.split_once("to open a shell in the workspace of `a`, run: ").expect("it says so");
    // A later run in the same directory does not reuse the kept directories.
    place.run(&["run", "p.yml"]).assert_exit(1);
    let mut shell = Command::new(enter.lines().next().unwrap());
    shell.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = shell.spawn().unwrap();
    std::io::Write::write_all(&mut shell.stdin.take().unwrap(), b"own; cat ~/.settings\n").unwrap();
    assert_eq!(shell.wait_with_output().unwrap().stdout, b"made here\nat home\n");
}

#[test]
fn the_folders_that_are_kept_have_no_script_with_a_secret_in_it() {
    let place = TestDir::empty();
    let step = "\n      - run: test -n '${{ secrets.S }}' -a";
    write(&place, &format!("sleep 600 >/dev/null 2>&1 &{step} true{step} ''"));
    place
        .run(&["run", "p.yml", "--keep", "--secret", "S=hunter2-kept"])
        .assert_exit(1)
        .assert_contains("3 steps");
    let kept = place.path().join(".steading/state/agent/kept");
    let found = Command::new("grep").args(["-rl", "hunter2-kept"]).arg(kept).output().unwrap();
    CommandOutput::of(found).assert_exit(1);
}

#[test]
fn a_step_changes_the_machine_only_if_it_may() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only root can run a command as another user");
    }
    // Copy the binary to a directory that every user can access.
    let place = TestDir::empty();
    std::fs::set_permissions(place.path(), PermissionsExt::from_mode(0o777)).unwrap();
    let program = place.path().join("stead");
    // Copy with `cp`. If this process wrote the file, a child forked by another test could inherit
    // the open descriptor and make execution fail.
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_stead")).arg(&program).status();
    assert!(copied.unwrap().success());
    write(&place, "sudo echo did it");
    place.write("bin/sudo", "#!/bin/sh\nexec \"$@\"\n");
    std::fs::set_permissions(place.path().join("bin/sudo"), PermissionsExt::from_mode(0o755))
        .unwrap();
    let run = |data: &str, more: &[&str]| {
        let path = format!("{}:/usr/bin:/bin", place.path().join("bin").display());
        let mut command = Command::new(&program);
        command.args(["run", "p.yml", "--verbose", "--data-dir", data]).args(more);
        command.env("PATH", path).env("HOME", place.path()).current_dir(place.path());
        CommandOutput::of(command.uid(65534).gid(65534).output().unwrap())
    };
    run("one", &[]).assert_exit(1).assert_contains("pass --sudo to allow it");
    run("two", &["--sudo"]).assert_exit(0).assert_contains("| did it");
    // ssh and Java read the home directory from the user database, not from `HOME`.
    write(&place, "eval \"[ ~$(id -un) = $HOME ]\" && echo at home");
    run("three", &[]).assert_exit(0).assert_contains("| at home");
}

#[test]
fn a_job_that_fills_the_disk_runs_once_and_says_so() {
    let place = TestDir::empty();
    let disk = place.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    let mount = ["-t", "tmpfs", "-o", "size=256m", "none"];
    let mounted = Command::new("mount").args(mount).arg(&disk).status();
    if !mounted.is_ok_and(|status| status.success()) {
        return skip("root", "cannot mount a file system");
    }
    write(&place, "echo it begins; cat /dev/zero > big");
    let said = place.run(&["run", "p.yml", "--verbose", "--data-dir", "disk/state"]);
    let logged = place.run(&["logs", "1", "--data-dir", "disk/state"]);
    Command::new("umount").arg(&disk).status().unwrap();
    let said = said
        .assert_exit(1)
        .assert_contains("No space left on device")
        .assert_contains("this job was using");
    assert_eq!(said.out.matches("| it begins").count(), 1, "{said}");
    logged.assert_contains("No space left on device");
}

#[test]
fn jobs_begin_in_the_order_in_which_they_are_written() {
    let place = TestDir::empty();
    let steps = "strategy: {matrix: {n: [1, 2, 3, 4, 5, 6]}}\n    steps: [{run: 'echo leg $(date +%s%N) ${{ matrix.n }}'}]";
    place.write(
        "p.yml",
        format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    {steps}\n"),
    );
    let said = place.run(&["run", "p.yml", "--verbose", "--slots", "1"]).assert_exit(0);
    let legs = said.out.lines().filter_map(|line| line.split_once("| leg ")?.1.split_once(' '));
    let mut legs: Vec<(&str, &str)> = legs.collect();
    // Sort by timestamp, because job logs may be printed out of order.
    legs.sort_unstable();
    let legs: Vec<&str> = legs.into_iter().map(|(_, leg)| leg).collect();
    assert_eq!(legs, ["1", "2", "3", "4", "5", "6"], "{said}");
}

#[test]
fn every_job_of_a_project_in_tmp_finds_its_folders_and_nothing_of_the_one_before() {
    let place = TestDir::empty();
    let own = place.path().canonicalize().unwrap().join(".steading/state/agent/work/0/job");
    // The second job restricts the permissions of the parent directory.
    let run = format!(
        "test -d {0}/work; test ! -e {0}/../left; touch {0}/../left; [ $N != 2 ] || chmod 700 {0}/..",
        own.display()
    );
    let steps = format!("steps: [{{run: '{run}', env: {{N: '${{{{ matrix.n }}}}'}}}}]");
    let job = "runs-on: ubuntu-latest\n    strategy: {matrix: {n: [1, 2, 3, 4]}}";
    place.write("p.yml", format!("on: push\njobs:\n  a:\n    {job}\n    {steps}\n"));
    if with_own_mounts().is_none() || !own.starts_with("/tmp") {
        return skip(
            "namespaces",
            "the test needs a directory in /tmp, and jobs with their own /tmp",
        );
    }
    place.run(&["run", "p.yml", "--verbose", "--slots", "1"]).assert_exit(0);
}

#[test]
fn a_cache_is_restored_where_the_job_has_its_home() {
    let place = TestDir::empty();
    let run = |key: &str, options: &[&str]| {
        let steps = format!(
            "      - uses: actions/cache@v5
        with: {{path: \"~/.tool.d\\n${{{{ github.workspace }}}}/out\", key: {key}}}
      - run: |
          if [ -e ~/.tool.d/x ]; then cat ~/.tool.d/x out/y; exit; fi
          mkdir -p ~/.tool.d out; echo home {key} > ~/.tool.d/x; echo out {key} > out/y\n"
        );
        place.run_with_new_home(&steps, options).assert_exit(0)
    };
    // Jobs normally run at a fixed virtual path, but with `--host-env` they run at their real path
    // on the host. Restore the cache in both directions.
    let (real, fixed): (&[&str], &[&str]) = (&["--host-env"], &[]);
    for (key, saves, restores) in [("one", fixed, real), ("two", real, fixed)] {
        run(key, saves).assert_contains("Cache saved");
        run(key, restores)
            .assert_contains(&format!("a | home {key}"))
            .assert_contains(&format!("a | out {key}"));
    }
}

#[test]
fn jobs_find_the_same_paths_and_nothing_of_each_other() {
    let place = TestDir::empty();
    // Jobs must not see the user's files next to the state directory.
    place.write("src/node_modules/left", "");
    let save = "{uses: actions/cache/save@v5, with: {key: k, path: '${{ github.workspace }}/dep'}}";
    let restore = "{uses: actions/cache/restore@v5, with: {key: k, path: '${{ github.workspace }}/dep', \
                   fail-on-cache-miss: true}}";
    place.write(
        "src/ci.yml",
        format!(
            "on: push
jobs:
  save:
    runs-on: ubuntu-latest
    steps: [{{run: mkdir dep; echo x > dep/x}}, {save}]
  legs:
    needs: save
    runs-on: ubuntu-latest
    strategy: {{matrix: {{leg: [1, 2, 3, 4]}}}}
    steps:
      - {restore}
      - run: |
          test -e dep/x
          mkdir /tmp/left-by-a-leg
          until [ $PWD = / ]; do cd ..; test ! -e node_modules; done\n"
        ),
    );
    place.run(&["run", "src/ci.yml", "--source", "src", "--slots", "2"]).assert_exit(0);
}

/// Returns a command that runs its arguments in new user and mount namespaces, or `None` if the
/// machine does not allow this.
fn with_own_mounts() -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount"]);
        command
    };
    unshare().arg("true").status().is_ok_and(|it| it.success()).then(unshare)
}

fn write(place: &TestDir, script: &str) {
    let steps = format!("steps:\n      - run: |\n          {script}\n");
    place.write("p.yml", format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    {steps}"));
}

#[test]
fn a_job_finds_nothing_of_the_one_before_beside_its_own_folders() {
    let place = TestDir::empty();
    let pipeline = "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    strategy: {max-parallel: 1, matrix: {leg: [1, 2, 3, 4]}}
    steps:
      - run: ls /runner; test $((${{ matrix.leg }} % 2)) = 0 || mkdir /runner/mine
";
    place.write("ci.yml", pipeline);
    // Keep the data directory outside `/tmp`, because each job has a private `/tmp`.
    let data = crate::support::job_visible_dir();
    let data = data.path().to_str().unwrap();
    let said = place.run(&["run", "ci.yml", "--verbose", "--data-dir", data]).assert_exit(0);
    assert!(!said.out.contains("| mine"), "{said}");
}

#[test]
fn a_state_that_cannot_be_opened_leaves_no_agent_behind() {
    let place = TestDir::empty();
    write(&place, "true");
    place.write("data/coordinator/seal.key", "no key");
    let said = place
        .run(&["run", "p.yml", "--data-dir", "data"])
        .assert_exit(3)
        .assert_contains("secrets encryption key");
    assert!(place.path().join("data/agent/work").is_dir(), "it had begun: {said}");
    assert!(!place.path().join("data/agent/work/RUNNING").exists(), "{said}");
}

/// The test only lists the directory. If the host's root were mounted there, emptying the directory
/// would wipe the machine.
#[test]
fn host_root_is_not_mounted_under_job_directories() {
    let place = TestDir::empty();
    for above in [place.path(), env!("CARGO_TARGET_TMPDIR").as_ref()] {
        let data = tempfile::tempdir_in(above).unwrap();
        let data = data.path().to_str().unwrap();
        let find = "find . -maxdepth 6 -path '*/usr/bin/env'";
        write(&place, &format!("cd {data}/agent/work/0; echo \"[$({find})]\""));
        place
            .run(&["run", "p.yml", "--verbose", "--data-dir", data])
            .assert_exit(0)
            .assert_contains("| []");
    }
}

#[test]
fn workspace_cleanup_leaves_mounted_directories_intact() {
    let Some(mut command) = with_own_mounts() else {
        return skip("namespaces", "cannot create a mount namespace");
    };
    let (place, beside) = (TestDir::empty(), crate::support::job_visible_dir());
    let step = format!(
        "[ $N = 1 ] || {{ echo > {0}/runs; read < {0}/mounted; }}",
        beside.path().display()
    );
    let steps = format!("steps: [{{run: '{step}', env: {{N: '${{{{ matrix.n }}}}'}}}}]");
    let job = "runs-on: ubuntu-latest\n    strategy: {matrix: {n: [1, 2]}}";
    let pipeline = place.write("p.yml", format!("on: push\njobs:\n  a:\n    {job}\n    {steps}\n"));
    let story = "mkfifo runs mounted; mkdir precious; echo kept > precious/file
        (read it < runs; workspace=$(find state/agent/work/0/job/work -mindepth 2 -maxdepth 2)
         mount --bind precious $workspace && touch was-mounted; echo > mounted) >&- 2>/dev/null &
        $0 run $1 --data-dir state --slots 1 >&2; kill $! 2>&-; cat precious/file";
    command.args(["sh", "-c", story, env!("CARGO_BIN_EXE_stead")]).arg(pipeline);
    let said = CommandOutput::of(command.current_dir(beside.path()).output().unwrap());
    said.assert_contains("2 succeeded").assert_contains("kept");
    assert!(beside.path().join("was-mounted").exists());
}

#[test]
fn a_job_has_its_own_var_tmp_where_the_machines_is_a_link() {
    let Some(mut command) = with_own_mounts() else {
        return skip("namespaces", "cannot create a mount namespace");
    };
    let place = TestDir::empty();
    if [place.path(), env!("CARGO_BIN_EXE_stead").as_ref()].iter().any(|it| it.starts_with("/var"))
    {
        return skip("open-checkout", "the test hides /var, which holds its files");
    }
    write(&place, "echo \"[$(ls /var/tmp/)]\"");
    let story = "mount -t tmpfs tmpfs /var && mkdir /var/real && touch /var/real/machines &&
        ln -s /var/real /var/tmp && $0 run p.yml --verbose";
    command.args(["sh", "-c", story, env!("CARGO_BIN_EXE_stead")]);
    CommandOutput::of(command.current_dir(place.path()).output().unwrap())
        .assert_exit(0)
        .assert_contains("| []");
}

#[test]
fn detached_head_is_the_default_branch_only_at_its_tip() {
    let place = TestDir::empty();
    write(&place, "echo of $GITHUB_REF. ${{ github.event.repository.default_branch }}");
    let git = |words: &str| {
        let mut git = Command::new("git");
        git.args(["-c", "user.name=a", "-c", "user.email=a@b"]).args(words.split(' '));
        assert!(git.current_dir(place.path()).status().unwrap().success());
    };
    ["init -q -b master", "add p.yml", "commit -qm one", "checkout -q --detach"]
        .into_iter()
        .for_each(git);
    let run = || place.run(&["run", "p.yml", "--verbose", "--ref", ""]).assert_exit(0);
    run().assert_contains("of refs/heads/master.");
    git("commit -q --allow-empty -m of-a-topic");
    run().assert_contains("of refs/heads/detached. master");
    git("branch -q -D master");
    run().assert_contains("of refs/heads/detached. main");
    git("checkout -q -b topic");
    run().assert_contains("of refs/heads/topic. topic");
    git("remote add origin https://example.org/ada/web");
    run().assert_contains("of refs/heads/topic. main");
    ["remote rename origin one", "remote add other https://example.org/bob/web"]
        .into_iter()
        .for_each(git);
    run().assert_contains("of refs/heads/topic. main");
}

#[test]
fn one_job_more_runs_at_once_than_there_are_cores() {
    let (place, met) = (TestDir::empty(), crate::support::job_visible_dir());
    let legs = std::thread::available_parallelism().unwrap().get() + 1;
    let meet = format!(
        "cd {}; : >$LEG; until [ $(ls | wc -l) = {legs} ]; do sleep 0.02; done",
        met.path().display()
    );
    let job = serde_json::json!({
        "runs-on": "host",
        "timeout-minutes": 2,
        "strategy": {"matrix": {"leg": Vec::from_iter(0..legs)}},
        "steps": [{"run": meet, "env": {"LEG": "${{ matrix.leg }}"}}],
    });
    place.write("src/p.yml", format!("on: push\njobs: {{it: {job}}}"));
    place.run(&["run", "src/p.yml", "--data-dir", "data"]).assert_exit(0);
}
