//! The replica's event loop, on the thread that owns the node. Each round collects a batch of
//! inputs, lets the node process them, and publishes the results. While work is pending, the thread
//! blocks only on the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, TrySendError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use steading_base::format_error_chain;
use steading_core::State;
use steading_model::codec::Encode;
use tokio::sync::{mpsc, oneshot, watch};

use super::membership::Membership;
use super::node::{
    ChangeWaiter, ClusterView, LeadershipBar, Node, Output, RaftStatus, ReplicaError,
    StagedSnapshot, TICK_MS, Waiter,
};
use super::read_barriers::ReadWaiter;
use super::storage::checkpointer::{Checkpointer, Job, JobOutcome};
use super::storage::identity::DirLock;
use super::wall_clock::Clock;
use super::{Notice, ProposeError};

/// Maximum number of proposals in one log entry.
const BATCH_PROPOSALS_MAX: usize = 1024;

/// A batch is closed once its proposals reach this size, so the last proposal may exceed it.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of cluster commands, such as peer messages, in one round.
const BATCH_COMMANDS_MAX: usize = 1024;

/// How long the log must be idle before it is sealed, by appending a frame that proves that the
/// last write was synced.
const SEAL_AFTER: Duration = Duration::from_millis(50);

/// How long a leader that is shutting down waits for its successor.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to retry a `Resync` notice while the consumer's queue is full.
const RESYNC_PERIOD: Duration = Duration::from_millis(5);

/// Maximum sleep between rounds. Only a single replica, which needs no ticks, sleeps this long.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// Maximum number of missed ticks that are replayed after a stall. It is below the election
/// timeout, so that a slow local disk does not look like a failed leader.
const TICKS_CAUGHT_UP_MAX: u32 = 4;

/// An input to the event loop.
#[derive(Debug)]
pub(crate) enum Input {
    Propose(Vec<u8>, Waiter),
    /// A read barrier, and whether it requires this replica to be the leader.
    Read(ReadWaiter, bool),
    JobFinished(Box<JobOutcome>),
    Group(Box<ClusterCommand>),
    /// Wakes the loop so that it checks the stop flag.
    Wake,
}

// Keep `Input` small, because startup initializes every slot of the input queue.
const _: () = assert!(size_of::<Input>() <= 48);

/// A command that concerns the cluster: a peer message, a transport report or an operation.
#[derive(Debug)]
pub(crate) enum ClusterCommand {
    Step(Message),
    Install(Box<StagedSnapshot>, Message),
    Unreachable(u64),
    Exited(u64),
    SnapshotSent(u64, bool),
    SnapshotCorrupt(u64),
    Transfer(Option<u64>),
    Bar(LeadershipBar, bool),
    Change(ConfChangeV2, ChangeWaiter),
    Status(oneshot::Sender<ClusterView>),
}

/// The channels through which the event loop publishes cluster information.
#[derive(Debug)]
pub(crate) struct ClusterChannels {
    pub(crate) standing: watch::Sender<RaftStatus>,
    pub(crate) membership: watch::Sender<Arc<Membership>>,
    /// Raft messages for other members, one batch per round.
    pub(crate) outbound: mpsc::Sender<Vec<Message>>,
}

/// The state of the event loop.
#[derive(Debug)]
pub(crate) struct EventLoop {
    pub(crate) node: Node,
    pub(crate) input: Receiver<Input>,
    pub(crate) stop: Arc<AtomicBool>,
    /// The number of completed rounds, which the watchdog monitors.
    pub(crate) rounds: Arc<AtomicU64>,
    pub(crate) view: Arc<ArcSwap<State>>,
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) notices: mpsc::Sender<Notice>,
    pub(crate) group: ClusterChannels,
    /// The checkpointer's job queue. `None` once the replica is stopping.
    pub(crate) jobs: Option<SyncSender<Job>>,
    pub(crate) checkpointer: Option<JoinHandle<()>>,
    /// True while a `Resync` notice still has to be delivered.
    pub(crate) resync: bool,
    /// The source of the leader's entry timestamps.
    pub(crate) clock: Clock,
    pub(crate) started: Instant,
    pub(crate) ticks: u64,
    pub(crate) wrote: Instant,
    /// Held for as long as the thread may write files.
    pub(crate) _lock: DirLock,
}

#[derive(Default)]
struct InputBatch {
    proposals: Vec<(Vec<u8>, Waiter)>,
    reads: Vec<ReadWaiter>,
    reads_anywhere: Vec<ReadWaiter>,
    kept: Option<JobOutcome>,
    orders: Vec<ClusterCommand>,
}

