//! The agents that are connected now, and the channels to them.
//!
//! An agent that declines a job offer gets no further offer during a backoff period. The cause lies
//! with the agent, so the job does not use up an attempt.
//!
//! An agent can also report in advance that it is unhealthy (`Unfit`). `stead status` shows this,
//! and placement prefers other agents. The agent can still receive offers. The offers signal that
//! jobs are waiting, so that the agent can stop a running job that is keeping its disk full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::Backoff;
use steading_core::Lease;
use steading_model::limits::{truncate_middle, truncate_utf8};
use steading_model::{AgentId, Incarnation};
use steading_proto::v1::MissingCapability;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::scheduler::agent_losses::AgentLosses;
use crate::scheduler::short_jobs::ShortJobs;
use crate::scheduler::workflow_relay::WorkflowRelay;

/// Maximum number of notices queued for one session. An agent that falls further behind is
/// disconnected, and receives its complete state when it reconnects.
const OUTBOX_MAX: usize = 4_096;
/// Initial backoff after an agent declines an offer. It gives the agent time to free a slot or disk
/// space, and keeps the dispatcher from spinning.
///
/// It doubles with each further decline until the agent accepts an offer, because each try costs
/// one or two Raft log entries.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff after a declined offer.
const BACKOFF_MAX: Duration = Duration::from_secs(64);
/// Maximum stored length of an agent's reason for declining, in bytes.
const REASON_BYTES_MAX: usize = 200;
/// Maximum number of missing capabilities that are stored per agent.
const CAPABILITIES_MAX: usize = 16;
/// Maximum stored length of the reason for a missing capability, in bytes. A container engine puts
/// the cause at the end of a long message.
const CAPABILITY_REASON_BYTES_MAX: usize = 500;

/// A notification for a session to forward to its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Offer(Lease),
    Revoke(Lease),
    Cancel(Lease),
    /// The agent's drain request has changed.
    DrainChanged,
}

/// The sessions of all connected agents. Each agent has only one, its newest.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    inner: Mutex<Inner>,
    /// Notified when the set of agents that accept work may have changed.
    changed: Notify,
    /// Loss history, which outlives individual sessions.
    pub(crate) losses: AgentLosses,
    pub(crate) short_jobs: ShortJobs,
    pub(crate) workflows: WorkflowRelay,
}

#[derive(Debug, Default)]
struct Inner {
    sessions: BTreeMap<AgentId, Entry>,
    last: u64,
    /// Cached set of the agents that accept work. Cleared whenever a session changes.
    accepting_work: Option<Arc<BTreeSet<(AgentId, Incarnation)>>>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    incarnation: Incarnation,
    outbox: mpsc::Sender<Notice>,
    close: CancellationToken,
    draining: bool,
    backoff_until: Option<Instant>,
    /// Number of declines since the agent last accepted an offer. `reason` is the latest reason.
    declined: u32,
    reason: String,
    /// Whether the agent has reported that it is unhealthy and would decline an offer.
    is_unfit: bool,
    missing_capabilities: Vec<MissingCapability>,
}

/// An open session. Dropping it marks the agent as disconnected.
#[derive(Debug)]
pub(crate) struct Session {
    sessions: Arc<Sessions>,
    agent: AgentId,
    number: u64,
    pub(crate) outbox: mpsc::Receiver<Notice>,
    /// Cancelled when the session must end, because the agent opened another session, registered
    /// again or stopped responding.
    pub(crate) close: CancellationToken,
}

impl Sessions {
    pub(crate) fn new(slots_for_short_jobs: u32) -> Self {
        Self { short_jobs: ShortJobs::new(slots_for_short_jobs), ..Self::default() }
    }

