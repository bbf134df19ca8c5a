//! The in-process farm behind `stead run`: one coordinator and, if jobs have to run, one agent.
//!
//! The coordinator and the agent use the same gRPC services as a real farm, over in-memory
//! connections.

mod socket_clients;
pub(crate) mod state_dir;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use steading_agent::{ActionSettings, Cluster, Health, RunAs};
use steading_cas::{Blobs, Store};
use steading_coordinator::Coordinator;
use steading_model::Resources;
use steading_planner::LocalMachine;
use steading_proto::channel::{self, InMemoryPort};
use steading_proto::endpoint::placeholder_endpoint;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::client::coordinators::Coordinators;
use crate::host::{program, resources};
use crate::progress::follow;
use crate::ui::exit::Failure;
use socket_clients::SocketClients;

/// File in the state directory that records which farm received the last `stead submit`.
pub const SUBMITTED_TO_FILE: &str = "submitted-to";

/// The agent's subdirectory of the state directory.
const AGENT_DIR: &str = "agent";

/// The lock file of the state directory.
pub const LOCK_FILE_NAME: &str = "LOCK";

/// How long to wait for the state directory's lock when its holder cannot be reached through the
/// Unix socket.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of in-memory connections that wait to be accepted.
const CONNECTIONS_MAX: usize = 8;

/// Size of a Raft log segment. Segments are small because the first run creates and zeroes one, and
/// every run reads it.
const SEGMENT_BYTES: u64 = 128 << 10;

/// Number of finished runs that are retained. The number is small because every start loads all of
/// them.
const FINISHED_RUNS_KEPT: usize = 100;

/// Size limit of the local blob store.
const STORE_BYTES_MAX: u64 = 10 << 30;

/// Number of jobs per slot that the agent leases before it can start them, and the number of extra
/// leases when jobs finish quickly. Leasing ahead lets the coordinator commit the starts and
/// results of many jobs in one batch.
const LEASES_AHEAD_PER_SLOT: u32 = 3;
const LEASES_FOR_SHORT_JOBS: u32 = 24;

/// Width of the process ID in the lock file, in bytes.
const PID_BYTES_MAX: u64 = 20;

/// Timeout for shutting down the whole farm.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of `SHUTDOWN_TIMEOUT` that the agent may spend on deleting job files. The next agent
/// deletes any remaining files.
const AGENT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for the in-process agent.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    pub slots: u32,
    pub labels: Vec<String>,
    /// Maps a label to the container image in which jobs with that label run.
    pub images: BTreeMap<String, String>,
    pub actions: ActionSettings,
    pub user: RunAs,
    pub isolation: steading_agent::IsolationSetting,
    pub keeps_failed: bool,
    /// The fraction of step cache hits that are verified by executing the step.
    pub verify_cache_rate: f64,
}

impl AgentOptions {
    fn config(
        self,
        data_dir: PathBuf,
        store: Store,
        (health, resources): (Health, Resources),
    ) -> anyhow::Result<steading_agent::Config> {
        Ok(steading_agent::Config {
            name: crate::host::AGENT_NAME.to_owned(),
            pool: crate::host::AGENT_NAME.to_owned(),
            spot: false,
            labels: self.labels,
            takes: steading_model::AcceptedJobs::Ordinary,
            slots: self.slots,
            limits: None,
            leases_ahead: self
                .slots
                .saturating_mul(LEASES_AHEAD_PER_SLOT)
                .saturating_add(LEASES_FOR_SHORT_JOBS),
            data_dir,
            blobs: steading_agent::BlobsSetting::Shared(store),
            user: self.user,
            isolation: self.isolation,
            sharing: None,
            keeps_failed: self.keeps_failed,
            verify_cache_rate: self.verify_cache_rate,
            containers: steading_agent::ContainersSetting::HostEngine,
            images: self.images,
            properties: Default::default(),
            preemption: Default::default(),
            leave_window_ms: Some(steading_agent::LEAVE_WINDOW_MS_DEFAULT),
            actions: self.actions,
            health,
            program: program()?,
            resources,
        })
    }
}

