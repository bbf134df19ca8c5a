//! Tests that each job on a farm has its own network, its own processes and a disposable root.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod disposable_root;
mod network;

use std::path::Path;
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};
use steading_capabilities::skip;
use steading_protocol_tests::small_disk::enter_mount_namespace;
use steading_protocol_tests::test_cluster::Cluster;

/// Defines `refused COMMAND...`, which fails the step if the command succeeds. Bash ignores the
/// status of `! COMMAND`, even with `-e`.
const REFUSED: &str = r#"refused() { if "$@"; then echo "unexpected success: $*"; exit 1; fi; }"#;

/// A copy of `/etc` that replaces the host's for the test's thread and its child processes.
struct PrivateEtc {
    _copy: tempfile::TempDir,
}

impl PrivateEtc {
    /// Reports a skip and returns `None` if the test cannot create mounts.
    fn mount() -> Option<Self> {
        enter_mount_namespace().inspect_err(|why| skip("root", why)).ok()?;
        let copy = tempfile::tempdir().unwrap();
        stdout_of(Command::new("cp").args(["-a", "/etc/."]).arg(copy.path()));
        mount(Some(copy.path()), "/etc", None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        Some(Self { _copy: copy })
    }
}

impl Drop for PrivateEtc {
    fn drop(&mut self) {
        let _ = umount2("/etc", MntFlags::MNT_DETACH);
    }
}

/// Returns a job that checks out the source and runs `script`.
fn job(script: &str) -> Value {
    json!({
        "runs-on": "ubuntu-latest",
        "timeout-minutes": 4,
        "steps": [{"uses": "actions/checkout@v6"}, {"run": format!("{REFUSED}\n{script}")}],
    })
}

/// Submits a workflow with one job, and returns the name of the run. The job's `SHARED` variable
/// names the directory `shared`.
fn submit(farm: &Cluster, job: &Value, shared: &Path, files: &[(&str, &str)]) -> String {
    let workflow = json!({"on": "push", "env": {"SHARED": shared}, "jobs": {"it": job}});
    farm.submit(&farm.farm().project("project", &workflow.to_string(), files))
}

/// Waits for a run, and asserts that it succeeds.
#[track_caller]
fn assert_succeeds(farm: &Cluster, run: &str) {
    let output = farm.output(&["watch", run, "--verbose"]);
    let log = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&log));
}

/// Runs a command, asserts that it succeeds, and returns its stdout.
#[track_caller]
fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
