//! A private container engine for each job, for agents that several tenants share.
//!
//! The engine is Podman, running as the job's user under a separate supervisor. The engine starts
//! when the job first connects to it. When the job ends, the engine's processes are killed and its
//! files are deleted.
//!
//! # Design
//!
//! - Requests to the engine are not filtered, because a process that escapes a container has only
//!   the permissions of the job's steps. A shared engine behind a request filter would not be safe,
//!   because the agent would have to trust image metadata and perform operations on the machine on
//!   the job's behalf.
//! - The job can replace the process that listens on the engine's socket, so the agent's client
//!   limits the size and duration of the engine's responses.
//! - The engine joins the job's network and sees the job's directories at the job's paths. Published
//!   ports, `--network host` and bind mounts therefore need no translation.
//! - The cost is that every job pulls its images again.
//! - Workflows expect Docker, so the agent makes up for Podman's differences: health checks,
//!   containers that run as `$(id -u)` (`runtime.sh`), plain HTTP registries on localhost, and the
//!   path of the machine's Docker socket.

mod health_checks;
mod registries;
pub(crate) mod rootless_podman;

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::Docker;
use steading_base::{blocking, format_error_chain};
use steading_cas::remove_tree;
use steading_model::FailureClass;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::engine_api::client::{ReadBudget, client};
use super::engine_api::network::proxies;
use super::engine_api::unix_socket::{serve, short_socket_path};
use super::image::eviction::TrackedImages;
use crate::actions::fetch::PrepareError;
use crate::exec::isolation::{Network, Root, Spec, View};
use crate::exec::limits::{Confinement, SlotCgroup};
use crate::exec::supervisor::{LeaseHandle, Supervisor};
use crate::exec::uids;
use crate::network::JobNetwork;
use crate::process::{Command, OutputSink, Stream};
use health_checks::run_health_checks;
use rootless_podman::SOCKET;

/// Where the engine's directory is mounted in the engine's mount namespace. The path must be short:
/// if Podman's runtime directory exceeds 50 characters, waiting for a container takes an extra 20
/// seconds.
pub(crate) const ENGINE_MOUNT_POINT: &str = "/runner/engine";

/// Variables that the engine inherits from the agent, in addition to the proxy variables.
const INHERITED_VARIABLES: [&str; 3] = ["PATH", "SSL_CERT_DIR", "SSL_CERT_FILE"];

/// The variable that names the registry configuration file. The engine gets a copy of the file,
/// because the original may be hidden in the job's mount namespace.
const REGISTRIES: &str = "CONTAINERS_REGISTRIES_CONF";
const OWN_REGISTRIES: &str = "registries.conf";

/// Maximum number of concurrent connections from the job's clients.
const CONNECTIONS_MAX: usize = 512;

/// Timeout for the engine's startup, and the interval at which it is polled.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How much of the end of the engine's output is reported if it fails to start, in bytes.
const OUTPUT_TAIL_BYTES: usize = 2 << 10;

/// The parameters for starting a private engine.
#[derive(Debug)]
pub(crate) struct PrivateEngineSpec {
    /// The directory for this engine's data.
    pub(crate) dir: PathBuf,
    /// The socket that the job connects to. Jobs cannot replace this path.
    pub(crate) socket: PathBuf,
    pub(crate) user: u32,
    pub(crate) program: Vec<String>,
    /// Environment variables that identify the engine's processes.
    pub(crate) marks: Vec<(String, String)>,
    pub(crate) confinement: Confinement,
    /// Maximum number of processes and threads.
    pub(crate) processes: Option<u32>,
    /// The job's mounts, plus the mounts that the engine needs.
    pub(crate) view: View,
    pub(crate) network: JobNetwork,
    /// The files that configure name resolution in that network, with their contents.
    pub(crate) network_files: Vec<(PathBuf, String)>,
    /// The job's lease. `None` when the agent only tests whether an engine can start.
    pub(crate) lease: Option<LeaseHandle>,
}

#[derive(Debug)]
pub(crate) struct PrivateEngine {
    engine: Arc<Engine>,
    /// The task that forwards the job's connections to the engine.
    serving: Mutex<JoinSet<()>>,
    /// The task that runs the engine.
    running: Mutex<JoinSet<()>>,
    pub(super) images: TrackedImages,
}

#[derive(Debug)]
struct Engine {
    spec: PrivateEngineSpec,
    read_budget: ReadBudget,
    /// Cancelled on the first request, which starts the engine.
    start_requested: CancellationToken,
    /// The outcome of startup, and a token that is cancelled once the outcome is known.
    start_result: OnceLock<Result<Docker, String>>,
    settled: CancellationToken,
    /// The host's process ID of the init process of the engine's namespaces.
    init: OnceLock<u32>,
    /// Cancelled to stop the engine.
    stop_requested: CancellationToken,
}

