//! Tests a farm in which `stead coordinator`, `stead agent` and `stead submit` run as separate
//! processes.

mod action_sources;
mod audit_store;
mod dev_farm;
pub(crate) mod identity;
mod monitoring;
mod projects_and_grants;
mod s3_object_store;
mod storage_limits;
mod waiting_jobs;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::support::{CommandOutput, TestDir, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn a_submitted_run_streams_its_logs_and_hands_its_artifacts_over() {
    let farm = Farm::start();
    let place = TestDir::example("c-program");
    let said = place
        .run(&["submit", "--wait", "--json", "--coordinator", &farm.endpoint, "--artifacts", "out"])
        .assert_exit(0)
        .assert_contains("Test | list: ok".trim_start_matches("Test | "));
    assert_eq!(said.json()["cacheable"]["executed"], 10);
    assert!(place.path().join("out/dist/ini.tar.gz").is_file());
    let again = place.run(&["submit", "--wait", "--json", "--coordinator", &farm.endpoint]);
    assert_eq!(again.assert_exit(0).json()["cacheable"]["executed"], 0);
    let at = ["--coordinator", &farm.endpoint];
    place.run(&[&["runs"], &at[..]].concat()).assert_exit(0).assert_contains("run-2");
    place
        .run(&[&["logs", "run-1", "program"], &at[..]].concat())
        .assert_exit(0)
        .assert_contains("list: ok");
    place
        .run(&[&["watch", "1"], &at[..]].concat())
        .assert_exit(0)
        .assert_contains("run-1: success");
    let of_other = |words: &[&str]| {
        CommandOutput::of(
            place.stead(words).args(at).env("STEADING_PROJECT", "other").output().unwrap(),
        )
    };
    of_other(&["artifacts", "list"])
        .assert_exit(2)
        .assert_contains("no runs in project `other` yet");
    of_other(&["runs"]).assert_exit(2).assert_contains("project `other` not found");
    of_other(&["runs", "--project", ""]).assert_exit(0).assert_contains("run-2");
    let mut get = place.stead(&[&["artifacts", "get", "1", "--dir", "got"], &at[..]].concat());
    CommandOutput::of(get.env("TMPDIR", "/proc").output().unwrap())
        .assert_exit(0)
        .assert_contains("artifact dist");
}

#[test]
fn a_repository_goes_along_with_its_source() {
    let farm = Farm::start();
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      \
         - {uses: actions/checkout@v6, with: {fetch-depth: 0}}\n      \
         - run: git diff --exit-code && git describe --tags && git rev-list --count HEAD\n",
    );
    let git = |words: &str| {
        let user = ["-c", "user.name=t", "-c", "user.email=t@example.org"];
        let mut git = std::process::Command::new("git");
        git.current_dir(place.path()).args(user).args(words.split(' '));
        assert!(git.status().unwrap().success(), "git {words}");
    };
    for words in ["init -q", "add .", "commit -qm one", "tag v1", "commit -q --allow-empty -m two"]
    {
        git(words);
    }
    for _ in 0..2 {
        place.write("new", "not committed");
        let said = place.run(&["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint]);
        said.assert_exit(0).assert_contains("a | v1-1-g").assert_contains("a | 2");
        git("add new");
    }
    // Clean the checkout between submissions, as a CI server does. With `--cache-dir`, the second
    // submission reuses the first Git pack and adds one for the new commit.
    let kept = TestDir::empty();
    place.replace(
        "p.yml",
        "git diff --exit-code",
        "echo packs $(ls .git/objects/pack/*.pack | wc -l)",
    );
    for packs in ["a | packs 1", "a | packs 2"] {
        ["commit -qa --allow-empty -m more", "clean -qffdx"].into_iter().for_each(git);
        let at = ["--coordinator", &farm.endpoint, "--cache-dir", kept.path().to_str().unwrap()];
        place
            .run(&[&["submit", "p.yml", "--wait"], &at[..]].concat())
            .assert_exit(0)
            .assert_contains(packs);
    }
}

#[test]
fn following_logs_includes_jobs_planned_later() {
    let farm = Farm::start();
    let (place, beside) = (TestDir::empty(), crate::support::job_visible_dir());
    let go = beside.path().join("go");
    let wait = format!("echo waits; until [ -e {} ]; do sleep 0.05; done", go.display());
    place.write(
        "p.yml",
        format!(
            "on: push\njobs:\n  a: {{runs-on: ubuntu-latest, steps: [{{run: '{wait}'}}]}}\n  \
             b: {{runs-on: ubuntu-latest, needs: a, steps: [{{run: echo behind it}}]}}\n"
        ),
    );
    let at = ["--coordinator", &farm.endpoint];
    place.run(&[&["submit", "p.yml"], &at[..]].concat()).assert_exit(0);
    place
        .run(&[&["logs", "-f", "1", "c"], &at[..]].concat())
        .assert_exit(2)
        .assert_contains("job `c` not found");
    let follow = |job: &[&str]| {
        let mut logs = place.stead(&[&["logs", "-f", "1"], job, &at[..]].concat());
        logs.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let (of_b, mut of_all) = (follow(&["b"]), follow(&[]));
    let mut lines = BufReader::new(of_all.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "waits"));
    std::fs::write(go, "").unwrap();
    assert!(Vec::from_iter(lines).contains(&"behind it".to_owned()));
    assert!(of_all.wait().unwrap().success());
    CommandOutput::of(of_b.wait_with_output().unwrap())
        .assert_exit(0)
        .assert_contains("\nbehind it");
    // Suggested commands name this farm explicitly, regardless of other runs made from this
    // directory.
    for verb in [&["runs"][..], &["explain", "1"]] {
        let said = place.run(&[verb, &["--json"], &at[..]].concat()).assert_exit(0);
        said.assert_contains("\"stead logs --coordinator ");
    }
}

#[test]
fn rejected_startup_changes_no_state() {
    let farm = Farm::with(&["--object-store", "store"]);
    let second = ["coordinator", "--data-dir", "second", "--object-store", "store"];
    let said = farm.place.run(&[&second[..], &["--listen", "unix:other"]].concat());
    said.assert_exit(3).assert_contains("is the object store of an existing farm");
    assert!(!farm.place.path().join("second/replica").exists(), "it would join nobody");
    farm.place
        .run(&["runs", "--data-dir", "."])
        .assert_exit(2)
        .assert_contains("is not a state directory of `stead run`");
    // Run a job to make sure that the farm's agent has locked its data directory.
    let source = TestDir::empty();
    source.write("p.yml", "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}}");
    source.run(&["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint]).assert_exit(0);
    let token = format!("7f3a.c0ffee.{}", "ab".repeat(32));
    let agent = ["agent", "--data-dir", "agent", "--user", "self", "--join", &token];
    let said = farm.place.run(&[&agent[..], &["--coordinator", "https://127.0.0.1:1"]].concat());
    said.assert_exit(3).assert_contains("another agent is using this data directory");
}

/// Coordinator options for an object store that a test can move away. Backups go elsewhere, because
/// a write in progress would re-create the moved directory.
const MOVABLE_STORE: [&str; 4] = ["--object-store", "store", "--backup-store", "."];

#[test]
fn watcher_is_notified_of_coordinator_and_object_store_outages() {
    let store = MOVABLE_STORE;
    let (mut farm, place) = (Farm::with(&store), TestDir::empty());
    place.write("p.yml", "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [run: 'true']}}");
    let at = ["--coordinator", &farm.endpoint.clone()];
    let run = |words: &[&str]| place.run(&[words, &at[..]].concat()).assert_exit(0);
    // Run a job to make sure that the agent has registered.
    run(&["submit", "p.yml", "--wait"]);
    let agent = run(&["agents", "--json"]).json()["name"].as_str().unwrap().to_owned();
    run(&["agent", "cordon", &agent]);
    let mut submit = place.stead(&[&["submit", "p.yml", "--wait"], &at[..]].concat());
    let (lines, both) = std::io::pipe().unwrap();
    let mut waits = submit.stdout(both.try_clone().unwrap()).stderr(both).spawn().unwrap();
    drop(submit);
    // A watchdog kills the client, so a missing output line fails the test without leaving a
    // process behind.
    let ((over, ends), pid) =
        (std::sync::mpsc::sync_channel::<()>(0), Pid::from_raw(waits.id().cast_signed()));
    let ender = std::thread::spawn(move || {
        let _ = ends.recv_timeout(std::time::Duration::from_secs(180));
        kill(pid, Signal::SIGKILL)
    });
    let mut lines = BufReader::new(lines).lines().map(Result::unwrap);
    let mut hear = |text: &str| assert!(lines.any(|line| line.contains(text)), "no `{text}`");
    hear("waiting:");
    farm.kill_coordinator();
    hear("still trying:");
    let dir = farm.place.path().to_owned();
    std::fs::remove_dir_all(dir.join("coordinator/cas")).unwrap();
    farm.coordinator = start_coordinator(&farm.place, &farm.endpoint, &store);
    run(&["runs"]);
    std::fs::rename(dir.join("store"), dir.join("away")).unwrap();
    run(&["agent", "uncordon", &agent]);
    hear("did not start (an agent declined the job or the object store was unavailable)");
    std::fs::rename(dir.join("away"), dir.join("store")).unwrap();
    hear("run-2: success");
    drop(over);
    ender.join().unwrap().unwrap();
    waits.wait().unwrap();
    run(&["explain", "2"]).assert_contains("earlier attempt did not start");
}

#[test]
fn object_store_outage_is_not_reported_as_data_loss() {
    let store = MOVABLE_STORE;
    let (mut farm, place) = (Farm::with(&store), TestDir::empty());
    let step = "echo said | tee $GITHUB_STEP_SUMMARY";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: [run: {step}]}}}}"),
    );
    let at = ["--coordinator", &farm.endpoint.clone()];
    place.run(&[&["submit", "p.yml", "--wait"], &at[..]].concat()).assert_exit(0);
    // Delete the coordinator's local blobs and logs, so that it must read from the object store as
    // another coordinator would.
    farm.kill_coordinator();
    let dir = farm.place.path().to_owned();
    for copies in ["coordinator/cas", "coordinator/logs"] {
        std::fs::remove_dir_all(dir.join(copies)).unwrap();
    }
    farm.coordinator = start_coordinator(&farm.place, &farm.endpoint, &store);
    std::fs::rename(dir.join("store"), dir.join("away")).unwrap();
    place
        .run(&[&["summary", "1"], &at[..]].concat())
        .assert_exit(3)
        .assert_contains("check that it is still mounted");
    let mut logs = place.stead(&[&["logs", "1"], &at[..]].concat());
    let mut logs = logs.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(logs.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(told.any(|line| line.contains("check that it is still mounted")));
    std::fs::rename(dir.join("away"), dir.join("store")).unwrap();
    CommandOutput::of(logs.wait_with_output().unwrap()).assert_exit(0).assert_contains("\nsaid\n");
}

