//! The agent's main loop. It registers with the leader, keeps a session open, and runs the jobs
//! that the leader offers.

mod attempt;
mod ephemeral_runner;
mod evacuation;
mod host;
mod isolation;
mod leases;
mod offered_job;
mod slots;
mod source_fetch;
mod stream;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use steading_base::blocking;
use steading_cas::client::actions::Actions;
use steading_cas::{ActionCache, Blobs, RemoteBlobs, Store, StoreOptions};
use steading_proto::v1;
use steading_workflow::job::{ACTIONS_LABEL, BASELINE_LABELS, CONTAINERS_LABEL, IMPORT_LABEL};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::actions::fetch::ActionLibrary;
use crate::actions::runtime_api::RuntimeApi;
use crate::cluster::Cluster;
use crate::cluster::client::{CoordinatorClient, Retry};
use crate::cluster::identity::AgentRejected;
use crate::cluster::peers::PeerNetwork;
use crate::config::{BlobsSetting, Config, ContainersSetting, RunAs};
use crate::containers::{Containers, HostEngine};
use crate::exec::limits::Limits;
use crate::exec::workspace::Workspace;
use crate::process::TRACKING_VARIABLE;
use crate::step_cache::DigestMemo;
use crate::util::backoff::{DISCONNECTED_WARN_AFTER, WARNING_INTERVAL};
pub use attempt::failed_workspaces::enter_script_path;
use attempt::slot_setup::{keep_prepared, prepare_first_slot, warm_up};
use evacuation::Evacuation;
use host::capabilities::MissingCapabilities;
pub use host::data_dir::check_unused;
use host::data_dir::{DIGEST_MEMO, DataDir};
use host::disk_monitor::DiskMonitor;
use host::environment::{PATH_DEFAULT, inherited, install_sudo_stub};
use host::orphans::ProcessMatcher;
use isolation::Isolator;
pub use isolation::{IsolationReport, probe_isolation};
use leases::HeldLeases;
use slots::Slots;
use stream::{Closed, session};

/// Maximum number of progress reports queued for the session.
const PROGRESS_MAX: usize = 1_024;

/// How long a shutdown waits for the jobs' processes to exit, in milliseconds. This covers the
/// grace period between SIGTERM and SIGKILL, and reporting the outcome.
const SHUTDOWN_WAIT_MS: u64 = 10_000;

/// How long a shutdown then waits for the aborted attempt tasks.
const ABORT_MAX: Duration = Duration::from_secs(1);

/// The coordinator's identifier for one registration of this agent.
#[derive(Clone, Copy, Debug)]
struct AgentIdentity {
    agent_id: u64,
    incarnation: u64,
    /// Whether the registration has the label for containers.
    has_containers: bool,
}

/// The state shared by all parts of a running agent.
#[derive(Debug)]
struct Agent {
    config: Config,
    data_dir: DataDir,
    /// The blob store without a cache namespace. Each job uses a handle scoped to its project.
    blobs: Blobs,
    actions: Actions,
    peers: Option<Arc<PeerNetwork>>,
    digest_memo: Arc<DigestMemo>,
    agents: CoordinatorClient,
    held: HeldLeases,
    report_batcher: attempt::report_batcher::ReportBatcher,
    slots: Slots,
    limits: Limits,
    missing: MissingCapabilities,
    isolator: Isolator,
    progress: mpsc::Sender<(v1::Lease, v1::StepProgress)>,
    has_bash: bool,
    /// The environment that steps inherit, captured at startup.
    inherited: BTreeMap<String, String>,
    departure: Evacuation,
    disk_monitor: DiskMonitor,
    /// Cancelled once jobs may take slots. Until then the first slot is still being prepared, and a
    /// job that did not wait would have to set up a second one.
    ready: CancellationToken,
    library: ActionLibrary,
    containers: Containers,
    results: RuntimeApi,
    program: ephemeral_runner::HookBinary,
    /// The directory with the stub that blocks `sudo`, if it is installed.
    sudo_stub_dir: Option<PathBuf>,
}