impl PrivateEngine {
    /// Listens on the job's socket. The engine starts on the first connection.
    pub(crate) async fn listen(spec: PrivateEngineSpec, heard: ReadBudget) -> io::Result<Self> {
        let (folder, socket, user) = (spec.dir.clone(), spec.socket.clone(), spec.user);
        let made = blocking(move || make(&folder, &socket, user)).await;
        let made = made.map_err(io::Error::other)??;
        made.set_nonblocking(true)?;
        let listener = UnixListener::from_std(made)?;
        let [wanted, settled, over] = Default::default();
        let begun = OnceLock::new();
        let engine = Arc::new(Engine {
            spec,
            read_budget: heard,
            start_requested: wanted,
            start_result: begun,
            settled,
            init: OnceLock::new(),
            stop_requested: over,
        });
        let asked = Arc::clone(&engine);
        let connect = move || {
            let engine = Arc::clone(&asked);
            async move {
                engine.ensure_started().await.map_err(io::Error::other)?;
                let (_folder, socket) = short_socket_path(&engine.spec.dir.join(SOCKET))?;
                UnixStream::connect(socket).await
            }
        };
        let (mut serving, mut running) = (JoinSet::new(), JoinSet::new());
        serving.spawn(serve(listener, CONNECTIONS_MAX, connect));
        let runs = Arc::clone(&engine);
        running.spawn(async move {
            let why = runs.run().await;
            runs.settle(Err(why));
        });
        let images = TrackedImages::new(&engine.spec.dir);
        Ok(Self { engine, serving: Mutex::new(serving), running: Mutex::new(running), images })
    }

    /// Starts the engine if necessary, and returns a client for it.
    pub(super) async fn client(&self) -> Result<Docker, PrepareError> {
        let begun = self.engine.ensure_started().await;
        // Classify this as an infrastructure failure, because another agent may be able to start an
        // engine.
        begun.map_err(|message| PrepareError::new(FailureClass::AgentLost, message))
    }

    /// Returns the socket that the job's clients connect to.
    pub(crate) fn socket(&self) -> PathBuf {
        self.engine.spec.socket.clone()
    }

    /// Whether the engine publishes ports in a network that only this job uses.
    pub(super) fn has_own_network(&self) -> bool {
        self.engine.spec.network.is_own()
    }

    /// Returns the `/proc` directory of the engine's PID namespace, once the engine has started.
    pub(super) fn proc_dir(&self) -> Option<PathBuf> {
        self.engine.init.get().map(|init| format!("/proc/{init}/root/proc").into())
    }

    /// Returns the cgroup of the engine and its containers.
    pub(super) fn group(&self) -> Option<SlotCgroup> {
        self.engine.spec.confinement.group.clone()
    }

    /// Maps a container user to its UID and GID on the host. Every container user is in root's
    /// group there, which grants access to the job's directory.
    pub(super) fn host_user(&self, user: Option<(u32, u32)>) -> (u32, u32) {
        let own = self.engine.spec.user;
        let others = uids::subordinate(own).zip(user.map(|(user, _)| user));
        let other = others.filter(|(_, user)| (1..uids::SUBORDINATES).contains(user));
        (other.map_or(own, |(first, user)| first + user - 1), own)
    }

    /// Kills the engine and its containers, and deletes its data.
    pub(crate) async fn stop(&self) {
        self.serving.lock().await.shutdown().await;
        self.engine.stop_requested.cancel();
        while self.running.lock().await.join_next().await.is_some() {}
        let folder = self.engine.spec.dir.clone();
        let removed = blocking(move || remove_tree(&folder)).await.map_err(io::Error::other);
        if let Err(error) = removed.and_then(|removed| removed) {
            tracing::warn!(
                %error,
                "cannot remove the data of the job's container engine; it remains until the \
                 slot's next job"
            );
        }
    }
}

/// Creates the engine's directory, which jobs cannot modify, and binds the job's socket.
fn make(folder: &Path, socket: &Path, user: u32) -> io::Result<std::os::unix::net::UnixListener> {
    if folder.exists() {
        remove_tree(folder)?;
    }
    DirBuilder::new().recursive(true).mode(0o711).create(folder)?;
    for folder in folder.ancestors().take(2) {
        fs::set_permissions(folder, Permissions::from_mode(0o711))?;
    }
    let _ = fs::remove_file(socket);
    let (_folder, place) = short_socket_path(socket)?;
    let listener = std::os::unix::net::UnixListener::bind(place)?;
    // Allow group access for non-root users in containers.
    fs::set_permissions(socket, Permissions::from_mode(0o660))?;
    chown(socket, Some(user), Some(user))?;
    Ok(listener)
}

impl Engine {
    /// Starts the engine if necessary, and waits for the outcome. A failed start is not retried
    /// during the job.
    async fn ensure_started(&self) -> Result<Docker, String> {
        self.start_requested.cancel();
        self.settled.cancelled().await;
        self.start_result
            .get()
            .cloned()
            .unwrap_or_else(|| Err("the job's container engine has stopped".to_owned()))
    }

    /// Records the outcome of startup. Only the first call has an effect.
    fn settle(&self, begun: Result<Docker, String>) {
        let is_new = self.start_result.set(begun).is_ok();
        if is_new && let Some(Err(why)) = self.start_result.get() {
            tracing::debug!(why, "the job's container engine is unavailable");
        }
        self.settled.cancel();
    }

