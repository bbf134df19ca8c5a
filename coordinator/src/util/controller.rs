//! The [`Controller`] trait for background loops, and the [`Driver`] that runs every controller.
//!
//! A controller defines one pass, which compares the desired state with the actual state and acts
//! on the difference. The driver owns everything around the pass: shutdown, the leadership term,
//! the timer, wake-ups, backoff after errors, and the last result that `stead status` shows.
//!
//! A leader-only controller is constructed at the start of each term and dropped at its end, so its
//! timers and caches cannot outlive the term. Implement `Drop` to clear state that is shared with
//! other components.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::Backoff;
use steading_proto::v1;
use steading_raft::{ProposeError, RaftStatus};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// A background loop of the coordinator. Passes of one controller never overlap.
pub(crate) trait Controller: Send + 'static {
    /// The name in logs and in `stead status`.
    const NAME: &'static str;
    const SCOPE: Scope;
    /// The delay before the first pass, unless a wake-up comes earlier.
    const FIRST_DELAY: Duration = Duration::ZERO;

    /// Runs one pass. The future is dropped at shutdown and at the end of the term, so it must be
    /// safe to cancel at any point.
    ///
    /// # Errors
    ///
    /// The driver logs and records the error, and retries after [`Controller::backoff`].
    fn reconcile(&mut self) -> impl Future<Output = anyhow::Result<Next>> + Send;

    /// Completes when a pass should start without waiting for the timer or the backoff. The future
    /// is dropped if the timer fires first.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// The delays after consecutive failed passes.
    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_secs(2), Duration::from_secs(10))
    }
}

/// Where and when a controller runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    EveryReplica,
    /// Only on the leader. The controller and its timer start afresh in each term.
    Leader,
    /// Like `Leader`, but the timer runs across terms, so that frequent elections neither repeat
    /// nor postpone a rare and expensive pass.
    LeaderMaintenance,
}

/// What follows a successful pass.
#[derive(Debug)]
pub(crate) enum Next {
    /// Another pass after this delay, or at an earlier wake-up.
    After(Duration),
    /// Another pass at the next wake-up.
    WhenWoken,
    /// The whole coordinator stops with this error.
    StopCoordinator(anyhow::Error),
}

/// Runs controllers and records their last results. Clones share the results.
#[derive(Clone, Debug)]
pub(crate) struct Driver {
    raft_status: watch::Receiver<RaftStatus>,
    results: Arc<Mutex<BTreeMap<&'static str, LastResult>>>,
}

#[derive(Debug, Default)]
struct LastResult {
    ended: Option<Instant>,
    /// The number of consecutive failed passes.
    failures: u32,
    error: String,
}

impl Driver {
    pub(crate) fn new(raft_status: watch::Receiver<RaftStatus>) -> Self {
        Self { raft_status, results: Arc::default() }
    }

