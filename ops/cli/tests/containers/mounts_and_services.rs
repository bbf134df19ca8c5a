//! Tests the paths, users and services that a job shares with its containers. The expected values
//! come from running the same jobs on GitHub's runner 2.324.0.

use std::fs::Permissions;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use steading_capabilities::skip;

use crate::containers::farm_failures::FAILOVER_TIMEOUT;
use crate::containers::{Engine, IMAGE, engine};
use crate::support::{CommandOutput, TestDir};

const MATCHER: &str = r#"{"problemMatcher": [{"owner": "OWNER", "pattern": [{"regexp": "^OWNER (.+) (.+)$", "file": 1, "message": 2}]}]}"#;

#[test]
fn service_mounts_workspace_paths_and_gets_ci_variables() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    place.write("src/serve", "");
    let with = format!(
        "services:
      web:
        image: {IMAGE}
        volumes: ['${{{{ github.workspace }}}}/pages:/pages']
        options: --log-driver none --cgroupns=host --health-cmd \"test -f /pages/index\"
        command: sh -c \"echo $CI $GITHUB_ACTIONS > /pages/new; busybox mv /pages/new /pages/index; sleep 1000\""
    );
    let run = engine.run_with(&place, &with, "- run: echo it says $(cat pages/index)").output();
    CommandOutput::of(run.unwrap()).assert_exit(0).assert_contains("a | it says true true");
}

#[test]
fn a_service_whose_check_passes_before_it_has_its_port_is_not_ready() {
    let Some(engine) = engine() else { return };
    // The service starts listening only after its health check has run twice.
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        ports: ['80']
        volumes: ['./data:/data']
        options: --health-cmd \"test -f /once && touch /twice; touch /once\" --health-interval 10m
        command: sh -c \"until test -f /twice; do sleep 0.1; done; touch /data/filled; echo served | nc -l -p 80\""
    );
    let steps =
        "- run: test -f data/filled; cat </dev/tcp/127.0.0.1/${{ job.services.db.ports['80'] }}";
    let place = TestDir::empty();
    let run = engine.run_with(&place, &with, steps).output();
    CommandOutput::of(run.unwrap()).assert_exit(0).assert_contains("a | served");
}

#[test]
fn docker_action_finds_the_checkout_token() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    // The image has no `git`, so this script follows the include in `.git/config` itself.
    let follow = r#"named=$(busybox grep -A1 "gitdir:$PWD/.git" .git/config | busybox grep -o '/github/file[^"]*')"#;
    place.write("src/follow", format!("{follow}; busybox grep extraheader $named"));
    let steps = format!(
        "- {{uses: actions/checkout@v4, with: {{token: one-token}}}}
      - {{uses: 'docker://{IMAGE}', with: {{args: sh -e follow}}}}"
    );
    let mut run = engine.run_with(&place, "", &steps);
    for words in [&["init"][..], &["add", "."], &["commit", "-m", "one"]] {
        crate::checkout::git(&place, &[&["-C", "src"], words].concat());
    }
    CommandOutput::of(run.output().unwrap())
        .assert_exit(0)
        .assert_contains("AUTHORIZATION: basic ***");
}

