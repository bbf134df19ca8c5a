//! Starts a replica from its directory. The log is opened first, then the state image or a snapshot
//! that connects to the log, and finally Raft. This order ensures that no acknowledged entry is
//! lost.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_core::State;

use crate::membership::Membership;
use crate::node::{CheckpointPolicy, Node, ReplicaError, StartupCheck};
use crate::storage::checkpointer::Checkpointer;
use crate::storage::file_system::Vfs;
use crate::storage::identity::{FIRST_REPLICA, Identity, IdentityError, ReplicaIds};
use crate::storage::peer_records::PeerRecordStore;
use crate::storage::raft_log::RaftStorage;
use crate::storage::snapshot::{self, Header, SnapshotError};
use crate::storage::state_image::{Image, ImageStore};
use crate::storage::write_ahead_log::{
    Position, Record, Recovered, SavedHardState, Wal, WalError, WalOptions,
};

/// The position at which a new cluster's log starts, as if after a snapshot. A new member therefore
/// always begins with a snapshot, which includes the membership.
const GENESIS: Position = Position { index: 1, term: 1 };

/// The position at which a joining member's empty log starts. The leader's log starts at
/// [`GENESIS`] or later, so the member first receives a snapshot.
const NOTHING: Position = Position { index: 0, term: 0 };

/// The reason why a replica cannot start. Data that startup rejects is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("cannot access `{}`", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot store the state image in `{}`", path.display())]
    Image {
        path: PathBuf,
        #[source]
        source: crate::storage::state_image::ImageError,
    },
    #[error(
        "the Raft log ends at entry {last}, but the {what} contains entry {held}, so \
         acknowledged entries are missing. Nothing was changed. Restore the whole data \
         directory from a copy"
    )]
    LogBehind { what: &'static str, held: u64, last: u64 },
    #[error(
        "the Raft log starts after entry {base}, but neither the state image nor any snapshot \
         reaches that entry. Nothing was changed. Restore the whole data directory from a copy"
    )]
    NothingToStartFrom { base: u64 },
    #[error(
        "`{}` has a Raft log but no `node.json` to identify the coordinator. Restore the file, \
         or delete the directory to start over",
        dir.display()
    )]
    NoIdentity { dir: PathBuf },
    #[error(
        "`{}` belongs to a different coordinator and cannot be reused. Use an empty directory \
         to join as a new coordinator",
        dir.display()
    )]
    AnotherReplica { dir: PathBuf },
    #[error("this coordinator has stopped permanently and cannot be restarted: {why}")]
    Condemned { why: String },
    #[error("cannot create a new cluster from this state")]
    Unfit {
        #[source]
        why: steading_core::Rejection,
    },
    #[error("cannot get random numbers from the operating system")]
    Random,
}

/// The parameters of [`open`].
#[derive(Clone, Debug)]
pub(crate) struct OpenParams {
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) dir: PathBuf,
    pub(crate) segment_bytes: u64,
    pub(crate) frame_bytes: usize,
    /// Whether a background thread preallocates log segments.
    pub(crate) background: bool,
    pub(crate) cadence: CheckpointPolicy,
    /// The identity to give an empty directory. With `None`, an empty directory creates a new
    /// cluster.
    pub(crate) join: Option<ReplicaIds>,
    /// Whether the replica may have, or have had, peers with which to run the startup check.
    pub(crate) recalls: bool,
}

/// The parts of a replica that was loaded from its directory.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) node: Node,
    pub(crate) keeper: Checkpointer,
    pub(crate) identity: Identity,
}

