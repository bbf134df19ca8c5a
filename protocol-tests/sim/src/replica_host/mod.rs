//! A simulated machine that runs a coordinator replica: its disk, its clock and the loop that
//! processes its inputs.

mod crash_restart;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use steading_core::{FEATURE_LEVEL, Proposal};
use steading_model::Timestamp;
use steading_raft::simulation::faulty_file_system::SimFs;
use steading_raft::simulation::member::{
    Member, MembershipAction, ReplicaIds, RoundResult, SimMessage,
};
use steading_raft::simulation::step_replica::{Layout, MemStore};
use steading_raft::{CheckpointPolicy, ReplicaError};

use crate::checks::coverage_counters::Seen;
use crate::coordinator_model::{AgentMessage, CoordinatorModel, Out, View};
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::rpc_calls::Call;
use crate::world::{Event, Packet, SessionMessage, World};

/// Maximum processing rounds per event. A proposal's effects can trigger further proposals, each of
/// which needs another round.
const ROUNDS_MAX: usize = 8;

/// Ticks between reconciliations of the Raft membership.
const GROUP_TICKS: u32 = 4;

/// Ticks between checks for low disk space.
const DISK_TICKS: u32 = 20;

/// Upper bounds for the duration of a background checkpoint task, in ticks. One bound is chosen at
/// random per task.
const CHECKPOINT_TASK_TICKS: [u64; 3] = [1, 20, 600];

/// Maximum number of missed ticks replayed after a pause. Mirrors the limit in the real replica
/// thread.
const TICKS_CAUGHT_UP_MAX: u32 = 4;

/// Wall-clock time at the start of the simulation, in milliseconds since the Unix epoch.
const WALL_MS: i64 = 1_700_000_000_000;

/// An input to a replica's process.
#[derive(Debug)]
pub(crate) enum Input {
    Tick,
    Letter(SimMessage),
    Ask { from: Peer, call: u64, proposal: Proposal },
    Say { conn: u64, say: AgentMessage },
    Closed { conn: u64 },
    Transfer { to: u64 },
    SnapshotSent { to: u64, arrived: bool },
}

/// A machine that hosts one coordinator replica.
#[derive(Debug)]
pub(crate) struct Host {
    /// The replica's Raft ID.
    pub(crate) id: u64,
    /// Unique ID of the replica's data directory.
    pub(crate) storage_id: String,
    /// The identity assigned when the replica joined the cluster. `None` for a founding replica.
    pub(crate) joined: Option<ReplicaIds>,
    /// Whether the data directory is empty, so that the replica must request admission.
    pub(crate) is_empty: bool,
    /// Whether the machine has left the cluster permanently.
    pub(crate) is_gone: bool,
    /// Whether the machine rejoins with an empty data directory after its replica is removed.
    pub(crate) rejoins: bool,
    /// Whether the replica is to be removed as soon as a replacement is ready.
    pub(crate) leaves: bool,
    /// The last log index before a bit flip was injected into the replica's files. Cleared once a
    /// restart has read the corrupted data.
    pub(crate) flipped: Option<u64>,
    /// The snapshot file with a flipped bit. The corruption may go undetected for a long time if
    /// nothing reads the file.
    pub(crate) corrupt_snapshot: Option<PathBuf>,
    /// Set after the disk was rolled back to an older copy. Log entries up to this index may be
    /// missing.
    pub(crate) may_lack_through: Option<u64>,
    /// Whether the disk is nearly full.
    pub(crate) is_disk_low: bool,
    /// The highest feature level that the replica's binary supports.
    pub(crate) supported_level: u32,
    /// Whether the replica was downgraded from a newer version.
    pub(crate) downgraded: bool,
    /// The replica's pending calls to the leader.
    pub(crate) calls: BTreeMap<u64, Call>,
    pub(crate) target: usize,
    pub(crate) fs: SimFs,
    pub(crate) store: MemStore,
    /// `None` while the process is down.
    pub(crate) member: Option<Member>,
    pub(crate) life: u32,
    /// Offset of the wall clock from the true time, in milliseconds.
    pub(crate) offset_ms: i64,
    /// Drift of all of the machine's clocks, in parts per million.
    pub(crate) rate_ppm: i64,
    /// The time until which the process is paused or blocked on its disk.
    pub(crate) busy_until: Us,
    inbox: VecDeque<Input>,
    ticks_missed: u32,
    ticks: u32,
    /// The tick at which the checkpointer finishes its current task.
    pub(crate) checkpoint_done_tick: u32,
    pub(crate) shell: CoordinatorModel,
    pub(crate) sync_us: Us,
    operations: u64,
    quiet_ticks: u32,
    /// How long the process stays down after a disk failure stops it.
    pub(crate) down_us: Us,
    /// The disk's failure count at the end of the last successful round.
    failures: u64,
}