#[test]
fn docker_action_uses_a_local_image_and_multiline_arguments() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let name = format!("steading-test/lines:{}", std::process::id());
    place.write(
        "src/Dockerfile",
        format!(
            "FROM {IMAGE}\nENV CI=false\nENTRYPOINT [\"sh\", \"-ec\", \"eval \\\"$*\\\"\", \"-\"]\n"
        ),
    );
    place.write("src/act/action.yml", format!("runs: {{using: docker, image: '{name}'}}"));
    let steps = format!(
        "- uses: actions/checkout@v6
      - run: docker build --quiet --tag {name} .
      - {{uses: ./act, with: {{args: \"echo in CI: $CI.\\nexit 7\\n\"}}}}"
    );
    let said = CommandOutput::of(engine.run_with(&place, "env: {}", &steps).output().unwrap());
    engine.command(&["rmi", &name]).output().unwrap();
    said.assert_exit(1).assert_contains("a | in CI: true.").assert_contains("exit code 7");
}

#[test]
fn a_container_that_asks_for_an_init_has_ours() {
    let Some(engine) = engine() else { return };
    let with = format!("container: {{image: '{IMAGE}', options: --init}}");
    let place = TestDir::empty();
    let run = engine.run_with(&place, &with, "- run: test $PPID = 1").output();
    CommandOutput::of(run.unwrap()).assert_exit(0);
}

#[test]
fn docker_action_has_its_own_home_and_its_paths_are_translated() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    // This action has only a `Dockerfile` and no `action.yml`.
    place.write(
        "src/lint/Dockerfile",
        format!("FROM {IMAGE}\nENTRYPOINT [\"sh\", \"-e\", \"lint/main\"]\n"),
    );
    for owner in ["one", "two", "three"] {
        place.write(&format!("src/lint/{owner}"), MATCHER.replace("OWNER", owner));
    }
    let main = "echo \"given $# words, and ${DIR}a.c\"
test ! -p /dev/stdin; test -s $GITHUB_EVENT_PATH; test $HOSTNAME = $(busybox hostname)
cat lint/two > $HOME/two; cat lint/three > /github/workflow/three
echo ::add-matcher::$PWD/lint/one
echo ::add-matcher::$HOME/two
echo ::add-matcher::$RUNNER_TEMP/_github_workflow/three
for owner in one two three; do echo $owner $PWD/a.c found-by-$owner; done
echo ::warning file=$PWD/a.c::said-so
";
    place.write("src/lint/main", main);
    let steps = "- uses: actions/checkout@v6
      - {uses: ./lint, with: {args: a b}, env: {DIR: '${{ github.workspace }}/'}}
      - run: test ! -e ~/two && test -f $RUNNER_TEMP/_github_home/two";
    let mut said = CommandOutput::of(engine.run_with(&place, "env: {}", steps).output().unwrap())
        .assert_exit(0);
    said = said.assert_contains("a | given 2 words, and /github/workspace/a.c");
    for message in ["found-by-one", "found-by-two", "found-by-three", "said-so"] {
        said = said.assert_contains(&format!(" a.c: {message}"));
    }
}

#[test]
fn steps_in_a_container_have_its_name_and_a_tool_cache_and_need_no_capabilities() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let with = format!("container: {{image: '{IMAGE}', options: --user app --cap-drop=ALL}}");
    let steps = "- run: |
          touch $RUNNER_TOOL_CACHE/tool; sleep 1000 &
          case ${{ job.container.id }} in ${HOSTNAME:?}*) echo it knows its id;; esac
          echo $(id -u) has $(busybox grep CapEff /proc/self/status)";
    let said =
        CommandOutput::of(engine.run_with(&place, &with, steps).output().unwrap()).assert_exit(0);
    said.assert_contains("a | it knows its id")
        .assert_contains("a | 1234 has CapEff: 0000000000000000");
}

#[test]
fn a_checkout_takes_the_containers_git_where_the_machines_cannot_be_started() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let with = format!("container: {{image: '{IMAGE}', options: --user app}}");
    // Create a fake `git` that runs only inside the container, and make it the only `git` on the
    // step's `PATH`.
    let steps = format!(
        "- run: cd $RUNNER_TEMP; printf '#!/bin/busybox sh\\n/bin/cat /etc/where' >git; busybox chmod +x git
      - {{uses: actions/checkout@v6, with: {{repository: o/r, ref: {}}}, env: {{PATH: '${{{{ runner.temp }}}}'}}}}",
        "a".repeat(40)
    );
    let said =
        CommandOutput::of(engine.run_with(&place, &with, &steps).output().unwrap()).assert_exit(0);
    said.assert_contains("a | Checked out o/r at the image");
}

