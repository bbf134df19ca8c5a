//! Tests the memory and process limits of jobs, and how jobs share an agent's memory.

use crate::STEAD;
use serde_json::Value;
use steading_agent::exec::limits::Cgroups;
use steading_capabilities::skip;
use steading_protocol_tests::test_farm::{Farm, Process};

/// Maximum number of processes per job.
const PROCESSES: &str = "64";

/// A workflow whose jobs exceed their memory limit. The last job runs after the others in the same
/// slot, and succeeds although one of its processes is killed.
const HUNGRY: &str = r#"on: push
jobs:
  eats:
    runs-on: ubuntu-latest
    x-steading: {resources: {memory: 64MiB}}
    steps:
      - run: head -c 500M /dev/zero | tail > /dev/null
  cached:
    runs-on: ubuntu-latest
    x-steading: {resources: {memory: 64MiB}}
    steps:
      - uses: actions/checkout@v4
      - run: head -c 500M /dev/zero | tail > size
        x-steading: {cache: {inputs: [input], outputs: [size]}}
  next:
    runs-on: ubuntu-latest
    if: always()
    needs: [eats, cached]
    x-steading: {resources: {memory: 64MiB}}
    steps:
      - run: head -c 500M /dev/zero | tail | wc -c
"#;

/// A fork bomb in which each process starts two more. Its processes keep running until they are
/// killed.
const BOMB: &str = r#"on: push
jobs:
  bomb:
    runs-on: ubuntu-latest
    timeout-minutes: 0.1
    steps:
      - run: |
          bomb() { bomb & bomb & wait; }
          bomb
  next:
    runs-on: ubuntu-latest
    if: always()
    needs: bomb
    steps:
      - run: echo still here
"#;

/// The options of an agent for [`expect_memory_to_be_shared_fairly`].
pub(super) const SMALL_AGENT: [&str; 4] = ["--slots", "4", "--memory-mib", "400"];

/// Two jobs that do not fit into the agent together. `holder` is the larger, but stays within its
/// request. `greedy` fits by itself, although it needs twice a slot's part of the agent's memory.
/// `holder` detects the kill when `greedy` releases its lock.
const CROWDED: &str = r#"on: push
jobs:
  holder:
    runs-on: ubuntu-latest
    x-steading: {resources: {memory: 280MiB}}
    steps:
      - run: |
          dd if=/dev/zero bs=220M count=1 iflag=fullblock | {
            head -c 1 > /dev/null
            until test -s DIR/locked; do sleep 0.05; done
            echo > DIR/started
            flock 9 9< DIR/locked
            echo > DIR/killed
          }
  greedy:
    runs-on: ubuntu-latest
    x-steading: {repeatable: REPEATABLE}
    steps:
      - run: |
          exec 9>> DIR/locked; flock 9; echo >&9
          until test -s DIR/started; do sleep 0.05; done
          dd if=/dev/zero bs=200M count=1 iflag=fullblock | {
            head -c 1 > /dev/null
            until test -s DIR/killed; do sleep 0.05; done
          }
      - if: always()
        run: echo ran >> DIR/cleanups
"#;

#[test]
fn job_over_its_share_is_evicted_and_retried_with_a_reservation() {
    if let Err(why) = Cgroups::create(&[STEAD.to_owned()]).map(|groups| groups.remove()) {
        return skip("cgroup", why);
    }
    let farm = Farm::new(STEAD);
    let (_coordinator, endpoint) = (farm.coordinator(), farm.endpoint());
    let own = ["agent", "--coordinator", &endpoint, "--data-dir", "a1", "--name", "a1"];
    let agent = farm.spawn("a1", &[&own[..], &SMALL_AGENT].concat(), false);
    expect_memory_to_be_shared_fairly(&farm);
    agent.terminate();
}

#[test]
fn job_that_exceeds_its_memory_limit_fails_with_the_reason() {
    // CI requires this capability, so a bug in `Groups::take` cannot turn the test into a skip.
    if let Err(why) = Cgroups::create(&[STEAD.to_owned()]).map(|groups| groups.remove()) {
        return skip("cgroup", why);
    }
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let mut agent = agent(&farm);
    let (code, summary) = farm.submit(&farm.project("hungry", HUNGRY, &[("input", "")])).finish();
    assert_eq!(code, Some(1), "{summary}\n{}", farm.log("submit"));
    for job in ["eats", "cached"] {
        let told = state(&farm, job);
        assert!(told.starts_with("failure (oom), attempt 1 on a1"), "{job}: {told}");
        assert!(told.contains("the job exceeded its limit of 64 MiB"), "{job}: {told}");
    }
    assert!(state(&farm, "next").starts_with("success, attempt 1 on a1"), "{}", farm.log("a1"));
    let log = farm.stead(&["logs", "1", "next", "--coordinator", &farm.endpoint()]);
    let log = String::from_utf8_lossy(&log.stdout).into_owned();
    assert!(log.contains("a process was killed, but the step continued"), "{log}");
    assert!(agent.is_running());
}

