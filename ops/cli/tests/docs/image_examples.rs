//! End-to-end tests of the example projects that build images: a service with databases, an image
//! that is scanned and patched, and a Kubernetes deployment.

use std::process::{Command, Output};

use steading_capabilities::skip;

use crate::support::{CommandOutput, TestDir, tool};

/// Returns a function that runs `docker` on the engine that CI provides. Returns `None` if the
/// engine or any of `images` is missing.
fn engine(images: &[&str]) -> Option<impl Fn(&[&str]) -> Output> {
    let host = format!("unix://{}", tool("STEADING_ENGINE", "engine")?.display());
    let docker = move |words: &[&str]| {
        Command::new("docker").args(words).env("DOCKER_HOST", &host).output().unwrap()
    };
    for image in images {
        if !docker(&["image", "inspect", image]).status.success() {
            skip(
                "example-images",
                format!("the image {image} is missing; ops/examples/images/images.sh pulls it"),
            );
            return None;
        }
    }
    Some(docker)
}

/// Runs an example project with the local copies of its actions.
fn run(example: &str, more: &[&str]) -> CommandOutput {
    let place = TestDir::example(example);
    let forge = place.publish();
    let mut stead = place.stead(&[&["run", "--verbose", "--actions", &forge], more].concat());
    let socket = tool("STEADING_ENGINE", "engine").expect("it was asked");
    CommandOutput::of(
        stead.env("DOCKER_HOST", format!("unix://{}", socket.display())).output().unwrap(),
    )
}

#[test]
fn a_service_is_tested_beside_its_databases_built_and_deployed() {
    let Some(docker) = engine(&["postgres:15", "redis:7-alpine", "python:3.13-slim"]) else {
        return;
    };
    let said = run("knowledge-hub", &["--environment", "dev"]);
    docker(&["rm", "-f", "hub-dev", "hub-dev-cache", "hub-dev-db"]);
    said.assert_exit(0).assert_contains("of the lines").assert_contains("jobs: 6 succeeded");
}

#[test]
fn an_image_is_scanned_patched_and_pushed_with_three_tags() {
    if engine(&["python:3.13-slim", "registry:2"]).is_none() {
        return;
    }
    let said = run("flask-patch", &[])
        .assert_exit(0)
        .assert_contains("healthy")
        .assert_contains("jobs: 2 succeeded");
    said.assert_contains("0 packages lack a security fix").assert_contains("-patched\"");
}

#[test]
fn a_service_is_tested_built_scanned_and_rolled_out_on_kubernetes() {
    let Some(docker) = engine(&["python:3.13-slim"]) else {
        return;
    };
    if tool("STEADING_KUBERNETES", "kubernetes").is_none() {
        return;
    }
    let place = TestDir::example("ryha");
    let socket = tool("STEADING_ENGINE", "engine").expect("it was asked");
    let script = r#"GCP_SA_KEY=$(cat "$KUBECONFIG") exec "$0" "$@""#;
    let mut cluster = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../simulated-cluster"));
    cluster.args(["sh", "-c", script, env!("CARGO_BIN_EXE_stead"), "run", "--verbose"]);
    cluster.args(["--secret", "GCP_SA_KEY", "--environment", "dev", "--actions", &place.publish()]);
    cluster.args(["--network", "shared"]);
    cluster.current_dir(place.path()).env("DOCKER_HOST", format!("unix://{}", socket.display()));
    let said = CommandOutput::of(cluster.output().unwrap());
    // The copied example is not a Git repository, so its commit SHA is all zeros.
    let image = format!("gcr.io/ryha-ai-production/master-orchestrator:{}", "0".repeat(40));
    docker(&["rmi", &image, "gcr.io/ryha-ai-production/master-orchestrator:latest"]);
    let said = said
        .assert_exit(0)
        .assert_contains("3 passed")
        .assert_contains("packages lack a security fix");
    let said = said.assert_contains("is live in dev").assert_contains("jobs: 4 succeeded");
    assert!(
        said.out.lines().any(|line| line.contains(" 3/3 ") && line.contains("@sha256:")),
        "{said}"
    );
}