/// Runs an agent until `shutdown` is cancelled, reconnecting after failures.
///
/// The agent registers after it has cleaned up what an earlier agent process left behind. On
/// `shutdown`, it stops the running jobs and returns them to the coordinator.
///
/// # Errors
///
/// The data directory is in use or not writable, the coordinator rejects the agent, or another
/// agent with the same name replaces it.
pub async fn run(
    config: Config,
    cluster: Cluster,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    Box::pin(run_until(config, cluster, CancellationToken::new(), shutdown)).await
}

/// Like [`run`], but also shuts down gracefully when `leave` is cancelled. The agent then returns
/// its unstarted jobs, lets running jobs finish within the configured window, and stops the rest.
///
/// # Errors
///
/// See [`run`].
pub async fn run_until(
    config: Config,
    cluster: Cluster,
    leave: CancellationToken,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let home = DataDir::open_locked(&config)?;
    let limits = init_limits(&config).await?;
    let (count, indices) = (config.slots.max(1), config.user.indices(config.slots.max(1)));
    home.clean(config.user.users(indices)).await?;
    tokio::select! {
        biased;
        () = config.preemption.wait_until_clear(&config.health) => (),
        () = leave.cancelled() => return Ok(()),
        () = shutdown.cancelled() => return Ok(()),
    }
    let blobs = open_blobs(&config, &cluster).await?;
    let agents = CoordinatorClient::new(cluster.clone());
    let neighbours = match config.sharing.clone() {
        Some(sharing) => Some(Arc::new(PeerNetwork::start(sharing, agents.clone(), &blobs).await?)),
        None => None,
    };
    let (progress, mut reports) = mpsc::channel(PROGRESS_MAX);
    let agent = Arc::new(Agent {
        slots: Slots::new(count, indices),
        isolator: Isolator::for_agent(&config),
        sudo_stub_dir: install_sudo_stub(&config)
            .context("cannot install the stub that blocks `sudo` in steps")?,
        has_bash: has_bash(),
        digest_memo: Arc::new(DigestMemo::new(Some(config.data_dir.join(DIGEST_MEMO)))),
        inherited: inherited(&config),
        actions: open_actions(&config, &cluster)?,
        results: RuntimeApi::new(agents.clone(), config.data_dir.clone()),
        program: ephemeral_runner::HookBinary::default(),
        agents,
        peers: neighbours,
        held: HeldLeases::default(),
        report_batcher: attempt::report_batcher::ReportBatcher::default(),
        limits,
        missing: MissingCapabilities::default(),
        library: ActionLibrary::new(config.actions.clone(), &config.data_dir),
        containers: Containers::new(
            &config.data_dir,
            (config.containers == ContainersSetting::HostEngine)
                .then(|| HostEngine::new(config.manages_disk_space())),
        ),
        disk_monitor: DiskMonitor::new(config.health.clone()),
        config,
        data_dir: home,
        blobs,
        progress,
        departure: Evacuation::default(),
        ready: CancellationToken::new(),
    });
    metrics::gauge!("steading_agent_slots").set(count);
    // Check the disk before the first offer arrives.
    agent.check_disk_now().await;
    if agent.manages_disk_space() {
        agent.check_health().await?;
        agent.look_for_node().await;
    }
    let mut notice = Box::pin(async {
        let notice = agent.config.preemption.wait_for_notice().await;
        tracing::warn!(
            notice = notice.source,
            "received a preemption notice; the machine is about to shut down"
        );
        agent.departure.preempt(notice.deadline);
        leave.cancel();
        std::future::pending::<Infallible>().await
    });
    let mut checks = Box::pin(agent.check_capabilities());
    // Cancelled by `shutdown`, or when a graceful shutdown has finished.
    let stop = shutdown.child_token();
    let mut attempts = JoinSet::new();
    let ready = agent.ready.clone().drop_guard();
    if matches!(agent.config.user, RunAs::SelfInNewHome { .. }) {
        // A user is waiting for this agent's first job, so prepare a slot in advance.
        attempts.spawn(Box::pin(warm_up(Arc::clone(&agent), ready)));
    } else {
        let prepare = async {
            agent.sweep_containers().await;
            if agent.config.isolation.enabled {
                prepare_first_slot(&agent, None).await;
            }
            tokio::select! {
                () = agent.wait_for_first_checks() => (),
                never = &mut checks => match never {},
            }
        };
        tokio::select! {
            () = Box::pin(prepare) => (),
            () = leave.cancelled() => stop.cancel(),
            () = stop.cancelled() => (),
            never = &mut notice => match never {},
        }
        drop(ready);
    }
    let served = CancellationToken::new();
    let serve = async {
        let _ended = served.clone().drop_guard();
        let ended = Box::pin(agent.serve(&mut reports, &mut attempts, &stop)).await;
        agent.shut_down(&mut attempts).await;
        ended
    };
    let depart = async {
        tokio::select! {
            () = Box::pin(agent.evacuate(&leave, &stop)) => (),
            never = notice => match never {},
        }
    };
    let depart = served.run_until_cancelled(Box::pin(depart));
    let keep_room = async {
        let gone = served.run_until_cancelled(Box::pin(agent.monitor_disk())).await;
        stop.cancel();
        gone
    };
    let watch_engine = served.run_until_cancelled(Box::pin(agent.watch_engine()));
    let keep_warm = cluster.watch_leadership(served.clone());
    let checks = served.run_until_cancelled(checks);
    let prepare = served.run_until_cancelled(Box::pin(keep_prepared(&agent)));
    let (ended, _, _, gone, _, _, _) =
        tokio::join!(serve, depart, keep_warm, keep_room, watch_engine, checks, prepare);
    ended.and(gone.map_or(Ok(()), Err))
}

