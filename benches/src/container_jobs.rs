//! Compares container jobs with `docker run`: the time to the first line of output, and the cost of
//! each additional step.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;

use crate::report;

/// Runs of each variant. The variants alternate.
const SAMPLES: usize = 11;
/// Number of additional steps in the long jobs.
const EXTRA_STEPS: usize = 100;

/// Runs the benchmark. `image` must be available locally and contain `sh`.
///
/// Every job gets its own network, so `docker run` gets one too.
pub(crate) fn measure(stead: &Path, scratch: &Path, image: &str) -> anyhow::Result<()> {
    let container = format!("    container: {image}\n");
    let job = |name: &str, with: &str, more: usize| project(scratch, name, with, more);
    let (host, host_long) = (job("host", "", 0)?, job("host-long", "", EXTRA_STEPS)?);
    let (inside, inside_long) =
        (job("inside", &container, 0)?, job("inside-long", &container, EXTRA_STEPS)?);
    let (mut began, mut docker) = (Vec::new(), Vec::new());
    let mut steps = [Vec::new(), Vec::new()];
    for _ in 0..SAMPLES {
        let (without, whole) = run(stead, &host)?;
        let (with, whole_inside) = run(stead, &inside)?;
        began.push(with.saturating_sub(without));
        docker.push(docker_run(image)?);
        for (at, dir, short) in [(0, &host_long, whole), (1, &inside_long, whole_inside)] {
            steps[at].push(run(stead, dir)?.1.saturating_sub(short) / EXTRA_STEPS as u32);
        }
    }
    let (began, docker) =
        (report::percentile(&mut began, 0.5), report::percentile(&mut docker, 0.5));
    let [on_host, in_container] = steps.map(|mut steps| report::percentile(&mut steps, 0.5));
    report::print(
        "job_container",
        &json!({
            "first_line_ms": report::ms(began),
            "docker_run_first_line_ms": report::ms(docker),
            "ratio_to_docker_run": report::rounded(began.as_secs_f64() / docker.as_secs_f64()),
            "budget_ratio": 1,
            "step_on_host_ms": report::ms(on_host),
            "step_in_container_ms": report::ms(in_container),
            "budget_step_more_ms": 5,
        }),
    );
    Ok(())
}

/// Creates a project with one job of `more + 1` steps that each print a line.
fn project(scratch: &Path, name: &str, with: &str, more: usize) -> anyhow::Result<PathBuf> {
    let dir = scratch.join(name);
    std::fs::create_dir_all(dir.join(".github/workflows"))?;
    let steps = "      - run: echo it runs\n".repeat(more + 1);
    let text =
        format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n{with}    steps:\n{steps}");
    std::fs::write(dir.join(".github/workflows/ci.yml"), text)?;
    Ok(dir)
}

/// Runs the workflow in `dir`. Returns the time to the first step's output and the total time.
fn run(stead: &Path, dir: &Path) -> anyhow::Result<(Duration, Duration)> {
    let mut command = Command::new(stead);
    command.args(["run", "--verbose"]).arg(dir);
    until_first_line(command)
}

/// Times creating a network and running `docker run` in it, up to the first line of output.
/// Removing the network is not timed.
fn docker_run(image: &str) -> anyhow::Result<Duration> {
    let network = format!("steading-bench-{}", std::process::id());
    let network_is = |verb: &str| {
        let done = Command::new("docker").args(["network", verb, &network]).output();
        anyhow::ensure!(done.context("run docker")?.status.success(), "no network can be made");
        Ok(())
    };
    let start = Instant::now();
    network_is("create")?;
    let made = start.elapsed();
    let mut command = Command::new("docker");
    command.args(["run", "--rm", "--network", &network, image, "sh", "-c", "echo it runs"]);
    let (first, _) = until_first_line(command)?;
    network_is("rm")?;
    Ok(made + first)
}

fn until_first_line(mut command: Command) -> anyhow::Result<(Duration, Duration)> {
    let start = Instant::now();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut first = None;
    for line in BufReader::new(child.stdout.take().context("its output")?).lines() {
        if line?.ends_with("it runs") {
            first.get_or_insert_with(|| start.elapsed());
        }
    }
    anyhow::ensure!(child.wait()?.success(), "{command:?} failed");
    Ok((first.context("it said nothing")?, start.elapsed()))
}
