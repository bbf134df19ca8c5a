//! Measures scheduling fairness between projects.
//!
//! One project fills all slots and its whole queue quota with one-second jobs at the highest
//! priority. The latency of another project's job is compared with its latency on an idle farm.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;
use steading_model::limits::{PRIORITY_MAX, QUEUED_JOBS_DEFAULT};

use crate::report;
use crate::submit_latency::process;

const SLOTS: u32 = 4;
const TRIES: usize = 20;
/// Number of matrix job definitions in each run of the busy project.
const KEYS: u32 = 20;
const LEGS: u32 = 250;

pub(crate) fn measure(program: &Path, scratch: &Path) -> anyhow::Result<()> {
    // Unix socket paths are limited to 108 bytes, and the scratch directory's path may be longer.
    let sockets = tempfile::tempdir()?;
    let at = format!("unix:{}/farm", sockets.path().display());
    let _coordinator = process(program, &["coordinator", "--listen", &at], scratch, "turns")?;
    let words = ["agent", "--user", "self", "--coordinator", &at, "--slots", &SLOTS.to_string()];
    let _agent = process(program, &words, scratch, "turns-agent")?;
    let source = scratch.join("turns-source");
    fs::create_dir_all(&source)?;
    let job = |script| format!("runs-on: ubuntu-latest, steps: [{{run: '{script}'}}]");
    fs::write(source.join("quick.yml"), format!("on: push\njobs:\n  a: {{{}}}\n", job("true")))?;
    let matrix = format!("strategy: {{matrix: {{leg: {:?}}}}}", Vec::from_iter(0..LEGS));
    let keys: String =
        (0..KEYS).map(|key| format!("  k{key}: {{{matrix}, {}}}\n", job("sleep 1"))).collect();
    let first = format!("x-steading: {{priority: {PRIORITY_MAX}}}");
    fs::write(source.join("many.yml"), format!("on: push\n{first}\njobs:\n{keys}"))?;

    let stead = |line: &str| {
        let mut stead = Command::new(program);
        let output = stead
            .args(line.split(' '))
            .args(["--coordinator", &at])
            .current_dir(&source)
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    };
    let quickly = || {
        let once = |_| {
            let begun = Instant::now();
            stead("submit quick.yml --project small --wait").map(|_| begun.elapsed())
        };
        (0..TRIES).map(once).collect::<anyhow::Result<Vec<Duration>>>()
    };
    let mut idle = quickly()?;
    for _ in 0..QUEUED_JOBS_DEFAULT / (KEYS * LEGS) {
        stead("submit many.yml --project big")?;
    }
    let mut busy = quickly()?;
    let big: serde_json::Value = serde_json::from_slice(&stead("project show big --json")?)?;
    report::print(
        "turns",
        &json!({
            "slots": SLOTS,
            "others_queued_at_the_end": big["jobs_queued"],
            "others_running_at_the_end": big["jobs_running"],
            "idle_submit_to_end_p50_ms": report::ms(report::percentile(&mut idle, 0.5)),
            "busy_submit_to_end_p50_ms": report::ms(report::percentile(&mut busy, 0.5)),
            "busy_submit_to_end_max_ms": report::ms(report::percentile(&mut busy, 1.0)),
            "budget_submit_to_start_ms": 2_000,
        }),
    );
    Ok(())
}
