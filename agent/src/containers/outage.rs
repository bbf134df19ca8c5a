//! An engine that goes away under a job's services: steps on the machine only see that nobody answers.

use std::io::ErrorKind;
use std::path::Path;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use super::JobContainers;
use super::services::Service;

/// Asks for what happens to the engine itself, which is next to nothing.
const EVENTS: &[u8] =
    b"GET /events?filters=%7B%22type%22%3A%5B%22daemon%22%5D%7D HTTP/1.1\r\nHost: engine\r\n\r\n";

/// Most reads by which its end is looked for.
const READS_MAX: usize = 64;

/// A connection that ends with the engine's process. Another one may answer at its socket by the time that somebody asks.
#[derive(Debug)]
pub(super) struct Lifeline(UnixStream);

impl Lifeline {
    pub(super) async fn to(socket: &Path) -> Option<Self> {
        let mut stream = UnixStream::connect(socket).await.ok()?;
        stream.write_all(EVENTS).await.ok()?;
        Some(Self(stream))
    }

    fn is_cut(&self) -> bool {
        let reads = (0..READS_MAX).map(|_| self.0.try_read(&mut [0; 4096]));
        let last = reads.into_iter().find(|read| !matches!(read, Ok(1..)));
        last.is_some_and(|it| !it.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }
}

impl JobContainers {
    /// Whether the machine's engine has let the job's services down, and if so whether another agent may
    /// do better. One that does not answer is asked no more for this job.
    pub(crate) async fn outage(&mut self) -> Option<(&'static str, bool)> {
        let (lifeline, (containers, ..)) = self.lifeline.as_ref().zip(self.of.as_ref())?;
        let is_watched = containers.0.machine.as_ref().is_some_and(|it| it.is_watched);
        if self.is_stuck || !containers.answers().await {
            // What runs in the job's own container has to be ended first, however long that takes.
            self.is_stuck |= self.steps.is_none();
            return Some((
                "the container engine that runs the job's services is not responding",
                is_watched,
            ));
        }
        // They may have outlived it, one may end by itself, and a proxy may end what is idle.
        let has_ended = async || join_all(self.services.iter().map(Service::end)).await;
        (lifeline.is_cut()
            && !self.services.is_empty()
            && has_ended().await.iter().all(Option::is_some))
        .then_some(("the container engine that runs the job's services was restarted", is_watched))
    }
}
