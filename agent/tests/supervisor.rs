//! Tests of the supervisor with real processes: output, signals, lease deadlines and cleanup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use steading_agent::exec::limits::{Cgroups, Confinement, JobLimits};
use steading_agent::exec::supervisor::{Supervisor, boottime_ms};
use steading_agent::process::{Command, Exit, Leftovers, OutputSink, Stream, SupervisorError};
use steading_capabilities::skip;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

const PROGRAM: &str = env!("CARGO_BIN_EXE_steading-agent");

/// Timeout for an event that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn output_and_exit_code_come_back() {
    let (exit, output) = run("echo out; echo err >&2; exit 7").await;
    assert_eq!(output, "out\nerr\n");
    assert_eq!(exit, Exit { code: Some(7), ..Exit::default() });
}

#[tokio::test]
async fn fatal_signal_is_reported() {
    let (exit, _) = run("kill -SEGV $$").await;
    assert_eq!(exit, Exit { signal: Some(11), ..Exit::default() });
}

#[tokio::test]
async fn more_output_than_any_pipe_holds_arrives_whole() {
    let (exit, output) = run("head -c 5000000 /dev/zero | tr '\\0' x").await;
    assert!(exit.succeeded());
    assert_eq!(output.len(), 5_000_000);
}

#[tokio::test]
async fn nothing_of_the_agents_environment_reaches_a_process() {
    let (_, output) = run("/usr/bin/env").await;
    let names: Vec<&str> = output.lines().filter_map(|line| line.split('=').next()).collect();
    assert!(names.iter().all(|name| ["PATH", "PWD", "SHLVL", "_"].contains(name)), "{names:?}");
}

#[tokio::test]
async fn a_missing_program_and_a_missing_folder_are_named() {
    let mut supervisor = start();
    let mut command = shell("true");
    command.argv = vec!["no-such-program".into()];
    let error = run_in(&mut supervisor, command).await.unwrap_err();
    assert!(
        matches!(&error, SupervisorError::NotStarted { program, .. } if program == "no-such-program")
    );

    let mut command = shell("true");
    command.cwd = PathBuf::from("/no/such/folder");
    let error = run_in(&mut supervisor, command).await.unwrap_err();
    assert!(error.to_string().contains("/no/such/folder"), "{error}");

    let mut command = shell("true");
    command.env.push(("LARGE".into(), "\n".repeat(16 << 20)));
    let error = run_in(&mut supervisor, command).await.unwrap_err();
    assert!(matches!(error, SupervisorError::NotStarted { .. }), "{error}");

    // The supervisor still works after these errors.
    assert!(run_in(&mut supervisor, shell("true")).await.unwrap().0.succeeded());
}

#[tokio::test]
async fn stdout_and_stderr_arrive_separately() {
    let mut sink = Streams::default();
    let script = "echo out; echo err >&2; printf more >&2; exec 2>&1; echo both >&2";
    let never = CancellationToken::new();
    start().run(shell(script), &mut sink, &never).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&sink.0[0]), "out\nboth\n");
    assert_eq!(String::from_utf8_lossy(&sink.0[1]), "err\nmore");
}

#[tokio::test]
async fn background_output_is_read_after_the_step_exits() {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(
        "echo $$ > {0}/p; mv {0}/p {0}/pid
         (while [ ! -e {0}/go ]; do sleep 0.01; done; echo last words) & exit 3",
        folder.path().display()
    );
    let (mut output, never) = (Vec::new(), CancellationToken::new());
    let mut supervisor = start();
    let run = supervisor.run(shell(&script), &mut output, &never);
    let watch = async {
        let pid = read_pid(folder.path()).await;
        eventually("the step's own process has ended", || !alive(pid)).await;
        std::fs::write(folder.path().join("go"), "").unwrap();
    };
    let (exit, ()) =
        tokio::time::timeout(TIMEOUT, async { tokio::join!(run, watch) }).await.unwrap();
    assert_eq!(exit.unwrap().code, Some(3));
    assert_eq!(output, b"last words\n");
}

