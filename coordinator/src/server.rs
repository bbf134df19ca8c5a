//! Where the parts meet.

mod door;
mod failure;
mod observed;
mod parts;
mod router;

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
use steading_proto::channel::Bytes;
use steading_proto::tls;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected;

use crate::auth::Trust;
use crate::config::Config;
use crate::dispatcher::Dispatcher;
use crate::effects::Effects;
use crate::identity::Credentials;
use crate::intake::planner::Planner;
use crate::peers::{addresses, second};
use crate::pools::Pools;
use crate::readers::{self};
use crate::replica::{DirLock, Notice, ReplicaThread};
use crate::run_watch;
use crate::{
    away, caches, discovery, expiry, group, kept_logs, origin, retention, staged, takeover,
    unplaceable, upgrade, watchdog,
};

use failure::Failure;
use parts::{Opened, Parts};

/// How long connections may take to end once their listener has stopped.
const DRAIN: Duration = Duration::from_secs(2);
/// How long a start waits for the replay of the log. Without a quorum it would wait in
/// vain, and serving what is known is better than nothing.
const CURRENT_MAX: Duration = Duration::from_secs(2);
/// How long the replica may take to end: a snapshot may be under way.
const STOP_REPLICA: Duration = Duration::from_secs(30);
/// How long tasks may take to end: they wait for one proposal at most.
const STOP: Duration = Duration::from_secs(10);

/// One coordinator: its replica, its store, its tasks.
#[derive(Debug)]
pub struct Coordinator {
    parts: Parts,
    thread: Option<ReplicaThread>,
    /// Background tasks, which run as long as the coordinator does.
    tasks: TaskTracker,
    /// Ends the background tasks.
    stop: CancellationToken,
    /// Tasks behind streams; they end with their listener.
    streams: TaskTracker,
    /// Ends all listeners and their streams.
    stop_serving: CancellationToken,
    failure: Arc<Failure>,
    config: Config,
    /// Held while the identity is opened.
    securing: tokio::sync::Mutex<()>,
    /// One coordinator a directory.
    _lock: DirLock,
}

impl Coordinator {
    /// Opens the data directory and starts the replica and the tasks.
    ///
    /// # Errors
    ///
    /// The configuration is wrong, the directory is another coordinator's, or what is
    /// in it cannot be trusted.
    pub async fn start(config: Config) -> anyhow::Result<Self> {
        Self::start_sharing(config, oneshot::channel().0).await
    }

    /// The same for an agent in this process, which gets the store before the state is read, and
    /// can make itself ready meanwhile.
    ///
    /// # Errors
    ///
    /// As [`Coordinator::start`].
    pub async fn start_sharing(
        config: Config,
        agent: oneshot::Sender<Store>,
    ) -> anyhow::Result<Self> {
        config.validate()?;
        let lock = DirLock::take(&config.data_dir).context("cannot lock the data directory")?;
        second::check(&config.data_dir)?;
        let joined = parts::join(&config).await?;
        let opening = config.clone();
        let opened = blocking(move || parts::open(&opening, joined, agent)).await;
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
        let Parts { documents, replica, .. } = &coordinator.parts;
        let settled = origin::settle(documents.front(), &config, replica).await;
        if let Err(error) = settled {
            coordinator.stop().await?;
            return Err(error);
        }
        coordinator.start_tasks(notices, outbound);
        coordinator.keep_pools();
        coordinator.start_upkeep();
        // What the log holds is applied before the first question is answered: an agent
        // that comes back must not hear that its lease is not known. One of several must
        // be heard for that, so it serves at once, and says that it does not lead.
        let replica = &coordinator.parts.replica;
        let (id, mut members) = (replica.id(), replica.membership_changes());
        let mut standing = replica.standing();
        let known = async {
            tokio::select! {
                // A replica that stops closes its channels before that is known as a failure.
                () = coordinator.failed() => (),
                Ok(_) = standing.wait_for(|standing| standing.leads) => (),
                // That there are others may stand in the log that is being applied.
                Ok(_) = members.wait_for(|members| !members.is_single(id)) => (),
            }
        };
        if tokio::time::timeout(CURRENT_MAX, known).await.is_err() {
            tracing::warn!("serving requests although the Raft log may not be fully applied yet");
        }
        // As with the state of a later version. Else its one client would take it for away, and wait.
        if config.alone.is_some() && coordinator.failure.happened.is_cancelled() {
            return coordinator
                .stop()
                .await
                .and(Err(anyhow::anyhow!("the coordinator has failed")));
        }
        coordinator.parts.bound_store(config.store_bytes_max).await?;
        Ok(coordinator)
    }

    /// The store, for an agent in the same process.
    pub fn store(&self) -> Store {
        self.parts.documents.front().store().clone()
    }