/// An in-process coordinator and its optional agent.
#[derive(Debug)]
pub struct LocalFarm {
    coordinator: Arc<Coordinator>,
    serving: JoinSet<anyhow::Result<()>>,
    stop_serving: CancellationToken,
    agent: JoinSet<anyhow::Result<()>>,
    stop_agent: CancellationToken,
    health: Health,
    /// Cancelling this token lets the agent connect to the coordinator. Until then, the agent only
    /// initializes itself.
    agent_gate: CancellationToken,
    socket_clients: SocketClients,
    connect: InMemoryPort,
    channel: OnceLock<Channel>,
    data_dir: PathBuf,
    /// The lock on the state directory, which is held until shutdown is complete.
    _lock: Flock<File>,
}

impl LocalFarm {
    /// Starts the coordinator, and an agent if `options` is set. Creates `data_dir` if necessary.
    /// The agent registers only after [`LocalFarm::open`] is called.
    ///
    /// # Errors
    ///
    /// [`Failure`] if the farm cannot start, most often because another process is using the state
    /// directory.
    pub async fn start(
        data_dir: &Path,
        alone: LocalMachine,
        options: Option<AgentOptions>,
    ) -> Result<Self, Failure> {
        // Use an absolute path, because jobs receive the path and run in other directories.
        let data_dir = &std::path::absolute(data_dir).map_err(anyhow::Error::from)?;
        create_state_dir(data_dir).with_context(|| {
            format!("cannot create the state directory `{}`", data_dir.display())
        })?;
        // Resolve `..`, which path patterns cannot match.
        let data_dir = &data_dir.canonicalize().map_err(anyhow::Error::from)?;
        let lock = lock(data_dir)?;
        let mut config = steading_coordinator::Config::new(data_dir.join("coordinator"));
        config.segment_bytes = SEGMENT_BYTES;
        config.store_bytes_max = STORE_BYTES_MAX;
        config.sources_are_local = true;
        let resources = resources();
        config.alone = Some(LocalMachine { resources: Some(resources), ..alone });
        config.slots_for_short_jobs = LEASES_FOR_SHORT_JOBS;
        config.finished_runs_kept = FINISHED_RUNS_KEPT;
        // Old runs need no grace period before deletion, because only the newest run can have a
        // client waiting for its result.
        config.finished_run_grace_ms = 0;
        // Do not reserve disk space or enforce a minimum of free space on the user's own machine.
        (config.disk_low_bytes, config.ballast_bytes) = (Some(0), 0);
        let (connect, accept) = mpsc::channel(CONNECTIONS_MAX);
        let [stop_serving, stop_agent, agent_gate] = [(); 3].map(|()| CancellationToken::new());
        let (mut agent, (share, store)) = (JoinSet::new(), oneshot::channel());
        let health = Health::default();
        if let Some(options) = options {
            let cluster = Cluster::single(channel(&connect, Some(agent_gate.clone())));
            let (dir, stop, health) =
                (data_dir.join(AGENT_DIR), stop_agent.clone(), health.clone());
            agent.spawn(async move {
                let config = options.config(dir, store.await?, (health, resources))?;
                steading_agent::run(config, cluster, stop).await
            });
        }
        let started = Box::pin(Coordinator::start_sharing(config, share)).await;
        if started.is_err() {
            // Stop the agent cleanly, so that the next agent does not treat this one as crashed.
            // Ignore the agent's error, which is a consequence of the coordinator's error.
            stop_agent.cancel();
            let _ = tokio::time::timeout(AGENT_SHUTDOWN_TIMEOUT, join(&mut agent)).await;
        }
        let coordinator = Arc::new(started.map_err(|error| {
            let dir = data_dir.display();
            anyhow::anyhow!(
                "{error:#}\n  hint: if the state is corrupt, remove `{dir}/coordinator`; this \
                 deletes earlier runs and the cache"
            )
        })?);
        let mut serving = JoinSet::new();
        let (server, stop) = (coordinator.clone(), stop_serving.clone().cancelled_owned());
        serving.spawn(async move { server.serve(ReceiverStream::new(accept), stop).await });
        Ok(Self {
            coordinator,
            serving,
            stop_serving,
            agent,
            stop_agent,
            health,
            agent_gate,
            socket_clients: SocketClients::default(),
            connect,
            channel: OnceLock::new(),
            data_dir: data_dir.to_owned(),
            _lock: lock,
        })
    }

    /// The in-memory channel from this command to the coordinator.
    pub fn channel(&self) -> Channel {
        self.channel.get_or_init(|| channel(&self.connect, None)).clone()
    }

    /// The coordinator's blob store, for direct access without copying.
    pub fn store(&self) -> Store {
        self.coordinator.store()
    }

