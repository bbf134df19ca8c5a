//! Tests the cache that a whole farm shares: build tools behind the cache proxy, transfers between
//! agents, explanations of cache misses, and garbage collection.

mod build_tools;
pub(crate) mod garbage_collection;
mod peer_transfers;
mod sharing_between_jobs;
mod troubleshooting;

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use steading_capabilities::skip;
use steading_protocol_tests::test_cluster::Cluster;

/// Runs `stead submit --wait`, asserts that the run succeeds, and returns its JSON summary.
fn submit(cluster: &Cluster, project: &Path, more: &[&str]) -> Value {
    let project = project.display().to_string();
    let out = cluster.output(&[&["submit", "--wait", "--json", &project], more].concat());
    let said = [&out.stdout, &out.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(out.status.success(), "{said:?}\n{}", cluster.logs());
    serde_json::from_slice(&out.stdout).expect("a summary")
}

/// Returns whether this machine can observe cached steps, and reports a skip if it cannot.
pub(crate) fn can_cache_steps() -> bool {
    steading_agent::observation_support().inspect_err(|why| skip("step-cache", why)).is_ok()
}

fn has_program(program: &str) -> bool {
    let has_program = Command::new(program).arg("--version").output().is_ok();
    if !has_program {
        skip(program, format!("there is no `{program}`"));
    }
    has_program
}
