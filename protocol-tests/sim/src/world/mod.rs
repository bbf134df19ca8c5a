//! The simulation's top-level state and event loop: the virtual clock, all nodes and the pending
//! events.

mod connections;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

use steading_core::{Lease, Proposal};
use steading_model::JobId;
use steading_raft::simulation::faulty_file_system::Dice;
use steading_raft::simulation::member::{Member, SimMessage};

use super::{Report, Violation};
use crate::agent::Agent;
use crate::checks::coverage_counters::Seen;
use crate::checks::invariants::Audit;
use crate::checks::trace::Trace;
use crate::coordinator_model::{AgentMessage, CallResponse, CoordinatorMessage, End};
use crate::event_queue::{MS, Queue, S, Us};
use crate::faults::membership::DiskCopy;
use crate::faults::schedule::{Options, Plan};
use crate::network::{Net, Peer};
use crate::replica_host::{Host, Input};
use crate::workload::client::Client;

/// Virtual time after which no more faults are injected.
const HORIZON: Us = 600 * S;

/// Number of steps between full invariant checks.
const CHECK_PERIOD: u64 = 1_000;

/// Virtual time within which all work must finish after faults stop.
const RECOVERY_TIMEOUT: Us = 600 * S;

/// Number of steps within which all work must finish after faults stop.
const RECOVERY_STEPS_MAX: u64 = 400_000;

/// An event scheduled in virtual time.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "events lie in slots, and small things are moved")]
pub(crate) enum Event {
    Tick {
        replica: usize,
        life: u32,
    },
    Wake {
        replica: usize,
        life: u32,
    },
    Restart {
        replica: usize,
        life: u32,
    },
    /// Notifies the sender that a snapshot transfer has finished.
    SnapshotSent {
        replica: usize,
        life: u32,
        to: u64,
    },
    Arrive {
        from: Peer,
        to: Peer,
        packet: Packet,
    },
    SessionMessage {
        conn: u64,
        down: bool,
        flow: SessionMessage,
    },
    Fault(usize),
    Heal(Heal),
    Client {
        client: usize,
    },
    CallTimeout {
        who: Peer,
        call: u64,
    },
    CallAgain {
        who: Peer,
        call: u64,
    },
    Agent {
        agent: usize,
        life: u32,
        what: AgentEvent,
    },
}

/// A timer or process event on one agent.
#[derive(Debug)]
pub(crate) enum AgentEvent {
    Start,
    Wake,
    Connect,
    Renew {
        conn: u64,
    },
    /// A job's supervisor process checks whether the job's lease has expired.
    Supervise(Lease),
    /// A job's processes have exited.
    JobEnd {
        lease: Lease,
        turn: u32,
    },
    /// A job's processes were killed.
    Gone {
        lease: Lease,
    },
    /// The preemption deadline is close, so the agent stops its running jobs.
    Stop,
    /// The preempted machine is shut down.
    Taken,
}

/// A scheduled follow-up to a fault, which usually ends the fault.
#[derive(Debug)]
pub(crate) enum Heal {
    Cuts(Vec<(Peer, Peer)>),
    Weather,
    Disk(usize),
    Room(Vec<usize>),
    PutBack(Box<DiskCopy>),
    /// Cuts the power if a scheduled power cut is still waiting for a disk operation to interrupt.
    /// `life` identifies which run of the replica's process the power cut was scheduled for.
    PowerOff {
        replica: usize,
        life: u32,
        down: Us,
    },
}

/// A connectionless message, which may be lost or reordered.
#[derive(Debug)]
pub(crate) enum Packet {
    Letter(SimMessage),
    Ask { call: u64, proposal: Proposal },
    Told { call: u64, told: CallResponse, hint: Option<usize> },
}

/// A message on an agent's session connection.
#[derive(Debug)]
pub(crate) enum SessionMessage {
    Say(AgentMessage),
    Hear(CoordinatorMessage),
    /// The coordinator closes the session, with a reason and an optional leader hint.
    End(End, Option<usize>),
}