    /// Registers a new session and closes the agent's previous session.
    pub(crate) fn open(self: &Arc<Self>, agent: AgentId, incarnation: Incarnation) -> Session {
        let (sender, outbox) = mpsc::channel(OUTBOX_MAX);
        let close = CancellationToken::new();
        let mut inner = self.inner.lock();
        inner.last += 1;
        let number = inner.last;
        let entry = Entry {
            number,
            incarnation,
            outbox: sender,
            close: close.clone(),
            draining: false,
            backoff_until: None,
            declined: 0,
            is_unfit: false,
            missing_capabilities: Vec::new(),
            reason: String::new(),
        };
        if let Some(before) = inner.sessions.insert(agent, entry) {
            before.close.cancel();
        }
        inner.accepting_work = None;
        drop(inner);
        self.changed.notify_one();
        Session { sessions: Arc::clone(self), agent, number, outbox, close }
    }

    /// Queues a notice if this registration (incarnation) of the agent is connected. Otherwise the
    /// agent receives the information when it next connects.
    pub(crate) fn send_notice(&self, agent: AgentId, incarnation: Incarnation, notice: Notice) {
        let inner = self.inner.lock();
        let Some(entry) = inner.sessions.get(&agent) else {
            return;
        };
        if entry.incarnation == incarnation && entry.outbox.try_send(notice).is_err() {
            entry.close.cancel();
        }
    }

    /// Closes the agent's session if it belongs to an earlier registration than `incarnation`.
    pub(crate) fn registered(&self, agent: AgentId, incarnation: Incarnation) {
        let inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get(&agent)
            && entry.incarnation < incarnation
        {
            entry.close.cancel();
        }
    }

    /// Pauses offers to an agent briefly, after a job could not be started or offered. Such
    /// failures use up no attempt, so only this backoff limits the retry rate.
    pub(crate) fn back_off(&self, agent: AgentId) {
        let mut inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get_mut(&agent) {
            entry.backoff_until = entry.backoff_until.max(Some(Instant::now() + BACKOFF_MIN));
            inner.accepting_work = None;
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// The sequence number of the most recently opened session.
    pub(crate) fn latest(&self) -> u64 {
        self.inner.lock().last
    }

    /// Disconnects an unresponsive agent, so that it gets no work until it reconnects. A session
    /// opened after session number `latest` is left alone.
    pub(crate) fn disconnect(&self, agent: AgentId, latest: u64) {
        let mut inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get(&agent)
            && entry.number <= latest
        {
            entry.close.cancel();
            inner.sessions.remove(&agent);
            inner.accepting_work = None;
        }
    }

    /// The agents that have a session.
    pub(crate) fn connected(&self) -> BTreeSet<(AgentId, Incarnation)> {
        self.inner
            .lock()
            .sessions
            .iter()
            .map(|(agent, entry)| (*agent, entry.incarnation))
            .collect()
    }

    /// The connected agents that accept work: those that are neither draining nor in a backoff.
    pub(crate) fn taking_work(&self) -> Arc<BTreeSet<(AgentId, Incarnation)>> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        for entry in inner.sessions.values_mut() {
            if entry.backoff_until.is_some_and(|until| until <= now) {
                entry.backoff_until = None;
            }
        }
        if let Some(set) = &inner.accepting_work {
            return Arc::clone(set);
        }
        let set: BTreeSet<_> = inner
            .sessions
            .iter()
            .filter(|(_, entry)| !entry.draining && entry.backoff_until.is_none())
            .map(|(agent, entry)| (*agent, entry.incarnation))
            .collect();
        let set = Arc::new(set);
        // Do not cache the set while a backoff is running, because the set changes when the backoff
        // ends.
        if inner.sessions.values().all(|entry| entry.backoff_until.is_none()) {
            inner.accepting_work = Some(Arc::clone(&set));
        }
        set
    }

    /// The agents that have declined an offer and accepted none since, with their reasons.
    pub(crate) fn declined(&self) -> BTreeMap<AgentId, String> {
        self.reasons(|entry| entry.declined > 0)
    }

    /// Like `declined`, but also includes agents that have reported that they are unhealthy.
    pub(crate) fn unfit(&self) -> BTreeMap<AgentId, String> {
        self.reasons(|entry| entry.declined > 0 || entry.is_unfit)
    }

    /// The capabilities that a connected agent has reported as missing.
    pub(crate) fn missing_capabilities(&self, agent: AgentId) -> Vec<MissingCapability> {
        let inner = self.inner.lock();
        inner.sessions.get(&agent).map(|it| it.missing_capabilities.clone()).unwrap_or_default()
    }

    fn reasons(&self, is_meant: impl Fn(&Entry) -> bool) -> BTreeMap<AgentId, String> {
        let inner = self.inner.lock();
        let meant = inner.sessions.iter().filter(|(_, entry)| is_meant(entry));
        meant.map(|(agent, entry)| (*agent, entry.reason.clone())).collect()
    }

    /// Waits until [`Sessions::taking_work`] may have changed, including at the end of a backoff.
    pub(crate) async fn changed(&self) {
        let rested =
            self.inner.lock().sessions.values().filter_map(|entry| entry.backoff_until).min();
        match rested {
            None => self.changed.notified().await,
            Some(until) => tokio::select! {
                () = self.changed.notified() => (),
                () = tokio::time::sleep_until(until) => (),
            },
        }
    }
}

impl Session {
    /// Stops all further offers to this agent.
    pub(crate) fn drain(&self) {
        self.edit(|entry| entry.draining = true);
    }

