//! A model of the agent's side of the lease protocol. A lease is an agent's time-limited right to
//! run a job.
//!
//! - An agent accepts a job offer, and starts the job only after the coordinator's acknowledgement.
//! - The agent renews its leases. At a lease's deadline, the job's supervisor process freezes
//!   (suspends) the job. The deadline is measured from the time the last acknowledged renewal was
//!   sent.
//! - The agent kills a job if the coordinator refuses to renew its lease.
//! - A restarted agent registers only after all jobs of its previous process are gone.

mod faults;
mod job_lifecycle;

use std::collections::BTreeMap;

use steading_core::{Effect, Lease, NewAgent, Proposal, Rejection};
use steading_model::limits::{LEASE_AGENT_MS, RENEW_PERIOD_MS};
use steading_model::{AgentId, Incarnation, Provisioning, Resources};
use steading_raft::simulation::faulty_file_system::Dice;

use crate::checks::coverage_counters::Seen;
use crate::coordinator_model::{AgentMessage, CoordinatorMessage, End};
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::rpc_calls::{Call, CallResult, Purpose};
use crate::world::{AgentEvent, Event, SessionMessage, World};

const LEASE: Us = LEASE_AGENT_MS * MS;

/// Labels of large agents, which also accept untrusted jobs.
const LARGE: [&str; 3] = ["large", "foreign/large", "foreign/self-hosted"];

/// How long an agent retries releasing a lease.
const RELEASE_TIMEOUT: Us = 5 * S;

/// How long a preempted agent retries returning the leases of jobs that it has not started.
const HAND_BACK_TIMEOUT: Us = 10 * S;

/// How long a job may stay frozen before the agent releases its lease. Shorter than in production,
/// so that simulations reach the limit.
const FROZEN_MAX: Us = 60 * S;

/// Maximum delay between a lease's deadline and the suspension of its job. The protocol allows one
/// second.
const FENCE_MAX: Us = 900 * MS;

/// Number of consecutive renewal periods with unanswered pings that an agent tolerates before it
/// drops the connection.
const MISSED_PINGS_MAX: u32 = 4;

/// Time from a preemption notice until the machine is shut down.
const PREEMPTION_NOTICE: Us = 15 * S;

/// The final part of the preemption notice period, reserved for stopping unfinished jobs.
const SHUTDOWN_RESERVE: Us = 5 * S;

/// The state of a leased job on its agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The agent accepted the offer. The job starts once the acceptance is acknowledged and a slot
    /// is free.
    Waiting,
    Running {
        ends: Us,
    },
    Frozen {
        left: Us,
        since: Us,
    },
    /// The lease was refused, and the job's processes are being killed.
    Dying,
    /// The job's processes have exited, and the agent is reporting to the coordinator.
    Over,
}

/// One lease that an agent holds.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    /// Lease expiry on the agent's clock, or 0 if the lease was never acknowledged.
    deadline: Us,
    pub(crate) phase: Phase,
    cancel: bool,
    /// Set when the agent is shutting down. The job is stopped and its lease released.
    stop: bool,
    /// Generation counter that identifies stale `JobEnd` events. Incremented whenever the job's
    /// scheduled end becomes invalid.
    turn: u32,
}

/// An agent and its machine.
#[derive(Debug)]
pub(crate) struct Agent {
    number: usize,
    slots: u32,
    large: bool,
    rate_ppm: i64,
    pub(crate) up: bool,
    pub(crate) life: u32,
    pub(crate) paused_until: Us,
    /// True if the pause affects the whole machine, including jobs, and not only the agent process.
    machine_paused: bool,
    pub(crate) inbox: Vec<Event>,
    identity: Option<(AgentId, Incarnation)>,
    conn: Option<u64>,
    pub(crate) target: usize,
    pub(crate) calls: BTreeMap<u64, Call>,
    pub(crate) held: BTreeMap<Lease, Held>,
    sequence: u64,
    unanswered: BTreeMap<u64, Us>,
    /// Number of consecutive renewal periods in which the coordinator did not answer pings.
    missed_pings: u32,
    draining: bool,
    restart_delay: Us,
}