    /// Runs the controller that `new` constructs until `stop` is cancelled.
    ///
    /// # Errors
    ///
    /// A pass returned [`Next::StopCoordinator`].
    pub(crate) async fn run<C: Controller>(
        self,
        new: impl FnMut() -> C + Send,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            fatal = self.run_in_scope(new) => Err(fatal),
        }
    }

    /// The last result of each controller, sorted by name.
    pub(crate) fn statuses(&self) -> Vec<v1::ControllerStatus> {
        let status = |(name, last): (&&str, &LastResult)| v1::ControllerStatus {
            name: (*name).to_owned(),
            last_pass_age_ms: last.ended.map(|at| at.elapsed().as_millis() as u64),
            failures: last.failures,
            error: last.error.clone(),
        };
        self.results.lock().iter().map(status).collect()
    }

    async fn run_in_scope<C: Controller>(&self, mut new: impl FnMut() -> C) -> anyhow::Error {
        self.results.lock().insert(C::NAME, LastResult::default());
        let mut due = Some(Instant::now() + C::FIRST_DELAY);
        if C::SCOPE == Scope::EveryReplica {
            return self.run_passes(new(), &mut due).await;
        }
        let mut status = self.raft_status.clone();
        // The channel closes when the replica stops, which another task reports.
        while status.has_changed().is_ok() {
            let Ok(term) = status.wait_for(|it| it.leads).await.map(|it| it.term) else { break };
            if C::SCOPE == Scope::Leader {
                due = Some(Instant::now() + C::FIRST_DELAY);
            }
            let term_ended = async {
                let _ = status.wait_for(|it| !it.leads || it.term != term).await;
            };
            tokio::select! {
                biased;
                () = term_ended => (),
                fatal = self.run_passes(new(), &mut due) => return fatal,
            }
            self.results.lock().insert(C::NAME, LastResult::default());
        }
        pending().await
    }

    /// Runs passes until one stops the coordinator. `due` is the deadline of the timer, if any.
    async fn run_passes<C: Controller>(
        &self,
        mut controller: C,
        due: &mut Option<Instant>,
    ) -> anyhow::Error {
        loop {
            match *due {
                // Skip the timer, whose resolution of one millisecond would slow the dispatcher.
                Some(at) if at <= Instant::now() => tokio::task::coop::consume_budget().await,
                Some(at) => tokio::select! {
                    () = sleep_until(at) => (),
                    () = controller.woken() => (),
                },
                None => controller.woken().await,
            }
            // A pass that an election interrupts counts as a failed pass.
            if C::SCOPE == Scope::LeaderMaintenance {
                *due = Some(Instant::now() + controller.backoff().delay(0));
            }
            let result = controller.reconcile().await;
            let failures = self.record(C::NAME, result.as_ref().err());
            let delay = match result {
                Ok(Next::After(delay)) => Some(delay),
                Ok(Next::WhenWoken) => None,
                Ok(Next::StopCoordinator(fatal)) => return fatal,
                Err(_) => Some(controller.backoff().delay(failures - 1)),
            };
            *due = delay.map(|delay| Instant::now() + delay);
        }
    }

    /// Records the result of a pass and returns the number of consecutive failures. An error is
    /// logged as a warning unless it is normal during an election. The same error is logged again
    /// each time the number of failures doubles.
    fn record(&self, controller: &'static str, error: Option<&anyhow::Error>) -> u32 {
        let mut results = self.results.lock();
        let last = results.entry(controller).or_default();
        let failures = error.map_or(0, |_| last.failures.saturating_add(1));
        let text = error.map(|it| format!("{it:#}")).unwrap_or_default();
        let is_repeated = text == last.error && !failures.is_power_of_two();
        *last = LastResult { ended: Some(Instant::now()), failures, error: text.clone() };
        drop(results);
        match error {
            Some(error) if is_repeated || is_routine(error) => {
                tracing::debug!(controller, error = text, "a controller failed and will retry");
            }
            Some(_) => {
                tracing::warn!(controller, error = text, "a controller failed and will retry");
            }
            None => (),
        }
        failures
    }
}

/// Waits for a new value in one of the replica's channels. Never completes after the replica has
/// stopped, which another task reports.
pub(crate) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        pending::<()>().await;
    }
}

