//! Tests the metrics and health endpoints of coordinators and agents, and the alerts and dashboard
//! that use them.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::support::{TestDir, tool};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of metric series per process, regardless of how many jobs have run.
const SERIES_MAX: usize = 2_000;

#[test]
fn an_agent_is_ready_while_a_coordinator_knows_it() {
    let place = TestDir::empty();
    let mut coordinator = MonitoredProcess::coordinator(&place);
    coordinator.wait_for_readiness(true, "ok");
    let mut agent = MonitoredProcess::agent(&place);
    agent.wait_for_readiness(true, "ok");
    coordinator.child.kill().unwrap();
    coordinator.child.wait().unwrap();
    agent.wait_for_readiness(false, "not connected to a coordinator");
    // The liveness check still passes, because restarting the agent would not help.
    assert_eq!(agent.get("/healthz"), (200, "ok\n".to_owned()));
    let coordinator = MonitoredProcess::coordinator(&place);
    agent.wait_for_readiness(true, "ok");
    drop((agent, coordinator));
}

#[test]
fn a_coordinator_without_its_object_store_is_not_ready_and_one_without_its_folder_ends() {
    let place = TestDir::empty();
    let at = format!("unix:{}/s", place.path().display());
    let words = ["coordinator", "--data-dir", "data", "--object-store", "store", "--listen", &at];
    // Backups go elsewhere, because a write in progress would re-create the moved directory.
    let words = [&words[..], &["--backup-store", "."]].concat();
    let mut coordinator = MonitoredProcess::start(&place, &words);
    coordinator.wait_for_readiness(true, "ok");
    fs::rename(place.path().join("store"), place.path().join("away")).unwrap();
    let until = Instant::now() + WAIT_TIMEOUT;
    while coordinator.get("/readyz").0 != 503 {
        assert!(Instant::now() < until);
    }
    assert!(coordinator.get("/readyz").1.contains("the object store is unusable"));
    let status = || place.run(&["status", "--coordinator", &at]).out;
    assert!(
        status().contains("may be unable to accept runs: the object store is unusable"),
        "{}",
        status()
    );
    fs::rename(place.path().join("away"), place.path().join("store")).unwrap();
    coordinator.wait_for_readiness(true, "ok");
    assert!(!status().contains("object store"), "{}", status());
    fs::remove_dir_all(place.path().join("data")).unwrap();
    assert_eq!(coordinator.child.wait().unwrap().code(), Some(3));
}

#[test]
fn metrics_cover_alerts_and_dashboard_without_job_names() {
    let place = TestDir::empty();
    let (coordinator, agent) =
        (MonitoredProcess::coordinator(&place), MonitoredProcess::agent(&place));
    let step = "steps: [{run: 'true'}]";
    place.write(
        "p/p.yml",
        format!("on: push\njobs:\n  secretive:\n    runs-on: ubuntu-latest\n    {step}\n"),
    );
    let at = format!("unix:{}/s", place.path().display());
    let submit = ["submit", "p/p.yml", "--source", "p", "--project", "hidden", "--wait"];
    place.run(&[&submit[..], &["--coordinator", &at]].concat()).assert_exit(0);
    let shown = [&coordinator, &agent].map(|served| served.get("/metrics").1);
    for text in &shown {
        let series = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        assert!(series.count() < SERIES_MAX);
        assert!(!text.contains("secretive") && !text.contains("hidden"), "{text}");
    }
    let known = names(&shown.concat());
    for file in ["alerts.yml", "dashboard.json"] {
        let asked = names(&fs::read_to_string(monitoring().join(file)).unwrap());
        // This metric exists only with TLS.
        let rare = ["steading_certificate_life_left_ratio"];
        let missing: Vec<_> = asked
            .iter()
            // Pool metrics exist only on Kubernetes, and the pool tests cover them.
            .filter(|it| !it.starts_with("steading_pool_"))
            .filter(|it| !known.contains(*it) && !rare.contains(&it.as_str()))
            .collect();
        assert!(asked.len() > 5 && missing.is_empty(), "{file}: {missing:?}");
    }
    let Some(promtool) = tool("STEADING_PROMTOOL", "promtool") else { return };
    for text in shown {
        place.write("scraped", text);
        let scraped = fs::File::open(place.path().join("scraped")).unwrap();
        let said =
            Command::new(&promtool).args(["check", "metrics"]).stdin(scraped).output().unwrap();
        assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    }
}

