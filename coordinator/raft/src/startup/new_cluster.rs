//! Creates a new single-replica cluster from an existing state, for restoring a backup or
//! recovering from a lost quorum.
//!
//! The new directory is built next to the old one, and the two are swapped in one atomic rename. A
//! power failure leaves either the old directory or the complete new one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use steading_base::if_exists;
use steading_core::{FEATURE_LEVEL, Proposal, State};

use super::open::{StartError, io_error};
use crate::membership::Membership;
use crate::storage::file_system::{RealFs, Vfs};
use crate::storage::identity::{FIRST_REPLICA, Identity};
use crate::storage::snapshot::{self, Header};
use crate::storage::state_image::quarantine_path;
use crate::storage::write_ahead_log::{self, Position, SavedHardState, Wal, WalOptions};

/// Describes a newly created cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    pub cluster_id: String,
    /// The number of unfinished runs that carry over.
    pub open_runs: usize,
    /// True if the farm is paused until an admin resumes it.
    pub held: bool,
    /// The new location of the old cluster's directory, if one existed.
    pub set_aside: Option<PathBuf>,
}

/// Makes `dir` the only replica of a new cluster that starts from `state`, which another cluster
/// reached at log position `at`. An existing directory is moved aside. With `held`, no job starts
/// until an admin resumes the farm.
///
/// # Errors
///
/// [`StartError`], in which case `dir` is unchanged.
pub fn create_from_state(
    dir: &Path,
    segment_bytes: u64,
    at: Position,
    mut state: State,
    held: bool,
) -> Result<NewCluster, StartError> {
    let vfs: Arc<dyn Vfs> = Arc::new(RealFs);
    let identity = Identity::first(crate::random()?);
    let age_ms = steading_base::now_ms().saturating_sub(state.now().as_ms());
    let proposal =
        Proposal::RestoreCluster { cluster_id: identity.cluster_id.clone(), held, age_ms };
    state.apply(state.now(), proposal).map_err(|why| StartError::Unfit { why })?;
    drop(state.take_writes());

    let new = dir.with_extension("new");
    // Remove the leftovers of an interrupted attempt.
    if_exists(std::fs::remove_dir_all(&new)).map_err(io_error(&new))?;
    let snapshots = new.join("snapshots");
    for dir in [&new, &snapshots] {
        vfs.create_dir(dir).map_err(io_error(dir))?;
    }
    let base = Position { index: at.index + 1, term: at.term + 1 };
    let options = WalOptions {
        dir: new.join("wal"),
        id: identity.log_id(),
        segment_bytes,
        frame_bytes: write_ahead_log::FRAME_BYTES,
        background: false,
    };
    let hard_state = SavedHardState { term: base.term, vote: 0, commit: base.index };
    drop(Wal::create(Arc::clone(&vfs), options, base, hard_state)?);
    let membership = Membership::single(FIRST_REPLICA);
    // Every replica of the new cluster starts from this hash chain, whichever version computed it.
    let (chain, hashed_by) = (state.chain(), FEATURE_LEVEL);
    let header = Header { at: base, membership, chain, hashed_by };
    snapshot::write(&*vfs, &snapshots, &header, &state)?;
    identity.store(&*vfs, &new)?;

    let set_aside = swap_into_place(&*vfs, &new, dir)?;
    let (open_runs, held) = (state.open_runs().count(), state.is_paused());
    Ok(NewCluster { cluster_id: identity.cluster_id, open_runs, held, set_aside })
}

/// Moves `new` to `dir`. Returns the path to which the previous `dir` was moved, if it existed.
fn swap_into_place(vfs: &dyn Vfs, new: &Path, dir: &Path) -> Result<Option<PathBuf>, StartError> {
    let parent = dir.parent().unwrap_or(Path::new("/"));
    let set_aside = if dir.exists() {
        renameat2(AT_FDCWD, new, AT_FDCWD, dir, RenameFlags::RENAME_EXCHANGE)
            .map_err(|error| io_error(dir)(error.into()))?;
        let old = quarantine_path(dir);
        std::fs::rename(new, &old).map_err(io_error(new))?;
        Some(old)
    } else {
        std::fs::rename(new, dir).map_err(io_error(new))?;
        None
    };
    vfs.sync_dir(parent).map_err(io_error(parent))?;
    Ok(set_aside)
}
