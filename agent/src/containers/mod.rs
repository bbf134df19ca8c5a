//! Job containers, service containers and the containers of Docker actions.
//!
//! Process 1 of a job container or an action's container is a supervisor: a small Steading process
//! that runs commands for the agent and enforces the job's lease deadline. It communicates with the
//! agent over the container's standard input and output, in the same protocol as a supervisor on
//! the host. The supervisor exits when its input closes, so the container stops when the agent
//! exits.
//!
//! Services have no supervisor. GitHub lets a step restart a service or read its log, and the
//! entrypoint of some images must run as process 1. Services and networks therefore outlive a
//! killed agent, and the `cleanup` module removes them later.

mod cleanup;
mod container;
mod engine_api;
mod engine_outage;
mod engine_proxy;
mod host_binaries;
mod image;
mod port_forwarder;
mod portable_binary;
mod private_engine;
mod probe;
mod services;
mod spec;
mod user_helpers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::Docker;
use futures_util::future::{join_all, try_join_all};
use steading_workflow::expression::{Object, Value};
use tokio::sync::OnceCell;

use crate::actions::fetch::{PrepareError, RunPins};
use crate::exec::limits::JobLimits;
use crate::exec::supervisor::LeaseHandle;
use crate::exec::workspace::Workspace;
use crate::logs::JobLogs;
use crate::mask::Secrets;
use crate::network::JobNetwork;
use cleanup::compose_project::{ComposeProject, ComposeProjects};
pub(crate) use container::Container;
use container::ContainerSpec;
pub(crate) use engine_api::host_engine::{
    HostEngine, has_socket as has_engine_socket, is_remote as is_remote_engine,
};
use engine_api::network::NetworkRemovals;
pub(crate) use engine_api::network::proxies;
pub(crate) use engine_api::unix_socket::{listen_in, short_socket_path};
use engine_proxy::EngineProxy;
use image::eviction::TrackedImages;
use image::pull::{LocalImage, LogCallback, PullContext};
pub(crate) use image::registry_credentials::{Credential, known as login_for};
pub(crate) use port_forwarder::{SUB_COMMAND as DOOR_COMMAND, main as door_main};
use private_engine::PrivateEngine;
pub(crate) use private_engine::rootless_podman::{
    SUB_COMMAND as ENGINE_COMMAND, main as engine_main,
};
pub(crate) use private_engine::{ENGINE_MOUNT_POINT, PrivateEngineSpec};
use services::Service;
pub(crate) use spec::mounts::{
    ActionMount, DOCKER_ACTION_FILE_COMMANDS, DOCKER_ACTION_WORKSPACE, to_step_path,
};
use spec::mounts::{mount, mounts};
use spec::options::Options;
pub(crate) use spec::options::split;
use spec::ports::{PortReservation, PortReservations, waiting_message};
pub(crate) use spec::request::{ContainerRequest, JobContainerRequests};
pub(crate) use user_helpers::{
    SUB_COMMAND as OWNER_COMMAND, USER_COMMAND, main as owner_main, user_main,
};

/// The default path at which Docker clients look for the engine's socket.
const SOCKET: &str = "/var/run/docker.sock";

/// [`SOCKET`] without the symlink `/var/run`. In a job, it links to the job's socket.
pub(crate) const SOCKET_LINK: &str = "/run/docker.sock";

/// Name of the job's own socket among its shared files.
pub(crate) const JOB_SOCKET: &str = "docker.sock";

/// Maximum length of the path in a Unix socket address, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Environment variables that point `docker` and `podman` to a different engine.
pub(crate) const ENGINE_VARIABLES: [&str; 2] = ["DOCKER_HOST", "CONTAINER_HOST"];

/// The variable that sets the project name of `docker compose`. Without it, all jobs would share
/// one project name.
pub(crate) const COMPOSE_PROJECT_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// Disables BuildKit. Otherwise the Docker CLI assumes that Podman cannot build images, and leaves
/// the built image inside a builder container.
const LEGACY_BUILDER: [&str; 2] = ["DOCKER_BUILDKIT", "0"];

