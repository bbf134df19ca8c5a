//! Runs a cluster of coordinators in the test process. Each coordinator has its own Tokio runtime,
//! so a test can simulate a crash by shutting that runtime down.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use steading_coordinator::{Config, Coordinator, ObjectStore};
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::cluster_member::Role;
use steading_proto::v1::pipelines_client::PipelinesClient;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

/// A wait that exceeds this timeout is treated as a hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between attempts when polling for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Name of the member that simulates a distant peer. Connections to this member are delayed by
/// `FAR_HANDSHAKE`.
pub(crate) const FAR: &str = "far";
const FAR_HANDSHAKE: Duration = Duration::from_millis(1500);

/// Awaits `future` and panics if it exceeds `WAIT_TIMEOUT`. `what` describes the awaited event in
/// the panic message.
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("{what} did not come"),
    }
}

/// Polls until the callback returns a value. Panics after `WAIT_TIMEOUT`.
pub(crate) async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    soon(what, async {
        loop {
            ticks.tick().await;
            if let Some(answer) = ask().await {
                return answer;
            }
        }
    })
    .await
}

/// Starts the coordinators of a test cluster, and owns the temporary directory with their data,
/// sockets and object store.
pub(crate) struct TestCluster {
    dir: tempfile::TempDir,
}

impl TestCluster {
    pub(crate) fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn endpoint(&self, name: &str) -> String {
        format!("unix:{}", self.dir.path().join(name).with_extension("sock").display())
    }

    pub(crate) fn data(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) async fn bootstrap(&self, name: &str) -> Member {
        self.start(name, &[]).await.unwrap()
    }

    pub(crate) async fn join(&self, name: &str, through: &Member) -> Member {
        self.start(name, std::slice::from_ref(&through.endpoint)).await.unwrap()
    }

    /// Restarts a coordinator from its existing data directory.
    pub(crate) async fn restart(&self, name: &str) -> Member {
        self.start(name, &[]).await.unwrap()
    }

    /// Starts three coordinators and waits until all of them are voters.
    pub(crate) async fn start_three_voters(&self) -> [Member; 3] {
        let a = self.bootstrap("a").await;
        let (b, c) = (self.join("b", &a).await, self.join("c", &a).await);
        a.voters("three voters", &[1, 2, 3]).await;
        [a, b, c]
    }

    pub(crate) async fn start(&self, name: &str, join: &[String]) -> anyhow::Result<Member> {
        self.start_at(name, join, &self.dir.path().join("origin")).await
    }

    pub(crate) async fn start_at(
        &self,
        name: &str,
        join: &[String],
        origin: &Path,
    ) -> anyhow::Result<Member> {
        Member::start(self.endpoint(name), self.config(name, join, origin)).await
    }

    /// Restarts a coordinator on its usual socket, but makes it advertise an address where nothing
    /// listens.
    pub(crate) async fn restart_with_wrong_address(&self, name: &str) -> Member {
        let mut config = self.config(name, &[], &self.dir.path().join("origin"));
        config.advertise = Some(self.endpoint("nowhere"));
        Member::start(self.endpoint(name), config).await.unwrap()
    }

    fn config(&self, name: &str, join: &[String], origin: &Path) -> Config {
        let mut config = Config::new(self.data(name));
        // Accept work even if the test machine's disk is nearly full.
        (config.disk_low_bytes, config.ballast_bytes) = (Some(0), 0);
        config.segment_bytes = 4 << 20;
        config.advertise = Some(self.endpoint(name));
        config.join = join.to_vec();
        config.object_store = Some(ObjectStore::from_text(&origin.display().to_string()));
        config
    }
}

pub(crate) struct Member {
    pub(crate) endpoint: String,
    coordinator: Arc<Coordinator>,
    runtime: Runtime,
    serving: tokio::task::JoinHandle<anyhow::Result<()>>,
    stop: CancellationToken,
}

