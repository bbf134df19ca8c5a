//! Tests which cached results a run may use, depending on its ref, trust level and project. The
//! real agents keep their local stores between runs.

use std::path::PathBuf;

use serde_json::Value;
use steading_capabilities::skip;
use steading_cas::hash::digest_of;
use steading_model::DigestFunction;
use steading_protocol_tests::test_farm::{Farm, Process};

use crate::STEAD;

const PIPELINE: &str = r#"on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - name: hermetic
        run: cat input > program
        x-steading: {cache: {inputs: [input], outputs: [program]}}
      - name: signs
        run: cat input > signed
        x-steading: {cache: {inputs: [input], outputs: [signed], secrets: [TOKEN]}}
      - uses: actions/upload-artifact@v4
        with: {name: program, path: program}
"#;

const MAIN: [&str; 2] = ["--ref", "main"];

#[test]
fn main_reuses_results_of_its_pull_request_but_not_of_a_fork_or_a_quarantined_agent() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root", "only root can run untrusted jobs beside other jobs");
    }
    if !super::farm_wide::can_cache_steps() {
        return;
    }
    let team = Team::start();
    let agent = team.agent("a");
    let as_main = |more: &[&str]| team.submit(&[&MAIN, more].concat());
    assert_eq!(as_main(&["--trust", "foreign"]), 0);
    assert_eq!(as_main(&["--trust", "foreign"]), 2, "a fork finds its own");
    assert_eq!(team.submit(&["--ref", "feature"]), 0, "a branch finds nothing of it");
    assert_eq!(team.submit(&["--ref", "feature"]), 2);
    assert_eq!(as_main(&[]), 1, "the merge finds what needed no secret");
    assert_eq!(team.submit(&["--ref", "another"]), 2, "and all find what main built");
    assert_eq!(as_main(&["--project", "shop"]), 0, "but for another project, on the same agent");
    let hash = digest_of(DigestFunction::Blake3, b"the source").hash_hex();
    let blob =
        |space| team.farm.dir().join(format!("a/cas/blobs/{space}blake3/{}/{hash}-10", &hash[..2]));
    assert_eq!(["@1/", "@2/", ""].map(|space| blob(space).exists()), [true, true, false]);

    agent.terminate();
    let _agent = team.agent("b");
    assert_eq!(as_main(&[]), 2);
    let told = team.stead(&["cache", "quarantine", "--agent", "a", "--since", "1h"]);
    let made_from_it = "run-8 in project default\n  job build: step `hermetic` used a result cached by this agent\n  artifact program\n";
    assert!(told.contains(made_from_it) && told.contains("job build: ran on `a`"), "{told}");
    assert_eq!(as_main(&[]), 0, "though the other agent has all of its blobs");
    assert_eq!(as_main(&[]), 2);
    let again = team.stead(&["cache", "quarantine", "--agent", "a"]);
    assert_eq!(again, told, "the later runs owe it nothing");
    assert!(team.stead(&["cache", "quarantine"]).contains("\na  "));
    team.stead(&["cache", "quarantine", "--agent", "a", "--lift"]);
    assert_eq!(team.stead(&["cache", "quarantine"]), "no quarantined agents\n");
}

struct Team {
    _coordinator: Process,
    farm: Farm,
    project: PathBuf,
}

impl Team {
    fn start() -> Self {
        let farm = Farm::new(STEAD);
        let project = farm.project("web", PIPELINE, &[("input", "the source")]);
        // Create a commit, because a run can be trusted only if the submitter states both its ref
        // and its commit.
        for words in ["init -q", "add .", "-c user.name=a -c user.email=a@b commit -qm one"] {
            let mut git = std::process::Command::new("git");
            assert!(
                git.args(words.split(' ')).current_dir(&project).status().expect("git").success()
            );
        }
        let team = Self { _coordinator: farm.coordinator(), farm, project };
        team.stead(&["project", "add", "default", "--own-results", "shared"]);
        team.stead(&["grant", "add", "local", "run", "--vouch", "--project", "default"]);
        team
    }

    /// Starts an agent. All agents use the same data directory, so only one may run at a time.
    fn agent(&self, name: &str) -> Process {
        let endpoint = self.farm.endpoint();
        let args = [
            "agent",
            "--coordinator",
            &endpoint,
            "--data-dir",
            "a",
            "--name",
            name,
            "--foreign",
            "also",
        ];
        self.farm.spawn(name, &args, false)
    }

    /// Runs the workflow and returns the number of cache hits.
    fn submit(&self, more: &[&str]) -> u64 {
        let project = self.project.display().to_string();
        let summary = self.stead(
            &[&["submit", "--wait", "--json", "--secret", "TOKEN=a-long-secret", &project], more]
                .concat(),
        );
        let summary: Value = serde_json::from_str(&summary).expect("a summary");
        summary["cacheable"]["hit"].as_u64().expect("a number")
    }

    fn stead(&self, args: &[&str]) -> String {
        let out = self.farm.stead(&[args, &["--coordinator", &self.farm.endpoint()]].concat());
        assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8_lossy(&out.stdout).into_owned()
    }
}
