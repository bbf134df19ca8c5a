//! Tests deployment from commit to production: approvals, provenance, rollouts behind a real proxy,
//! Kubernetes and Cloud Run, and the five example systems.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod approvals;
mod example_systems;
mod fake_cloud;
mod haproxy;
mod kubernetes_and_cloud_run;
mod promote_and_rollback;
mod provenance;
mod rollouts;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
use steading_capabilities::skip;
use steading_protocol_tests::port_allocation::reserve_port;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{poll_until, within_budget};

use crate::STEAD;

/// A workflow that publishes the file `version` as a release.
const BUILD: &str = "
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: steading/release
        with: {name: shop, path: version}";

/// The start of the workflow that `stead promote` runs. Each test appends its own deployment steps.
const DEPLOY: &str = "
on:
  workflow_dispatch:
    inputs: {release: {required: true}, environment: {required: true}}
jobs:
  deploy:
    runs-on: ubuntu-latest
    environment: ${{ inputs.environment }}
    x-steading: {release: '${{ inputs.release }}'}
    steps:
      - uses: actions/checkout@v4";

/// A farm with a Git repository. The user `dev` authors the commits. The client `ci` submits them,
/// and the farm trusts the ref and commit that `ci` states.
struct Shop {
    farm: Cluster,
    /// Addresses for the test's servers, which jobs reach at the same addresses.
    servers: [SocketAddr; 2],
}

impl Shop {
    fn start(coordinators: usize, slots: usize) -> Self {
        let program = std::env::var("STEADING_PROGRAM").unwrap_or_else(|_| STEAD.to_owned());
        let mut farm = Cluster::without_agents(&program, coordinators);
        let servers = [(); 2].map(|()| reserve_port(Ipv4Addr::LOCALHOST));
        servers.iter().for_each(|server| farm.farm().forward_port(server.port()));
        farm.add_agents(usize::from(slots > 0), slots);
        let it = Self { farm, servers };
        it.stead("root", "project add default");
        it.log_in("ci");
        it.stead("root", "grant add ci run --vouch --project *");
        it.stead("root", "person add dev --mail dev@example.org");
        it
    }

    fn log_in(&self, name: &str) {
        let token = self.farm.token(&["--role", "client", "--name", name]);
        self.stead(name, &format!("login --token {token} --coordinator {}", self.farm.endpoints()));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.farm.farm().dir().join(name)
    }

    /// Writes a file in the farm's directory. `DIR` in `text` is replaced with that directory's
    /// path.
    fn write(&self, name: &str, text: &str) {
        std::fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        std::fs::write(
            self.path(name),
            text.replace("DIR", &self.farm.farm().dir().to_string_lossy()),
        )
        .unwrap();
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn output(&self, who: &str, words: &str) -> Output {
        let context = if who == "root" { "admin.json".to_owned() } else { format!("{who}.json") };
        self.farm.farm().stead(&Vec::from_iter(words.split(' ').chain(["--context", &context])))
    }

    /// Runs `stead` as the user `who`, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    fn stead(&self, who: &str, words: &str) -> String {
        let out = self.output(who, words);
        assert!(out.status.success(), "{who}: {words}: {}", combined_output(&out));
        String::from_utf8(out.stdout).unwrap().trim().to_owned()
    }

    /// Runs `stead` as the user `who`, and asserts that it fails with a message that contains
    /// `why`.
    #[track_caller]
    fn refused(&self, who: &str, words: &str, why: &str) {
        let out = self.output(who, words);
        assert!(
            !out.status.success() && combined_output(&out).contains(why),
            "{who}: {words}: {}",
            combined_output(&out)
        );
    }

    /// Runs `stead` with `--json` as the admin, and returns the first object that it prints.
    #[track_caller]
    fn json(&self, words: &str) -> Value {
        serde_json::from_str(self.stead("root", &format!("{words} --json")).lines().next().unwrap())
            .unwrap()
    }

    /// Commits all files in a directory.
    fn commit(&self, folder: &str, title: &str) {
        let commit = format!(
            "-c user.name=dev -c user.email=dev@example.org commit -q --allow-empty -m{title}"
        );
        for words in ["init -q -b main", "add .", &commit] {
            expect_success(
                Command::new("git").args(words.split(' ')).current_dir(self.path(folder)),
            );
        }
    }

    /// Commits `version`, runs the build workflow, and returns the release's digest.
    fn release(&self, version: &str) -> String {
        self.write("source/version", version);
        self.commit("source", version);
        self.stead("ci", "submit --wait source/.github/workflows/build.yml");
        self.json("release list")["digest"].as_str().unwrap().to_owned()
    }

    /// Creates environments that have no protection rules.
    fn environments(&self, names: &[&str], workflow: &str) {
        let all = names
            .iter()
            .map(|it| format!("- {{name: {it}, workflow: .github/workflows/{workflow}}}\n"));
        self.write("environments.yml", &String::from_iter(all));
        self.stead("root", "environment apply environments.yml");
    }

    /// Runs a `promote` or `rollback` command and returns the run that it started.
    #[track_caller]
    fn start_deployment(&self, who: &str, words: &str) -> String {
        let answer: Value =
            serde_json::from_str(&self.stead(who, &format!("{words} --json"))).unwrap();
        answer["run"].as_str().unwrap().to_owned()
    }

    /// Waits for a run to finish, asserts that it succeeded exactly if `is_good` is true, and
    /// returns its log.
    #[track_caller]
    fn wait_for_run(&self, run: &str, is_good: bool) -> String {
        let out = self.output("root", &format!("watch {run} --verbose"));
        assert_eq!(out.status.success(), is_good, "{}", combined_output(&out));
        combined_output(&out)
    }

    /// Returns the live digest and the phase of the latest rollout for an environment's first
    /// target.
    fn live_state(&self, environment: &str) -> (String, String) {
        let target = &self.json(&format!("environment show {environment}"))["targets"][0];
        let text = |it: &Value| it.as_str().unwrap_or_default().to_owned();
        (
            text(&target["history"][0]["digest"]),
            text(&target["rollout"]["phase"]).replace("PHASE_", "").to_lowercase(),
        )
    }

    #[track_caller]
    fn until(&self, what: &str, holds: impl FnMut() -> bool) {
        assert!(
            poll_until(holds),
            "never {what}\n{}\n{}",
            combined_output(&self.output("root", "environment list")),
            self.farm.logs()
        );
    }
}

/// Finds a binary through the environment variable `variable` or on PATH. Reports a skip if the
/// binary is missing.
fn program(variable: &str, name: &str) -> Option<PathBuf> {
    let on_path = || {
        std::env::split_paths(&std::env::var_os("PATH")?)
            .map(|it| it.join(name))
            .find(|it| it.is_file())
    };
    let found = std::env::var_os(variable).map(PathBuf::from).or_else(on_path);
    found.is_none().then(|| skip(name, format!("there is no {name}, and {variable} names none")));
    found
}

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/examples").join(name)
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn combined_output(out: &Output) -> String {
    String::from_utf8_lossy(&[&out.stdout[..], &out.stderr].concat()).into_owned()
}

/// Runs a command, asserts that it succeeds, and returns its stdout.
#[track_caller]
fn expect_success(command: &mut Command) -> String {
    let out = command.output().unwrap();
    assert!(out.status.success(), "{command:?}: {}", combined_output(&out));
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}
