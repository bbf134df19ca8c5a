//! Runner bridges. A bridge supplies self-hosted runners to the CI system of a forge (GitHub, Gitea
//! or Forgejo). The leader admits one run on the farm for each forge job.
//!
//! | Mode | The leader | The agent |
//! | --- | --- | --- |
//! | Forge's runner (`provision`) | Starts one ephemeral runner per waiting job | Gets a registration and starts the runner |
//! | Farm's executor (`tasks`) | Takes the job and plans it like any other | Runs the steps and reports to the forge |
//!
//! Demand is always queried from the forge and never counted from messages, so a lost, duplicated
//! or late message does no harm. The `cleanup` module removes what ended runs leave behind on the
//! forge.

mod bridge_state;
mod capacity;
mod cleanup;
mod gitea;
mod github;
mod job_identity;
mod provision;
mod scale_set_listener;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use steading_cas::Root;
use steading_core::{Bridge, Lease, NewBridge, State};
use steading_proto::v1;
use steading_raft::Replica;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::runs::gc_root_source::{GcRoot, RootSource};
use crate::runs::intake::documents::{DocumentError, Documents};
use crate::scheduler::pools;
use crate::scheduler::sessions::Sessions;
use crate::util::leadership::Leadership;
use bridge_state::Api;
pub(crate) use bridge_state::Link;
use capacity::Counts;
pub(crate) use github::check_key;
pub(crate) use job_identity::JobIdentity;
pub(crate) use tasks::TakenTask;

/// Minimum interval between checks of the state while it keeps changing.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Age of a runner package at which to warn. GitHub rejects a runner about 30 days after the next
/// release, so this leaves a week to update.
const RUNNER_OLD_DAYS: u64 = 23;

/// Handles to the coordinator components that all bridges use. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Farm {
    pub(crate) replica: Replica,
    pub(crate) documents: Arc<Documents>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) pools: pools::PoolsStatus,
    /// Overdue leases of unresponsive agents that run forge jobs. Such a job can continue without a
    /// coordinator, so its lease is expired only once the forge reports that the job has ended.
    pub(crate) overdue_leases: Arc<Mutex<BTreeSet<Lease>>>,
}

/// Runs all bridges of the farm. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Bridges {
    pub(crate) farm: Farm,
    links: Arc<Mutex<BTreeMap<String, Arc<Link>>>>,
}

/// The result of trying to delete a runner's registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    Gone,
    /// The runner has a job, so it was not deleted.
    Busy,
}

/// The settings that a bridge's controller was started with: definition, `removed` flag and runner
/// package. The controller is restarted when any of them changes.
type ControllerSettings = (Arc<NewBridge>, bool, Option<steading_model::Digest>);

impl Bridges {
    pub(crate) fn new(farm: Farm) -> Self {
        Self { farm, links: Arc::default() }
    }

    /// Returns the bridge's connection to its forge, creating a new one if the definition has
    /// changed.
    ///
    /// # Errors
    ///
    /// The bridge's key cannot be decrypted.
    pub(crate) fn link(&self, name: &str, bridge: &Bridge) -> anyhow::Result<Arc<Link>> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(name).filter(|it| it.definition == bridge.definition) {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(Link::new(self.farm.clone(), name, Arc::clone(&bridge.definition))?);
        links.insert(name.to_owned(), Arc::clone(&link));
        Ok(link)
    }

    /// Describes the bridge and its current problems for users.
    pub(crate) fn info(&self, name: &str, bridge: &Bridge) -> v1::BridgeInfo {
        let (state, it) = (self.farm.replica.view(), &bridge.definition);
        let mut problems = match self.link(name, bridge) {
            Ok(link) => link.problems(),
            Err(error) => vec![format!("{error:#}")],
        };
        if state.is_paused() {
            problems
                .push("the farm is paused after a restore: run `stead cluster resume`".to_owned());
        }
        if let Some(days) = runner_days(bridge).filter(|days| *days >= RUNNER_OLD_DAYS) {
            problems.push(format!(
                "the runner package was uploaded {days} days ago, and GitHub rejects a runner \
                 about 30 days after the next release: update it with `stead bridge runner \
                 {name} FILE`"
            ));
        }
        let label = |(name, label): (&String, &steading_core::BridgeLabel)| {
            (
                name.clone(),
                v1::bridge::Label { spot: label.spot, needs: label.agent_labels.clone() },
            )
        };
        let Counts { queued, idle, busy } = Counts::of(&state, name, |_, _| true);
        v1::BridgeInfo {
            name: name.to_owned(),
            bridge: Some(v1::Bridge {
                forge: it.forge.as_str().to_owned(),
                url: it.url.clone(),
                project: it.project.name.to_string(),
                labels: it.labels.iter().map(label).collect(),
                most: it.max_runners,
                foreign: it.foreign,
                group: it.group.clone(),
                app: it.app.clone(),
                idle_ms: it.idle_ms,
            }),
            runner: bridge.runner.as_ref().map(|runner| v1::ForgeRunner {
                root_digest: runner.root.to_string(),
                version: runner.version.clone(),
                since_ms: runner.since.as_ms(),
            }),
            removed: bridge.removed,
            hired: bridge.provisioned,
            queued,
            idle,
            busy,
            problems,
        }
    }