#[tokio::test]
async fn timeout_kills_processes_that_ignore_signals() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    run_in(&mut supervisor, shell(&daemon(folder.path()))).await.unwrap();
    let earlier = read_pid(folder.path()).await;

    let stubborn = folder.path().join("stubborn");
    let script = "trap '' INT TERM HUP; echo $$; while :; do sleep 0.05; done";
    std::fs::write(&stubborn, script).unwrap();
    let script = "bash F & (setsid bash F &) ; bash F".replace('F', stubborn.to_str().unwrap());
    let mut command = shell(&script);
    command.timeout = Some(Duration::from_secs(6));
    let (exit, output) = run_in(&mut supervisor, command).await.unwrap();
    assert!(exit.timed_out && !exit.succeeded(), "{exit:?}");
    let pids: Vec<u32> = output.lines().filter_map(|line| line.parse().ok()).collect();
    assert_eq!(pids.len(), 3, "output survives a timeout: {output}");
    assert!(pids.iter().all(|pid| !alive(*pid)), "{pids:?}");
    assert!(alive(earlier), "a server that an earlier step started serves on");
}

#[tokio::test]
async fn cancelled_step_gets_sigint_and_then_sigterm() {
    assert_eq!(received_signals(false).await, ["INT", "TERM"]);
}

#[tokio::test]
async fn shutdown_sends_sigterm_immediately() {
    assert_eq!(received_signals(true).await, ["TERM"]);
}

/// Stops a step that survives SIGINT and exits on SIGTERM, and returns the signals that the step
/// received.
async fn received_signals(hurry: bool) -> Vec<String> {
    // The script starts no program, because bash 5.2 does not always run traps while it has
    // children.
    let script = "trap 'echo INT' INT; trap 'echo TERM; exit 3' TERM; exec 9<> <(:); wait $!
                  echo ready; while :; do read -t 0.02 -u 9; done";
    let cancel = CancellationToken::new();
    let (sender, mut lines) = mpsc::channel(64);
    let mut sink = Lines(sender);
    let mut supervisor = start();
    let lease = supervisor.lease();
    let run = supervisor.run(shell(script), &mut sink, &cancel);
    let watch = async {
        assert_eq!(lines.recv().await.unwrap(), "ready");
        match hurry {
            true => lease.cancel_for_shutdown().await.unwrap(),
            false => cancel.cancel(),
        }
    };
    let (exit, ()) =
        tokio::time::timeout(TIMEOUT, async { tokio::join!(run, watch) }).await.unwrap();
    let exit = exit.unwrap();
    assert!(exit.cancelled && exit.code == Some(3), "{exit:?}");
    std::iter::from_fn(|| lines.try_recv().ok()).collect()
}

#[tokio::test]
async fn what_a_step_leaves_behind_lives_until_the_job_ends() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    let script = daemon(folder.path());
    assert!(run_in(&mut supervisor, shell(&script)).await.unwrap().0.succeeded());
    let pid = read_pid(folder.path()).await;
    assert!(alive(pid), "a server started by one step serves the next");
    let left = supervisor.end_job().await.unwrap();
    assert!(left.killed >= 1 && left.stay.is_empty(), "{left:?}");
    assert!(left.named.contains(&format!("pid ({pid}) (bash)")), "{left:?}");
    assert!(!alive(pid));
    assert_eq!(supervisor.end_job().await.unwrap(), Leftovers::default());
}

#[tokio::test]
async fn a_closed_pipe_kills_daemons_in_other_sessions_too() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    let script = daemon(folder.path());
    run_in(&mut supervisor, shell(&script)).await.unwrap();
    let pid = read_pid(folder.path()).await;
    assert!(alive(pid));
    supervisor.stop().await.unwrap();
    assert!(!alive(pid));
}