/// Timeout for checking whether an engine is running. It is short because most jobs never use an
/// engine.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Container state shared by all jobs of an agent, optionally bound to one job's Compose project.
/// Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Containers(Arc<Shared>, Option<Arc<ComposeProject>>);

#[derive(Debug)]
struct Shared {
    data_dir: PathBuf,
    /// The random ID stored in the data directory, or an empty string if it could not be written.
    data_dir_id: String,
    /// The machine's engine, if jobs may use it.
    host_engine: Option<HostEngine>,
    projects: Arc<ComposeProjects>,
    images: TrackedImages,
    port_reservations: PortReservations,
    removals: NetworkRemovals,
    /// Path of the `stead` binary inside containers.
    program: OnceCell<String>,
    /// Prevents two jobs from copying a binary at the same time.
    copy_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The containers of one job.
#[derive(Debug, Default)]
pub struct JobContainers {
    /// The shared container state, the job's lease and its run's image pins. `None` if containers
    /// are disabled on this agent.
    job_scope: Option<(Containers, LeaseHandle, RunPins)>,
    /// The job's private engine. `None` if the job uses the machine's engine.
    private_engine: Option<Arc<PrivateEngine>>,
    /// The job's socket for the machine's engine. `None` if the job has no namespaces.
    proxy: Option<Arc<EngineProxy>>,
    engine: Option<Docker>,
    /// Path of the engine's socket.
    socket: PathBuf,
    /// The job container, or `None` if steps run directly on the machine.
    pub(crate) steps: Option<Container>,
    services: Vec<Service>,
    /// Detects a restart of the machine's engine while it runs the job's services.
    lifeline: Option<engine_outage::RestartDetector>,
    /// Set if a service may write files that the agent's user cannot delete. Cleanup uses this
    /// image, the service's own, to restore their ownership.
    writer_image: Option<LocalImage>,
    network: Option<String>,
    /// The host ports reserved for the job's containers.
    port_reservation: Option<PortReservation>,
    /// The job's resource limits, if the agent enforces any.
    share: Option<JobLimits>,
    /// The secrets masked in the job's logs. Steps can add more.
    pub(crate) secrets: Secrets,
    /// The job's `docker compose` project name.
    pub(crate) project: String,
    /// Set when the engine stops responding. The job's containers are then left for a later sweep.
    pub(crate) is_stuck: bool,
}

impl Containers {
    /// Creates the shared state. `machine` is the machine's engine, if jobs may use it.
    pub(crate) fn new(data_dir: &Path, machine: Option<HostEngine>) -> Self {
        let shared = Arc::new(Shared {
            data_dir: data_dir.to_owned(),
            data_dir_id: cleanup::sweep::data_dir_id(data_dir).unwrap_or_default(),
            host_engine: machine,
            projects: Arc::default(),
            images: TrackedImages::new(data_dir),
            port_reservations: PortReservations::default(),
            removals: NetworkRemovals::default(),
            program: OnceCell::new(),
            copy_lock: Arc::default(),
        });
        Self(shared, None)
    }

    /// Removes the containers and networks left by killed agents, if an engine is reachable.
    pub(crate) async fn sweep_if_reachable(&self) {
        let engine = match &self.0.host_engine {
            Some(machine) if machine.is_monitored => machine.connect().await.ok(),
            // Look for an engine even if the agent does not monitor one, because earlier jobs may
            // have left containers in it.
            Some(_) | None => engine_api::host_engine::connect(PROBE_TIMEOUT).await.ok(),
        };
        if let Some((engine, socket)) = engine {
            self.sweep(&engine, &socket).await;
        }
    }

    /// Connects to the machine's engine, and returns a client and the socket path.
    async fn connect(&self) -> Result<(Docker, PathBuf), PrepareError> {
        let machine = self.0.host_engine.as_ref();
        machine
            .ok_or_else(|| {
                PrepareError::config(
                    "jobs on this agent may not use the machine's container engine",
                )
            })?
            .connect()
            .await
    }

