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
use steading_core::Lease;
use steading_model::limits::head;
use steading_model::{AgentId, Incarnation};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::losses::Losses;
use crate::short_jobs::ShortJobs;

/// Most notices that wait for one session. An agent that takes none of so many is
/// cut off: at its next connection it is told everything at once.
const OUTBOX_MAX: usize = 4_096;
/// How long an agent that declined an offer gets none: what it lacked (a slot, disk)
/// must have time to come back, and the dispatcher must not spin. Twice as long each time
/// that it declines again before it accepted one, and each try costs a log entry or two.
const REST: Duration = Duration::from_secs(1);
/// The longest such rest.
const REST_MAX: Duration = Duration::from_secs(64);
/// Longest reason that is kept, bytes.
const REASON_BYTES_MAX: usize = 200;

/// What a session is to tell its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Offer(Lease),
    Revoke(Lease),
    Cancel(Lease),
    /// Whether the agent is to be empty changed.
    Empty,
}

/// The connected agents. One session an agent: the newest.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    inner: Mutex<Inner>,
    /// The set of agents that take work changed, or should be looked at again.
    changed: Notify,
    /// These outlast a session.
    pub(crate) losses: Losses,
    pub(crate) short_jobs: ShortJobs,
}

#[derive(Debug, Default)]
struct Inner {
    sessions: BTreeMap<AgentId, Entry>,
    last: u64,
    /// Of `sessions`, those that take work; made anew when one changes.
    takes_work: Option<Arc<BTreeSet<(AgentId, Incarnation)>>>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    incarnation: Incarnation,
    outbox: mpsc::Sender<Notice>,
    close: CancellationToken,
    draining: bool,
    rests_until: Option<Instant>,
    /// Offers declined since the last one that was accepted, and why the last was.
    declined: u32,
    reason: String,
    /// It says that it would decline one, for that reason.
    is_unfit: bool,
}

/// One open session. Dropping it takes the agent off the list.
#[derive(Debug)]
pub(crate) struct Session {
    sessions: Arc<Sessions>,
    agent: AgentId,
    number: u64,
    pub(crate) outbox: mpsc::Receiver<Notice>,
    /// The session is to end: the agent opened another, registered again, or takes nothing.
    pub(crate) close: CancellationToken,
}

impl Sessions {
    pub(crate) fn new(slots_for_short_jobs: u32) -> Self {
        Self { short_jobs: ShortJobs::new(slots_for_short_jobs), ..Self::default() }
    }

