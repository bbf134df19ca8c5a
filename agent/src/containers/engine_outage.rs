//! Detects that the container engine failed or restarted while it ran a job's services. Steps on
//! the host see only that the services stopped responding.

use std::io::ErrorKind;
use std::path::Path;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use super::JobContainers;
use super::services::Service;

/// Subscribes to daemon events. These are rare, so the connection stays almost idle.
const EVENTS: &[u8] =
    b"GET /events?filters=%7B%22type%22%3A%5B%22daemon%22%5D%7D HTTP/1.1\r\nHost: engine\r\n\r\n";

/// Maximum number of reads when checking whether the connection has closed.
const READS_MAX: usize = 64;

/// A connection that closes when the engine's process exits. A ping cannot detect a restart,
/// because a new engine may already be listening on the socket.
#[derive(Debug)]
pub(super) struct RestartDetector(UnixStream);

impl RestartDetector {
    pub(super) async fn connect(socket: &Path) -> Option<Self> {
        let mut stream = UnixStream::connect(socket).await.ok()?;
        stream.write_all(EVENTS).await.ok()?;
        Some(Self(stream))
    }

    fn is_closed(&self) -> bool {
        let reads = (0..READS_MAX).map(|_| self.0.try_read(&mut [0; 4096]));
        let last = reads.into_iter().find(|read| !matches!(read, Ok(1..)));
        last.is_some_and(|it| !it.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }
}

impl JobContainers {
    /// Checks whether an outage of the machine's engine affected the job's services. If so, returns
    /// a message and whether the job should be retried on another agent. An unresponsive engine is
    /// not contacted again for this job.
    pub(crate) async fn outage(&mut self) -> Option<(&'static str, bool)> {
        let (lifeline, (containers, ..)) = self.lifeline.as_ref().zip(self.job_scope.as_ref())?;
        let is_watched = containers.0.host_engine.as_ref().is_some_and(|it| it.is_monitored);
        if self.is_stuck || !containers.engine_responds().await {
            // Mark the engine as stuck, which skips cleanup, only if there is no job container. A
            // job container must be stopped however long that takes.
            self.is_stuck |= self.steps.is_none();
            return Some((
                "the container engine that runs the job's services is not responding",
                is_watched,
            ));
        }
        // Report a restart only if the connection has closed and all services have exited. Either
        // sign alone can mislead: services can survive a restart or exit by themselves, and a proxy
        // can close an idle connection.
        let has_ended =
            async || join_all(self.services.iter().map(Service::exit_description)).await;
        (lifeline.is_closed()
            && !self.services.is_empty()
            && has_ended().await.iter().all(Option::is_some))
        .then_some(("the container engine that runs the job's services was restarted", is_watched))
    }
}
