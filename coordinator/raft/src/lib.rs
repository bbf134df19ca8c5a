//! A Raft replica: makes proposals durable and applies them in the same order on every coordinator.
//!
//! The *state image* is a copy of the state in an on-disk database (sled), which shortens startup.
//! A *checkpoint* writes recent changes into the image. A *snapshot* is a file with the whole
//! state.
//!
//! [`Replica`] is the handle. One thread owns Raft, the log and the state (see `event_loop` and
//! `node`). A second thread, the checkpointer, writes the state image and the snapshots.
//!
//! Every acknowledged proposal is synced to the write-ahead log first. The log and its snapshots
//! are the source of truth, and the state image can always be rebuilt from them.
//!
//! This crate has no network code. The coordinator carries [`StartedReplica::outbound`] messages and
//! snapshots to the other replicas, and the simulator does the same in memory.

mod cluster_api;
mod event_loop;
#[cfg(feature = "grpc")]
mod grpc_status;
mod membership;
pub mod membership_policy;
mod node;
mod read_barriers;
#[cfg(any(test, feature = "testkit"))]
pub mod simulation;
mod slog_bridge;
mod startup;
pub mod storage;
#[cfg(test)]
mod tests;
mod wall_clock;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Instant;

use arc_swap::ArcSwap;
use steading_core::{Effect, FEATURE_LEVEL, Proposal, Rejection, State};
use steading_model::codec::Encode;
use steading_model::limits::PROPOSAL_BYTES_MAX;
use tokio::sync::{RwLock, mpsc, oneshot, watch};

pub use cluster_api::{IncomingSnapshot, InstallError, SnapshotOutcome};
pub use membership::Membership;
pub use node::{
    CheckpointPolicy, ClusterView, LeadershipBar, Progress, RaftStatus, ReplicaError,
    is_stop_notice,
};
pub use startup::new_cluster::{NewCluster, create_from_state};
pub use startup::open::StartError;
pub use startup::salvage::{Salvaged, salvage};
pub use storage::identity::{
    DirLock, FIRST_REPLICA, IdentityError, ReplicaIds, is_member, node_file,
};
pub use storage::snapshot::SnapshotError;
pub use storage::state_image::{ImageError, quarantine_path};
pub use storage::write_ahead_log::Position;
pub use wall_clock::Clock;

use event_loop::{ClusterChannels, EventLoop, Input};
use storage::sled_store::SledStore;

/// Maximum number of inputs queued for the replica thread. Further requests fail with
/// [`ProposeError::Busy`].
const QUEUE_MAX: usize = 4096;

/// Maximum number of queued notices. Notices that do not fit are replaced by one
/// [`Notice::Resync`].
const NOTICES_MAX: usize = 256;

/// Configures a replica's directory and storage.
#[derive(Clone, Debug)]
pub struct Options {
    /// The replica's directory, which is created if missing.
    pub dir: PathBuf,
    /// Size of one log segment.
    pub segment_bytes: u64,
    pub cadence: CheckpointPolicy,
    /// The identity that a cluster assigned to this new replica. With `None`, an empty directory
    /// creates a new cluster.
    pub join: Option<ReplicaIds>,
    /// The highest feature level that this binary supports.
    pub feature_level: u32,
    /// Whether the replica may have peers. If so, it checks with them at every start that its disk
    /// has lost no acknowledged data.
    pub recalls: bool,
    /// Whether to maintain a state image, the on-disk database that shortens startup. If false, the
    /// replica writes one snapshot when the first checkpoint would be due, and no checkpoints.
    ///
    /// Must be true if `recalls` is, because the data for detecting a reverted disk is saved with
    /// each checkpoint.
    pub keeps_image: bool,
}

impl Options {
    /// Returns the options for a standalone coordinator.
    pub const fn server(dir: PathBuf) -> Self {
        let cadence = CheckpointPolicy {
            checkpoint_entries: 10_000,
            checkpoint_ms: 30_000,
            snapshot_bytes: 64 << 20,
        };
        Self {
            dir,
            segment_bytes: 64 << 20,
            cadence,
            join: None,
            feature_level: FEATURE_LEVEL,
            recalls: true,
            keeps_image: true,
        }
    }

    /// Returns the options for a replica that is embedded in another program and starts often.
    ///
    /// Startup reads the log from the older snapshot and applies it from the newer one, so frequent
    /// snapshots keep startup short. No state image is kept, because opening sled would take
    /// longer.
    pub fn embedded(dir: PathBuf) -> Self {
        Self {
            segment_bytes: 4 << 20,
            cadence: CheckpointPolicy {
                checkpoint_entries: 100,
                checkpoint_ms: 30_000,
                snapshot_bytes: 256 << 10,
            },
            recalls: false,
            keeps_image: false,
            ..Self::server(dir)
        }
    }
}

