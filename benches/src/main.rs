//! End-to-end benchmarks that print one JSON line per measurement.
//!
//! Results are reported with a baseline from the same run, such as the disk, the file system or a
//! bare shell. Machines are noisy, so only the ratios are comparable between them.
//!
//! `cargo run --release -p steading-benches -- [--stead PATH] [MEASURE…]`

mod act_comparison;
mod cache;
mod caches_and_artifacts;
mod consensus;
mod container_jobs;
mod disk_baseline;
mod job_placement;
mod local_runs;
mod metrics_scrape;
mod project_fairness;
mod report;
mod source_snapshot;
mod submit_latency;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Parser;

/// Measures the farm, and prints one JSON line a figure.
#[derive(Parser, Debug)]
struct Arguments {
    /// The `stead` to measure; the one beside this program unless said.
    #[arg(long)]
    stead: Option<PathBuf>,
    /// Where the data goes; its disk is what is measured.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Which measures: proposals, group, placement, latency, trivial, thousand, busy, tree,
    /// failover, restored, whole, artifact, scrape, turns, peers, lookups, steps, bucket, crowd, once, containers.
    /// All unless said, but the last four.
    measures: Vec<String>,
    /// What `containers` runs. It has `sh`, and is on the engine.
    #[arg(long, default_value = "busybox")]
    image: String,
    /// `act`, to compare `trivial` and `containers` with.
    #[arg(long)]
    act: Option<PathBuf>,
    /// For `bucket`: `http://HOST:PORT/BUCKET` of an S3 server.
    #[arg(long, default_value = "http://127.0.0.1:9000/bench")]
    bucket: String,
    /// Other REAPI caches to compare `lookups` with, each `NAME=http://HOST:PORT`.
    #[arg(long)]
    reapi: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let stead = match arguments.stead {
        Some(path) => path,
        None => std::env::current_exe()
            .context("find this program")?
            .parent()
            .context("find this program's folder")?
            .join("stead"),
    };
    let scratch = tempfile::Builder::new()
        .prefix(".steading-bench-")
        .tempdir_in(&arguments.dir)
        .with_context(|| format!("make a scratch folder in `{}`", arguments.dir.display()))?;
    let wants = |name: &str| {
        arguments.measures.is_empty() || arguments.measures.iter().any(|measure| measure == name)
    };
    let names = |name: &str| arguments.measures.iter().any(|measure| measure == name);
    let disk = disk_baseline::measure(scratch.path())?;
    report::print("disk", &disk.to_json());
    if wants("proposals") {
        consensus::raft_proposals::proposals(scratch.path())?;
    }
    if wants("group") {
        consensus::raft_group::measure(scratch.path(), &disk)?;
    }
    if wants("placement") {
        job_placement::measure()?;
    }
    if wants("tree") {
        source_snapshot::measure(scratch.path())?;
    }
    let needs_stead = [
        "latency",
        "trivial",
        "thousand",
        "busy",
        "failover",
        "restored",
        "whole",
        "artifact",
        "scrape",
        "turns",
        "containers",
        "peers",
        "lookups",
        "steps",
        "bucket",
        "crowd",
        "once",
    ];
    if needs_stead.iter().any(|name| wants(name)) {
        anyhow::ensure!(
            stead.exists(),
            "no `{}`: build it (`cargo build --release -p stead`) or name another with --stead",
            stead.display()
        );
    }
    let (stead, scratch) = (std::path::absolute(stead)?, std::path::absolute(scratch.path())?);
    let pair = arguments.act.as_deref().map(|act| act_comparison::ActComparison {
        stead: &stead,
        act,
        scratch: &scratch,
    });
    if wants("trivial") {
        local_runs::trivial(&stead, &scratch)?;
        pair.map_or(Ok(()), act_comparison::ActComparison::on_host)?;
    }
    if wants("latency") {
        submit_latency::submit_to_start(&stead, &scratch, &disk)?;
    }
    if wants("failover") {
        consensus::leader_failover::measure(&stead, &scratch)?;
    }
    if names("once") {
        consensus::leader_failover::step_deduplication(&stead, &scratch)?;
    }
    if wants("scrape") {
        metrics_scrape::measure(&stead, &scratch)?;
    }
    if wants("turns") {
        project_fairness::measure(&stead, &scratch)?;
    }
    if wants("restored") {
        caches_and_artifacts::cache_restore(&stead, &scratch)?;
    }
    if wants("whole") {
        caches_and_artifacts::whole_workspace_step(&stead, &scratch)?;
    }
    if wants("artifact") {
        caches_and_artifacts::artifact(&stead, &scratch)?;
    }
    if names("containers") {
        container_jobs::measure(&stead, &scratch, &arguments.image)?;
        pair.map_or(Ok(()), |pair| pair.in_containers(&arguments.image))?;
    }
    if wants("thousand") {
        local_runs::thousand_jobs(&stead, &scratch)?;
    }
    if wants("busy") {
        local_runs::during_disk_writeback(&stead, &scratch)?;
    }
    tokio::runtime::Runtime::new()?.block_on(Box::pin(async {
        if wants("peers") {
            cache::peer_transfers::fetch(&stead, &scratch).await?;
        }
        if wants("lookups") {
            cache::reapi_lookups::measure(&stead, &scratch, &arguments.reapi).await?;
        }
        if wants("steps") {
            cache::step_cache_hits::measure(&stead, &scratch).await?;
        }
        if names("bucket") {
            cache::s3_bucket::measure(&stead, &scratch, &arguments.bucket).await?;
        }
        if names("crowd") {
            cache::peer_transfers::concurrent_checkouts(&stead, &scratch).await?;
        }
        Ok(())
    }))
}