impl Host {
    pub(crate) fn new(id: u64, sync_us: Us, rate_ppm: i64, offset_ms: i64) -> Self {
        Self {
            id,
            storage_id: Member::founders_storage(id),
            joined: None,
            is_empty: false,
            is_gone: false,
            rejoins: false,
            leaves: false,
            flipped: None,
            corrupt_snapshot: None,
            may_lack_through: None,
            is_disk_low: false,
            supported_level: FEATURE_LEVEL,
            downgraded: false,
            calls: BTreeMap::new(),
            target: 0,
            fs: SimFs::new(),
            store: MemStore::default(),
            member: None,
            life: 0,
            offset_ms,
            rate_ppm,
            busy_until: 0,
            inbox: VecDeque::new(),
            ticks_missed: 0,
            ticks: 0,
            checkpoint_done_tick: 0,
            shell: CoordinatorModel::default(),
            sync_us,
            operations: 0,
            quiet_ticks: 0,
            down_us: S,
            failures: 0,
        }
    }

    /// Whether the disk is corrupted or rolled back, so that the next start may require replacing
    /// it.
    pub(crate) fn may_need_new_disk(&self) -> bool {
        let is_there = |path: &PathBuf| self.fs.bytes(path).is_some();
        self.flipped.is_some()
            || self.may_lack_through.is_some()
            || self.corrupt_snapshot.as_ref().is_some_and(is_there)
    }

    pub(crate) fn layout(&self, cadence: CheckpointPolicy) -> Layout {
        Layout {
            vfs: Arc::new(self.fs.clone()),
            dir: PathBuf::from("/replica"),
            segment_bytes: 8 << 10,
            frame_bytes: 1 << 10,
            cadence,
        }
    }

    /// Converts simulation time to this machine's drifting monotonic clock.
    pub(crate) const fn mono(&self, now: Us) -> Us {
        (now as i64 + now as i64 * self.rate_ppm / 1_000_000) as u64
    }

    fn wall(&self, now: Us) -> Timestamp {
        let ms = WALL_MS + (self.mono(now) / MS) as i64 + self.offset_ms;
        Timestamp::from_ms(ms.max(0) as u64)
    }
}

impl World {
    /// Delivers an input to the replica, or queues it if the process is paused or busy.
    pub(crate) fn input(&mut self, replica: usize, input: Input) {
        let host = &mut self.hosts[replica];
        if host.member.is_none() {
            return;
        }
        if host.busy_until > self.now {
            match input {
                Input::Tick => host.ticks_missed += 1,
                input => host.inbox.push_back(input),
            }
            return;
        }
        self.round(replica, std::iter::once(input));
    }

    /// Resumes a paused process and handles its queued inputs and missed ticks.
    pub(crate) fn wake(&mut self, replica: usize) {
        let host = &mut self.hosts[replica];
        if host.busy_until > self.now || host.member.is_none() {
            return;
        }
        let ticks = std::mem::take(&mut host.ticks_missed).min(TICKS_CAUGHT_UP_MAX);
        let inbox = std::mem::take(&mut host.inbox);
        let inputs = (0..ticks).map(|_| Input::Tick).chain(inbox).collect::<Vec<_>>();
        if !inputs.is_empty() {
            self.round(replica, inputs.into_iter());
        }
    }

    /// Pauses the replica until `until`. Returns false if the replica was already paused for at
    /// least that long.
    pub(crate) fn stop_until(&mut self, replica: usize, until: Us) -> bool {
        let host = &mut self.hosts[replica];
        let longer = until > host.busy_until;
        if longer {
            host.busy_until = until;
            let life = host.life;
            self.queue.push(until, Event::Wake { replica, life });
        }
        longer
    }

    fn round(&mut self, replica: usize, inputs: impl Iterator<Item = Input>) {
        let (mut letters, mut out) = (Vec::new(), Vec::new());
        let done = self.rounds(replica, inputs, &mut letters, &mut out);
        let host = &self.hosts[replica];
        if done.is_ok() && host.fs.is_off() {
            // Power failed during a write whose errors the replica tolerates, such as a checkpoint
            // or an incoming snapshot. The process must still crash.
            let down = host.down_us;
            return self.crash(replica, down);
        }
        // Send the messages even if the last processing round failed. They come from earlier,
        // successful rounds, so a real replica would already have sent them.
        let delay = self.disk_delay(replica);
        for letter in letters {
            self.send_raft_message(replica, letter, delay);
        }
        for out in out {
            self.send_out(replica, out, delay);
        }
        match done {
            Ok(()) => {
                let host = &mut self.hosts[replica];
                host.failures = host.fs.failures();
            }
            Err(error) => self.stopped(replica, &error),
        }
    }