#[tokio::test]
async fn a_dropped_supervisor_takes_its_running_process_along() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    let script = format!("echo $$ > {0}/p; mv {0}/p {0}/pid; sleep 1000", folder.path().display());
    let mut output = Vec::new();
    let never = CancellationToken::new();
    let pid = tokio::select! {
        end = supervisor.run(shell(&script), &mut output, &never) => panic!("ended: {end:?}"),
        pid = read_pid(folder.path()) => pid,
    };
    let _handle = supervisor.lease();
    drop(supervisor);
    eventually("the process is gone", || !alive(pid)).await;
}

#[tokio::test]
async fn a_lease_that_is_over_freezes_the_tree_and_a_new_deadline_thaws_it() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    let lease = supervisor.lease();
    let script = format!(
        "echo $$ > {0}/p; mv {0}/p {0}/pid; while [ ! -e {0}/go ]; do sleep 0.01; done; echo done",
        folder.path().display()
    );
    let mut output = Vec::new();
    let never = CancellationToken::new();
    let run = supervisor.run(shell(&script), &mut output, &never);
    let watch = async {
        let pid = read_pid(folder.path()).await;
        lease.deadline(boottime_ms() + 300).await.unwrap();
        eventually("the tree is frozen", || state(pid) == Some('T')).await;
        std::fs::write(folder.path().join("go"), "").unwrap();
        assert_eq!(state(pid), Some('T'), "it does not see the file while it is frozen");
        lease.deadline(boottime_ms() + 60_000).await.unwrap();
    };
    let (exit, ()) =
        tokio::time::timeout(TIMEOUT, async { tokio::join!(run, watch) }).await.unwrap();
    assert!(exit.unwrap().succeeded());
    assert_eq!(output, b"done\n");
}

#[tokio::test]
async fn not_even_the_first_process_of_a_job_is_started_once_its_lease_is_over() {
    let mut supervisor = start();
    let lease = supervisor.lease();
    lease.deadline(1).await.unwrap();
    // An attempt to start this command would return an error.
    let missing = Command { argv: vec!["no-such-program".into()], ..shell(":") };
    let (ran, fenced) = tokio::join!(biased; run_in(&mut supervisor, missing), lease.fence());
    fenced.unwrap();
    assert_eq!(ran.unwrap().0, Exit { fenced: true, ..Exit::default() });
}

#[tokio::test]
async fn long_lease_does_not_carry_over_to_the_next_job() {
    let (mut supervisor, never) = (start(), CancellationToken::new());
    let lease = supervisor.lease();
    lease.deadline(boottime_ms() + 86_400_000).await.unwrap();
    supervisor.run(shell(":"), &mut Vec::new(), &never).await.unwrap();
    supervisor.end_job().await.unwrap();
    lease.deadline(boottime_ms() + 1).await.unwrap();
    eventually("the next one is over", || !lease.frozen().is_zero()).await;
}

#[tokio::test]
async fn frozen_tree_is_stopped_again_after_external_sigcont() {
    let folder = tempfile::tempdir().unwrap();
    let mut supervisor = start();
    let lease = supervisor.lease();
    let script = format!("echo $$ > {0}/p; mv {0}/p {0}/pid; sleep 1000", folder.path().display());
    let mut output = Vec::new();
    let never = CancellationToken::new();
    let run = supervisor.run(shell(&script), &mut output, &never);
    let watch = async {
        let pid = read_pid(folder.path()).await;
        lease.deadline(boottime_ms() + 300).await.unwrap();
        eventually("the tree is frozen", || state(pid) == Some('T')).await;
        for _ in 0..3 {
            signal(pid, "CONT").await;
            eventually("it is frozen again", || state(pid) == Some('T')).await;
        }
        lease.fence().await.unwrap();
    };
    let (exit, ()) =
        tokio::time::timeout(TIMEOUT, async { tokio::join!(run, watch) }).await.unwrap();
    assert!(exit.unwrap().fenced);
}

/// Sends `signal` from outside the supervisor.
async fn signal(pid: u32, signal: &str) {
    let words = [format!("-{signal}"), pid.to_string()];
    let sent = tokio::process::Command::new("kill").args(words).status().await.unwrap();
    assert!(sent.success());
}

