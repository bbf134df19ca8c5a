//! A test harness that runs a real agent against a scripted coordinator.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use steading_agent::preemption::Preemption;
use steading_agent::{BlobsSetting, Cluster, Config, RunAs, dial};
use steading_cas::{Store, StoreOptions};
use steading_model::{DigestFunction, Resources};
use steading_proto::v1;
use steading_proto::v1::agent_message::Message as Said;
use steading_proto::v1::agents_server::{Agents, AgentsServer};
use steading_proto::v1::coordinator_message::Message as Say;
use steading_workflow::job::{JobResult, StepKind, StepSpec};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Timeout for an event that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);

mod disk_space;
mod failover;
mod fixtures;
mod job_isolation;
mod job_lifecycle;
mod shutdown_and_drain;

use fixtures::{lease, leases, run_step, spec, text, uses};

/// A message or call from the agent.
#[derive(Debug)]
enum Event {
    Message(Said),
    HandedBack(v1::HandBackRequest),
    Completed(Box<v1::CompleteAttemptRequest>),
    Released(v1::ReleaseLeaseRequest),
}

/// The fake coordinator's state.
#[derive(Debug, Default)]
struct CoordinatorState {
    /// The sender of the current session. Setting this to `None` breaks the session.
    session: Option<mpsc::Sender<Result<v1::CoordinatorMessage, Status>>>,
    logs: BTreeMap<(u64, u32), Vec<u8>>,
    acknowledges_no_log: bool,
    artifacts: Vec<v1::Artifact>,
    /// The leadership announcement that the coordinator sends.
    leadership: watch::Sender<v1::Leadership>,
    /// If set, the error with which the coordinator rejects sessions.
    refusal: Option<Status>,
    /// If set, the error with which the coordinator rejects registrations.
    registration_refusal: Option<Status>,
    /// The tasks that serve the coordinator's streams.
    tasks: JoinSet<()>,
}

#[derive(Clone, Debug)]
struct Coordinator {
    events: mpsc::Sender<Event>,
    state: Arc<Mutex<CoordinatorState>>,
}

type Reply<T> = Result<Response<T>, Status>;

impl Agents for Coordinator {
    async fn register(&self, _: Request<v1::RegisterRequest>) -> Reply<v1::RegisterResponse> {
        if let Some(refusal) = &self.state.lock().unwrap().registration_refusal {
            return Err(refusal.clone());
        }
        Ok(Response::new(v1::RegisterResponse { agent_id: 1, incarnation: 1 }))
    }