/// Maximum number of queued batches of outgoing messages. Excess batches are dropped, and Raft
/// resends what matters.
const OUTBOUND_MAX: usize = 1024;

/// A hint about work for the leader. A consumer that misses notices recovers with
/// `State::outstanding`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The effects of applied proposals, in order. The published state already includes these
    /// proposals.
    Effects(Vec<Effect>),
    /// Notices were dropped, or this replica has just become the leader. Start again from
    /// `view().outstanding()`.
    Resync,
}

/// The reason why a proposal or read barrier failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The request had no effect.
    #[error("this coordinator is not the leader")]
    NotLeader,
    /// The request had no effect and can be retried.
    #[error("the coordinator has too many pending changes")]
    Busy,
    #[error("the change is too large: {0} bytes, the limit is {PROPOSAL_BYTES_MAX}")]
    TooLarge(usize),
    /// The request had no effect.
    #[error("the coordinator has stopped")]
    Stopped,
    /// The membership change is invalid and had no effect.
    #[error("invalid cluster membership change: {0}")]
    Membership(String),
    /// The proposal may or may not have been committed. Retry with the same request ID.
    #[error("the coordinator stopped or lost leadership before the outcome was known")]
    Unknown,
}

/// A cloneable handle to the replica.
#[derive(Clone, Debug)]
pub struct Replica {
    input: SyncSender<Input>,
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    view: Arc<ArcSwap<State>>,
    changes: watch::Receiver<u64>,
    standing: watch::Receiver<RaftStatus>,
    membership: watch::Receiver<Arc<Membership>>,
    names: Arc<ReplicaInfo>,
    /// Tasks hold this lock shared to delay a leadership transfer until they have proposed work
    /// that would otherwise be lost.
    leadership_in_use: Arc<RwLock<()>>,
}

/// The replica's IDs and snapshot directory.
#[derive(Debug)]
struct ReplicaInfo {
    joined: ReplicaIds,
    snapshots: PathBuf,
}

/// A running replica with its thread and output channels.
#[derive(Debug)]
pub struct StartedReplica {
    pub replica: Replica,
    pub thread: ReplicaThread,
    /// The channel closes when the replica stops.
    pub notices: mpsc::Receiver<Notice>,
    /// Raft messages for other replicas, one batch per round of the event loop. A single replica
    /// sends none.
    pub outbound: mpsc::Receiver<Vec<raft::eraftpb::Message>>,
}

/// A join handle for the replica's thread.
#[derive(Debug)]
pub struct ReplicaThread(JoinHandle<Result<(), ReplicaError>>);

impl ReplicaThread {
    /// Waits until the thread has ended and its files are closed. Blocks, so do not call this on an
    /// async runtime thread.
    ///
    /// # Errors
    ///
    /// The [`ReplicaError`] that ended the thread, unless [`Replica::stop`] ended it.
    pub fn join(self) -> Result<(), ReplicaError> {
        self.0.join().unwrap_or(Err(ReplicaError::Panicked))
    }
}