#[tokio::test]
async fn revoked_lease_kills_immediately() {
    let mut supervisor = start();
    let lease = supervisor.lease();
    let (sender, mut lines) = mpsc::channel(16);
    let mut sink = Lines(sender);
    let never = CancellationToken::new();
    let run = supervisor.run(shell("trap '' TERM; echo on; sleep 1000"), &mut sink, &never);
    let watch = async {
        lines.recv().await.unwrap();
        lease.fence().await.unwrap();
    };
    let (exit, ()) =
        tokio::time::timeout(TIMEOUT, async { tokio::join!(run, watch) }).await.unwrap();
    let exit = exit.unwrap();
    assert!(exit.fenced && !exit.succeeded());
    assert!(run_in(&mut supervisor, shell("true")).await.unwrap().0.succeeded());
}

#[tokio::test]
async fn unkillable_process_is_reported_without_waiting() {
    if !is_root() {
        return;
    }
    let folder = open_folder();
    // Imitate `sudo` with a set-uid binary that fully becomes root.
    let path = folder.path().display().to_string();
    let sudo = format!("cp $(command -v setpriv) {path}/sudo && chmod u+s {path}/sudo");
    assert!(run(&sudo).await.0.succeeded());
    let program = ["setpriv", "--reuid=60123", "--regid=60123", "--clear-groups", PROGRAM];
    let program = program.map(str::to_owned);
    let mut supervisor = Supervisor::start(&program, &[], &Default::default()).unwrap();
    for job in 0..2 {
        let script = format!(
            "{path}/sudo --reuid=0 sleep 1000 > /dev/null 2>&1 & echo $! > {path}/p; mv {path}/p {path}/pid
            while ! grep -q 'Uid:.0' /proc/$!/status; do sleep 0.01; done; sleep 1000 > /dev/null 2>&1 &"
        );
        assert!(run_in(&mut supervisor, shell(&script)).await.unwrap().0.succeeded());
        let pid = read_pid(folder.path()).await;
        let left = supervisor.end_job().await.unwrap();
        assert_eq!(left.stay, [format!("pid ({pid}) (sleep)")], "job {job}");
        assert_eq!(left.killed, 1, "the other one: {left:?}");
        assert!(alive(pid));
        signal(pid, "KILL").await;
        std::fs::remove_file(folder.path().join("pid")).unwrap();
    }
}

#[tokio::test]
async fn all_processes_of_the_job_user_are_killed() {
    if !is_root() {
        return;
    }
    let folder = open_folder();
    let user = 60_124;
    // A process of the job's user outside the supervisor's tree, as a system service might start.
    let ids = [format!("--reuid={user}"), format!("--regid={user}"), "--clear-groups".to_owned()];
    let mut service = tokio::process::Command::new("setpriv");
    let mut service = service.args(ids).args(["sleep", "1000"]).spawn().unwrap();
    let confinement = Confinement { user: Some(user), ..Confinement::default() };
    let mut supervisor = Supervisor::start(&[PROGRAM.to_owned()], &[], &confinement).unwrap();
    // Also start processes that fork continuously and ignore the usual termination signals.
    let path = folder.path().display();
    let bomb = format!(
        "trap '' TERM HUP INT; chain() {{ while :; do (chain &) ; exit; done; }}
        for i in 1 2 3 4; do (chain &) ; done; touch {path}/on"
    );
    let command = Command { user: Some((user, user)), ..shell(&bomb) };
    assert!(run_in(&mut supervisor, command).await.unwrap().0.succeeded());
    assert!(folder.path().join("on").exists());
    let left = supervisor.end_job().await.unwrap();
    assert!(left.stay.is_empty(), "{left:?}");
    let ended = tokio::time::timeout(TIMEOUT, service.wait()).await.expect("it is killed");
    assert!(!ended.unwrap().success());
    let (_, left) = run(&format!("ps -o pid=,stat=,comm= -u {user} | grep -v ' Z' || true")).await;
    assert_eq!(left, "");
    assert!(alive(std::process::id()), "nobody else's are killed");
}