#[test]
fn a_job_that_a_retry_keeps_is_counted_once() {
    let place = TestDir::empty();
    let (coordinator, _agent) =
        (MonitoredProcess::coordinator(&place), MonitoredProcess::agent(&place));
    let job = |script| format!("{{runs-on: ubuntu-latest, steps: [run: {script}]}}");
    let (kept, again) = (job("pwd"), job("test $GITHUB_RUN_ATTEMPT = 2"));
    place.write("p/p.yml", format!("on: push\njobs: {{kept: {kept}, again: {again}}}"));
    let at = format!("unix:{}/s", place.path().display());
    place
        .run(&["submit", "p/p.yml", "--source", "p", "--wait", "--coordinator", &at])
        .assert_exit(1);
    place.run(&["retry", "1", "--coordinator", &at]).assert_exit(0);
    let (until, all) = (Instant::now() + WAIT_TIMEOUT, || coordinator.get("/metrics").1);
    let passed = "steading_job_seconds_count{result=\"success\"} ";
    // Wait for the second successful job, which finishes the run.
    while !all().contains("steading_runs_total{result=\"success\"} 1")
        || all().contains(&format!("{passed}1"))
    {
        assert!(Instant::now() < until, "{}", all());
    }
    assert!(all().contains(&format!("{passed}2\n")), "{}", all());
}

#[test]
fn coordinator_removes_stale_partial_uploads() {
    let place = TestDir::empty();
    let left = ["store/cas/blake3/ab/ab12-3#1", "store/logs/c.1/job-1#2"];
    for name in left {
        place.write(name, "hal");
        let file = fs::File::open(place.path().join(name)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(25 * 3_600)).unwrap();
    }
    let words =
        ["coordinator", "--data-dir", "data", "--object-store", "store", "--listen", "unix:s"];
    let mut coordinator = MonitoredProcess::start(&place, &words);
    let until = Instant::now() + WAIT_TIMEOUT;
    while left.iter().any(|name| place.path().join(name).exists()) {
        coordinator.wait_for_readiness(true, "ok");
        assert!(Instant::now() < until);
    }
}

#[test]
fn a_coordinator_starts_with_no_recovery_key_but_a_public_one() {
    let place = TestDir::empty();
    let words =
        "coordinator --data-dir data --listen unix:s --backup-store b --recovery-key-file key";
    for (label, why) in [("PRIVATE", "must be stored elsewhere"), ("PUBLIC", "expected an RSA key")]
    {
        place.write(
            "key",
            format!("-----BEGIN {label} KEY-----\nAAAA\n-----END {label} KEY-----\n"),
        );
        let said = place.run(&words.split(' ').collect::<Vec<_>>()).assert_exit(3).err;
        assert!(said.contains(why), "{said}");
    }
}

#[test]
fn each_alert_fires_resolves_and_has_a_runbook() {
    let rules = fs::read_to_string(monitoring().join("alerts.yml")).unwrap();
    let pages: Vec<&str> =
        rules.lines().filter_map(|it| it.trim().strip_prefix("runbook: ")).collect();
    assert_eq!(pages.len(), rules.matches("- alert: ").count());
    for page in pages {
        assert!(monitoring().join("../..").join(page).is_file(), "there is no {page}");
    }
    let Some(promtool) = tool("STEADING_PROMTOOL", "promtool") else { return };
    for words in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
        let said = Command::new(&promtool).args(words).current_dir(monitoring()).output().unwrap();
        assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stdout));
    }
}

fn monitoring() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring")
}

/// Extracts the Steading metric names from `text`, without histogram suffixes.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    let names = words.filter(|word| word.starts_with("steading_"));
    let ending = |name: &str| {
        let ends = ["_bucket", "_sum", "_count"];
        ends.iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name).to_owned()
    };
    names.map(ending).collect()
}

/// A coordinator or agent process with its metrics endpoint enabled.
struct MonitoredProcess {
    child: Child,
    address: String,
}

impl MonitoredProcess {
    fn coordinator(place: &TestDir) -> Self {
        let at = format!("unix:{}/s", place.path().display());
        fs::create_dir_all(place.path().join("backups")).unwrap();
        let words = ["coordinator", "--data-dir", "coordinator", "--backup-store", "backups"];
        Self::start(place, &[&words[..], &["--listen", &at]].concat())
    }

    fn agent(place: &TestDir) -> Self {
        let at = format!("unix:{}/s", place.path().display());
        let words = ["agent", "--data-dir", "agent", "--user", "self", "--coordinator", &at];
        Self::start(place, &words)
    }

    fn start(place: &TestDir, words: &[&str]) -> Self {
        let mut command = place.stead(words);
        command.args(["--metrics", "127.0.0.1:0"]).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let address = lines.find_map(|line| {
            Some(line.strip_prefix("metrics on http://")?.strip_suffix("/metrics")?.to_owned())
        });
        // Drain the rest of stderr so that the process does not block on a full pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Self { child, address: address.expect("it says where they are") }
    }

    fn get(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Waits until `/readyz` reports the expected readiness with the body `why`.
    fn wait_for_readiness(&mut self, is: bool, why: &str) {
        let (until, wanted) = (Instant::now() + WAIT_TIMEOUT, if is { 200 } else { 503 });
        loop {
            let answer = self.get("/readyz");
            if answer == (wanted, format!("{why}\n")) {
                return;
            }
            assert!(Instant::now() < until, "{answer:?}");
        }
    }
}

impl Drop for MonitoredProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
