//! Disaster recovery: creates a new single-replica cluster from a backup, or from a surviving
//! replica of a cluster that lost its quorum. The coordinator must be stopped in both cases.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use steading_base::blocking;
use steading_core::{State, ValueKind};
pub use steading_raft::NewCluster;
use steading_raft::{DirLock, Position, create_from_state, quarantine_path, salvage};

use crate::auth::identity::{CA_DIR, IDENTITY_DIR};
use crate::cluster::backup::{self, Manifest};
use crate::cluster::{discovery, object_store_health, restore_takeover};
use crate::config::ObjectStore;
use crate::deploy::signing::sha256;
use crate::runs::intake::secrets::{self, Sealer, SecretsError};
use crate::runs::run_objects;

/// Segment size of the new cluster's Raft log. The configured size applies once the coordinator
/// starts.
const SEGMENT_BYTES: u64 = 64 << 20;

/// Options for restoring a backup.
#[derive(Clone, Debug)]
pub struct Restore {
    pub file: PathBuf,
    /// The new data directory, which is created if missing. It must not contain a replica.
    pub data_dir: PathBuf,
    /// The old farm's object store, or a copy of it.
    pub object_store: Option<ObjectStore>,
    /// The file with the secret-encryption key that was saved with the backup.
    pub keys: Option<PathBuf>,
    /// Whether to mark the old cluster as replaced. Its coordinators stop when they read the marker
    /// in the object store.
    pub take_over: bool,
}

/// The log position and identity of a stopped replica, used to choose a survivor to recover from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurvivorInfo {
    pub cluster_id: String,
    pub replica_id: u64,
    /// The term of the last log entry. Recover from the survivor with the highest term, and then
    /// the highest index.
    pub term: u64,
    pub index: u64,
    pub open_runs: usize,
}

/// Creates a single-replica cluster from a backup.
///
/// # Errors
///
/// The backup is invalid, the data directory is in use, or the object store belongs to another
/// farm.
pub async fn restore(restore: Restore) -> anyhow::Result<(Manifest, NewCluster)> {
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
        // A backup taken without an object store is still valid with this store if the store has
        // the old farm's marker, because the farm may have started to use the store later.
        if !manifest.shared_origin && !origin.is_adopted(&manifest.cluster_id).await? {
            bail!(
                "this backup comes from a farm without an object store: copy that farm's `cas` \
                 and `objects` directories into --data-dir and restore without --object-store. \
                 If you then start the coordinator with --object-store, it uploads them"
            );
        }
        object_store_health::check(origin, &manifest.cluster_id).await?;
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
        // The directory may hold credentials from an interrupted attempt to join the old cluster.
        set_identity_aside(data_dir)?;
        if let Some(cluster) = &shared {
            object_store_health::expect(data_dir, cluster)?;
        }
        Ok::<_, anyhow::Error>(create_from_state(
            &data_dir.join("replica"),
            SEGMENT_BYTES,
            at,
            state,
            true,
        )?)
    })
    .await??;
    if let Some(origin) = &origin {
        let told = async {
            // Record the new cluster in the object store now instead of at its first start.
            // Otherwise a second restore of the same backup would not find this cluster to shut it
            // down.
            run_objects::record_predecessor(origin, &founded.cluster_id, &manifest.cluster_id)
                .await?;
            origin.adopt(&founded.cluster_id).await?;
            if takes_over {
                restore_takeover::take_over(origin, &manifest.cluster_id, &founded.cluster_id)
                    .await?;
                discovery::remove_record(origin).await?;
            }
            anyhow::Ok(())
        };
        told.await.context(
            "cannot register the restored farm in the object store, so restore again into an \
             empty directory",
        )?;
    }
    link_local_predecessor(&dir, &founded.cluster_id, &manifest.cluster_id).await?;
    Ok((manifest, founded))
}

/// Links a new cluster without an object store to its predecessor, so that it finds the
/// predecessor's run objects in the data directory.
///
/// # Errors
///
/// The link cannot be written.
pub async fn link_local_predecessor(
    data_dir: &Path,
    cluster: &str,
    earlier: &str,
) -> anyhow::Result<()> {
    if let Some(objects) = object_store_health::local_objects(data_dir)? {
        run_objects::record_predecessor(&objects, cluster, earlier).await?;
    }
    Ok(())
}

/// Inspects a stopped coordinator's data directory without changing it. Blocks.
///
/// # Errors
///
/// The directory is in use, or contains no valid state.
pub fn inspect_survivor(data_dir: &Path) -> anyhow::Result<SurvivorInfo> {
    let _lock = lock_existing(data_dir)?;
    let salvaged = salvage(&data_dir.join("replica"), SEGMENT_BYTES)?;
    Ok(SurvivorInfo {
        cluster_id: salvaged.cluster_id,
        replica_id: salvaged.replica_id,
        term: salvaged.last.term,
        index: salvaged.last.index,
        open_runs: salvaged.state.open_runs().count(),
    })
}

/// Creates a single-replica cluster from a stopped survivor of a cluster that lost its quorum.
/// Entries that only the lost replicas had are discarded. Blocks.
///
/// # Errors
///
/// See `inspect_survivor`.
pub fn recover(data_dir: &Path) -> anyhow::Result<NewCluster> {
    let _lock = lock_existing(data_dir)?;
    let dir = data_dir.join("replica");
    let salvaged = salvage(&dir, SEGMENT_BYTES)?;
    set_identity_aside(data_dir)?;
    Ok(create_from_state(&dir, SEGMENT_BYTES, salvaged.last, salvaged.state, false)?)
}

fn lock_existing(data_dir: &Path) -> anyhow::Result<DirLock> {
    if !data_dir.join("replica").is_dir() {
        bail!("`{}` is not a coordinator's data directory", data_dir.display());
    }
    DirLock::take(data_dir).context("cannot lock the data directory (stop the coordinator first)")
}

/// Moves the old CA and certificate aside. Call this before creating the new cluster, which must
/// never start with the old CA.
fn set_identity_aside(data_dir: &Path) -> anyhow::Result<()> {
    for name in [CA_DIR, IDENTITY_DIR] {
        let of_old = data_dir.join(name);
        if of_old.exists() {
            std::fs::rename(&of_old, quarantine_path(&of_old))
                .with_context(|| format!("cannot move `{}` aside", of_old.display()))?;
        }
    }
    Ok(())
}

/// Installs the file `keys` as the data directory's secret-encryption key.
fn store_key(keys: &Path, data_dir: &Path, state: &State) -> anyhow::Result<()> {
    let key = std::fs::read(keys).with_context(|| format!("cannot read `{}`", keys.display()))?;
    if let Ok(key) = key[..].try_into()
        && !decrypts_any_secret(&Sealer::of(key)?, state)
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

/// Whether the key decrypts at least one secret in the state, or the state has no secrets. One is
/// enough, because some secrets may have been encrypted with a key that was lost earlier.
fn decrypts_any_secret(sealer: &Sealer, state: &State) -> bool {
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