#[test]
fn a_summary_of_steps_can_be_read() {
    let farm = Farm::start();
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    strategy: {matrix: {n: [1, 2]}}\n    \
         steps:\n      - run: echo \"${{ matrix.n }} **passed**\" >> $GITHUB_STEP_SUMMARY\n      \
         - run: echo of 7 >> $GITHUB_STEP_SUMMARY\n",
    );
    let at = ["--coordinator", &farm.endpoint];
    let said = place.run(&[&["submit", "p.yml", "--wait"], &at[..]].concat()).assert_exit(0);
    said.assert_contains("stead summary --coordinator");
    let said = place.run(&[&["summary", "run-1"], &at[..]].concat()).assert_exit(0);
    assert_eq!(said.out, "# a (1)\n\n1 **passed**\n\nof 7\n\n# a (2)\n\n2 **passed**\n\nof 7\n");
    let said = place.run(&[&["summary", "1", "a (2)"], &at[..]].concat()).assert_exit(0);
    assert_eq!(said.out, "2 **passed**\n\nof 7\n");
}

#[test]
fn a_submission_that_is_not_waited_for_prints_its_run() {
    let farm = Farm::start();
    let place = TestDir::example("failing");
    let said = place.run(&["submit", "--coordinator", &farm.endpoint]).assert_exit(0);
    assert_eq!(said.out, "run-1\n");
    place.run(&["watch", "run-1", "--coordinator", &farm.endpoint]).assert_exit(1);
    let said = place.run(&["submit", "--wait", "--coordinator", &farm.endpoint]).assert_exit(1);
    said.assert_contains("test | case 4: want 4, got 5").assert_contains("exit code 7");
}