impl EventLoop {
    /// Runs until the replica is stopped or fails.
    pub(crate) fn run(mut self) -> Result<(), ReplicaError> {
        let outcome = self.serve();
        if let Err(error) = &outcome {
            tracing::error!(error = %format_error_chain(error), "the Raft replica is stopping");
        }
        // Close the input queue before joining, because the checkpointer may be blocked on sending
        // to it.
        self.jobs = None;
        let (_, closed) = std::sync::mpsc::sync_channel(1);
        drop(std::mem::replace(&mut self.input, closed));
        if let Some(keeper) = self.checkpointer.take() {
            let _ = keeper.join();
        }
        if outcome.is_ok() {
            self.node.save_peer_records();
        }
        outcome
    }

    fn serve(&mut self) -> Result<(), ReplicaError> {
        // The first round elects a sole voter and replays the log.
        self.round(InputBatch::default())?;
        loop {
            self.rounds.fetch_add(1, Ordering::Relaxed);
            let batch = self.gather();
            if self.stop.load(Ordering::Acquire) {
                return self.finish(batch);
            }
            self.round(batch)?;
        }
    }

    /// Shuts down. A leader first transfers leadership, which spares the cluster an election
    /// timeout.
    fn finish(&mut self, mut batch: InputBatch) -> Result<(), ReplicaError> {
        let until = Instant::now() + HAND_OVER_TIMEOUT;
        loop {
            for (_, waiter) in batch.proposals.drain(..) {
                let _ = waiter.send(Err(ProposeError::Stopped));
            }
            for reader in batch.reads.drain(..).chain(batch.reads_anywhere.drain(..)) {
                let _ = reader.send(Err(ProposeError::Stopped));
            }
            if !self.node.transfer(None) || Instant::now() >= until {
                break;
            }
            self.round(batch)?;
            batch = self.gather();
        }
        self.node.seal()
    }

    /// Waits for an input, and then collects further queued inputs up to the batch limits.
    fn gather(&mut self) -> InputBatch {
        let mut batch = InputBatch::default();
        let mut bytes = 0;
        let mut next = match self.input.try_recv() {
            Ok(input) => Some(input),
            Err(TryRecvError::Empty | TryRecvError::Disconnected) => self.wait(),
        };
        while let Some(input) = next {
            match input {
                Input::Propose(proposal, waiter) => {
                    bytes += proposal.len();
                    batch.proposals.push((proposal, waiter));
                }
                Input::Read(reader, true) => batch.reads.push(reader),
                Input::Read(reader, false) => batch.reads_anywhere.push(reader),
                Input::JobFinished(kept) => batch.kept = Some(*kept),
                Input::Group(order) => batch.orders.push(*order),
                Input::Wake => (),
            }
            let full = batch.proposals.len() >= BATCH_PROPOSALS_MAX
                || bytes >= BATCH_BYTES_MAX
                || batch.orders.len() >= BATCH_COMMANDS_MAX;
            if full || batch.kept.is_some() {
                break;
            }
            next = self.input.try_recv().ok();
        }
        batch
    }

    fn wait(&mut self) -> Option<Input> {
        match self.input.recv_timeout(self.sleep_duration()) {
            Ok(input) => Some(input),
            Err(RecvTimeoutError::Timeout) => None,
            // All handles were dropped, so no further input can arrive.
            Err(RecvTimeoutError::Disconnected) => {
                self.stop.store(true, Ordering::Release);
                None
            }
        }
    }

    /// Returns how long the loop may sleep if no input arrives.
    fn sleep_duration(&self) -> Duration {
        let mut patience = SLEEP_MAX;
        if !self.node.needs_no_ticks() {
            let next = Duration::from_millis(TICK_MS * (self.ticks + 1));
            patience = patience.min(next.saturating_sub(self.started.elapsed()));
        }
        if self.node.wants_seal() {
            patience = patience.min(SEAL_AFTER.saturating_sub(self.wrote.elapsed()));
        }
        if self.resync {
            patience = patience.min(RESYNC_PERIOD);
        }
        match self.node.due_in_ms(self.clock_ms()) {
            Some(due) => patience.min(Duration::from_millis(due)),
            None => patience,
        }
    }

    fn round(&mut self, mut batch: InputBatch) -> Result<(), ReplicaError> {
        let early = (!self.node.is_alone()).then(|| self.group.outbound.clone());
        let mut output = Output { early, ..Output::default() };
        if let Some(kept) = batch.kept {
            self.node.finish_storage_job(kept);
        }
        self.tick();
        for order in batch.orders {
            self.execute_command(order, &mut output)?;
        }
        if let Some(proposal) = self.node.own_proposal() {
            // No caller waits for this proposal's outcome.
            batch.proposals.push((proposal.to_bytes(), oneshot::channel().0));
        }
        let wrote = !batch.proposals.is_empty();
        if wrote {
            let now = self.clock.now();
            metrics::counter!("steading_proposals_total").increment(batch.proposals.len() as u64);
            self.node.propose(now, batch.proposals, &mut output);
        }
        if !batch.reads.is_empty() {
            self.node.read(batch.reads);
        }
        if !batch.reads_anywhere.is_empty() {
            self.node.read_anywhere(batch.reads_anywhere);
        }
        self.node.process(&mut output)?;
        if wrote || output.applied {
            self.wrote = Instant::now();
        }
        self.publish(output);
        if self.node.wants_seal() && self.wrote.elapsed() >= SEAL_AFTER {
            self.node.seal()?;
        }
        self.schedule_storage_job()
    }