    /// Starts a backoff after the agent has declined an offer. Declines during a backoff do not
    /// extend it, because they answer earlier offers.
    pub(crate) fn declined(&self, reason: &str) {
        self.edit(|entry| {
            let now = Instant::now();
            if entry.backoff_until.is_none_or(|until| until <= now) {
                let rest = Backoff::new(BACKOFF_MIN, BACKOFF_MAX).delay(entry.declined);
                entry.backoff_until = Some(now + rest);
                entry.declined += 1;
            }
            entry.reason = truncate_utf8(reason, REASON_BYTES_MAX).to_owned();
        });
    }

    /// Records the agent's reason for being unhealthy. An empty reason means that it has recovered,
    /// and ends its backoff.
    pub(crate) fn set_unhealthy(&self, reason: &str) {
        self.edit(|entry| {
            entry.is_unfit = !reason.is_empty();
            entry.reason = truncate_utf8(reason, REASON_BYTES_MAX).to_owned();
            if !entry.is_unfit {
                (entry.declined, entry.backoff_until) = (0, None);
            }
        });
    }

    pub(crate) fn set_missing_capabilities(&self, missing: Vec<MissingCapability>) {
        let bounded = missing.into_iter().take(CAPABILITIES_MAX).map(|it| MissingCapability {
            reason: truncate_middle(&it.reason, CAPABILITY_REASON_BYTES_MAX),
            ..it
        });
        self.edit(|entry| entry.missing_capabilities = bounded.collect());
    }

    /// Pauses offers briefly because an offer's data is unavailable. This does not count as a
    /// decline.
    pub(crate) fn back_off(&self) {
        self.sessions.back_off(self.agent);
    }

    /// Resets the backoff after the agent has accepted an offer.
    pub(crate) fn accepted(&self) {
        let declined = {
            let inner = self.sessions.inner.lock();
            inner.sessions.get(&self.agent).is_some_and(|entry| entry.declined > 0)
        };
        if declined {
            self.edit(|entry| entry.declined = 0);
        }
    }

