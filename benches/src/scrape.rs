//! What it costs to be watched: the series of a coordinator and an agent, and the processor time of a
//! scrape, with 10,000 jobs of 500 projects in the queue, and when all of them have run.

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

use crate::farm::{EMPTY_ROOT, Process, connect, process};
use crate::report;

const PROJECTS: usize = 500;
const JOBS_PER_PROJECT: usize = 20;
const SCRAPES: u32 = 200;

/// How often Prometheus asks.
const SCRAPE_PERIOD: Duration = Duration::from_secs(15);

/// How long all jobs may take, and how often it is looked whether they are done.
const JOBS_MAX: Duration = Duration::from_secs(30 * 60);
const LOOK: Duration = Duration::from_millis(500);

pub(crate) fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(stead, scratch))
}

async fn run(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    // A Unix socket's path is 108 bytes at most, so it does not go into the scratch folder.
    let sockets = tempfile::tempdir()?;
    let at = format!("unix:{}/s", sockets.path().display());
    let start = |name: &'static str, words: &[&str]| {
        let words = [words, &["--metrics", "127.0.0.1:0"]].concat();
        anyhow::Ok(Watched { process: process(stead, &words, scratch, name)?, scratch, name })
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

struct Watched<'a> {
    process: Process,
    scratch: &'a Path,
    name: &'static str,
}

impl Watched<'_> {
    /// All that the process does meanwhile is counted, so the figure is an upper bound.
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
            tokio::time::sleep(LOOK).await;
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