impl Agent {
    async fn serve(
        self: &Arc<Self>,
        reports: &mut mpsc::Receiver<(v1::Lease, v1::StepProgress)>,
        attempts: &mut JoinSet<()>,
        shutdown: &CancellationToken,
    ) -> anyhow::Result<()> {
        let mut retry = Retry::new(self.agents.cluster());
        let mut identity = None;
        let mut warn_at = Instant::now() + DISCONNECTED_WARN_AFTER;
        while !shutdown.is_cancelled() {
            let known = match identity {
                Some(known) => known,
                None => {
                    let Some(registered) = shutdown.run_until_cancelled(self.register()).await
                    else {
                        return Ok(());
                    };
                    let registered = registered?;
                    self.departure.registered(registered);
                    *identity.insert(registered)
                }
            };
            let ended = Box::pin(session(self, known, reports, attempts, shutdown)).await;
            if ended.was_welcome {
                retry.reset();
                warn_at = Instant::now() + DISCONNECTED_WARN_AFTER;
            }
            match ended.result {
                Ok(Closed::Shutdown) => return Ok(()),
                Ok(Closed::LabelsChanged) => identity = None,
                // A coordinator that considers this agent too old also takes this path. It then
                // refuses the new registration, which ends the agent with the coordinator's reason.
                Err(status) if status.code() == Code::FailedPrecondition => {
                    tracing::warn!(
                        %status,
                        "the agent's registration is no longer valid; stopping all jobs"
                    );
                    self.stop_everything(attempts).await;
                    identity = None;
                }
                // Another agent has registered under this name. Do not register again, or the two
                // agents would replace each other and kill each other's jobs forever.
                Err(status) if status.code() == Code::AlreadyExists => {
                    self.stop_everything(attempts).await;
                    return Err(self.replaced_error());
                }
                Err(status) if status.code() == Code::PermissionDenied => {
                    self.stop_everything(attempts).await;
                    return Err(self.rejection_error(&status));
                }
                Err(status) if Instant::now() >= warn_at => {
                    warn_at = Instant::now() + WARNING_INTERVAL;
                    tracing::warn!(
                        why = status.message(),
                        "cannot open a session with any coordinator; retrying"
                    );
                }
                Err(status) => tracing::info!(%status, "session lost; reconnecting"),
            }
            shutdown.run_until_cancelled(retry.wait()).await;
        }
        Ok(())
    }

    async fn register(&self) -> anyhow::Result<AgentIdentity> {
        let has_containers = self.has_containers();
        let request = self.registration(has_containers);
        let response = self
            .agents
            .call(&request, async |mut client, request| client.register(request).await)
            .await
            .map_err(|status: Status| match status.code() {
                Code::AlreadyExists => self.replaced_error(),
                _ => self.rejection_error(&status),
            })?;
        tracing::info!(
            agent_id = response.agent_id,
            incarnation = response.incarnation,
            "agent registered"
        );
        let v1::RegisterResponse { agent_id, incarnation } = response;
        Ok(AgentIdentity { agent_id, incarnation, has_containers })
    }