impl Replica {
    /// Opens or creates the directory, replays the log and starts the replica's threads.
    ///
    /// # Errors
    ///
    /// [`StartError`].
    pub fn start(options: Options) -> Result<StartedReplica, StartError> {
        let lock = DirLock::take(&options.dir)?;
        let image = options.dir.join("image");
        let store = match options.keeps_image {
            true => SledStore::open(image.clone())
                .map_err(|source| StartError::Image { path: image.clone(), source })?,
            false => SledStore::unopened(image.clone()),
        };
        let place = startup::open::OpenParams {
            vfs: Arc::new(storage::file_system::RealFs),
            dir: options.dir.clone(),
            segment_bytes: options.segment_bytes,
            frame_bytes: storage::write_ahead_log::FRAME_BYTES,
            background: true,
            cadence: options.cadence,
            join: options.join,
            recalls: options.recalls,
        };
        let opened = startup::open::open(&place, Box::new(store), random)?;
        let startup::open::Opened { mut node, keeper, identity } = opened;
        node.set_known_level(options.feature_level)?;
        node.set_keeps_image(options.keeps_image);
        if !options.keeps_image {
            // This replica keeps no state image. Remove any image left by an earlier version, now
            // that startup has succeeded without it.
            steading_base::if_exists(std::fs::remove_dir_all(&image))
                .map_err(startup::open::io_error(&image))?;
        }
        let names = ReplicaInfo { joined: identity.ids(), snapshots: keeper.snapshots.clone() };

        let (input, inputs) = sync_channel(QUEUE_MAX);
        // Only one checkpointer job is outstanding at a time, so sending never blocks the replica.
        let (jobs, job_queue) = sync_channel(1);
        let done = input.clone();
        let keeper_thread =
            spawn("replica-keeper", move || event_loop::keep(keeper, &job_queue, &done))?;

        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let view = Arc::new(ArcSwap::from_pointee(node.state().clone()));
        let (changes, watching) = watch::channel(node.state().version());
        let (notices, consumer) = mpsc::channel(NOTICES_MAX);
        let (stand, standing) = watch::channel(node.raft_status());
        let (members, membership) = watch::channel(Arc::new(node.membership()));
        let (outbound, outbox) = mpsc::channel(OUTBOUND_MAX);
        let now = Instant::now();
        let thread = EventLoop {
            node,
            input: inputs,
            stop: Arc::clone(&stop),
            rounds: Arc::clone(&rounds),
            view: Arc::clone(&view),
            changes,
            notices,
            group: ClusterChannels { standing: stand, membership: members, outbound },
            jobs: Some(jobs),
            checkpointer: Some(keeper_thread),
            resync: false,
            clock: Clock::default(),
            started: now,
            ticks: 0,
            wrote: now,
            _lock: lock,
        };
        let thread = spawn("replica", move || thread.run())?;
        let names = Arc::new(names);
        let replica = Self {
            input,
            stop,
            rounds,
            view,
            changes: watching,
            standing,
            membership,
            names,
            leadership_in_use: Arc::default(),
        };
        let thread = ReplicaThread(thread);
        Ok(StartedReplica { replica, thread, notices: consumer, outbound: outbox })
    }

    /// Commits and applies a proposal. When this returns, [`Replica::view`] includes the proposal.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn propose(&self, proposal: Proposal) -> Result<Vec<Effect>, ProposeError> {
        let (level, current) = (proposal.feature_level(), self.view.load().feature_level());
        if level > current {
            return Err(Rejection::FeatureLevel { level, current }.into());
        }
        let bytes = proposal.to_bytes();
        if bytes.len() > PROPOSAL_BYTES_MAX {
            return Err(ProposeError::TooLarge(bytes.len()));
        }
        let (waiter, answer) = oneshot::channel();
        self.send(Input::Propose(bytes, waiter))?;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Returns the latest published state.
    pub fn view(&self) -> Arc<State> {
        self.view.load_full()
    }

    /// Returns a watch on the version of the published state.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }

    /// Waits until [`Replica::view`] includes everything that was acknowledged before the call.
    /// This succeeds only on the leader, and proves that this replica was the leader after the call
    /// began.
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.read(true).await
    }

    /// Returns the state after a [`Replica::read_barrier`].
    ///
    /// # Errors
    ///
    /// [`ProposeError`].
    pub async fn view_after_barrier(&self) -> Result<Arc<State>, ProposeError> {
        self.read_barrier().await?;
        Ok(self.view())
    }

    /// Waits until [`Replica::view`] includes everything that any replica acknowledged before the
    /// call. This also works on a follower, which queries the leader, so it proves nothing about
    /// leadership. Returns within two seconds.
    ///
    /// # Errors
    ///
    /// [`ProposeError`], including [`ProposeError::NotLeader`] if no leader responds in time.
    pub async fn read_barrier_anywhere(&self) -> Result<(), ProposeError> {
        self.read(false).await
    }

    async fn read(&self, lead: bool) -> Result<(), ProposeError> {
        let (reader, answer) = oneshot::channel();
        self.send(Input::Read(reader, lead))?;
        answer.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Requests shutdown; [`ReplicaThread::join`] waits for it. A leader first transfers
    /// leadership, so keep sending its outbound messages until the thread has ended.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        // If the queue is full, the thread wakes up anyway.
        let _ = self.input.try_send(Input::Wake);
    }

    fn send(&self, input: Input) -> Result<(), ProposeError> {
        self.input.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => ProposeError::Busy,
            TrySendError::Disconnected(_) => ProposeError::Stopped,
        })
    }
}

fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, StartError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(|source| StartError::Io { path: PathBuf::from(name), source })
}

fn random() -> Result<[u8; 32], StartError> {
    steading_base::random_bytes().map_err(|_| StartError::Random)
}