/// Opens the replica in the directory. An empty directory becomes a new single-replica cluster, or
/// a joining member with an empty log.
///
/// # Errors
///
/// [`StartError`].
pub(crate) fn open(
    place: &OpenParams,
    store: Box<dyn ImageStore>,
    mut random: impl FnMut() -> Result<[u8; 32], StartError>,
) -> Result<Opened, StartError> {
    let vfs = &place.vfs;
    let snapshots = place.dir.join("snapshots");
    for dir in [&place.dir, &snapshots] {
        vfs.create_dir(dir).map_err(io_error(dir))?;
    }
    let recall = PeerRecordStore::new(Arc::clone(vfs), place.dir.clone());
    if let Some(why) = recall.verdict().map_err(io_error(&place.dir))? {
        return Err(StartError::Condemned { why });
    }
    let (identity, wal, recovered) = open_log(place, &mut random)?;
    let memory = if place.recalls { load_startup_check(recall) } else { StartupCheck::default() };
    snapshot::clean_up_staged(&**vfs, &snapshots, recovered.base)?;
    let mut image = Image::new(store);
    let from_image = read_image(&mut image, &recovered)?;
    let newest = snapshot::list(&**vfs, &snapshots)?.first().map_or(0, |(at, _)| at.index);
    let current = from_image.is_some();
    let (meta, state) = match from_image {
        Some(found) => found,
        None => read_snapshot(&**vfs, &snapshots, &recovered, &identity)?,
    };
    tracing::debug!(
        entries = recovered.entries.len(),
        applied = meta.at.index,
        torn = recovered.torn,
        image = current,
        "log.opened"
    );
    let log = RaftStorage::new(wal, recovered, meta.at, newest, (&meta.membership).into());
    let start = random()?.first_chunk().map_or(0, |start| u64::from_le_bytes(*start));
    let (keeping, memory) = ((place.cadence, current), (memory, start));
    let node = Node::new(identity.replica_id, log, state, &meta, keeping, memory)?;
    Ok(Opened { node, keeper: Checkpointer { vfs: Arc::clone(vfs), snapshots, image }, identity })
}

/// Loads the last known term and log index of each peer, and rewrites their file. The file's new
/// creation time makes any earlier copy of the directory detectable.
fn load_startup_check(recall: PeerRecordStore) -> StartupCheck {
    let (others, copied) = recall.load();
    if copied {
        tracing::warn!(
            "the data directory was restored from a copy and may be missing writes that were \
             acknowledged later"
        );
    }
    if let Err(error) = recall.save(&others, copied) {
        tracing::warn!(%error, "cannot update the file used to detect restored copies of the \
             data directory");
    }
    StartupCheck::new(recall, others, copied)
}

/// Opens the log, creating it if necessary.
pub(crate) fn open_log(
    place: &OpenParams,
    random: impl FnOnce() -> Result<[u8; 32], StartError>,
) -> Result<(Identity, Wal, Recovered), StartError> {
    let vfs = &place.vfs;
    let options = |identity: &Identity| WalOptions {
        dir: place.dir.join("wal"),
        id: identity.log_id(),
        segment_bytes: place.segment_bytes,
        frame_bytes: place.frame_bytes,
        background: place.background,
    };
    if let Some(identity) = Identity::load(&**vfs, &place.dir)? {
        if let Some(joined) = &place.join
            && *joined != identity.ids()
        {
            return Err(StartError::AnotherReplica { dir: place.dir.clone() });
        }
        let (wal, recovered) = Wal::open(Arc::clone(vfs), options(&identity))?;
        return Ok((identity, wal, recovered));
    }
    let (identity, base) = match &place.join {
        Some(joined) => (Identity::joined(joined), NOTHING),
        None => (Identity::first(random()?), GENESIS),
    };
    clear_unfinished(place)?;
    let hard_state = SavedHardState { term: base.term, vote: 0, commit: base.index };
    let wal = Wal::create(Arc::clone(vfs), options(&identity), base, hard_state)?;
    // Writing the identity completes the replica's creation. From here on, the directory may hold
    // acknowledged data.
    identity.store(&**vfs, &place.dir)?;
    let recovered = Recovered { base, entries: Vec::new(), hard_state, torn: false };
    Ok((identity, wal, recovered))
}