    type SessionStream = ReceiverStream<Result<v1::CoordinatorMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Reply<Self::SessionStream> {
        let (sender, receiver) = mpsc::channel(64);
        let mut known = self.state.lock().unwrap();
        if let Some(refusal) = &known.refusal {
            return Err(refusal.clone());
        }
        let back = sender.downgrade();
        known.session = Some(sender);
        let (events, mut said) = (self.events.clone(), request.into_inner());
        known.tasks.spawn(async move {
            while let Some(Ok(message)) = said.next().await {
                // Answer renewals automatically, or the agent would drop the session during a slow
                // test.
                if let (Some(Said::Renew(it)), Some(back)) = (&message.message, back.upgrade()) {
                    let (sequence, leases, refused) = (it.sequence, it.leases.clone(), vec![]);
                    let message = Some(Say::Renewed(v1::Renewed { sequence, leases, refused }));
                    back.send(Ok(v1::CoordinatorMessage { message })).await.unwrap_or_default();
                }
                if let Some(message) = message.message {
                    events.send(Event::Message(message)).await.unwrap_or_default();
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn complete_attempt(
        &self,
        request: Request<v1::CompleteAttemptRequest>,
    ) -> Reply<v1::CompleteAttemptResponse> {
        let report = Event::Completed(Box::new(request.into_inner()));
        self.events.send(report).await.unwrap_or_default();
        Ok(Response::new(v1::CompleteAttemptResponse::default()))
    }

    async fn begin_side_effects(
        &self,
        _: Request<v1::BeginSideEffectsRequest>,
    ) -> Reply<v1::BeginSideEffectsResponse> {
        Err(Status::unimplemented("no offer of this coordinator asks for it"))
    }

    async fn release_lease(
        &self,
        request: Request<v1::ReleaseLeaseRequest>,
    ) -> Reply<v1::ReleaseLeaseResponse> {
        self.events.send(Event::Released(request.into_inner())).await.unwrap_or_default();
        Ok(Response::new(v1::ReleaseLeaseResponse {}))
    }

    type WatchLeaderStream = ReceiverStream<Result<v1::Leadership, Status>>;

    async fn watch_leader(
        &self,
        _: Request<v1::WatchLeaderRequest>,
    ) -> Reply<Self::WatchLeaderStream> {
        let mut known = self.state.lock().unwrap();
        let mut leadership = known.leadership.subscribe();
        let (sender, receiver) = mpsc::channel(8);
        known.tasks.spawn(async move {
            loop {
                let said = leadership.borrow_and_update().clone();
                if sender.send(Ok(said)).await.is_err() || leadership.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn hand_back(
        &self,
        request: Request<v1::HandBackRequest>,
    ) -> Reply<v1::HandBackResponse> {
        self.events.send(Event::HandedBack(request.into_inner())).await.unwrap_or_default();
        Ok(Response::new(v1::HandBackResponse {}))
    }

    async fn claim_action(
        &self,
        _: Request<v1::ClaimActionRequest>,
    ) -> Reply<v1::ClaimActionResponse> {
        Err(Status::unimplemented("no story claims"))
    }

    async fn resolve_claim(
        &self,
        _: Request<v1::ResolveClaimRequest>,
    ) -> Reply<v1::ResolveClaimResponse> {
        Err(Status::unimplemented("no story claims"))
    }

    async fn find_tests(
        &self,
        _: Request<v1::ListRunArtifactsRequest>,
    ) -> Reply<v1::FindTestsResponse> {
        Err(Status::unimplemented("no story splits a suite"))
    }

    async fn pin_action(&self, _: Request<v1::PinActionRequest>) -> Reply<v1::PinActionResponse> {
        Err(Status::unimplemented("no story uses an action"))
    }

    async fn share_tree(&self, _: Request<v1::ShareTreeRequest>) -> Reply<v1::ShareTreeResponse> {
        Ok(Response::new(v1::ShareTreeResponse::default()))
    }

    async fn find_cache(&self, _: Request<v1::FindCacheRequest>) -> Reply<v1::FindCacheResponse> {
        Err(Status::unimplemented("no story looks for caches"))
    }

    async fn save_cache(&self, _: Request<v1::SaveCacheRequest>) -> Reply<v1::SaveCacheResponse> {
        Err(Status::unimplemented("no story saves caches"))
    }

    async fn record_artifact(
        &self,
        request: Request<v1::RecordArtifactRequest>,
    ) -> Reply<v1::RecordArtifactResponse> {
        self.state.lock().unwrap().artifacts.extend(request.into_inner().artifact);
        Ok(Response::new(v1::RecordArtifactResponse {}))
    }

    async fn list_run_artifacts(
        &self,
        _: Request<v1::ListRunArtifactsRequest>,
    ) -> Reply<v1::ListArtifactsResponse> {
        let artifacts = self.state.lock().unwrap().artifacts.clone();
        Ok(Response::new(v1::ListArtifactsResponse { artifacts, evicted: Vec::new() }))
    }

    type AppendLogStream = Pin<Box<dyn Stream<Item = Result<v1::LogAck, Status>> + Send>>;

    async fn append_log(
        &self,
        request: Request<Streaming<v1::LogAppend>>,
    ) -> Reply<Self::AppendLogStream> {
        let known = self.state.clone();
        let acks = request.into_inner().map(move |append| {
            let append = append?;
            let mut known = known.lock().unwrap();
            let job = append.lease.unwrap().job_id;
            let log = known.logs.entry((job, append.stream)).or_default();
            assert_eq!(log.len() as u64, append.offset, "no gap and no repetition");
            log.extend_from_slice(&append.data);
            let durable = log.len() as u64;
            Ok(v1::LogAck { lease: append.lease, stream: append.stream, durable, refused: false })
        });
        let is_silent = self.state.lock().unwrap().acknowledges_no_log;
        Ok(Response::new(Box::pin(acks.filter(move |_| !is_silent))))
    }
}

/// One fake coordinator and one real agent.
struct Farm {
    dir: TempDir,
    config: Config,
    store: Store,
    state: Arc<Mutex<CoordinatorState>>,
    events: mpsc::Receiver<Event>,
    leave: CancellationToken,
    shutdown: CancellationToken,
    agent: JoinSet<anyhow::Result<()>>,
    _server: JoinSet<()>,
}

impl Farm {
    async fn start() -> Self {
        Self::start_as(RunAs::SelfUser).await
    }

    async fn start_as(user: RunAs) -> Self {
        Self::start_with_mounts(user, &[]).await
    }

    /// Like `stead agent`, isolates jobs unless they run as the agent's own user.
    async fn start_with_mounts(user: RunAs, mounts: &[&Path]) -> Self {
        Self::start_with(|config| {
            config.user = user;
            if user != RunAs::SelfUser {
                config.isolation.enabled = true;
                config.isolation.mounts = mounts.iter().map(PathBuf::from).collect();
            }
        })
        .await
    }

    async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Temporary directories are private by default, but job users must be able to traverse this
        // one.
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o711);
        std::fs::set_permissions(dir.path(), open).unwrap();
        let options = StoreOptions { bytes_max: 1 << 30, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let (sender, events) = mpsc::channel(1_000);
        let known = Arc::new(Mutex::new(CoordinatorState::default()));
        let coordinator = Coordinator { events: sender, state: known.clone() };
        let listener = UnixListener::bind(dir.path().join("socket")).unwrap();
        let cache = crate::fake_cas::cache_services(&store);
        let mut config = config(dir.path(), &store);
        change(&mut config);
        let mut server = JoinSet::new();
        server.spawn(async move {
            let server = tonic::transport::Server::builder();
            let server = { server }.add_service(AgentsServer::new(coordinator));
            let server = server.add_service(cache.cas).add_service(cache.streams);
            server.serve_with_incoming(UnixListenerStream::new(listener)).await.unwrap();
        });
        let shutdown = CancellationToken::new();
        let mut farm = Self {
            dir,
            config,
            store,
            state: known,
            events,
            leave: CancellationToken::new(),
            shutdown: shutdown.clone(),
            agent: JoinSet::new(),
            _server: server,
        };
        let run = steading_agent::run_until(
            farm.config.clone(),
            farm.cluster(),
            farm.leave.clone(),
            shutdown,
        );
        farm.agent.spawn(run);
        farm.event(|event| matches!(event, Event::Message(Said::Hello(_)))).await;
        farm
    }

    fn cluster(&self) -> Cluster {
        let endpoint = format!("unix:{}", self.dir.path().join("socket").display());
        Cluster::new(vec![endpoint], dial(None, false)).unwrap()
    }

    /// Sends a welcome that lists `jobs` as held. If there are any, first checks the agent's new
    /// hello; `start` has consumed the initial one.
    async fn hello(&mut self, jobs: &[u64]) {
        if !jobs.is_empty() {
            assert_eq!(self.wait_for_hello().await, leases(jobs));
        }
        let welcome = v1::Welcome { leases: leases(jobs), ..v1::Welcome::default() };
        self.send(Say::Welcome(welcome)).await;
    }

    async fn wait_for_hello(&mut self) -> Vec<v1::Lease> {
        match self.event(|event| matches!(event, Event::Message(Said::Hello(_)))).await {
            Event::Message(Said::Hello(hello)) => hello.running,
            other => panic!("not a hello: {other:?}"),
        }
    }

    async fn offer(&self, job: u64, scripts: &[&str]) {
        self.offer_steps(job, scripts.iter().map(|script| run_step(script)).collect()).await;
    }

    async fn offer_steps(&self, job: u64, mut steps: Vec<StepSpec>) {
        for (index, step) in steps.iter_mut().enumerate() {
            step.id = format!("s{index}");
            if let StepKind::Run { script, .. } = &mut step.kind {
                let path = |name| self.dir.path().join(name).display().to_string();
                // Replace placeholders only at the start of a word, because a temporary directory
                // may be named `.tmpGOx`.
                let words = script.value.split_inclusive(|it: char| !it.is_alphanumeric());
                let filled = words.map(|word| {
                    let fill = |(key, name)| Some(path(name) + word.strip_prefix(key)?);
                    let filled = [("MARK", "mark"), ("GO", "go")].into_iter().find_map(fill);
                    filled.unwrap_or_else(|| word.to_owned())
                });
                script.value = filled.collect();
            }
        }
        let spec = serde_json::to_vec(&spec(steps)).unwrap();
        self.send(Say::Offer(v1::Offer {
            lease: Some(lease(job)),
            run_id: 1,
            run_attempt: 1,
            project: "default".to_owned(),
            spec: spec.into(),
            ..v1::Offer::default()
        }))
        .await;
    }

    /// Waits for the agent to accept `job`, and returns the message's sequence number.
    async fn accepted(&mut self, job: u64) -> u64 {
        match self.event(|event| matches!(event, Event::Message(Said::Accept(_)))).await {
            Event::Message(Said::Accept(accept)) => {
                assert_eq!(accept.lease, Some(lease(job)));
                accept.sequence
            }
            other => panic!("not an accept: {other:?}"),
        }
    }

    async fn acknowledge(&self, sequence: u64, jobs: &[u64]) {
        let (leases, refused) = (leases(jobs), Vec::new());
        self.send(Say::Renewed(v1::Renewed { sequence, leases, refused })).await;
    }

    async fn run(&mut self, job: u64, scripts: &[&str]) {
        self.offer(job, scripts).await;
        let sequence = self.accepted(job).await;
        self.acknowledge(sequence, &[job]).await;
    }

    async fn run_steps(&mut self, job: u64, steps: Vec<StepSpec>) {
        self.offer_steps(job, steps).await;
        let sequence = self.accepted(job).await;
        self.acknowledge(sequence, &[job]).await;
    }

    async fn completed(&mut self) -> v1::CompleteAttemptRequest {
        match self.event(|event| matches!(event, Event::Completed(_))).await {
            Event::Completed(report) => *report,
            other => panic!("not a report: {other:?}"),
        }
    }

    async fn handed_back(&mut self) -> v1::HandBackRequest {
        match self.event(|event| matches!(event, Event::HandedBack(_))).await {
            Event::HandedBack(request) => request,
            other => panic!("nothing handed back: {other:?}"),
        }
    }

    async fn released(&mut self) -> v1::ReleaseLeaseRequest {
        match self.event(|event| matches!(event, Event::Released(_))).await {
            Event::Released(request) => request,
            other => panic!("nothing released: {other:?}"),
        }
    }

    async fn ended(&mut self) {
        let ended = tokio::time::timeout(TIMEOUT, self.agent.join_next()).await;
        ended.expect("the agent ends").unwrap().unwrap().unwrap();
    }

    async fn send(&self, message: Say) {
        let session = self.state.lock().unwrap().session.clone().unwrap();
        session.send(Ok(v1::CoordinatorMessage { message: Some(message) })).await.unwrap();
    }

    fn break_session(&self) {
        self.state.lock().unwrap().session = None;
    }

    /// Waits for the next event that matches `wanted`, skipping routine messages such as renewals
    /// and progress.
    async fn event(&mut self, wanted: impl Fn(&Event) -> bool) -> Event {
        let next = async {
            loop {
                let event = self.events.recv().await.unwrap();
                if wanted(&event) {
                    return event;
                }
                let passing = matches!(
                    event,
                    Event::Message(
                        Said::Renew(_) | Said::Progress(_) | Said::Drain(_) | Said::Unfit(_)
                    )
                );
                assert!(passing, "out of turn: {event:?}");
            }
        };
        tokio::time::timeout(TIMEOUT, next).await.expect("the agent does it")
    }

    fn mark(&self) -> PathBuf {
        self.dir.path().join("mark")
    }

    /// Waits until the job has written a line to its marker file, and returns the text.
    async fn until_marked(&self) -> String {
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        let wait = async {
            loop {
                let text = std::fs::read_to_string(self.mark()).unwrap_or_default();
                if text.ends_with('\n') {
                    return text.trim().to_owned();
                }
                ticks.tick().await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait).await.expect("the job starts")
    }

    fn log(&self, job: u64) -> String {
        self.log_of(job, 0)
    }

    fn log_of(&self, job: u64, stream: u32) -> String {
        let known = self.state.lock().unwrap();
        String::from_utf8(known.logs.get(&(job, stream)).cloned().unwrap_or_default()).unwrap()
    }

    fn blob(&self, digest: &str) -> Vec<u8> {
        let digest = digest.parse().unwrap();
        self.store.get(DigestFunction::Blake3, &digest).unwrap().unwrap().to_vec()
    }

    fn result(&self, report: &v1::CompleteAttemptRequest) -> JobResult {
        serde_json::from_slice(&self.blob(&report.result_digest)).unwrap()
    }

    async fn stop(mut self) {
        self.shutdown.cancel();
        let ended = tokio::time::timeout(TIMEOUT, self.agent.join_next()).await;
        ended.expect("the agent ends").unwrap().unwrap().unwrap();
    }
}

fn config(dir: &Path, store: &Store) -> Config {
    Config {
        verify_cache_rate: 0.0,
        name: "agent".to_owned(),
        pool: "pool".to_owned(),
        spot: false,
        labels: Vec::new(),
        slots: 1,
        leases_ahead: 0,
        takes: steading_model::AcceptedJobs::Ordinary,
        limits: None,
        resources: Resources { cpu_milli: 1000, memory_mib: 1000 },
        data_dir: dir.join("agent"),
        blobs: BlobsSetting::Shared(store.clone()),
        user: RunAs::SelfUser,
        isolation: Default::default(),
        sharing: None,
        keeps_failed: false,
        containers: steading_agent::ContainersSetting::None,
        images: Default::default(),
        properties: BTreeMap::new(),
        preemption: Preemption { file: Some(dir.join("notice")), metadata_server: None },
        leave_window_ms: Some(30_000),
        actions: Default::default(),
        health: Default::default(),
        program: vec![env!("CARGO_BIN_EXE_steading-agent").to_owned()],
    }
}
