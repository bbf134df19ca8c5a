//! Reads the state from a stopped replica's directory without contacting its cluster, for recovery
//! from a lost quorum.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_base::io_error;
use steading_core::{FEATURE_LEVEL, State, check_level_supported};

use super::open::{OpenParams, StartError, open_log, read_image, read_snapshot};
use crate::node::{CheckpointPolicy, ReplicaError, decode_batch};
use crate::storage::file_system::RealFs;
use crate::storage::identity::{Identity, IdentityError};
use crate::storage::sled_store::SledStore;
use crate::storage::state_image::Image;
use crate::storage::write_ahead_log::{self, Position, Record};

/// The kind of a log entry that holds proposals. Other kinds are membership changes.
const NORMAL: u8 = 0;

/// The data recovered from a replica's directory.
#[derive(Debug)]
pub struct Salvaged {
    pub cluster_id: String,
    pub replica_id: u64,
    /// The position of the last log entry. Among several survivors, the one with the highest term
    /// and then the highest index has every acknowledged entry that any of them has.
    pub last: Position,
    /// The state with every log entry applied. This includes entries not known here to be
    /// committed, because they may have been acknowledged.
    pub state: State,
}

/// Reads the directory of a stopped replica. The only change made is to erase a torn write at the
/// end of the log, as a normal start would.
///
/// # Errors
///
/// [`StartError`].
pub fn salvage(dir: &Path, segment_bytes: u64) -> Result<Salvaged, StartError> {
    let vfs = Arc::new(RealFs);
    let missing = || io_error("read", dir.join("node.json"))(std::io::ErrorKind::NotFound.into());
    Identity::load(&*vfs, dir)?.ok_or_else(|| IdentityError::Io(missing()))?;
    let place = OpenParams {
        vfs: vfs.clone(),
        dir: dir.to_owned(),
        segment_bytes,
        frame_bytes: write_ahead_log::FRAME_BYTES,
        background: false,
        join: None,
        recalls: false,
        cadence: CheckpointPolicy { checkpoint_entries: 0, checkpoint_ms: 0, snapshot_bytes: 0 },
    };
    let (identity, wal, recovered) = open_log(&place, crate::random)?;
    drop(wal);
    let path: PathBuf = dir.join("image");
    let store =
        SledStore::open(path.clone()).map_err(|source| StartError::Image { path, source })?;
    let mut image = Image::new(Box::new(store));
    let (meta, mut state) = match read_image(&mut image, &recovered)? {
        Some(found) => found,
        None => read_snapshot(&*vfs, &dir.join("snapshots"), &recovered, &identity)?,
    };
    // Check every level that the log passes through, because an entry that is applied under the
    // rules of another level yields a wrong state.
    let check_level = |state: &State| {
        check_level_supported(state.feature_level(), FEATURE_LEVEL).map_err(ReplicaError::Level)
    };
    check_level(&state)?;
    let mut last = meta.at;
    for record in recovered.entries {
        let Record::Entry { at, kind, data, .. } = record else { continue };
        if at.index <= meta.at.index {
            continue;
        }
        last = at;
        if kind != NORMAL || data.is_empty() {
            continue;
        }
        let undecodable = |source| ReplicaError::Entry { index: at.index, source };
        let (now, proposals) = decode_batch(&data, FEATURE_LEVEL).map_err(undecodable)?;
        for proposal in proposals {
            // A rejected proposal leaves the state unchanged.
            let _ = state.apply(now, proposal);
            check_level(&state)?;
        }
    }
    drop(state.take_writes());
    let Identity { cluster_id, replica_id, .. } = identity;
    Ok(Salvaged { cluster_id, replica_id, last, state })
}
