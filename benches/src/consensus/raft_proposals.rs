//! Measures durable proposals per second through a single in-process Raft replica.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::json;
use steading_core::{NewAgent, Proposal};
use steading_model::{Provisioning, Resources};
use steading_raft::{Options, Replica, StartedReplica};
use tokio::sync::oneshot;

use crate::disk_baseline::{Probe, SAMPLES};
use crate::report;

/// Duration of the measurement for each client count.
const PERIOD: Duration = Duration::from_secs(3);

/// Consecutive samples of one variant before switching to the next. The variants alternate because
/// disk speed varies from second to second.
const BATCH_SIZE: usize = 50;

/// Prints proposals per second and latency with 1, 16 and 256 clients.
pub(crate) fn proposals(scratch: &Path) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    for clients in [1, 16, 256] {
        let dir = scratch.join(format!("replica-{clients}"));
        let StartedReplica { replica, thread, mut notices, .. } =
            Replica::start(Options::server(dir))?;
        let mut drain = tokio::task::JoinSet::new();
        drain.spawn_on(async move { while notices.recv().await.is_some() {} }, runtime.handle());
        if clients == 1 {
            let mut task = tokio::task::JoinSet::new();
            task.spawn_on(
                compare_with_fdatasync(replica.clone(), scratch.to_owned()),
                runtime.handle(),
            );
            runtime.block_on(task.join_all()).into_iter().collect::<anyhow::Result<()>>()?;
        }
        let mut samples = runtime.block_on(async {
            let deadline = Instant::now() + PERIOD;
            let mut set = tokio::task::JoinSet::new();
            for client in 0..clients {
                set.spawn(propose_until(replica.clone(), client, deadline));
            }
            set.join_all().await.concat()
        });
        replica.stop();
        thread.join()?;
        report::print(
            "durable_proposals",
            &json!({
                "clients": clients,
                "per_s": report::rounded(samples.len() as f64 / PERIOD.as_secs_f64()),
                "p50_ms": report::ms(report::percentile(&mut samples, 0.5)),
                "p99_ms": report::ms(report::percentile(&mut samples, 0.99)),
            }),
        );
    }
    Ok(())
}

/// Compares one client's proposal latency with two lower bounds: a direct fdatasync, and an
/// fdatasync delegated to another thread.
async fn compare_with_fdatasync(replica: Replica, dir: PathBuf) -> anyhow::Result<()> {
    let (mut here, mut there) = (Probe::overwriting(&dir)?, Probe::overwriting(&dir)?);
    let (ask, asked) = std::sync::mpsc::sync_channel::<oneshot::Sender<_>>(1);
    std::thread::Builder::new().spawn(move || {
        asked.iter().for_each(|answer| drop(answer.send(there.time())));
    })?;
    let mut times = [const { Vec::new() }; 3];
    for kind in (0..3 * SAMPLES).map(|sample| sample / BATCH_SIZE % 3) {
        let (proposal, (answer, answered)) = (register(0), oneshot::channel());
        let start = Instant::now();
        match kind {
            0 => _ = here.time()?,
            1 => {
                ask.send(answer)?;
                answered.await??;
            }
            _ => _ = replica.propose(proposal).await?,
        }
        times[kind].push(start.elapsed());
    }
    let [sync, handed, proposal] = times.map(|mut all| report::percentile(&mut all, 0.5));
    let over_sync = |it: Duration| report::rounded(it.as_secs_f64() / sync.as_secs_f64());
    let figures = json!({
        "p50_ms": report::ms(proposal),
        "fdatasync_ms": report::ms(sync),
        "p50_over_fdatasync": over_sync(proposal),
        "in_another_thread_over_fdatasync": over_sync(handed),
        "budget_over_fdatasync": 1.5,
    });
    report::print("durable_proposal", &figures);
    Ok(())
}

async fn propose_until(replica: Replica, client: usize, deadline: Instant) -> Vec<Duration> {
    let mut samples = Vec::new();
    while Instant::now() < deadline {
        let proposal = register(client);
        let start = Instant::now();
        replica.propose(proposal).await.expect("an agent may always register");
        samples.push(start.elapsed());
    }
    samples
}

/// Builds an agent registration, a small proposal that does not grow the state when repeated.
fn register(client: usize) -> Proposal {
    Proposal::RegisterAgent {
        agent: NewAgent {
            name: format!("agent-{client}"),
            pool: "bench".into(),
            provisioning: Provisioning::OnDemand,
            labels: vec!["linux".into()],
            slots: 1,
            resources: Resources::default(),
            cache_endpoint: String::new(),
            start: 0,
            properties: BTreeMap::new(),
        },
    }
}
