//! The cluster operations of the [`Replica`] handle: membership, leadership transfer, Raft messages
//! and snapshots.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use steading_base::{blocking, io_error};
use tokio::sync::{oneshot, watch};

use super::event_loop::{ClusterCommand, Input};
use super::membership::Membership;
use super::node::{ClusterView, LeadershipBar, RaftStatus, StagedSnapshot};
use super::storage::file_system::RealFs;
use super::storage::snapshot::{self, SnapshotError};
use super::storage::write_ahead_log::Position;
use super::{ProposeError, Replica};

/// Timeout for a leadership transfer. Raft itself aborts a transfer after one election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a planned leadership change waits for tasks that still need this leader.
const LEADER_WORK_TIMEOUT: Duration = Duration::from_secs(3);

/// The temporary file of a snapshot that is being received. It is deleted on drop unless the
/// snapshot was installed.
#[derive(Debug)]
pub struct IncomingSnapshot {
    file: File,
    path: PathBuf,
}

impl Write for IncomingSnapshot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        // The file is already gone if the snapshot was installed. After any other failure, the next
        // startup removes it.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Replica {
    /// Returns this replica's Raft ID.
    pub fn id(&self) -> u64 {
        self.names.joined.replica_id
    }

    pub fn cluster_id(&self) -> &str {
        &self.names.joined.cluster_id
    }

    /// Returns the ID of the replica's directory, which is also the replica's name in certificates.
    pub fn storage_id(&self) -> &str {
        &self.names.joined.storage_id
    }

    /// Returns a watch on the Raft status, including the current leader.
    pub fn raft_status(&self) -> watch::Receiver<RaftStatus> {
        self.standing.clone()
    }

    /// Returns the cluster membership that this replica has applied.
    pub fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.membership.borrow())
    }

    /// Returns a watch on the cluster membership.
    pub fn membership_changes(&self) -> watch::Receiver<Arc<Membership>> {
        self.membership.clone()
    }

    /// Returns this replica's view of the cluster.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Busy`], [`ProposeError::Stopped`].
    pub async fn status(&self) -> Result<ClusterView, ProposeError> {
        let (asker, answer) = oneshot::channel();
        self.send_command(ClusterCommand::Status(asker))?;
        answer.await.map_err(|_| ProposeError::Stopped)
    }

    /// Returns the number of completed event loop rounds, which is 0 while the log is being
    /// replayed. A replica with peers completes several rounds per second.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Passes a message from another replica to Raft. If the call fails, Raft eventually resends
    /// the message.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Busy`], [`ProposeError::Stopped`].
    pub fn step(&self, message: Message) -> Result<(), ProposeError> {
        self.send_command(ClusterCommand::Step(message))
    }

    /// Reports that a member is unreachable. Raft then only probes the member until it responds.
    pub fn report_unreachable(&self, member: u64) {
        // If this report is dropped, the next failed message repeats it.
        let _ = self.send_command(ClusterCommand::Unreachable(member));
    }

    /// Reports that a member's process has exited: its address now refuses connections.
    pub fn report_exited(&self, member: u64) {
        // If this report is dropped, the normal timeout detects the loss.
        let _ = self.send_command(ClusterCommand::Exited(member));
    }

    /// Reports the outcome of sending the snapshot at `index`.
    ///
    /// Call this for every [`MessageType::MsgSnapshot`], because Raft sends the member nothing else
    /// until then. A rejected snapshot is verified locally, and re-created if it is corrupt.
    pub async fn report_snapshot(&self, member: u64, index: u64, shipped: SnapshotOutcome) {
        if shipped == SnapshotOutcome::Refused {
            let dir = self.names.snapshots.clone();
            let check = move || snapshot::check(&RealFs, &snapshot::find(&RealFs, &dir, index)?);
            if let Ok(Err(error)) = blocking(check).await {
                tracing::error!(index, %error, "cannot send a corrupt snapshot, creating a new \
                     one");
                self.send_with_retry(|| ClusterCommand::SnapshotCorrupt(index)).await;
            }
        }
        self.send_with_retry(|| {
            ClusterCommand::SnapshotSent(member, shipped == SnapshotOutcome::Accepted)
        })
        .await;
    }

    /// Sends a command that must not be dropped, retrying while the queue is full.
    async fn send_with_retry(&self, order: impl Fn() -> ClusterCommand) {
        while let Err(ProposeError::Busy) = self.send_command(order()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sets or clears a reason why this replica should not be the leader. If the replica is the
    /// leader, it transfers leadership.
    pub fn set_leadership_bar(&self, why: LeadershipBar, barred: bool) {
        // If this update is dropped, the caller's next periodic check repeats it.
        let _ = self.send_command(ClusterCommand::Bar(why, barred));
    }

    /// Returns a guard that delays a leadership transfer or shutdown by up to a few seconds.
    /// Returns `None` if this replica is not the leader.
    pub async fn keep_leading(&self) -> Option<impl Send> {
        let held = Arc::clone(&self.leadership_in_use).read_owned().await;
        self.standing.borrow().leads.then_some(held)
    }

    /// Waits for all `keep_leading` guards before a leadership transfer or shutdown. No new guard
    /// is issued while the returned value is held.
    pub async fn drain_leader_work(&self) -> impl Send + use<> {
        tokio::time::timeout(LEADER_WORK_TIMEOUT, Arc::clone(&self.leadership_in_use).write_owned())
            .await
    }

    /// Transfers leadership to `to`, or else to the most up-to-date member, and waits until another
    /// replica leads.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`] if this replica is not the leader. [`ProposeError::Busy`] if the
    /// transfer times out.
    pub async fn transfer(&self, to: Option<u64>) -> Result<(), ProposeError> {
        let mut raft_status = self.standing.clone();
        let me = self.id();
        if raft_status.borrow_and_update().leader != Some(me) {
            return Err(ProposeError::NotLeader);
        }
        self.send_command(ClusterCommand::Transfer(to))?;
        let other = |now: &RaftStatus| now.leader.is_some_and(|leader| leader != me);
        match tokio::time::timeout(TRANSFER_TIMEOUT, raft_status.wait_for(other)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Stopped),
            Err(_) => Err(ProposeError::Busy),
        }
    }

    /// Changes the cluster membership, and waits until this replica has applied the change.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Busy`] if another change is in progress; the request then had no effect.
    /// [`ProposeError::Unknown`] if leadership was lost before the outcome was known.
    pub async fn change_membership(&self, change: ConfChangeV2) -> Result<(), ProposeError> {
        let (ended, answer) = oneshot::channel();
        self.send_command(ClusterCommand::Change(change, ended))?;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Opens the snapshot file for a [`MessageType::MsgSnapshot`] at `index`. Blocks.
    ///
    /// # Errors
    ///
    /// The file no longer exists. Report the snapshot as not sent, so that Raft requests a newer
    /// one.
    pub fn open_snapshot(&self, index: u64) -> io::Result<File> {
        let path = snapshot::find(&RealFs, &self.names.snapshots, index);
        File::open(path.map_err(io::Error::other)?)
    }

    /// Creates a temporary file for receiving a snapshot. Blocks.
    ///
    /// # Errors
    ///
    /// The file cannot be created.
    pub fn incoming_snapshot(&self) -> io::Result<IncomingSnapshot> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = self.names.snapshots.join(format!("{number}{}", snapshot::INCOMING));
        Ok(IncomingSnapshot { file: File::create(&path)?, path })
    }

    /// Verifies a fully received snapshot, stores it under a provisional (staged) name, and passes
    /// it to Raft with its `message`. Installation is complete once [`Replica::view`] shows the
    /// snapshot's state.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`] if the file is corrupt or does not match the message.
    pub async fn install_snapshot(
        &self,
        incoming: IncomingSnapshot,
        message: Message,
    ) -> Result<(), InstallError> {
        let wanted = message.get_snapshot().get_metadata();
        let at = Position { index: wanted.index, term: wanted.term };
        let dir = self.names.snapshots.clone();
        let staged = blocking(move || stage(&incoming, &dir, at)).await;
        let staged = staged.map_err(|_| InstallError::Replica(ProposeError::Stopped))??;
        assert_eq!(message.get_msg_type(), MessageType::MsgSnapshot, "the caller checked");
        self.send_command(ClusterCommand::Install(Box::new(staged), message))
            .map_err(InstallError::Replica)
    }

    fn send_command(&self, order: ClusterCommand) -> Result<(), ProposeError> {
        self.send(Input::Group(Box::new(order)))
    }
}

/// The outcome of sending a snapshot to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    Accepted,
    /// The peer rejected the snapshot, or the local file was unreadable.
    Refused,
    /// The transfer failed in transit.
    Lost,
}

/// The reason why a received snapshot was not installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Replica(ProposeError),
}

/// Syncs and verifies the received snapshot, and renames it to the provisional (staged) name that
/// it keeps until Raft accepts it. Blocks.
fn stage(
    incoming: &IncomingSnapshot,
    dir: &Path,
    at: Position,
) -> Result<StagedSnapshot, SnapshotError> {
    incoming.file.sync_all().map_err(io_error("keep", dir))?;
    let (header, state) = snapshot::stage(&RealFs, dir, &incoming.path, at)?;
    Ok(StagedSnapshot { header, state })
}
