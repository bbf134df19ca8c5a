//! Tests that container jobs recover when the container engine crashes. Each test starts its own
//! engine.

use std::fs;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::containers::farm_failures::{FAILOVER_TIMEOUT, Farm, UnrelatedResources};
use crate::containers::{ENGINE_TIMEOUT, Engine, IMAGE};
use crate::support::{TestDir, job_visible_dir, tool, wait_for};

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn the_engine_is_killed() {
    let Some(mut daemon) = Daemon::start() else { return };
    let engine = Engine::with_image(&daemon.socket());
    let others = UnrelatedResources::make(&engine);
    let mut farm = Farm::new(&engine);
    daemon.die();
    // The agents stop accepting jobs while the engine is down, so no attempt is wasted.
    let until = Instant::now() + FAILOVER_TIMEOUT;
    while !farm.status().contains("not accepting jobs: no container engine is reachable") {
        assert!(Instant::now() < until, "{}", farm.status());
    }
    daemon.restart();
    farm.finish_job(2);
    farm.wait_for_cleanup();
    others.are_kept();
}

#[test]
fn the_machine_is_rebooted() {
    let Some(mut daemon) = Daemon::start() else { return };
    let engine = Engine::with_image(&daemon.socket());
    let others = UnrelatedResources::make(&engine);
    let mut farm = Farm::new(&engine);
    let containers = engine.command(&["ps", "-q", "--no-trunc"]).output().unwrap().stdout;
    let containers = String::from_utf8(containers).unwrap();
    for (_, agent) in &mut farm.agents {
        agent.kill().unwrap();
        agent.wait().unwrap();
    }
    daemon.die();
    kill_all("cmdline", &daemon.place.path().display().to_string());
    containers.lines().for_each(|id| kill_all("cgroup", id));
    daemon.restart();
    (0..farm.agents.len()).for_each(|agent| farm.start(agent));
    farm.finish_job(2);
    farm.wait_for_cleanup();
    others.are_kept();
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn failed_host_job_reports_that_its_service_engine_restarted() {
    let Some(mut daemon) = Daemon::start() else { return };
    let (engine, place) = (Engine::with_image(&daemon.socket()), TestDir::empty());
    let services = format!(
        "services: {{db: {{image: '{IMAGE}', command: sleep 1000}}}}\n    timeout-minutes: 1.5"
    );
    let shared = job_visible_dir();
    let go = shared.path().join("go");
    let step =
        format!("- run: echo begun; until [ -e {} ]; do sleep 0.05; done; false", go.display());
    let mut stead = engine.run_with(&place, &services, &step);
    let child = stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let said = wait_for(child, &["a | begun"], || {
        daemon.die();
        daemon.restart();
        fs::write(&go, "").unwrap();
    });
    said.assert_exit(1)
        .assert_contains("the container engine that runs the job's services was restarted");
}

/// A container engine in its own network namespace, because two engines in one namespace interfere
/// with each other.
struct Daemon {
    place: TestDir,
    program: PathBuf,
    process: Child,
}

impl Daemon {
    fn start() -> Option<Self> {
        let program = tool("STEADING_START_ENGINE", "engine")?;
        let place = TestDir::empty();
        let process = begin(&program, &place);
        let daemon = Self { place, program, process };
        daemon.wait_until_ready();
        Some(daemon)
    }

    fn socket(&self) -> PathBuf {
        self.place.path().join("socket")
    }

    fn die(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        // If nothing reaps the old containerd process, the restarted engine would assume that
        // containerd is still running.
        let _ = fs::remove_file(self.place.path().join("exec/containerd/containerd.pid"));
    }

    fn restart(&mut self) {
        self.process = begin(&self.program, &self.place);
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        let engine = Engine { host: format!("unix://{}", self.socket().display()) };
        let until = Instant::now() + ENGINE_TIMEOUT;
        while !engine.command(&["version"]).output().unwrap().status.success() {
            let said = fs::read_to_string(self.place.path().join("log")).unwrap();
            assert!(Instant::now() < until, "the engine does not begin: {said}");
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), Signal::SIGTERM);
        let _ = self.process.wait();
        // A killed engine leaves its data directory bind-mounted onto itself.
        let _ = steading_cas::detach_below(self.place.path());
    }
}

fn begin(program: &Path, place: &TestDir) -> Child {
    let log = File::create(place.path().join("log")).unwrap();
    let mut daemon = Command::new("unshare");
    daemon.args(["--net", "sh", "-c", "ip link set lo up; exec \"$0\" \"$1\""]);
    daemon.arg(program).arg(place.path()).process_group(0);
    daemon.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// Kills every process whose `/proc/PID/<file>` contains `text`.
fn kill_all(file: &str, text: &str) {
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let said = fs::read_to_string(process.path().join(file)).unwrap_or_default();
        let pid = process.file_name().to_string_lossy().parse();
        if let Ok(pid) = pid
            && said.contains(text)
        {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
