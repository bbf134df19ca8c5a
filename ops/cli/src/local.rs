//! A whole farm in this process: the coordinator, and an agent if jobs are to run,
//! talking over memory with the services that a fleet uses.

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
use steading_pipeline::Alone;
use steading_proto::channel::{self, Port};
use steading_proto::endpoint::no_address;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::coordinators::Coordinators;
use crate::exit::Failure;
use crate::follow;
use crate::host::{program, resources};
use crate::visitors::Visitors;

/// The file in the state which names the farm that took the last `stead submit`.
pub const SUBMITTED_TO: &str = "submitted-to";

/// The agent's folder in that.
const AGENT_DIR: &str = "agent";

/// The file in the state that whoever uses it has locked.
pub const LOCK: &str = "LOCK";

/// How long a state is waited for whose process does not answer for it.
pub const LOCK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Connections in memory that wait to be accepted.
const CONNECTIONS_MAX: usize = 8;

/// Segments of the log of a farm of one: it is made and zeroed on a person's disk at the first run,
/// and read at each.
const SEGMENT_BYTES: u64 = 128 << 10;

/// Ended runs that `stead run` still knows: every start loads them.
const FINISHED_RUNS_KEPT: usize = 100;

/// Blobs that a farm of one keeps.
const STORE_BYTES_MAX: u64 = 10 << 30;

/// Leases that the one agent holds ahead for each slot, and so many more while jobs are short: then the ends
/// of those before and the starts of those after are committed many at a time.
const LEASES_AHEAD_PER_SLOT: u32 = 3;
const LEASES_FOR_SHORT_JOBS: u32 = 24;

/// Longest process id in a lock file, bytes.
const PID_BYTES_MAX: u64 = 20;

/// How long the parts may take to stop.
const STOP_MAX: Duration = Duration::from_secs(10);

/// How long the agent may take of that: it removes what jobs left. The next one goes on with the rest.
const AGENT_STOP_MAX: Duration = Duration::from_secs(5);

/// The agent of a farm of one.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    pub slots: u32,
    pub labels: Vec<String>,
    /// By label, which of them stand for a machine.
    pub images: BTreeMap<String, String>,
    pub actions: ActionSettings,
    pub user: RunAs,
    pub keeps_failed: bool,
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
            takes: steading_model::Takes::Ordinary,
            slots: self.slots,
            limits: None,
            leases_ahead: self
                .slots
                .saturating_mul(LEASES_AHEAD_PER_SLOT)
                .saturating_add(LEASES_FOR_SHORT_JOBS),
            data_dir,
            blobs: steading_agent::BlobsSetting::Shared(store),
            user: self.user,
            sharing: None,
            keeps_failed: self.keeps_failed,
            containers: steading_agent::ContainersSetting::OfMachine,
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

/// A coordinator in this process, with or without an agent.
#[derive(Debug)]
pub struct Farm {
    coordinator: Arc<Coordinator>,
    serving: JoinSet<anyhow::Result<()>>,
    stop_serving: CancellationToken,
    agent: JoinSet<anyhow::Result<()>>,
    stop_agent: CancellationToken,
    health: Health,
    /// Until then the agent makes itself ready, and nobody answers it.
    agent_may_ask: CancellationToken,
    visitors: Visitors,
    connect: Port,
    channel: OnceLock<Channel>,
    data_dir: PathBuf,
    /// Held until everything has stopped.
    _lock: Flock<File>,
}

