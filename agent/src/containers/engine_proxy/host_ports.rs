//! Reserves the fixed host ports of the containers that a job's steps start.
//!
//! The engine publishes ports on the host, so jobs that use the same port take turns. Giving the
//! second job another host port would be wrong, because the engine itself connects to the requested
//! port for `docker push localhost:5000`.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use crate::containers::spec::ports::{PortReservation, PortReservations};

/// How long a job that already holds ports waits for more. Two such jobs may be waiting for each
/// other. After the timeout, the engine refuses to start the container if the port is in use.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The host ports of one job. They stay reserved until this value is dropped.
#[derive(Debug)]
pub(super) struct HostPorts {
    all_jobs: PortReservations,
    /// The ports of all containers that the job's steps have created.
    requested: Mutex<BTreeSet<u16>>,
    held: Mutex<BTreeSet<u16>>,
    /// Locked while the job waits for ports.
    reservations: tokio::sync::Mutex<Vec<PortReservation>>,
}

impl HostPorts {
    pub(super) fn new(all_jobs: PortReservations) -> Self {
        let (requested, held, reservations) = Default::default();
        Self { all_jobs, requested, held, reservations }
    }

    /// Records ports that the job has reserved elsewhere, for its services.
    pub(super) fn record_held(&self, ports: &[u16]) {
        self.held.lock().extend(ports);
    }

    /// Records the ports of a new container.
    pub(super) fn request(&self, ports: Vec<u16>) {
        self.requested.lock().extend(ports);
    }

    /// Waits until `job` holds all ports that it has requested so far. They are reserved together,
    /// because Compose creates all of its containers first and then starts them in no fixed order.
    pub(super) async fn reserve(&self, job: &str, on_wait: impl FnMut(u16, &str)) {
        let mut reservations = self.reservations.lock().await;
        let held = self.held.lock().clone();
        let missing = Vec::from_iter(self.requested.lock().difference(&held).copied());
        if missing.is_empty() {
            return;
        }
        let timeout = if held.is_empty() { Duration::MAX } else { DEADLOCK_TIMEOUT };
        let take = self.all_jobs.take(missing.clone(), job, on_wait);
        match tokio::time::timeout(timeout, take).await {
            Ok(reservation) => {
                reservations.push(reservation);
                self.record_held(&missing);
            }
            Err(_) => self.requested.lock().retain(|port| !missing.contains(port)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_job_that_holds_no_port_waits_indefinitely() {
        let all_jobs = PortReservations::default();
        let [first, second, third] = [(); 3].map(|()| HostPorts::new(all_jobs.clone()));
        for (job, port) in [(&first, 11), (&second, 12), (&first, 11)] {
            job.request(vec![port]);
            job.reserve("holder", |_, _| panic!("the port is free")).await;
        }

        let mut waited_for = None;
        second.request(vec![11]);
        second.reserve("second", |port, _| waited_for = Some(port)).await;
        assert_eq!(waited_for, Some(11));

        third.request(vec![11]);
        let mut waiting = Box::pin(third.reserve("third", |_, _| ()));
        assert!(tokio::time::timeout(2 * DEADLOCK_TIMEOUT, &mut waiting).await.is_err());
        drop(first);
        waiting.await;
        assert!(third.held.lock().contains(&11));
    }
}