impl Agent {
    pub(crate) fn new(number: usize, dice: &mut Dice) -> Self {
        Self {
            number,
            slots: 1 + dice.below(3) as u32,
            large: number == 0 || dice.chance(1, 3),
            rate_ppm: dice.below(100_000) as i64 - 50_000,
            up: false,
            life: 0,
            paused_until: 0,
            machine_paused: false,
            inbox: Vec::new(),
            identity: None,
            conn: None,
            target: 0,
            calls: BTreeMap::new(),
            held: BTreeMap::new(),
            sequence: 0,
            unanswered: BTreeMap::new(),
            missed_pings: 0,
            draining: false,
            restart_delay: S,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.up
    }

    pub(crate) const fn is_paused(&self, now: Us) -> bool {
        self.paused_until > now
    }

    pub(crate) fn summary(&self) -> String {
        format!("up {}, {:?}, conn {:?}, {:?}", self.up, self.identity, self.conn, self.held)
    }

    /// Converts simulation time to the agent's drifting clock.
    const fn to_local_time(&self, now: Us) -> Us {
        (now as i64 + now as i64 * self.rate_ppm / 1_000_000) as u64
    }

    /// Converts a time on the agent's clock to simulation time, rounding up.
    const fn to_global_time(&self, local: Us) -> Us {
        (local as i64 * 1_000_000 / (1_000_000 + self.rate_ppm)) as u64 + 2
    }

    fn definition(&self, start: u64) -> NewAgent {
        NewAgent {
            name: format!("a{}", self.number),
            pool: "pool".into(),
            provisioning: Provisioning::OnDemand,
            labels: if self.large { LARGE.map(String::from).into() } else { Vec::new() },
            slots: self.slots + 1,
            resources: Resources { cpu_milli: 4_000, memory_mib: 4_000 },
            cache_endpoint: String::new(),
            properties: BTreeMap::new(),
            start,
        }
    }
}

impl World {
    pub(crate) fn agent(&mut self, agent: usize, life: u32, what: AgentEvent) {
        let this = &mut self.agents[agent];
        if this.life != life {
            return;
        }
        // Jobs have their own supervisor processes. Their events still happen if only the agent
        // process is paused, but not if the whole machine is paused.
        let supervisors = matches!(
            what,
            AgentEvent::Supervise(_)
                | AgentEvent::JobEnd { .. }
                | AgentEvent::Gone { .. }
                | AgentEvent::Taken
                | AgentEvent::Wake
        );
        if this.is_paused(self.now) && (this.machine_paused || !supervisors) {
            if !matches!(what, AgentEvent::Wake) {
                this.inbox.push(Event::Agent { agent, life, what });
            }
            return;
        }
        match what {
            AgentEvent::Start => self.start_agent(agent),
            AgentEvent::Wake => self.wake_agent(agent),
            AgentEvent::Connect => self.connect_agent(agent),
            AgentEvent::Renew { conn } => {
                if self.agents[agent].conn == Some(conn) {
                    let period = RENEW_PERIOD_MS * MS;
                    self.schedule_agent_event(agent, period, AgentEvent::Renew { conn });
                    self.renew(agent);
                }
            }
            AgentEvent::Supervise(lease) => self.supervise(agent, lease),
            AgentEvent::JobEnd { lease, turn } => self.job_end(agent, lease, turn),
            AgentEvent::Gone { lease } => {
                self.mark_not_running(agent, lease);
                self.forget_lease(agent, lease);
            }
            AgentEvent::Stop => self.stop_jobs(agent),
            AgentEvent::Taken => self.leave(agent),
        }
    }

    fn schedule_agent_event(&mut self, agent: usize, after: Us, what: AgentEvent) {
        let life = self.agents[agent].life;
        self.queue.push(self.now + after, Event::Agent { agent, life, what });
    }

    /// Starts the agent process, after killing any jobs left by the previous process.
    fn start_agent(&mut self, agent: usize) {
        for lease in std::mem::take(&mut self.agents[agent].held).into_keys() {
            self.mark_not_running(agent, lease);
        }
        let this = &mut self.agents[agent];
        this.up = true;
        this.draining = false;
        this.identity = None;
        this.unanswered.clear();
        self.trace.log(self.now, || format!("agent {agent} starts"));
        self.register(agent);
    }