#[test]
fn steps_of_a_run_that_is_retried_know_that() {
    let farm = Farm::start();
    let place = TestDir::empty();
    let once = "{runs-on: ubuntu-latest, steps: [run: ':']}";
    let steps = "[{run: 'echo attempt $GITHUB_RUN_ATTEMPT is ${{ github.run_attempt }}; \
                 [ $GITHUB_RUN_ATTEMPT = 2 ]'}]";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{once: {once}, a: {{runs-on: ubuntu-latest, steps: {steps}}}}}"),
    );
    let at = ["--coordinator", &farm.endpoint];
    let run = |words: &[&str]| place.run(&[words, &at[..]].concat());
    run(&["submit", "p.yml", "--wait"]).assert_exit(1).assert_contains("attempt 1 is 1");
    run(&["retry", "run-1"]).assert_exit(0);
    run(&["watch", "run-1"]).assert_exit(0);
    run(&["logs", "run-1"]).assert_exit(0).assert_contains("attempt 2 is 2");
    run(&["logs", "run-1", "--attempt", "1"])
        .assert_exit(0)
        .assert_contains("attempt 1 is 1")
        .assert_contains("=== once");
    run(&["logs", "run-1", "--attempt", "2"]).assert_exit(0).assert_contains("attempt 2 is 2");
    run(&["logs", "run-1", "--attempt", "3"]).assert_contains("has no attempt 3");
    run(&["logs", "run-1", "once", "--attempt", "2"]).assert_contains("has no attempt 2");
}