#[tokio::test]
async fn reaching_the_process_limit_is_reported() {
    let program = [PROGRAM.to_owned()];
    let groups = match Cgroups::create(&program) {
        Ok(groups) => groups,
        Err(why) => {
            return skip("cgroup", why);
        }
    };
    let group = groups.slot(0);
    let share = JobLimits { processes: 10, ..JobLimits::default() };
    group.as_ref().unwrap().set(share).unwrap();
    let confinement = Confinement { group, ..Confinement::default() };
    let mut supervisor = Supervisor::start(&program, &[], &confinement).unwrap();
    let script = |many: u32| shell(&format!("for i in $(seq {many}); do sleep 0.9 & done; wait"));
    for (many, told) in [(2, None), (20, Some(10)), (2, None)] {
        let (exit, output) = run_in(&mut supervisor, script(many)).await.unwrap();
        assert_eq!(exit.out_of_processes, told, "{many}: {output}");
    }
    supervisor.stop().await.unwrap();
    groups.remove();
}

/// Creates a world-writable temporary directory.
fn open_folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(folder.path(), open).unwrap();
    folder
}

fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        skip("root", "only root can start processes of other users");
    }
    root
}

async fn run(script: &str) -> (Exit, String) {
    run_in(&mut start(), shell(script)).await.unwrap()
}

pub(crate) async fn run_in(
    supervisor: &mut Supervisor,
    command: Command,
) -> Result<(Exit, String), SupervisorError> {
    let mut output = Vec::new();
    let never = CancellationToken::new();
    let run = supervisor.run(command, &mut output, &never);
    let exit = tokio::time::timeout(TIMEOUT, run).await.expect("the process ends")?;
    Ok((exit, String::from_utf8(output).unwrap()))
}

pub(crate) fn start() -> Supervisor {
    Supervisor::start(&[PROGRAM.to_owned()], &[], &Default::default()).unwrap()
}

pub(crate) fn shell(script: &str) -> Command {
    Command {
        argv: ["bash", "-c", script].map(str::to_owned).to_vec(),
        env: vec![("PATH".into(), "/usr/local/bin:/usr/bin:/bin".into())],
        cwd: "/".into(),
        ..Command::default()
    }
}

/// Returns a script that starts a daemon in its own session, orphaned and holding the step's output
/// open. The daemon writes its process ID to the file `pid`.
fn daemon(folder: &Path) -> String {
    let folder = folder.display();
    format!(
        "(setsid bash -c 'trap \"\" TERM HUP; echo $$ > {folder}/p; mv {folder}/p {folder}/pid; \
         while :; do echo noise; sleep 0.05; done' &) ; while [ ! -e {folder}/pid ]; do sleep 0.01; done"
    )
}

async fn read_pid(folder: &Path) -> u32 {
    let file = folder.join("pid");
    eventually("the process says who it is", || file.exists()).await;
    std::fs::read_to_string(file).unwrap().trim().parse().unwrap()
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let wait = async {
        while !holds() {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("not yet: {what}"));
}

fn alive(pid: u32) -> bool {
    state(pid).is_some_and(|state| state != 'Z')
}

fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat[stat.rfind(')')? + 2..].chars().next()
}

/// Collects stdout and stderr separately.
#[derive(Default)]
struct Streams([Vec<u8>; 2]);

impl OutputSink for Streams {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        self.0[stream as usize].extend_from_slice(bytes);
    }
}

/// Sends each line of output to a channel.
struct Lines(mpsc::Sender<String>);

impl OutputSink for Lines {
    fn write(&mut self, _: Stream, bytes: &[u8]) {
        for line in std::str::from_utf8(bytes).unwrap().lines() {
            self.0.try_send(line.to_owned()).unwrap();
        }
    }
}
