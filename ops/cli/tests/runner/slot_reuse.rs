//! Tests short jobs that run consecutively in one slot. The jobs reuse the same directories and
//! files but must not see each other's state.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{CommandOutput, TestDir, job_visible_dir, wait_for};

fn run(place: &TestDir, legs: usize, steps: &[&str]) -> CommandOutput {
    CommandOutput::of(command(place, &format!("{{it: {}}}", job(legs, steps))).output().unwrap())
}

/// Builds a matrix job that runs `steps` in each of `legs` combinations.
fn job(legs: usize, steps: &[&str]) -> serde_json::Value {
    let steps = Vec::from_iter(steps.iter().map(|step| serde_json::json!({"run": step})));
    serde_json::json!({
        "runs-on": "host",
        "timeout-minutes": 5,
        "strategy": {"matrix": {"leg": Vec::from_iter(0..legs)}},
        "env": {"LEG": "${{ matrix.leg }}"},
        "steps": steps,
    })
}

fn command(place: &TestDir, jobs: &str) -> Command {
    place.write("src/p.yml", format!("on: push\njobs: {jobs}"));
    place.stead(&["run", "src/p.yml", "--data-dir", "data", "--slots", "1"])
}

const FILES: &str = "$GITHUB_ENV $GITHUB_OUTPUT $GITHUB_PATH $GITHUB_STATE $GITHUB_STEP_SUMMARY";

#[test]
fn command_files_are_reset_between_steps_and_jobs() {
    let are_new = format!(
        "for file in {FILES}; do test \"$(stat -c '%F %a %h' $file)\" = 'regular empty file 600 1'; done"
    );
    let harms = [
        "true",
        "chmod 400 $GITHUB_ENV; rm $GITHUB_PATH",
        "ln $GITHUB_OUTPUT $GITHUB_OUTPUT-second",
        "echo a=b >$GITHUB_OUTPUT; echo text >$GITHUB_STEP_SUMMARY",
    ];
    let steps = harms.map(|harm| format!("{are_new}; {harm}"));
    // Let each of the steps be the job's last step once.
    for last in 1..=steps.len() {
        run(&TestDir::empty(), 2, &Vec::from_iter(steps[..last].iter().map(String::as_str)))
            .assert_exit(0);
    }
}

#[test]
fn leftover_process_cannot_write_to_later_command_files() {
    let steps = [
        "cd $RUNNER_TEMP; mkfifo go done; (read <go; echo LATE=1; echo >done) >>$GITHUB_ENV 2>/dev/null &",
        "cd $RUNNER_TEMP; echo >go; read <done",
        "test -z \"$LATE\"",
    ];
    run(&TestDir::empty(), 2, &steps).assert_exit(0);
}

#[test]
fn a_job_finds_no_file_of_the_one_before_wherever_that_left_its_only_one() {
    for folder in ["$PWD", "$PWD/..", "$HOME", "$RUNNER_TEMP", "${GITHUB_ENV%/*}"] {
        let step = format!("test ! -e {folder}/left; touch {folder}/left");
        run(&TestDir::empty(), 3, &[&step]).assert_exit(0);
    }
}

#[test]
fn consecutive_jobs_keep_separate_logs() {
    let (place, legs) = (TestDir::empty(), 60);
    run(&place, legs, &["echo \"leg $LEG.\""]).assert_exit(0);
    for leg in [0, 1, 17, legs - 1] {
        let job = format!("it ({leg})");
        let log = place.run(&["logs", "--data-dir", "data", "1", &job]).assert_exit(0).out;
        assert_eq!(
            Vec::from_iter(log.lines().filter(|it| it.starts_with("leg "))),
            [format!("leg {leg}.")]
        );
    }
    let all = place.run(&["logs", "--data-dir", "data"]).assert_exit(0).out;
    assert!((0..legs).all(|leg| all.matches(&format!("leg {leg}.")).count() == 1), "{all}");
}

#[test]
fn no_prefetched_matrix_job_starts_after_a_failure() {
    let dir = job_visible_dir();
    let step = format!(
        "cd {}; test ! -e failed || : >late; test $LEG != 60 || {{ : >failed; exit 1; }}",
        dir.path().display()
    );
    let said = run(&TestDir::empty(), 100, &[&step]).assert_exit(1).assert_contains(" 1 failed");
    assert!(!dir.path().join("late").exists(), "{said}");
}