impl Farm {
    /// Starts the coordinator on the state in `data_dir`, which is made if it is not there, and beside it
    /// the agent, which registers from [`Farm::open`] on.
    ///
    /// # Errors
    ///
    /// What keeps it from starting: above all, that another process uses the state.
    pub async fn start(
        data_dir: &Path,
        alone: Alone,
        options: Option<AgentOptions>,
    ) -> Result<Self, Failure> {
        // Jobs are told of it, and run elsewhere.
        let data_dir = &std::path::absolute(data_dir).map_err(anyhow::Error::from)?;
        make_state(data_dir).with_context(|| {
            format!("cannot create the state directory `{}`", data_dir.display())
        })?;
        // Without `..`, which patterns of paths know nothing of.
        let data_dir = &data_dir.canonicalize().map_err(anyhow::Error::from)?;
        let lock = lock(data_dir)?;
        let mut config = steading_coordinator::Config::new(data_dir.join("coordinator"));
        config.segment_bytes = SEGMENT_BYTES;
        config.store_bytes_max = STORE_BYTES_MAX;
        config.sources_are_local = true;
        let resources = resources();
        config.alone = Some(Alone { resources: Some(resources), ..alone });
        config.slots_for_short_jobs = LEASES_FOR_SHORT_JOBS;
        config.finished_runs_kept = FINISHED_RUNS_KEPT;
        // Only the newest run has a waiting client.
        config.finished_run_grace_ms = 0;
        // A person's own disk: its owner knows how full it may be.
        (config.disk_low_bytes, config.ballast_bytes) = (Some(0), 0);
        let (connect, accept) = mpsc::channel(CONNECTIONS_MAX);
        let [stop_serving, stop_agent, agent_may_ask] = [(); 3].map(|()| CancellationToken::new());
        let (mut agent, (share, store)) = (JoinSet::new(), oneshot::channel());
        let health = Health::default();
        if let Some(options) = options {
            let cluster = Cluster::single(channel(&connect, Some(agent_may_ask.clone())));
            let (dir, stop, health) =
                (data_dir.join(AGENT_DIR), stop_agent.clone(), health.clone());
            agent.spawn(async move {
                let config = options.config(dir, store.await?, (health, resources))?;
                steading_agent::run(config, cluster, stop).await
            });
        }
        let started = Box::pin(Coordinator::start_sharing(config, share)).await;
        if started.is_err() {
            // Else the next one would take it for killed. What it says follows from that error.
            stop_agent.cancel();
            let _ = tokio::time::timeout(AGENT_STOP_MAX, join(&mut agent)).await;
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
            agent_may_ask,
            visitors: Visitors::default(),
            connect,
            channel: OnceLock::new(),
            data_dir: data_dir.to_owned(),
            _lock: lock,
        })
    }

    /// The command's connection, over memory.
    pub fn channel(&self) -> Channel {
        self.channel.get_or_init(|| channel(&self.connect, None)).clone()
    }

    /// The coordinator's own store: nothing is copied to reach it.
    pub fn store(&self) -> Store {
        self.coordinator.store()
    }

    /// Ends what a process left that was killed. By force: what those runs do `always()` would run
    /// unseen, and with the options of the next. Before [`Farm::open`].
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] where the state cannot be written.
    pub async fn end_earlier_runs(&self) -> Result<(), Failure> {
        let at = Coordinators::here(self.channel());
        for run in self.coordinator.open_runs() {
            let cancel =
                |force| follow::cancel(&at, run, "the `stead run` process was killed", force);
            // It may have ended since, and the state of an older version knows no force.
            if cancel(true).await.is_err() && self.coordinator.open_runs().contains(&run) {
                cancel(false).await?;
            }
        }
        Ok(self.coordinator.expire_leases().await?)
    }

    /// Where its state is.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Where the agent keeps what it has.
    pub fn agent_dir(&self) -> PathBuf {
        self.data_dir.join(AGENT_DIR)
    }

    pub fn blobs(&self) -> Blobs {
        Blobs::Local(self.store())
    }

    /// Lets the agent take jobs, and other processes of this user read logs and cancel while the run goes on.
    /// Where that cannot be, as in a folder with a very long path, they have to wait.
    pub fn open(&mut self) {
        self.agent_may_ask.cancel();
        let path = socket(&self.data_dir);
        // What a killed process left; the lock says that it is nobody's.
        let _ = std::fs::remove_file(&path);
        match UnixListener::bind(&path) {
            Ok(listener) => {
                let server = self.coordinator.clone();
                let stop = self.stop_serving.clone();
                let visitors = self.visitors.clone();
                let note = move |new: std::io::Result<_>| new.inspect(|it| visitors.note(it));
                let mut incoming = UnixListenerStream::new(listener).map(note).peekable();
                self.serving.spawn(async move {
                    // Mostly nobody comes, and no services are made.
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

    /// Resolves when the agent or the coordinator has ended by itself, which neither should. Why the latter has,
    /// [`Farm::stop`] says.
    pub async fn broken(&mut self) -> anyhow::Error {
        tokio::select! {
            () = self.coordinator.failed() => anyhow::anyhow!("the run cannot continue"),
            Some(ended) = self.agent.join_next() => match ended {
                Ok(Ok(())) => anyhow::anyhow!("the agent stopped unexpectedly"),
                Ok(Err(error)) => error.context("the agent failed"),
                Err(error) => anyhow::Error::from(error).context("the agent failed"),
            },
        }
    }

    /// Stops the agent, and once that has signed off the listeners and the coordinator.
    ///
    /// # Errors
    ///
    /// What a part says that could not stop well, or in time.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.stop_agent.cancel();
        let has_ended = CancellationToken::new();
        let agent = async {
            let _ended = has_ended.clone().drop_guard();
            let agent = tokio::time::timeout(AGENT_STOP_MAX, join(&mut self.agent)).await;
            agent.unwrap_or_else(|_| {
                tracing::debug!("timed out removing job files; the next agent will remove them");
                self.agent.abort_all();
                Ok(())
            })
        };
        let coordinator = Box::pin(async {
            has_ended.run_until_cancelled(self.health.signed_off()).await;
            self.visitors.gone().await;
            self.stop_serving.cancel();
            let serving = join(&mut self.serving).await;
            // Best effort: the next one to listen removes it, too.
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
        tokio::time::timeout(STOP_MAX, stop).await.context("shutdown timed out after 10s")?
    }
}

/// A connection over memory, which is made when it is first used, and not before the `sign`.
fn channel(connect: &Port, sign: Option<CancellationToken>) -> Channel {
    let connect = connect.clone();
    channel::lazy(&no_address(), move || {
        let (connect, sign) = (connect.clone(), sign.clone());
        async move {
            if let Some(sign) = sign {
                sign.cancelled().await;
            }
            channel::in_memory(connect).await
        }
    })
}

/// The socket of a farm of one, while it runs.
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

/// The folder, for this user only, and ignored by git whatever the project's own
/// `.gitignore` says. Those above it are as open as any: others may have something there.
pub fn make_state(data_dir: &Path) -> std::io::Result<()> {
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

/// The folder for an agent's state, made if it is not there. Without `..`, which patterns of paths
/// know nothing of.
pub fn made(data_dir: &Path) -> anyhow::Result<PathBuf> {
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
pub struct InUse(PathBuf, String);

/// Takes the state for this process. The lock ends with the process, however it ends.
pub fn lock(data_dir: &Path) -> Result<Flock<File>, Failure> {
    let path = data_dir.join(LOCK);
    let file = File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let file = file.with_context(|| format!("cannot open `{}`", path.display()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(mut lock) => {
            // Over the one before: to cut a file to nothing waits for the disk.
            let holder = format!("{:<1$}", std::process::id(), PID_BYTES_MAX as usize);
            let write = lock.write_all(holder.as_bytes());
            write.with_context(|| format!("cannot write `{}`", path.display()))?;
            Ok(lock)
        }
        Err((mut file, Errno::EWOULDBLOCK)) => {
            let mut holder = String::new();
            // Who it is helps; that it is someone is known without.
            let _ = Read::by_ref(&mut file).take(PID_BYTES_MAX).read_to_string(&mut holder);
            let holder = if holder.is_empty() { "?" } else { holder.trim() };
            Err(Failure::Farm(InUse(data_dir.to_owned(), holder.to_owned()).into()))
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
    fn the_state_is_ignored_by_git_and_taken_once() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("a/b");
        make_state(&state).unwrap();
        std::fs::create_dir(dir.path().join(".git")).unwrap();
        assert!(make_state(dir.path()).is_err() && !dir.path().join(".gitignore").exists());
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
