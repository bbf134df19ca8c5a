//! Tests that runs are unaffected by maintenance: upgrades, leadership transfers, member
//! replacement and full disks. `STEADING_JOBS` sets the number of running jobs.

use crate::STEAD;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;
use steading_capabilities::skip;
use steading_protocol_tests::job_workloads::{Load, LongJobs, running_jobs, short_project};
use steading_protocol_tests::small_disk::{self, SmallDisk, mount_small};
use steading_protocol_tests::test_cluster::{AGENTS, COORDINATORS, Cluster};
use steading_protocol_tests::test_farm::{Farm, wait_for};

/// A binary that imitates the next release by supporting one more feature level.
const NEXT: &str = env!("CARGO_BIN_EXE_stead-next-under-test");

/// Default number of jobs that run throughout a test.
const JOBS: usize = 8;

/// Size of a small disk that still holds a coordinator's log segments and its ballast (reserved
/// space).
const DISK_BYTES: u64 = 512 << 20;
/// Free space at which a coordinator gives up leadership but keeps running.
const NEARLY_FULL_BYTES: u64 = 30 << 20;

/// The feature level of this version, and the one that the next version adds.
const LEVEL: u32 = steading_core::FEATURE_LEVEL;
const NEXT_LEVEL: u32 = LEVEL + 1;

/// A workflow whose first job waits for the file `GATE`. The second job is planned only then, and
/// downloads the first job's artifact.
const GATED_WORKFLOW: &str = r#"on: push
jobs:
  first:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: tr a-z A-Z < source.txt > made.txt
      - uses: actions/upload-artifact@v4
        with: {name: made, path: made.txt}
      - run: touch GATE.reached || true; until [ -e GATE ]; do sleep 0.05; done
  second:
    needs: first
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {name: made}
      - run: echo "$(cat source.txt) $(cat made.txt) own=${#OWN}"
        env: {OWN: "${{ secrets.OWN }}"}
"#;

