//! Marks a data directory as a duplicate of a running replica, so that the coordinator refuses to
//! start from it again.
//!
//! A service manager would otherwise restart the duplicate every few seconds. The duplicate would
//! take over during the original's next restart, and both would then stop permanently.

use std::io;
use std::path::Path;

use anyhow::{Context as _, bail};

/// The marker file. It is in the replica's directory, which `stead recover` re-creates.
const FILE: &str = "replica/second.txt";

/// The error from a peer that is connected to another process with this replica's ID.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DuplicateReplica(pub(super) String);

/// Writes the marker file if `error` is a `DuplicateReplica`.
pub(crate) fn mark_if_duplicate(data_dir: &Path, error: &anyhow::Error) {
    let Some(DuplicateReplica(why)) = error.downcast_ref() else { return };
    if let Err(error) = steading_base::replace_durably(&data_dir.join(FILE), why.as_bytes(), 0o666)
    {
        tracing::error!(%error, "cannot mark this data directory as a duplicate");
    }
}

/// # Errors
///
/// The marker file exists or cannot be read.
pub(crate) fn check(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(FILE);
    match std::fs::read_to_string(&path) {
        Ok(why) => bail!(
            "refusing to start because this data directory was found to be a duplicate: {why}. \
             If this is the copy that should keep running, delete `{}`",
            path.display()
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot read `{}`", path.display())),
    }
}
