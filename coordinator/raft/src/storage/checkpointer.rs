//! The checkpointer, which does the slow storage work off the Raft thread: writing checkpoints and
//! snapshots, and deleting log segments that a snapshot covers.

use std::path::PathBuf;
use std::sync::Arc;

use steading_core::State;

use super::file_system::Vfs;
use super::peer_records::UnsavedRecords;
use super::snapshot::{self, Header};
use super::state_image::{Image, Write};
use super::write_ahead_log::{self, Position};

/// A unit of work for the checkpointer.
#[derive(Debug)]
pub(crate) enum Job {
    Checkpoint {
        meta: Header,
        writes: Writes,
        /// The last known term and log index of each peer, which are saved with the checkpoint.
        remembered: Option<UnsavedRecords>,
    },
    Snapshot {
        header: Header,
        state: Box<State>,
    },
    Remove(Vec<PathBuf>),
    /// Turns a snapshot received from another replica into a regular snapshot, now that the log
    /// starts at its position.
    Adopt(Position),
}

/// The rows that a checkpoint writes.
#[derive(Debug)]
pub(crate) enum Writes {
    /// The rows that changed since the last successful checkpoint.
    Changes(Vec<Write>),
    /// The whole state, written into an empty image.
    All(Box<State>),
}

/// The result of a job. The checkpointer logs failures, and the node decides how to react.
#[derive(Debug)]
pub(crate) enum JobOutcome {
    Checkpoint {
        done: bool,
    },
    /// `covered` is the position up to which the log is no longer needed.
    Snapshot {
        made: Option<Header>,
        covered: Option<Position>,
    },
    Removed,
}

/// Owns the state image and the snapshot directory.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) snapshots: PathBuf,
    pub(crate) image: Image,
}

impl Checkpointer {
    /// Runs one job. Failures are not fatal, because the log still holds all data.
    pub(crate) fn run(&mut self, job: Job) -> JobOutcome {
        match job {
            Job::Checkpoint { meta, writes, remembered } => {
                if let Some(remembered) = remembered {
                    remembered.save();
                }
                JobOutcome::Checkpoint { done: self.checkpoint(&meta, writes) }
            }
            Job::Snapshot { header, state } => self.snapshot(header, &state),
            Job::Adopt(at) => {
                if let Err(error) = snapshot::adopt(&*self.vfs, &self.snapshots, at) {
                    tracing::error!(%error, "cannot activate a received snapshot until the next \
                         restart");
                }
                JobOutcome::Removed
            }
            Job::Remove(paths) => {
                if let Err(error) = write_ahead_log::remove_segments(&*self.vfs, &paths) {
                    tracing::warn!(%error, "cannot remove old Raft log segments, will retry \
                         after the next snapshot");
                }
                JobOutcome::Removed
            }
        }
    }

    fn checkpoint(&mut self, meta: &Header, writes: Writes) -> bool {
        let written = match writes {
            Writes::Changes(writes) => self.image.write(meta, writes),
            Writes::All(state) => self.image.empty().and_then(|()| {
                let rows = state.rows().map(|(key, value)| (key, Some(value)));
                self.image.write(meta, rows)
            }),
        };
        match written {
            Ok(()) => true,
            Err(error) => {
                tracing::error!(%error, "checkpoint failed, moving the state image aside and \
                     rebuilding it");
                if let Err(error) = self.image.set_aside() {
                    tracing::error!(%error, "cannot move the state image aside");
                }
                false
            }
        }
    }

    fn snapshot(&self, header: Header, state: &State) -> JobOutcome {
        match self.try_snapshot(&header, state) {
            Ok(covered) => JobOutcome::Snapshot { made: Some(header), covered },
            Err(error) => {
                tracing::error!(%error, "snapshot failed, so the Raft log is not truncated");
                JobOutcome::Snapshot { made: None, covered: None }
            }
        }
    }

    fn try_snapshot(
        &self,
        header: &Header,
        state: &State,
    ) -> Result<Option<Position>, snapshot::SnapshotError> {
        snapshot::write(&*self.vfs, &self.snapshots, header, state)?;
        snapshot::prune(&*self.vfs, &self.snapshots, header.at)
    }
}