    /// Registers a session; an earlier one of the agent is closed.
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
            rests_until: None,
            declined: 0,
            is_unfit: false,
            reason: String::new(),
        };
        if let Some(before) = inner.sessions.insert(agent, entry) {
            before.close.cancel();
        }
        inner.takes_work = None;
        drop(inner);
        self.changed.notify_one();
        Session { sessions: Arc::clone(self), agent, number, outbox, close }
    }

    /// Tells the agent, if this incarnation of it is connected. What is not told now
    /// is told at its next connection.
    pub(crate) fn tell(&self, agent: AgentId, incarnation: Incarnation, notice: Notice) {
        let inner = self.inner.lock();
        let Some(entry) = inner.sessions.get(&agent) else {
            return;
        };
        if entry.incarnation == incarnation && entry.outbox.try_send(notice).is_err() {
            entry.close.cancel();
        }
    }

    /// The agent registered anew: sessions of its earlier incarnations end.
    pub(crate) fn registered(&self, agent: AgentId, incarnation: Incarnation) {
        let inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get(&agent)
            && entry.incarnation < incarnation
        {
            entry.close.cancel();
        }
    }

    /// The agent could not begin a job, or not be offered it. That uses up no attempt, so that only this bounds how often it is tried.
    pub(crate) fn rest(&self, agent: AgentId) {
        let mut inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get_mut(&agent) {
            entry.rests_until = entry.rests_until.max(Some(Instant::now() + REST));
            inner.takes_work = None;
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// The number of the latest session.
    pub(crate) fn latest(&self) -> u64 {
        self.inner.lock().last
    }

    /// The agent fell silent when `latest` was the latest session: it gets no work before it
    /// connects again, which it may have done meanwhile.
    pub(crate) fn cut_off(&self, agent: AgentId, latest: u64) {
        let mut inner = self.inner.lock();
        if let Some(entry) = inner.sessions.get(&agent)
            && entry.number <= latest
        {
            entry.close.cancel();
            inner.sessions.remove(&agent);
            inner.takes_work = None;
        }
    }

    /// Agents that have a session.
    pub(crate) fn connected(&self) -> BTreeSet<(AgentId, Incarnation)> {
        self.inner
            .lock()
            .sessions
            .iter()
            .map(|(agent, entry)| (*agent, entry.incarnation))
            .collect()
    }

    /// Agents that take work.
    pub(crate) fn taking_work(&self) -> Arc<BTreeSet<(AgentId, Incarnation)>> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        for entry in inner.sessions.values_mut() {
            if entry.rests_until.is_some_and(|until| until <= now) {
                entry.rests_until = None;
            }
        }
        if let Some(set) = &inner.takes_work {
            return Arc::clone(set);
        }
        let set: BTreeSet<_> = inner
            .sessions
            .iter()
            .filter(|(_, entry)| !entry.draining && entry.rests_until.is_none())
            .map(|(agent, entry)| (*agent, entry.incarnation))
            .collect();
        let set = Arc::new(set);
        // A set that time changes is not kept.
        if inner.sessions.values().all(|entry| entry.rests_until.is_none()) {
            inner.takes_work = Some(Arc::clone(&set));
        }
        set
    }

    /// Agents that have declined an offer and accepted none since, and why they did.
    pub(crate) fn declined(&self) -> BTreeMap<AgentId, String> {
        self.reasons(|entry| entry.declined > 0)
    }

    /// The same with those that were offered nothing, and would decline it.
    pub(crate) fn unfit(&self) -> BTreeMap<AgentId, String> {
        self.reasons(|entry| entry.declined > 0 || entry.is_unfit)
    }

    fn reasons(&self, is_meant: impl Fn(&Entry) -> bool) -> BTreeMap<AgentId, String> {
        let inner = self.inner.lock();
        let meant = inner.sessions.iter().filter(|(_, entry)| is_meant(entry));
        meant.map(|(agent, entry)| (*agent, entry.reason.clone())).collect()
    }

    /// Waits for a change of [`Sessions::taking_work`]; the end of a rest is one.
    pub(crate) async fn changed(&self) {
        let rested =
            self.inner.lock().sessions.values().filter_map(|entry| entry.rests_until).min();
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
    /// The agent takes no more offers.
    pub(crate) fn drain(&self) {
        self.edit(|entry| entry.draining = true);
    }

    /// The agent declined an offer: it gets no other for a while. What else it declines
    /// meanwhile was offered before.
    pub(crate) fn declined(&self, reason: &str) {
        self.edit(|entry| {
            let now = Instant::now();
            if entry.rests_until.is_none_or(|until| until <= now) {
                let rest = REST.saturating_mul(1 << entry.declined.min(16)).min(REST_MAX);
                entry.rests_until = Some(now + rest);
                entry.declined += 1;
            }
            entry.reason = head(reason, REASON_BYTES_MAX).to_owned();
        });
    }

    /// The agent says why it would decline an offer. Empty: no more, so that its rest is over.
    pub(crate) fn is_unfit(&self, reason: &str) {
        self.edit(|entry| {
            entry.is_unfit = !reason.is_empty();
            entry.reason = head(reason, REASON_BYTES_MAX).to_owned();
            if !entry.is_unfit {
                (entry.declined, entry.rests_until) = (0, None);
            }
        });
    }

    /// What the agent was to be offered cannot be had for now, which is not its fault.
    pub(crate) fn rest(&self) {
        self.sessions.rest(self.agent);
    }

    /// The agent accepted an offer: whatever it lacked has come back.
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
            inner.takes_work = None;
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
            inner.takes_work = None;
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
    async fn an_agent_is_unfit_for_as_long_as_it_says_whether_or_not_it_was_offered_something() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        session.is_unfit("no disk");
        assert_eq!(sessions.unfit()[&AGENT], "no disk");
        assert!(sessions.declined().is_empty() && !sessions.taking_work().is_empty());
        session.declined("no disk");
        session.is_unfit("");
        assert!(sessions.unfit().is_empty() && !sessions.taking_work().is_empty());
    }

    #[tokio::test]
    async fn the_newest_session_of_an_agent_is_the_one_that_counts() {
        let sessions = Arc::new(Sessions::default());
        let old = sessions.open(AGENT, FIRST);
        let mut new = sessions.open(AGENT, SECOND);
        assert!(old.close.is_cancelled());
        sessions.tell(AGENT, FIRST, Notice::Offer(lease()));
        sessions.tell(AGENT, SECOND, Notice::Revoke(lease()));
        assert_eq!(new.outbox.recv().await, Some(Notice::Revoke(lease())));
        // The end of the old one does not take the agent off the list.
        drop(old);
        assert_eq!(*sessions.taking_work(), BTreeSet::from([(AGENT, SECOND)]));
        drop(new);
        assert!(sessions.taking_work().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_declined_rests_and_comes_back() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        sessions.changed().await;
        assert_eq!(sessions.taking_work().len(), 1);
        // Two that were offered at once.
        session.declined("no disk");
        session.declined("no disk");
        for rest in [REST, REST * 2, REST * 4] {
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
            tokio::time::advance(REST_MAX).await;
            assert_eq!(sessions.taking_work().len(), 1);
            session.declined("no disk");
        }
        session.accepted();
        assert!(sessions.declined().is_empty());
        tokio::time::advance(REST_MAX).await;
        session.declined("no slot");
        tokio::time::advance(REST).await;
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
        sessions.cut_off(AGENT, latest);
        assert!(session.close.is_cancelled() && sessions.taking_work().is_empty());
        let again = sessions.open(AGENT, FIRST);
        drop(session);
        sessions.cut_off(AGENT, latest);
        assert!(!again.close.is_cancelled(), "it was silent before this session");
        assert_eq!(sessions.taking_work().len(), 1);
    }

    #[tokio::test]
    async fn an_agent_that_takes_no_notices_is_cut_off() {
        let sessions = Arc::new(Sessions::default());
        let session = sessions.open(AGENT, FIRST);
        for _ in 0..=OUTBOX_MAX {
            assert!(!session.close.is_cancelled());
            sessions.tell(AGENT, FIRST, Notice::Offer(lease()));
        }
        assert!(session.close.is_cancelled());
    }

    fn lease() -> Lease {
        let work = Work { job: JobId::from_counter(1), attempt: 1 };
        Lease { work, epoch: Epoch::from_counter(1) }
    }
}