    fn edit(&self, edit: impl FnOnce(&mut Entry)) {
        let mut inner = self.sessions.inner.lock();
        if let Some(entry) = inner.sessions.get_mut(&self.agent)
            && entry.number == self.number
        {
            edit(entry);
            inner.accepting_work = None;
        }
        drop(inner);
        self.sessions.changed.notify_one();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut inner = self.sessions.inner.lock();
        if inner.sessions.get(&self.agent).is_some_and(|entry| entry.number == self.number) {
            inner.sessions.remove(&self.agent);
            inner.accepting_work = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use steading_model::{Epoch, JobId, Work};

    use super::*;

    const AGENT: AgentId = AgentId::from_counter(1);
    const FIRST: Incarnation = Incarnation::from_counter(1);
    const SECOND: Incarnation = Incarnation::from_counter(2);

    #[tokio::test]
    async fn agent_is_unhealthy_until_it_reports_recovery() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        session.set_unhealthy("no disk");
        assert_eq!(sessions.unfit()[&AGENT], "no disk");
        assert!(sessions.declined().is_empty() && !sessions.taking_work().is_empty());
        session.declined("no disk");
        session.set_unhealthy("");
        assert!(sessions.unfit().is_empty() && !sessions.taking_work().is_empty());
    }

    #[tokio::test]
    async fn the_newest_session_of_an_agent_is_the_one_that_counts() {
        let sessions = Arc::new(Sessions::default());
        let old = sessions.open(AGENT, FIRST);
        let mut new = sessions.open(AGENT, SECOND);
        assert!(old.close.is_cancelled());
        sessions.send_notice(AGENT, FIRST, Notice::Offer(lease()));
        sessions.send_notice(AGENT, SECOND, Notice::Revoke(lease()));
        assert_eq!(new.outbox.recv().await, Some(Notice::Revoke(lease())));
        // Dropping the old session must not disconnect the agent.
        drop(old);
        assert_eq!(*sessions.taking_work(), BTreeSet::from([(AGENT, SECOND)]));
        drop(new);
        assert!(sessions.taking_work().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn declining_offers_backs_off_exponentially() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        sessions.changed().await;
        assert_eq!(sessions.taking_work().len(), 1);
        // Two declines of simultaneous offers count as one.
        session.declined("no disk");
        session.declined("no disk");
        for rest in [BACKOFF_MIN, BACKOFF_MIN * 2, BACKOFF_MIN * 4] {
            sessions.changed().await;
            assert!(sessions.taking_work().is_empty());
            assert_eq!(sessions.declined()[&AGENT], "no disk");
            let start = Instant::now();
            sessions.changed().await;
            assert_eq!(start.elapsed(), rest);
            assert_eq!(sessions.taking_work().len(), 1);
            session.declined("no disk");
        }
        for _ in 0..20 {
            tokio::time::advance(BACKOFF_MAX).await;
            assert_eq!(sessions.taking_work().len(), 1);
            session.declined("no disk");
        }
        session.accepted();
        assert!(sessions.declined().is_empty());
        tokio::time::advance(BACKOFF_MAX).await;
        session.declined("no slot");
        tokio::time::advance(BACKOFF_MIN).await;
        assert_eq!(sessions.taking_work().len(), 1);
        session.drain();
        assert!(sessions.taking_work().is_empty());
    }

    #[tokio::test]
    async fn an_agent_that_fell_silent_gets_no_work_before_it_connects_again() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        assert_eq!(sessions.taking_work().len(), 1);
        let latest = sessions.latest();
        sessions.disconnect(AGENT, latest);
        assert!(session.close.is_cancelled() && sessions.taking_work().is_empty());
        let again = sessions.open(AGENT, FIRST);
        drop(session);
        sessions.disconnect(AGENT, latest);
        assert!(!again.close.is_cancelled(), "it was silent before this session");
        assert_eq!(sessions.taking_work().len(), 1);
    }

    #[tokio::test]
    async fn agent_with_a_full_outbox_is_disconnected() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        for _ in 0..=OUTBOX_MAX {
            assert!(!session.close.is_cancelled());
            sessions.send_notice(AGENT, FIRST, Notice::Offer(lease()));
        }
        assert!(session.close.is_cancelled());
    }

    fn lease() -> Lease {
        let work = Work { job: JobId::from_counter(1), attempt: 1 };
        Lease { work, epoch: Epoch::from_counter(1) }
    }
}
