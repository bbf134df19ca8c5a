//! Tests for the step cache.

mod adoption;
mod cases;
mod claims;
mod declared_files;
mod job_network;
mod masking;
mod observed_inputs;
mod outputs;
mod outside_workspace;
mod secrets;
mod uncacheable_steps;
mod variables;
mod verification;
mod write_order;

use std::process::Command;

use crate::support::{CommandOutput, TestDir};

/// Writes a workflow with one job, `a`, that runs a checkout followed by `steps`.
fn write(place: &TestDir, steps: &str) {
    place.write("src/a.c", "");
    let job = format!(
        "runs-on: ubuntu-latest\n    steps:\n      - uses: actions/checkout@v6\n      {steps}\n"
    );
    place.write("ci.yml", format!("on: push\njobs:\n  a:\n    {job}"));
}

/// Runs the workflow `ci.yml` on the source in `src`.
fn run(place: &TestDir) -> CommandOutput {
    run_with(place, &[])
}

fn run_with(place: &TestDir, options: &[&str]) -> CommandOutput {
    CommandOutput::of(command(place).args(options).output().unwrap())
}

fn command(place: &TestDir) -> Command {
    place.stead(&["run", "ci.yml", "--source", "src", "--data-dir", "data", "--verbose"])
}

/// Returns whether a file in the data directory contains `text`.
fn is_stored(place: &TestDir, text: &str) -> bool {
    let mut search = Command::new("grep");
    search.args(["-rqF", text, "data"]).current_dir(place.path()).status().unwrap().success()
}

/// Returns whether `output` reports that a step was not cached for a reason that contains `word`.
fn is_not_cached(output: &str, word: &str) -> bool {
    output.lines().filter_map(|line| line.split_once("not cached")).any(|it| it.1.contains(word))
}