/// An agent's session connection. Like TCP, it delivers messages in order until it breaks.
#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) agent: usize,
    pub(crate) replica: usize,
    replica_life: u32,
    /// Arrival time of the last message sent in each direction.
    arrives: [Us; 2],
    /// Messages held back by a partition, for each direction.
    held: [VecDeque<SessionMessage>; 2],
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) plan: Plan,
    pub(crate) now: Us,
    pub(crate) queue: Queue<Event>,
    pub(crate) dice: Dice,
    pub(crate) net: Net,
    pub(crate) hosts: Vec<Host>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) clients: Vec<Client>,
    pub(crate) conns: BTreeMap<u64, Conn>,
    /// IDs of replicas that have left the Raft group or are about to be removed.
    pub(crate) dead: BTreeSet<u64>,
    /// The last ID allocated for a connection, call, request or data directory.
    pub(crate) number: u64,
    pub(crate) audit: Audit,
    pub(crate) trace: Trace,
    /// For each job, the agents and leases under which it is currently running. Frozen jobs are
    /// excluded.
    running: BTreeMap<JobId, BTreeSet<(usize, Lease)>>,
    /// True during the first phase of the simulation, in which faults are injected and new runs are
    /// submitted.
    pub(crate) injecting_faults: bool,
    pub(crate) happened: Vec<usize>,
    broken: Option<String>,
    steps: u64,
}

impl World {
    pub(crate) fn new(options: Options) -> Self {
        let plan = Plan::of(&options, HORIZON);
        let mut dice = Dice::new(options.seed);
        let (voters, level) = (Vec::from_iter(1..=plan.replicas as u64), options.first_level());
        let hosts = (0..plan.replicas)
            .map(|number| {
                let rate_ppm = dice.below(100_000) as i64 - 50_000;
                let offset_ms = dice.below(2_000) as i64 - 1_000;
                let mut host = Host::new(number as u64 + 1, plan.disk_us, rate_ppm, offset_ms);
                host.supported_level = level;
                host
            })
            .collect();
        let agents = (0..plan.agents).map(|number| Agent::new(number, &mut dice)).collect();
        let clients = (0..plan.clients).map(|_| Client::default()).collect();
        Self {
            net: Net::new(plan.weather),
            trace: Trace::new(options.keep_trace),
            options,
            plan,
            now: 0,
            queue: Queue::new(),
            dice,
            hosts,
            agents,
            clients,
            conns: BTreeMap::new(),
            dead: BTreeSet::new(),
            number: 0,
            audit: Audit::new(Member::genesis(&voters, level)),
            running: BTreeMap::new(),
            injecting_faults: true,
            happened: Vec::new(),
            broken: None,
            steps: 0,
        }
    }

    pub(crate) fn run_to_completion(mut self) -> Result<Report, Box<Violation>> {
        self.begin();
        while self.broken.is_none() && self.injecting_faults {
            self.step();
            if self.steps >= self.options.steps || self.now > HORIZON {
                self.start_recovery();
            }
        }
        let (from, steps) = (self.now, self.steps);
        while self.broken.is_none() && !self.is_quiet() {
            self.step();
            let over =
                self.now > from + RECOVERY_TIMEOUT || self.steps > steps + RECOVERY_STEPS_MAX;
            if over && self.broken.is_none() {
                self.broken = Some(self.unfinished());
            }
        }
        if self.broken.is_none() {
            let ended = self.check_end();
            self.ensure(ended);
        }
        self.verdict()
    }

    fn verdict(self) -> Result<Report, Box<Violation>> {
        let hash = self.trace.hash();
        let Some(what) = self.broken else {
            let (steps, virtual_ms) = (self.steps, self.now / MS);
            let mut tally = self.audit.tally;
            for host in &self.hosts {
                tally.record_disk_losses(&host.fs.losses());
            }
            return Ok(Report { hash, steps, virtual_ms, tally });
        };
        let fault = |place: &usize| {
            let (at, fault) = &self.plan.faults[*place];
            (*place, format!("{:>9} ms {fault:?}", at / MS))
        };
        Err(Box::new(Violation {
            seed: self.options.seed,
            what,
            steps: self.steps,
            hash,
            faults: self.happened.iter().map(fault).collect(),
            trace: self.trace.lines(),
        }))
    }

