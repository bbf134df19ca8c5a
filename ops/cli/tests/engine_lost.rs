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

use crate::containers::{Engine, IMAGE, WAIT};
use crate::lost::{ELSEWHERE, Farm, Others};
use crate::support::{Place, tool, wait_for};

#[test]
fn the_engine_is_killed() {
    let Some(mut daemon) = Daemon::start() else { return };
    let engine = Engine::with_image(&daemon.socket());
    let others = Others::make(&engine);
    let mut farm = Farm::new(&engine);
    daemon.die();
    // The agents stop accepting jobs while the engine is down, so no attempt is wasted.
    let until = Instant::now() + ELSEWHERE;
    while !farm.status().contains("not accepting jobs: no container engine is reachable") {
        assert!(Instant::now() < until, "{}", farm.status());
    }
    daemon.come_back();
    farm.ends(2);
    farm.is_swept();
    others.are_kept();
}

#[test]
fn the_machine_is_rebooted() {
    let Some(mut daemon) = Daemon::start() else { return };
    let engine = Engine::with_image(&daemon.socket());
    let others = Others::make(&engine);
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
    daemon.come_back();
    (0..farm.agents.len()).for_each(|agent| farm.start(agent));
    farm.ends(2);
    farm.is_swept();
    others.are_kept();
}

#[test]
fn a_job_on_the_machine_that_fails_is_told_that_its_services_went_with_their_engine() {
    let Some(mut daemon) = Daemon::start() else { return };
    let (engine, place) = (Engine::with_image(&daemon.socket()), Place::empty());
    let services = format!(
        "services: {{db: {{image: '{IMAGE}', command: sleep 1000}}}}\n    timeout-minutes: 1.5"
    );
    // Use `/var/lib` because jobs have private temporary directories. This test needs root anyway
    // to start an engine.
    let shared = tempfile::tempdir_in("/var/lib").unwrap();
    let go = shared.path().join("go");
    let step =
        format!("- run: echo begun; until [ -e {} ]; do sleep 0.05; done; false", go.display());
    let mut stead = engine.run_with(&place, &services, &step);
    let child = stead.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let said = wait_for(child, &["a | begun"], || {
        daemon.die();
        daemon.come_back();
        fs::write(&go, "").unwrap();
    });
    said.ended(1).said("the container engine that runs the job's services was restarted");
}

/// A container engine in its own network namespace, because two engines in one namespace interfere
/// with each other.
struct Daemon {
    place: Place,
    program: PathBuf,
    process: Child,
}

impl Daemon {
    fn start() -> Option<Self> {
        let program = tool("STEADING_START_ENGINE", "engine")?;
        let place = Place::empty();
        let process = begin(&program, &place);
        let daemon = Self { place, program, process };
        daemon.answers();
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

    fn come_back(&mut self) {
        self.process = begin(&self.program, &self.place);
        self.answers();
    }

    fn answers(&self) {
        let engine = Engine { host: format!("unix://{}", self.socket().display()) };
        let until = Instant::now() + WAIT;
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

fn begin(program: &Path, place: &Place) -> Child {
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
