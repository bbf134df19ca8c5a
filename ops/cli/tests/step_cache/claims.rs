//! Tests identical steps that run at the same time.

use serde_json::json;

use super::run_with;
use crate::support::{CommandOutput, TestDir, job_visible_dir};

/// The first job holds the claim and finishes alone. Each of the others finishes only when all of
/// them have started.
#[test]
fn uncacheable_identical_steps_do_not_run_one_after_another() {
    const JOBS: usize = 20;
    let shared = job_visible_dir();
    let script = format!(
        "echo ::add-mask::uncacheable; cd {}; echo >> started
        mkdir first 2> /dev/null || until [ $(wc -l < started) = {JOBS} ]; do sleep 0.5; done",
        shared.path().display()
    );
    run_matrix(JOBS, &script).assert_exit(0).assert_contains(&format!("steps: {JOBS} executed"));
}

#[test]
fn cacheable_identical_steps_execute_once() {
    run_matrix(4, "sleep 0.5; echo built > out").assert_exit(0).assert_contains("3 cached");
}

fn run_matrix(jobs: usize, script: &str) -> CommandOutput {
    let place = TestDir::empty();
    let job = json!({
        "runs-on": "host",
        "timeout-minutes": 2,
        "strategy": {"matrix": {"leg": Vec::from_iter(0..jobs)}},
        "steps": [{"run": script, "x-steading": {"cache": true}}],
    });
    place.write("src/a.c", "");
    place.write("ci.yml", format!("on: push\njobs: {{a: {job}}}"));
    run_with(&place, &["--slots", &jobs.to_string()])
}