#[test]
fn non_root_run_cleans_up_files_written_by_a_service() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        volumes: ['${{{{ github.workspace }}}}/a/db:/db']
        options: --health-cmd \"test -f /db/all/rows\"
        command: sh -c \"mkdir -m 700 /db/all; touch /db/all/rows; sleep 1000\""
    );
    run_as_nobody(&engine, &place, &with, "- run: test -d a/db/all");
}

#[test]
fn non_root_run_writes_without_capabilities_and_shares_its_home() {
    let Some(engine) = engine() else { return };
    let with = format!("container: {{image: '{IMAGE}', options: --cap-drop ALL}}");
    let steps = format!(
        "- run: touch made $RUNNER_TEMP/_github_home/key; mkdir $RUNNER_TEMP/_github_workflow
      - {{uses: 'docker://{IMAGE}', with: {{args: 'sh -ec \"cat $HOME/key $RUNNER_TEMP/_github_home/key $GITHUB_EVENT_PATH\"'}}}}"
    );
    run_as_nobody(&engine, &TestDir::empty(), &with, &steps);
}

/// Runs the job as the user `nobody`. Asserts that the job succeeds and leaves no files owned by
/// other users.
fn run_as_nobody(engine: &Engine, place: &TestDir, with: &str, steps: &str) {
    let mut stead = engine.run_with(place, with, steps);
    let socket = engine.host.trim_start_matches("unix://");
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only root can run a command as another user");
    }
    if stead.get_program().to_str().is_some_and(is_hidden) || is_hidden(socket) {
        return skip(
            "open-checkout",
            "other users cannot reach the binary or the container engine",
        );
    }
    std::fs::set_permissions(place.path(), Permissions::from_mode(0o777)).unwrap();
    stead.uid(65_534).gid(std::fs::metadata(socket).unwrap().gid()).env("HOME", place.path());
    CommandOutput::of(stead.output().unwrap()).assert_exit(0);
    let mut find = Command::new("find");
    let left = find.arg(place.path().join("data")).args(["!", "-user", "65534"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&left.stdout), "");
}

/// Returns true if an ancestor directory of `path` denies search permission to other users.
fn is_hidden(path: &str) -> bool {
    let is_closed = |folder: &Path| folder.metadata().is_ok_and(|it| it.mode() & 1 == 0);
    Path::new(path).ancestors().skip(1).any(is_closed)
}

#[test]
fn cancel_during_service_startup_runs_cleanup_and_shows_service_logs() {
    let Some(engine) = engine() else { return };
    let (place, name) = (TestDir::empty(), format!("hangs-{}", std::process::id()));
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        options: --name {name} --health-cmd \"test -f /never\" --health-retries 1000
        command: sh -c \"echo it-hangs; sleep 1000\""
    );
    let steps = "- run: echo ordinary
      - {if: failure(), run: echo for-failures}
      - {if: cancelled(), run: 'echo cleans up, ${{ job.status }}'}";
    let mut run = engine.run_with(&place, &with, steps);
    let child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let until = Instant::now() + FAILOVER_TIMEOUT;
    while engine.command(&["logs", &name]).output().unwrap().stdout.is_empty() {
        assert!(Instant::now() < until, "the service does not start");
    }
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    let said = CommandOutput::of(child.wait_with_output().unwrap())
        .assert_exit(130)
        .assert_contains("| cleans up, cancelled");
    assert!(!said.out.contains("| ordinary") && !said.out.contains("| for-failures"), "{said}");
    place.run(&["logs", "--data-dir", "data"]).assert_exit(0).assert_contains("it-hangs");
}