    fn rejection_error(&self, status: &Status) -> anyhow::Error {
        let (name, why) = (&self.config.name, status.message());
        let said = format!("the coordinator rejected agent `{name}`: {why}");
        if status.code() == Code::PermissionDenied {
            AgentRejected(said).into()
        } else {
            anyhow::Error::msg(said)
        }
    }

    fn replaced_error(&self) -> anyhow::Error {
        anyhow::anyhow!(
            "another agent registered as `{}` and replaced this one; give each agent a unique \
             `--name`, or restart this agent if there is no other",
            self.config.name
        )
    }

    fn registration(&self, has_containers: bool) -> v1::RegisterRequest {
        let config = &self.config;
        let mut labels = config.labels.clone();
        // Advertise actions only if they can be fetched. Otherwise this agent would fail job after
        // job while other agents are idle.
        let actions = config.actions.can_fetch().then_some(ACTIONS_LABEL);
        let architecture = architecture().to_ascii_lowercase();
        let always = ["self-hosted", "linux", &architecture];
        let containers = has_containers.then_some(CONTAINERS_LABEL);
        // An agent that is restricted to one project must not run source fetch jobs. They carry the
        // Git server's token, which can access other projects' repositories.
        let is_restricted = labels.iter().any(|it| it == steading_model::labels::ONE_PROJECT_LABEL);
        let imports = (!is_restricted).then_some(IMPORT_LABEL);
        let some = imports
            .into_iter()
            .chain(actions)
            .chain(containers)
            .chain(self.missing_program_labels());
        for own in always.into_iter().chain(BASELINE_LABELS).chain(some) {
            if !labels.iter().any(|label| label.eq_ignore_ascii_case(own)) {
                labels.push(own.to_owned());
            }
        }
        let slots = if self.isolator.why_serial().is_some() { 1 } else { config.slots.max(1) };
        v1::RegisterRequest {
            name: config.name.clone(),
            pool: config.pool.clone(),
            spot: config.spot,
            labels: config.takes.labels(labels),
            slots: slots.saturating_add(config.leases_ahead),
            cpu_milli: config.resources.cpu_milli,
            memory_mib: config.resources.memory_mib,
            properties: config.properties.clone().into_iter().collect(),
            start: steading_base::random(),
        }
    }

    /// Kills all jobs and waits for them to end. Called when the agent's leases are no longer
    /// valid.
    async fn stop_everything(&self, attempts: &mut JoinSet<()>) {
        for held in self.held.all() {
            held.revoke().await;
        }
        while attempts.join_next().await.is_some() {}
    }

    /// Stops the running jobs, returns them to the coordinator, and stops the supervisors.
    async fn shut_down(&self, attempts: &mut JoinSet<()>) {
        for held in self.held.all() {
            held.stop_and_return();
        }
        let wait = async { while attempts.join_next().await.is_some() {} };
        if tokio::time::timeout(Duration::from_millis(SHUTDOWN_WAIT_MS), wait).await.is_err() {
            tracing::warn!("jobs did not stop in time; killing their processes");
            for held in self.held.all() {
                held.revoke().await;
            }
            // A task that is blocking its thread cannot be aborted. Its processes were already
            // killed above.
            let _ = tokio::time::timeout(ABORT_MAX, attempts.shutdown()).await;
        }
        self.config.health.sign_off();
        self.slots.stop().await;
        self.limits.remove_cgroups();
        // Keep the `RUNNING` marker after an incomplete cleanup, so that the next start repeats the
        // cleanup.
        if attempts.is_empty() && self.slots.none_retired() {
            self.data_dir.mark_clean_shutdown();
        }
    }

    /// Returns the criteria that identify a slot's processes.
    fn process_matcher(&self, slot: u32) -> ProcessMatcher {
        let user = self.config.user.slot_user(slot);
        ProcessMatcher {
            tracking: self.data_dir.tracking(slot),
            users: user.map_or(0..0, |(user, _)| user..user + 1),
            group: self.limits.group(slot),
        }
    }