impl Member {
    async fn start(endpoint: String, config: Config) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let path = PathBuf::from(endpoint.strip_prefix("unix:").unwrap());
        let _ = std::fs::remove_file(&path);
        let stop = CancellationToken::new();
        let shutdown = stop.clone().cancelled_owned();
        let (started, start) = tokio::sync::oneshot::channel();
        let serving = runtime.spawn(async move {
            let listener = UnixListener::bind(path).unwrap();
            // Retry, because a coordinator that was just killed may briefly keep the lock on its
            // data directory.
            let coordinator = loop {
                match Coordinator::start(config.clone()).await {
                    Ok(coordinator) => break Arc::new(coordinator),
                    Err(error) if format!("{error:#}").contains("in use by another process") => {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(error) => {
                        let _ = started.send(Err(error));
                        return Ok(());
                    }
                }
            };
            let _ = started.send(Ok(Arc::clone(&coordinator)));
            let is_far = config.data_dir.ends_with(FAR);
            let incoming = UnixListenerStream::new(listener).map(move |connection| async move {
                if is_far {
                    tokio::time::sleep(FAR_HANDSHAKE).await;
                }
                connection
            });
            coordinator.serve(incoming.buffer_unordered(usize::MAX), shutdown).await
        });
        match soon("the start", start).await.unwrap() {
            Ok(coordinator) => Ok(Self { endpoint, coordinator, runtime, serving, stop }),
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    /// Simulates a crash: stops all of the coordinator's tasks without notifying its peers.
    pub(crate) async fn kill(self) {
        let Self { coordinator, runtime, .. } = self;
        drop(coordinator);
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(WAIT_TIMEOUT)).await.unwrap();
    }

    /// Shuts the coordinator down gracefully.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        soon("the end of serving", self.serving).await.unwrap().unwrap();
        let coordinator = Arc::into_inner(self.coordinator).expect("nobody else holds it");
        let stopped = self.runtime.spawn(coordinator.stop());
        soon("the end of the coordinator", stopped).await.unwrap().unwrap();
        self.runtime.shutdown_background();
    }

    /// Waits for the coordinator to exit with an error, and returns the error message.
    pub(crate) async fn wait_for_failure(self) -> String {
        let ended = soon("its end", self.serving).await.unwrap();
        self.runtime.shutdown_background();
        format!("{:#}", ended.expect_err("it ends by itself"))
    }

    pub(crate) fn channel(&self) -> Channel {
        let path = Path::new(self.endpoint.strip_prefix("unix:").unwrap()).to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        Endpoint::from_static("http://member").connect_with_connector_lazy(connector)
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    /// Requests the cluster status from this coordinator.
    pub(crate) async fn status(&self) -> Result<v1::ClusterStatus, Status> {
        let request = v1::GetClusterStatusRequest {};
        Ok(self.cluster().get_cluster_status(request).await?.into_inner())
    }

    /// Waits until the active voters are exactly `want` and no membership change is in progress.
    pub(crate) async fn voters(&self, what: &str, want: &[u64]) -> v1::ClusterStatus {
        until(what, async || {
            let status = self.status().await.ok()?;
            let voters = status.members.iter().filter(|member| member.role() == Role::Voter);
            let there: Vec<u64> =
                voters.filter(|member| member.active).map(|member| member.replica_id).collect();
            (there == want && !status.joint).then_some(status)
        })
        .await
    }

    /// Submits a run and retries transient errors until the cluster accepts the run.
    pub(crate) async fn submit(&self, id: &str) -> u64 {
        until("an accepted submission", async || match self.try_submit(id).await {
            Ok(run) => Some(run),
            Err(status) => {
                let again = [Code::Unavailable, Code::Unknown, Code::ResourceExhausted];
                assert!(again.contains(&status.code()), "{status:?}");
                None
            }
        })
        .await
    }

    pub(crate) async fn try_submit(&self, id: &str) -> Result<u64, Status> {
        let store = self.coordinator.store();
        let source = store.put(steading_model::DigestFunction::Blake3, b"").unwrap();
        let request = v1::SubmitRequest {
            request_id: id.into(),
            file: "ci.yml".into(),
            pipeline: PIPELINE.as_bytes().to_vec().into(),
            source_digest: source.to_string(),
            event_name: "push".into(),
            ..Default::default()
        };
        Ok(PipelinesClient::new(self.channel()).submit(request).await?.into_inner().run_id)
    }

    pub(crate) async fn has_run(&self, run_id: u64) -> bool {
        // Retry, because the cluster may briefly have no leader.
        until("an answer", async || {
            let request = v1::GetRunRequest { run_id };
            match PipelinesClient::new(self.channel()).get_run(request).await {
                Ok(_) => Some(true),
                Err(status) => (status.code() == Code::NotFound).then_some(false),
            }
        })
        .await
    }
}

const PIPELINE: &str = "
on: push
jobs:
  only:
    runs-on: ubuntu-latest
    steps: [{run: 'true'}]
";

/// Waits until one of `members` is the leader, and returns its index.
pub(crate) async fn leader(members: &[Member]) -> usize {
    until("a leader", async || {
        for (at, member) in members.iter().enumerate() {
            // A successful response does not prove leadership, because a follower may forward the
            // request.
            let status = member.status().await.ok();
            let leads = status.into_iter().flat_map(|status| status.members);
            if leads.into_iter().any(|it| it.leader && it.endpoint == member.endpoint) {
                return Some(at);
            }
        }
        None
    })
    .await
}
