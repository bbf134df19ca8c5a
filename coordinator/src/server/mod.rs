//! Starts and stops a coordinator: opens its data directory, runs its background tasks and serves
//! its listeners.
//!
//! If any background task exits, the whole coordinator stops.

mod background_tasks;
mod components;
mod health;
mod router;
mod serve_http;
mod task_failure;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use steading_base::blocking;
use steading_cas::{ActionCache, Store};
use steading_core::Proposal;
use steading_model::RunId;
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_proto::channel::AsyncReadWrite;
use steading_proto::tls;
use steading_raft::{DirLock, ReplicaThread};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected;

use crate::api::reader_limits;
use crate::auth::Trust;
use crate::cluster::peers::duplicate_marker;
use crate::cluster::{membership_controller, object_store_health};
use crate::config::Config;

use components::{Components, Opened};
use task_failure::Failure;

/// How long open connections get to finish after their listener stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long startup waits for the Raft log to be replayed. Without a quorum the wait would never
/// end, and serving stale state is better than serving nothing.
const LOG_REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for stopping the Raft replica, which may be writing a snapshot.
const REPLICA_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for stopping streams and background tasks.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running coordinator, with its Raft replica, blob store and background tasks.
#[derive(Debug)]
pub struct Coordinator {
    parts: Components,
    thread: Option<ReplicaThread>,
    /// Background tasks, which run as long as the coordinator does.
    tasks: TaskTracker,
    /// Stops the background tasks.
    stop: CancellationToken,
    /// The tasks that serve streaming calls. They end with their listener.
    streams: TaskTracker,
    /// Stops all listeners and their streams.
    stop_serving: CancellationToken,
    failure: Arc<Failure>,
    config: Config,
    /// Held while the coordinator's identity is loaded, so that it is loaded only once.
    securing: tokio::sync::Mutex<()>,
    /// Prevents a second coordinator from using the data directory.
    _lock: DirLock,
}

impl Coordinator {
    /// Opens the data directory, and starts the Raft replica and the background tasks.
    ///
    /// # Errors
    ///
    /// The configuration is invalid, another coordinator is using the directory, or its contents
    /// fail validation.
    pub async fn start(config: Config) -> anyhow::Result<Self> {
        Self::start_sharing(config, oneshot::channel().0).await
    }

    /// Like [`Coordinator::start`], but sends the blob store to an agent in this process before
    /// loading the state, so that both can start in parallel.
    ///
    /// # Errors
    ///
    /// The same as for [`Coordinator::start`].
    pub async fn start_sharing(
        config: Config,
        agent: oneshot::Sender<Store>,
    ) -> anyhow::Result<Self> {
        config.validate()?;
        let lock = DirLock::take(&config.data_dir).context("cannot lock the data directory")?;
        duplicate_marker::check(&config.data_dir)?;
        let joined = components::join(&config).await?;
        let opening = config.clone();
        let opened = blocking(move || components::open(&opening, joined, agent)).await;
        let Opened { parts, thread, notices, outbound } =
            opened.context("cannot open the data directory")??;
        let coordinator = Self {
            parts,
            thread: Some(thread),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            streams: TaskTracker::new(),
            stop_serving: CancellationToken::new(),
            failure: Arc::default(),
            config: config.clone(),
            securing: tokio::sync::Mutex::default(),
            _lock: lock,
        };
        let Components { documents, replica, .. } = &coordinator.parts;
        let settled =
            object_store_health::verify_at_startup(documents.front(), &config, replica).await;
        if let Err(error) = settled {
            coordinator.stop().await?;
            return Err(error);
        }
        coordinator.start_background_tasks(notices, outbound);
        // A single coordinator applies its log before serving, so that a reconnecting agent never
        // finds its lease unknown. A member of a larger cluster must serve first, because it needs
        // its peers to catch up. Until then it reports that it is not the leader.
        let replica = &coordinator.parts.replica;
        let (id, mut members) = (replica.id(), replica.membership_changes());
        let mut standing = replica.raft_status();
        let known = async {
            tokio::select! {
                // A failing replica closes its channels before its failure is reported, so wait for
                // the failure itself.
                () = coordinator.failed() => (),
                Ok(_) = standing.wait_for(|standing| standing.leads) => (),
                // The log that is being applied may reveal that there are other members.
                Ok(_) = members.wait_for(|members| !members.is_single(id)) => (),
            }
        };
        if tokio::time::timeout(LOG_REPLAY_TIMEOUT, known).await.is_err() {
            tracing::warn!("serving requests although the Raft log may not be fully applied yet");
        }
        // Report a startup failure now, such as state written by a newer version. Otherwise
        // `stead run` would treat the coordinator as unreachable and keep waiting.
        if config.alone.is_some() && coordinator.failure.happened.is_cancelled() {
            return coordinator
                .stop()
                .await
                .and(Err(anyhow::anyhow!("the coordinator has failed")));
        }
        coordinator.parts.bound_store(config.store_bytes_max).await?;
        Ok(coordinator)
    }