fn is_routine(error: &anyhow::Error) -> bool {
    use ProposeError::{Busy, NotLeader, Stopped, Unknown};
    matches!(error.downcast_ref(), Some(Busy | NotLeader | Stopped | Unknown))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use tokio::sync::Notify;
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    const SCOPES: [Scope; 3] = [Scope::EveryReplica, Scope::Leader, Scope::LeaderMaintenance];
    const MINUTE: Duration = Duration::from_secs(60);

    /// The result of an instance's pass, by the number of that pass.
    type Script = fn(u32) -> anyhow::Result<Next>;

    /// The second at which each pass began, with the number of the pass in its instance.
    type Passes = Arc<Mutex<Vec<(u64, u32)>>>;

    struct Probe<const INDEX: usize> {
        script: Script,
        began: Instant,
        count: u32,
        passes: Passes,
        wake: Arc<Notify>,
    }

    impl<const INDEX: usize> Controller for Probe<INDEX> {
        const NAME: &'static str = "probe";
        const SCOPE: Scope = SCOPES[INDEX];

        async fn reconcile(&mut self) -> anyhow::Result<Next> {
            self.count += 1;
            self.passes.lock().push((self.began.elapsed().as_secs(), self.count));
            (self.script)(self.count)
        }

        async fn woken(&mut self) {
            self.wake.notified().await;
        }
    }

    struct Fixture {
        status: watch::Sender<RaftStatus>,
        driver: Driver,
        passes: Passes,
        wake: Arc<Notify>,
        stop: CancellationToken,
        task: JoinSet<anyhow::Result<()>>,
    }

    impl Fixture {
        fn start<const INDEX: usize>(script: Script) -> Self {
            let (status, receiver) = watch::channel(RaftStatus::default());
            let mut it = Self {
                status,
                driver: Driver::new(receiver),
                passes: Passes::default(),
                wake: Arc::default(),
                stop: CancellationToken::new(),
                task: JoinSet::new(),
            };
            let (began, passes, wake) = (Instant::now(), it.passes.clone(), it.wake.clone());
            let new = move || {
                let (passes, wake) = (passes.clone(), wake.clone());
                Probe::<INDEX> { script, began, count: 0, passes, wake }
            };
            it.task.spawn(it.driver.clone().run(new, it.stop.clone()));
            it
        }

        /// Sets the Raft status, and then lets virtual time pass.
        async fn spend(&self, seconds: u64, term: u64, leads: bool) {
            self.status.send_replace(RaftStatus { term, leads, ..RaftStatus::default() });
            sleep(Duration::from_secs(seconds)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scope_decides_what_restarts_in_a_new_term() {
        async fn passes<const INDEX: usize>() -> Vec<(u64, u32)> {
            let it = Fixture::start::<INDEX>(|_| Ok(Next::After(MINUTE)));
            it.spend(10, 1, false).await;
            it.spend(70, 2, true).await;
            // The controller never sees the loss of leadership between these two terms.
            it.spend(55, 4, true).await;
            it.spend(60, 5, false).await;
            it.passes.lock().clone()
        }
        assert_eq!(passes::<0>().await, [(0, 1), (60, 2), (120, 3), (180, 4)]);
        assert_eq!(passes::<1>().await, [(10, 1), (70, 2), (80, 1)]);
        assert_eq!(passes::<2>().await, [(10, 1), (70, 2), (130, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn maintenance_pass_that_an_election_interrupts_waits_for_the_backoff() {
        struct EndlessPass(Arc<Mutex<Vec<Instant>>>);

        impl Controller for EndlessPass {
            const NAME: &'static str = "endless";
            const SCOPE: Scope = Scope::LeaderMaintenance;

            async fn reconcile(&mut self) -> anyhow::Result<Next> {
                self.0.lock().push(Instant::now());
                pending().await
            }

            fn backoff(&self) -> Backoff {
                Backoff::new(MINUTE, MINUTE)
            }
        }

        let (status, receiver) = watch::channel(RaftStatus::default());
        let (began, starts) = (Instant::now(), Arc::default());
        let new = || EndlessPass(Arc::clone(&starts));
        let elections = async {
            for term in 1..=4 {
                status.send_replace(RaftStatus { term, leads: true, ..RaftStatus::default() });
                sleep(Duration::from_secs(25)).await;
            }
        };
        tokio::select! {
            ended = Driver::new(receiver).run(new, CancellationToken::new()) => panic!("{ended:?}"),
            () = elections => (),
        }
        assert_eq!(*starts.lock(), [began, began + MINUTE]);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_and_are_reported_until_a_pass_succeeds() {
        let it = Fixture::start::<1>(|pass| match pass {
            ..=4 => Err(anyhow!("store is down").context("cannot sweep")),
            _ => Ok(Next::WhenWoken),
        });
        it.spend(15, 1, true).await;
        let [status] = &it.driver.statuses()[..] else { panic!() };
        assert_eq!((status.failures, &*status.error), (4, "cannot sweep: store is down"));
        it.spend(600, 1, true).await;
        assert_eq!(*it.passes.lock(), [(0, 1), (2, 2), (6, 3), (14, 4), (24, 5)]);
        let [status] = &it.driver.statuses()[..] else { panic!() };
        assert_eq!((status.failures, &*status.error), (0, ""));
        assert!(status.last_pass_age_ms.is_some());
        it.spend(1, 2, false).await;
        assert_eq!(it.driver.statuses()[0].last_pass_age_ms, None);
    }

    #[tokio::test(start_paused = true)]
    async fn wake_up_starts_a_pass_and_shutdown_ends_the_driver() {
        let mut it = Fixture::start::<0>(|_| Ok(Next::After(MINUTE)));
        it.spend(5, 1, false).await;
        it.wake.notify_one();
        it.spend(5, 1, false).await;
        it.stop.cancel();
        it.task.join_next().await.unwrap().unwrap().unwrap();
        assert_eq!(*it.passes.lock(), [(0, 1), (5, 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn fatal_result_ends_the_driver_with_its_error() {
        let mut it = Fixture::start::<0>(|_| Ok(Next::StopCoordinator(anyhow!("disk is full"))));
        let error = it.task.join_next().await.unwrap().unwrap().unwrap_err();
        assert_eq!(error.to_string(), "disk is full");
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_replica_ends_the_term() {
        let it = Fixture::start::<1>(|_| Ok(Next::After(MINUTE)));
        it.spend(1, 1, true).await;
        drop(it.status);
        sleep(10 * MINUTE).await;
        assert_eq!(*it.passes.lock(), [(0, 1)]);
    }
}
