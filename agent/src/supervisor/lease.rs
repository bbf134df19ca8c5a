//! Sends lease updates to a supervisor and to the supervisors in the job's containers.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use super::Orders;
use super::clock::LeaseClock;
use super::frames::Order;
use crate::process::SupervisorError;

/// Timeout for writing a request to a supervisor.
const TAKES_MAX: Duration = Duration::from_secs(25);

/// A handle for updating a supervisor's lease while commands run. Cheap to clone.
#[derive(Clone)]
pub struct LeaseHandle {
    pub(super) orders: Arc<Mutex<Option<Orders>>>,
    clock: Arc<LeaseClock>,
    /// True while the supervisor has no job. The deadline is then sent with the next request, which
    /// avoids waking the supervisor.
    is_idle: Arc<AtomicBool>,
    /// The job's containers, which receive the same updates.
    containers: Arc<Mutex<Containers>>,
    /// True if the supervisor runs a service for the job, such as its container engine. Such a
    /// supervisor ends last, and is not sent shutdown notices.
    serves: bool,
}

impl fmt::Debug for LeaseHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseHandle").field("clock", &self.clock).finish_non_exhaustive()
    }
}

impl LeaseHandle {
    pub(super) fn new(orders: Orders) -> Self {
        let orders = Arc::new(Mutex::new(Some(orders)));
        let (clock, is_idle, containers) = Default::default();
        Self { orders, clock, is_idle, containers, serves: false }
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
        self.clock.lasts_until(at_ms);
        self.tell(&Order::Deadline(at_ms)).await
    }

    /// Clears the deadline at the end of a job.
    pub(super) fn forget(&self) {
        self.clock.lasts_until(0);
    }

    /// Kills all processes immediately, because the lease is lost.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if the supervisor has exited. Its processes are then gone too.
    pub async fn fence(&self) -> Result<(), SupervisorError> {
        self.tell(&Order::Fence).await
    }

    /// Cancels the running commands with a shorter grace period, because the machine is about to
    /// shut down.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`] if the supervisor has exited. Its processes are then gone too.
    pub async fn hurry(&self) -> Result<(), SupervisorError> {
        self.tell(&Order::Hurry).await
    }

    /// Returns the total time for which the process tree was frozen because the lease had expired.
    pub fn frozen(&self) -> Duration {
        Duration::from_millis(self.clock.lost_ms())
    }

    /// Marks the handle as belonging to a supervisor that runs a service for the job's other
    /// processes.
    pub(crate) fn of_server(self) -> Self {
        Self { serves: true, ..self }
    }

    /// Forwards all future lease updates to the supervisor of one of the job's containers.
    pub(crate) async fn takes_along(&self, container: Self) {
        let deadline_ms = self.clock.until_ms();
        if let Some(at_ms) = deadline_ms {
            container.clock.lasts_until(at_ms);
        }
        let news = watch::Sender::new(News { deadline_ms, ..News::default() });
        let mut containers = self.containers.lock().await;
        while containers.telling.try_join_next().is_some() {}
        containers.told.retain(|told| !told.news.is_closed());
        containers.telling.spawn(tell(container.clone(), news.subscribe()));
        let Self { clock, serves, .. } = container;
        containers.told.push(Told { news, clock, serves });
    }

    /// Stops forwarding lease updates to the job's containers.
    pub(crate) async fn leaves_behind(&self) {
        *self.containers.lock().await = Containers::default();
    }

    async fn tell(&self, order: &Order) -> Result<(), SupervisorError> {
        for told in &self.containers.lock().await.told {
            if let Order::Deadline(at_ms) = order {
                told.clock.lasts_until(*at_ms);
            }
            told.news.send_modify(|news| match order {
                Order::Deadline(at_ms) => news.deadline_ms = Some(*at_ms),
                Order::Hurry => news.hurry |= !told.serves,
                Order::Fence => news.fence = true,
                _ => (),
            });
        }
        // The deadline is stored in the clock, and is sent with the next request.
        if matches!(order, Order::Deadline(_)) && self.is_idle.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.send(order).await
    }

    pub(super) async fn send(&self, order: &Order) -> Result<(), SupervisorError> {
        self.send_encoded(&order.encode()).await
    }

    pub(super) async fn send_encoded(&self, order: &[u8]) -> Result<(), SupervisorError> {
        let sent = async {
            let mut orders = self.orders.lock().await;
            let pipe = orders.as_mut().ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
            let was_idle = self.is_idle.swap(false, Ordering::SeqCst);
            match self.clock.until_ms().filter(|_| was_idle) {
                Some(at_ms) => {
                    pipe.write_all(&[&Order::Deadline(at_ms).encode(), order].concat()).await?
                }
                None => pipe.write_all(order).await?,
            }
            pipe.flush().await
        };
        let sent = tokio::time::timeout(TAKES_MAX, sent).await;
        Ok(sent.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?)
    }
}

/// The containers that receive lease updates. Each has its own task, because a job can stop its
/// container from reading.
#[derive(Debug, Default)]
struct Containers {
    told: Vec<Told>,
    telling: JoinSet<()>,
}

#[derive(Debug)]
struct Told {
    news: watch::Sender<News>,
    clock: Arc<LeaseClock>,
    serves: bool,
}

/// The latest lease state to send to a container.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct News {
    deadline_ms: Option<u64>,
    hurry: bool,
    fence: bool,
}

/// Sends changes of the lease state to a container, as fast as the container reads them.
async fn tell(container: LeaseHandle, mut news: watch::Receiver<News>) {
    let mut heard = News::default();
    loop {
        let now = *news.borrow_and_update();
        let deadline = now.deadline_ms.filter(|_| now.deadline_ms != heard.deadline_ms);
        let orders = [
            deadline.map(Order::Deadline),
            (now.hurry && !heard.hurry).then_some(Order::Hurry),
            (now.fence && !heard.fence).then_some(Order::Fence),
        ];
        for order in orders.iter().flatten() {
            // The code that runs commands in the container reports its loss.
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
