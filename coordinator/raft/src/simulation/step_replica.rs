//! A single replica for crash tests. It runs the real log, node and checkpointer step by step, on
//! any file system and without threads or clocks.

use std::path::PathBuf;
use std::sync::Arc;

use steading_core::{Effect, Proposal, State};
use steading_model::Timestamp;
use steading_model::codec::Encode;
use tokio::sync::oneshot;

pub use super::memory_store::MemStore;
pub use crate::storage::sled_store::SledStore;
pub use crate::storage::state_image::ImageStore;

use crate::ProposeError;
use crate::node::{CheckpointPolicy, Node, Output, ReplicaError};
use crate::startup::open::{OpenParams, Opened, StartError, open};
use crate::storage::checkpointer::Checkpointer;
use crate::storage::file_system::Vfs;

/// The outcome of a proposal.
pub type Answer = Result<Vec<Effect>, ProposeError>;

/// The storage settings of a test replica.
#[derive(Clone, Debug)]
pub struct Layout {
    pub vfs: Arc<dyn Vfs>,
    pub dir: PathBuf,
    pub segment_bytes: u64,
    /// The payload size at which a write is split into another frame.
    pub frame_bytes: usize,
    pub cadence: CheckpointPolicy,
}

/// A replica that runs without threads.
#[derive(Debug)]
pub struct StepReplica {
    node: Node,
    keeper: Checkpointer,
    clock_ms: u64,
}

impl StepReplica {
    /// Opens or creates the directory. The replica is the leader when this returns.
    ///
    /// # Errors
    ///
    /// [`StartError`].
    pub fn open(layout: &Layout, store: Box<dyn ImageStore>) -> Result<Self, StartError> {
        let place = OpenParams {
            vfs: Arc::clone(&layout.vfs),
            dir: layout.dir.clone(),
            segment_bytes: layout.segment_bytes,
            frame_bytes: layout.frame_bytes,
            background: false,
            cadence: layout.cadence,
            join: None,
            recalls: false,
        };
        let Opened { mut node, keeper, .. } = open(&place, store, || Ok([7; 32]))?;
        node.process(&mut Output::default())?;
        Ok(Self { node, keeper, clock_ms: 0 })
    }

    /// Proposes each batch as one log entry, and returns once all are durable and applied. The
    /// outcomes are in the order of the proposals.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica is then unusable, and all outcomes are unknown.
    pub fn propose(&mut self, batches: &[Vec<Proposal>]) -> Result<Vec<Answer>, ReplicaError> {
        let mut answers = Vec::new();
        let mut output = Output::default();
        for batch in batches {
            self.clock_ms += 1;
            let mut waiting = Vec::new();
            for proposal in batch {
                let (waiter, answer) = oneshot::channel();
                waiting.push((proposal.to_bytes(), waiter));
                answers.push(answer);
            }
            self.node.propose(Timestamp::from_ms(self.clock_ms), waiting, &mut output);
        }
        self.node.process(&mut output)?;
        for (waiter, answer) in output.answers {
            let _ = waiter.send(answer);
        }
        let unknown = |_| Err(ProposeError::Unknown);
        Ok(answers.iter_mut().map(|answer| answer.try_recv().unwrap_or_else(unknown)).collect())
    }

    /// Appends the frame that proves that the last write was synced (a seal), as the event loop
    /// does when idle.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]. The replica is then unusable.
    pub fn idle(&mut self) -> Result<(), ReplicaError> {
        self.node.seal()
    }

    /// Runs all due checkpointer jobs.
    pub fn run_checkpointer(&mut self) {
        while let Some(job) = self.node.next_storage_job(self.clock_ms) {
            let kept = self.keeper.run(job);
            self.node.finish_storage_job(kept);
        }
    }

    pub const fn state(&self) -> &State {
        self.node.state()
    }
}
