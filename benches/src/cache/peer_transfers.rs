//! Measures how fast an agent fetches directory trees from other agents, over mTLS on loopback.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use steading_cas::{
    ActionCache, ActionEntry, Blobs, PeerFault, Peers, RemoteBlobs, SourcePeer, TieredStore, peer,
    server, source,
};
use steading_model::{Digest, Space};
use steading_proto::tls::{self, Identity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::{Extensions, Status};

use super::{make_tree, output, printed_text, store};
use crate::report;
use crate::submit_latency::{Process, process};

const FILES: usize = 20_000;
const FILE_BYTES: usize = 100_000;
const ROUNDS: usize = 9;
const KEY: [u8; 32] = [7; 32];
pub(super) const CONNECTION_LIMITS: tls::ConnectionLimits =
    tls::ConnectionLimits { handshakes: 64, anonymous: 64, clients: 64 };

const AGENTS: usize = 20;
const CHECKOUT_FILES: usize = 5_000;

/// A coordinator process that serves TLS.
pub(super) struct Farm<'a> {
    stead: &'a Path,
    scratch: &'a Path,
    endpoint: String,
    _coordinator: Process,
}

impl<'a> Farm<'a> {
    pub(super) async fn start(stead: &'a Path, scratch: &'a Path) -> anyhow::Result<Self> {
        tls::install_crypto_provider();
        let words = ["coordinator", "--listen", "https://127.0.0.1:0"];
        let coordinator = process(stead, &words, scratch, "c")?;
        let endpoint =
            format!("https://{}", printed_text(scratch, "c", "listening on https://").await?);
        Ok(Self { stead, scratch, endpoint, _coordinator: coordinator })
    }

    /// Runs a `stead` command through the coordinator's admin socket.
    fn stead(&self, words: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.stead);
        command.args(words).env("STEADING_COORDINATOR", "unix:c/admin.sock");
        output(command.current_dir(self.scratch))
    }

    pub(super) async fn agent(&self, name: &str) -> anyhow::Result<Arc<Identity>> {
        let token = self.stead(&["token", "create", "--role", "agent"])?.parse()?;
        let (endpoints, dir) = ([self.endpoint.clone()], self.scratch.join(name));
        Ok(tls::join(&endpoints, &token, name, &dir, Vec::new()).await?.identity)
    }
}