    /// Whether the machine's engine currently responds.
    pub(crate) async fn engine_responds(&self) -> bool {
        self.connect().await.is_ok()
    }
}

impl JobContainers {
    /// Creates the container state of one job. `lease` belongs to the job's supervisor on the host,
    /// and `pins` to the job's run.
    pub(crate) fn new(
        containers: Containers,
        lease: LeaseHandle,
        pins: RunPins,
        share: Option<JobLimits>,
    ) -> Self {
        let own = containers.0.projects.begin(&containers.0.data_dir_id);
        let (project, containers) = (own.name.clone(), Containers(containers.0, Some(own.into())));
        Self { job_scope: Some((containers, lease, pins)), share, project, ..Self::default() }
    }

    /// Gives the job a private engine.
    ///
    /// # Errors
    ///
    /// The engine's directory or socket cannot be created.
    pub(crate) async fn with_private_engine(mut self, spec: PrivateEngineSpec) -> io::Result<Self> {
        if let Some((Containers(_, Some(project)), ..)) = &self.job_scope {
            self.private_engine =
                Some(Arc::new(PrivateEngine::listen(spec, project.read_budget.clone()).await?));
        }
        Ok(self)
    }

    /// Gives the job its own socket for the machine's engine.
    ///
    /// # Errors
    ///
    /// The socket cannot be created.
    pub(crate) fn with_proxy(
        mut self,
        workspace: &Workspace,
        network: &JobNetwork,
    ) -> io::Result<Self> {
        if let Some((containers, ..)) = &self.job_scope {
            let reservations = containers.0.port_reservations.clone();
            self.proxy = Some(Arc::new(EngineProxy::listen(workspace, network, reservations)?));
        }
        Ok(self)
    }

    /// Sets the log for messages about the containers that the job's steps start.
    pub(crate) fn set_log(&self, job_name: &str, logs: &JobLogs) {
        if let Some(proxy) = &self.proxy {
            proxy.set_log(job_name, logs);
        }
    }

    fn containers(&self) -> Result<&Containers, PrepareError> {
        let (containers, ..) = self.job_scope.as_ref().ok_or_else(|| {
            PrepareError::config(
                "containers are disabled on this agent; start it with `stead agent --containers \
                 shared`, or with `--containers trusted` if jobs may have full control of the \
                 machine",
            )
        })?;
        Ok(containers)
    }

    async fn engine(&mut self) -> Result<Docker, PrepareError> {
        let containers = self.containers()?.clone();
        if self.engine.is_none() {
            let (engine, socket) = match &self.private_engine {
                Some(own) => (own.client().await?, own.socket()),
                None => containers.connect().await?,
            };
            if let (None, Some(project)) = (&self.private_engine, &containers.1) {
                project.used_engine.store(true, Ordering::Relaxed);
                containers.sweep(&engine, &socket).await;
            }
            (self.engine, self.socket) = (Some(engine), socket);
        }
        containers.program().await?;
        Ok(self.engine.clone().expect("it was put there"))
    }