    /// The runs that go on, as far as this replica knows.
    pub fn open_runs(&self) -> Vec<RunId> {
        self.parts.replica.view().open_runs().map(|run| run.id).collect()
    }

    /// Ends every lease now, for whoever knows that all agents are dead.
    ///
    /// # Errors
    ///
    /// The log takes no proposal.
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

    /// Its replica, for a test that proposes what no client can.
    #[cfg(feature = "testkit")]
    pub fn replica(&self) -> crate::replica::Replica {
        self.parts.replica.clone()
    }

    /// The coordinator's certificate, and its CA; made on the first start.
    ///
    /// # Errors
    ///
    /// What is in the data directory cannot be used, or nothing can be written.
    pub async fn secure(&self) -> anyhow::Result<Arc<tls::Identity>> {
        let securing = self.securing.lock().await;
        if let Some(credentials) = self.parts.secured.get() {
            return Ok(Arc::clone(&credentials.identity));
        }
        let (secured, config) = (self.parts.secured.clone(), self.config.clone());
        let opened = move || secured.open(&config.data_dir, config.ca.as_ref());
        blocking(opened).await.context("cannot load the coordinator's identity")??;
        let Parts { secured, replica, connections, .. } = self.parts.clone();
        self.task("identity", Credentials::keep(secured, replica, connections, self.stop.clone()));
        drop(securing);
        let credentials =
            self.parts.secured.get().context("the coordinator's identity is not loaded")?;
        Ok(Arc::clone(&credentials.identity))
    }

    /// Like [`Coordinator::serve`], over mTLS: who calls is known by the certificate.
    ///
    /// # Errors
    ///
    /// As there, and as [`Coordinator::secure`].
    pub async fn serve_tls(
        &self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send,
    ) -> anyhow::Result<()> {
        let identity = self.secure().await?;
        let connections = Arc::clone(&self.parts.connections);
        let incoming = tls::accept(listener, identity, readers::room()).inspect(move |accepted| {
            if let Ok(connection) = accepted {
                connections.add(connection.peer().clone());
            }
        });
        self.serve_as(Trust::Certificates, incoming.boxed(), Box::pin(shutdown)).await
    }

