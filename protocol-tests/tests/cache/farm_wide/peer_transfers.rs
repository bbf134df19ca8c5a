//! Tests blob transfers between real agents over mTLS. The tests in `steading-cas` simulate peers
//! that hang, send slowly or send wrong data.

use std::io::{Read as _, Write as _};
use std::path::Path;

use nix::sys::signal::Signal;
use steading_cas::hash::digest_of;
use steading_cas::peer::{self, PeerClient, PeerError};
use steading_model::{DigestFunction, Space};
use steading_proto::tls;
use steading_protocol_tests::port_allocation::unique_loopback_address;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::{Process, wait_for};

use super::submit;
use crate::STEAD;

const CLOCK_PAUSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
const FILES: u64 = 18;
const FILE_BYTES: u64 = 1 << 20;

const PIPELINE: &str = "on: push
jobs:
  read:
    runs-on: ${{ vars.AGENT }}
    steps:
      - uses: actions/checkout@v4
      - run: sha256sum --quiet -c sums
";

#[test]
fn new_agents_fetch_from_peers_and_tolerate_peer_and_leader_failures() {
    let mut cluster = Cluster::without_agents(STEAD, 3);
    let project = cluster.farm().project("web", PIPELINE, &[]);
    let line = |number: u64| format!("head -c {FILE_BYTES} /dev/urandom > f{number}");
    let script = (0..FILES).map(line).collect::<Vec<_>>().join(";") + "; sha256sum f* > sums";
    assert!(
        std::process::Command::new("sh")
            .args(["-c", &script])
            .current_dir(&project)
            .status()
            .expect("sh")
            .success()
    );
    let all = FILES * FILE_BYTES;

    // Starts an agent that fetches the blobs, checks that it serves them to a peer, and returns it.
    // This takes up to 20 tries, because a peer may respond too late on a busy machine, and a new
    // leader may not know any peers yet.
    let only_holder = |cluster: &Cluster, name: &str| {
        let served = (0..20).map(|number| format!("{name}{number}")).find_map(|name| {
            let (holder, from_peers) = fetch(cluster, &project, &name, &[]);
            assert_eq!(from_peers, 0, "nobody has it");
            let (_, from_peers) = fetch(cluster, &project, &format!("after-{name}"), &[]);
            (from_peers > 0).then_some((holder, name))
        });
        served.unwrap_or_else(|| panic!("no `{name}` serves anybody\n{}", cluster.logs()))
    };
    let (first, name) = only_holder(&cluster, "first");
    assert_eq!(fetch(&cluster, &project, "zoned", &["--zone", "b"]).1, 0, "not from another zone");

    first.signal(Signal::SIGSTOP);
    assert_eq!(fetch(&cluster, &project, "beside-a-hung-one", &[]).1, 0);
    first.signal(Signal::SIGCONT);

    // Delete half of the peer's blobs and corrupt one.
    let store = cluster.farm().dir().join(name).join("cas/blobs/@1/blake3");
    for number in 0..=FILES / 2 {
        let digest = digest_of(
            DigestFunction::Blake3,
            &std::fs::read(project.join(format!("f{number}"))).expect("read"),
        );
        let file =
            store.join(&digest.hash_hex()[..2]).join(format!("{}-{FILE_BYTES}", digest.hash_hex()));
        std::fs::remove_file(&file).expect("it has it");
        (number == 0)
            .then(|| std::fs::write(&file, vec![0; FILE_BYTES as usize]).expect("spoil it"));
    }
    assert!(fetch(&cluster, &project, "beside-a-poor-one", &[]).1 < all / 2);

    // Kill the peer before the leader. The next leader may remember the peer from an earlier term,
    // and would direct agents to it.
    first.kill_9();
    let leader = cluster.leader();
    cluster.kill_9(leader);
    let (holder, _) = only_holder(&cluster, "under-a-new-leader");
    holder.kill_9();
    fetch(&cluster, &project, "beside-a-dead-one", &[]);
}

#[test]
fn agent_advertises_existing_blobs_once_a_job_uses_them() {
    if !super::can_cache_steps() {
        return;
    }
    let cluster = Cluster::without_agents(STEAD, 1);
    let size = FILES * FILE_BYTES;
    let head = PIPELINE.split("      - ").next().expect("all but the steps");
    let cache = "x-steading: {cache: {inputs: [], outputs: [big]}}";
    let layer = format!("{head}      - run: head -c {size} /dev/urandom > big\n        {cache}\n");
    let source = format!("{head}      - uses: actions/checkout@v4\n");
    let big = "x".repeat(size as usize);
    for (name, pipeline, files) in
        [("layer", layer, &[][..]), ("source", source, &[("big", &*big)])]
    {
        let project = cluster.farm().project(&format!("of-{name}"), &pipeline, files);
        let run = || submit(&cluster, &project, &["--var", &format!("AGENT={name}")]);
        // Fill the agent's store while it runs without `--cache-listen`. As after an election, the
        // leader then has no record of the agent's blobs.
        let quiet = cluster.start_agent(name, 1, &["--labels", name]);
        run();
        quiet.terminate();
        let _warm =
            cluster.start_agent(name, 1, &["--labels", name, "--cache-listen", "0.0.0.0:0"]);
        // Try up to 20 times, because the peer may respond too late on a busy machine. Each
        // fetching agent exits before the next one starts.
        let is_served = |number| {
            run();
            fetch(&cluster, &project, &format!("{name}{number}"), &[]).1 >= size
        };
        assert!((0..20).any(is_served), "{name}\n{}", cluster.logs());
    }
}

