//! A directory that was found to be the second of one replica does not start by itself again. Started
//! every few seconds, as services are, it would get in at the first one's next restart, and have both stopped for good.

use std::io;
use std::path::Path;

use anyhow::{Context as _, bail};

/// In the replica's own folder, which `stead recover` makes anew.
const FILE: &str = "replica/second.txt";

/// What a peer said of the first.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Second(pub(super) String);

/// Writes down that this is why the replica stops, if it is.
pub(crate) fn note(data_dir: &Path, error: &anyhow::Error) {
    let Some(Second(why)) = error.downcast_ref() else { return };
    if let Err(error) = steading_base::replace_durably(&data_dir.join(FILE), why.as_bytes(), 0o666)
    {
        tracing::error!(%error, "cannot mark this data directory as a duplicate");
    }
}

/// # Errors
///
/// That was written down, or cannot be read.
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
