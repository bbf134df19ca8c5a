//! Measures the wall-clock time of `stead run`, from process start to exit.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::report;

/// Number of job definitions in the 1,000-job run. A matrix is limited to 256 jobs, so the run
/// needs four.
const KEYS: usize = 4;
const LEGS: usize = 250;
const SAMPLES: usize = 15;

/// Number of past runs in a data directory after a few months of use.
const USED_RUNS: usize = 1_000;

/// Amount of unwritten data that the simulated build leaves in the page cache, in MiB.
const BUILT_MIB: usize = 512;

/// Times `stead run` for a workflow with a single `true` step: cold, warm without the step cache,
/// and warm with a cache hit.
pub(crate) fn trivial(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let plain = project(scratch, "trivial", "      - run: 'true'\n", 1, 1)?;
    let (cold, _) = run(stead, &plain)?;
    let mut executed = Vec::new();
    for _ in 0..SAMPLES {
        executed.push(run(stead, &plain)?.0);
    }
    let cached = project(scratch, "trivial-cached", CACHED_STEP, 1, 1)?;
    let (fill, _) = run(stead, &cached)?;
    let mut hits = Vec::new();
    for _ in 0..SAMPLES {
        let (wall, summary) = run(stead, &cached)?;
        anyhow::ensure!(summary["cacheable"]["executed"] == 0, "a hit was executed: {summary}");
        hits.push(wall);
    }
    // Time the first cached run of a second project, which excludes any setup that happens only
    // once per machine.
    let (again, _) = run(stead, &project(scratch, "trivial-cached-again", CACHED_STEP, 1, 1)?)?;
    let used = (0..USED_RUNS).map(|_| Ok(run(stead, &plain)?.0));
    let mut used = used.collect::<anyhow::Result<Vec<_>>>()?.split_off(USED_RUNS / 2);
    report::print(
        "stead_run_trivial",
        &json!({
            "cold_ms": report::ms(cold),
            "executed_p50_ms": report::ms(report::percentile(&mut executed, 0.5)),
            "executed_p90_ms": report::ms(report::percentile(&mut executed, 0.9)),
            "executed_in_a_used_state_p50_ms": report::ms(report::percentile(&mut used, 0.5)),
            "first_cached_ms": report::ms(fill),
            "first_cached_in_another_state_ms": report::ms(again),
            "cached_p50_ms": report::ms(report::percentile(&mut hits, 0.5)),
            "cached_p90_ms": report::ms(report::percentile(&mut hits, 0.9)),
            "budget_executed_ms": 150,
            "budget_cached_ms": 100,
        }),
    );
    Ok(())
}

/// Times a run of 1,000 `true` jobs, executed and cached, against a bare loop of `bash -e`.
pub(crate) fn thousand_jobs(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let jobs = KEYS * LEGS;
    let bare = bare_loop(jobs)?;
    let plain = project(scratch, "thousand", "      - run: 'true'\n", KEYS, LEGS)?;
    run(stead, &plain)?;
    let (executed, summary) = run(stead, &plain)?;
    anyhow::ensure!(summary["jobs"]["succeeded"] == jobs, "not all jobs succeeded: {summary}");
    let cached = project(scratch, "thousand-cached", CACHED_STEP, KEYS, LEGS)?;
    run(stead, &cached)?;
    let (hit, summary) = run(stead, &cached)?;
    anyhow::ensure!(summary["cacheable"]["executed"] == 0, "a hit was executed: {summary}");
    let per_second = |wall: Duration| report::rounded(jobs as f64 / wall.as_secs_f64());
    report::print(
        "run_of_1000_jobs",
        &json!({
            "bare_bash_per_s": per_second(bare),
            "executed_ms": report::ms(executed),
            "executed_per_s": per_second(executed),
            "ratio_to_bare": report::rounded(bare.as_secs_f64() / executed.as_secs_f64()),
            "budget_ratio_to_bare": 0.5,
            "cached_ms": report::ms(hit),
            "budget_cached_ms": 500,
        }),
    );
    Ok(())
}

/// Compares an uncached run of 20 jobs on an idle disk with the same run while the kernel writes a
/// build's output to that disk.
pub(crate) fn during_disk_writeback(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let mut times = [Vec::new(), Vec::new()];
    for sample in 0..2 * SAMPLES {
        let dir =
            project(scratch, "beside-a-build", &format!("      - run: echo {sample}\n"), 1, 20)?;
        let mut built = tempfile::tempfile_in(scratch)?;
        nix::unistd::syncfs(&built)?;
        let mib = vec![0x5a; 1 << 20];
        (0..sample % 2 * BUILT_MIB).try_for_each(|_| built.write_all(&mib))?;
        times[sample % 2].push(run(stead, &dir)?.0);
    }
    let [alone, beside] = times.map(|mut all| report::percentile(&mut all, 0.5));
    let figures = json!({
        "unwritten_mib": BUILT_MIB,
        "alone_ms": report::ms(alone),
        "beside_ms": report::ms(beside),
        "ratio_to_alone": report::rounded(beside.as_secs_f64() / alone.as_secs_f64()),
    });
    report::print("run_beside_a_build", &figures);
    Ok(())
}

const CACHED_STEP: &str = "      - run: 'true'\n        x-steading: {cache: true}\n";

/// Creates a project with one workflow of `keys` × `legs` jobs that each run `step`.
fn project(
    scratch: &Path,
    name: &str,
    step: &str,
    keys: usize,
    legs: usize,
) -> anyhow::Result<std::path::PathBuf> {
    let dir = scratch.join(name);
    let pipelines = dir.join(".steading/pipelines");
    std::fs::create_dir_all(&pipelines)?;
    let mut text = String::from("on: push\njobs:\n");
    for key in 0..keys {
        text.push_str(&format!("  job{key}:\n    runs-on: ubuntu-latest\n"));
        if legs > 1 {
            let list: Vec<String> = (0..legs).map(|leg| leg.to_string()).collect();
            text.push_str(&format!("    strategy: {{matrix: {{leg: [{}]}}}}\n", list.join(", ")));
        }
        text.push_str("    steps:\n");
        text.push_str(step);
    }
    std::fs::write(pipelines.join("main.yml"), text)?;
    Ok(dir)
}

/// Runs the workflow in `dir`. Returns the wall-clock time of the process and its JSON summary.
fn run(stead: &Path, dir: &Path) -> anyhow::Result<(Duration, Value)> {
    let start = Instant::now();
    let out = Command::new(stead)
        .args(["run", "--json"])
        .arg(dir)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("run `{}`", stead.display()))?;
    let wall = start.elapsed();
    anyhow::ensure!(
        out.status.success(),
        "`stead run` failed: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok((wall, serde_json::from_slice(&out.stdout).context("read the summary")?))
}

/// Times `count` executions of `bash -e SCRIPT`, with one sequential loop per core.
pub(crate) fn bare_loop(count: usize) -> anyhow::Result<Duration> {
    let script = tempfile::NamedTempFile::new()?;
    std::fs::write(script.path(), "true\n")?;
    let cores = std::thread::available_parallelism()?.get();
    let start = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores)
            .map(|core| {
                let script = script.path();
                scope.spawn(move || -> anyhow::Result<()> {
                    for _ in (core..count).step_by(cores) {
                        let status = Command::new("bash").arg("-e").arg(script).status()?;
                        anyhow::ensure!(status.success(), "`bash -e` failed");
                    }
                    Ok(())
                })
            })
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| Err(anyhow::anyhow!("the loop panicked")))
        })
    })?;
    Ok(start.elapsed())
}