    /// Cancels the runs that a killed `stead run` left unfinished. Must be called before
    /// [`LocalFarm::open`].
    ///
    /// The cancellation is forced. Otherwise the `always()` steps of those runs would run
    /// unnoticed, with the options of the next run.
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] if the state cannot be written.
    pub async fn cancel_orphaned_runs(&self) -> Result<(), Failure> {
        let at = Coordinators::in_process(self.channel());
        for run in self.coordinator.open_runs() {
            let cancelled =
                follow::cancel(&at, run, "the `stead run` process was killed", true).await;
            // Cancellation fails if the run has just finished.
            if self.coordinator.open_runs().contains(&run) {
                cancelled?;
            }
        }
        Ok(self.coordinator.expire_leases().await?)
    }

    /// The state directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The agent's data directory.
    pub fn agent_dir(&self) -> PathBuf {
        self.data_dir.join(AGENT_DIR)
    }

    pub fn blobs(&self) -> Blobs {
        Blobs::Local(self.store())
    }

    /// Lets the agent accept jobs, and serves a Unix socket through which the user's other `stead`
    /// commands can read logs or cancel the run.
    ///
    /// If the socket cannot be bound, for example because its path is too long, those commands have
    /// to wait for the lock.
    pub fn open(&mut self) {
        self.agent_gate.cancel();
        let path = socket(&self.data_dir);
        // Delete a socket left by a killed process. This process holds the lock, so the socket is
        // not in use.
        let _ = std::fs::remove_file(&path);
        match UnixListener::bind(&path) {
            Ok(listener) => {
                let server = self.coordinator.clone();
                let stop = self.stop_serving.clone();
                let visitors = self.socket_clients.clone();
                let note = move |new: std::io::Result<_>| new.inspect(|it| visitors.record(it));
                let mut incoming = UnixListenerStream::new(listener).map(note).peekable();
                self.serving.spawn(async move {
                    // Build the gRPC services only after the first connection, because most runs
                    // get none.
                    if stop.run_until_cancelled(incoming.peek()).await.is_none() {
                        return Ok(());
                    }
                    server.serve(incoming, stop.cancelled_owned()).await
                });
            }
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot listen on a socket");
            }
        }
    }

    /// Resolves with an error if the agent or the coordinator stops unexpectedly.
    /// [`LocalFarm::stop`] returns the cause of a coordinator failure.
    pub async fn wait_for_failure(&mut self) -> anyhow::Error {
        tokio::select! {
            () = self.coordinator.failed() => anyhow::anyhow!("the run cannot continue"),
            Some(ended) = self.agent.join_next() => match ended {
                Ok(Ok(())) => anyhow::anyhow!("the agent stopped unexpectedly"),
                Ok(Err(error)) => error.context("the agent failed"),
                Err(error) => anyhow::Error::from(error).context("the agent failed"),
            },
        }
    }

    /// Stops the agent first. After the agent has deregistered, stops the listeners and the
    /// coordinator.
    ///
    /// # Errors
    ///
    /// Fails if the agent or the coordinator reports an error, or if the shutdown times out.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.stop_agent.cancel();
        let has_ended = CancellationToken::new();
        let agent = async {
            let _ended = has_ended.clone().drop_guard();
            let agent = tokio::time::timeout(AGENT_SHUTDOWN_TIMEOUT, join(&mut self.agent)).await;
            agent.unwrap_or_else(|_| {
                tracing::debug!("timed out removing job files; the next agent will remove them");
                self.agent.abort_all();
                Ok(())
            })
        };
        let coordinator = Box::pin(async {
            has_ended.run_until_cancelled(self.health.signed_off()).await;
            self.socket_clients.wait_for_exit().await;
            self.stop_serving.cancel();
            let serving = join(&mut self.serving).await;
            // Ignore errors, because the next start also deletes the socket.
            let _ = std::fs::remove_file(socket(&self.data_dir));
            let coordinator = match Arc::try_unwrap(self.coordinator) {
                Ok(coordinator) => coordinator.stop().await,
                Err(_) => Err(anyhow::anyhow!(
                    "cannot stop the coordinator: a listener is still using it"
                )),
            };
            serving.and(coordinator)
        });
        let stop = async {
            let (agent, coordinator) = tokio::join!(agent, coordinator);
            agent.and(coordinator)
        };
        tokio::time::timeout(SHUTDOWN_TIMEOUT, stop)
            .await
            .context("shutdown timed out after 10s")?
    }
}

