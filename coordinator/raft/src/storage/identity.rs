//! The replica's identity, stored in `node.json`, and the lock on its directory.
//!
//! `node.json` is the last file written when a replica is created, so a directory without it holds
//! no acknowledged data.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use steading_base::{FileError, if_exists, io_error};

use super::file_system::{RealFs, Vfs, read_all};
use super::write_ahead_log::LogId;

/// The only directory format that this version reads.
const FORMAT: u32 = 1;

const FILE: &str = "node.json";

/// The replica's subdirectory in the coordinator's data directory.
const DIR: &str = "replica";

/// The ID of the replica that created the cluster.
pub const FIRST_REPLICA: u64 = 1;

/// Returns the path of `node.json` for a coordinator's data directory.
pub fn node_file(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join(FILE)
}

/// Whether the data directory belongs to a cluster that it created or joined. Such a coordinator
/// resumes with that cluster on every start.
pub fn is_member(data_dir: &Path) -> bool {
    node_file(data_dir).exists()
}

/// An error in locking a replica's directory, or in reading or writing its identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("`{}` is in use by another process: stop that process first", path.display())]
    Locked { path: PathBuf },
    #[error("cannot parse `{}` (restore the data directory from a copy)", path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error(
        "`{}` has format {format}, but this version reads only format {FORMAT}",
        path.display()
    )]
    Format { path: PathBuf, format: u32 },
}

/// The IDs of a replica and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// Generated randomly when the cluster is created.
    pub cluster_id: String,
    /// Never reused within a cluster. A coordinator with an empty disk joins as a new replica.
    pub replica_id: u64,
    /// Generated randomly when the directory is created. The log's ID is derived from it.
    pub storage_id: String,
    pub format: u32,
}

/// The identity that a cluster assigned to a joining replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaIds {
    pub cluster_id: String,
    pub replica_id: u64,
    pub storage_id: String,
}

impl Identity {
    /// Creates the identity of a replica that joined an existing cluster.
    pub(crate) fn joined(joined: &ReplicaIds) -> Self {
        let ReplicaIds { cluster_id, replica_id, storage_id } = joined.clone();
        Self { cluster_id, replica_id, storage_id, format: FORMAT }
    }

    /// Returns the IDs without the format number.
    pub(crate) fn ids(&self) -> ReplicaIds {
        let Self { cluster_id, replica_id, storage_id, .. } = self.clone();
        ReplicaIds { cluster_id, replica_id, storage_id }
    }

    /// Creates the identity of a new cluster's first replica from 32 random bytes.
    pub(crate) fn first(random: [u8; 32]) -> Self {
        Self {
            cluster_id: hex::encode(&random[..16]),
            replica_id: FIRST_REPLICA,
            storage_id: hex::encode(&random[16..]),
            format: FORMAT,
        }
    }

    /// Returns the ID that is stored in every frame of this replica's log.
    pub(crate) fn log_id(&self) -> LogId {
        let mut id = [0; 16];
        id.copy_from_slice(&blake3::hash(self.storage_id.as_bytes()).as_bytes()[..16]);
        LogId(id)
    }

    /// Reads `node.json`, or returns `None` if the file does not exist.
    ///
    /// # Errors
    ///
    /// [`IdentityError`].
    pub(crate) fn load(vfs: &dyn Vfs, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = dir.join(FILE);
        let file = if_exists(vfs.open(&path)).map_err(io_error("open", &path))?;
        let Some(file) = file else { return Ok(None) };
        let bytes = read_all(&*file).map_err(io_error("read", &path))?;
        let identity: Self = serde_json::from_slice(&bytes)
            .map_err(|source| IdentityError::Damaged { path: path.clone(), source })?;
        match identity.format {
            FORMAT => Ok(Some(identity)),
            format => Err(IdentityError::Format { path, format }),
        }
    }

    /// Writes `node.json` atomically and durably.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Io`].
    pub(crate) fn store(&self, vfs: &dyn Vfs, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE);
        let tmp = dir.join("node.json.tmp");
        let bytes = serde_json::to_vec_pretty(self)
            .map_err(|source| IdentityError::Damaged { path: path.clone(), source })?;
        let mut file = vfs.create(&tmp).map_err(io_error("make", &tmp))?;
        file.write_at(0, &bytes).map_err(io_error("write", &tmp))?;
        file.sync_all().map_err(io_error("sync", &tmp))?;
        vfs.rename(&tmp, &path).map_err(io_error("rename", &tmp))?;
        Ok(vfs.sync_dir(dir).map_err(io_error("sync", dir))?)
    }
}

/// An exclusive lock on a directory, released on drop.
#[derive(Debug)]
pub struct DirLock(#[expect(dead_code, reason = "holds the lock")] File);

impl DirLock {
    /// Locks `dir`, creating the directory if it is missing.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Locked`] if another process holds the lock, or [`IdentityError::Io`].
    pub fn take(dir: &Path) -> Result<Self, IdentityError> {
        RealFs.create_dir(dir).map_err(io_error("make", dir))?;
        let path = dir.join("LOCK");
        let taken = steading_base::try_lock(&path, 0o666).map_err(io_error("lock", &path))?;
        taken.map(Self).ok_or(IdentityError::Locked { path })
    }
}
