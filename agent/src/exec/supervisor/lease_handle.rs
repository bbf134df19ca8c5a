//! Sends lease updates to a supervisor and to the supervisors in the job's containers.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use super::RequestWriter;
use super::lease_clock::LeaseClock;
use super::protocol::Request;
use crate::process::SupervisorError;

/// Timeout for writing a request to a supervisor.
const SEND_TIMEOUT: Duration = Duration::from_secs(25);

/// A handle for updating a supervisor's lease while commands run. Cheap to clone.
#[derive(Clone)]
pub struct LeaseHandle {
    pub(super) requests: Arc<Mutex<Option<RequestWriter>>>,
    clock: Arc<LeaseClock>,
    /// True while the supervisor has no job. The deadline is then sent with the next request, which
    /// avoids waking the supervisor.
    is_idle: Arc<AtomicBool>,
    /// The job's containers, which receive each lease update that the supervisor receives.
    containers: Arc<Mutex<AttachedContainers>>,
    /// True if the supervisor runs a service for the job, such as its container engine. Such a
    /// supervisor ends last, and is not sent shutdown notices.
    is_service: bool,
}

impl fmt::Debug for LeaseHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseHandle").field("clock", &self.clock).finish_non_exhaustive()
    }
}

impl LeaseHandle {
    pub(super) fn new(orders: RequestWriter) -> Self {
        let orders = Arc::new(Mutex::new(Some(orders)));
        let (clock, is_idle, containers) = Default::default();
        Self { requests: orders, clock, is_idle, containers, is_service: false }
    }

    /// Records that the supervisor has just started or has ended a job.
    pub(super) fn mark_idle(&self) {
        self.is_idle.store(true, Ordering::SeqCst);
    }

    /// Extends the lease to `at_ms` on `CLOCK_BOOTTIME` ([`boottime_ms`]). At that time the process
    /// tree is frozen until a later deadline arrives.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if the supervisor has exited. Its processes are then gone too.
    pub async fn deadline(&self, at_ms: u64) -> Result<(), SupervisorError> {
        self.clock.set_deadline(at_ms);
        self.broadcast(&Request::Deadline(at_ms)).await
    }

    /// Clears the deadline at the end of a job.
    pub(super) fn forget(&self) {
        self.clock.set_deadline(0);
    }

    /// Kills all processes immediately, because the lease is lost.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if the supervisor has exited. Its processes are then gone too.
    pub async fn fence(&self) -> Result<(), SupervisorError> {
        self.broadcast(&Request::Fence).await
    }

    /// Cancels the running commands with a shorter grace period, because the machine is about to
    /// shut down.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if the supervisor has exited. Its processes are then gone too.
    pub async fn cancel_for_shutdown(&self) -> Result<(), SupervisorError> {
        self.broadcast(&Request::CancelForShutdown).await
    }

    /// Returns the total time for which the process tree was frozen because the lease had expired.
    pub fn frozen(&self) -> Duration {
        Duration::from_millis(self.clock.frozen_ms())
    }

    /// Marks the handle as belonging to a supervisor that runs a service for the job's other
    /// processes.
    pub(crate) fn for_service(self) -> Self {
        Self { is_service: true, ..self }
    }

    /// Forwards all future lease updates to the supervisor of one of the job's containers.
    pub(crate) async fn attach_container(&self, container: Self) {
        let deadline_ms = self.clock.until_ms();
        if let Some(at_ms) = deadline_ms {
            container.clock.set_deadline(at_ms);
        }
        let news = watch::Sender::new(LeaseState { deadline_ms, ..LeaseState::default() });
        let mut containers = self.containers.lock().await;
        while containers.forwarders.try_join_next().is_some() {}
        containers.subscribers.retain(|told| !told.state.is_closed());
        containers.forwarders.spawn(forward_updates(container.clone(), news.subscribe()));
        let Self { clock, is_service: serves, .. } = container;
        containers.subscribers.push(Subscriber { state: news, clock, is_service: serves });
    }

    /// Stops forwarding lease updates to the job's containers.
    pub(crate) async fn detach_containers(&self) {
        *self.containers.lock().await = AttachedContainers::default();
    }

    async fn broadcast(&self, order: &Request) -> Result<(), SupervisorError> {
        for told in &self.containers.lock().await.subscribers {
            if let Request::Deadline(at_ms) = order {
                told.clock.set_deadline(*at_ms);
            }
            told.state.send_modify(|news| match order {
                Request::Deadline(at_ms) => news.deadline_ms = Some(*at_ms),
                Request::CancelForShutdown => news.hurry |= !told.is_service,
                Request::Fence => news.fence = true,
                _ => (),
            });
        }
        // The deadline is stored in the clock, and is sent with the next request.
        if matches!(order, Request::Deadline(_)) && self.is_idle.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.send(order).await
    }

    pub(super) async fn send(&self, order: &Request) -> Result<(), SupervisorError> {
        self.send_encoded(&order.encode()).await
    }

    pub(super) async fn send_encoded(&self, order: &[u8]) -> Result<(), SupervisorError> {
        let sent = async {
            let mut orders = self.requests.lock().await;
            let pipe = orders.as_mut().ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
            let was_idle = self.is_idle.swap(false, Ordering::SeqCst);
            match self.clock.until_ms().filter(|_| was_idle) {
                Some(at_ms) => {
                    pipe.write_all(&[&Request::Deadline(at_ms).encode(), order].concat()).await?
                }
                None => pipe.write_all(order).await?,
            }
            pipe.flush().await
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, sent).await;
        Ok(sent.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?)
    }
}

/// The containers that receive lease updates. Each has its own forwarding task, so that a container
/// that stops reading cannot block the others.
#[derive(Debug, Default)]
struct AttachedContainers {
    subscribers: Vec<Subscriber>,
    forwarders: JoinSet<()>,
}

#[derive(Debug)]
struct Subscriber {
    state: watch::Sender<LeaseState>,
    clock: Arc<LeaseClock>,
    is_service: bool,
}

/// The latest lease state to send to a container.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct LeaseState {
    deadline_ms: Option<u64>,
    hurry: bool,
    fence: bool,
}

/// Sends changes of the lease state to a container, as fast as the container reads them.
async fn forward_updates(container: LeaseHandle, mut news: watch::Receiver<LeaseState>) {
    let mut heard = LeaseState::default();
    loop {
        let now = *news.borrow_and_update();
        let deadline = now.deadline_ms.filter(|_| now.deadline_ms != heard.deadline_ms);
        let orders = [
            deadline.map(Request::Deadline),
            (now.hurry && !heard.hurry).then_some(Request::CancelForShutdown),
            (now.fence && !heard.fence).then_some(Request::Fence),
        ];
        for order in orders.iter().flatten() {
            // Only log the error. The code that runs commands in the container reports that the
            // container is gone.
            if let Err(error) = container.send(order).await {
                return tracing::debug!(%error, "cannot send a lease update to a container");
            }
        }
        heard = now;
        if news.changed().await.is_err() {
            return;
        }
    }
}
