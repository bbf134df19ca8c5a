//! A synchronous model of the coordinator code around a Raft replica: the gRPC services,
//! dispatcher, planner, agent sessions and lease expiry.
//!
//! The model does no I/O. It emits messages as [`Out`] values, and queues proposals in `proposals`
//! and read barriers in `reads`.

mod leader_tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use steading_coordinator::LeaseDeadlines;
use steading_core::{Effect, JobStatus, Lease, Proposal, Rejection, State};
use steading_model::{AgentId, FailureClass, Incarnation, RunId};
use steading_raft::ProposeError;
use steading_raft::simulation::step_replica::Answer;

use crate::event_queue::{S, Us};
use crate::network::Peer;

/// How long an agent gets no offers after declining one.
const DECLINE_BACKOFF: Us = S;

/// Maximum number of runs being planned concurrently.
const PLANS_MAX: usize = 2;

/// Number of finished runs to retain. Kept low so that the simulated state stays small.
const FINISHED_KEPT: usize = 8;

/// A session message from an agent to the coordinator.
#[derive(Clone, Debug)]
pub(crate) enum AgentMessage {
    Hello { agent: AgentId, incarnation: Incarnation, running: Vec<Lease> },
    Renew { sequence: u64, leases: Vec<Lease> },
    Accept { sequence: u64, lease: Lease },
    Decline(Lease),
    Drain,
}

/// A session message from the coordinator to an agent.
#[derive(Clone, Debug)]
pub(crate) enum CoordinatorMessage {
    Welcome { leases: Vec<Lease>, cancelling: Vec<Lease> },
    Offer(Lease),
    Renewed { sequence: u64, leases: Vec<Lease>, refused: Vec<Lease> },
    Revoke(Lease),
    Cancel(Lease),
}

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Broken,
    NotLeader,
    /// The session belongs to an earlier start (incarnation) of the agent process.
    Stale,
}

/// The response to a unary call.
#[derive(Clone, Debug)]
pub(crate) enum CallResponse {
    Done(Vec<Effect>),
    Rejected(Rejection),
    NotLeader,
    Unknown,
}

/// An outgoing message or connection close, for the host to deliver.
#[derive(Debug)]
pub(crate) enum Out {
    CoordinatorMessage { conn: u64, hear: CoordinatorMessage },
    Close { conn: u64, end: End },
    CallResponse { to: Peer, call: u64, told: CallResponse },
}

/// The replica's applied state and the current time on the host's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) now: Us,
}

impl View<'_> {
    /// The current time as a `Duration`, for lease tracking.
    const fn time(self) -> Duration {
        Duration::from_micros(self.now)
    }
}

#[derive(Debug)]
struct Session {
    conn: u64,
    incarnation: Incarnation,
    welcomed: bool,
    draining: bool,
    backoff_until: Us,
    waiting: Vec<(u64, Vec<Lease>)>,
    /// Whether a read barrier for this session's renewals is in flight.
    barrier_in_flight: bool,
    known: BTreeSet<Lease>,
}

impl Session {
    /// Offers `lease` to the agent, unless the agent already knows the lease.
    fn offer(&mut self, state: &State, lease: Lease, out: &mut Vec<Out>) {
        if !self.known.insert(lease) {
            return;
        }
        out.push(Out::CoordinatorMessage {
            conn: self.conn,
            hear: CoordinatorMessage::Offer(lease),
        });
        // Repeat the cancellation, because the agent ignores cancellations of leases that it does
        // not know yet.
        if state.is_cancelling(lease) {
            out.push(Out::CoordinatorMessage {
                conn: self.conn,
                hear: CoordinatorMessage::Cancel(lease),
            });
        }
    }
}

#[derive(Debug)]
enum Pending {
    Call {
        from: Peer,
        call: u64,
        proposal: Box<Proposal>,
    },
    Assign,
    Plan {
        run: RunId,
        later: Vec<Proposal>,
    },
    Expire(Vec<Lease>),
    Settle(Vec<Lease>),
    Welcome {
        conn: u64,
        agent: AgentId,
    },
    Renew {
        conn: u64,
        agent: AgentId,
        asked: Vec<(u64, Vec<Lease>)>,
    },
    Decline(Lease),
    /// A proposal whose result is ignored.
    Aside,
}

