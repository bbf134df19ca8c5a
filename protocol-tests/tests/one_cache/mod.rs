//! Tests the cache that a whole farm shares: build tools behind the cache proxy, transfers between
//! agents, explanations of cache misses, and garbage collection.

mod clients;
pub(crate) mod collector;
mod jobs;
mod peers;
mod troubles;

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use steading_capabilities::skip;
use steading_protocol_tests::cluster::Cluster;

/// Runs `stead submit --wait`, asserts that the run succeeds, and returns its JSON summary.
fn submit(cluster: &Cluster, project: &Path, more: &[&str]) -> Value {
    let project = project.display().to_string();
    let out = cluster.output(&[&["submit", "--wait", "--json", &project], more].concat());
    let said = [&out.stdout, &out.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(out.status.success(), "{said:?}\n{}", cluster.logs());
    serde_json::from_slice(&out.stdout).expect("a summary")
}

/// Returns whether this machine can sandbox cached steps, and reports a skip if it cannot.
pub(crate) fn isolates() -> bool {
    let words = "--user --map-root-user --mount --pid --net --fork true".split(' ');
    let isolates = Command::new("unshare").args(words).status().is_ok_and(|it| it.success());
    if !isolates {
        skip("namespaces", "steps are not isolated here, and no result is kept");
    }
    isolates
}

fn has(program: &str) -> bool {
    let has = Command::new(program).arg("--version").output().is_ok();
    if !has {
        skip(program, format!("there is no `{program}`"));
    }
    has
}
