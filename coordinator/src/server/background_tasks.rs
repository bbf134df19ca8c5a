//! The list of the coordinator's background work.
//!
//! A loop that reconciles state is a [`Controller`]. Message pumps and one-time work are plain named
//! tasks. If any of them exits, the whole coordinator stops.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use raft::eraftpb::Message;
use steading_raft::Notice;
use tokio::sync::{Notify, mpsc};

use super::Coordinator;
use super::components::Components;
use crate::auth::identity::CertificateController;
use crate::auth::oidc::IssuerKeyRefresh;
use crate::cluster::backup::BackupController;
use crate::cluster::discovery::DiscoveryPublisher;
use crate::cluster::membership_controller::{self, ClockCheck, MembershipController};
use crate::cluster::object_store_health::ObjectStoreHealth;
use crate::cluster::peers::address_exchange::AddressExchange;
use crate::cluster::peers::{Peers, duplicate_marker};
use crate::cluster::restore_takeover::TakeoverWatch;
use crate::cluster::upgrade::UpgradeCommitter;
use crate::cluster::watchdog::Watchdog;
use crate::config::Config;
use crate::deploy::{AuditArchiver, AuditCopier, DeploymentReview};
use crate::forge::events::{EventController, Notifier};
use crate::insights::LogIndexer;
use crate::insights::cost::SlotSampler;
use crate::logs::archive::LogArchiver;
use crate::runs::intake::planner::{PlanQueue, Planner};
use crate::scheduler::agent_retirement::AgentRetirement;
use crate::scheduler::dispatcher::Dispatcher;
use crate::scheduler::effects::Effects;
use crate::scheduler::leases::expiry::LeaseExpiry;
use crate::scheduler::pools::Pools;
use crate::scheduler::progress::run_watch;
use crate::scheduler::unplaceable_jobs::{Timeouts, UnplaceableTimeout};
use crate::scheduler::wait_reasons::WaitReasons;
use crate::storage::blob_packing::BlobPacking;
use crate::storage::run_deletion::DeletedRunCleanup;
use crate::storage::run_retention::{LeftoverObjects, RetentionPolicy, RunRetention};
use crate::storage::temp_file_cleanup::TempFileCleanup;
use crate::storage::workflow_cache::CacheSweeper;
use crate::util::controller::Controller;
use crate::util::disk_monitor::DiskMonitor;

impl Coordinator {
    pub(super) fn start_background_tasks(
        &self,
        notices: mpsc::Receiver<Notice>,
        outbound: mpsc::Receiver<Vec<Message>>,
    ) {
        if let Some(peers) = &self.parts.peers {
            self.start_cluster(peers, outbound);
        }
        self.start_scheduler(notices);
        self.start_storage();
        self.start_features();
    }

    pub(super) fn start_certificate_controller(&self) {
        self.controller(|it| {
            CertificateController::new(
                it.secured.clone(),
                it.replica.clone(),
                it.connections.clone(),
            )
        });
    }

    /// Starts the work of a coordinator that other coordinators can reach.
    fn start_cluster(&self, peers: &Arc<Peers>, outbound: mpsc::Receiver<Vec<Message>>) {
        let dir = self.config.data_dir.clone();
        let linked = peers.clone().run(outbound, self.stop.clone());
        self.task(
            "peers",
            linked.inspect_err(move |error| duplicate_marker::mark_if_duplicate(&dir, error)),
        );
        let announce = membership_controller::announce(peers.clone(), self.parts.replica.clone());
        self.cancellable_task("announcement", announce);
        self.controller_with(peers, |it, peers| ClockCheck { peers, replica: it.replica.clone() });
        self.controller_with(peers, |it, peers| {
            MembershipController::new(peers, it.replica.clone())
        });
        self.controller_with(peers, |it, peers| Watchdog::new(peers, it.replica.clone()));
        let Config { feature_level, upgrade_grace_ms, .. } = self.config;
        self.controller(move |it| {
            UpgradeCommitter::new(it.replica.clone(), feature_level, upgrade_grace_ms)
        });
        self.controller(|it| SlotSampler::new(it.costs.clone(), it.sessions.clone()));

        let Some(origin) = self.parts.documents.front().durable_store() else { return };
        let both = (peers.clone(), origin.clone());
        self.controller_with(&both, |_, (peers, origin)| AddressExchange::new(peers, origin));
        self.controller_with(&both, |it, (peers, origin)| {
            ObjectStoreHealth::new(origin, peers, it.replica.clone(), it.connections.clone())
        });
        if self.config.discover {
            self.controller_with(origin, |it, origin| {
                DiscoveryPublisher::new(origin, it.secured.clone(), it.replica.clone())
            });
        }
    }

