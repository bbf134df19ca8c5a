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
mod isolation;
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

/// Runs Steading's benchmarks and prints one JSON line per measurement.
#[derive(Parser, Debug)]
struct Arguments {
    /// The `stead` binary to measure [default: the one in this binary's directory]
    #[arg(long)]
    stead: Option<PathBuf>,
    /// Directory for temporary data, which selects the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Benchmarks to run
    ///
    /// The default is all of: proposals, group, placement, latency, trivial, thousand, busy, tree,
    /// failover, restored, whole, artifact, scrape, turns, peers, lookups, steps, framing.
    ///
    /// These run only when named: bucket, crowd, once, containers, isolation (requires root),
    /// observed (requires cc, npm and GNU time).
    measures: Vec<String>,
    /// Image for `containers`; it must contain `sh` and be available locally
    #[arg(long, default_value = "busybox")]
    image: String,
    /// The `act` binary to compare `trivial` and `containers` with
    #[arg(long)]
    act: Option<PathBuf>,
    /// S3 bucket for `bucket`, as `http://HOST:PORT/BUCKET`
    #[arg(long, default_value = "http://127.0.0.1:9000/bench")]
    bucket: String,
    /// Another REAPI cache to compare `lookups` with, as `NAME=http://HOST:PORT` (repeatable)
    #[arg(long)]
    reapi: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let stead = match arguments.stead {
        Some(path) => path,
        None => std::env::current_exe()
            .context("cannot find this binary")?
            .parent()
            .context("cannot find this binary's directory")?
            .join("stead"),
    };
    let scratch = tempfile::Builder::new()
        .prefix(".steading-bench-")
        .tempdir_in(&arguments.dir)
        .with_context(|| {
            format!("cannot create a temporary directory in `{}`", arguments.dir.display())
        })?;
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
        "framing",
        "bucket",
        "crowd",
        "once",
        "isolation",
        "observed",
    ];
    if needs_stead.iter().any(|name| wants(name)) {
        anyhow::ensure!(
            stead.exists(),
            "`{}` does not exist; run `cargo build --release -p stead` or pass --stead",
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
    if names("isolation") {
        isolation::measure(&stead, &scratch)?;
    }
    if names("observed") {
        cache::observed_steps::measure(&stead, &scratch)?;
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
        if wants("framing") {
            cache::framing::measure(&stead, &scratch).await?;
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
