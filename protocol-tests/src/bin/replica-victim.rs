//! A Raft replica process for crash tests. It prints the rows that it recovered, then one line per
//! acknowledged proposal, until the test kills it.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use steading_protocol_tests::replica_helpers::{register, registered};
use steading_raft::{Options, Replica, StartedReplica};
use tokio::task::JoinSet;

/// Number of clients that propose concurrently.
const CLIENTS: u64 = 4;

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().context("usage: replica-victim DIR LIFE")?);
    let life: u64 = args.next().context("usage: replica-victim DIR LIFE")?.parse()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(dir, life))
}

async fn serve(dir: PathBuf, life: u64) -> anyhow::Result<()> {
    let mut options = Options::embedded(dir);
    // Cover both storage modes. Six of every eight starts keep a checkpoint of the state, as a
    // server does. The other two keep none, as `stead run` does.
    options.keeps_image = life % 8 < 6;
    // Use small limits, so that every start creates log segments, checkpoints and snapshots.
    options.segment_bytes = 16 << 10;
    options.cadence.checkpoint_entries = 20;
    options.cadence.snapshot_bytes = 24 << 10;
    // Drop the receiver of the replica's notifications. The replica must keep working when nothing
    // reads them.
    let StartedReplica { replica, .. } = Replica::start(options)?;
    replica.read_barrier().await?;
    let mut lines = String::new();
    for agent in replica.view().agents() {
        lines.push_str(&format!("have {} {}\n", agent.definition.name, agent.id));
    }
    lines.push_str("go\n");
    print_atomically(&lines)?;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(propose(replica.clone(), life, client));
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    Ok(())
}

async fn propose(replica: Replica, life: u64, client: u64) -> anyhow::Result<()> {
    for number in 0u64.. {
        let name = format!("l{life}-c{client}-{number}");
        let effects = replica.propose(register(&name, 100)).await?;
        let id = registered(&effects).context("a registration answers with the agent")?;
        ensure!(replica.view().agent(id).is_some(), "an answer came before its view");
        print_atomically(&format!("ack {name} {id}\n"))?;
    }
    Ok(())
}

/// Prints `text` in a single write, so that a kill cannot leave a partial line.
fn print_atomically(text: &str) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    Ok(stdout.flush()?)
}
