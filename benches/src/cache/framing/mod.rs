//! Compares the CAS's hand-written framing code with the library code that it replaces. Such code
//! is worth its lines only while it saves about 15% or more.
//!
//! The client and the server both run in this process and communicate over loopback, so the CPU
//! time covers both ends. Downloaded blobs are not written to disk.

mod batch_reads;
mod socket_writes;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use serde_json::json;
use steading_cas::{ActionCache, Store, TieredStore, server};
use steading_model::Digest;
use steading_model::DigestFunction::Blake3;
use tokio::task::JoinSet;

use super::peer_transfers::OpenAccess;
use super::{random_blobs, store};
use crate::report;

/// Measured rounds of each comparison, after one warm-up round. A round samples both variants.
const ROUNDS: usize = 13;

/// How long one sample keeps starting requests.
const SAMPLE_DURATION: Duration = Duration::from_millis(200);

/// Timeout for the last requests of a sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs every comparison, which takes about 24 seconds.
pub(crate) async fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir_in(scratch)?;
    let store = store(&scratch.path().join("store"))?;
    let tiered = TieredStore::new(store.clone(), ActionCache::open(&store)?, None);
    let services = server::services(tiered, Arc::new(OpenAccess));
    Box::pin(batch_reads::measure(stead, scratch.path(), &store, &services)).await?;
    Box::pin(socket_writes::measure(&store, &services)).await?;
    Ok(())
}

/// A request that can be repeated. It fails unless all of the requested bytes arrive.
trait Download: Clone + Send + 'static {
    fn run(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// One line of the report.
struct Comparison {
    /// The module under test.
    piece: &'static str,
    workload: &'static str,
    /// Number of requests in flight.
    concurrency: usize,
}

/// The duration and the CPU time of a sample, each divided by its number of requests.
#[derive(Clone, Copy)]
struct Cost {
    time: Duration,
    cpu: Duration,
}

impl Comparison {
    /// Samples both variants in turn and prints their medians. A ratio below 1 favors `private`.
    async fn run(&self, private: impl Download, plain: impl Download) -> anyhow::Result<()> {
        let mut rounds = Vec::new();
        for round in 0..=ROUNDS {
            // Alternate the order, so that neither variant always follows the other.
            rounds.push(if round % 2 == 0 {
                [self.sample(&private).await?, self.sample(&plain).await?]
            } else {
                let plain = self.sample(&plain).await?;
                [self.sample(&private).await?, plain]
            });
        }
        let rounds = &rounds[1..];
        let medians = |field: fn(Cost) -> Duration| {
            [0, 1].map(|variant| {
                let samples = rounds.iter().map(|round| field(round[variant]));
                report::percentile(&mut Vec::from_iter(samples), 0.5)
            })
        };
        let (time, cpu) = (medians(|cost| cost.time), medians(|cost| cost.cpu));
        let ratio =
            |[private, plain]: [Duration; 2]| report::rounded(private.div_duration_f64(plain));
        let by_round = rounds.iter().map(|round| ratio(round.map(|cost| cost.time)));
        let micros = |duration: Duration| report::rounded(duration.as_secs_f64() * 1e6);
        let figures = json!({
            "piece": self.piece,
            "workload": self.workload,
            "private_p50_us": micros(time[0]),
            "plain_p50_us": micros(time[1]),
            "time_ratio": ratio(time),
            "private_cpu_p50_us": micros(cpu[0]),
            "plain_cpu_p50_us": micros(cpu[1]),
            "cpu_ratio": ratio(cpu),
            "time_ratio_by_round": Vec::from_iter(by_round),
        });
        report::print("framing", &figures);
        Ok(())
    }

    async fn sample(&self, download: &impl Download) -> anyhow::Result<Cost> {
        let (began, cpu_before, mut clients) = (Instant::now(), cpu_time()?, JoinSet::new());
        for _ in 0..self.concurrency {
            let mut download = download.clone();
            clients.spawn(async move {
                let mut requests = 0_u32;
                while requests == 0 || began.elapsed() < SAMPLE_DURATION {
                    download.run().await?;
                    requests += 1;
                }
                anyhow::Ok(requests)
            });
        }
        let counts = tokio::time::timeout(SAMPLE_TIMEOUT, clients.join_all()).await?;
        let requests: u32 = counts.into_iter().sum::<anyhow::Result<_>>()?;
        Ok(Cost { time: began.elapsed() / requests, cpu: (cpu_time()? - cpu_before) / requests })
    }
}

/// Stores `count` incompressible blobs of `bytes` bytes each.
fn put_blobs(store: &Store, count: usize, bytes: usize) -> anyhow::Result<Vec<Digest>> {
    random_blobs(bytes)?.take(count).map(|blob| Ok(store.put(Blake3, &blob)?)).collect()
}

/// Returns the user and system time of all threads of this process.
fn cpu_time() -> nix::Result<Duration> {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(Duration::from)
}
