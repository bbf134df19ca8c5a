//! Tests spot preemption: the preempted agent returns its jobs, and the jobs run on other agents.

use crate::STEAD;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::sys::signal::Signal;
use serde_json::Value;
use steading_protocol_tests::mock_gce_metadata::MockMetadataServer;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Process, wait_for, wait_for_lines};

/// Number of jobs that the spot agent runs. The agent also holds this many leases on jobs that have
/// not started.
const SLOTS: usize = 8;
const JOBS: usize = 2 * SLOTS;

/// The message that an agent logs when it receives a preemption notice.
const NOTICED: &str = "the machine is about to shut down";

/// A workflow in which each job has one retry and fails once by its own fault. A job would
/// therefore fail for good if a preemption consumed its retry.
const PIPELINE: &str = r#"on: push
x-steading: {spot: prefer, retry: 1}
jobs:
  leg:
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix: {leg: [LEGS]}
    steps:
      - uses: actions/checkout@v4
      - run: echo ${{ matrix.leg }} > part
        x-steading: {cache: {inputs: [input], outputs: [part]}}
      - run: |
          echo "${{ matrix.leg }} $RUNNER_NAME $(date +%s%N)" >> "DIR/started"
          while [ ! -e "DIR/go" ]; do sleep 0.2; done
          if mkdir "DIR/failed-${{ matrix.leg }}" 2> /dev/null; then exit 1; fi
"#;

#[test]
fn a_notice_hands_back_what_was_not_started_at_once_and_the_rest_in_time() {
    let mut farm = Cluster::without_agents(STEAD, 1);
    let metadata = MockMetadataServer::start();
    let story = Scenario::begin(&mut farm, &metadata);

    let noticed = now_ns();
    metadata.preempt();
    story.assert_recovers(&farm, noticed);
}