#[test]
fn corrupt_source_is_a_farm_error_that_resubmitting_repairs() {
    let farm = Farm::start();
    let place = TestDir::empty();
    let text = "what nobody else has";
    place.write("data", text);
    let steps = "[{uses: actions/checkout@v6}, {run: cat data; exit 1}]";
    let soft = "{runs-on: ubuntu-latest, continue-on-error: true, steps: [run: exit 1]}";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}, b: {soft}}}"),
    );
    let at = ["--coordinator", &farm.endpoint];
    let run = |words: &[&str]| place.run(&[words, &at[..]].concat());
    run(&["submit", "p.yml", "--wait"]).assert_exit(1).assert_contains(text);
    let blob = blob_of(&farm.place.path().join("coordinator/cas/blobs/@1/blake3"), text).unwrap();
    std::fs::remove_file(&blob).unwrap();
    std::fs::write(&blob, vec![b'x'; text.len()]).unwrap();
    let of_agent = blob_of(&farm.place.path().join("agent/cas/blobs/@1/blake3"), text).unwrap();
    std::fs::remove_file(of_agent).unwrap();
    run(&["retry", "run-1"]).assert_exit(0);
    run(&["watch", "run-1"])
        .assert_exit(3)
        .assert_contains("of the required blobs (evicted, lost or corrupt)")
        .assert_contains("; submit the run again");
    run(&["submit", "p.yml", "--wait"]).assert_exit(1).assert_contains(text);
}