/// The in-memory state of one coordinator process.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorModel {
    sessions: BTreeMap<AgentId, Session>,
    lease_tracker: LeaseDeadlines,
    /// The Raft term in which this replica has taken over as leader, if any.
    leader_term: Option<u64>,
    pending: BTreeMap<u64, Pending>,
    number: u64,
    pub(crate) proposals: Vec<(u64, Proposal)>,
    pub(crate) reads: Vec<u64>,
    dispatch: bool,
    memory: steading_core::placement::Memory,
    assigning: bool,
    due: BTreeSet<RunId>,
    /// Plans in progress, each with the time at which its proposals become ready.
    plans: Vec<(Us, RunId, Vec<Proposal>)>,
    planning: BTreeSet<RunId>,
    expiring: bool,
    retire: bool,
    /// Description of an invariant violation that the model detected.
    pub(crate) broken: Option<String>,
}

impl CoordinatorModel {
    fn propose(&mut self, proposal: Proposal, pending: Pending) {
        self.number += 1;
        self.pending.insert(self.number, pending);
        self.proposals.push((self.number, proposal));
    }

    fn read(&mut self, pending: Pending) {
        self.number += 1;
        self.pending.insert(self.number, pending);
        self.reads.push(self.number);
    }

    /// Handles a unary call by proposing its request.
    pub(crate) fn handle_call(&mut self, from: Peer, call: u64, proposal: Proposal) {
        self.propose(proposal.clone(), Pending::Call { from, call, proposal: Box::new(proposal) });
    }

    /// Handles a session message from an agent.
    pub(crate) fn handle_agent_message(
        &mut self,
        view: View<'_>,
        conn: u64,
        say: AgentMessage,
        out: &mut Vec<Out>,
    ) {
        if let AgentMessage::Hello { agent, incarnation, running } = say {
            return self.hello(view, conn, agent, incarnation, running, out);
        }
        let found = self.sessions.iter().find(|(_, session)| session.conn == conn);
        let Some((&agent, _)) = found else { return };
        let Some(session) = self.sessions.get_mut(&agent) else { return };
        match say {
            AgentMessage::Hello { .. } => (),
            AgentMessage::Renew { sequence, leases } => session.waiting.push((sequence, leases)),
            AgentMessage::Accept { sequence, lease } => {
                session.waiting.push((sequence, vec![lease]))
            }
            AgentMessage::Decline(lease) => {
                session.backoff_until = view.now + DECLINE_BACKOFF;
                let (class, started) = (FailureClass::Preempted, false);
                let release = Proposal::ReleaseLease { lease, class, started };
                self.propose(release, Pending::Decline(lease));
            }
            AgentMessage::Drain => session.draining = true,
        }
        self.start_renewal_barrier(agent);
    }

    fn hello(
        &mut self,
        view: View<'_>,
        conn: u64,
        agent: AgentId,
        incarnation: Incarnation,
        running: Vec<Lease>,
        out: &mut Vec<Out>,
    ) {
        if view.state.agent(agent).is_some_and(|known| known.incarnation > incarnation) {
            out.push(Out::Close { conn, end: End::Stale });
            return;
        }
        let session = Session {
            conn,
            incarnation,
            welcomed: false,
            draining: false,
            backoff_until: 0,
            waiting: Vec::new(),
            barrier_in_flight: false,
            known: running.into_iter().collect(),
        };
        if let Some(before) = self.sessions.insert(agent, session) {
            out.push(Out::Close { conn: before.conn, end: End::Broken });
        }
        self.read(Pending::Welcome { conn, agent });
    }

    /// Starts one read barrier for all of the agent's waiting renewals, unless a barrier is already
    /// in flight.
    fn start_renewal_barrier(&mut self, agent: AgentId) {
        let Some(session) = self.sessions.get_mut(&agent) else { return };
        if session.waiting.is_empty() || session.barrier_in_flight || !session.welcomed {
            return;
        }
        let conn = session.conn;
        let asked = std::mem::take(&mut session.waiting);
        session.barrier_in_flight = true;
        self.read(Pending::Renew { conn, agent, asked });
    }

    /// Removes the session of a closed connection.
    pub(crate) fn closed(&mut self, conn: u64) {
        self.sessions.retain(|_, session| session.conn != conn);
    }

    /// Closes established sessions after losing the leadership, so that the agents reconnect to the
    /// new leader.
    pub(crate) fn stepped_down(&mut self, out: &mut Vec<Out>) {
        self.sessions.retain(|_, session| {
            if session.welcomed {
                out.push(Out::Close { conn: session.conn, end: End::NotLeader });
            }
            !session.welcomed
        });
    }

    fn close(&mut self, agent: AgentId, conn: u64, end: End, out: &mut Vec<Out>) {
        if self.sessions.get(&agent).is_some_and(|session| session.conn == conn) {
            self.sessions.remove(&agent);
        }
        out.push(Out::Close { conn, end });
    }

