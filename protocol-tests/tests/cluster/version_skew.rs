//! Tests compatibility between agents and coordinators of different versions.

use crate::STEAD;
use std::path::Path;
use std::sync::atomic::Ordering;

use steading_proto::v1;
use steading_proto::v1::agents_client::AgentsClient;
use steading_protocol_tests::test_farm::{Farm, wait_for};
use steading_protocol_tests::version_compatibility::FutureCoordinator;
use steading_workflow::job::BASELINE_LABELS;
use tonic::Code;
use tonic::transport::Channel;

const ONE_JOB: &str = r#"on: push
jobs:
  one:
    runs-on: ubuntu-latest
    steps:
      - run: echo done
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_without_the_baseline_labels_is_refused_as_too_old() {
    let farm = Farm::new(STEAD);
    let coordinator = farm.coordinator();
    let mut agents = AgentsClient::new(channel(&farm.endpoint()));
    let request = |labels: &[&str]| v1::RegisterRequest {
        name: "a".into(),
        pool: "default".into(),
        labels: ["ubuntu-latest"].iter().chain(labels).map(|&label| label.into()).collect(),
        slots: 1,
        cpu_milli: 1000,
        memory_mib: 1024,
        ..v1::RegisterRequest::default()
    };
    // An agent of release 0.1.0 sends none of the labels.
    for labels in [&[][..], &BASELINE_LABELS[1..]] {
        let refusal = agents.register(request(labels)).await.expect_err("a refusal");
        assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
        assert!(refusal.message().contains("too old"), "{refusal}");
    }
    agents.register(request(&BASELINE_LABELS)).await.expect("a registration");
    coordinator.terminate();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_ignores_unknown_messages_from_a_newer_coordinator() {
    let farm = Farm::new(STEAD);
    let front = farm.dir().join("later");
    let endpoint = format!("unix:{}", front.display());
    let listen = farm.endpoint();
    let args = ["coordinator", "--data-dir", "c", "--listen", &listen, "--advertise", &endpoint];
    let coordinator = farm.spawn("coordinator", &args, false);
    wait_for("the coordinator", || farm.log("coordinator").contains("listening on"));
    let later = FutureCoordinator::new(channel(&listen));
    let (sessions, offers) = (later.sessions.clone(), later.offers.clone());
    let mut serving = tokio::task::JoinSet::new();
    serving.spawn(async move { later.serve(&front).await });
    wait_for("the later one", || Path::new(&endpoint[5..]).exists());
    let agent = ["agent", "--coordinator", &endpoint, "--data-dir", "a", "--name", "a"];
    let agent = farm.spawn("a", &agent, false);

    for number in 1..=3 {
        let run = submit(&farm);
        wait_for("the run to end", || state(&farm, &run) == "success");
        assert_eq!(offers.load(Ordering::Relaxed), number, "{}", farm.log("a"));
    }
    assert_eq!(sessions.load(Ordering::Relaxed), 1, "{}", farm.log("a"));
    agent.terminate();
    coordinator.terminate();
}

fn submit(farm: &Farm) -> String {
    let project = farm.project("one", ONE_JOB, &[]).display().to_string();
    let out = farm.stead(&["submit", "--coordinator", &farm.endpoint(), &project]);
    let run = String::from_utf8_lossy(&out.stdout).trim().to_owned();
    assert!(run.starts_with("run-"), "{}", String::from_utf8_lossy(&out.stderr));
    run
}

fn state(farm: &Farm, run: &str) -> String {
    let out = farm.stead(&["runs", "--json", "--coordinator", &farm.endpoint()]);
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    let mut runs = text.lines().filter_map(|line| serde_json::from_str(line).ok());
    let found = runs.find(|one: &serde_json::Value| one["run"] == run);
    found.and_then(|one| one["state"].as_str().map(str::to_owned)).unwrap_or_default()
}

fn channel(endpoint: &str) -> Channel {
    steading_agent::connect(endpoint, false).expect("an endpoint")
}