    /// The blob store, for an agent in the same process.
    pub fn store(&self) -> Store {
        self.parts.documents.front().store().clone()
    }

    /// The unfinished runs in this coordinator's view of the state.
    pub fn open_runs(&self) -> Vec<RunId> {
        self.parts.replica.view().open_runs().map(|run| run.id).collect()
    }

    /// Expires every lease immediately. Call this only if all agents are known to be dead.
    ///
    /// # Errors
    ///
    /// A proposal fails.
    pub async fn expire_leases(&self) -> anyhow::Result<()> {
        let replica = &self.parts.replica;
        let all = Vec::from_iter(replica.view().leased().filter_map(|job| job.lease()));
        for leases in all.chunks(ASSIGNMENTS_PER_PROPOSAL_MAX) {
            replica.propose(Proposal::ExpireLeases { leases: leases.to_vec() }).await?;
        }
        Ok(())
    }

    /// The action cache, for an agent in the same process.
    pub fn actions(&self) -> ActionCache {
        self.parts.actions.clone()
    }

    /// The Raft replica, for tests that make proposals that no client could.
    #[cfg(feature = "testkit")]
    pub fn replica(&self) -> steading_raft::Replica {
        self.parts.replica.clone()
    }

    /// Loads the coordinator's certificate and CA, creating them on the first start.
    ///
    /// # Errors
    ///
    /// The files in the data directory are invalid or cannot be written.
    pub async fn secure(&self) -> anyhow::Result<Arc<tls::Identity>> {
        let securing = self.securing.lock().await;
        if let Some(credentials) = self.parts.secured.get() {
            return Ok(Arc::clone(&credentials.identity));
        }
        let (secured, config) = (self.parts.secured.clone(), self.config.clone());
        let opened = move || secured.open(&config.data_dir, config.ca.as_ref());
        blocking(opened).await.context("cannot load the coordinator's identity")??;
        self.start_certificate_controller();
        drop(securing);
        let credentials =
            self.parts.secured.get().context("the coordinator's identity is not loaded")?;
        Ok(Arc::clone(&credentials.identity))
    }

    /// Like [`Coordinator::serve`], but over mTLS, with callers identified by their certificates.
    ///
    /// # Errors
    ///
    /// The same as for [`Coordinator::serve`] and [`Coordinator::secure`].
    pub async fn serve_tls(
        &self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send,
    ) -> anyhow::Result<()> {
        let identity = self.secure().await?;
        let connections = Arc::clone(&self.parts.connections);
        let incoming =
            tls::accept(listener, identity, reader_limits::room()).inspect(move |accepted| {
                if let Ok(connection) = accepted {
                    connections.add(connection.peer().clone());
                }
            });
        self.serve_as(Trust::Certificates, incoming.boxed(), Box::pin(shutdown)).await
    }

