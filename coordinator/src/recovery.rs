//! A group that is made of what is left of another one: of a backup, or of a survivor of
//! a lost majority. Both with the coordinator stopped.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use steading_base::blocking;
use steading_core::{FEATURE_LEVEL, State, ValueKind};

use crate::backup::{self, Manifest};
use crate::config::ObjectStore;
use crate::identity::{CA_DIR, IDENTITY_DIR};
use crate::intake::secrets::{self, Sealer, SecretsError};
use crate::promotion::signing::sha256;
pub use crate::replica::Founded;
use crate::replica::{DirLock, Position, found, free_name, salvage};
use crate::{discovery, origin, run_objects, takeover};

/// Of the new group's log, bytes. The configuration decides once it is started.
const SEGMENT_BYTES: u64 = 64 << 20;

/// How a backup is restored.
#[derive(Clone, Debug)]
pub struct Restore {
    pub file: PathBuf,
    /// Made where it is missing. Holds no coordinator yet.
    pub data_dir: PathBuf,
    /// Where the blobs are, or where a copy of them is.
    pub object_store: Option<ObjectStore>,
    /// The key that was taken with the backup.
    pub keys: Option<PathBuf>,
    /// The coordinators of the old group end, if they can read the origin.
    pub take_over: bool,
}

/// What a stopped replica could go on from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standpoint {
    pub cluster_id: String,
    pub replica_id: u64,
    /// Of the last entry of its log. The survivor with the largest term, and then the
    /// largest index, is the one to go on from.
    pub term: u64,
    pub index: u64,
    pub open_runs: usize,
}

/// Makes a new group of one from a backup.
///
/// # Errors
///
/// The backup is none, the directory is somebody's, or the origin is another one.
pub async fn restore(restore: Restore) -> anyhow::Result<(Manifest, Founded)> {
    let origin = match restore.object_store.clone() {
        Some(setting) => Some(blocking(move || setting.open()).await??),
        None => None,
    };
    let at = restore.clone();
    let (_lock, manifest, state) = blocking(move || {
        let lock = DirLock::take(&at.data_dir).context("cannot lock the data directory")?;
        if at.data_dir.join("replica").exists() {
            bail!(
                "`{}` already contains a coordinator's data: restore into an empty directory",
                at.data_dir.display()
            );
        }
        let (manifest, state) = backup::read(&at.file)
            .with_context(|| format!("cannot read `{}`", at.file.display()))?;
        Ok((lock, manifest, state))
    })
    .await??;
    if let Some(origin) = &origin {
        // The old farm may have got it after the backup.
        if !manifest.shared_origin && !origin.is_adopted(&manifest.cluster_id).await? {
            bail!(
                "this backup comes from a farm without an object store: copy that farm's `cas` \
                 and `objects` directories into --data-dir and restore without --object-store. \
                 If you then start the coordinator with --object-store, it uploads them"
            );
        }
        origin::check(origin, &manifest.cluster_id).await?;
    }
    let at = Position { index: manifest.index.max(1), term: manifest.term.max(1) };
    let takes_over = restore.take_over;
    let shared = (manifest.shared_origin || origin.is_some()).then(|| manifest.cluster_id.clone());
    let dir = restore.data_dir.clone();
    let founded = blocking(move || {
        let data_dir = &restore.data_dir;
        if let Some(keys) = &restore.keys {
            store_key(keys, data_dir, &state)?;
        }
        // Of a coordinator that began to join the old group here.
        set_identity_aside(data_dir)?;
        if let Some(cluster) = &shared {
            origin::expect(data_dir, cluster)?;
        }
        Ok::<_, anyhow::Error>(found(&data_dir.join("replica"), SEGMENT_BYTES, at, state, true)?)
    })
    .await??;
    if let Some(origin) = &origin {
        let told = async {
            // Not only at its first start: a later restoration takes over from this one, too.
            run_objects::go_on_from(origin, &founded.cluster_id, &manifest.cluster_id).await?;
            origin.adopt(&founded.cluster_id).await?;
            if takes_over {
                takeover::take_over(origin, &manifest.cluster_id, &founded.cluster_id).await?;
                discovery::close(origin).await?;
            }
            anyhow::Ok(())
        };
        told.await.context(
            "cannot register the restored farm in the object store, so restore again into an \
             empty directory",
        )?;
    }
    go_on_alone(&dir, &founded.cluster_id, &manifest.cluster_id).await?;
    Ok((manifest, founded))
}