/// Finds the blob file under `blobs` whose content is `text`.
fn blob_of(blobs: &Path, text: &str) -> Option<PathBuf> {
    let files = std::fs::read_dir(blobs).unwrap().flatten();
    let mut files = files.flat_map(|folder| std::fs::read_dir(folder.path()).unwrap().flatten());
    files
        .find(|file| std::fs::read(file.path()).unwrap() == text.as_bytes())
        .map(|file| file.path())
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn client_interrupted_during_an_outage_warns_that_the_run_continues() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    place.write("p.yml", "on: push\njobs: {a: {runs-on: nowhere, steps: [{run: 'true'}]}}\n");
    let words =
        ["submit", "p.yml", "--wait", "--event", "release", "--coordinator", &farm.endpoint];
    let child = place.stead(&words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let client = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let said = wait_for(child, &["waiting: "], || {
        drop(farm);
        kill(client, Signal::SIGTERM).unwrap();
    });
    let said = said
        .assert_exit(130)
        .assert_contains("1 unfinished")
        .assert_contains("the run may still be in progress: stead cancel --coordinator");
    said.assert_contains(
        "although this event would not trigger it: the workflow has no `release` trigger",
    );
}

#[test]
fn interrupted_client_does_not_wait_for_a_cancelling_run() {
    let farm = Farm::start();
    let place = TestDir::empty();
    // The step ignores SIGINT and SIGTERM, so only SIGKILL stops it.
    let steps = "trap '' INT TERM; echo ready; while true; do read -t 1 < /dev/zero; done";
    let job = format!("{{runs-on: ubuntu-latest, steps: [{{run: \"{steps}\"}}]}}");
    place.write("p.yml", format!("on: push\njobs: {{a: {job}}}\n"));
    let submit = ["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint];
    let mut child = place.stead(&submit).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut wait_for = |text: &str| {
        let line = lines.by_ref().map_while(Result::ok).find(|line| line.contains(text));
        line.unwrap_or_else(|| panic!("no `{text}`"));
    };
    wait_for("ready");
    place.run(&["cancel", "run-1", "--coordinator", &farm.endpoint]).assert_exit(0);
    wait_for("run-1 is being cancelled");
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    let runs = place.run(&["runs", "--coordinator", &farm.endpoint]).assert_exit(0);
    runs.assert_contains("cancelling");
}

#[test]
fn the_coordinator_may_be_away_and_nothing_is_lost() {
    let mut farm = Farm::start();
    let place = TestDir::empty();
    place.write(
        "p.yml",
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    steps:\n      - run: |\n          \
         echo before\n          until [ -e \"$MARK\" ]; do read -t 0.05 <> <(:) || true; done\n          \
         echo after\n        shell: bash\n",
    );
    let mark = place.path().join("mark");
    let mark_env = format!("MARK={}", mark.display());
    let mut child = place
        .stead(&["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint, "--env", &mark_env])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.by_ref().map_while(Result::ok).find(|line| line == "a | before").unwrap();
    farm.kill_coordinator();
    farm.start_coordinator();
    std::fs::write(&mark, "").unwrap();
    let rest: Vec<String> = lines.map_while(Result::ok).collect();
    assert_eq!(child.wait().unwrap().code(), Some(0), "{rest:?}");
    assert_eq!(rest.iter().filter(|line| *line == "a | after").count(), 1, "{rest:?}");
    assert!(!rest.iter().any(|line| line == "a | before"), "the log repeats: {rest:?}");
    assert!(!rest.iter().any(|line| line.contains("attempt 2")), "{rest:?}");
}

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn idle_agent_reports_an_unreachable_farm() {
    let mut farm = Farm::start();
    let words = ["--name", "b", "--data-dir", "b", "--user", "self"];
    let mut agent =
        farm.place.stead(&[&["agent", "--coordinator", &farm.endpoint], &words[..]].concat());
    let (lines, both) = std::io::pipe().unwrap();
    let _runs =
        identity::ChildGuard(agent.stdout(both.try_clone().unwrap()).stderr(both).spawn().unwrap());
    drop(agent);
    let mut lines = BufReader::new(lines).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("connected as")));
    farm.kill_coordinator();
    let (heard, hears) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        heard.send(lines.any(|it| it.contains("cannot open a session with any coordinator")))
    });
    assert_eq!(hears.recv_timeout(std::time::Duration::from_secs(120)), Ok(true));
}

#[test]
fn an_agent_that_is_removed_ends_and_says_why() {
    let farm = Farm::start();
    let at = ["--coordinator", &farm.endpoint];
    let words = ["agent", "--data-dir", "gone", "--name", "gone", "--user", "self"];
    let mut agent = farm.place.stead(&[&words[..], &at].concat());
    let agent = agent.stderr(Stdio::piped()).spawn().unwrap();
    // Retry, because the removal fails until the agent has registered.
    while farm.place.run(&[&["agent", "remove", "gone"], &at[..]].concat()).code != Some(0) {}
    let said = CommandOutput::of(agent.wait_with_output().unwrap());
    assert_ne!(said.code, Some(0));
    said.assert_contains("the agent was removed");
}

/// A coordinator process and an agent process in a temporary directory.
pub(crate) struct Farm {
    place: TestDir,
    pub(crate) endpoint: String,
    coordinator: Child,
    agent: Child,
}

impl Farm {
    pub(crate) fn start() -> Self {
        Self::with(&[])
    }

    /// Starts a farm and passes `more` to the coordinator as extra arguments.
    fn with(more: &[&str]) -> Self {
        let place = TestDir::empty();
        let endpoint = format!("unix:{}/s", place.path().display());
        let coordinator = start_coordinator(&place, &endpoint, more);
        let agent = start_agent(&place, &endpoint);
        Self { place, endpoint, coordinator, agent }
    }

    pub(crate) fn kill_and_start_agent(&mut self) {
        self.agent.kill().and_then(|()| self.agent.wait()).unwrap();
        self.agent = start_agent(&self.place, &self.endpoint);
    }

    fn kill_coordinator(&mut self) {
        self.coordinator.kill().unwrap();
        self.coordinator.wait().unwrap();
    }

    fn start_coordinator(&mut self) {
        self.coordinator = start_coordinator(&self.place, &self.endpoint, &[]);
    }
}

impl Drop for Farm {
    fn drop(&mut self) {
        for child in [&mut self.agent, &mut self.coordinator] {
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
            // Stop the process even if the test fails.
            let _ = kill(pid, Signal::SIGTERM);
            let _ = child.wait();
        }
    }
}

fn start_agent(place: &TestDir, endpoint: &str) -> Child {
    let words = ["agent", "--coordinator", endpoint, "--data-dir", "agent", "--user", "self"];
    place.stead(&words).args(["--slots", "2", "--actions", "none/*=/"]).spawn().unwrap()
}

fn start_coordinator(place: &TestDir, endpoint: &str, more: &[&str]) -> Child {
    let mut child = place
        .stead(&["coordinator", "--data-dir", "coordinator", "--listen", endpoint])
        .args(more)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, format!("listening on {endpoint}\n"));
    child
}