    fn begin(&mut self) {
        let voters: Vec<u64> = self.hosts.iter().map(|host| host.id).collect();
        for replica in 0..self.hosts.len() {
            let host = &self.hosts[replica];
            let founded = Member::found(
                &host.layout(self.plan.cadence),
                host.id,
                &voters,
                host.supported_level,
            );
            self.ensure(founded.map_err(|error| format!("no group can be founded: {error:?}")));
            self.restart(replica);
        }
        for agent in 0..self.agents.len() {
            let at = self.dice.below(2 * S);
            self.queue.push(at, Event::Agent { agent, life: 0, what: AgentEvent::Start });
        }
        for client in 0..self.clients.len() {
            let at = S + self.dice.below(2 * S);
            self.queue.push(at, Event::Client { client });
        }
        for place in 0..self.plan.faults.len() {
            if !self.options.skipped_faults.contains(&place) {
                self.queue.push(self.plan.faults[place].0, Event::Fault(place));
            }
        }
    }

    fn step(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            return self.ensure(Err("nothing will ever happen again".into()));
        };
        self.now = at;
        self.steps += 1;
        self.trace.hash_in(at);
        // The Raft library reports violated invariants by panicking.
        let happened = catch_unwind(AssertUnwindSafe(|| self.handle_event(event)));
        if let Err(panic) = happened {
            let text = panic.downcast_ref::<String>().cloned();
            self.ensure(Err(format!("panicked: {}", text.unwrap_or_default())));
        }
        if self.steps.is_multiple_of(CHECK_PERIOD) {
            let checked = self.check();
            self.ensure(checked);
        }
    }

    pub(crate) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tick { replica, life } => {
                if self.hosts[replica].life == life {
                    let rate = self.hosts[replica].rate_ppm;
                    let tick = (self.plan.tick_us as i64 * 1_000_000 / (1_000_000 + rate)) as u64;
                    self.queue.push(self.now + tick, Event::Tick { replica, life });
                    self.input(replica, Input::Tick);
                    self.check_rollback_recovery(replica);
                    if !self.dead.is_empty() {
                        self.retire_machines();
                    }
                }
            }
            Event::Wake { replica, life } if self.hosts[replica].life == life => self.wake(replica),
            Event::Restart { replica, life } if self.hosts[replica].life == life => {
                self.restart(replica);
            }
            Event::SnapshotSent { replica, life, to } if self.hosts[replica].life == life => {
                let there = self.hosts.iter().position(|host| host.id == to);
                let arrived = there.is_some_and(|there| {
                    !self.net.is_cut(Peer::Replica(replica), Peer::Replica(there))
                });
                self.input(replica, Input::SnapshotSent { to, arrived });
            }
            Event::Wake { .. } | Event::Restart { .. } | Event::SnapshotSent { .. } => (),
            Event::Arrive { from, to, packet } => self.arrive(from, to, packet),
            Event::SessionMessage { conn, down, flow } => {
                self.receive_on_connection(conn, down, flow)
            }
            Event::Fault(place) => self.fault(place),
            Event::Heal(heal) => self.heal(heal),
            Event::Client { client } => self.client(client),
            Event::CallTimeout { who, call } => self.call_timeout(who, call),
            Event::CallAgain { who, call } => self.call_again(who, call),
            Event::Agent { agent, life, what } => self.agent(agent, life, what),
        }
    }

    /// Sends a packet over the simulated network, which may drop, duplicate or reorder it.
    pub(crate) fn send(&mut self, from: Peer, to: Peer, packet: Packet, delay: Us) {
        let weather = self.net.conditions;
        if self.net.is_cut(from, to) {
            return self.count_event(Seen::Cut);
        }
        if self.dice.chance(weather.lost, 10_000) {
            return self.count_event(Seen::Lost);
        }
        let takes = weather.delay(&mut self.dice);
        if takes > weather.usual_us + 50 {
            self.count_event(Seen::Overtaken);
        }
        let at = self.now + delay + takes;
        if let Packet::Letter(letter) = &packet
            && self.dice.chance(weather.doubled, 10_000)
        {
            self.count_event(Seen::Doubled);
            let again = at + weather.delay(&mut self.dice);
            let packet = Packet::Letter(letter.clone());
            self.queue.push(again, Event::Arrive { from, to, packet });
        }
        self.queue.push(at, Event::Arrive { from, to, packet });
    }

    fn arrive(&mut self, from: Peer, to: Peer, packet: Packet) {
        if self.net.is_cut(from, to) {
            return self.count_event(Seen::Cut);
        }
        match (to, packet) {
            (Peer::Replica(replica), Packet::Letter(letter)) => {
                self.trace.log(self.now, || format!("{from:?} to {to:?}: {}", letter.kind()));
                self.input(replica, Input::Letter(letter));
            }
            (Peer::Replica(replica), Packet::Ask { call, proposal }) => {
                self.trace.log(self.now, || format!("{from:?} asks {to:?} {call}: {proposal:?}"));
                self.input(replica, Input::Ask { from, call, proposal });
            }
            (_, Packet::Told { call, told, hint }) => {
                self.trace.log(self.now, || format!("{from:?} tells {to:?} {call}: {told:?}"));
                self.handle_response(to, call, told, hint);
            }
            _ => (),
        }
    }

    /// Records that a job started or thawed on `agent`. Reports a violation if the job is already
    /// running elsewhere.
    pub(crate) fn mark_running(&mut self, agent: usize, lease: Lease) {
        let running = self.running.entry(lease.work.job).or_default();
        running.insert((agent, lease));
        if running.len() > 1 {
            let what = format!("{} runs twice at once: {running:?}", lease.work.job);
            self.ensure(Err(what));
        }
    }

    /// Records that a job's processes on `agent` were frozen or have exited.
    pub(crate) fn mark_not_running(&mut self, agent: usize, lease: Lease) {
        if let Some(running) = self.running.get_mut(&lease.work.job) {
            running.remove(&(agent, lease));
            if running.is_empty() {
                self.running.remove(&lease.work.job);
            }
        }
    }

    pub(crate) fn ensure(&mut self, outcome: Result<(), String>) {
        if let Err(what) = outcome
            && self.broken.is_none()
        {
            self.trace.log(self.now, || format!("VIOLATION: {what}"));
            self.broken = Some(what);
        }
    }

    fn check(&mut self) -> Result<(), String> {
        self.audit.check(&self.audit.state, self.audit.last)?;
        let replica = self.dice.below(self.hosts.len() as u64) as usize;
        match &self.hosts[replica].member {
            Some(member) => self.audit.check(member.state(), member.applied()),
            None => Ok(()),
        }
    }

    /// Starts the recovery phase, in which no new faults or runs occur and all nodes come back.
    fn start_recovery(&mut self) {
        self.injecting_faults = false;
        self.net.calm();
        self.trace.log(self.now, || "faults stop".to_owned());
        self.release_held();
        self.end_all_faults();
    }

    /// Whether all work has finished and all replicas have caught up.
    fn is_quiet(&self) -> bool {
        let applied = |host: &Host| {
            let there = |member: &Member| {
                member.applied() >= self.audit.last && !member.membership().is_joint()
            };
            host.is_gone || (!host.leaves && host.member.as_ref().is_some_and(there))
        };
        self.audit.state.open_runs().next().is_none()
            && self.audit.state.leased().next().is_none()
            && self.clients.iter().all(Client::is_idle)
            && self.agents.iter().all(Agent::is_idle)
            && self.hosts.iter().all(applied)
    }

    fn unfinished(&self) -> String {
        let state = &self.audit.state;
        let runs: Vec<String> = state.open_runs().take(3).map(|run| format!("{run:?}")).collect();
        let leased: Vec<String> = state.leased().take(3).map(|job| format!("{job:?}")).collect();
        let held: Vec<_> = self.agents.iter().map(Agent::summary).collect();
        let hosts: Vec<_> =
            self.hosts.iter().map(|host| host.member.as_ref().map(Member::applied)).collect();
        format!(
            "faults have stopped, and not everything ends. open: {runs:#?}; leased: {leased:?}; queued: {}; \
             agents: {held:#?}; applied: {hosts:?} of {}; clients idle: {:?}",
            state.queue_len(),
            self.audit.last,
            self.clients.iter().map(Client::is_idle).collect::<Vec<_>>(),
        )
    }

    fn check_end(&self) -> Result<(), String> {
        if !self.running.is_empty() {
            return Err(format!("no lease is held, and yet something runs: {:?}", self.running));
        }
        let left = self.audit.state.outstanding();
        if !left.is_empty() {
            return Err(format!("nothing is to be done any more, but {left:?}"));
        }
        self.audit.check(&self.audit.state, self.audit.last)?;
        let mut rows = None;
        for member in self.hosts.iter().filter_map(|host| host.member.as_ref()) {
            self.audit.check(member.state(), member.applied())?;
            let these: Vec<_> = member.state().rows().collect();
            if rows.get_or_insert_with(|| these.clone()) != &these {
                return Err("equal entries made different states".into());
            }
        }
        Ok(())
    }
}
