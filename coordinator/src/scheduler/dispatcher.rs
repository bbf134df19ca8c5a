//! Assigns queued jobs to agents. The dispatcher runs the placement policy on a state snapshot and
//! proposes the resulting assignments, one batch at a time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_core::{Effect, Proposal, placement};
use steading_raft::{Clock, ProposeError, Replica};
use tokio::sync::Notify;

use crate::scheduler::sessions::Sessions;
use crate::util::controller::{Controller, Next, Scope};

/// Delay before retrying a batch, as when the Raft proposal queue is full.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Interval between scans of an unchanged queue, because some placement rules expire with time.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Assigns jobs during one leadership term.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    replica: Replica,
    sessions: Arc<Sessions>,
    wake: Arc<Notify>,
    /// State that the placement policy carries from one pass to the next.
    memory: placement::Memory,
    clock: Clock,
}

impl Controller for Dispatcher {
    const NAME: &'static str = "dispatcher";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let again = self.place().await?;
        Ok(Next::After(if again { Duration::ZERO } else { RESCAN_INTERVAL }))
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.wake.notified() => (),
            () = self.sessions.changed() => (),
        }
    }
}

impl Dispatcher {
    pub(crate) fn new(replica: Replica, sessions: Arc<Sessions>, wake: Arc<Notify>) -> Self {
        Self {
            replica,
            sessions,
            wake,
            memory: placement::Memory::default(),
            clock: Clock::default(),
        }
    }

    /// Proposes one batch of assignments. Returns true if another pass should follow immediately,
    /// because a lease was granted or an assignment was stale.
    async fn place(&mut self) -> anyhow::Result<bool> {
        let agents = self.sessions.taking_work();
        if agents.is_empty() {
            return Ok(false);
        }
        let state = self.replica.view();
        if state.queue_len() == 0 {
            return Ok(false);
        }
        self.memory.avoided = self.sessions.losses.avoided();
        self.memory.avoided.extend(self.sessions.unfit().into_keys());
        let assignments =
            self.sessions.short_jobs.place(&state, self.clock.now(), &agents, &mut self.memory);
        if assignments.is_empty() {
            return Ok(false);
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
                Ok(granted || overtaken)
            }
            Err(ProposeError::Busy) => {
                tokio::time::sleep(RETRY_DELAY).await;
                Ok(true)
            }
            Err(error) => Err(error).context("cannot propose a batch of job assignments"),
        }
    }
}
