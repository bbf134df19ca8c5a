//! Starts and stops a coordinator: opens its data directory, runs its background tasks and serves
//! its listeners.
//!
//! If any background task exits, the whole coordinator stops.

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
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryFutureExt as _};
use raft::eraftpb::Message;
use steading_base::blocking;
use steading_cas::{ActionCache, Store};
use steading_core::Proposal;
use steading_model::RunId;
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_proto::channel::AsyncReadWrite;
use steading_proto::tls;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected;

use crate::api::reader_limits;
use crate::auth::Trust;
use crate::auth::identity::Credentials;
use crate::cluster::peers::{address_exchange, duplicate_marker};
use crate::cluster::{
    discovery, membership_controller, object_store_health, restore_takeover, upgrade, watchdog,
};
use crate::config::Config;
use crate::logs::archive;
use crate::replica::{DirLock, Notice, ReplicaThread};
use crate::runs::intake::planner::Planner;
use crate::scheduler::dispatcher::Dispatcher;
use crate::scheduler::effects::Effects;
use crate::scheduler::leases::expiry;
use crate::scheduler::pools::Pools;
use crate::scheduler::progress::run_watch;
use crate::scheduler::{agent_retirement, unplaceable_jobs};
use crate::storage::{run_retention, temp_file_cleanup, workflow_cache};

use components::{Components, Opened};
use task_failure::Failure;

