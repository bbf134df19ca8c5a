//! Starts and removes a container that has been created in the engine.

use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::{AttachContainerOptionsBuilder, RemoveContainerOptionsBuilder};
use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use steading_model::FailureClass;
use tokio_util::io::StreamReader;

use super::client::ReadBudget;
use super::errors::{is_missing, why};
use crate::exec::supervisor::Supervisor;

/// Interval and maximum number of polls while waiting for a container to disappear.
const GONE_POLL: Duration = Duration::from_millis(10);
const GONE_POLLS_MAX: u32 = 1_000;

/// The removal request is repeated after this many polls.
const POLLS_PER_REMOVAL: u32 = 100;

/// Maximum amount of a supervisor's stderr that is kept to explain a failed start, in bytes.
const STDERR_BYTES_MAX: usize = 4 << 10;

/// Timeout for short engine operations, such as removing a container.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(40);

/// A container's ID, with the engine that holds the container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerHandle {
    pub(crate) engine: Docker,
    pub(crate) id: String,
}

impl ContainerHandle {
    /// Attaches to the container, starts it, and waits until its supervisor responds. Attaching
    /// first ensures that no output is lost.
    pub(crate) async fn attach_and_start(
        &self,
        used: ReadBudget,
    ) -> Result<Supervisor, (FailureClass, String)> {
        let streams = AttachContainerOptionsBuilder::default();
        let streams = streams.stream(true).stdin(true).stdout(true).stderr(true).build();
        let attached = self.engine.attach_container(&self.id, Some(streams)).await;
        let attached = attached.map_err(|error| why(&error))?;
        let errors: Arc<Mutex<String>> = Arc::default();
        let heard = Arc::clone(&errors);
        let output = attached.output.inspect(move |piece| {
            used.replenish(piece.as_ref().map_or(0, |piece| piece.as_ref().len()));
        });
        let said = output.map(move |piece| match piece {
            Ok(LogOutput::StdErr { message }) => {
                // Steps can also write to this stream, so limit how much is kept.
                let mut heard = heard.lock();
                if heard.len() < STDERR_BYTES_MAX {
                    let said = String::from_utf8_lossy(&message);
                    tracing::warn!(
                        said = said.trim(),
                        "the container's supervisor wrote to stderr"
                    );
                    heard.push_str(&said);
                }
                Ok(Bytes::new())
            }
            Ok(piece) => Ok(piece.into_bytes()),
            Err(error) => Err(std::io::Error::other(error)),
        });
        let started = self.engine.start_container(&self.id, None).await;
        started.map_err(|error| why(&error))?;
        let mut supervisor =
            Supervisor::from_streams(Box::new(attached.input), Box::new(StreamReader::new(said)));
        match supervisor.sync().await {
            Ok(()) => Ok(supervisor),
            Err(error) => {
                let said = errors.lock();
                Err((FailureClass::Config, format!("{error} {}", said.trim())))
            }
        }
    }

    /// Removes the container and waits until it is gone. Returns false if that could not be
    /// confirmed in time.
    pub(crate) async fn remove(&self) -> bool {
        let gone = tokio::time::timeout(OPERATION_TIMEOUT, self.remove_now()).await;
        gone.unwrap_or_else(|_| {
            tracing::error!(
                id = self.id,
                "cannot remove the container: the container engine is not responding"
            );
            false
        })
    }

    async fn remove_now(&self) -> bool {
        let Self { engine, id } = self;
        // Kill the container first. Podman would otherwise wait ten seconds for it to stop.
        let _ = engine.kill_container(id, None).await;
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        for poll in 0..GONE_POLLS_MAX {
            // If the request fails, the container is usually being removed already. However, if the
            // container's monitor was killed, Podman 5.4 needs a second request.
            if poll % POLLS_PER_REMOVAL == 0
                && let Err(error) = engine.remove_container(id, Some(options.clone())).await
                && !is_missing(&error)
            {
                tracing::debug!(%error, id, "request to remove the container failed");
            }
            match engine.inspect_container(id, None).await {
                // Inspecting is more reliable than listing. After a crash, Docker 20.10 may still
                // list a container that it has removed.
                Err(error) if is_missing(&error) => return true,
                _ => tokio::time::sleep(GONE_POLL).await,
            }
        }
        tracing::warn!(id, "the container still exists after repeated attempts to remove it");
        false
    }
}
