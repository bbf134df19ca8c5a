//! Runs jobs one at a time where they cannot have separate networks.
//!
//! The lock applies to all agents on a machine, because their jobs share the same ports. It is an
//! abstract Unix socket, so the kernel releases it if the agent is killed.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Once;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};

use crate::process::TRACKING_VARIABLE;

const LOCK_NAME: &str = "steading-job-on-host-network";

/// How often an agent checks whether another agent's job has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Lets this agent's jobs acquire the machine-wide lock in the order of their arrival.
    queue: Mutex<()>,
    explained: Once,
}

/// Exclusive use of the machine's network, until this value is dropped.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    _machine: Option<UnixDatagram>,
    _agent: MutexGuard<'a, ()>,
}

impl Turns {
    /// Waits until no other job uses the machine's network. `why` explains why jobs cannot have
    /// separate networks, and is logged once, when a job first has to wait.
    pub(super) async fn take(&self, why: Option<&str>) -> Turn<'_> {
        let agent = match self.queue.try_lock() {
            Ok(guard) => guard,
            Err(_) => {
                self.explain(why);
                self.queue.lock().await
            }
        };
        // If this agent runs inside a job, that job already holds the lock. Use a separate lock to
        // avoid a deadlock.
        let name = match std::env::var(TRACKING_VARIABLE) {
            Ok(job) => format!("{LOCK_NAME}-{}", &blake3::hash(job.as_bytes()).to_hex()[..16]),
            Err(_) => LOCK_NAME.to_owned(),
        };
        loop {
            match SocketAddr::from_abstract_name(&name).and_then(|it| UnixDatagram::bind_addr(&it))
            {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => self.explain(why),
                lock => return Turn { _machine: lock.ok(), _agent: agent },
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn explain(&self, why: Option<&str>) {
        let Some(why) = why else { return };
        self.explained.call_once(|| {
            tracing::warn!(
                "running one job at a time, because jobs cannot have separate networks: {why}; \
                 pass `--network shared` to run them concurrently on this machine's network"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn job_waits_for_the_job_of_another_agent() {
        let (first, second) = (Turns::default(), Turns::default());
        let turn = first.take(None).await;
        assert!(first.take(None).now_or_never().is_none());
        assert!(second.take(None).now_or_never().is_none());
        drop(turn);
        second.take(None).await;
    }
}