    /// Handles the result of a read barrier.
    pub(crate) fn read_done(
        &mut self,
        view: View<'_>,
        number: u64,
        passed: Result<(), ProposeError>,
        out: &mut Vec<Out>,
    ) {
        match self.pending.remove(&number) {
            Some(Pending::Welcome { conn, agent }) => match passed {
                Ok(()) => self.welcome(view, agent, conn, out),
                Err(_) => self.close(agent, conn, End::NotLeader, out),
            },
            Some(Pending::Renew { conn, agent, asked }) => match passed {
                Ok(()) => {
                    self.renew(view, agent, conn, asked, out);
                    self.start_renewal_barrier(agent);
                }
                Err(_) => self.close(agent, conn, End::NotLeader, out),
            },
            Some(Pending::Settle(leases)) => match passed {
                Err(ProposeError::Unknown | ProposeError::Busy) => {
                    self.read(Pending::Settle(leases));
                }
                Ok(()) | Err(_) => {
                    self.expiring = false;
                    self.lease_tracker.not_expired(view.time(), &leases);
                }
            },
            _ => (),
        }
    }

    /// Sends a newly connected agent the full lists of its leases and pending cancellations, and
    /// offers any leases that it does not know.
    fn welcome(&mut self, view: View<'_>, agent: AgentId, conn: u64, out: &mut Vec<Out>) {
        let Some(session) = self.sessions.get_mut(&agent).filter(|it| it.conn == conn) else {
            return;
        };
        let current = view.state.agent(agent).map(|agent| agent.incarnation);
        if current != Some(session.incarnation) {
            return self.close(agent, conn, End::Stale, out);
        }
        session.welcomed = true;
        let held = || view.state.leases_of(agent);
        let leases: Vec<Lease> = held().filter_map(|job| job.lease()).collect();
        let cancelling =
            leases.iter().copied().filter(|lease| view.state.is_cancelling(*lease)).collect();
        let hear = CoordinatorMessage::Welcome { leases: leases.clone(), cancelling };
        out.push(Out::CoordinatorMessage { conn, hear });
        leases.into_iter().for_each(|lease| session.offer(view.state, lease, out));
        self.dispatch = true;
        self.start_renewal_barrier(agent);
    }

    fn renew(
        &mut self,
        view: View<'_>,
        agent: AgentId,
        conn: u64,
        asked: Vec<(u64, Vec<Lease>)>,
        out: &mut Vec<Out>,
    ) {
        let Some(session) = self.sessions.get_mut(&agent).filter(|it| it.conn == conn) else {
            return;
        };
        session.barrier_in_flight = false;
        for (sequence, leases) in asked {
            let holds = |lease: &Lease| {
                let status = view.state.leased_job(*lease).map(|job| &job.status);
                matches!(status, Some(JobStatus::Leased { agent: holder, .. }) if *holder == agent)
            };
            let (held, refused): (Vec<Lease>, Vec<Lease>) = leases.into_iter().partition(holds);
            let renewed = self.lease_tracker.renew(view.time(), &held);
            let hear = CoordinatorMessage::Renewed { sequence, leases: renewed, refused };
            out.push(Out::CoordinatorMessage { conn, hear });
        }
        session.known.retain(|lease| view.state.leased_job(*lease).is_some());
    }

    /// Handles a change of leadership. `leads` is the term in which this replica leads, if any.
    /// Returns true if a new term as leader began.
    pub(crate) fn update_leadership(
        &mut self,
        view: View<'_>,
        leads: Option<u64>,
        out: &mut Vec<Out>,
    ) -> bool {
        if self.leader_term == leads {
            return false;
        }
        if self.leader_term.is_some() {
            self.lease_tracker.end_term();
            self.stepped_down(out);
        }
        if let Some(term) = leads {
            let leases = view.state.leased().filter_map(|job| job.lease());
            self.lease_tracker.begin_term(view.time(), term, leases);
            self.derive(view, out);
        }
        self.leader_term = leads;
        leads.is_some()
    }

    /// Recomputes the leader's pending work from the state, because some effects (notifications
    /// from applied proposals) were dropped. Does nothing on a follower.
    pub(crate) fn resync(&mut self, view: View<'_>, out: &mut Vec<Out>) {
        if self.leader_term.is_some() {
            let leases = view.state.leased().filter_map(|job| job.lease()).collect();
            self.lease_tracker.resync(view.time(), &leases);
            self.derive(view, out);
        }
    }

