//! Tests an agent under the conditions of a pod, but without Kubernetes.

use nix::sys::signal::Signal;
use steading_protocol_tests::helm_chart::{Chart, WITH_BUCKET};
use steading_protocol_tests::simulated_pod;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Process, wait_for, wait_for_lines};

use crate::STEAD;
use crate::agents::spot_preemption::{explain, now_ns};

pub(super) const JOBS: usize = 16;

/// GKE's termination grace period on spot nodes, in seconds. `WINDOW_MS` is the shutdown window
/// that the leader derives from it.
const GRACE_S: u64 = 15;
pub(super) const WINDOW_MS: u64 = 14_000;

/// A workflow whose jobs ignore SIGTERM and check that they did not inherit the pod's join token.
const PIPELINE: &str = r#"on: push
jobs:
  leg:
    runs-on: ubuntu-latest
    strategy: {matrix: {leg: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]}}
    steps:
      - run: |
          trap '' INT TERM
          test -z "$STEADING_TOKEN"
          echo "$RUNNER_NAME $(id -u)" >> "DIR/started"
          while [ ! -e "DIR/go" ]; do sleep 1; done
"#;

#[test]
fn term_in_a_pod_hands_back_sixteen_jobs_within_its_window() {
    let farm = Cluster::without_agents(STEAD, 1);
    let Some(agent) = start_agent_in_pod(&farm) else { return };
    let run = submit(&farm);
    for line in wait_for_lines(&farm.farm().dir().join("started"), JOBS) {
        let user: u32 = line.trim_start_matches("pod ").parse().expect("a user");
        assert!((60_000..64_000).contains(&user), "{line}");
    }
    let noticed = now_ns();
    agent.signal(Signal::SIGTERM);
    assert_eq!(agent.finish().0, Some(0), "{}", farm.farm().log("pod"));
    let ended_ms = (now_ns() - noticed) / 1_000_000;
    println!("the agent ended after {ended_ms} ms");
    assert!(ended_ms < GRACE_S * 1_000);
    assert_handed_back(&farm, &run, noticed);
}

#[test]
fn a_name_with_a_new_key_and_a_token_that_ran_out_are_refused_with_what_helps() {
    let farm = Cluster::without_agents(STEAD, 1);
    let endpoints = farm.endpoints();
    let start = |log: &str, name: &str, token: &str| {
        let args = ["agent", "--coordinator", &endpoints, "--data-dir", log, "--name", name];
        farm.farm().spawn(log, &[&args[..], &["--slots", "1", "--join", token]].concat(), false)
    };
    let connects = |log: &str, name: &str, token: &str| {
        let _agent = start(log, name, token);
        wait_for("an agent", || farm.farm().log(log).contains("connected as"));
    };
    let is_refused = |log: &str, name: &str, token: &str, why: &str| {
        assert_ne!(start(log, name, token).finish().0, Some(0));
        assert!(farm.farm().log(log).contains(why), "{}", farm.farm().log(log));
    };
    let token = farm.token(&["--role", "agent", "--uses", "2"]);
    connects("first", "one", &token);
    is_refused("wiped", "one", &token, "join with a token that is bound to the name");
    connects("second", "two", &token);
    is_refused("third", "three", &token, "ask an admin to create a new token");
    // Restart the agent as a kubelet would: with the same data directory and the current token.
    connects("third", "three", &farm.token(&["--role", "agent"]));
    connects("wiped", "one", &farm.token(&["--role", "agent", "--name", "one"]));
}

/// The shutdown window is derived from the grace period, so the manifests must state the grace
/// period that a pod really gets.
#[test]
fn pods_on_spot_machines_are_promised_no_more_time_than_they_get() {
    let Some(chart) = Chart::find() else { return };
    let pools =
        chart.render(&format!("-f values-gke.yaml {WITH_BUCKET} --show-only templates/pools.yaml"));
    assert!(!pools.contains("--leave-window-ms"));
    let spot_pools = pools.split("\n---\n").filter(|it| it.contains("steading.dev/spot: \"true\""));
    let grace_periods = spot_pools.map(|pool| {
        let mut lines = pool.lines().map(str::trim);
        lines.find_map(|it| it.strip_prefix("terminationGracePeriodSeconds: ")?.parse().ok())
    });
    assert_eq!(Vec::from_iter(grace_periods), [Some(GRACE_S)]);
}

/// Submits jobs that each append a line to `started` and then run until the file `go` exists.
pub(super) fn submit(farm: &Cluster) -> String {
    farm.farm().shared_file("started");
    let pipeline = PIPELINE.replace("DIR", &farm.farm().dir().display().to_string());
    farm.submit(&farm.farm().project("stubborn", &pipeline, &[]))
}

/// Asserts that every job's first attempt was returned as preempted within the shutdown window that
/// began at `noticed`.
pub(super) fn assert_handed_back(farm: &Cluster, run: &str, noticed: u64) {
    let mut back_ms = Vec::new();
    for (job, attempts) in explain(farm, run) {
        assert_eq!(attempts[0]["failure_class"], "preempted", "{job}: {attempts:?}");
        back_ms.push(attempts[0]["ended_ms"].as_u64().expect("a time") - noticed / 1_000_000);
    }
    back_ms.sort_unstable();
    println!("back after {back_ms:?} ms, of a window of {WINDOW_MS}");
    assert!(back_ms.len() == JOBS && back_ms[JOBS - 1] <= WINDOW_MS);
}

/// Starts an agent in a simulated pod. Its jobs share a network, because the simulated pod has no
/// network of its own to connect them to.
fn start_agent_in_pod(farm: &Cluster) -> Option<Process> {
    let line = format!(
        "agent --coordinator {} --join {} --data-dir pod --name pod --spot --slots {JOBS} \
         --leave-window-ms {WINDOW_MS} --network shared --mount {}",
        farm.endpoints(),
        farm.token(&["--role", "agent"]),
        farm.farm().dir().display(),
    );
    simulated_pod::spawn(farm.farm(), "pod", &[], &Vec::from_iter(line.split(' ')))
}
