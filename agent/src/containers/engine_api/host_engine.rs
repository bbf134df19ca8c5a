//! Finds the machine's container engine and tracks whether it responds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use steading_model::FailureClass;
use tokio::sync::watch;

use super::client::{API_VERSION, unversioned};
use crate::actions::fetch::PrepareError;
use crate::containers::text;

/// Timeout for the start of a response, in seconds.
const RESPONSE_TIMEOUT_S: u64 = 120;

/// Timeout for a ping. A hung engine accepts connections but never responds.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The error message for a machine without a reachable engine.
const NO_ENGINE_MESSAGE: &str = "no container engine is reachable; start Docker or the Podman socket, add this \
                    user to the socket's group, or set `DOCKER_HOST`";

/// The machine's container engine, on an agent whose jobs may use it.
#[derive(Debug)]
pub(crate) struct HostEngine {
    /// Whether the agent stops accepting jobs while the engine is down, so that other agents run
    /// them.
    pub(crate) is_monitored: bool,
    /// The error of the last connection attempt, if that attempt failed.
    last_error: watch::Sender<Option<String>>,
}

impl HostEngine {
    pub(crate) fn new(is_watched: bool) -> Self {
        Self { is_monitored: is_watched, last_error: watch::Sender::default() }
    }

    /// Connects to the engine, and returns a client and the socket path.
    ///
    /// # Errors
    ///
    /// No engine is reachable. The message suggests a fix.
    pub(crate) async fn connect(&self) -> Result<(Docker, PathBuf), PrepareError> {
        let connected = connect(PING_TIMEOUT).await;
        self.last_error.send_replace(connected.as_ref().err().cloned());
        connected.map_err(|why| {
            let class =
                if self.is_monitored { FailureClass::AgentLost } else { FailureClass::Config };
            PrepareError::new(class, format!("cannot start the job's containers: {why}"))
        })
    }

    /// Waits until a connection attempt has failed, and returns its error.
    pub(crate) async fn wait_for_outage(&self) -> String {
        let mut away = self.last_error.subscribe();
        // The sender is in `self`, so waiting cannot fail.
        let why = away.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}

/// Connects to the engine at `DOCKER_HOST` or at a standard socket, and returns a client and the
/// socket path.
///
/// # Errors
///
/// No engine is reachable. The message suggests a fix.
pub(crate) async fn connect(alive_max: Duration) -> Result<(Docker, PathBuf), String> {
    let mut hangs = None;
    for socket in candidate_sockets()? {
        let path = text(&socket);
        let Ok(engine) = Docker::connect_with_unix(&path, RESPONSE_TIMEOUT_S, &API_VERSION) else {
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
    Err(hangs.unwrap_or_else(|| NO_ENGINE_MESSAGE.to_owned()))
}

/// Whether `DOCKER_HOST` names an engine that is not behind a Unix socket. The agent cannot use such
/// an engine, but steps can.
pub(crate) fn is_remote() -> bool {
    candidate_sockets().is_err()
}

/// Whether a socket exists at which an engine may listen.
pub(crate) fn has_socket() -> bool {
    candidate_sockets().is_ok_and(|sockets| sockets.iter().any(|socket| socket.exists()))
}

/// Returns the socket paths to try.
fn candidate_sockets() -> Result<Vec<PathBuf>, String> {
    let Some(host) = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty()) else {
        return Ok(sockets().collect());
    };
    match host.strip_prefix("unix://") {
        Some(path) => Ok(vec![path.into()]),
        None => Err(format!("unsupported `DOCKER_HOST` value `{host}`: expected `unix://PATH`")),
    }
}

/// Returns the standard socket paths, with system-wide sockets before per-user sockets.
fn sockets() -> impl Iterator<Item = PathBuf> {
    let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let own =
        own.into_iter().flat_map(|dir| [dir.join("docker.sock"), dir.join("podman/podman.sock")]);
    let system = ["/var/run/docker.sock", "/run/podman/podman.sock"].map(Path::new);
    system.into_iter().map(Path::to_owned).chain(own)
}
