//! Tests of how an agent finds the leader and fails over to a new one.

use steading_proto::leader_hint::not_leader;

use super::*;

#[tokio::test]
async fn agent_moves_to_a_new_leader_with_its_running_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (mut old, mut new) = (Peer::start(&dir, "old"), Peer::start(&dir, "new"));
    old.leads(1);
    let mut agent = start_agent(&dir, &[&old, &new]);
    assert_eq!(old.hello().await, []);
    old.send(Say::Welcome(v1::Welcome::default())).await;
    let go = dir.path().join("go").display().to_string();
    old.offer(&format!("while [ ! -e {go} ]; do sleep 0.01; done")).await;
    let sequence = old.accepted().await;
    let (leases, refused) = (vec![lease(1)], Vec::new());
    old.send(Say::Renewed(v1::Renewed { sequence, leases, refused })).await;

    // Simulate a suspended old leader, whose connections stay open but silent.
    new.leads(2);
    assert_eq!(new.hello().await, [lease(1)]);
    // The agent ignores the old leader's later claim to its old term.
    old.leads(1);
    new.send(Say::Welcome(v1::Welcome { leases: vec![lease(1)], ..<_>::default() })).await;
    std::fs::write(&go, "").unwrap();
    assert!(matches!(new.event().await, Event::Completed(_)));
    stop(&mut agent).await;
}

#[tokio::test]
async fn a_hint_is_followed_to_a_coordinator_that_was_not_known() {
    let dir = tempfile::tempdir().unwrap();
    let (follower, mut leader) = (Peer::start(&dir, "follower"), Peer::start(&dir, "leader"));
    follower.state.lock().unwrap().refusal = Some(not_leader(Some(&leader.endpoint)));
    let mut agent = start_agent(&dir, &[&follower]);
    assert_eq!(leader.hello().await, []);
    stop(&mut agent).await;
}

#[tokio::test]
async fn unreachable_coordinator_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let (gone, mut there) = (Peer::start(&dir, "gone"), Peer::start(&dir, "there"));
    std::fs::remove_file(dir.path().join("gone")).unwrap();
    let mut agent = start_agent(&dir, &[&gone, &there]);
    assert_eq!(there.hello().await, []);
    stop(&mut agent).await;
}

#[tokio::test]
async fn agent_waits_longer_before_reconnecting_to_a_sole_coordinator() {
    let dir = tempfile::tempdir().unwrap();
    let mut only = Peer::start(&dir, "only");
    let mut agent = start_agent(&dir, &[&only]);
    only.hello().await;
    only.send(Say::Welcome(v1::Welcome::default())).await;
    let began = std::time::Instant::now();
    only.offer("sleep 600").await;
    only.accepted().await;
    assert_eq!(only.hello().await, [lease(1)]);
    assert!(began.elapsed().as_secs() >= 8, "{:?}", began.elapsed());
    only.send(Say::Welcome(v1::Welcome::default())).await;
    stop(&mut agent).await;
}

/// One of several fake coordinators.
struct Peer {
    endpoint: String,
    events: mpsc::Receiver<Event>,
    state: Arc<Mutex<CoordinatorState>>,
    _server: JoinSet<()>,
}

impl Peer {
    fn start(dir: &TempDir, name: &str) -> Self {
        let (sender, events) = mpsc::channel(1_000);
        let known = Arc::new(Mutex::new(CoordinatorState::default()));
        let coordinator = Coordinator { events: sender, state: known.clone() };
        let path = dir.path().join(name);
        let listener = UnixListener::bind(&path).unwrap();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let server = tonic::transport::Server::builder();
            let server = { server }.add_service(AgentsServer::new(coordinator));
            server.serve_with_incoming(UnixListenerStream::new(listener)).await.unwrap();
        });
        Self { endpoint: format!("unix:{}", path.display()), events, state: known, _server: server }
    }

    fn leads(&self, term: u64) {
        let said = v1::Leadership { term, here: true, ..v1::Leadership::default() };
        self.state.lock().unwrap().leadership.send_replace(said);
    }

    async fn send(&self, message: Say) {
        let session = self.state.lock().unwrap().session.clone().unwrap();
        session.send(Ok(v1::CoordinatorMessage { message: Some(message) })).await.unwrap();
    }

    async fn offer(&self, script: &str) {
        let mut step = run_step(script);
        step.id = "s0".to_owned();
        let spec = serde_json::to_vec(&spec(vec![step])).unwrap();
        self.send(Say::Offer(v1::Offer {
            lease: Some(lease(1)),
            run_id: 1,
            run_attempt: 1,
            project: "default".to_owned(),
            spec: spec.into(),
            ..v1::Offer::default()
        }))
        .await;
    }

    /// Waits for the agent's hello, and returns the leases that it lists.
    async fn hello(&mut self) -> Vec<v1::Lease> {
        match self.event().await {
            Event::Message(Said::Hello(hello)) => hello.running,
            other => panic!("not a hello: {other:?}"),
        }
    }

    async fn accepted(&mut self) -> u64 {
        match self.event().await {
            Event::Message(Said::Accept(accept)) => accept.sequence,
            other => panic!("not an accept: {other:?}"),
        }
    }

    /// Waits for the next event, skipping renewals and progress.
    async fn event(&mut self) -> Event {
        let next = async {
            loop {
                match self.events.recv().await.unwrap() {
                    Event::Message(Said::Renew(_) | Said::Progress(_)) => (),
                    event => return event,
                }
            }
        };
        tokio::time::timeout(TIMEOUT, next).await.expect("the agent does it")
    }
}

type Running = (JoinSet<anyhow::Result<()>>, CancellationToken);

fn start_agent(dir: &TempDir, peers: &[&Peer]) -> Running {
    let options = StoreOptions { bytes_max: 1 << 30, durable: false };
    let store = Store::open(&dir.path().join("cas"), options).unwrap();
    let config = config(dir.path(), &store);
    let endpoints = peers.iter().map(|peer| peer.endpoint.clone()).collect();
    let cluster = Cluster::new(endpoints, dial(None, false)).unwrap();
    let (mut running, shutdown) = (JoinSet::new(), CancellationToken::new());
    running.spawn(steading_agent::run(config, cluster, shutdown.clone()));
    (running, shutdown)
}

async fn stop((running, shutdown): &mut Running) {
    shutdown.cancel();
    let ended = tokio::time::timeout(TIMEOUT, running.join_next()).await;
    ended.expect("the agent ends").unwrap().unwrap().unwrap();
}
