//! Measures the number of metric series and the CPU time per scrape, for a coordinator and an
//! agent.
//!
//! The coordinator is measured with 10,000 queued jobs from 500 projects. Both processes are
//! measured after all jobs have run.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::time::clock_getcpuclockid;
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;

use crate::report;
use crate::submit_latency::{EMPTY_ROOT, Process, connect, process};

const PROJECTS: usize = 500;
const JOBS_PER_PROJECT: usize = 20;
const SCRAPES: u32 = 200;

/// The Prometheus scrape interval that the CPU budget assumes.
const SCRAPE_PERIOD: Duration = Duration::from_secs(15);

/// Timeout for all jobs to finish.
const JOBS_MAX: Duration = Duration::from_secs(30 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(stead, scratch))
}

async fn run(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    // Unix socket paths are limited to 108 bytes, and the scratch directory's path may be longer.
    let sockets = tempfile::tempdir()?;
    let at = format!("unix:{}/s", sockets.path().display());
    let start = |name: &'static str, words: &[&str]| {
        let words = [words, &["--metrics", "127.0.0.1:0"]].concat();
        anyhow::Ok(ScrapeTarget { process: process(stead, &words, scratch, name)?, scratch, name })
    };
    let coordinator = start("watched-coordinator", &["coordinator", "--listen", &at])?;
    let mut client = PipelinesClient::new(connect(sockets.path().join("s")).await?);
    let legs: Vec<usize> = (0..JOBS_PER_PROJECT).collect();
    for project in 0..PROJECTS {
        let job = format!("runs-on: ubuntu-latest, strategy: {{matrix: {{leg: {legs:?}}}}}");
        let request = v1::SubmitRequest {
            project: format!("project-{project}"),
            request_id: format!("bench-{project}"),
            file: ".github/workflows/bench.yml".into(),
            pipeline: format!(
                "on: push\njobs: {{j{project}: {{{job}, steps: [{{run: 'true'}}]}}}}"
            )
            .into(),
            source_digest: EMPTY_ROOT.into(),
            event_name: "push".into(),
            ..Default::default()
        };
        client.submit(request).await?;
    }
    let jobs = PROJECTS * JOBS_PER_PROJECT;
    coordinator.wait_for(&format!("steading_jobs_queued {jobs}")).await?;
    coordinator.report("all jobs queued")?;
    let agent = start("watched-agent", &["agent", "--user", "self", "--coordinator", &at])?;
    coordinator.wait_for(&format!("steading_runs_total{{result=\"success\"}} {PROJECTS}")).await?;
    [coordinator, agent].iter().try_for_each(|watched| watched.report("all jobs done"))
}

struct ScrapeTarget<'a> {
    process: Process,
    scratch: &'a Path,
    name: &'static str,
}

impl ScrapeTarget<'_> {
    /// Prints the series count and the CPU time per scrape. The time is an upper bound, because it
    /// includes all other work of the process.
    fn report(&self, when: &str) -> anyhow::Result<()> {
        let clock = clock_getcpuclockid(self.process.pid())?;
        let (before, mut text) = (Duration::from(clock.now()?), String::new());
        for _ in 0..SCRAPES {
            text = self.scrape()?;
        }
        let each = (Duration::from(clock.now()?) - before) / SCRAPES;
        let series = text.lines().filter(|line| line.starts_with("steading_")).count();
        let figures = json!({
            "process": self.name,
            "when": when,
            "series": series,
            "budget_series": 2_000,
            "cpu_ms": report::ms(each),
            "budget_cpu_ms": report::ms(SCRAPE_PERIOD / 100),
        });
        report::print("scrape", &figures);
        Ok(())
    }

    async fn wait_for(&self, line: &str) -> anyhow::Result<()> {
        let until = Instant::now() + JOBS_MAX;
        while !self.scrape()?.lines().any(|shown| shown == line) {
            ensure!(Instant::now() < until, "`{line}` is never shown");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn scrape(&self) -> anyhow::Result<String> {
        let log = fs::read_to_string(self.scratch.join(format!("{}.log", self.name)))?;
        let address = log
            .lines()
            .find_map(|line| line.strip_prefix("metrics on http://")?.strip_suffix("/metrics"));
        let mut stream =
            TcpStream::connect(address.context("it does not say where its metrics are")?)?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}