    fn register(&mut self, agent: usize) {
        let start = self.dice.roll() | 1;
        let definition = self.agents[agent].definition(start);
        let proposal = Proposal::RegisterAgent { agent: definition };
        self.start_call(Peer::Agent(agent), Purpose::Register, proposal, Us::MAX);
    }

    fn connect_agent(&mut self, agent: usize) {
        let this = &self.agents[agent];
        let (Some((id, incarnation)), None, true) = (this.identity, this.conn, this.up) else {
            return;
        };
        let target = this.target;
        let running: Vec<Lease> = this.held.keys().copied().collect();
        let Some(conn) = self.connect(agent, target) else {
            self.agents[agent].target = (target + 1) % self.hosts.len();
            return self.connect_later(agent);
        };
        let this = &mut self.agents[agent];
        this.conn = Some(conn);
        this.missed_pings = 0;
        this.unanswered.clear();
        let hello = AgentMessage::Hello { agent: id, incarnation, running };
        self.send_on_connection(conn, false, SessionMessage::Say(hello), 0);
        self.schedule_agent_event(agent, RENEW_PERIOD_MS * MS, AgentEvent::Renew { conn });
        if self.agents[agent].draining {
            self.send_on_connection(conn, false, SessionMessage::Say(AgentMessage::Drain), 0);
        }
    }

    fn connect_later(&mut self, agent: usize) {
        let pause = 50 * MS + self.dice.below(500 * MS);
        self.schedule_agent_event(agent, pause, AgentEvent::Connect);
    }

    /// Handles a closed session: the agent reconnects, or restarts if its registration is stale.
    pub(crate) fn disconnected(&mut self, agent: usize, conn: u64, end: End, hint: Option<usize>) {
        let this = &mut self.agents[agent];
        if this.conn != Some(conn) || !this.up {
            return;
        }
        this.conn = None;
        let replicas = self.hosts.len();
        match end {
            End::Stale => self.restart_stale_agent(agent),
            End::Broken | End::NotLeader => {
                this.target = hint.unwrap_or((this.target + 1) % replicas);
                self.connect_later(agent);
            }
        }
    }

    /// Restarts an agent after another process has registered under its name. The agent kills all
    /// of its jobs before it registers again.
    fn restart_stale_agent(&mut self, agent: usize) {
        self.trace.log(self.now, || format!("agent {agent} is stale"));
        let this = &mut self.agents[agent];
        this.life += 1;
        this.up = false;
        this.calls.clear();
        let leases: Vec<Lease> = this.held.keys().copied().collect();
        leases.into_iter().for_each(|lease| self.kill(agent, lease));
        self.schedule_agent_event(agent, S, AgentEvent::Start);
    }

    fn send_to_coordinator(&mut self, agent: usize, say: AgentMessage) {
        if let Some(conn) = self.agents[agent].conn {
            self.send_on_connection(conn, false, SessionMessage::Say(say), 0);
        }
    }

    /// Allocates the next sequence number and records the send time, from which the lease deadline
    /// is measured.
    fn next_sequence(&mut self, agent: usize) -> u64 {
        let now = self.now;
        let this = &mut self.agents[agent];
        this.sequence += 1;
        let local = this.to_local_time(now);
        this.unanswered.insert(this.sequence, local);
        this.sequence
    }

    fn renew(&mut self, agent: usize) {
        let this = &self.agents[agent];
        let local = this.to_local_time(self.now);
        let Some(conn) = this.conn else { return };
        // Model the connection's keepalive pings.
        let answers = self.answers_pings(conn);
        let this = &mut self.agents[agent];
        this.missed_pings = if answers { 0 } else { this.missed_pings + 1 };
        let silent = this.missed_pings > MISSED_PINGS_MAX;
        if silent || this.unanswered.values().next().is_some_and(|sent| local > sent + LEASE) {
            self.hang_up(conn);
            return self.disconnected(agent, conn, End::Broken, None);
        }
        let leases: Vec<Lease> = this.held.keys().copied().collect();
        if !leases.is_empty() {
            let sequence = self.next_sequence(agent);
            self.send_to_coordinator(agent, AgentMessage::Renew { sequence, leases });
        }
    }