    /// Updates the metrics, aggregated over all bridges. A follower reports zeros.
    pub(crate) fn observe(&self) {
        let (state, leads) =
            (self.farm.replica.view(), self.farm.replica.raft_status().borrow().leads);
        let all = || state.bridges().filter(|_| leads);
        let troubled = all().filter(|(name, it)| !self.info(name, it).problems.is_empty());
        metrics::gauge!("steading_bridges_troubled").set(troubled.count() as f64);
        let days = all().filter_map(|(_, bridge)| runner_days(bridge)).max();
        metrics::gauge!("steading_bridge_runner_age_seconds")
            .set(days.unwrap_or(0) as f64 * 86_400.0);
    }

    /// Runs the bridges during each term in which this coordinator leads. Never returns.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let leadership = Leadership::new(self.farm.replica.clone());
        loop {
            self.run_controllers(leadership.next_term().await.ended()).await;
            self.links.lock().clear();
            self.farm.overdue_leases.lock().clear();
        }
    }

    /// Runs one controller per bridge until `over` completes. Controllers are stopped gracefully
    /// and never aborted, because a controller may hold a job that the forge has just handed out.
    async fn run_controllers(&self, over: impl Future) {
        let mut over = std::pin::pin!(over);
        let mut changes = self.farm.replica.changes();
        let mut running: BTreeMap<String, (ControllerSettings, CancellationToken)> =
            BTreeMap::new();
        let mut controllers: JoinSet<String> = JoinSet::new();
        loop {
            let state = self.farm.replica.view();
            self.links.lock().retain(|name, _| state.bridge(name).is_some());
            for (name, (was, stop)) in &running {
                if state.bridge(name).map(controller_settings).as_ref() != Some(was) {
                    stop.cancel();
                }
            }
            // Start no bridges while the farm is paused after a restore. Otherwise a restore drill
            // would take over the production farm's sessions with the forge.
            for (name, bridge) in state.bridges().filter(|_| !state.is_paused()) {
                if !running.contains_key(name)
                    && let Ok(link) = self.link(name, bridge)
                {
                    let stop = CancellationToken::new();
                    running.insert(name.to_owned(), (controller_settings(bridge), stop.clone()));
                    controllers.spawn(run_controller(link, bridge.clone(), stop));
                }
            }
            drop(state);
            tokio::select! {
                _ = &mut over => break,
                Some(ended) = controllers.join_next() => match ended {
                    Ok(name) => drop(running.remove(&name)),
                    Err(error) => {
                        tracing::error!(%error, "a bridge failed, restarting all bridges");
                        break;
                    }
                },
                Ok(()) = changes.changed() => tokio::time::sleep(CHECK_INTERVAL).await,
            }
        }
        running.values().for_each(|(_, stop)| stop.cancel());
        while controllers.join_next().await.is_some() {}
    }
}

/// The bridges' runner packages.
#[derive(Debug)]
pub(crate) struct RunnerPackageRoots;

impl RootSource for RunnerPackageRoots {
    fn essential_roots(
        &self,
        state: &State,
        _: &Arc<Documents>,
    ) -> Result<Vec<GcRoot>, DocumentError> {
        let packages = state.bridges().filter_map(|(_, bridge)| {
            let root = Root::Tree(bridge.runner.as_ref()?.root);
            Some(GcRoot::blake3(bridge.definition.project.id.into(), root))
        });
        Ok(packages.collect())
    }
}

fn controller_settings(bridge: &Bridge) -> ControllerSettings {
    (Arc::clone(&bridge.definition), bridge.removed, bridge.runner.as_ref().map(|it| it.root))
}

/// Age of the bridge's runner package in days. `None` for other forges than GitHub, which accept
/// old runners.
fn runner_days(bridge: &Bridge) -> Option<u64> {
    let runner = bridge.runner.as_ref()?;
    let is_github = bridge.definition.forge == steading_model::Forge::GitHub;
    is_github.then(|| steading_base::now_ms().saturating_sub(runner.since.as_ms()) / 86_400_000)
}

/// Serves one bridge until `stop` is cancelled, and returns the bridge's name.
async fn run_controller(link: Arc<Link>, bridge: Bridge, stop: CancellationToken) -> String {
    link.forget_problems();
    let labels = link.definition.labels.keys().filter(|_| !bridge.removed);
    let serve = async |label: &String| match (&link.api, &bridge.runner) {
        (Api::GitHub(_), None) => {
            let name = &link.name;
            link.set_problem(
                "runner",
                Some(format!(
                    "no runner package was uploaded: run `stead bridge runner {name} FILE`"
                )),
            );
        }
        (Api::GitHub(github), Some(_)) => {
            let wake = tokio::sync::Notify::new();
            let hire = provision::run_provisioner(&link, label, &wake, &stop);
            join(scale_set_listener::listen(&link, github, label, &wake, &stop), hire).await;
        }
        (Api::Gitea(_), Some(_)) => {
            provision::run_provisioner(&link, label, &tokio::sync::Notify::new(), &stop).await;
        }
        (Api::Gitea(gitea), None) => tasks::take(&link, gitea, label, &stop).await,
    };
    let serving: Vec<_> = labels.map(|label| Box::pin(serve(label))).collect();
    join(join_all(serving), stop.run_until_cancelled(cleanup::run_cleanup(&link))).await;
    link.name.clone()
}