    fn start_scheduler(&self, notices: mpsc::Receiver<Notice>) {
        let parts = &self.parts;
        let dispatch = Arc::new(Notify::new());
        let planner = Arc::new(Planner::new(parts.replica.clone(), parts.documents.clone()));
        let effects = Effects {
            replica: parts.replica.clone(),
            leadership: parts.leadership.clone(),
            sessions: parts.sessions.clone(),
            leases: parts.leases.clone(),
            claims: parts.claims.clone(),
            progress: parts.progress.clone(),
            watch: parts.watch.clone(),
            logs: parts.logs.clone(),
            dispatch: dispatch.clone(),
            planner: planner.clone(),
        };
        self.cancellable_task("effects", effects.run(notices));
        let follow =
            run_watch::follow(parts.replica.clone(), parts.leadership.clone(), parts.watch.clone());
        self.cancellable_task("watches", follow);
        self.controller_with(&dispatch, |it, wake| {
            Dispatcher::new(it.replica.clone(), it.sessions.clone(), wake)
        });
        self.controller_with(&planner, |_, planner| PlanQueue::new(planner));
        self.controller(|it| {
            let waiting = it.bridges.farm.overdue_leases.clone();
            LeaseExpiry::new(it.replica.clone(), it.leases.clone(), it.sessions.clone(), waiting)
        });
        let away = Duration::from_millis(self.config.agent_away_ms);
        self.controller(move |it| {
            AgentRetirement::new(it.replica.clone(), it.sessions.clone(), away)
        });
        let timeouts = Timeouts {
            unknown_labels: Duration::from_millis(self.config.unknown_labels_ms),
            other: Duration::from_millis(self.config.unplaceable_ms),
        };
        self.controller(move |it| {
            UnplaceableTimeout::new(it.replica.clone(), it.pools.clone(), timeouts)
        });
        self.controller(|it| WaitReasons {
            replica: it.replica.clone(),
            sessions: it.sessions.clone(),
            sampler: it.insights.waited.clone(),
        });
        if let Some(setting) = self.config.pools.clone() {
            let Components { replica, sessions, secured, pools: status, driver, .. } =
                parts.clone();
            let pools = Pools { setting, replica, sessions, secured, status };
            self.task("pools", pools.run(driver, self.stop.clone()));
        }
    }

    fn start_storage(&self) {
        self.controller(|it| DiskMonitor::new(it.disk.clone(), it.replica.clone()));
        self.controller(|it| {
            LogArchiver::new(it.replica.clone(), it.documents.clone(), it.logs.clone())
        });
        self.controller(|it| CacheSweeper::new(it.replica.clone(), it.caches.clone()));
        let Config { finished_runs_kept: runs, finished_run_grace_ms: grace_ms, .. } = self.config;
        let keep = RetentionPolicy { runs, grace_ms };
        self.controller(move |it| {
            RunRetention::new(it.replica.clone(), it.logs.clone(), it.pins.objects(), keep)
        });
        self.controller(|it| LeftoverObjects {
            replica: it.replica.clone(),
            objects: it.pins.objects(),
        });
        self.controller(|it| DeletedRunCleanup::new(it.deleter()));
        if let Some(backups) = &self.parts.backups {
            self.controller_with(backups, |it, backups| {
                BackupController::new(backups, it.replica.clone())
            });
        }

        let Some(origin) = self.parts.documents.front().durable_store() else { return };
        self.controller_with(origin, |_, origin| TempFileCleanup(origin));
        self.controller_with(origin, |it, origin| BlobPacking {
            replica: it.replica.clone(),
            origin,
        });
        self.controller_with(origin, |it, origin| TakeoverWatch {
            origin,
            cluster: it.replica.cluster_id().to_owned(),
        });
        if !self.config.collect_by_hand {
            self.controller(|it| it.collector.clone());
        }
    }

    fn start_features(&self) {
        // Bridges must finish their work in progress after a term ends, but the driver would drop it.
        self.cancellable_task("bridges", self.parts.bridges.clone().run());
        self.controller(|it| IssuerKeyRefresh(it.replica.clone()));
        self.controller(|it| EventController::new(it.events.clone()));
        self.controller(|it| Notifier::new(it.events.clone()));
        self.controller(|it| DeploymentReview { replica: it.replica.clone() });
        self.controller(|it| AuditArchiver(it.promoter.clone()));
        if self.config.audit_store.is_some() {
            self.controller(|it| AuditCopier::new(it.promoter.clone()));
        }
        if self.config.http_url.is_some() {
            self.controller(|it| LogIndexer::new(it.insights.clone(), it.replica.clone()));
        }
    }

    /// Spawns a controller. `new` is called once, or once per term for a leader-only controller.
    fn controller<C: Controller>(&self, new: impl Fn(&Components) -> C + Send + 'static) {
        let (parts, stop) = (self.parts.clone(), self.stop.clone());
        self.task(C::NAME, self.parts.driver.clone().run(move || new(&parts), stop));
    }

    /// Like `controller`, but also passes a clone of `extra` to `new`.
    fn controller_with<T: Clone + Send + 'static, C: Controller>(
        &self,
        extra: &T,
        new: impl Fn(&Components, T) -> C + Send + 'static,
    ) {
        let extra = extra.clone();
        self.controller(move |parts| new(parts, extra.clone()));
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
    /// unresponsive object store could delay it beyond `TASK_STOP_TIMEOUT`.
    fn cancellable_task(
        &self,
        name: &'static str,
        run: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let (stop, run) = (self.stop.clone(), Box::pin(run));
        self.task(name, async move { stop.run_until_cancelled(run).await.unwrap_or(Ok(())) });
    }
}
