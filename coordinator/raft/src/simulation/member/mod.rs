//! One member of a simulated cluster. It runs the real node, log and checkpointer without threads
//! or clocks, and the simulator supplies the time and the messages.

mod cluster_setup;

use std::collections::VecDeque;
use std::sync::Arc;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use steading_core::{Effect, Proposal, State};
use steading_model::Timestamp;
use steading_model::codec::Encode;
use tokio::sync::{mpsc, oneshot};

pub use crate::storage::identity::ReplicaIds;
pub use cluster_setup::MembershipAction;

use super::faulty_file_system::Dice;
use super::step_replica::{Answer, Layout};
use crate::ProposeError;
use crate::node::{ELECTION_TICKS, LeadershipBar, Node, Output, ReplicaError, StagedSnapshot};
use crate::startup::open::{OpenParams, Opened, StartError, open};
use crate::storage::checkpointer::{Checkpointer, Job};
use crate::storage::snapshot::{self, SnapshotError};
use crate::storage::state_image::ImageStore;
use crate::storage::write_ahead_log::Position;

/// Capacity of the channel for messages that a leader sends before its own write. As in production,
/// overflow is sent after the write.
const EARLY_MAX: usize = 4;

/// How many bytes of entries a member keeps for lagging followers. This is only a few dozen
/// entries, so that paused or partitioned members need snapshots.
const LAGGING_BYTES: u64 = 4 << 10;

/// A Raft message in transit, with the snapshot data that it refers to, if any.
#[derive(Clone, Debug)]
pub struct SimMessage {
    message: Message,
    snapshot: Option<Arc<Vec<u8>>>,
}

impl SimMessage {
    /// Returns the ID of the recipient.
    pub const fn to(&self) -> u64 {
        self.message.to
    }

    /// Whether the message carries a snapshot, whose delivery must be reported to the sender.
    pub const fn is_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Returns the message with its snapshot truncated or corrupted.
    #[must_use]
    pub fn damaged(mut self, dice: &mut Dice) -> Self {
        if let Some(bytes) = self.snapshot.as_ref().filter(|bytes| !bytes.is_empty()) {
            let mut bytes = Vec::clone(bytes);
            let at = dice.below(bytes.len() as u64) as usize;
            match dice.below(3) {
                0 => bytes.truncate(at),
                1 => bytes[at] ^= 1 << dice.below(8),
                _ => drop(bytes.drain(at / 2..=at)),
            }
            self.snapshot = Some(Arc::new(bytes));
        }
        self
    }

    /// Returns a short description for traces.
    pub fn kind(&self) -> String {
        let message = &self.message;
        let (entries, reject) = (message.entries.len(), if message.reject { " no" } else { "" });
        let (term, index) = (message.term, message.index);
        format!(
            "{:?} t{term} i{index} +{entries} c{}{reject}",
            message.get_msg_type(),
            message.commit
        )
    }
}

/// The results of one processing round. Proposals and reads are identified by the numbers that the
/// caller assigned.
#[derive(Debug, Default)]
pub struct RoundResult {
    pub letters: Vec<SimMessage>,
    pub answers: Vec<(u64, Answer)>,
    pub reads: Vec<(u64, Result<(), ProposeError>)>,
    /// The effects of the proposals that were accepted while this member was the leader.
    pub effects: Vec<Effect>,
    pub applied: bool,
    /// True if a received snapshot replaced the state.
    pub installed: bool,
    /// True if a snapshot replaced the state while the checkpointer had a job for the earlier
    /// state.
    pub installed_at_work: bool,
    /// The index, timestamp and proposals of every applied batch.
    pub batches: Vec<(u64, Timestamp, Vec<Proposal>)>,
}

/// A simulated replica. Its methods perform the steps of the real event loop one at a time.
#[derive(Debug)]
pub struct Member {
    node: Node,
    keeper: Checkpointer,
    /// The checkpointer's current job.
    job: Option<Job>,
    output: Output,
    /// The channel for messages that a leader sends before its own write.
    early: mpsc::Sender<Vec<Message>>,
    sent_early: mpsc::Receiver<Vec<Message>>,
    answers: VecDeque<(u64, oneshot::Receiver<Answer>)>,
    reads: VecDeque<(u64, oneshot::Receiver<Result<(), ProposeError>>)>,
    /// Seeds the election timeouts, because Raft's own random numbers are not reproducible.
    seed: u64,
    ticks: u64,
    /// A fatal error from installing a snapshot, which the next `process` returns.
    failed: Option<ReplicaError>,
    /// The pending membership change.
    change: Option<oneshot::Receiver<Result<(), ProposeError>>>,
    /// True if a received snapshot replaced the state in this round.
    installed: bool,
    installed_at_work: bool,
}