/// A fixed list of peers (name and endpoint) that is returned for every digest.
#[derive(Debug)]
struct FixedPeers(Vec<(&'static str, String)>, Arc<Identity>);

#[tonic::async_trait]
impl Peers for FixedPeers {
    async fn share(&self, _: Digest) -> Vec<SourcePeer> {
        let holder = |(name, endpoint): &(&str, String)| {
            let lines = peer::PeerClient::to_agent(endpoint, name, Arc::clone(&self.1), ticket());
            SourcePeer::new((*name).to_owned(), lines)
        };
        self.0.iter().map(holder).collect()
    }

    async fn report_fault(&self, _: &SourcePeer, _: PeerFault) {}
}

/// An access policy that lets every connected client read blobs.
#[derive(Debug)]
pub(super) struct OpenAccess;

#[tonic::async_trait]
impl server::Access for OpenAccess {
    async fn space(
        &self,
        _: &Extensions,
        _: &str,
        _: server::BlobOperation,
    ) -> Result<Space, Status> {
        Ok(Space::UNDIVIDED)
    }

    async fn read_scopes(&self, _: &Extensions, _: &str) -> Result<Vec<server::Scope>, Status> {
        Ok(Vec::new())
    }

    async fn authorize_write(
        &self,
        _: &Extensions,
        _: &str,
        _: &Digest,
    ) -> Result<server::WritePermit, Status> {
        Err(Status::permission_denied("no results are kept here"))
    }

    fn trusts(&self, _: &ActionEntry) -> bool {
        false
    }
}

fn ticket() -> String {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    peer::ticket(&KEY, Space::UNDIVIDED, "asker", now)
}

/// Times fetching a 2 GB tree into an empty store: from two peers, with two unresponsive peers, and
/// without peers.
///
/// The baselines are `cp -a` of the tree, and sending as many bytes through one connection. A third
/// baseline runs both at once. It approximates the total work of a peer transfer on one machine,
/// except for hashing.
///
/// The coordinator's blob service runs in this process and uses the same store as the peers.
pub(crate) async fn fetch(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let scratch = &tempfile::tempdir_in(scratch)?;
    let (scratch, dir) = (scratch.path(), scratch.path().join("tree"));
    let farm = Farm::start(stead, scratch).await?;
    make_tree(&dir, FILES, FILE_BYTES)?;
    let full = store(&scratch.join("full"))?;
    let root = source::snapshot(&full, &dir, &scratch.join("memo"))?.root;
    let (asker, cache) = (farm.agent("asker").await?, ActionCache::open(&full)?);
    let (mut serving, mut holders) = (JoinSet::new(), Vec::new());
    for name in ["a", "b"] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        holders.push((name, format!("https://{}", listener.local_addr()?)));
        serving.spawn(peer::serve_peers(listener, farm.agent(name).await?, full.clone(), KEY));
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("https://{}", listener.local_addr()?);
    let incoming =
        tls::accept(listener, Identity::load(&scratch.join("c/identity"))?, CONNECTION_LIMITS);
    let served =
        server::services(TieredStore::new(full, cache, None).untracked(), Arc::new(OpenAccess)).cas;
    let builder = tonic::transport::Server::builder()
        .initial_connection_window_size(tls::FlowWindows::FAST.connection);
    serving.spawn(async { _ = builder.serve_with_incoming(served, Box::pin(incoming)).await });
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let nowhere = format!("https://{}", silent.local_addr()?);
    let ways = [holders, vec![("a", nowhere.clone()), ("b", nowhere)], Vec::new()];

    let fresh = scratch.join("fresh");
    // Read the source files into the page cache, for `cp` and the peers alike. The kernel may have
    // evicted them since the last round.
    let clear = |source: &str| {
        let script =
            format!("rm -rf fresh; sync; find {source} -type f -exec cat {{}} + >/dev/null");
        output(Command::new("sh").args(["-c", &script]).current_dir(scratch))
    };
    let mut times = [const { Vec::new() }; 6];
    for round in 0..ROUNDS {
        // Rotate the order of the variants. The first variant of a round runs right after the
        // baselines have read other files, which can skew its time.
        for turn in (round..).take(ways.len()).map(|turn| turn % ways.len()) {
            let (way, times) = (&ways[turn], &mut times[turn]);
            clear("full")?;
            let channel = tls::channel(&endpoint, Arc::clone(&asker))?;
            let blobs = Blobs::Tiered {
                local: store(&fresh)?,
                remote: RemoteBlobs::new(channel, String::new()),
            };
            let blobs = blobs.with_peers(Arc::new(FixedPeers(way.clone(), Arc::clone(&asker))));
            let began = Instant::now();
            // Fetch in a spawned task, as a job does. This thread is outside the runtime, so every
            // frame would have to wake it.
            let fetch = async move { blobs.fetch_tree(&root).await.map(|_| blobs) };
            let _blobs = JoinSet::from_iter([Box::pin(fetch)]).join_all().await.remove(0)?;
            times.push(began.elapsed());
        }
        clear("tree")?;
        let began = Instant::now();
        output(Command::new("cp").arg("-a").args([&dir, &fresh]))?;
        times[3].push(began.elapsed());
        times[4].push(Box::pin(stream(&farm, &asker)).await?);
        clear("tree")?;
        let began = Instant::now();
        let mut copying =
            tokio::process::Command::new("cp").arg("-a").args([&dir, &fresh]).spawn()?;
        Box::pin(stream(&farm, &asker)).await?;
        anyhow::ensure!(copying.wait().await?.success(), "`cp` failed");
        times[5].push(began.elapsed());
    }
    let of_round = |at: usize| times[3][at].max(times[4][at]).div_duration_f64(times[0][at]);
    let rounds = Vec::from_iter((0..ROUNDS).map(of_round).map(report::rounded));
    let [peers, silent, alone, copy, wire, both] =
        times.each_mut().map(|it| report::percentile(it, 0.5));
    report::print(
        "tree_of_2_gb",
        &json!({
            "two_peers_p50_ms": report::ms(peers),
            "cp_a_p50_ms": report::ms(copy),
            "loopback_mtls_p50_ms": report::ms(wire),
            "speed_ratio": report::rounded(copy.max(wire).div_duration_f64(peers)),
            "speed_ratio_by_round": rounds,
            "budget_speed_ratio": 0.7,
            "cp_a_beside_mtls_p50_ms": report::ms(both),
            "speed_ratio_of_those_two": report::rounded(copy.max(wire).div_duration_f64(both)),
            "no_peer_in_reach_p50_ms": report::ms(silent),
            "without_peers_p50_ms": report::ms(alone),
            "out_of_reach_ratio": report::rounded(silent.div_duration_f64(alone)),
            "budget_out_of_reach_ratio": 1.1,
        }),
    );
    Ok(())
}

/// Times sending as many bytes as the tree contains over one mTLS connection, without disk I/O.
async fn stream(farm: &Farm<'_>, asker: &Identity) -> anyhow::Result<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("https://{}", listener.local_addr()?);
    let identity = Identity::load(&farm.scratch.join("c/identity"))?;
    let mut sending = JoinSet::new();
    sending.spawn(async move {
        let accepted = Box::pin(tls::accept(listener, identity, CONNECTION_LIMITS)).next().await;
        let (mut to, bytes) = (accepted.context("nobody came")??, vec![1; FILE_BYTES]);
        for _ in 0..FILES {
            to.write_all(&bytes).await?;
        }
        anyhow::Ok((to.flush().await?, to))
    });
    let (mut from, mut bytes) = (tls::dial_stream(&endpoint, asker).await?, vec![0; FILE_BYTES]);
    let began = Instant::now();
    for _ in 0..FILES {
        from.read_exact(&mut bytes).await?;
    }
    Ok(began.elapsed())
}

/// Has twenty new agents check out the same 500 MB at once, and reports the share of bytes that the
/// coordinator sent. Without peer transfers, that share would be 100%.
pub(crate) async fn concurrent_checkouts(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let scratch = &tempfile::tempdir_in(scratch)?;
    let (scratch, project) = (scratch.path(), scratch.path().join("project"));
    let farm = Farm::start(stead, scratch).await?;
    make_tree(&project, CHECKOUT_FILES, FILE_BYTES)?;
    let legs: Vec<usize> = (0..AGENTS).collect();
    let job =
        format!("runs-on: a${{{{ matrix.leg }}}}\n    strategy: {{matrix: {{leg: {legs:?}}}}}");
    let steps = "steps: [{uses: actions/checkout@v4}]";
    std::fs::write(
        project.join("ci.yml"),
        format!("on: push\njobs:\n  a:\n    {job}\n    {steps}\n"),
    )?;
    let mut agents = Vec::new();
    for name in legs.iter().map(|leg| format!("a{leg}")) {
        let token = farm.stead(&["token", "create", "--role", "agent"])?;
        let words = ["agent", "--user", "self", "--coordinator", &farm.endpoint, "--join", &token];
        let own = ["--name", &name, "--labels", &name];
        let listens = ["--cache-listen", "127.0.0.1:0", "--metrics", "127.0.0.1:0"];
        let agent = process(stead, &[&words[..], &own, &listens].concat(), scratch, &name)?;
        printed_text(scratch, &name, "connected as").await?;
        agents.push((agent, printed_text(scratch, &name, "http://").await?));
    }
    let began = Instant::now();
    let mut submit = Command::new(stead);
    submit.args([
        "submit",
        "ci.yml",
        "--source=.",
        "--wait",
        "--coordinator",
        "unix:../c/admin.sock",
    ]);
    output(submit.current_dir(&project))?;
    let (took, mut bytes) = (began.elapsed(), [0_u64; 2]);
    for (_, address) in &agents {
        let mut stream = TcpStream::connect(address.split('/').next().unwrap_or_default()).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut shown = String::new();
        stream.read_to_string(&mut shown).await?;
        for (from, sum) in ["coordinator", "peer"].into_iter().zip(&mut bytes) {
            let name = format!("steading_agent_fetched_bytes_total{{from=\"{from}\"}} ");
            *sum += shown.lines().find_map(|it| it.strip_prefix(&name)?.parse().ok()).unwrap_or(0);
        }
    }
    report::print(
        "twenty_agents_want_500_mb",
        &json!({
            "ms": report::ms(took),
            "from_coordinator_mb": bytes[0] / 1_000_000,
            "from_peers_mb": bytes[1] / 1_000_000,
            "coordinator_share": report::rounded(bytes[0] as f64 / (bytes[0] + bytes[1]) as f64),
            "budget_share": 0.5,
        }),
    );
    Ok(())
}