#[test]
fn a_holder_serves_its_projects_blobs_to_the_agent_of_the_ticket_and_to_nobody_else() {
    let cluster = Cluster::without_agents(STEAD, 1);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    tls::install_crypto_provider();
    let member = async |role: &str, name: &str| {
        let token = cluster.token(&["--role", role, "--name", name]).parse().expect("a token");
        let dir = cluster.farm().dir().join(format!("{role}-{name}"));
        tls::join(&[cluster.endpoint(0)], &token, name, &dir, Vec::new())
            .await
            .expect("join")
            .identity
    };
    runtime.block_on(Box::pin(async {
        let options = steading_cas::StoreOptions { bytes_max: 1 << 20, durable: false };
        let store = steading_cas::Store::open(&cluster.farm().dir().join("store"), options)
            .expect("a store");
        let [web, shop] = [1, 2].map(Space::from_number);
        let digest = store.for_space(web).put(DigestFunction::Blake3, b"web's").expect("put");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let endpoint = format!("https://{}", listener.local_addr().expect("an address"));
        let mut serving = tokio::task::JoinSet::new();
        serving.spawn(peer::serve_peers(
            listener,
            member("agent", "holder").await,
            store.clone(),
            [7; 32],
        ));

        let (asker, other, person) =
            (member("agent", "a").await, member("agent", "b").await, member("client", "a").await);
        let now = std::time::UNIX_EPOCH.elapsed().expect("a time").as_millis() as u64;
        let ticket = |key, space, at| peer::ticket(&[key; 32], space, "a", at);
        let good = ticket(7, web, now);
        for (story, who, holder, ticket, want) in [
            ("its own ticket", &asker, "holder", good.clone(), "found"),
            ("another project's digest", &asker, "holder", ticket(7, shop, now), "not there"),
            (
                "made over for that project",
                &asker,
                "holder",
                ticket(7, shop, now).replace("@2", "@1"),
                "refused",
            ),
            ("over", &asker, "holder", ticket(7, web, now - 600_001), "refused"),
            ("of an earlier start", &asker, "holder", ticket(8, web, now), "refused"),
            ("none", &asker, "holder", "@1".to_owned(), "refused"),
            ("another agent's", &other, "holder", good.clone(), "refused"),
            ("a person of that name", &person, "holder", good.clone(), "no connection"),
            ("another agent listens there", &asker, "b", good.clone(), "no connection"),
        ] {
            let lines = PeerClient::to_agent(&endpoint, holder, who.clone(), ticket);
            let (own, mut wanted) = (store.for_space(Space::from_number(3)), vec![digest]);
            // Tokio's paused clock does not advance while a blocking task runs, so no timeout can
            // fire on a busy machine.
            tokio::time::pause();
            let (done, waits) = std::sync::mpsc::sync_channel::<()>(0);
            let stands =
                tokio::task::spawn_blocking(move || waits.recv_timeout(CLOCK_PAUSE_TIMEOUT));
            let got = match lines.fetch(&own, DigestFunction::Blake3, &mut wanted, || ()).await {
                Ok(()) if wanted.is_empty() => "found",
                Ok(()) => "not there",
                Err(PeerError::Denied) => "refused",
                Err(PeerError::Unreachable) => "no connection",
                Err(other) => panic!("{story}: {other:?}"),
            };
            tokio::time::resume();
            drop((done, stands));
            assert_eq!(got, want, "{story}");
        }
        let as_coordinator = tls::dial_stream(&endpoint, &asker).await;
        assert!(as_coordinator.is_err(), "an agent passes for no coordinator");
    }));
}

/// Starts a new agent and has it check out the project. Returns the agent and the number of bytes
/// that it fetched from peers.
fn fetch(cluster: &Cluster, project: &Path, name: &str, more: &[&str]) -> (Process, u64) {
    let metrics = format!("{}:0", unique_loopback_address());
    let own = ["--labels", name, "--cache-listen", "0.0.0.0:0", "--metrics", &metrics];
    let agent = cluster.start_agent(name, 1, &[&own, more].concat());
    wait_for("the agent", || cluster.farm().log(name).contains("connected as"));
    submit(cluster, project, &["--var", &format!("AGENT={name}")]);
    let log = cluster.farm().log(name);
    let address = log.split("http://").nth(1).and_then(|it| it.split(['/', '\n']).next());
    let mut stream =
        std::net::TcpStream::connect(address.expect("it says where")).expect("connect");
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("ask");
    let mut shown = String::new();
    stream.read_to_string(&mut shown).expect("an answer");
    let from = |whom: &str| {
        let name = format!("steading_agent_fetched_bytes_total{{from=\"{whom}\"}} ");
        shown.lines().find_map(|it| it.strip_prefix(&name)?.parse().ok()).unwrap_or(0_u64)
    };
    let all = from("peer") + from("coordinator");
    assert!(
        (FILES * FILE_BYTES..(FILES + 1) * FILE_BYTES).contains(&all),
        "each blob once: {shown}"
    );
    (agent, from("peer"))
}
