//! What the engine has of a container: its beginning, and its end.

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

use super::client::Heard;
use super::errors::{is_missing, why};
use crate::supervisor::Supervisor;

/// How often is asked whether a container is gone, and how long that is waited for.
const GONE_POLL: Duration = Duration::from_millis(10);
const GONE_POLLS_MAX: u32 = 1_000;

/// How many times that is, until its removal is asked for again.
const POLLS_PER_REMOVAL: u32 = 100;

/// Most that is kept of what a supervisor says that does not begin, bytes.
const SAID_BYTES_MAX: usize = 4 << 10;

/// How long an engine may take to end something.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(40);

/// What the engine knows a container by.
#[derive(Clone, Debug)]
pub(super) struct Made {
    pub(super) engine: Docker,
    pub(super) id: String,
}

impl Made {
    /// Listens to it before it says anything, starts it, and waits until its supervisor answers.
    pub(super) async fn begin(&self, used: Heard) -> Result<Supervisor, (FailureClass, String)> {
        let streams = AttachContainerOptionsBuilder::default();
        let streams = streams.stream(true).stdin(true).stdout(true).stderr(true).build();
        let attached = self.engine.attach_container(&self.id, Some(streams)).await;
        let attached = attached.map_err(|error| why(&error))?;
        let errors: Arc<Mutex<String>> = Arc::default();
        let heard = Arc::clone(&errors);
        let output = attached.output.inspect(move |piece| {
            used.used(piece.as_ref().map_or(0, |piece| piece.as_ref().len()));
        });
        let said = output.map(move |piece| match piece {
            Ok(LogOutput::StdErr { message }) => {
                // Steps can write there, too, and as much as they like.
                let mut heard = heard.lock();
                if heard.len() < SAID_BYTES_MAX {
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
            Supervisor::over(Box::new(attached.input), Box::new(StreamReader::new(said)));
        match supervisor.answers().await {
            Ok(()) => Ok(supervisor),
            Err(error) => {
                let said = errors.lock();
                Err((FailureClass::Config, format!("{error} {}", said.trim())))
            }
        }
    }

    /// Returns when it is gone, or its engine does not answer: false.
    pub(super) async fn remove(&self) -> bool {
        let gone = tokio::time::timeout(ANSWER_MAX, self.remove_now()).await;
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
        // Podman would wait for its end for ten seconds.
        let _ = engine.kill_container(id, None).await;
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        for poll in 0..GONE_POLLS_MAX {
            // Mostly one that is not removed is about to go by itself. But Podman 5.4 removes one whose
            // monitor was killed only when it is asked again.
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