impl Member {
    /// Opens the member's directory. An empty directory takes the identity `joined`. `seed`
    /// determines the election timeouts.
    ///
    /// # Errors
    ///
    /// [`StartError`].
    pub fn open(
        layout: &Layout,
        store: Box<dyn ImageStore>,
        joined: Option<ReplicaIds>,
        seed: u64,
    ) -> Result<Self, StartError> {
        let place = OpenParams {
            vfs: layout.vfs.clone(),
            dir: layout.dir.clone(),
            segment_bytes: layout.segment_bytes,
            frame_bytes: layout.frame_bytes,
            background: false,
            cadence: layout.cadence,
            join: joined,
            recalls: true,
        };
        let Opened { node, keeper, .. } = open(&place, store, || Ok(random(seed)))?;
        let (early, sent_early) = mpsc::channel(EARLY_MAX);
        let mut member = Self {
            node,
            keeper,
            job: None,
            output: Output::default(),
            early,
            sent_early,
            answers: VecDeque::new(),
            reads: VecDeque::new(),
            seed,
            ticks: 0,
            failed: None,
            change: None,
            installed: false,
            installed_at_work: false,
        };
        member.node.raw().mut_store().keep_for_lagging(LAGGING_BYTES);
        member.draw_election();
        Ok(member)
    }