    /// Serves everything on these connections until `shutdown` resolves or the
    /// coordinator stops. May be called several times, one listener each. Who connects
    /// is believed to be an admin: for Unix sockets, memory, and loopback addresses that
    /// were allowed on purpose.
    ///
    /// # Errors
    ///
    /// The listener failed, or a part of the coordinator did.
    pub fn serve<'a>(
        &'a self,
        incoming: impl Stream<Item = io::Result<impl Bytes + 'static>> + Send + 'a,
        shutdown: impl Future<Output = ()> + Send + 'a,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.serve_as(Trust::Local, readers::in_turn(incoming), Box::pin(shutdown)))
    }

    /// For each type of its arguments a whole server is compiled: there are two, with TLS and without.
    async fn serve_as<'a>(
        &self,
        trust: Trust,
        incoming: BoxStream<'a, io::Result<impl Bytes + Connected + 'static>>,
        shutdown: BoxFuture<'a, ()>,
    ) -> anyhow::Result<()> {
        // A connection ends when its streams do, so that they hear of the end first.
        let stop = self.stop_serving.child_token();
        let router = self.router(trust, &stop)?;
        let hand_over = async {
            if let Some(peers) = &self.parts.peers {
                group::hand_over(peers, &self.parts.replica).await;
            }
        };
        let signal = async {
            tokio::select! {
                // While its peers can still answer.
                () = shutdown => hand_over.await,
                () = stop.cancelled() => (),
                () = self.failure.happened.cancelled() => (),
            }
            stop.cancel();
        };
        let overdue = async {
            stop.cancelled().await;
            tokio::time::sleep(DRAIN).await;
        };
        tokio::select! {
            served = router.serve_with_incoming_shutdown(incoming, signal) => {
                served.context("cannot serve connections")?;
            }
            // A client that never closes must not keep the process.
            () = overdue => (),
        }
        match self.failure.happened.is_cancelled() {
            true => Err(self.failure.take()),
            false => Ok(()),
        }
    }

    /// Resolves when a part of the coordinator has failed, after which it serves no more.
    pub async fn failed(&self) {
        self.failure.happened.cancelled().await;
    }

    /// Stops: listeners, sessions, dispatcher, replica, stores, in this order.
    ///
    /// # Errors
    ///
    /// Something had failed before, or did not stop in time.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        // Where the disk hangs, what waits for the replica never ends; its process can.
        let hangs = self.failure.hangs.load(Ordering::Relaxed);
        let bound = |patience| if hangs { Duration::ZERO } else { patience };
        let _nobody_begins = self.parts.replica.until_not_needed().await;
        self.stop_serving.cancel();
        self.streams.close();
        let streams = tokio::time::timeout(bound(STOP), self.streams.wait()).await;
        self.stop.cancel();
        self.tasks.close();
        let tasks = tokio::time::timeout(bound(STOP), self.tasks.wait()).await;
        self.parts.replica.stop();
        if let Some(thread) = self.thread.take() {
            let joined = blocking(|| thread.join());
            tokio::time::timeout(bound(STOP_REPLICA), joined)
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
            self.task("peers", linked.inspect_err(move |error| second::note(&dir, error)));
            self.task_cut_off("group", group::run(peers(), replica()));
            self.task("watchdog", watchdog::run(peers(), replica(), stop()));
            if let Some(origin) = parts.documents.front().origin() {
                self.task_cut_off("addresses", addresses::keep(peers(), origin.clone()));
                let connections = Arc::clone(&parts.connections);
                self.task_cut_off(
                    "origin",
                    origin::watch(origin.clone(), peers(), replica(), connections),
                );
                if self.config.discover {
                    let (origin, secured) = (origin.clone(), parts.secured.clone());
                    self.task_cut_off("discovery", discovery::keep(origin, secured, replica()));
                }
            }
            self.task_cut_off("announcement", group::announce(peers(), replica()));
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
        self.task_cut_off("bridges", parts.bridges.clone().run());
        self.task_cut_off("events", parts.events.clone().run());
        let (leases, silent) = (Arc::clone(&parts.leases), Arc::clone(&parts.bridges.farm.silent));
        let expiry = expiry::run(replica(), leadership(), leases, sessions(), silent);
        self.task_cut_off("expiry", expiry);
        let away = Duration::from_millis(self.config.agent_away_ms);
        self.task("absent agents", away::run(replica(), sessions(), away, stop()));
        let patience = Duration::from_millis(self.config.unplaceable_ms);
        self.task("unplaceable", unplaceable::run(replica(), patience, stop()));
        let (watch, documents) = (Arc::clone(&parts.watch), Arc::clone(&parts.documents));
        self.task_cut_off("watches", run_watch::follow(replica(), leadership(), watch));
        self.task_cut_off("kept logs", kept_logs::run(replica(), documents, logs()));
        self.task_cut_off("caches", caches::sweep(replica(), parts.caches.clone()));
        let Config { finished_runs_kept: runs, finished_run_grace_ms: grace_ms, .. } = self.config;
        let (keep, objects) = (retention::Keep { runs, grace_ms }, parts.pins.objects());
        let retention = retention::run(replica(), logs(), objects, run_finished, keep);
        self.task_cut_off("retention", retention);
    }

    fn keep_pools(&self) {
        let Some(setting) = self.config.pools.clone() else { return };
        let Parts { replica, sessions, secured, pools: told, .. } = self.parts.clone();
        let pools = Pools { setting, replica, sessions, secured, told };
        self.task_cut_off("pools", pools.run());
    }

    /// What looks after a farm over days and months.
    fn start_upkeep(&self) {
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
        self.task_cut_off("issuer keys", crate::oidc::keep_keys_current(replica()));
        self.task_cut_off("promotion", parts.promoter.clone().run());
        let waited = parts.insights.waited.clone().run(replica(), Arc::clone(&parts.sessions));
        self.task_cut_off("waits", waited);
        self.task_cut_off("deleted runs", parts.deleter().remove_local_copies());
        if self.config.http_url.is_some() {
            self.task_cut_off("indexes", parts.insights.clone().keep_indexes(replica()));
        }
        if let Some(backups) = parts.backups.clone() {
            self.task_cut_off("backups", backups.run(replica()));
        }
        if let Some(origin) = parts.documents.front().origin() {
            self.task_cut_off("staged files", staged::sweep(origin.clone(), replica()));
            let collector =
                parts.collector.clone().run(origin.clone(), !self.config.collect_by_hand);
            self.task_cut_off("collector", collector);
            let cluster = parts.replica.cluster_id().to_owned();
            self.task_cut_off("takeover", takeover::watch(origin.clone(), cluster));
        }
    }

    fn task(
        &self,
        name: &'static str,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.boxed_task(name, Box::pin(run));
    }

    /// Compiled once, with all that a task is made of.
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

    /// A task that may be ended anywhere, and is dropped at the stop: a bucket that does not answer,
    /// say, would be waited for longer than [`STOP`].
    fn task_cut_off(
        &self,
        name: &'static str,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let (stop, run) = (self.stop.clone(), Box::pin(run));
        self.task(name, async move { stop.run_until_cancelled(run).await.unwrap_or(Ok(())) });
    }
}

impl Drop for Coordinator {
    /// Its replica has a thread of its own, which would go on for nobody.
    fn drop(&mut self) {
        self.parts.replica.stop();
    }
}