/// Creates an in-memory channel that connects on first use. If `gate` is set, the channel connects
/// only after that token is cancelled.
fn channel(connect: &InMemoryPort, gate: Option<CancellationToken>) -> Channel {
    let connect = connect.clone();
    channel::lazy(&placeholder_endpoint(), move || {
        let (connect, gate) = (connect.clone(), gate.clone());
        async move {
            if let Some(gate) = gate {
                gate.cancelled().await;
            }
            channel::in_memory(connect).await
        }
    })
}

/// The path of the Unix socket that a running `stead run` serves.
pub fn socket(data_dir: &Path) -> PathBuf {
    data_dir.join("socket")
}

async fn join(set: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    while let Some(ended) = set.join_next().await {
        outcome = outcome.and(ended.map_err(anyhow::Error::from).and_then(|ended| ended));
    }
    outcome
}

/// Creates the state directory with access for the current user only, and adds a `.gitignore` that
/// ignores all of its contents.
///
/// Parent directories get the default permissions, because other users may keep files in them.
pub fn create_state_dir(data_dir: &Path) -> std::io::Result<()> {
    if data_dir.join(".git").exists() {
        let why = "it is the root of a Git repository; use a dedicated directory";
        return Err(std::io::Error::other(why));
    }
    if let Some(above) = data_dir.parent() {
        std::fs::create_dir_all(above)?;
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir)?;
    let ignore = data_dir.join(".gitignore");
    if !ignore.exists() {
        std::fs::write(ignore, "*\n")?;
    }
    Ok(())
}

/// Creates an agent's data directory if necessary. Returns the canonical path, because path
/// patterns cannot match `..`.
pub fn create_agent_dir(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let make = || {
        std::fs::DirBuilder::new().recursive(true).mode(0o755).create(data_dir)?;
        data_dir.canonicalize()
    };
    make().with_context(|| format!("cannot create `{}`", data_dir.display()))
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the state directory `{0}` is in use by process {1}\n  \
     hint: wait for that process to exit, or pass a different --data-dir"
)]
pub struct StateDirInUse(PathBuf, String);

/// Locks the state directory. The operating system releases the lock when the process exits, even
/// after a crash.
pub fn lock(data_dir: &Path) -> Result<Flock<File>, Failure> {
    let path = data_dir.join(LOCK_FILE_NAME);
    let file = File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let file = file.with_context(|| format!("cannot open `{}`", path.display()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(mut lock) => {
            // Overwrite the previous process ID with a padded value, because truncating a file
            // waits for the disk.
            let holder = format!("{:<1$}", std::process::id(), PID_BYTES_MAX as usize);
            let write = lock.write_all(holder.as_bytes());
            write.with_context(|| format!("cannot write `{}`", path.display()))?;
            Ok(lock)
        }
        Err((mut file, Errno::EWOULDBLOCK)) => {
            let mut holder = String::new();
            // Ignore read errors, because the process ID is needed only for the error message.
            let _ = Read::by_ref(&mut file).take(PID_BYTES_MAX).read_to_string(&mut holder);
            let holder = if holder.is_empty() { "?" } else { holder.trim() };
            Err(Failure::Farm(StateDirInUse(data_dir.to_owned(), holder.to_owned()).into()))
        }
        Err((_, errno)) => Err(Failure::Farm(
            anyhow::Error::from(errno).context(format!("cannot lock `{}`", path.display())),
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn state_directory_is_private_ignored_by_git_and_locked_exclusively() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("a/b");
        create_state_dir(&state).unwrap();
        std::fs::create_dir(dir.path().join(".git")).unwrap();
        assert!(create_state_dir(dir.path()).is_err() && !dir.path().join(".gitignore").exists());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        std::fs::create_dir(dir.path().join("other")).unwrap();
        assert_eq!(mode(&state), 0o700, "of this user alone");
        assert_eq!(mode(&dir.path().join("a")), mode(&dir.path().join("other")));
        assert_eq!(std::fs::read_to_string(state.join(".gitignore")).unwrap(), "*\n");
        let first = lock(&state).unwrap();
        let second = lock(&state).unwrap_err().to_string();
        assert!(second.contains(&format!("process {}", std::process::id())), "{second}");
        drop(first);
        lock(&state).unwrap();
    }
}
