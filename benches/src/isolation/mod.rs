//! Measures what a job's namespaces cost: time per job, and network throughput.
//!
//! A thread with its own network namespace stands in for the host. The benchmark therefore changes
//! no interface or firewall rule of the machine, and sends no traffic to its network.

mod job_overhead;
mod throughput;

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use nix::sched::{CloneFlags, unshare};

/// Runs both benchmarks. Requires root and iproute2.
pub(crate) fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let host = scope.spawn(|| {
            enter_new_network()?;
            let server = throughput::Server::start()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(Box::pin(job_overhead::measure(stead, scratch)))?;
            throughput::measure(stead, scratch, &server)
        });
        host.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Moves this thread to a new network namespace, which its later threads and processes inherit.
fn enter_new_network() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)
        .context("cannot create a network namespace; run `isolation` as root")?;
    ip("link set lo up")
}

/// Runs `ip` with arguments that are separated by spaces.
fn ip(arguments: &str) -> anyhow::Result<()> {
    output(Command::new("ip").args(arguments.split(' '))).map(drop)
}

/// Runs a command that must succeed, and returns its standard output.
fn output(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let [out, err] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    anyhow::ensure!(output.status.success(), "{command:?} failed: {out}{err}");
    Ok(output.stdout)
}