/// Removes the files of a first start that was interrupted before it wrote `node.json`.
fn clear_unfinished(place: &OpenParams) -> Result<(), StartError> {
    let (vfs, wal) = (&place.vfs, place.dir.join("wal"));
    vfs.create_dir(&wal).map_err(io_error(&wal))?;
    let names = vfs.list(&wal).map_err(io_error(&wal))?;
    let snapshots = vfs.list(&place.dir.join("snapshots")).map_err(io_error(&place.dir))?;
    // An interrupted first start leaves one segment with one frame. A second frame, a second
    // segment or a snapshot means that the log was used.
    for name in &names {
        let path = wal.join(name);
        let file = vfs.open(&path).map_err(io_error(&path))?;
        let bytes = crate::storage::file_system::read_all(&*file).map_err(io_error(&path))?;
        let in_use = crate::storage::write_ahead_log::holds_more_than_its_first_frame(&bytes);
        if names.len() > 1 || !snapshots.is_empty() || in_use {
            return Err(StartError::NoIdentity { dir: place.dir.clone() });
        }
        vfs.remove(&path).map_err(io_error(&path))?;
        vfs.sync_dir(&wal).map_err(io_error(&wal))?;
    }
    Ok(())
}

/// Returns the image's state if the image is intact and the log continues from its position.
pub(crate) fn read_image(
    image: &mut Image,
    recovered: &Recovered,
) -> Result<Option<(Header, State)>, StartError> {
    let loaded = match image.load() {
        Ok(Some(loaded)) => loaded,
        Ok(None) => return Ok(None),
        Err(error) => {
            tracing::warn!(%error, "the state image is corrupt, moving it aside and rebuilding \
                 it from the snapshot and Raft log");
            if let Err(error) = image.set_aside() {
                tracing::error!(%error, "cannot move the state image aside");
            }
            return Ok(None);
        }
    };
    // The image may be older than the start of the log, for example after a restore. A snapshot is
    // then used instead.
    let reachable = reaches(recovered, loaded.0.at, "image")?;
    Ok(reachable.then_some(loaded))
}

/// Returns the newest intact snapshot from which the log continues. Returns an empty state if the
/// log has never been truncated.
pub(crate) fn read_snapshot(
    vfs: &dyn Vfs,
    dir: &Path,
    recovered: &Recovered,
    identity: &Identity,
) -> Result<(Header, State), StartError> {
    for (_, path) in snapshot::list(vfs, dir)? {
        match snapshot::load(vfs, &path) {
            Ok((header, state)) => {
                if reaches(recovered, header.at, "snapshot")? {
                    return Ok((header, state));
                }
            }
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "snapshot is corrupt, trying an older one"
                );
            }
        }
    }
    let membership = match recovered.base {
        // Start from an empty state at `GENESIS` only on the replica that created the cluster. Any
        // other replica that did so would form a second cluster with the same ID.
        GENESIS if identity.replica_id == FIRST_REPLICA => Membership::single(FIRST_REPLICA),
        NOTHING => Membership::default(),
        base => return Err(StartError::NothingToStartFrom { base: base.index }),
    };
    let state = State::default();
    Ok((Header { at: recovered.base, membership, chain: state.chain(), hashed_by: 0 }, state))
}

/// Whether the log continues from `held`. Fails if the log should contain that position but does
/// not.
fn reaches(recovered: &Recovered, held: Position, what: &'static str) -> Result<bool, StartError> {
    if held.index < recovered.base.index {
        return Ok(false);
    }
    let behind = held.index - recovered.base.index;
    let there = match behind.checked_sub(1) {
        None => Some(recovered.base),
        Some(offset) => match recovered.entries.get(offset as usize) {
            Some(Record::Entry { at, .. }) => Some(*at),
            _ => None,
        },
    };
    if there == Some(held) {
        return Ok(true);
    }
    let last = recovered.base.index + recovered.entries.len() as u64;
    Err(StartError::LogBehind { what, held: held.index, last })
}

/// Returns a `map_err` closure that attaches `path` to an I/O error.
pub(crate) fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> StartError {
    move |source| StartError::Io { path: path.to_owned(), source }
}