    fn rounds(
        &mut self,
        replica: usize,
        inputs: impl Iterator<Item = Input>,
        letters: &mut Vec<SimMessage>,
        out: &mut Vec<Out>,
    ) -> Result<(), ReplicaError> {
        for input in inputs {
            self.handle_input(replica, input, out)?;
        }
        for _ in 0..ROUNDS_MAX {
            let host = &mut self.hosts[replica];
            let clock = host.wall(self.now);
            let Some(member) = &mut host.member else { break };
            member.propose_own(clock);
            let wave = std::mem::take(&mut host.shell.proposals);
            if !wave.is_empty() {
                member.propose(clock, wave);
                host.quiet_ticks = 0;
            }
            let reads = std::mem::take(&mut host.shell.reads);
            if !reads.is_empty() {
                member.read(reads);
            }
            let processed = member.process();
            // These messages are sent without waiting for the disk, so they leave even if the write
            // fails.
            let early = member.sent_early();
            if processed.is_err() {
                self.audit.tally.record_many(Seen::SentUnwritten, early.len() as u64);
            }
            early.into_iter().for_each(|letter| self.send_raft_message(replica, letter, 0));
            self.happened(replica, processed?, letters, out);
            let host = &self.hosts[replica];
            if host.member.is_none()
                || (host.shell.proposals.is_empty() && host.shell.reads.is_empty())
            {
                break;
            }
        }
        Ok(())
    }

    fn handle_input(
        &mut self,
        replica: usize,
        input: Input,
        out: &mut Vec<Out>,
    ) -> Result<(), ReplicaError> {
        let host = &mut self.hosts[replica];
        let now = host.mono(self.now);
        let Some(member) = &mut host.member else { return Ok(()) };
        let shell = &mut host.shell;
        match input {
            Input::Tick => {
                member.tick();
                shell.tick();
                host.quiet_ticks += 1;
                if host.quiet_ticks == 2 {
                    member.seal()?;
                }
                host.ticks += 1;
                // Checkpointing also runs under load, and spans several ticks so that other inputs
                // interleave with it.
                if host.ticks >= host.checkpoint_done_tick && member.step_checkpointer(now / MS) {
                    let ticks_max = CHECKPOINT_TASK_TICKS[self.dice.below(3) as usize];
                    let ticks_max = if self.injecting_faults { ticks_max } else { 1 };
                    host.checkpoint_done_tick = host.ticks + 1 + self.dice.below(ticks_max) as u32;
                }
                if host.ticks.is_multiple_of(DISK_TICKS) {
                    member.bar_disk(host.is_disk_low);
                }
                if host.ticks.is_multiple_of(GROUP_TICKS)
                    && let Some(kept) = member.reconcile_membership()
                {
                    self.audit.tally.record(seen(kept));
                }
            }
            Input::Letter(letter) => {
                // A snapshot that could not be stored is sent again later.
                if let Err(error) = member.step(letter) {
                    self.trace.hash_in(78);
                    let untaken = || format!("replica {replica} takes no snapshot: {error:?}");
                    self.trace.log(self.now, untaken);
                }
            }
            Input::SnapshotSent { to, arrived } => member.snapshot_sent(to, arrived),
            Input::Ask { from, call, proposal } => shell.handle_call(from, call, proposal),
            Input::Say { conn, say } => {
                shell.handle_agent_message(View { state: member.state(), now }, conn, say, out);
            }
            Input::Closed { conn } => shell.closed(conn),
            Input::Transfer { to } => member.transfer(to),
        }
        Ok(())
    }

