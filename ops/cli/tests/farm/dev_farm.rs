//! Tests `stead dev`, which runs a complete farm as local processes connected over mTLS.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Lines};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use crate::support::{CommandOutput, TestDir};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use rcgen::{CertificateParams, KeyPair, SanType};
use steading_proto::tls::{Identity, has_expired};

/// Timeout for the farm to start or stop.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between attempts when polling for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The default data directory of `stead dev`.
const FARM: &str = ".steading/dev";

#[test]
fn dev_farm_survives_kills_and_resumes_from_its_directory() {
    let place = TestDir::empty();
    // When the test runs as root, jobs run as separate users that need access to this directory.
    std::fs::set_permissions(place.path(), PermissionsExt::from_mode(0o711)).unwrap();
    place.write(
        "ci.yml",
        "on: push\njobs:\n  a:\n    runs-on: self-hosted\n    steps:\n      - run: echo it ran\n",
    );
    place.run(&["run", "ci.yml"]).assert_exit(0);
    let mut farm = Dev::start(&place, 4);
    farm.submit(1);
    // Both the local state and the farm have a run 1, so the CLI notes which of them it uses.
    place.run(&["logs", "1"]).assert_exit(0).assert_contains("note: using local runs");
    farm.run_command(&["cluster", "status"])
        .assert_contains("3 voters")
        .assert_contains("https://127.0.0.1:");
    farm.wait_for_agents(&["agent-1", "agent-4"]);
    let address = farm.address("coordinator-1");
    place
        .run(&["runs", "--coordinator", &address])
        .assert_exit(2)
        .assert_contains("no client certificate for");

    // Killed processes are restarted, and runs keep succeeding.
    for (run, name) in [(2, "coordinator-1"), (3, "coordinator-2"), (4, "agent-1")] {
        kill(farm.pid(name), Signal::SIGKILL).unwrap();
        farm.submit(run);
        farm.wait_for_line(&format!("{name} restarted"));
    }
    farm.stop();

    // Expire the certificates, as if the farm had been off for days.
    for name in ["identity", "agent-1/identity", "agent-2/identity", "coordinator-1/identity"] {
        expire_certificate(&place.path().join(FARM).join(name));
    }
    let mut farm = Dev::start(&place, 5);
    assert_eq!(farm.address("coordinator-1"), address);
    farm.submit(5);
    place.write("gpu.yml", "on: push\njobs: {a: {runs-on: gpu, steps: [run: ':']}}");
    farm.run_command(&["submit", "gpu.yml"]);
    farm.run_command(&["runs"]).assert_contains("run-1  success").assert_contains("run-6  waiting");
    farm.wait_for_agents(&["agent-5"]);
    farm.stop();
    place.run(&["dev", "--coordinators", "1"]).assert_exit(2).assert_contains("--coordinators 3");
}

#[test]
fn a_farm_that_is_told_to_stop_while_its_agents_start_stops() {
    let place = TestDir::empty();
    // When the test runs as root, jobs run as separate users that need access to this directory.
    std::fs::set_permissions(place.path(), PermissionsExt::from_mode(0o711)).unwrap();
    let words = ["dev", "--coordinators", "1", "--slots", "1", "--agents", "6"];
    let mut process = place.stead(&words).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    // The channel holds both messages, so the thread never blocks.
    let (heard, hears) = mpsc::sync_channel(2);
    std::thread::spawn(move || {
        let first = lines.by_ref().map_while(Result::ok).any(|line| line.starts_with("agent-1 "));
        // Sending fails only if the test has already failed.
        let _ = heard.send(first);
        let _ = heard.send(lines.map_while(Result::ok).count() > 0);
    });
    let started = hears.recv_timeout(START_STOP_TIMEOUT);
    kill(Pid::from_raw(i32::try_from(process.id()).unwrap()), Signal::SIGINT).unwrap();
    let ended = hears.recv_timeout(START_STOP_TIMEOUT);
    if ended.is_err() {
        // Kill the farm even if the test fails. Its child processes exit with it.
        let _ = process.kill();
    }
    let status = process.wait().unwrap();
    assert_eq!(started, Ok(true), "its agents do not start");
    assert!(ended.is_ok(), "it goes on");
    assert_eq!(status.code(), Some(0));
}