/// Lets a new group without an origin find what the runs of the earlier one have in its directory.
///
/// # Errors
///
/// That cannot be written.
pub async fn go_on_alone(data_dir: &Path, cluster: &str, earlier: &str) -> anyhow::Result<()> {
    if let Some(objects) = origin::own_objects(data_dir)? {
        run_objects::go_on_from(&objects, cluster, earlier).await?;
    }
    Ok(())
}

/// What a stopped coordinator holds. Changes nothing. Blocks.
///
/// # Errors
///
/// The directory is in use, or nothing in it can be trusted.
pub fn standpoint(data_dir: &Path) -> anyhow::Result<Standpoint> {
    let _lock = lock_existing(data_dir)?;
    let salvaged = salvage(&data_dir.join("replica"), SEGMENT_BYTES)?;
    Ok(Standpoint {
        cluster_id: salvaged.cluster_id,
        replica_id: salvaged.replica_id,
        term: salvaged.last.term,
        index: salvaged.last.index,
        open_runs: salvaged.state.open_runs().count(),
    })
}

/// Makes a new group of one from what a stopped coordinator of a group without a majority
/// holds. What the lost ones alone had is lost. Blocks.
///
/// # Errors
///
/// As [`standpoint`].
pub fn recover(data_dir: &Path) -> anyhow::Result<Founded> {
    let _lock = lock_existing(data_dir)?;
    let dir = data_dir.join("replica");
    let salvaged = salvage(&dir, SEGMENT_BYTES)?;
    let level = salvaged.state.feature_level();
    if level > FEATURE_LEVEL {
        bail!(
            "the cluster is at feature level {level}, but this version supports only level \
             {FEATURE_LEVEL}: use a newer version"
        );
    }
    set_identity_aside(data_dir)?;
    Ok(found(&dir, SEGMENT_BYTES, salvaged.last, salvaged.state, false)?)
}

fn lock_existing(data_dir: &Path) -> anyhow::Result<DirLock> {
    if !data_dir.join("replica").is_dir() {
        bail!("`{}` is not a coordinator's data directory", data_dir.display());
    }
    DirLock::take(data_dir).context("cannot lock the data directory (stop the coordinator first)")
}

/// Before the new group is there: it must not come up with the old one's CA.
fn set_identity_aside(data_dir: &Path) -> anyhow::Result<()> {
    for name in [CA_DIR, IDENTITY_DIR] {
        let of_old = data_dir.join(name);
        if of_old.exists() {
            std::fs::rename(&of_old, free_name(&of_old))
                .with_context(|| format!("cannot move `{}` aside", of_old.display()))?;
        }
    }
    Ok(())
}

/// Makes what is in the file `keys` the directory's key for secrets.
fn store_key(keys: &Path, data_dir: &Path, state: &State) -> anyhow::Result<()> {
    let key = std::fs::read(keys).with_context(|| format!("cannot read `{}`", keys.display()))?;
    if let Ok(key) = key[..].try_into()
        && !opens_any(&Sealer::of(key)?, state)
    {
        bail!(
            "`{}` cannot decrypt any secret in this backup, so it may belong to another farm: \
             pass the correct key file, or none",
            keys.display()
        );
    }
    match secrets::store_key(&data_dir.join("seal.key"), &key) {
        Err(SecretsError::KeyLength { .. }) => bail!(
            "`{}` is not a secrets encryption key. The key file in a backup store is itself \
             encrypted: pass --backup-store and --private-key-file, or decrypt the file first",
            keys.display()
        ),
        stored => Ok(stored?),
    }
}

/// True where there is nothing to try it on. Some may be of a key that was lost before.
fn opens_any(sealer: &Sealer, state: &State) -> bool {
    let secrets = state.projects().flat_map(|project| {
        let all = state.all_values(project.id, ValueKind::Secret);
        all.map(|(name, it)| sealer.open_value(project.id, name, &it.definition.bytes).is_ok())
    });
    let tokens = state
        .accounts()
        .map(|(_, it)| sealer.open_for_forge::<String>(&it.url, &it.sealed).is_ok());
    let signer = state
        .release_keys()
        .next_back()
        .map(|(_, key)| sealer.open_signing_key(&sha256(&key.public), &key.sealed).is_ok());
    let mut opened = secrets.chain(tokens).chain(signer).peekable();
    opened.peek().is_none() || opened.any(|it| it)
}