    /// Serves all gRPC services on these connections until `shutdown` completes or the coordinator
    /// stops. Call it once per listener.
    ///
    /// Every caller is treated as an admin. Use it only for Unix sockets, in-memory streams and
    /// explicitly allowed loopback addresses.
    ///
    /// # Errors
    ///
    /// The listener or a component of the coordinator fails.
    pub fn serve<'a>(
        &'a self,
        incoming: impl Stream<Item = io::Result<impl AsyncReadWrite + 'static>> + Send + 'a,
        shutdown: impl Future<Output = ()> + Send + 'a,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.serve_as(
            Trust::Local,
            reader_limits::limit_connections(incoming),
            Box::pin(shutdown),
        ))
    }

    /// Serves one listener. The arguments are boxed so that the server is compiled only twice, with
    /// and without TLS.
    async fn serve_as<'a>(
        &self,
        trust: Trust,
        incoming: BoxStream<'a, io::Result<impl AsyncReadWrite + Connected + 'static>>,
        shutdown: BoxFuture<'a, ()>,
    ) -> anyhow::Result<()> {
        // Streams must be cancelled at shutdown, because a connection closes only after its streams
        // end.
        let stop = self.stop_serving.child_token();
        let router = self.router(trust, &stop)?;
        let hand_over = async {
            if let Some(peers) = &self.parts.peers {
                membership_controller::hand_over(peers, &self.parts.replica).await;
            }
        };
        let signal = async {
            tokio::select! {
                // Transfer leadership while this listener can still receive the peers' responses.
                () = shutdown => hand_over.await,
                () = stop.cancelled() => (),
                () = self.failure.happened.cancelled() => (),
            }
            stop.cancel();
        };
        let overdue = async {
            stop.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            served = router.serve_with_incoming_shutdown(incoming, signal) => {
                served.context("cannot serve connections")?;
            }
            // A client that never closes its connection must not block shutdown.
            () = overdue => (),
        }
        match self.failure.happened.is_cancelled() {
            true => Err(self.failure.take()),
            false => Ok(()),
        }
    }

    /// Completes when a component has failed. The coordinator serves no requests after that.
    pub async fn failed(&self) {
        self.failure.happened.cancelled().await;
    }

    /// Stops the listeners, streams, background tasks and Raft replica, in that order.
    ///
    /// # Errors
    ///
    /// A component had already failed, or did not stop in time.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        // If the disk hangs, tasks that wait for the replica never finish. Skip the waits so that
        // the process can exit.
        let hangs = self.failure.hangs.load(Ordering::Relaxed);
        let bound = |limit| if hangs { Duration::ZERO } else { limit };
        let _leadership_guard = self.parts.replica.drain_leader_work().await;
        self.stop_serving.cancel();
        self.streams.close();
        let streams = tokio::time::timeout(bound(TASK_STOP_TIMEOUT), self.streams.wait()).await;
        self.stop.cancel();
        self.tasks.close();
        let tasks = tokio::time::timeout(bound(TASK_STOP_TIMEOUT), self.tasks.wait()).await;
        self.parts.replica.stop();
        if let Some(thread) = self.thread.take() {
            let joined = blocking(|| thread.join());
            tokio::time::timeout(bound(REPLICA_STOP_TIMEOUT), joined)
                .await
                .map_err(|_| {
                    self.failure
                        .take_or("timed out stopping the Raft replica: the disk is not responding")
                })?
                .context("cannot stop the Raft replica")?
                .context("the Raft replica failed")?;
        }
        if self.failure.happened.is_cancelled() {
            return Err(self.failure.take());
        }
        streams.context("timed out waiting for streams to close")?;
        tasks.context("timed out waiting for background tasks to stop")
    }
}

impl Drop for Coordinator {
    /// Stops the replica, whose thread would otherwise keep running.
    fn drop(&mut self) {
        self.parts.replica.stop();
    }
}