#[test]
fn a_new_version_takes_the_place_of_the_old_one_under_jobs() {
    let (mut farm, jobs, load) = begin();
    // The error for a proposal that needs the next feature level before the upgrade is committed.
    let too_early =
        format!("feature level {NEXT_LEVEL} is not available; the cluster is at level {LEVEL}");
    wait_for("the group to know what its members know", || farm.status()["feature_level"] == LEVEL);

    upgrade(&mut farm, 0);
    // Check with both an old and a new coordinator as the leader.
    for leader in [1, 0] {
        transfer(&farm, leader);
        assert_eq!(farm.probe(0), too_early, "{leader} leads");
        load.wait_for(&farm, 1);
    }
    upgrade(&mut farm, 1);
    assert_eq!(farm.probe(0), too_early);
    let refused = farm.output(&["cluster", "commit-upgrade"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("supports only feature level"), "{said}");
    // Roll one coordinator back to the old version.
    farm.terminate(0);
    farm.start_coordinator(0);
    farm.wait_until_healthy();
    load.wait_for(&farm, 1);
    wait_for("it to say what it knows", || farm.member(0)["feature_level"] == LEVEL);
    upgrade(&mut farm, 2);
    assert_eq!(farm.status()["feature_level"], LEVEL, "{}", farm.status());
    assert_eq!(farm.probe(1), too_early);

    upgrade(&mut farm, 0);
    wait_for("all to say what they know", || !farm.status()["upgrade"].is_null());
    assert_eq!(farm.probe(farm.leader()), too_early);
    for _twice in 0..2 {
        let said = farm.stead(&["cluster", "commit-upgrade"]);
        assert!(said.contains(&format!("is at feature level {NEXT_LEVEL}")), "{said}");
    }
    wait_for("what is new to be accepted", || farm.probe(farm.leader()) == "accepted");
    load.wait_for(&farm, 1);

    // After the commit, the old version can neither start on a member's data nor join as a new
    // member.
    let member = (0..COORDINATORS).find(|number| *number != farm.leader()).expect("three");
    farm.terminate(member);
    let said = farm.coordinator_fails(member, Path::new(STEAD));
    assert!(said.contains(&format!("the cluster is at feature level {NEXT_LEVEL}")), "{said}");
    farm.start_coordinator_as(member, Path::new(NEXT));
    farm.wait_until_healthy();
    let late = farm.reserve_coordinator();
    let said = farm.coordinator_fails(late, Path::new(STEAD));
    assert!(said.contains(&format!("the cluster is at feature level {NEXT_LEVEL}")), "{said}");
    assert!(said.contains("upgrade the coordinator"), "{said}");

    let done = load.finish(&farm);
    assert!(done.refused.is_empty(), "{:?}", done.refused);
    jobs.finish(&farm);
}

#[test]
fn run_from_before_an_upgrade_plans_later_jobs_with_its_source_artifact_and_secret() {
    let mut farm = Cluster::start(STEAD, 1, 1, 1);
    wait_for("the first feature level", || farm.status()["feature_level"] == LEVEL);
    let gate = farm.farm().dir().join("gate");
    let workflow = GATED_WORKFLOW.replace("GATE", gate.to_str().unwrap());
    farm.farm().project("web", &workflow, &[("source.txt", "hay")]);
    let submitted = farm.output(&["submit", "web", "--secret", "OWN=1234"]);
    assert!(submitted.status.success(), "{submitted:?}");
    wait_for("the first job", || gate.with_extension("reached").exists());

    upgrade(&mut farm, 0);
    wait_for("the upgrade to be pending", || !farm.status()["upgrade"].is_null());
    farm.stead(&["cluster", "commit-upgrade"]);
    assert_eq!(farm.status()["feature_level"], NEXT_LEVEL);

    std::fs::write(&gate, "").unwrap();
    let watched = farm.output(&["watch", "run-1"]);
    assert!(watched.status.success(), "{watched:?}\n{}", farm.logs());
    let log = farm.stead(&["logs", "run-1", "second"]);
    assert!(log.contains("hay HAY own=4"), "{log}");
}

#[test]
fn an_upgrade_is_committed_a_day_later_or_when_it_was_told_to() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let now_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    // Restart with a shorter grace period before the automatic commit. The period still counts from
    // the start of the upgrade, not from the restart.
    for (setting, grace_ms) in [("--config=grace.json", 3_000), ("--commit-upgrades", 0)] {
        let farm = Farm::new(STEAD);
        let grace = format!(r#"{{"data_dir": "-", "upgrade_grace_ms": {grace_ms}}}"#);
        std::fs::write(farm.dir().join("grace.json"), grace).unwrap();
        let at = farm.endpoint();
        let status = || {
            let out = farm.stead(&["cluster", "status", "--json", "--coordinator", &at]);
            serde_json::from_slice::<serde_json::Value>(&out.stdout).unwrap_or_default()
        };
        let start_next = |more: &[&str]| {
            let words =
                [&["coordinator", "--data-dir", "coordinator", "--listen", &at], more].concat();
            farm.spawn_as(Path::new(NEXT), "coordinator", &words, false)
        };
        let old = farm.coordinator();
        wait_for("it to say what it knows", || status()["members"][0]["feature_level"] == LEVEL);
        old.terminate();

        let (before_ms, new) = (now_ms(), start_next(&[]));
        wait_for("the upgrade to be pending", || !status()["upgrade"].is_null());
        let since_ms = status()["upgrade"]["commit_ms"].as_u64().unwrap() - DAY_MS;
        assert!((before_ms..=now_ms()).contains(&since_ms), "{}", status());
        new.terminate();

        let _new = start_next(&[setting]);
        wait_for("the upgrade to be committed", || status()["feature_level"] == NEXT_LEVEL);
        assert!(now_ms() >= since_ms + grace_ms, "too early");
    }
}

#[test]
fn leadership_is_handed_over_under_load() {
    const TRANSFERS: usize = 10;
    let (farm, jobs, load) = begin();
    let mut asked = Vec::new();
    for _ in 0..TRANSFERS {
        farm.wait_until_healthy();
        asked.push(SystemTime::now());
        wait_for("leadership to be handed over", || {
            farm.output(&["cluster", "transfer"]).status.success()
        });
        load.wait_for(&farm, 1);
    }
    let done = load.finish(&farm);
    assert!(done.refused.is_empty(), "{:?}", done.refused);
    let mut waits: Vec<Duration> = asked.iter().map(|at| next_start(&done.starts, *at)).collect();
    print_times("from `stead cluster transfer` to the next start of a job", &mut waits);
    jobs.finish(&farm);
}

#[test]
fn members_are_replaced_one_after_another_under_load() {
    let (mut farm, jobs, load) = begin();
    // Coordinator 0 is not replaced, because the test uses its admin socket.
    transfer(&farm, 1);
    for (old, what) in [(2, "a follower"), (1, "the leader")] {
        let id = farm.member(old)["id"].to_string();
        farm.add_coordinator();
        let asked = Instant::now();
        // The removal is refused until the replacement coordinator is ready.
        wait_for("the old one to be removed", || {
            farm.output(&["cluster", "remove", &id]).status.success()
        });
        println!("{what} was replaced {:?} after that was asked", asked.elapsed());
        farm.kill_9(old);
        farm.wait_until_healthy();
        load.wait_for(&farm, 3);
    }
    // Log in again to get the new coordinators' addresses. Coordinator 0, which is killed below, is
    // the last one that the agents were configured with.
    farm.log_in();
    // Wait for two submissions, so that no client with only the old addresses is still running.
    load.wait_for(&farm, 2);
    farm.kill_9(0);
    load.wait_for(&farm, 3);
    farm.start_coordinator(0);
    farm.wait_until_healthy();

    let done = load.finish(&farm);
    assert!(done.refused.is_empty(), "{:?}", done.refused);
    jobs.finish(&farm);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_leader_whose_disk_runs_full_hands_over_and_comes_back() {
    let Some((mut farm, disks, jobs, load)) = begin_on_small_disks() else { return };

    let low = farm.leader();
    disks[low].fill(NEARLY_FULL_BYTES);
    let filled = Instant::now();
    wait_for("another to lead", || farm.leader() != low);
    println!("another led {:?} after the leader's disk was nearly full", filled.elapsed());
    load.wait_for(&farm, 1);
    assert!(farm.is_running(low));
    disks[low].clear();

    // Fill the disk without warning, after removing the space that the log has preallocated.
    let full = farm.leader();
    farm.signal(full, Signal::SIGSTOP);
    disks[full].release_preallocated(Path::new("replica/wal"));
    disks[full].fill(0);
    farm.signal(full, Signal::SIGCONT);
    let (filled, at) = (Instant::now(), SystemTime::now());
    wait_for("the one whose disk is full to stop", || !farm.is_running(full));
    println!("it stopped {:?} after its disk was full", filled.elapsed());
    load.wait_for(&farm, 1);
    farm.kill_9(full);
    let said = farm.farm().log(&format!("c{full}"));
    // The coordinator stops either on a failed write or just before a write would fail.
    let why = ["No space left on device", "before a write fails"];
    assert!(why.iter().any(|why| said.contains(why)), "{said}");

    // The coordinator can restart on the full disk by deleting its ballast file, which reserves
    // space for this case. The test frees the disk only afterwards.
    farm.start_coordinator(full);
    load.wait_for(&farm, 1);
    disks[full].clear();
    farm.wait_until_healthy();
    transfer(&farm, full);
    load.wait_for(&farm, 1);

    let done = load.finish(&farm);
    assert!(done.refused.is_empty(), "{:?}", done.refused);
    println!("a job started {:?} after the disk was full", next_start(&done.starts, at));
    println!("the longest time between two starts was {:?}", longest_gap(&done.starts));
    jobs.finish(&farm);
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn a_farm_on_full_disks_takes_nothing_and_finishes_what_it_has() {
    let Some((mut farm, disks, jobs, load)) = begin_on_small_disks() else { return };
    disks.iter().for_each(|disk| disk.fill(NEARLY_FULL_BYTES));
    let done = load.finish(&farm);
    let project = short_project(&farm, "ubuntu-latest").display().to_string();
    let submit = ["submit", &project];
    let refused = farm.output(&submit);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("disk is nearly full"), "{said}");
    for said in &done.refused {
        assert!(said.contains("disk is nearly full"), "{said}");
    }
    // A leader must be elected even though every coordinator's disk is nearly full.
    let leader = farm.leader();
    farm.kill_9(leader);
    let killed = Instant::now();
    wait_for("another to lead", || farm.leader() != leader);
    println!("another led {:?} after the leader's death, its disk full, too", killed.elapsed());
    farm.start_coordinator(leader);
    jobs.finish(&farm);

    disks.iter().for_each(SmallDisk::clear);
    let load = Load::start(&farm);
    load.wait_for(&farm, 1);
    let done = load.finish(&farm);
    assert!(done.refused.is_empty(), "{:?}", done.refused);
}

#[test]
fn status_tells_of_an_agents_full_disk_for_as_long_as_it_is_full_though_no_job_comes() {
    if let Err(why) = small_disk::enter_mount_namespace() {
        return skip("root", why);
    }
    let farm = Cluster::without_agents(STEAD, 1);
    let folder = farm.farm().dir().join("a");
    mount_small(&folder, DISK_BYTES);
    let (disk, _agent) = (SmallDisk::at(&folder), farm.start_agent("a", 1, &[]));
    let says = |text: &str| farm.stead(&["status"]).contains(text);
    wait_for("all to be well", || says("no problems found"));
    disk.fill(DISK_BYTES / 50);
    wait_for("the disk to be named", || says("not accepting jobs: the disk is nearly full"));
    disk.clear();
    wait_for("all to be well again", || says("no problems found"));
}

/// Starts a farm with long-running jobs, one free slot per agent, and a client that keeps
/// submitting short jobs.
fn begin() -> (Cluster, LongJobs, Load) {
    let mut farm = Cluster::without_agents(STEAD, COORDINATORS);
    let (jobs, load) = set_to_work(&mut farm);
    (farm, jobs, load)
}

/// Like `begin`, but puts each coordinator on a small disk. Returns `None` if the test cannot mount
/// file systems.
fn begin_on_small_disks() -> Option<(Cluster, Vec<SmallDisk>, LongJobs, Load)> {
    if let Err(why) = small_disk::enter_mount_namespace() {
        skip("root", why);
        return None;
    }
    let mut farm = Cluster::with_data_dirs(STEAD, COORDINATORS, |dir| mount_small(dir, DISK_BYTES));
    let disks = disks(&farm);
    let (jobs, load) = set_to_work(&mut farm);
    Some((farm, disks, jobs, load))
}

fn set_to_work(farm: &mut Cluster) -> (LongJobs, Load) {
    let jobs = running_jobs(JOBS);
    farm.add_agents(AGENTS, jobs.div_ceil(AGENTS) + 1);
    let jobs = LongJobs::start(farm, jobs);
    let load = Load::start(farm);
    (jobs, load)
}

fn disks(farm: &Cluster) -> Vec<SmallDisk> {
    (0..COORDINATORS).map(|number| SmallDisk::at(&farm.data_dir(number))).collect()
}

/// Transfers leadership to coordinator `number`, retrying until it leads.
fn transfer(farm: &Cluster, number: usize) {
    let id = farm.member(number)["id"].to_string();
    wait_for("the lead to be taken", || {
        // The command fails while the coordinator is unreachable, or if it is already the leader.
        farm.output(&["cluster", "transfer", &id]);
        farm.leader() == number
    });
}

/// Stops a coordinator and starts it as the next version.
fn upgrade(farm: &mut Cluster, number: usize) {
    farm.terminate(number);
    farm.start_coordinator_as(number, Path::new(NEXT));
    farm.wait_until_healthy();
}

fn next_start(starts: &[SystemTime], at: SystemTime) -> Duration {
    let next = starts.iter().find(|start| **start > at).expect("a job started afterwards");
    next.duration_since(at).unwrap_or_default()
}

fn longest_gap(starts: &[SystemTime]) -> Duration {
    let gaps = starts.windows(2).map(|pair| pair[1].duration_since(pair[0]).unwrap_or_default());
    gaps.max().unwrap_or_default()
}

fn print_times(what: &str, times: &mut [Duration]) {
    times.sort_unstable();
    let middle = times[times.len() / 2];
    let (least, most) = (times[0], times[times.len() - 1]);
    println!("{what}, {} times: {least:?} to {most:?}, p50 {middle:?}", times.len());
}
