//! Tests identical steps that run at the same time.

use serde_json::json;

use super::run_with;
use crate::support::{CommandOutput, TestDir, job_visible_dir};

/// Each step waits until enough of the other jobs' steps have started, so the test would time out
/// if the steps ran one after another.
#[test]
fn uncacheable_identical_steps_do_not_run_one_after_another() {
    const JOBS: usize = 20;
    let meet = |file: &str, jobs: usize| {
        format!("echo >> {file}; until [ $(wc -l < {file}) -ge {jobs} ]; do sleep 0.5; done")
    };
    for script in [
        // Opening a FIFO makes the step uncacheable immediately, which releases the waiting jobs
        // while the claim holder is still running.
        format!(": <> pipe; {}", meet("started", JOBS)),
        // `add-mask` is detected only after the step has ended, so the first job must finish on its
        // own. Late jobs may wait for a second claim holder, so only half must run together.
        format!(
            "echo ::add-mask::hunter22; if mkdir first; then sleep 2; else {}; fi",
            meet("started", JOBS / 2)
        ),
    ] {
        let shared = job_visible_dir();
        let enter = format!("cd {}", shared.path().display());
        let setup = format!("{enter}; mkfifo pipe || true; {}", meet("ready", JOBS));
        run_matrix(JOBS, &setup, &format!("{enter}; {script}"))
            .assert_exit(0)
            .assert_contains(&format!("steps: {} executed", 2 * JOBS));
    }
}

#[test]
fn cacheable_identical_steps_execute_once() {
    run_matrix(4, "true", "sleep 0.5; echo built > out").assert_exit(0).assert_contains("3 cached");
}

fn run_matrix(jobs: usize, setup: &str, script: &str) -> CommandOutput {
    let place = TestDir::empty();
    let job = json!({
        "runs-on": "host",
        "timeout-minutes": 2,
        "strategy": {"matrix": {"leg": Vec::from_iter(0..jobs)}},
        "steps": [{"run": setup}, {"run": script, "x-steading": {"cache": true}}],
    });
    place.write("src/a.c", "");
    place.write("ci.yml", format!("on: push\njobs: {{a: {job}}}"));
    run_with(&place, &["--slots", &jobs.to_string()])
}
