//! Compares trivial jobs on an agent that isolates them with the same jobs under `--user self`.
//!
//! An agent prepares a slot's namespaces after the slot's previous job. A job on an idle agent
//! therefore does not wait for them, while jobs that run back to back do. Both cases are measured.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use steading_proto::v1::pipelines_client::PipelinesClient;
use tonic::transport::Channel;

use crate::report;
use crate::submit_latency::{Process, connect, process, run_to_success};

/// The pause before each sample, in which both agents become idle.
const IDLE_TIME: Duration = Duration::from_millis(250);

/// Timeout for one run.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the time per job on both farms, which alternate.
pub(super) async fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let mut farms = [
        Farm::start(stead, scratch, "per-slot").await?,
        Farm::start(stead, scratch, "self").await?,
    ];
    // An agent that lacks a capability falls back to less isolation, which would look fast.
    let host_network = std::fs::read_link("/proc/thread-self/ns/net")?;
    let check =
        format!("sudo true && test $(readlink /proc/self/ns/net) != '{}'", host_network.display());
    farms[0].run(1, &check).await.context("the agent does not isolate jobs; run `stead doctor`")?;

    for (name, jobs, samples) in
        [("isolation_idle_agent", 1, 40), ("isolation_back_to_back", 100, 7)]
    {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..=samples {
            for (farm, times) in farms.iter_mut().zip(&mut times) {
                tokio::time::sleep(IDLE_TIME).await;
                times.push(farm.run(jobs, "true").await? / jobs);
            }
        }
        // The first sample is a warm-up.
        let [isolated, shared] = times.map(|mut all| report::percentile(&mut all[1..], 0.5));
        let figures = json!({
            "isolated_per_job_ms": report::ms(isolated),
            "user_self_per_job_ms": report::ms(shared),
            "added_ms": report::rounded(report::ms(isolated) - report::ms(shared)),
            "budget_added_ms": 10,
            "samples": samples,
        });
        report::print(name, &figures);
    }
    Ok(())
}

/// A coordinator and an agent with one slot.
struct Farm {
    client: PipelinesClient<Channel>,
    runs: u32,
    _processes: [Process; 2],
    _socket_dir: tempfile::TempDir,
}

impl Farm {
    /// `user` is the value of the agent's `--user`.
    async fn start(stead: &Path, scratch: &Path, user: &str) -> anyhow::Result<Self> {
        // Unix socket paths are limited to 108 bytes, and the scratch directory's path may be longer.
        let socket_dir = tempfile::tempdir()?;
        let socket = socket_dir.path().join("s");
        let endpoint = format!("unix:{}", socket.display());
        let args = ["coordinator", "--listen", &endpoint];
        let coordinator = process(stead, &args, scratch, &format!("{user}-coordinator"))?;
        let client = PipelinesClient::new(connect(socket).await?);
        let args =
            ["agent", "--slots=1", "--containers=off", "--user", user, "--coordinator", &endpoint];
        let agent = process(stead, &args, scratch, &format!("{user}-agent"))?;
        Ok(Self { client, runs: 0, _processes: [agent, coordinator], _socket_dir: socket_dir })
    }

    /// Runs a matrix of `jobs` jobs, and returns the time from its submission to its end.
    async fn run(&mut self, jobs: u32, script: &str) -> anyhow::Result<Duration> {
        let job = json!({
            "runs-on": "ubuntu-latest",
            "strategy": {"matrix": {"leg": Vec::from_iter(0..jobs)}},
            "steps": [{"run": script}],
        });
        let workflow = json!({"on": "push", "jobs": {"job": job}}).to_string();
        self.runs += 1;
        let start = Instant::now();
        let id = format!("bench-{}", self.runs);
        let run = run_to_success(&mut self.client, id, &workflow, HashMap::new());
        tokio::time::timeout(RUN_TIMEOUT, run).await.context("the run timed out")??;
        Ok(start.elapsed())
    }
}