#[test]
fn a_job_that_starts_processes_without_end_harms_nobody_else() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only root can bound a job's processes and no others");
    }
    let farm = Farm::new(STEAD);
    let _coordinator = farm.coordinator();
    let mut agent = agent(&farm);
    let (code, summary) = farm.submit(&farm.project("bomb", BOMB, &[])).finish();
    assert_eq!(code, Some(1), "{summary}\n{}", farm.log("submit"));
    let bomb = state(&farm, "bomb");
    println!("the bomb: {bomb}");
    assert!(bomb.starts_with("failure") || bomb.starts_with("cancelled"), "{bomb}");
    assert!(state(&farm, "next").starts_with("success, attempt 1 on a1"), "{}", farm.log("a1"));
    assert!(agent.is_running());
    // The agent never had to restart.
    let agents = farm.stead(&["agents", "--json", "--coordinator", &farm.endpoint()]);
    let agents: Value = serde_json::from_slice(&agents.stdout).expect("one agent");
    assert_eq!(agents["incarnation"], 1, "{agents}");
    agent.terminate();
}

fn agent(farm: &Farm) -> Process {
    let endpoint = farm.endpoint();
    let own = ["agent", "--coordinator", &endpoint, "--data-dir", "a1", "--name", "a1"];
    let limits = ["--slots", "1", "--processes-per-job", PROCESSES];
    farm.spawn("a1", &[&own[..], &limits].concat(), false)
}

/// Submits the farm's first two runs, in each of which a [`SMALL_AGENT`] must evict a job.
pub(super) fn expect_memory_to_be_shared_fairly(farm: &Farm) {
    let submit = |repeatable: &str| {
        for marker in ["locked", "started", "killed", "cleanups"] {
            farm.shared_file(marker);
            std::fs::write(farm.dir().join(marker), "").expect("reset a marker");
        }
        let workflow = CROWDED.replace("REPEATABLE", repeatable);
        let workflow = workflow.replace("DIR", &farm.dir().display().to_string());
        farm.submit(&farm.project(&format!("repeatable-{repeatable}"), &workflow, &[])).finish()
    };
    let cleanups = || std::fs::read_to_string(farm.dir().join("cleanups")).expect("read a marker");
    let (code, summary) = submit("true");
    assert_eq!(code, Some(0), "{summary}\n{}", farm.log("a1"));
    let (holder, greedy) = (state(farm, "holder"), explain(farm, "1", "greedy"));
    assert!(holder.starts_with("success, attempt 1 on a1"), "{holder}");
    assert_eq!(greedy["state"], "success, attempt 2 on a1", "{greedy}");
    let evicted = greedy["attempts"][0]["message"].as_str().unwrap_or_default();
    assert!(evicted.contains("while sharing the agent; retried with"), "{greedy}");
    let log = farm.stead(&["logs", "1", "greedy", "--coordinator", &farm.endpoint()]);
    let log = String::from_utf8_lossy(&log.stdout).into_owned();
    assert!(log.contains("An earlier attempt ran out of memory while sharing its agent"), "{log}");
    assert_eq!(cleanups(), "ran\n", "only the last attempt runs its `always()` step");

    let (code, summary) = submit("false");
    assert_eq!(code, Some(1), "{summary}");
    assert_eq!(cleanups(), "ran\n", "an attempt that is not retried runs its `always()` step");
    assert_eq!(explain(farm, "2", "holder")["result"], "success");
    let greedy = explain(farm, "2", "greedy")["state"].to_string();
    assert!(greedy.contains("failure (oom), attempt 1 on a1"), "{greedy}");
    assert!(greedy.contains("not retried, because it may have had side effects"), "{greedy}");
}

/// Returns the state that `stead explain` reports for a job of the first run.
pub(super) fn state(farm: &Farm, job: &str) -> String {
    explain(farm, "1", job)["state"].as_str().expect("a sentence").to_owned()
}

pub(super) fn explain(farm: &Farm, run: &str, job: &str) -> Value {
    let output = farm.stead(&["explain", run, job, "--json", "--coordinator", &farm.endpoint()]);
    serde_json::from_slice(&output.stdout).expect("one job")
}