    /// Starts the job container and the services, and waits until the services are ready.
    ///
    /// Progress messages go to `say`. Returns false if `unwanted` completes first. The caller must
    /// call `stop` whatever the outcome.
    ///
    /// # Errors
    ///
    /// No engine is available, an image does not exist, or a container fails to start.
    pub(crate) async fn start(
        &mut self,
        wanted: &JobContainerRequests,
        workspace: &Workspace,
        say: LogCallback<'_>,
        unwanted: impl Future<Output = ()>,
    ) -> Result<bool, PrepareError> {
        tokio::pin!(unwanted);
        let engine = tokio::select! {
            engine = self.engine() => engine?,
            () = &mut unwanted => return Ok(false),
        };
        let all = wanted.steps.iter().chain(wanted.services.iter().map(|(_, service)| service));
        let all: Result<Vec<(&ContainerRequest, Options)>, PrepareError> =
            all.map(|one| Ok((one, one.options(workspace, &self.socket)?))).collect();
        // Steps in a job container reach services by host name. Service ports are then published
        // only if they cannot collide with another job's, or if the steps can access the host's
        // network.
        let has_own_ports = self.private_engine.as_ref().is_some_and(|own| own.has_own_network());
        let reaches_machine =
            all.as_ref().is_ok_and(|all| all.first().is_some_and(|(_, it)| it.reaches_machine()));
        let publish =
            wanted.steps.is_none() || reaches_machine || (has_own_ports && !wanted.is_machine);
        // The proxy forwards service ports to steps that run on the machine.
        let forwarder = self.proxy.clone().filter(|_| wanted.steps.is_none());
        if let Some(proxy) = &forwarder
            && all.iter().flatten().any(|(_, options)| options.uses_host_network())
        {
            proxy.warn_of_host_network();
        }
        let ports: Vec<u16> = match &all {
            _ if has_own_ports => Vec::new(),
            Ok(all) if publish => all.iter().flat_map(|(_, options)| options.ports()).collect(),
            Ok(all) => all[0].1.ports(),
            // The container settings are invalid, but reserve the ports anyway. Steps with
            // `if: failure()` still run, and must not reach another job's services.
            Err(_) if publish => wanted.ports_named(),
            Err(_) => Vec::new(),
        };
        let turns = self.containers()?.0.port_reservations.clone();
        let (_, _, pins) = self.job_scope.as_ref().expect("it was asked for the engine");
        let shelf = self.pull_context(&engine, say)?;
        let mut turn = None;
        let ready = async {
            let images = all.iter().flatten().map(|(wanted, options)| {
                let login = (wanted.credentials.as_ref(), wanted.token.as_ref());
                image::pull::pull(shelf, &wanted.image, &options.platform, login, pins)
            });
            // On a shared agent, the other job may belong to another tenant, so hide its name.
            let shows_name = self.private_engine.is_none();
            let wait =
                |port, holder: &str| say(&waiting_message(port, shows_name.then_some(holder)));
            let turn = async { turn = Some(turns.take(ports.clone(), &wanted.name, wait).await) };
            tokio::join!(try_join_all(images), turn).0
        };
        let images = tokio::select! {
            images = ready => Some(images),
            () = &mut unwanted => None,
        };
        // Keep the reservation even on failure, so that cleanup steps do not reach another job's
        // services on these ports.
        self.port_reservation = turn;
        if let (Some(proxy), Some(_)) = (&self.proxy, &self.port_reservation) {
            proxy.record_held_ports(&ports);
        }
        // The creation of containers below is not cancellable, so that everything created is
        // recorded and can be removed.
        let Some(images) = images.transpose()? else { return Ok(false) };
        let (all, labels) = (all?, self.containers()?.labels().into());
        let network = engine_api::network::create(&engine, labels).await?;
        self.network = Some(network);
        if self.private_engine.is_none() && !wanted.services.is_empty() {
            self.lifeline = engine_outage::RestartDetector::connect(&self.socket).await;
        }

        let (containers, ..) = self.job_scope.as_ref().expect("it was asked above");
        let mut plans = Vec::new();
        for ((wanted, options), about) in all.into_iter().zip(images) {
            plans.push((wanted, options, about));
        }
        let steps = wanted.steps.as_ref().map(|_| plans.remove(0));
        let writer = plans
            .iter()
            .find(|(_, options, _)| cleanup::service_files::may_leave_files(options, workspace));
        self.writer_image = writer.map(|(.., about)| about.clone());
        let (network, socket, share) = (self.network.as_deref(), &self.socket, self.share);
        let (project, own) = (&self.project, self.private_engine.as_deref());
        let steps = async {
            let (asked, options, about) = steps?;
            let mut blueprint =
                ContainerSpec::new(&about, options, (network, containers.proxies()));
            blueprint.mounts = mounts(workspace, socket, &wanted.repository);
            blueprint.share = share;
            let made = containers.start_supervised(&engine, blueprint).await;
            Some(made.map(|mut made| {
                made.join_private_engine(own);
                made.environment.extend(asked.env.clone());
                made.environment.insert("HOME".to_owned(), text(&workspace.step_paths().home));
                made.environment
                    .entry(COMPOSE_PROJECT_VARIABLE.to_owned())
                    .or_insert_with(|| project.clone());
                made.environment.extend(own.map(|_| LEGACY_BUILDER.map(str::to_owned).into()));
                made
            }))
        };
        let services = async {
            let mut begun = Vec::new();
            // Start the services in the order of the workflow file, because one may contact another
            // during startup.
            for (plan, (name, _)) in plans.into_iter().zip(&wanted.services) {
                let how = (network, publish, share);
                match Service::start(containers, &engine, name, plan, how).await {
                    Ok(service) => begun.push(service),
                    Err(error) => return (begun, Some(error)),
                }
            }
            (begun, None)
        };
        let (steps, (services, mut failed)) = tokio::join!(steps, services);
        self.services = services;
        match steps {
            Some(Ok(steps)) => self.steps = Some(steps),
            Some(Err(error)) => failed = Some(error),
            None => (),
        }
        let (_, lease, _) = self.job_scope.as_ref().expect("it was asked above");
        if let Some(steps) = &self.steps {
            lease.attach_container(steps.supervisor.lease()).await;
        }
        if wanted.is_machine {
            self.emulate_machine().await?;
        }
        if let Some(proxy) = &forwarder {
            join_all(self.services.iter().map(|service| proxy.forward_ports(service.id()))).await;
        }
        if let Some(error) = failed {
            return Err(error);
        }
        let proc = self.private_engine.as_ref().and_then(|own| own.proc_dir());
        let proc = proc.unwrap_or_else(|| "/proc".into());
        let ready = try_join_all(self.services.iter().map(|service| service.ready(&proc, say)));
        tokio::select! {
            ready = ready => ready.map(|_| true),
            () = &mut unwanted => Ok(false),
        }
    }

