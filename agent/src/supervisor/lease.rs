//! What a supervisor is told of its lease.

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

/// How long any supervisor may take to take an order.
const TAKES_MAX: Duration = Duration::from_secs(25);

/// Tells a supervisor about its lease while it runs something. Cloned freely.
#[derive(Clone)]
pub struct LeaseHandle {
    pub(super) orders: Arc<Mutex<Option<Orders>>>,
    clock: Arc<LeaseClock>,
    /// Nothing runs there, and it knows of no lease: it hears of the deadline with its next order, and sleeps until then.
    is_idle: Arc<AtomicBool>,
    /// The job's containers, which hear the same.
    containers: Arc<Mutex<Containers>>,
    /// What runs there ends after all else: it hears of no hurry.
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

    /// Its supervisor has just been started, or has ended a job.
    pub(super) fn mark_idle(&self) {
        self.is_idle.store(true, Ordering::SeqCst);
    }

    /// The lease lasts until `at_ms` on CLOCK_BOOTTIME ([`boottime_ms`]); then the
    /// tree is frozen until a later deadline comes.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`]: the process is gone, and what ran under it with it.
    pub async fn deadline(&self, at_ms: u64) -> Result<(), SupervisorError> {
        self.clock.lasts_until(at_ms);
        self.tell(&Order::Deadline(at_ms)).await
    }

    /// Its job has ended.
    pub(super) fn forget(&self) {
        self.clock.lasts_until(0);
    }

    /// The lease is no more: everything is killed at once.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`]: the process is gone, and what ran under it with it.
    pub async fn fence(&self) -> Result<(), SupervisorError> {
        self.tell(&Order::Fence).await
    }

    /// The machine is about to go: what runs is cancelled, and gets less time to end than else.
    ///
    /// # Errors
    ///
    /// [`SupervisorError::Gone`]: the process is gone, and what ran under it with it.
    pub async fn hurry(&self) -> Result<(), SupervisorError> {
        self.tell(&Order::Hurry).await
    }

    /// How long the tree has been frozen in all, because the lease was over.
    pub fn frozen(&self) -> Duration {
        Duration::from_millis(self.clock.lost_ms())
    }

    /// The same, of a supervisor whose processes serve the job's others.
    pub(crate) fn of_server(self) -> Self {
        Self { serves: true, ..self }
    }

    /// What is told of the lease from now on, a container of the job hears, too.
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

    /// The job's containers are over.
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
        // The clock is set by now, and the next order is sent with what it says.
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

/// Those that hear of the lease, each from a task of its own: what runs there is the job's, and need
/// not listen.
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

/// What a container has to know by now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct News {
    deadline_ms: Option<u64>,
    hurry: bool,
    fence: bool,
}

/// Tells a container what is new, when it listens.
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
            // If it is gone, whoever uses it says so.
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
