//! Cache benchmarks: object store latency, transfers between agents, REAPI lookups, the step cache
//! and hand-written framing.

pub(crate) mod framing;
pub(crate) mod observed_steps;
pub(crate) mod peer_transfers;
pub(crate) mod reapi_lookups;
pub(crate) mod s3_bucket;
pub(crate) mod step_cache_hits;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use steading_cas::{Store, StoreOptions};

const FILES_PER_DIRECTORY: usize = 100;

/// Timeout for an expected line to appear in a process's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates `files` distinct, incompressible files of `bytes` bytes each.
fn make_tree(dir: &Path, files: usize, bytes: usize) -> anyhow::Result<()> {
    for (file, content) in random_blobs(bytes)?.take(files).enumerate() {
        let folder = dir.join(format!("{}", file / FILES_PER_DIRECTORY));
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join(file.to_string()), &content)?;
    }
    Ok(())
}

/// Returns an endless sequence of distinct, incompressible blobs of `bytes` bytes each.
fn random_blobs(bytes: usize) -> anyhow::Result<impl Iterator<Item = Vec<u8>>> {
    let mut state = std::time::UNIX_EPOCH.elapsed()?.as_nanos() as u64;
    Ok(std::iter::repeat_with(move || {
        let mut content = vec![0; bytes];
        for word in content.as_chunks_mut().0 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *word = (state ^ (state >> 32)).to_le_bytes();
        }
        content
    }))
}

/// Opens a blob store that, like an agent's store, does not sync its writes.
fn store(dir: &Path) -> anyhow::Result<Store> {
    Ok(Store::open(dir, StoreOptions { bytes_max: 100 << 30, durable: false })?)
}

/// Waits for `words` to appear in the log of process `name`, and returns the rest of that line.
async fn printed_text(scratch: &Path, name: &str, words: &str) -> anyhow::Result<String> {
    let until = Instant::now() + LOG_TIMEOUT;
    loop {
        let log = std::fs::read_to_string(scratch.join(format!("{name}.log")))?;
        if let Some((rest, _)) = log.split_once(words).and_then(|it| it.1.split_once('\n')) {
            return Ok(rest.to_owned());
        }
        anyhow::ensure!(Instant::now() < until, "{name} did not log `{words}`:\n{log}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs `command` and returns its trimmed stdout. Fails if the command exits with an error.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let out = command.output().with_context(|| format!("run {command:?}"))?;
    let [printed_text, warned] = [out.stdout, out.stderr].map(String::from_utf8);
    anyhow::ensure!(out.status.success(), "{command:?}: {}{}", printed_text?, warned?);
    Ok(printed_text?.trim().to_owned())
}