    fn derive(&mut self, view: View<'_>, out: &mut Vec<Out>) {
        for effect in view.state.outstanding() {
            self.route(view, effect, out);
        }
        self.dispatch = true;
        self.retire = true;
    }

    pub(crate) fn route(&mut self, view: View<'_>, effect: Effect, out: &mut Vec<Out>) {
        match effect {
            Effect::Registered { agent, incarnation } => {
                let old = self.sessions.get(&agent).filter(|it| it.incarnation < incarnation);
                if let Some(conn) = old.map(|session| session.conn) {
                    self.close(agent, conn, End::Broken, out);
                }
            }
            Effect::Dispatch => self.dispatch = true,
            Effect::Offer { agent, incarnation, lease } => {
                self.lease_tracker.granted(view.time(), lease);
                let session = self.sessions.get_mut(&agent);
                if let Some(session) = session.filter(|it| it.incarnation == incarnation)
                    && session.welcomed
                {
                    session.offer(view.state, lease, out);
                }
            }
            Effect::Revoke { agent, incarnation, lease } => {
                self.lease_tracker.ended(lease);
                self.send_to_agent(agent, incarnation, CoordinatorMessage::Revoke(lease), out);
            }
            Effect::Cancel { agent, incarnation, lease } => {
                self.send_to_agent(agent, incarnation, CoordinatorMessage::Cancel(lease), out);
            }
            Effect::PlanRun { run, .. } => {
                self.due.insert(run);
            }
            Effect::RunFinished { .. } => self.retire = true,
            _ => (),
        }
    }

    fn send_to_agent(
        &self,
        agent: AgentId,
        incarnation: Incarnation,
        hear: CoordinatorMessage,
        out: &mut Vec<Out>,
    ) {
        let session = self.sessions.get(&agent).filter(|it| it.incarnation == incarnation);
        if let Some(session) = session.filter(|it| it.welcomed) {
            out.push(Out::CoordinatorMessage { conn: session.conn, hear });
        }
    }

    /// Handles the result of a proposal.
    pub(crate) fn answered(
        &mut self,
        view: View<'_>,
        number: u64,
        answer: Answer,
        out: &mut Vec<Out>,
    ) {
        match self.pending.remove(&number) {
            Some(Pending::Call { from, call, proposal }) => {
                self.call_answered(view.state, &proposal, &answer);
                let told = match answer {
                    Ok(effects) => CallResponse::Done(effects),
                    Err(ProposeError::Rejected(rejection)) => CallResponse::Rejected(rejection),
                    Err(ProposeError::NotLeader) => CallResponse::NotLeader,
                    Err(_) => CallResponse::Unknown,
                };
                out.push(Out::CallResponse { to: from, call, told });
            }
            Some(Pending::Assign) => {
                self.assigning = false;
                let granted = |effect: &Effect| matches!(effect, Effect::Offer { .. });
                self.dispatch |= match answer {
                    Ok(effects) => effects.iter().any(granted),
                    Err(ProposeError::Busy) => true,
                    Err(_) => false,
                };
            }
            Some(Pending::Plan { run, later }) => self.planned(run, later, answer),
            Some(Pending::Expire(leases)) => match answer {
                Ok(_) => {
                    self.expiring = false;
                    leases.iter().for_each(|lease| self.lease_tracker.ended(*lease));
                }
                Err(ProposeError::Unknown) => self.read(Pending::Settle(leases)),
                Err(_) => {
                    self.expiring = false;
                    self.lease_tracker.not_expired(view.time(), &leases);
                }
            },
            Some(Pending::Decline(lease)) if answer.is_ok() => self.lease_tracker.ended(lease),
            _ => (),
        }
    }

    fn call_answered(&mut self, state: &State, proposal: &Proposal, answer: &Answer) {
        match (proposal, answer) {
            (
                Proposal::CompleteAttempt { lease, .. } | Proposal::ReleaseLease { lease, .. },
                Ok(_),
            ) => self.lease_tracker.ended(*lease),
            (Proposal::HandBack { leases, .. }, Ok(_)) => {
                let ended = leases.iter().filter(|lease| state.leased_job(**lease).is_none());
                ended.for_each(|lease| self.lease_tracker.ended(*lease));
            }
            (
                Proposal::CompleteAttempt { lease, outcome },
                Err(ProposeError::Rejected(Rejection::LeaseStale)),
            ) => {
                let late = Proposal::RecordStale { lease: *lease, outcome: outcome.clone() };
                self.propose(late, Pending::Aside);
            }
            _ => (),
        }
    }
}
