//! Tests bridges, through which the farm provides self-hosted runners to a forge's own CI system.
//!
//! - GitHub is emulated. `github` and `github_failures` use a fake runner, and `official_runner`
//!   uses the real one.
//! - `forgejo_jobs` uses a fake Forgejo that is modelled on Forgejo's source code.
//! - `gitea` uses a real Gitea server.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod fake_forgejo;
mod fake_github;
mod forge_server;
mod forgejo_jobs;
mod gitea;
mod github;
mod github_failures;
mod official_runner;

use serde_json::Value;
pub(crate) use steading_capabilities::tool;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::poll_until;

/// Runs `stead`, asserts that it succeeds, and returns its stdout.
pub(crate) fn ok(farm: &Cluster, words: &[&str]) -> String {
    let out = farm.output(words);
    assert!(out.status.success(), "{words:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Runs `stead`, asserts that it exits with code 2, and returns its stderr.
pub(crate) fn refused(farm: &Cluster, words: &[&str]) -> String {
    let out = farm.output(words);
    assert_eq!(out.status.code(), Some(2), "{words:?}: {out:?}");
    String::from_utf8(out.stderr).unwrap()
}

pub(crate) fn objects(farm: &Cluster, words: &[&str]) -> Vec<Value> {
    farm.stead(words).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Waits until the first listed bridge satisfies `predicate`, and returns its JSON.
fn bridge_when(farm: &Cluster, predicate: impl Fn(&Value) -> bool) -> Value {
    let mut bridge = Value::Null;
    let holds = poll_until(|| {
        bridge =
            objects(farm, &["bridge", "list", "--json"]).into_iter().next().unwrap_or_default();
        predicate(&bridge)
    });
    assert!(holds, "{bridge}\n{}", farm.logs());
    bridge
}

/// Waits until at least `count` runs exist and all have finished. Returns their final states,
/// oldest first.
fn final_run_states(farm: &Cluster, count: usize) -> Vec<String> {
    let mut states = Vec::new();
    let holds = poll_until(|| {
        let runs = objects(farm, &["runs", "--json", "--limit", "1000"]);
        states = runs.iter().rev().map(|run| run["state"].as_str().unwrap().to_owned()).collect();
        states.len() >= count
            && !states.iter().any(|state| ["running", "cancelling"].contains(&&**state))
    });
    assert!(holds, "{states:?}\n{}", farm.logs());
    states
}

/// Kills a coordinator and restarts it.
fn replace_leader(farm: &mut Cluster, leader: usize) {
    farm.kill_9(leader);
    farm.start_coordinator(leader);
}

/// Copies the first `node` binary on PATH to the location where GitHub's runner expects it.
fn install_node(runner: &std::path::Path) {
    let path = std::env::var_os("PATH").unwrap();
    let node =
        std::env::split_paths(&path).map(|it| it.join("node")).find(|it| it.exists()).unwrap();
    std::fs::create_dir_all(runner.join("externals/node20/bin")).unwrap();
    std::fs::copy(node, runner.join("externals/node20/bin/node")).unwrap();
}

/// Returns a JavaScript module that restores a cache with GitHub's `@actions/cache` client and
/// saves the cache on a miss. The module reports the restored content with the mark
/// `cache-WHO-FOUND`.
fn cache_action_script(toolkit: &std::path::Path, url: &str, who: &str) -> String {
    format!(
        "const cache = await import('{}/@actions/cache/lib/cache.js');
         const fs = await import('node:fs');
         const hit = await cache.restoreCache(['made'], 'key');
         const found = hit ? fs.readFileSync('made', 'utf8') : 'nothing';
         if (!hit) {{ fs.writeFileSync('made', '{who}'); await cache.saveCache(['made'], 'key'); }}
         await fetch(`{url}/mark/cache-{who}-${{found}}`);",
        toolkit.display()
    )
}
