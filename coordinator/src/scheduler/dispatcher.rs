//! Assigns queued jobs to agents. The dispatcher runs the placement policy on a state snapshot and
//! proposes the resulting assignments, one batch at a time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Effect, Proposal, placement};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::replica::{Clock, ProposeError, Replica};
use crate::scheduler::sessions::Sessions;

/// Delay before retrying a batch, as when the Raft proposal queue is full.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Interval between scans of an unchanged queue, because some placement rules expire with time.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Assigns jobs while this coordinator is the leader.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    replica: Replica,
    sessions: Arc<Sessions>,
    wake: Notify,
    /// State that the placement policy carries from one pass to the next.
    memory: Mutex<placement::Memory>,
    clock: Mutex<Clock>,
}

impl Dispatcher {
    pub(crate) fn new(replica: Replica, sessions: Arc<Sessions>) -> Self {
        Self {
            replica,
            sessions,
            wake: Notify::new(),
            memory: Mutex::default(),
            clock: Mutex::default(),
        }
    }

    /// Requests a placement pass.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Discards the placement state and agent loss history, which are stale after a change of
    /// leader.
    pub(crate) fn forget(&self) {
        *self.memory.lock() = placement::Memory::default();
        self.sessions.losses.forget_all();
    }

    /// Runs placement passes until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = self.wake.notified() => (),
                () = self.sessions.changed() => (),
                () = tokio::time::sleep(RESCAN_INTERVAL) => (),
            }
            while self.place().await {}
        }
    }

    /// Proposes one batch of assignments. Returns true if another pass should follow immediately,
    /// because a lease was granted or an assignment was stale.
    async fn place(&self) -> bool {
        let agents = self.sessions.taking_work();
        if agents.is_empty() {
            return false;
        }
        let state = self.replica.view();
        if state.queue_len() == 0 {
            return false;
        }
        let assignments = {
            let mut memory = self.memory.lock();
            memory.avoided = self.sessions.losses.avoided();
            memory.avoided.extend(self.sessions.unfit().into_keys());
            let now = self.clock.lock().now();
            self.sessions.short_jobs.place(&state, now, &agents, &mut memory)
        };
        if assignments.is_empty() {
            return false;
        }
        // Release the snapshot first. While it is shared, applying the proposal would have to copy
        // the parts that it changes.
        drop(state);
        match self.replica.propose(Proposal::Assign { assignments }).await {
            Ok(effects) => {
                let granted = effects.iter().any(|it| matches!(it, Effect::Offer { .. }));
                let overtaken = effects.iter().any(|it| matches!(it, Effect::NotAssigned { .. }));
                if overtaken && !granted {
                    // The assignments were valid only in the older snapshot. Run another pass,
                    // because nothing else would wake the dispatcher for the remaining jobs. The
                    // delay prevents a busy loop if the policy repeats its choice.
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                granted || overtaken
            }
            Err(error @ (ProposeError::Rejected(_) | ProposeError::TooLarge(_))) => {
                tracing::error!(%error, "a whole batch of job assignments was rejected");
                false
            }
            Err(ProposeError::Busy) => {
                tokio::time::sleep(RETRY_DELAY).await;
                true
            }
            // Leadership is changing. The next leader dispatches the queue from scratch.
            Err(error) => {
                tracing::debug!(%error, "cannot propose a batch of job assignments");
                false
            }
        }
    }
}