#[test]
fn only_three_leases_queue_behind_a_long_job() {
    let place = TestDir::empty();
    let (short, long) = (job(40, &["true"]), job(10, &["echo begun $((1 + 1)); sleep 600"]));
    let mut command = command(&place, &format!("{{short: {short}, long: {long}}}"));
    let child =
        command.arg("--verbose").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(child.id().try_into().unwrap());
    let mut explained = String::new();
    let told = |said: &str| said.matches("the only matching agent is busy").count();
    let ask = || {
        // Poll, because a short job's result or the next lease may still be in flight.
        let began = Instant::now();
        while told(&explained) != 6 && began.elapsed() < Duration::from_secs(60) {
            explained = place.run(&["explain", "--data-dir", "data"]).out;
        }
        kill(pid, Signal::SIGINT).unwrap();
    };
    wait_for(child, &["begun 2"], ask).assert_exit(130);
    assert_eq!(told(&explained), 6, "{explained}");
}

#[test]
fn leftover_process_still_sees_its_own_step_script() {
    let steps = [
        "cd $RUNNER_TEMP
         if [ -n \"$AGAIN\" ]; then echo first >done; exit; fi
         mkfifo go done; (read <go; AGAIN=1 bash $0) >/dev/null 2>&1 &",
        "cd $RUNNER_TEMP
         if [ -n \"$AGAIN\" ]; then echo second >done; exit; fi
         echo >go; test $(cat done) = first",
    ];
    run(&TestDir::empty(), 2, &steps).assert_exit(0);
}

#[test]
fn steps_may_open_as_many_files_as_on_github_whatever_the_terminal_allows() {
    let step = "test $(ulimit -n) = 65536 || test $(ulimit -n) = $(ulimit -Hn)";
    let place = TestDir::empty();
    let run = command(&place, &format!("{{it: {}}}", job(1, &[step])));
    let mut bounded = Command::new("sh");
    bounded.args(["-c", "ulimit -Sn 512 && exec \"$@\"", "sh"]).arg(run.get_program());
    bounded.args(run.get_args()).current_dir(place.path());
    CommandOutput::of(bounded.output().unwrap()).assert_exit(0);
}

#[test]
fn next_job_gets_new_namespaces_after_any_change_to_them() {
    let network = std::fs::read_link("/proc/self/ns/net").unwrap();
    let check =
        format!("test $PPID = 1 -a $(readlink /proc/self/ns/net) != '{}'", network.display());
    let first_process = run(&TestDir::empty(), 1, &[&check]);
    // Without full isolation, the changes below would modify the machine that runs this test.
    let is_isolated = first_process.out.contains("1 succeeded") && first_process.err.is_empty();
    if !nix::unistd::geteuid().is_root() || !is_isolated {
        return steading_capabilities::skip("root", "the changes need root and namespaces");
    }
    // A new PID namespace numbers its processes from 1, so the first steps of both jobs get the same
    // PID unless the second job reuses the namespace.
    let is_reused = |change: &str| {
        let place = TestDir::empty();
        let mut command = command(&place, &format!("{{it: {}}}", job(2, &["echo pid $$", change])));
        let output = CommandOutput::of(command.arg("--verbose").output().unwrap()).assert_exit(0);
        let pids = Vec::from_iter(output.out.lines().filter_map(|line| line.split_once("| pid ")));
        assert_eq!(pids.len(), 2, "{output}");
        pids[0].1 != pids[1].1
    };
    assert!(is_reused("touch file ~/file /tmp/file"));
    for change in [
        "touch /dev/shm/file",
        "mkdir /directory",
        "echo 127.0.0.1 name >> /etc/hosts",
        "touch /usr/steading-test",
        "mount -t tmpfs none /tmp",
        "! echo > /dev/tcp/127.0.0.1/1",
        "ipcmk --shmem 4096",
        "echo 99 > /proc/sys/net/ipv4/ip_default_ttl",
        "echo 1 > /proc/sys/net/ipv4/conf/lo/arp_ignore",
        "renice -n 5 $PPID",
        "sleep 100 > /dev/null 2>&1 &",
    ] {
        assert!(!is_reused(change), "{change}");
    }
}