    /// Whether steps may still run if [`Self::start`] did not complete. The engine must be
    /// responding, and the job must have reserved its host ports.
    pub(crate) const fn may_be_used(&self) -> bool {
        self.port_reservation.is_some() && !self.is_stuck
    }

    /// Makes the job container behave like a runner machine, with `sudo` and with services on
    /// `localhost`.
    async fn emulate_machine(&mut self) -> Result<(), PrepareError> {
        let failed = |why: String| {
            PrepareError::config(format!("cannot use the job's image as a runner machine: {why}"))
        };
        let tools = self.containers()?.clone().tools().await?;
        let Some(steps) = &mut self.steps else { return Ok(()) };
        steps.has_bash = steps.has_command("bash").await;
        let path = steps.environment.entry("PATH".to_owned()).or_default();
        path.push_str(&format!(":{tools}"));
        let mut taken = BTreeSet::new();
        for service in &mut self.services {
            for (own, at) in &mut service.ports {
                let wanted: u16 = at.parse().map_err(|_| failed(format!("invalid port `{at}`")))?;
                // Two services may use the same container port without specifying a host port. Take
                // the next free port.
                let port = (wanted..=u16::MAX).find(|port| taken.insert(*port)).unwrap_or(wanted);
                *at = port.to_string();
                let service = format!("{}:{own}", service.name);
                steps.forward_port(port, &service).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Starts the container of a Docker action in the job's network. Returns `None` if `unwanted`
    /// completes first.
    pub(crate) async fn start_action_container(
        &mut self,
        image: &str,
        (workspace, places): (&Workspace, &[ActionMount]),
        say: LogCallback<'_>,
        unwanted: impl Future<Output = ()>,
    ) -> Result<Option<(Container, LocalImage)>, PrepareError> {
        tokio::pin!(unwanted);
        let engine = tokio::select! {
            engine = self.engine() => engine?,
            () = &mut unwanted => return Ok(None),
        };
        let (containers, lease, pins) =
            self.job_scope.as_ref().expect("it was asked for the engine");
        let about = tokio::select! {
            about = image::pull::pull(self.pull_context(&engine, say)?, image, "", (None, None), pins) => about?,
            () = &mut unwanted => return Ok(None),
        };
        let mut blueprint = ContainerSpec::new(
            &about,
            Options::default(),
            (self.network.as_deref(), containers.proxies()),
        );
        // Some actions start containers whose ports the job's steps then use.
        let proxy = self.proxy.as_ref().filter(|_| self.steps.is_none());
        let socket = proxy.map_or(&*self.socket, |proxy| proxy.socket());
        blueprint.mounts = mounts(workspace, socket, "");
        blueprint.share = self.share;
        blueprint.mounts.extend(places.iter().map(|place| mount(&place.outside, &place.inside)));
        let mut made = containers.start_supervised(&engine, blueprint).await?;
        made.join_private_engine(self.private_engine.as_deref());
        made.environment
            .entry(COMPOSE_PROJECT_VARIABLE.to_owned())
            .or_insert_with(|| self.project.clone());
        lease.attach_container(made.supervisor.lease()).await;
        Ok(Some((made, about)))
    }

    /// Returns the context for pulling this job's images.
    fn pull_context<'a>(
        &'a self,
        engine: &'a Docker,
        say: LogCallback<'a>,
    ) -> Result<PullContext<'a>, PrepareError> {
        let images = match &self.private_engine {
            Some(own) => &own.images,
            None => &self.containers()?.0.images,
        };
        // A private engine starts empty, so its images cannot be stale.
        let refuses_stale = self.private_engine.is_none()
            && self
                .containers()?
                .0
                .host_engine
                .as_ref()
                .is_some_and(|machine| machine.is_monitored);
        Ok(PullContext {
            engine,
            images,
            log: say,
            has_logins: self.private_engine.is_none(),
            refuses_stale,
        })
    }

    /// Removes all of the job's containers, and returns ownership of the job's files to the agent's
    /// user.
    pub(crate) async fn stop(self, workspace: &Workspace) {
        if let Some((_, lease, _)) = &self.job_scope {
            lease.detach_containers().await;
        }
        if let Some(proxy) = &self.proxy {
            proxy.stop().await;
        }
        if let (Some(own), Some((Containers(_, Some(project)), ..))) =
            (&self.private_engine, &self.job_scope)
        {
            own.stop().await;
            return project.is_gone.store(true, Ordering::Relaxed);
        }
        if self.is_stuck {
            return;
        }
        let steps = async {
            match self.steps {
                Some(steps) => steps.stop(workspace).await,
                None => true,
            }
        };
        let services = join_all(self.services.into_iter().map(Service::stop));
        let (steps, services) = tokio::join!(steps, services);
        let Some((containers @ Containers(shared, Some(own)), ..)) = &self.job_scope else {
            return;
        };
        let mut is_gone = steps && services.into_iter().all(|is_gone| is_gone);
        if let Some((image, engine)) = self.writer_image.as_ref().zip(self.engine.as_ref()) {
            is_gone &= Box::pin(cleanup::service_files::restore_ownership(
                containers, engine, image, workspace,
            ))
            .await;
        }
        let engine = match self.engine.clone() {
            Some(engine) => Some((engine, self.socket)),
            // Steps may have used the engine directly even though the job requested no containers.
            None => engine_api::host_engine::connect(PROBE_TIMEOUT).await.ok(),
        };
        is_gone &= match &engine {
            Some((engine, socket)) => {
                cleanup::compose::remove(engine, socket, &shared.images, &own.name).await
            }
            None => false,
        };
        let own = Arc::clone(own);
        let ended = move |is_gone| own.is_gone.store(is_gone, Ordering::Relaxed);
        match self.network.zip(engine).filter(|_| is_gone) {
            Some((network, (engine, socket))) => {
                shared.removals.begin(&engine, &socket, network, ended).await;
            }
            None => ended(is_gone),
        }
    }
}

/// Whether [`SOCKET_LINK`] leads to the job's own socket in the job's root.
fn has_socket_link(workspace: &Workspace) -> bool {
    workspace.namespaces().is_some_and(|namespaces| {
        nix::fcntl::readlinkat(namespaces.root(), SOCKET_LINK.trim_start_matches('/'))
            .is_ok_and(|target| target == workspace.shared_file(JOB_SOCKET))
    })
}

fn unix_address(socket: &Path) -> String {
    format!("unix://{}", socket.display())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

impl JobContainers {
    /// Connects to the engine, and returns its address for commands on the machine, in the format of
    /// `DOCKER_HOST`.
    pub(crate) async fn address(&mut self, workspace: &Workspace) -> Result<String, PrepareError> {
        self.engine().await?;
        Ok(self.own_address(workspace).unwrap_or_else(|| unix_address(&self.socket)))
    }

    /// Points steps on the machine to the job's own socket, if it has one.
    pub(crate) fn set_engine_variables(
        &self,
        workspace: &Workspace,
        environment: &mut BTreeMap<String, String>,
    ) {
        let Some(address) = self.own_address(workspace) else { return };
        let [docker, podman] = ENGINE_VARIABLES.map(|name| (name.to_owned(), address.clone()));
        if self.private_engine.is_some() {
            environment.extend([docker, podman, LEGACY_BUILDER.map(str::to_owned).into()]);
        } else if has_socket_link(workspace) {
            // The variable would override `docker context use`, and a value from the agent's
            // environment would bypass the proxy.
            environment.remove(&docker.0);
        } else {
            // The machine's engine may be Docker, which the `podman` client cannot use.
            environment.extend([docker]);
        }
    }

    /// Returns the address of the job's own socket as steps see it, if they can connect to it.
    fn own_address(&self, workspace: &Workspace) -> Option<String> {
        if self.private_engine.is_none() && self.proxy.is_none() {
            return None;
        }
        let socket = workspace.shared_file(JOB_SOCKET);
        if socket.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
            return Some(unix_address(&socket));
        }
        has_socket_link(workspace).then(|| unix_address(Path::new(SOCKET_LINK)))
    }

    /// Whether the job has a private engine.
    pub(crate) fn has_private_engine(&self) -> bool {
        self.private_engine.is_some()
    }

    /// Returns the host UID and GID that must own the steps' files, or `None` for the agent's user.
    pub(crate) fn user(&self) -> Option<(u32, u32)> {
        if let (Some(own), Some(steps)) = (&self.private_engine, &self.steps) {
            return Some(own.host_user(steps.user));
        }
        self.steps.as_ref().and_then(Container::runs_as)
    }

    /// Returns the `container` and `services` properties of the `job` expression context.
    pub(crate) fn context(&self) -> Object {
        let mut job = Object::new();
        let Some(network) = &self.network else { return job };
        let mut own = Object::new();
        if let Some(steps) = &self.steps {
            own.insert("id", Value::string(steps.id()));
        }
        own.insert("network", Value::string(network.as_str()));
        job.insert("container", Value::object(own));
        let mut services = Object::new();
        for service in &self.services {
            let mut one = Object::new();
            one.insert("id", Value::string(service.id()));
            one.insert("network", Value::string(network.as_str()));
            one.insert("ports", Value::strings(&service.ports));
            services.insert(&service.name, Value::object(one));
        }
        job.insert("services", Value::object(services));
        job
    }

    /// Returns the end of each service's log, formatted for the job's log.
    pub(crate) async fn service_logs(&self) -> Vec<String> {
        join_all(self.services.iter().map(Service::log_group)).await
    }
}
