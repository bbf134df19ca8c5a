//! The engine of this machine: where it listens, and whether it answers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use steading_model::FailureClass;
use tokio::sync::watch;

use super::client::{OLDEST, unversioned};
use super::text;
use crate::uses::NotHad;

/// How long the engine may take to begin an answer, seconds.
const ANSWER_S_MAX: u64 = 120;

/// How long it may take to answer at all. One that hangs lets others in, and says nothing.
const ALIVE_MAX: Duration = Duration::from_secs(10);

/// What to do where none is.
const AWAY: &str = "no container engine is reachable; start Docker or the Podman socket, add this \
                    user to the socket's group, or set `DOCKER_HOST`";

/// The machine's engine, for jobs that may have it.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The agent takes no jobs while it is away, and another one may have them.
    pub(super) is_watched: bool,
    /// Why it did not answer when somebody last wanted it.
    away: watch::Sender<Option<String>>,
}

impl Machine {
    pub(crate) fn new(is_watched: bool) -> Self {
        Self { is_watched, away: watch::Sender::default() }
    }

    /// The engine, and where it listens.
    ///
    /// # Errors
    ///
    /// There is none, and what to do.
    pub(super) async fn connect(&self) -> Result<(Docker, PathBuf), NotHad> {
        let connected = connect(ALIVE_MAX).await;
        self.away.send_replace(connected.as_ref().err().cloned());
        connected.map_err(|why| {
            let class =
                if self.is_watched { FailureClass::AgentLost } else { FailureClass::Config };
            NotHad::new(class, format!("cannot start the job's containers: {why}"))
        })
    }

    /// Waits until somebody has missed it, and says why it was not there.
    pub(super) async fn missed(&self) -> String {
        let mut away = self.away.subscribe();
        // The sender is in `self`, so waiting cannot fail.
        let why = away.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}

/// The engine of this machine, or of DOCKER_HOST, and where it listens.
///
/// # Errors
///
/// Why there is none, and what to do.
pub(super) async fn connect(alive_max: Duration) -> Result<(Docker, PathBuf), String> {
    let mut hangs = None;
    for socket in known()? {
        let path = text(&socket);
        let Ok(engine) = Docker::connect_with_unix(&path, ANSWER_S_MAX, &OLDEST) else {
            continue;
        };
        let engine = unversioned(engine);
        match tokio::time::timeout(alive_max, engine.ping()).await {
            Ok(Ok(_)) => return Ok((engine, socket)),
            Ok(Err(error)) => tracing::debug!(%error, path, "no container engine at this socket"),
            Err(_) => {
                hangs = Some(format!(
                    "the container engine at `{path}` did not respond within {alive_max:?}; \
                     restart it"
                ));
            }
        }
    }
    Err(hangs.unwrap_or_else(|| AWAY.to_owned()))
}

/// Where an engine may be.
fn known() -> Result<Vec<PathBuf>, String> {
    let Some(host) = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty()) else {
        return Ok(sockets().collect());
    };
    match host.strip_prefix("unix://") {
        Some(path) => Ok(vec![path.into()]),
        None => Err(format!("unsupported `DOCKER_HOST` value `{host}`: expected `unix://PATH`")),
    }
}

/// Where engines listen, the system's before a person's own.
fn sockets() -> impl Iterator<Item = PathBuf> {
    let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let own =
        own.into_iter().flat_map(|dir| [dir.join("docker.sock"), dir.join("podman/podman.sock")]);
    let system = ["/var/run/docker.sock", "/run/podman/podman.sock"].map(Path::new);
    system.into_iter().map(Path::to_owned).chain(own)
}
