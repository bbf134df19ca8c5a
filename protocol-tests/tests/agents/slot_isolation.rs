//! Tests that jobs are isolated from their agent's umask, from processes that earlier jobs left
//! behind, and from other agents on the machine.

use crate::STEAD;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use steading_agent::exec::limits::Cgroups;
use steading_capabilities::skip;
use steading_protocol_tests::job_isolation::{JOB_PROCESS, host_pid};
use steading_protocol_tests::test_farm::{Farm, Process, process_state, wait_for, wait_for_lines};

#[test]
fn jobs_do_not_notice_what_umask_their_agent_was_started_with() {
    const PIPELINE: &str = "on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: |
          umask; cat input; echo x > made; mkdir folder; echo A=$GITHUB_JOB >> $GITHUB_ENV
          stat -c %a made folder input
          test -r $GITHUB_EVENT_PATH && test -w $RUNNER_TOOL_CACHE
      - {run: 'cat made && echo $A'}
      - {run: 'cat made > again', x-steading: {cache: {inputs: [made], outputs: [again]}}}
      - run: cat again
";
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let endpoint = farm.endpoint();
    let stead = farm.program().display().to_string();
    let start = r#"umask 027; exec "$0" "$@""#;
    let agent = ["agent", "--coordinator", &endpoint, "--data-dir", "a1", "--name", "a1"];
    let words = [&["-c", start, &stead][..], &agent].concat();
    let _agent = farm.spawn_as(Path::new("/bin/sh"), "a1", &words, false);
    let (code, summary) = farm.submit(&farm.project("p", PIPELINE, &[("input", "in\n")])).finish();
    assert_eq!(code, Some(0), "{summary}\n{}{}", farm.log("submit"), farm.log("a1"));
    let log = log(&farm, "build");
    for line in ["0022", "in", "644", "755", "build"] {
        assert!(log.lines().any(|said| said.ends_with(line)), "no `{line}` in:\n{log}");
    }
}

#[test]
fn job_processes_die_with_their_supervisor_and_a_restarted_agent_kills_the_rest() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "jobs have no users of their own, by which they are found");
    }
    const PIPELINE: &str = "on: push
jobs:
  hides:
    runs-on: ubuntu-latest
    steps:
      - run: |
          env -i setsid sh -c 'echo $(id -u) PROCESS >> DIR/hidden; exec sleep 1000' > /dev/null 2>&1 &
          sleep 1000
";
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let agent = farm.agent("a1");
    let pipeline = PIPELINE.replace("PROCESS", JOB_PROCESS);
    let pipeline = pipeline.replace("DIR", &farm.dir().display().to_string());
    let _submitted = farm.submit(&farm.project("p", &pipeline, &[]));
    let line = wait_for_lines(&farm.dir().join("hidden"), 1).remove(0);
    let (user, hidden) = line.split_once(' ').expect("a user and a process");
    let hidden = host_pid(hidden).expect("the process runs");
    // A process of the job's user outside its namespaces, as a job without namespaces could leave.
    let mut stray = farm.command("stray", Path::new("sleep"), &["1000"]);
    stray.uid(user.parse().expect("a user ID"));
    let mut stray = farm.start_command("stray", stray, false);

    // Pause the agent before killing its job supervisors, so that neither can clean up.
    agent.signal(Signal::SIGSTOP);
    for supervisor in supervisors_of(agent.pid()) {
        kill(supervisor, Signal::SIGKILL).expect("kill a supervisor");
    }
    wait_for("the job's end", || process_state(hidden).is_none_or(|state| state == 'Z'));
    assert!(stray.is_running());
    agent.kill_9();
    let _agent = farm.agent("a1");
    wait_for("the stray process's end", || !stray.is_running());
}

#[test]
fn agent_leaves_cgroups_of_agents_in_other_pid_namespaces_alone() {
    const PIPELINE: &str = "on: push
jobs:
  first: {runs-on: [self-hosted, first], steps: [{run: 'true'}]}
";
    if let Err(why) = Cgroups::create(&[STEAD.to_owned()]).map(|groups| groups.remove()) {
        return skip("cgroup", why);
    }
    let contained =
        std::process::Command::new("unshare").args(["--pid", "--fork", "true"]).status();
    if !contained.is_ok_and(|status| status.success()) {
        return skip("namespaces", "processes cannot have numbers of their own");
    }
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let _first = in_container(&farm, "first", 100);
    known(&farm, "first");
    let _second = in_container(&farm, "second", 0);
    known(&farm, "second");
    // The first agent's first job needs that agent's cgroup, so the job fails if the second agent
    // has removed the cgroup.
    let (code, summary) = farm.submit(&farm.project("p", PIPELINE, &[])).finish();
    assert_eq!(code, Some(0), "{summary}\n{}{}", farm.log("submit"), farm.log("first"));
}

/// Starts an agent in its own PID namespace, as in a container. The agent's PID in that namespace
/// is greater than `earlier`.
fn in_container(farm: &Farm, name: &str, earlier: u32) -> Process {
    let (stead, endpoint) = (farm.program().display().to_string(), farm.endpoint());
    let start = format!(r#"for i in $(seq {earlier}); do /bin/true; done; "$0" "$@" & wait"#);
    let container = ["--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", &start];
    let agent = [&stead, "agent", "--coordinator", &endpoint, "--data-dir", name];
    let words = [&container[..], &agent, &["--name", name, "--labels", name]].concat();
    farm.spawn_as(Path::new("unshare"), name, &words, false)
}

fn known(farm: &Farm, agent: &str) {
    wait_for(agent, || {
        let told = farm.stead(&["agents", "--json", "--coordinator", &farm.endpoint()]);
        String::from_utf8_lossy(&told.stdout).contains(&format!("\"{agent}\""))
    });
}

fn log(farm: &Farm, job: &str) -> String {
    let log = farm.stead(&["logs", "1", job, "--coordinator", &farm.endpoint()]);
    String::from_utf8_lossy(&log.stdout).into_owned()
}

fn supervisors_of(agent: u32) -> Vec<Pid> {
    let children = std::fs::read_dir(format!("/proc/{agent}/task")).expect("it runs").flatten();
    let children =
        children.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
    let text = children.collect::<Vec<_>>().join(" ");
    text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).collect()
}