    /// Waits for the first request, then runs the engine until it exits or is stopped. Returns the
    /// reason why it ended.
    async fn run(&self) -> String {
        tokio::select! {
            () = self.start_requested.cancelled() => (),
            () = self.stop_requested.cancelled() => return "the engine was never used".to_owned(),
        }
        let failed = |why: &str| format!("cannot start the job's container engine: {}", why.trim());
        let PrivateEngineSpec { program, marks, confinement, network, lease, .. } = &self.spec;
        let mut supervisor = match Supervisor::start(program, marks, confinement) {
            Ok(supervisor) => supervisor,
            Err(error) => return failed(&error.to_string()),
        };
        let isolated = match supervisor.isolate(self.namespaces()).await {
            Ok(isolated) => isolated.map_err(|failure| failure.to_string()),
            Err(error) => Err(format_error_chain(&error)),
        };
        match isolated {
            Ok(namespaces) => self.init.get_or_init(|| namespaces.init()),
            Err(why) => {
                let _ = supervisor.stop().await;
                return failed(&why);
            }
        };
        network.forward_urls(blocking(registries::configured_urls).await.unwrap_or_default()).await;
        if let Some(lease) = lease {
            lease.attach_container(supervisor.lease().for_service()).await;
        }
        let command = match self.command() {
            Ok(command) => command,
            Err(why) => return failed(&why),
        };
        let (mut said, never) = (Tail::default(), CancellationToken::new());
        let answers = async {
            match tokio::time::timeout(START_TIMEOUT, self.wait_until_ready()).await {
                Ok(engine) => {
                    self.settle(Ok(engine.clone()));
                    run_health_checks(&engine, &self.spec.dir.join(SOCKET)).await
                }
                Err(_) => {
                    self.settle(Err(failed(&format!("no response within {START_TIMEOUT:?}"))))
                }
            }
            std::future::pending::<!>().await
        };
        tokio::select! {
            _ = supervisor.run(command, &mut said, &never) => (),
            () = self.stop_requested.cancelled() => (),
            never = answers => match never {},
        }
        if let Err(error) = supervisor.stop().await {
            tracing::warn!(
                %error,
                "cannot wait for the supervisor of the job's container engine to exit"
            );
        }
        failed(&String::from_utf8_lossy(said.0.make_contiguous()))
    }

    fn namespaces(&self) -> Spec {
        let PrivateEngineSpec { dir, view, network, network_files, .. } = &self.spec;
        Spec {
            // The engine's own directory is writable for the job's containers, so use a sibling.
            dir: dir.with_extension("ns"),
            view: view.clone(),
            root: Root::default(),
            files: network_files.clone(),
            network: network.init().map_or(Network::Host, Network::Join),
            // Podman keeps locks in `/dev/shm`, which must not reach the slot's next job.
            own_processes: true,
        }
    }

    fn command(&self) -> Result<Command, String> {
        let PrivateEngineSpec { dir: folder, user, marks, processes, .. } = &self.spec;
        let mut env = environment(folder)?;
        env.extend(marks.clone());
        let processes = processes.map_or(String::new(), |processes| processes.to_string());
        let user = user.to_string();
        let words =
            ["/proc/self/exe", rootless_podman::SUB_COMMAND, ENGINE_MOUNT_POINT, &user, &processes];
        let argv = words.map(str::to_owned).into();
        Ok(Command { argv, env, cwd: "/".into(), ..Command::default() })
    }

    /// Pings the engine until it responds.
    async fn wait_until_ready(&self) -> Docker {
        loop {
            let engine = client(self.spec.dir.join(SOCKET), self.read_budget.clone());
            if let Ok(engine) = engine
                && engine.ping().await.is_ok()
            {
                return engine;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the engine's environment variables.
fn environment(folder: &Path) -> Result<Vec<(String, String)>, String> {
    let known = |name: &&str| Some(((*name).to_owned(), std::env::var(name).ok()?));
    let mut passed: Vec<(String, String)> = INHERITED_VARIABLES.iter().filter_map(known).collect();
    // Omit proxy credentials, because the job can read the engine's environment.
    passed.extend(proxies(false));
    if let Some(file) = std::env::var_os(REGISTRIES) {
        let own = folder.join(OWN_REGISTRIES);
        // The copy is created with default permissions, regardless of who may read the original.
        let copied = fs::read(&file).and_then(|text| fs::write(&own, text));
        copied.map_err(|error| format!("`{}`: {error}", Path::new(&file).display()))?;
        passed.push((REGISTRIES.to_owned(), format!("{ENGINE_MOUNT_POINT}/{OWN_REGISTRIES}")));
    }
    Ok(passed)
}

/// An output sink that keeps only the end of the output.
#[derive(Debug, Default)]
struct Tail(VecDeque<u8>);

impl OutputSink for Tail {
    fn write(&mut self, _: Stream, bytes: &[u8]) {
        self.0.extend(bytes);
        let over = self.0.len().saturating_sub(OUTPUT_TAIL_BYTES);
        self.0.drain(..over);
    }
}