    /// Returns the variables that steps inherit from the agent.
    fn inherited_now(&self) -> BTreeMap<String, String> {
        let mut environment = match self.config.user {
            // Recompute the environment, because the set of `PATH` directories that are safe for
            // job users can change.
            RunAs::PerSlotUid { .. } => inherited(&self.config),
            RunAs::SelfUser | RunAs::SelfInNewHome { .. } => self.inherited.clone(),
        };
        if let Some(dir) = &self.sudo_stub_dir {
            let path = environment.remove("PATH").unwrap_or_default();
            environment.insert("PATH".to_owned(), format!("{}:{path}", dir.display()));
        }
        environment
    }

    /// Returns the `PATH` that every step starts with.
    fn step_path(&self) -> String {
        self.inherited_now().remove("PATH").unwrap_or_default()
    }

    /// Returns the base environment of every step.
    fn environment(&self, workspace: &Workspace, slot: u32) -> BTreeMap<String, String> {
        let mut environment = self.inherited_now();
        if workspace.has_home() {
            let home = workspace.step_paths().home.to_string_lossy().into_owned();
            environment.insert("HOME".to_owned(), home);
        }
        environment.insert(TRACKING_VARIABLE.to_owned(), self.data_dir.tracking(slot));
        environment
    }

    /// Returns the `runner` expression context.
    fn runner_context(&self, workspace: &Workspace) -> BTreeMap<String, String> {
        let temp = workspace.step_paths().temp.to_string_lossy().into_owned();
        let tools = workspace.step_paths().tools.to_string_lossy().into_owned();
        let above = workspace.step_paths().workspace.parent().unwrap_or(Path::new("/"));
        let values = [
            ("name", self.config.name.clone()),
            ("os", "Linux".to_owned()),
            ("arch", architecture().to_owned()),
            ("temp", temp),
            ("tool_cache", tools),
            ("workspace", above.to_string_lossy().into_owned()),
            ("environment", "self-hosted".to_owned()),
        ];
        values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

async fn init_limits(config: &Config) -> anyhow::Result<Limits> {
    let (setting, machine, program) = (config.limits, config.resources, config.program.clone());
    Ok(blocking(move || Limits::init(setting, machine, &program)).await?)
}

fn open_actions(config: &Config, cluster: &Cluster) -> anyhow::Result<Actions> {
    match &config.blobs {
        // Open the in-process coordinator's action cache directly, without gRPC.
        BlobsSetting::Shared(store) => {
            Ok(Actions::Local(ActionCache::open(store).context("cannot open the action cache")?))
        }
        BlobsSetting::Own { .. } => Ok(Actions::remote(cluster.any(name_hash(config)))),
    }
}

async fn open_blobs(config: &Config, cluster: &Cluster) -> anyhow::Result<Blobs> {
    match &config.blobs {
        BlobsSetting::Shared(store) => Ok(Blobs::Local(store.clone())),
        BlobsSetting::Own { bytes_max } => {
            let (dir, bytes_max) = (config.data_dir.join("cas"), *bytes_max);
            // Skip fsync, because the agent's store is only a cache.
            let open = move || Store::open(&dir, StoreOptions { bytes_max, durable: false });
            let local = blocking(open).await?.context("cannot open the agent's blob store")?;
            let remote = RemoteBlobs::new(cluster.any(name_hash(config)), String::new())
                .outlasting_elections();
            Ok(Blobs::Tiered { local, remote })
        }
    }
}

/// Hashes the agent's name. The hash selects the coordinator for blob requests, which spreads
/// agents across the coordinators.
fn name_hash(config: &Config) -> u64 {
    let hash = blake3::hash(config.name.as_bytes());
    u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("a hash is longer"))
}

/// Returns the CPU architecture in the format of `runner.arch`.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "X64",
        "aarch64" => "ARM64",
        "arm" => "ARM",
        "x86" => "X86",
        other => other,
    }
}

fn has_bash() -> bool {
    let path = std::env::var("PATH").unwrap_or_else(|_| PATH_DEFAULT.to_owned());
    path.split(':').any(|folder| Path::new(folder).join("bash").is_file())
}