/// How long open connections get to finish after their listener stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long startup waits for the Raft log to be replayed. Without a quorum the wait would never
/// end, and serving stale state is better than serving nothing.
const LOG_REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for stopping the Raft replica, which may be writing a snapshot.
const REPLICA_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for stopping tasks, each of which waits for at most one proposal.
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
        coordinator.start_tasks(notices, outbound);
        coordinator.start_pool_controller();
        coordinator.start_maintenance();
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
    pub fn replica(&self) -> crate::replica::Replica {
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
        let Components { secured, replica, connections, .. } = self.parts.clone();
        self.task(
            "identity",
            Credentials::maintain(secured, replica, connections, self.stop.clone()),
        );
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

    fn start_tasks(&self, notices: mpsc::Receiver<Notice>, outbound: mpsc::Receiver<Vec<Message>>) {
        let parts = &self.parts;
        let stop = || self.stop.clone();
        let (replica, leadership) = (|| parts.replica.clone(), || parts.leadership.clone());
        let (sessions, logs) = (|| Arc::clone(&parts.sessions), || Arc::clone(&parts.logs));
        if let Some(peers) = &parts.peers {
            let peers = || Arc::clone(peers);
            let dir = self.config.data_dir.clone();
            let linked = peers().run(outbound, stop());
            self.task(
                "peers",
                linked.inspect_err(move |error| duplicate_marker::mark_if_duplicate(&dir, error)),
            );
            self.cancellable_task("group", membership_controller::run(peers(), replica()));
            self.task("watchdog", watchdog::run(peers(), replica(), stop()));
            if let Some(origin) = parts.documents.front().durable_store() {
                self.cancellable_task(
                    "addresses",
                    address_exchange::exchange_addresses(peers(), origin.clone()),
                );
                let connections = Arc::clone(&parts.connections);
                self.cancellable_task(
                    "origin",
                    object_store_health::watch(origin.clone(), peers(), replica(), connections),
                );
                if self.config.discover {
                    let (origin, secured) = (origin.clone(), parts.secured.clone());
                    self.cancellable_task(
                        "discovery",
                        discovery::maintain_record(origin, secured, replica()),
                    );
                }
            }
            self.cancellable_task(
                "announcement",
                membership_controller::announce(peers(), replica()),
            );
        }
        let run_finished = Arc::new(Notify::new());
        let dispatcher = Arc::new(Dispatcher::new(replica(), sessions()));
        let planner = Arc::new(Planner::new(replica(), Arc::clone(&parts.documents)));
        let effects = Effects {
            replica: replica(),
            leadership: leadership(),
            sessions: sessions(),
            leases: Arc::clone(&parts.leases),
            claims: Arc::clone(&parts.claims),
            progress: Arc::clone(&parts.progress),
            watch: Arc::clone(&parts.watch),
            logs: logs(),
            dispatcher: Arc::clone(&dispatcher),
            planner: Arc::clone(&planner),
            run_finished: Arc::clone(&run_finished),
        };
        self.task("effects", effects.run(notices, stop()));
        self.task("dispatcher", dispatcher.run(stop()));
        self.task("planner", planner.run(stop()));
        self.task("disk", parts.disk.clone().run(replica(), stop()));
        self.cancellable_task("bridges", parts.bridges.clone().run());
        self.cancellable_task("events", parts.events.clone().run());
        let (leases, silent) =
            (Arc::clone(&parts.leases), Arc::clone(&parts.bridges.farm.overdue_leases));
        let expiry = expiry::run(replica(), leadership(), leases, sessions(), silent);
        self.cancellable_task("expiry", expiry);
        let away = Duration::from_millis(self.config.agent_away_ms);
        self.task("absent agents", agent_retirement::run(replica(), sessions(), away, stop()));
        let limit = Duration::from_millis(self.config.unplaceable_ms);
        self.task("unplaceable", unplaceable_jobs::run(replica(), limit, stop()));
        let (watch, documents) = (Arc::clone(&parts.watch), Arc::clone(&parts.documents));
        self.cancellable_task("watches", run_watch::follow(replica(), leadership(), watch));
        self.cancellable_task("kept logs", archive::run(replica(), documents, logs()));
        self.cancellable_task("caches", workflow_cache::sweep(replica(), parts.caches.clone()));
        let Config { finished_runs_kept: runs, finished_run_grace_ms: grace_ms, .. } = self.config;
        let (keep, objects) =
            (run_retention::RetentionPolicy { runs, grace_ms }, parts.pins.objects());
        let retention = run_retention::run(replica(), logs(), objects, run_finished, keep);
        self.cancellable_task("retention", retention);
    }

    fn start_pool_controller(&self) {
        let Some(setting) = self.config.pools.clone() else { return };
        let Components { replica, sessions, secured, pools: told, .. } = self.parts.clone();
        let pools = Pools { setting, replica, sessions, secured, status: told };
        self.cancellable_task("pools", pools.run());
    }

    /// Starts the long-term maintenance tasks, such as backups, upgrades and garbage collection.
    fn start_maintenance(&self) {
        let (parts, stop) = (&self.parts, || self.stop.clone());
        let replica = || parts.replica.clone();
        if parts.peers.is_some() {
            let Config { feature_level, upgrade_grace_ms, .. } = self.config;
            self.task("upgrade", upgrade::run(replica(), feature_level, upgrade_grace_ms, stop()));
            self.task(
                "slots",
                parts.costs.clone().count_slots(Arc::clone(&parts.sessions), stop()),
            );
        }
        self.cancellable_task("issuer keys", crate::auth::oidc::keep_keys_current(replica()));
        self.cancellable_task("promotion", parts.promoter.clone().run());
        let waited = parts.insights.waited.clone().run(replica(), Arc::clone(&parts.sessions));
        self.cancellable_task("waits", waited);
        self.cancellable_task("deleted runs", parts.deleter().remove_local_copies());
        if self.config.http_url.is_some() {
            self.cancellable_task("indexes", parts.insights.clone().run_indexer(replica()));
        }
        if let Some(backups) = parts.backups.clone() {
            self.cancellable_task("backups", backups.run(replica()));
        }
        if let Some(origin) = parts.documents.front().durable_store() {
            self.cancellable_task(
                "staged files",
                temp_file_cleanup::sweep(origin.clone(), replica()),
            );
            let collector =
                parts.collector.clone().run(origin.clone(), !self.config.collect_by_hand);
            self.cancellable_task("collector", collector);
            let cluster = parts.replica.cluster_id().to_owned();
            self.cancellable_task("takeover", restore_takeover::watch(origin.clone(), cluster));
        }
    }

    fn task(
        &self,
        name: &'static str,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.boxed_task(name, Box::pin(run));
    }

    /// Spawns a background task, and stops the coordinator if the task exits early. Not generic, so
    /// that it is compiled only once.
    fn boxed_task(&self, name: &'static str, run: BoxFuture<'static, anyhow::Result<()>>) {
        let (stop, failure) = (self.stop.clone(), Arc::clone(&self.failure));
        self.tasks.spawn(async move {
            let ended = run.await;
            if !stop.is_cancelled() {
                let error =
                    ended.err().unwrap_or_else(|| anyhow::anyhow!("the task exited unexpectedly"));
                let error = error.context(format!("background task `{name}` failed"));
                tracing::error!(
                    error = format!("{error:#}"),
                    "the coordinator is stopping after a fatal error"
                );
                failure.report(error);
            }
        });
    }

    /// Spawns a task that is safe to cancel at any point and is dropped at shutdown. Otherwise an
    /// unresponsive object store could delay it beyond [`TASK_STOP_TIMEOUT`].
    fn cancellable_task(
        &self,
        name: &'static str,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let (stop, run) = (self.stop.clone(), Box::pin(run));
        self.task(name, async move { stop.run_until_cancelled(run).await.unwrap_or(Ok(())) });
    }
}

impl Drop for Coordinator {
    /// Stops the replica, whose thread would otherwise keep running.
    fn drop(&mut self) {
        self.parts.replica.stop();
    }
}