    fn happened(
        &mut self,
        replica: usize,
        happened: RoundResult,
        letters: &mut Vec<SimMessage>,
        out: &mut Vec<Out>,
    ) {
        letters.extend(happened.letters);
        for (index, now, proposals) in happened.batches {
            let audited = self.audit.apply_batch(index, now, proposals);
            self.ensure(audited);
        }
        let host = &mut self.hosts[replica];
        let now = host.mono(self.now);
        let Some(member) = &mut host.member else { return };
        if happened.applied {
            host.quiet_ticks = 0;
            let (index, chain) = (member.applied(), member.state().chain());
            self.trace.hash_in(index);
            self.trace.hash_in(u64::from(chain[0]) << 8 | u64::from(chain[1]));
            let of = (member.state(), host.supported_level);
            let mut compared = crate::workload::rolling_upgrade::check(
                of,
                &happened.effects,
                &mut self.audit.tally,
            )
            .and(self.audit.check_chain(index, chain));
            if happened.installed {
                self.audit.tally.record(Seen::SnapshotInstalled);
                let at_work = u64::from(happened.installed_at_work);
                self.audit.tally.record_many(Seen::InstalledAtWork, at_work);
                compared = compared.and_then(|()| self.audit.check_state(index, member.state()));
            }
            if let Err(what) = compared {
                let what = format!("replica {}: {what}", host.id);
                return self.ensure(Err(what));
            }
        }
        let (leads, is_leader) = (member.leads(), member.is_leader());
        let view = View { state: member.state(), now };
        let shell = &mut host.shell;
        for (number, answer) in happened.answers {
            shell.answered(view, number, answer, out);
        }
        for (number, passed) in happened.reads {
            shell.read_done(view, number, passed, out);
        }
        // Occasionally drop the effects (notifications from applied proposals), as a full queue
        // would. The coordinator must then recompute them from the state.
        let missed = !happened.effects.is_empty() && self.dice.chance(1, 300);
        let begun = shell.update_leadership(view, leads, out);
        if missed {
            shell.resync(view, out);
        } else {
            for effect in happened.effects {
                shell.route(view, effect, out);
            }
        }
        if !is_leader {
            shell.stepped_down(out);
        }
        shell.work(view, leads, &mut self.dice);
        let broken = shell.broken.take();
        let low = host.is_disk_low;
        if begun {
            self.count_event(if low { Seen::LedLow } else { Seen::Led });
        }
        if let Some(broken) = broken {
            self.ensure(Err(broken));
        }
    }

    /// Returns the disk latency for this round's writes. A slow disk also blocks the replica for
    /// that time.
    fn disk_delay(&mut self, replica: usize) -> Us {
        let host = &mut self.hosts[replica];
        let operations = host.fs.operations();
        if std::mem::replace(&mut host.operations, operations) == operations {
            return 0;
        }
        let delay = host.sync_us;
        if delay >= 5 * MS {
            self.stop_until(replica, self.now + delay);
        }
        delay
    }

    fn send_raft_message(&mut self, replica: usize, letter: SimMessage, delay: Us) {
        let Some(to) = self.hosts.iter().position(|host| host.id == letter.to()) else { return };
        let (from, to) = (Peer::Replica(replica), Peer::Replica(to));
        let mut letter = letter;
        if letter.is_snapshot() {
            self.count_event(Seen::SnapshotSent);
            if self.injecting_faults && self.dice.chance(1, 4) {
                self.count_event(Seen::SnapshotDamaged);
                letter = letter.damaged(&mut self.dice);
            }
            let (to, life) = (letter.to(), self.hosts[replica].life);
            let takes = delay + 50 * MS + self.dice.below(S);
            self.queue.push(self.now + takes, Event::SnapshotSent { replica, life, to });
        }
        self.send(from, to, Packet::Letter(letter), delay);
    }

    fn send_out(&mut self, replica: usize, out: Out, delay: Us) {
        match out {
            Out::CoordinatorMessage { conn, hear } => {
                self.send_on_connection(conn, true, SessionMessage::Hear(hear), delay)
            }
            Out::Close { conn, end } => {
                let hint = self.leader_hint(replica);
                self.send_on_connection(conn, true, SessionMessage::End(end, hint), delay);
            }
            Out::CallResponse { to, call, told } => {
                let hint = self.leader_hint(replica);
                let packet = Packet::Told { call, told, hint };
                self.send(Peer::Replica(replica), to, packet, delay);
            }
        }
    }

    /// Returns the current leader according to this replica.
    fn leader_hint(&mut self, replica: usize) -> Option<usize> {
        let member = self.hosts[replica].member.as_mut()?;
        let leader = member.standing().1?;
        self.hosts.iter().position(|host| host.id == leader)
    }
}

const fn seen(kept: MembershipAction) -> Seen {
    match kept {
        MembershipAction::Learner => Seen::LearnerAdded,
        MembershipAction::LearnerLeft => Seen::LearnerLeft,
        MembershipAction::Voters => Seen::VotersChanged,
        MembershipAction::JointLeft => Seen::JointLeft,
        MembershipAction::HandedOver => Seen::HandedOver,
    }
}