    /// Advances the member by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        if !self.node.needs_no_ticks() {
            self.node.tick();
        }
        self.draw_election();
    }

    /// Delivers a message from another member. Invalid messages are dropped.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`] if a received snapshot cannot be stored. The message then has no effect.
    pub fn step(&mut self, letter: SimMessage) -> Result<(), SnapshotError> {
        let SimMessage { message, snapshot } = letter;
        match snapshot {
            None => self.node.step(message),
            Some(bytes) => {
                let staged = self.take_snapshot(&message, &bytes)?;
                let (before, at) = (self.node.applied().index, staged.header.at.index);
                self.open_early();
                self.failed = self.node.install(staged, message, &mut self.output).err();
                let installed = before < at && self.node.applied().index >= at;
                self.installed |= installed;
                self.installed_at_work |= installed && self.job.is_some();
            }
        }
        self.draw_election();
        Ok(())
    }

    /// Writes, syncs, verifies and stages a received snapshot, as in production.
    fn take_snapshot(
        &self,
        message: &Message,
        bytes: &[u8],
    ) -> Result<StagedSnapshot, SnapshotError> {
        let metadata = message.get_snapshot().get_metadata();
        let at = Position { index: metadata.index, term: metadata.term };
        let (vfs, dir) = (&*self.keeper.vfs, &self.keeper.snapshots);
        let coming = dir.join(format!("0{}", snapshot::INCOMING));
        let failed = |doing| steading_base::io_error(doing, &coming);
        let mut file = vfs.create(&coming).map_err(failed("make"))?;
        file.write_at(0, bytes).map_err(failed("write"))?;
        file.sync_all().map_err(failed("sync"))?;
        let (header, state) = snapshot::stage(vfs, dir, &coming, at)?;
        Ok(StagedSnapshot { header, state })
    }

    /// Reads the snapshot file that `message` refers to.
    fn snapshot_for(&self, message: &Message) -> Option<Arc<Vec<u8>>> {
        let index = message.get_snapshot().get_metadata().index;
        let path = snapshot::find(&*self.keeper.vfs, &self.keeper.snapshots, index).ok()?;
        let file = self.keeper.vfs.open(&path).ok()?;
        crate::storage::file_system::read_all(&*file).ok().map(Arc::new)
    }

    /// Reports whether a snapshot reached its recipient.
    pub fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        self.node.snapshot_sent(to, arrived);
    }

    /// Reports, possibly falsely, that another member's process has exited.
    pub fn member_exited(&mut self, other: u64) {
        self.node.member_exited(other);
    }

    /// Proposes a batch as one log entry. `clock` is this member's wall clock.
    pub fn propose(&mut self, clock: Timestamp, batch: Vec<(u64, Proposal)>) {
        let mut waiting = Vec::with_capacity(batch.len());
        for (number, proposal) in batch {
            let (waiter, answer) = oneshot::channel();
            self.answers.push_back((number, answer));
            waiting.push((proposal.to_bytes(), waiter));
        }
        self.node.propose(clock, waiting, &mut self.output);
    }

    /// Transfers leadership if this member is the leader.
    pub fn transfer(&mut self, to: u64) {
        self.node.transfer(Some(to));
    }

    /// Requests one read barrier for each number.
    pub fn read(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let mut readers = Vec::new();
        for number in numbers {
            let (reader, answer) = oneshot::channel();
            self.reads.push_back((number, answer));
            readers.push(reader);
        }
        self.node.read(readers);
    }

    /// Processes all pending work.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica then stops without responding to any caller.
    pub fn process(&mut self) -> Result<RoundResult, ReplicaError> {
        if let Some(failed) = self.failed.take() {
            return Err(failed);
        }
        self.open_early();
        self.node.process(&mut self.output)?;
        self.draw_election();
        let output = std::mem::take(&mut self.output);
        let mut happened = RoundResult {
            letters: self.letters(output.messages),
            effects: output.effects,
            applied: output.applied,
            installed: std::mem::take(&mut self.installed),
            installed_at_work: std::mem::take(&mut self.installed_at_work),
            batches: output.batches,
            ..RoundResult::default()
        };
        if !output.answers.is_empty() {
            output.answers.into_iter().for_each(|(waiter, answer)| drop(waiter.send(answer)));
            happened.answers = ready(&mut self.answers);
        }
        for (ended, answer) in output.changes {
            // The caller may have stopped waiting.
            let _ = ended.send(answer);
        }
        if !output.reads.is_empty() {
            output.reads.into_iter().for_each(|(reader, answer)| drop(reader.send(answer)));
            happened.reads = ready(&mut self.reads);
        }
        Ok(happened)
    }

    /// Returns the messages that were sent before the local write. They are in transit even if the
    /// write failed.
    pub fn sent_early(&mut self) -> Vec<SimMessage> {
        let mut messages = Vec::new();
        while let Ok(batch) = self.sent_early.try_recv() {
            messages.extend(batch);
        }
        self.letters(messages)
    }

    /// Enables early sending unless the member is alone, as the real event loop does.
    fn open_early(&mut self) {
        self.output.early = (!self.node.is_alone()).then(|| self.early.clone());
    }

    fn letters(&mut self, messages: Vec<Message>) -> Vec<SimMessage> {
        let mut letters = Vec::with_capacity(messages.len());
        for message in messages {
            if message.get_msg_type() != MessageType::MsgSnapshot {
                letters.push(SimMessage { message, snapshot: None });
                continue;
            }
            match self.snapshot_for(&message) {
                None => self.node.snapshot_sent(message.to, false),
                snapshot => letters.push(SimMessage { message, snapshot }),
            }
        }
        letters
    }

    /// Appends the frame that proves that the last write was synced (a seal), as the event loop
    /// does when idle.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica then stops.
    pub fn seal(&mut self) -> Result<(), ReplicaError> {
        if self.node.wants_seal() { self.node.seal() } else { Ok(()) }
    }

    /// Starts the next checkpointer job, or finishes the current one. Other events may occur in
    /// between, as with the real thread. Returns true if a job is in progress.
    pub fn step_checkpointer(&mut self, clock_ms: u64) -> bool {
        match self.job.take() {
            Some(job) => self.node.finish_storage_job(self.keeper.run(job)),
            None => self.job = self.node.next_storage_job(clock_ms),
        }
        self.job.is_some()
    }

    pub const fn state(&self) -> &State {
        self.node.state()
    }

    /// Returns the index of the last applied entry.
    pub const fn applied(&self) -> u64 {
        self.node.applied().index
    }

    /// Returns the current term and the leader known to this member.
    pub fn standing(&self) -> (u64, Option<u64>) {
        let standing = self.node.raft_status();
        (standing.term, standing.leader)
    }

    /// Returns the term in which this member is the leader and has applied all earlier entries. The
    /// member may have been deposed without noticing.
    pub fn leads(&self) -> Option<u64> {
        let standing = self.node.raft_status();
        standing.leads.then_some(standing.term)
    }

    /// Whether the member's Raft role is leader.
    pub fn is_leader(&mut self) -> bool {
        self.node.raw().raft.state == StateRole::Leader
    }

    /// Sets whether the member's disk is nearly full, which bars it from leading.
    pub fn bar_disk(&mut self, full: bool) {
        self.node.bar(LeadershipBar::Disk, full && !self.node.is_alone());
    }

    /// Replaces Raft's random election timeout with one derived from the seed, so that runs are
    /// reproducible.
    fn draw_election(&mut self) {
        let mixed = (self.seed
            ^ self.ticks.wrapping_mul(0x9e37_79b9_7f4a_7c15)
            ^ self.node.raft_status().term << 32)
            .wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let ticks = ELECTION_TICKS + (mixed >> 33) as usize % ELECTION_TICKS;
        self.node.set_election_timeout(ticks);
    }
}

impl Node {
    /// Overrides the election timeout, in ticks, if Raft has just drawn a new random one.
    pub(crate) fn set_election_timeout(&mut self, ticks: usize) {
        let raft = &mut self.raw().raft;
        if raft.election_elapsed == 0 {
            raft.set_randomized_election_timeout(ticks);
        }
    }
}

/// Returns deterministic bytes in place of the random bytes that startup needs.
fn random(seed: u64) -> [u8; 32] {
    let mut bytes = [7; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes
}

/// Removes and returns the completed responses in `line`.
fn ready<T>(line: &mut VecDeque<(u64, oneshot::Receiver<T>)>) -> Vec<(u64, T)> {
    let mut ready = Vec::new();
    line.retain_mut(|(number, answer)| match answer.try_recv() {
        Ok(answer) => {
            ready.push((*number, answer));
            false
        }
        Err(oneshot::error::TryRecvError::Empty) => true,
        Err(oneshot::error::TryRecvError::Closed) => false,
    });
    ready
}