    /// Handles a session message from the coordinator.
    pub(crate) fn handle_coordinator_message(
        &mut self,
        agent: usize,
        conn: u64,
        hear: CoordinatorMessage,
    ) {
        let this = &mut self.agents[agent];
        if this.is_paused(self.now) {
            this.inbox.push(Event::SessionMessage {
                conn,
                down: true,
                flow: SessionMessage::Hear(hear),
            });
            return;
        }
        if this.conn != Some(conn) || !this.up {
            return;
        }
        match hear {
            CoordinatorMessage::Welcome { leases, cancelling } => {
                let gone: Vec<Lease> =
                    this.held.keys().filter(|lease| !leases.contains(lease)).copied().collect();
                gone.into_iter().for_each(|lease| self.handle_refused_lease(agent, lease));
                cancelling.into_iter().for_each(|lease| self.cancel(agent, lease));
                self.renew(agent);
            }
            CoordinatorMessage::Offer(lease) => self.handle_offer(agent, lease),
            CoordinatorMessage::Renewed { sequence, leases, refused } => {
                if let Some(sent) = self.agents[agent].unanswered.remove(&sequence) {
                    self.audit.tally.record_many(Seen::Renewed, leases.len() as u64);
                    leases.into_iter().for_each(|lease| self.extend(agent, lease, sent + LEASE));
                }
                refused.into_iter().for_each(|lease| self.handle_refused_lease(agent, lease));
            }
            CoordinatorMessage::Revoke(lease) => self.handle_refused_lease(agent, lease),
            CoordinatorMessage::Cancel(lease) => self.cancel(agent, lease),
        }
    }

    fn handle_offer(&mut self, agent: usize, lease: Lease) {
        let declines = self.dice.chance(1, 25);
        let this = &mut self.agents[agent];
        if this.draining || (declines && !this.held.contains_key(&lease)) {
            return self.send_to_coordinator(agent, AgentMessage::Decline(lease));
        }
        let phase = Phase::Waiting;
        let new = Held { deadline: 0, phase, cancel: false, stop: false, turn: 0 };
        this.held.entry(lease).or_insert(new);
        let sequence = self.next_sequence(agent);
        self.send_to_coordinator(agent, AgentMessage::Accept { sequence, lease });
    }

    fn extend(&mut self, agent: usize, lease: Lease, deadline: Us) {
        let now = self.now;
        let this = &mut self.agents[agent];
        let local = this.to_local_time(now);
        let Some(held) = this.held.get_mut(&lease) else { return };
        if deadline <= held.deadline {
            return;
        }
        held.deadline = deadline;
        match held.phase {
            Phase::Frozen { left, .. } if deadline > local => {
                self.count_event(Seen::Thawed);
                self.run_or_thaw_job(agent, lease, left);
            }
            Phase::Running { .. } => self.supervise_later(agent, lease),
            _ => self.start_jobs(agent),
        }
    }

    pub(crate) fn agent_answered(&mut self, agent: usize, call: Call, answer: CallResult) {
        if !self.agents[agent].up {
            return;
        }
        match (call.purpose, answer) {
            (Purpose::Register, Ok(effects)) => {
                let registered = effects.iter().find_map(|effect| match effect {
                    Effect::Registered { agent, incarnation } => Some((*agent, *incarnation)),
                    _ => None,
                });
                self.agents[agent].identity = registered;
                self.connect_agent(agent);
            }
            // This process had already registered, but a delayed registration from an earlier
            // process then replaced its registration.
            (Purpose::Register, Err(Rejection::IncarnationStale)) => {
                self.restart_stale_agent(agent)
            }
            (Purpose::Register, Err(rejection)) => {
                self.ensure(Err(format!("agent {agent} may not register: {rejection}")));
            }
            (Purpose::Complete { lease, success }, answer) => {
                if success && answer.is_ok() {
                    self.audit.reported(lease);
                }
                self.forget_lease(agent, lease);
            }
            (Purpose::Release(lease), _) => self.forget_lease(agent, lease),
            (Purpose::HandBack(leases), _) => self.handed_back(agent, leases),
            _ => (),
        }
    }
}