#[test]
fn service_startup_can_time_out_and_service_logs_are_kept() {
    let Some(engine) = engine() else { return };
    let service = |check: &str| {
        format!(
            "services:
      db:
        image: {IMAGE}
        options: --health-cmd \"test -f /{check}\" --health-retries 1000
        command: sh -c \"busybox seq 6000; echo it-serves; touch /up; sleep 1000\""
        )
    };
    let (place, with) =
        (TestDir::empty(), format!("timeout-minutes: 0.05\n    {}", service("never")));
    let run = engine.run_with(&place, &with, "- run: 'true'").output();
    CommandOutput::of(run.unwrap())
        .assert_exit(1)
        .assert_contains("while waiting for its containers to become ready")
        .assert_contains("1 cancelled");
    let run = engine.run_with(&place, &service("up"), "- run: 'true'").output();
    CommandOutput::of(run.unwrap()).assert_exit(0);
    place
        .run(&["logs", "--data-dir", "data"])
        .assert_exit(0)
        .assert_contains("omitted)\n1003\n")
        .assert_contains("it-serves");
}

#[test]
fn no_part_of_a_secret_shows_where_a_services_log_is_cut() {
    let Some(engine) = engine() else { return };
    let with = format!(
        "services:
      db:
        image: {IMAGE}
        env: {{K: '${{{{ secrets.K }}}}'}}
        options: --health-cmd \"test -f /up\"
        command: sh -c \"busybox yes $K$K$K$K | busybox head -n 4500; touch /up; sleep 1000\""
    );
    let (place, secret) = (TestDir::empty(), format!("K={}", "not-for-logs-".repeat(11)));
    let run = engine.run_with(&place, &with, "- run: 'true'").args(["--secret", &secret]).output();
    CommandOutput::of(run.unwrap()).assert_exit(0);
    let said = place.run(&["logs", "--data-dir", "data"]).assert_exit(0);
    assert!(
        said.assert_contains("omitted)\n***").out.lines().all(|line| !line.contains("for-logs"))
    );
}

#[test]
fn a_job_that_is_cancelled_while_an_image_does_not_come_cleans_up() {
    let Some(engine) = engine() else { return };
    // This registry accepts connections but never responds.
    let registry = TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("{}/slow", registry.local_addr().unwrap());
    let (place, with) = (TestDir::empty(), format!("services: {{db: {{image: '{image}'}}}}"));
    let mut run = engine.run_with(&place, &with, "- {if: always(), run: 'echo ${{ job.status }}'}");
    let child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (tell, asked) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || tell.send((registry.accept(), registry)));
    let _asked = asked.recv_timeout(FAILOVER_TIMEOUT).expect("the engine asks for the image");
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    CommandOutput::of(child.wait_with_output().unwrap())
        .assert_exit(130)
        .assert_contains("a | cancelled");
}

#[test]
fn job_with_invalid_service_options_still_waits_for_its_port() {
    let Some(engine) = engine() else { return };
    let (gate, port) = (TcpListener::bind("0.0.0.0:0").unwrap(), crate::support::reserve_port());
    let run = |place: &TestDir, options: &str, steps: &str| {
        let with = format!(
            "services:
      db:
        image: {IMAGE}
        ports: ['{port}:80']
        options: {options}
        command: sleep 1000"
        );
        let mut run = engine.run_with(place, &with, steps);
        run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let (first, second) = (TestDir::empty(), TestDir::empty());
    let gate_port = gate.local_addr().unwrap().port();
    let waits = format!("- run: cat </dev/tcp/host.steading.internal/{gate_port}");
    let has_it = run(&first, "--health-cmd true --health-interval 1s", &waits);
    let held = gate.accept().unwrap();
    let mut broken = run(&second, "--no-such-option", "- {if: failure(), run: echo cleans up}");
    let mut lines = BufReader::new(broken.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains(&format!("Waiting for port {port}"))));
    drop(held);
    assert!(lines.any(|line| line.ends_with("| cleans up")));
    assert!(lines.any(|line| line.contains("no-such-option")));
    lines.for_each(drop);
    assert_eq!(broken.wait().unwrap().code(), Some(1));
    CommandOutput::of(has_it.wait_with_output().unwrap()).assert_exit(0);
}