    fn execute_command(
        &mut self,
        order: ClusterCommand,
        output: &mut Output,
    ) -> Result<(), ReplicaError> {
        match order {
            ClusterCommand::Step(message) => self.node.step(message),
            ClusterCommand::Install(staged, message) => {
                self.node.install(*staged, message, output)?
            }
            ClusterCommand::Unreachable(member) => self.node.unreachable(member),
            ClusterCommand::Exited(member) => self.node.member_exited(member),
            ClusterCommand::SnapshotSent(member, ok) => self.node.snapshot_sent(member, ok),
            ClusterCommand::SnapshotCorrupt(index) => self.node.snapshot_corrupt(index),
            ClusterCommand::Transfer(to) => {
                self.node.transfer(to);
            }
            ClusterCommand::Bar(why, barred) => self.node.bar(why, barred),
            ClusterCommand::Change(change, ended) => {
                self.node.change_members(&change, ended, output)
            }
            ClusterCommand::Status(asker) => {
                // The caller may have stopped waiting.
                let _ = asker.send(self.node.status());
            }
        }
        Ok(())
    }

    fn tick(&mut self) {
        if self.node.needs_no_ticks() {
            return;
        }
        let due = self.started.elapsed().as_millis() as u64 / TICK_MS;
        let missed = due.saturating_sub(self.ticks);
        for _ in 0..missed.min(u64::from(TICKS_CAUGHT_UP_MAX)) {
            self.node.tick();
        }
        self.ticks = due;
    }

    /// Publishes a round's results. The state is published before any response, so a caller always
    /// finds its own write.
    fn publish(&mut self, output: Output) {
        self.send(output.messages);
        // Free the previous state only after all responses have been sent.
        let _before = output.applied.then(|| self.view.swap(Arc::new(self.node.state().clone())));
        if output.applied {
            let version = self.node.state().version();
            self.changes.send_if_modified(|last| std::mem::replace(last, version) != version);
        }
        for (waiter, answer) in output.answers {
            // The caller may have stopped waiting.
            let _ = waiter.send(answer);
        }
        for (reader, answer) in output.reads {
            let _ = reader.send(answer);
        }
        if output.members {
            self.group.membership.send_replace(Arc::new(self.node.membership()));
        }
        for (ended, answer) in output.changes {
            let _ = ended.send(answer);
        }
        let standing = self.node.raft_status();
        self.group.standing.send_if_modified(|last| std::mem::replace(last, standing) != standing);
        self.resync |= output.leads;
        if self.resync {
            self.resync = self.is_full(Notice::Resync);
        } else if !output.effects.is_empty() {
            self.resync = self.is_full(Notice::Effects(output.effects));
        }
    }

    /// Queues Raft messages without blocking. If the queue is full, they are dropped and Raft
    /// resends them.
    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let Err(error) = self.group.outbound.try_send(messages) else { return };
        for message in error.into_inner() {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.node.snapshot_sent(message.to, false);
            } else {
                self.node.unreachable(message.to);
            }
        }
    }

    /// Sends a notice, and returns true if the queue was full. A closed channel does not count as
    /// full.
    fn is_full(&self, notice: Notice) -> bool {
        matches!(self.notices.try_send(notice), Err(mpsc::error::TrySendError::Full(_)))
    }

    fn schedule_storage_job(&mut self) -> Result<(), ReplicaError> {
        let clock_ms = self.clock_ms();
        let Some(jobs) = &self.jobs else { return Ok(()) };
        let Some(job) = self.node.next_storage_job(clock_ms) else { return Ok(()) };
        match jobs.try_send(job) {
            Ok(()) => Ok(()),
            Err(TrySendError::Disconnected(_)) => Err(ReplicaError::NobodyKeeps),
            Err(TrySendError::Full(_)) => {
                tracing::error!(
                    "checkpoints and snapshots are falling behind, so the Raft log will grow"
                );
                Ok(())
            }
        }
    }

    fn clock_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// Runs the checkpointer's jobs until the job queue closes.
pub(crate) fn keep(mut keeper: Checkpointer, jobs: &Receiver<Job>, done: &SyncSender<Input>) {
    while let Ok(job) = jobs.recv() {
        if done.send(Input::JobFinished(Box::new(keeper.run(job)))).is_err() {
            return;
        }
    }
}