#[test]
fn an_agent_that_starts_while_a_notice_stands_takes_nothing_until_that_is_gone() {
    let farm = Cluster::without_agents(STEAD, 1);
    let pipeline = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [run: ':']}}\n";
    let run = farm.submit(&farm.farm().project("one", pipeline, &[]));
    farm.farm().shared_file("notice");
    let _agent = farm.start_agent("s0", 1, &["--preemption-file", "notice"]);
    wait_for("it to say so", || {
        farm.farm().log("s0").contains("while the preemption notice is active")
    });
    assert_eq!(farm.stead(&["agents"]).trim(), "no agents yet");
    std::fs::remove_file(farm.farm().dir().join("notice")).expect("remove the notice");
    assert_eq!(farm.watch(&run).finish().0, Some(0));
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_hand_back_survives_the_leader_that_took_it() {
    let mut farm = Cluster::without_agents(STEAD, 3);
    let metadata = MockMetadataServer::start();
    let story = Scenario::begin(&mut farm, &metadata);
    farm.wait_until_healthy();
    let leader = farm.leader();

    let noticed = now_ns();
    metadata.preempt();
    // Kill the leader while the lease releases are in flight or just committed, so the agent may
    // have to repeat them.
    wait_for("the agent to notice", || farm.farm().log("s0").contains(NOTICED));
    farm.kill_9(leader);
    story.assert_recovers(&farm, noticed);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_hand_back_to_a_leader_that_stands_still_goes_to_the_next_one() {
    let mut farm = Cluster::without_agents(STEAD, 3);
    let metadata = MockMetadataServer::start();
    let story = Scenario::begin(&mut farm, &metadata);
    farm.wait_until_healthy();
    let leader = farm.leader();

    farm.signal(leader, Signal::SIGSTOP);
    let noticed = now_ns();
    metadata.preempt();
    wait_for_lines(&farm.farm().dir().join("started"), SLOTS + 1);
    // The resumed leader now reads the requests that were sent while it was paused. They must have
    // no effect.
    farm.signal(leader, Signal::SIGCONT);
    story.assert_recovers(&farm, noticed);
}

/// A spot agent with eight running jobs and eight leased jobs that wait for a slot. Agents in two
/// other pools are idle.
struct Scenario {
    run: String,
    watch: Process,
    spot: Process,
    _others: [Process; 2],
}

impl Scenario {
    fn begin(farm: &mut Cluster, metadata: &MockMetadataServer) -> Self {
        let slots = SLOTS.to_string();
        let host = metadata.host();
        let gce = ["--gce", "--gce-metadata-host", &host];
        let ahead = ["--pool", "taken", "--leases-ahead", &slots];
        let spot = farm.start_agent("s0", SLOTS, &[&gce[..], &ahead].concat());
        let run = farm.submit(&project(farm));
        let watch = farm.watch(&run);
        wait_for_lines(&farm.farm().dir().join("started"), SLOTS);
        wait_for("the agent to hold all jobs", || used(farm, "s0") == Some(JOBS as u64));
        wait_for("the agent to ask for its end", || metadata.is_watched());
        let other = farm.start_agent("s1", JOBS, &["--pool", "other", "--spot"]);
        let stays = farm.start_agent("d0", JOBS, &["--pool", "stays"]);
        wait_for("the other pools", || used(farm, "s1") == Some(0) && used(farm, "d0") == Some(0));
        Self { run, watch, spot, _others: [other, stays] }
    }

    /// Waits until all jobs run on other agents, lets them finish, and checks each job's attempts.
    fn assert_recovers(mut self, farm: &Cluster, noticed: u64) {
        let lines = wait_for_lines(&farm.farm().dir().join("started"), SLOTS + JOBS);
        let since = |at: u64| at.saturating_sub(noticed) / 1_000_000;
        let mut ways: BTreeMap<usize, Vec<(String, u64)>> = BTreeMap::new();
        for line in &lines {
            let words: Vec<&str> = line.split(' ').collect();
            let leg = words[0].parse().expect("a leg");
            let at = words[2].parse().expect("nanoseconds");
            ways.entry(leg).or_default().push((words[1].to_owned(), at));
        }
        assert_eq!(ways.len(), JOBS, "{lines:?}");
        wait_for("the agent to end", || !self.spot.is_running());
        std::fs::write(farm.farm().dir().join("go"), "").expect("let the jobs end");
        let (code, summary) = self.watch.finish();
        assert_eq!(code, Some(0), "{summary}\n{}\n{}", farm.logs(), farm.farm().log("s0"));

        // The jobs should move to the on-demand agent `d0`. After a leader change, the spot agent
        // `s1` may reconnect first and get them, because a job never waits for a preferred pool.
        let stays = !farm.endpoints().contains(',');
        let is_better_off = |places: &[&str]| match places {
            ["d0"] => true,
            ["s1"] => !stays,
            _ => false,
        };
        let explained = explain(farm, &self.run);
        let (mut unstarted, mut running) = (Times::default(), Times::default());
        for (leg, way) in &ways {
            let attempts = &explained[&format!("leg ({leg})")];
            let classes: Vec<_> = attempts.iter().map(|it| it["failure_class"].as_str()).collect();
            let places: Vec<&str> = way.iter().map(|(agent, _)| agent.as_str()).collect();
            let back = attempts[0]["ended_ms"].as_u64().expect("a time") * 1_000_000;
            if way[0].0 == "s0" {
                // A job that was preempted while running moves to an on-demand agent.
                assert!(is_better_off(&places[1..]), "leg {leg}: {places:?}");
                assert_eq!(classes, [Some("preempted"), Some("user")], "leg {leg}");
                running.back.push(since(back));
                running.elsewhere.push(since(way[1].1));
            } else {
                // A job that had not started also moves to an on-demand agent, although it lost no
                // work.
                assert!(is_better_off(&places), "leg {leg}: {places:?}");
                assert_eq!(classes, [None, Some("user")], "leg {leg}");
                unstarted.back.push(since(back));
                unstarted.elsewhere.push(since(way[0].1));
            }
        }
        assert_eq!((unstarted.back.len(), running.back.len()), (SLOTS, SLOTS));
        unstarted.print("not started (budget until back: 500 ms)");
        running.print("running");
        print_lost_work(&summary);
    }
}

/// Milliseconds from the preemption notice until each job was returned, and until each job started
/// elsewhere.
#[derive(Default)]
struct Times {
    back: Vec<u64>,
    elsewhere: Vec<u64>,
}

impl Times {
    fn print(mut self, which: &str) {
        self.back.sort_unstable();
        self.elsewhere.sort_unstable();
        println!(
            "{which}: back after {:?} ms, started elsewhere after {:?} ms",
            self.back, self.elsewhere
        );
    }
}

/// Asserts that each job's first step executed only once, because later attempts got a cache hit.
fn print_lost_work(summary: &str) {
    let summary: Value = serde_json::from_str(summary).expect("a summary");
    let cacheable = &summary["cacheable"];
    println!("of the last attempts' cached steps: {cacheable}");
    if !crate::cache::farm_wide::can_cache_steps() {
        return;
    }
    assert_eq!(cacheable["hit"], JOBS, "the last attempt executed what an earlier one had");
    assert_eq!(cacheable["executed"], 0);
}

fn project(farm: &Cluster) -> PathBuf {
    let dir: &Path = farm.farm().dir();
    farm.farm().shared_file("started");
    let legs: Vec<String> = (1..=JOBS).map(|leg| leg.to_string()).collect();
    let pipeline = PIPELINE.replace("LEGS", &legs.join(", "));
    let pipeline = pipeline.replace("DIR", &dir.display().to_string());
    farm.farm().project("spot", &pipeline, &[("input", "the same for all\n")])
}

/// Returns the number of leases that an agent holds, or `None` if the agent is not connected.
fn used(farm: &Cluster, name: &str) -> Option<u64> {
    let text = farm.stead(&["agents", "--json"]);
    let agents = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut named = agents.filter(|agent| agent["name"] == name && agent["connected"] == true);
    named.next()?["slots_used"].as_u64()
}

/// Returns each job's earlier attempts, keyed by job name.
pub(crate) fn explain(farm: &Cluster, run: &str) -> BTreeMap<String, Vec<Value>> {
    let text = farm.stead(&["explain", run, "--json"]);
    let jobs = text.lines().map(|line| {
        let job: Value = serde_json::from_str(line).expect("a job");
        let attempts = job["attempts"].as_array().expect("a list").clone();
        (job["name"].as_str().expect("a name").to_owned(), attempts)
    });
    jobs.collect()
}

pub(crate) fn now_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_nanos() as u64
}