#[test]
fn coordinator_migrates_local_objects_to_a_new_object_store() {
    let (mut farm, place) = (Farm::start(), TestDir::empty());
    let step = "run: grep -q octocat $GITHUB_EVENT_PATH && test $GITHUB_ACTOR = octocat";
    place.write("p.yml", format!("on: push\njobs: {{a: {{runs-on: host, steps: [{step}]}}}}"));
    let mut submit = place.stead(&["submit", "p.yml", "--wait", "--coordinator", &farm.endpoint]);
    CommandOutput::of(submit.env("GITHUB_ACTOR", "octocat").output().unwrap()).assert_exit(0);
    farm.place
        .run(&["backup", "b", "--coordinator", &farm.endpoint])
        .assert_exit(0)
        .assert_contains("`objects`");
    let restore = ["restore", "b", "--data-dir", "new", "--object-store", "origin"];
    farm.place.write("origin/.keep", "");
    farm.place.run(&restore).assert_exit(2).assert_contains("a farm without an object store");
    farm.kill_coordinator();
    farm.place.write("coordinator/objects/audit/segment", "records");
    farm.coordinator = start_coordinator(&farm.place, &farm.endpoint, &restore[4..]);
    assert_eq!(std::fs::read(farm.place.path().join("origin/audit/segment")).unwrap(), b"records");
}

#[test]
fn a_retry_that_is_cancelled_in_the_queue_takes_nothing_from_the_attempt_before() {
    let (farm, place) = (Farm::start(), TestDir::empty());
    let steps = "[{name: Its step, run: 'echo said; false'}]";
    place.write(
        "p.yml",
        format!("on: push\njobs: {{a: {{runs-on: ubuntu-latest, steps: {steps}}}}}"),
    );
    let run = |words: &[&str]| place.run(&[words, &["--coordinator", &farm.endpoint]].concat());
    run(&["submit", "p.yml", "--wait"]).assert_exit(1);
    let agent = run(&["agents", "--json"]).assert_exit(0).json()["name"].clone();
    run(&["agent", "cordon", agent.as_str().unwrap()]).assert_exit(0);
    for _ in 0..2 {
        run(&["retry"]).assert_exit(2).assert_contains("a run ID is required");
        run(&["retry", "1"]).assert_exit(0);
        run(&["cancel", "1"]).assert_exit(0);
        run(&["watch", "1"]).assert_contains("run-1: cancelled");
        let told = run(&["explain", "1", "--json"]).assert_exit(0).json();
        assert!(told["started_ms"].is_null(), "{told}");
        assert!(told["attempts"].to_string().contains("Its step"), "{told}");
        run(&["explain", "1"]).assert_contains("a  cancelled: ");
        run(&["logs", "1"])
            .assert_exit(0)
            .assert_contains("step 1 Its step\nsaid")
            .assert_contains("showing attempt 1");
        assert_eq!(run(&["logs", "1", "--follow"]).assert_exit(0).out, "");
    }
}
