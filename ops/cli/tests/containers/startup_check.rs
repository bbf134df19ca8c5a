//! Tests that an agent offers containers only after it has run one.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::containers::engine;
use crate::containers::farm_failures::{FAILOVER_TIMEOUT, coordinator};
use crate::support::{TestDir, job_visible_dir};

/// Stops a process even if the test fails.
pub(super) struct Running(pub(super) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

#[test]
fn agent_announces_containers_only_once_it_can_run_one() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let endpoint = format!("unix:{}/s", place.path().display());
    let _coordinator = Running(coordinator(&place, &endpoint));
    // The engine responds, but no container can start while a file takes the place of the
    // directory that containers mount.
    let obstacle = place.write("agent/program", "");
    let mut agent = place.stead(&["agent", "--coordinator", &endpoint, "--data-dir", "agent"]);
    agent.args(["--name", "a", "--pool", "p", "--user", "self", "--containers", "trusted"]);
    let agent = agent.env("DOCKER_HOST", &engine.host).stdout(Stdio::null());
    let _agent = Running(agent.spawn().unwrap());
    let run = |command: &str| place.run(&[command, "--json", "--coordinator", &endpoint]);
    let wait_for = |command: &str, text: &str| wait_for_report(&place, &endpoint, command, text);

    wait_for("status", "1 agent in pool `p` cannot run containers; `a` reports: cannot copy");
    run("status").assert_exit(3);
    let agents = run("agents").out;
    assert!(agents.contains("CAPABILITY_CONTAINERS"), "{agents}");
    assert!(!agents.contains("steading.containers"), "{agents}");

    // A busy agent keeps reporting the capability, and gets the label when its job has ended.
    let gate = job_visible_dir();
    let dir = gate.path().display();
    let script = format!("touch {dir}/started; until test -e {dir}/go; do sleep 0.1; done");
    let job = format!("{{runs-on: ubuntu-latest, steps: [{{run: '{script}'}}]}}");
    place.write("p.yml", format!("on: push\njobs:\n  a: {job}\n"));
    place.write(".gitignore", "/agent\n/coordinator\n");
    place.run(&["submit", "p.yml", "--coordinator", &endpoint]).assert_exit(0);
    let deadline = Instant::now() + FAILOVER_TIMEOUT;
    while !gate.path().join("started").exists() {
        let status = run("status").out;
        assert!(Instant::now() < deadline, "the job did not start: {status}");
    }
    std::fs::remove_file(obstacle).unwrap();
    wait_for("status", "the check has passed");
    assert!(!run("agents").out.contains("steading.containers"));
    std::fs::write(gate.path().join("go"), "").unwrap();
    wait_for("agents", "steading.containers");
    wait_for("status", r#""well":true"#);
    let id = std::fs::read_to_string(place.path().join("agent/containers.id")).unwrap();
    let label = format!("label=steading.folder={id}");
    let image = format!("localhost/steading-probe-{id}");
    for list in [
        &["ps", "-aq", "--filter", &label][..],
        &["network", "ls", "-q", "--filter", &label],
        &["images", "-q", &image],
    ] {
        let left = engine.command(list).output().unwrap();
        assert!(left.status.success() && left.stdout.is_empty(), "{list:?}: {left:?}");
    }
}

#[test]
fn hanging_check_delays_neither_shutdown_nor_registration_and_blocks_image_labels() {
    let place = TestDir::empty();
    let endpoint = format!("unix:{}/s", place.path().display());
    let _coordinator = Running(coordinator(&place, &endpoint));
    let socket = place.path().join("engine");
    let imports = hanging_engine(UnixListener::bind(&socket).unwrap());
    let start = || {
        let mut agent = place.stead(&["agent", "--coordinator", &endpoint, "--data-dir", "agent"]);
        agent.args(["--name", "a", "--user", "self", "--containers", "trusted"]);
        agent.args(["--labels", "big=docker://localhost/image:1"]).stdout(Stdio::null());
        agent.env("DOCKER_HOST", format!("unix://{}", socket.display()));
        (Running(agent.spawn().unwrap()), imports.recv_timeout(FAILOVER_TIMEOUT).unwrap())
    };

    let (agent, _import) = start();
    let signalled = Instant::now();
    drop(agent);
    assert!(signalled.elapsed() < FAILOVER_TIMEOUT / 3, "the agent waited for its check");
    let agents = place.run(&["agents", "--json", "--coordinator", &endpoint]).out;
    assert!(!agents.contains("self-hosted"), "the agent registered after SIGTERM: {agents}");

    let (_agent, import) = start();
    let wait_for = |text: &str| wait_for_report(&place, &endpoint, "status", text);
    wait_for("not accepting jobs: cannot run containers: the check is still running");
    assert!(imports.try_recv().is_err(), "the check was restarted");
    drop(import);
    wait_for("not accepting jobs: cannot run containers: cannot import an image");
}

/// Serves an empty engine that never answers an import. Returns the connections of the imports.
fn hanging_engine(listener: UnixListener) -> mpsc::Receiver<UnixStream> {
    let (sender, imports) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let (status, body) = match head.first().map_or("", String::as_str) {
                line if line.contains("/images/create") => {
                    let _ = sender.send(stream);
                    continue;
                }
                line if line.contains("/_ping") => (200, "OK"),
                line if line.contains("/containers/json") || line.contains("/networks") => {
                    (200, "[]")
                }
                _ => (404, r#"{"message": "not found"}"#),
            };
            let headers = format!("connection: close\r\ncontent-length: {}", body.len());
            let _ = write!(stream, "HTTP/1.1 {status} Mock\r\n{headers}\r\n\r\n{body}");
        }
    });
    imports
}

/// Waits until the JSON output of `stead COMMAND` contains `text`.
fn wait_for_report(place: &TestDir, endpoint: &str, command: &str, text: &str) {
    let report = || place.run(&[command, "--json", "--coordinator", endpoint]).out;
    let deadline = Instant::now() + FAILOVER_TIMEOUT;
    while !report().contains(text) {
        assert!(Instant::now() < deadline, "no `{text}` in {}", report());
    }
}