#[test]
fn root_farm_rejects_a_directory_that_jobs_cannot_access() {
    if !Uid::effective().is_root() {
        // Jobs run as separate users only when the agent runs as root.
        return;
    }
    let place = TestDir::empty();
    std::fs::set_permissions(place.path(), PermissionsExt::from_mode(0o700)).unwrap();
    let said = place.run(&["dev"]).assert_exit(2);
    said.assert_contains(&format!("chmod o+x {}", place.path().canonicalize().unwrap().display()));
    assert!(!place.path().join(".steading").exists(), "nothing was made of it");
    let words = "agent --coordinator unix:/nowhere --data-dir agent --name a";
    let said = place.run(&words.split(' ').collect::<Vec<_>>()).assert_exit(3);
    said.assert_contains("--user self").assert_contains("chmod o+x");
}

/// A running `stead dev` process.
struct Dev<'a> {
    place: &'a TestDir,
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// The startup line that `stead dev` printed for each process, keyed by process name.
    parts: BTreeMap<String, String>,
    /// Arguments of the `stead submit` command that `stead dev` printed.
    submit: Vec<String>,
}

impl<'a> Dev<'a> {
    fn start(place: &'a TestDir, agents: u32) -> Self {
        let words = ["dev", "--coordinators", "3", "--slots", "1", "--agents"];
        let agents = agents.to_string();
        let words = [&words[..], &[&agents]].concat();
        let mut process = place.stead(&words).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut parts = BTreeMap::new();
        let submit = loop {
            let line = lines.next().expect("the farm does not start").unwrap();
            if let Some(words) = line.strip_prefix("stead ") {
                break words.split(' ').map(str::to_owned).collect();
            }
            if let Some((name, rest)) = line.split_once(' ') {
                parts.insert(name.to_owned(), rest.to_owned());
            }
        };
        Self { place, process, lines, parts, submit }
    }

    /// Submits a run with the printed command and asserts that the run succeeds with the ID `run`.
    fn submit(&self, run: u32) {
        let words: Vec<&str> = self.submit.iter().map(String::as_str).collect();
        let said = self.place.run(&[&words[..], &["ci.yml"]].concat()).assert_exit(0);
        said.assert_contains("a | it ran").assert_contains(&format!("run-{run}"));
    }

    fn run_command(&self, words: &[&str]) -> CommandOutput {
        let context = format!("{FARM}/context.json");
        self.place.run(&[words, &["--context", &context]].concat()).assert_exit(0)
    }

    /// Waits until the named agents have registered. Agents start after the submit command is
    /// printed.
    fn wait_for_agents(&self, names: &[&str]) {
        let begun = Instant::now();
        loop {
            let said = self.run_command(&["agents"]);
            if names.iter().all(|name| said.out.contains(name)) {
                return;
            }
            assert!(begun.elapsed() < START_STOP_TIMEOUT, "no {names:?} in\n{}", said.out);
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }

    fn address(&self, name: &str) -> String {
        let (_, rest) = self.parts[name].split_once("listens on ").unwrap();
        rest.split_once(',').unwrap().0.to_owned()
    }

    fn pid(&self, name: &str) -> Pid {
        let (_, pid) = self.parts[name].rsplit_once(' ').unwrap();
        Pid::from_raw(pid.parse().unwrap())
    }

    fn wait_for_line(&mut self, text: &str) {
        let heard = self.lines.by_ref().map_while(Result::ok).find(|line| line.contains(text));
        assert!(heard.is_some(), "it ended without saying `{text}`");
    }

    fn stop(&mut self) {
        kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), Signal::SIGTERM).unwrap();
        assert_eq!(self.process.wait().unwrap().code(), Some(0));
    }
}

impl Drop for Dev<'_> {
    fn drop(&mut self) {
        // Kill the farm even if the test fails. Its child processes exit with it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Replaces the certificate in `dir` with an expired certificate.
fn expire_certificate(dir: &Path) {
    let id = Identity::load(dir).unwrap().current().certified.id.to_string();
    let key = KeyPair::from_pem(&std::fs::read_to_string(dir.join("key.pem")).unwrap()).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(id.as_str().try_into().unwrap())];
    let day = Duration::from_secs(86_400);
    params.not_before = (SystemTime::now() - 3 * day).into();
    params.not_after = (SystemTime::now() - 2 * day).into();
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(dir.join("cert.pem"), certificate.pem()).unwrap();
    assert!(has_expired(&Identity::load(dir).unwrap()));
}
