//! Tests steps that run `docker` themselves. Each job has private paths and its own network, so its
//! bind mounts and published ports must reach the job and not the host.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use crate::containers::farm_failures::coordinator;
use crate::containers::startup_check::Running;
use crate::containers::{IMAGE, engine};
use crate::support::{CommandOutput, TestDir, reserve_port};

/// Uses bind mounts, standard input and a published port. `IMAGE` and `PORT` are placeholders.
const SCRIPT: &str = r#"
echo workspace > file; mkdir /tmp/x; echo tmp > /tmp/x/file; echo home > ~/file
mounts="-v $PWD:/w -v /tmp/x:/t --mount type=bind,source=$HOME,target=/h"
echo mounts: $(echo input | docker run --rm -i $mounts IMAGE cat /w/file /t/file /h/file -)
address=${DOCKER_HOST:-unix:///run/docker.sock}
docker run --rm -v /var/run/docker.sock:/a -v "${address#unix://}:/b" IMAGE test -S /a -a -S /b
id=$(docker run -d -p PORT:80 IMAGE busybox httpd -f -h /etc)
trap 'docker rm -f $id' EXIT
fetch() { curl -fsS --noproxy '*' "$@" http://127.0.0.1:PORT/where; }
echo "served by $(fetch --retry 10 --retry-all-errors)"
docker kill $id
while fetch || [ $? != 7 ]; do :; done
docker start $id
echo "served again by $(fetch --retry 10 --retry-all-errors)"
"#;

/// Returns the step that runs [`SCRIPT`], as a YAML list item.
pub(super) fn step(image: &str, port: u16) -> String {
    let script = SCRIPT.replace("IMAGE", image).replace("PORT", &port.to_string());
    format!("- {}", serde_json::json!({ "run": script, "timeout-minutes": 2 }))
}

/// Asserts that [`step`] succeeded in `jobs` jobs.
pub(super) fn assert_step_succeeded(output: CommandOutput, jobs: usize) {
    let output = output.assert_exit(0);
    for line in
        ["mounts: workspace tmp home input", "served by the image", "served again by the image"]
    {
        assert_eq!(output.out.matches(&format!("| {line}\n")).count(), jobs, "{line}: {output}");
    }
}

#[test]
fn local_jobs_mount_their_own_paths_and_take_turns_at_a_published_port() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let matrix = "strategy: {matrix: {n: [1, 2]}}";
    let mut run = engine.run_with(&place, matrix, &step(IMAGE, reserve_port()));
    assert_step_succeeded(CommandOutput::of(run.args(["--slots", "2"]).output().unwrap()), 2);
}

#[test]
fn slot_user_reaches_an_engine_whose_socket_it_cannot_open() {
    let Some(engine) = engine() else { return };
    let socket = engine.host.trim_start_matches("unix://");
    let metadata = fs::metadata(socket).unwrap();
    assert_eq!((metadata.uid(), metadata.mode() & 0o777), (0, 0o660));
    let place = TestDir::empty();
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
    // A job's private `/tmp` hides this path.
    let link = place.path().join("docker.sock");
    std::os::unix::fs::symlink(socket, &link).unwrap();
    let endpoint = format!("unix:{}/s", place.path().display());
    let _coordinator = Running(coordinator(&place, &endpoint));
    let mut agent = place.stead(&["agent", "--coordinator", &endpoint, "--data-dir", "agent"]);
    agent.args(["--name", "a", "--slots", "1", "--containers", "trusted"]);
    agent.env("DOCKER_HOST", format!("unix://{}", link.display()));
    let _agent = Running(agent.spawn().unwrap());

    let steps = format!(
        "- run: test $(id -u) != 0; docker --host unix:///var/run/docker.sock version\n      {}",
        step(IMAGE, reserve_port())
    );
    // Only write the workflow.
    drop(engine.run_with(&place, "", &steps));
    let submit = ["submit", "ci.yml", "--source", "src", "--wait", "--verbose"];
    assert_step_succeeded(place.run(&[&submit[..], &["--coordinator", &endpoint]].concat()), 1);
}

#[test]
fn step_can_select_another_docker_context() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let script = r#"docker version
        docker context create other --docker "host=unix://$RUNNER_TEMP/absent.sock"
        docker context use other
        docker version 2>&1 | grep absent.sock"#;
    let steps = format!("- {}", serde_json::json!({ "run": script }));
    CommandOutput::of(engine.run_with(&place, "", &steps).output().unwrap()).assert_exit(0);
}

#[test]
fn container_in_the_hosts_network_causes_a_warning() {
    let Some(engine) = engine() else { return };
    let place = TestDir::empty();
    let steps = format!("- run: docker run --rm --network host {IMAGE} true");
    CommandOutput::of(engine.run_with(&place, "", &steps).output().unwrap()).assert_exit(0);
    place.run(&["logs", "--data-dir", "data"]).assert_contains("pass `--network shared`");
}
