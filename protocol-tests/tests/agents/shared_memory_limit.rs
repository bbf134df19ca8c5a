//! Tests an agent in a memory cgroup that it cannot subdivide, as in a Kubernetes pod.

use serde_json::Value;
use steading_agent::exec::limits::{Cgroups, JobLimits, SlotCgroup};
use steading_capabilities::skip;
use steading_protocol_tests::test_farm::{Farm, Process};

use super::resource_limits::{SMALL_AGENT, expect_memory_to_be_shared_fairly, explain, state};
use crate::STEAD;

const LIMIT_MIB: u32 = 768;

/// Joins the cgroups in `$JOIN`, makes all cgroups read-only, and runs its arguments.
const ENTER_POD: &str = r#"for file in $JOIN; do echo $$ > "$file"; done
awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/self/mounts | xargs -n 1 mount -o remount,bind,ro
exec "$@""#;

/// `neighbor` fills the page cache beyond the limit, and then runs until `hog` has been killed.
/// Meanwhile its processes share memory that would exceed the limit if it counted once per process.
const WORKFLOW: &str = r#"on: push
jobs:
  neighbor:
    runs-on: ubuntu-latest
    steps:
      - run: |
          test "$(cat /proc/self/oom_score_adj)" -ge 500
          truncate -s 1G sparse && cat sparse > /dev/null
      - if: always()
        run: |
          shared=$(head -c 48M /dev/zero | tr '\0' x)
          for i in $(seq 20); do until test -s DIR/killed; do sleep 0.5; done & done
          until test -s DIR/locked; do sleep 0.05; done
          echo > DIR/started; flock 9 9< DIR/locked; echo > DIR/killed; wait
  hog:
    runs-on: ubuntu-latest
    steps:
      - run: |
          exec 9>> DIR/locked; flock 9; echo >&9
          until test -s DIR/started; do sleep 0.05; done; HOG
      - if: always()
        run: test -s /dev/shm/steading-hog || echo > DIR/freed
"#;

/// `limited` exceeds its memory limit. `next` then runs under the same supervisor.
const LIMITED: &str = r#"on: push
jobs:
  limited:
    runs-on: ubuntu-latest
    x-steading: {resources: {cpu: 1, memory: 48MiB}}
    steps:
      - run: test "$(nproc)" = 1
      - run: dd if=/dev/zero bs=96M count=1 iflag=fullblock | sleep 120
  next:
    runs-on: ubuntu-latest
    if: always()
    needs: limited
    steps:
      - run: test "$(nproc)" = CPUS
"#;

/// A farm whose agent runs in a cgroup of [`LIMIT_MIB`], and cannot create cgroups.
struct Pod {
    agent: Process,
    _coordinator: Process,
    cgroup: SlotCgroup,
    cgroups: Cgroups,
    farm: Farm,
}

#[test]
fn job_that_exhausts_the_agents_memory_fails_alone() {
    expect_to_fail_alone("head -c 4G /dev/zero | tail");
}

#[test]
fn job_that_fills_its_shared_memory_fails_alone() {
    expect_to_fail_alone("head -c 1G /dev/zero > /dev/shm/steading-hog");
}

#[test]
fn memory_is_shared_and_resources_are_enforced_without_cgroups() {
    let Some(pod) = Pod::start(&SMALL_AGENT) else { return };
    let farm = &pod.farm;
    expect_memory_to_be_shared_fairly(farm);

    let cpus = std::process::Command::new("nproc").output().expect("run nproc").stdout;
    let workflow = LIMITED.replace("CPUS", String::from_utf8_lossy(&cpus).trim());
    let (code, summary) = farm.submit(&farm.project("limited", &workflow, &[])).finish();
    assert_eq!(code, Some(1), "{summary}");
    let limited = explain(farm, "3", "limited")["state"].to_string();
    assert!(limited.contains("failure (oom), attempt 1 on a1"), "{limited}");
    assert!(limited.contains("the job exceeded its limit of 48 MiB"), "{limited}");
    assert_eq!(explain(farm, "3", "next")["result"], "success", "{summary}");

    let status = farm.stead(&["status", "--json", "--coordinator", &farm.endpoint()]);
    assert!(status.status.success(), "{status:?}");
    let status: Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert!(status["notes"].to_string().contains("cannot use cgroups"), "{status}");
    pod.stop();
}

fn expect_to_fail_alone(hog: &str) {
    let Some(pod) = Pod::start(&["--slots", "2", "--memory-mib", &LIMIT_MIB.to_string()]) else {
        return;
    };
    let farm = &pod.farm;
    farm.shared_file("locked");
    farm.shared_file("started");
    farm.shared_file("killed");
    farm.shared_file("freed");
    let workflow = WORKFLOW.replace("HOG", hog).replace("DIR", &farm.dir().display().to_string());
    let (code, summary) = farm.submit(&farm.project("pod", &workflow, &[])).finish();
    assert_eq!(code, Some(1), "{summary}");
    // The first attempt may end as an eviction. The second then has the agent to itself.
    let (hog, neighbor) = (state(farm, "hog"), state(farm, "neighbor"));
    let failed_in = |attempt| hog.starts_with(&format!("failure (oom), attempt {attempt} on a1"));
    assert!(failed_in(1) || failed_in(2), "{hog}");
    assert!(hog.contains("out of memory: the job used "), "{hog}");
    assert!(hog.contains(&format!("limit of {LIMIT_MIB} MiB")), "{hog}");
    assert!(neighbor.starts_with("success, attempt 1 on a1"), "{neighbor}");
    let freed = std::fs::read(farm.dir().join("freed")).expect("read the marker");
    assert!(!freed.is_empty(), "the killed job's files still fill `/dev/shm`");
    pod.stop();
}

impl Pod {
    /// Starts the farm. Returns `None` if the test must be skipped.
    fn start(agent_options: &[&str]) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            skip("root", "only root can make the cgroups read-only");
            return None;
        }
        let cgroups =
            Cgroups::create(&[STEAD.to_owned()]).map_err(|why| skip("cgroup", why)).ok()?;
        let cgroup = cgroups.slot(0).expect("a cgroup");
        let limits = JobLimits { memory_mib: LIMIT_MIB, ..JobLimits::default() };
        cgroup.set(limits).expect("set the limit");
        let farm = Farm::new(STEAD);
        let (_coordinator, endpoint) = (farm.coordinator(), farm.endpoint());
        let enter = ["--mount", "sh", "-ec", ENTER_POD, "sh", STEAD, "agent"];
        let mut command = farm.command("a1", "unshare".as_ref(), &enter);
        command.args(["--coordinator", &endpoint, "--data-dir", "a1", "--name", "a1"]);
        command.args(agent_options).args(farm.agent_options());
        let files = Vec::from_iter(cgroup.member_files().map(|file| file.display().to_string()));
        command.env("JOIN", files.join(" "));
        let agent = farm.start_command("a1", command, false);
        Some(Self { agent, _coordinator, cgroup, cgroups, farm })
    }

    fn stop(self) {
        let kills = self.cgroup.oom_kills();
        assert_eq!(kills, 0, "in a pod, the kernel would have killed the agent too");
        self.agent.terminate();
        self.cgroups.remove();
    }
}
