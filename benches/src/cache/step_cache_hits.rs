//! Measures the cost of a step cache hit on a running farm.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use super::{output, printed_text};
use crate::report;
use crate::submit_latency::{connect, process};

const STEPS: usize = 1_000;
const ROUNDS: usize = 5;

/// Times `stead submit --wait` for 1,000 distinct cached steps, spread over 10 jobs and over 1,000
/// jobs.
pub(crate) async fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let (home, scratch) = (tempfile::tempdir()?, &tempfile::tempdir_in(scratch)?);
    let (farm, scratch) = (format!("unix:{}/s", home.path().display()), scratch.path());
    let _coordinator = process(stead, &["coordinator", "--listen", &farm], scratch, "c")?;
    connect(home.path().join("s")).await?;
    let _agent =
        process(stead, &["agent", "--user", "self", "--coordinator", &farm], scratch, "a")?;
    printed_text(scratch, "a", "connected as").await?;
    let project = scratch.join("project");
    std::fs::create_dir(&project)?;
    for jobs in [10, 1_000] {
        let step = |number| {
            let cache = json!({"cache": true});
            json!({"run": format!("true {number}"), "x-steading": cache})
        };
        let job = |number: usize| {
            let steps = Vec::from_iter((number..STEPS).step_by(jobs).map(step));
            (format!("job{number}"), json!({"runs-on": "ubuntu-latest", "steps": steps}))
        };
        let all = serde_json::Map::from_iter((0..jobs).map(job));
        std::fs::write(project.join("ci.yml"), json!({"on": "push", "jobs": all}).to_string())?;
        let mut submit = Command::new(stead);
        submit.args(["submit", "ci.yml", "--source=.", "--wait", "--json", "--coordinator", &farm]);
        output(submit.current_dir(&project))?;
        let mut times = Vec::new();
        for _ in 0..ROUNDS {
            let began = Instant::now();
            let summary = output(&mut submit)?;
            times.push(began.elapsed());
            let summary: Value = serde_json::from_str(&summary)?;
            anyhow::ensure!(summary["steps"]["cached"] == STEPS, "not all were hits: {summary}");
        }
        let p50_ms = report::ms(report::percentile(&mut times, 0.5));
        report::print(
            "1000_cached_steps",
            &json!({"jobs": jobs, "p50_ms": p50_ms, "budget_ms": 500}),
        );
    }
    Ok(())
}
