//! `stead backup`, `stead restore` and `stead recover`: back up a farm's state, and rebuild a farm
//! from a backup or from one surviving coordinator.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;
use steading_coordinator::ObjectStore;
use steading_coordinator::cluster::backup;
use steading_coordinator::recovery::{self, NewCluster, Restore, SurvivorInfo};
use steading_proto::v1;
use steading_proto::v1::backups_client::BackupsClient;
use steading_proto::v1::fleet_client::FleetClient;

use crate::args;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, rpc_failure};
use crate::commands::start::coordinator::make_data_dir;
use crate::farm_handle::FarmHandle;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::count;

/// Maximum size of one message in the backup stream, in bytes.
const PART_BYTES_MAX: usize = 8 << 20;

/// Only the owner can read a backup, because it contains the names of users and machines.
const FILE_MODE: u32 = 0o600;

/// Takes a backup. The file appears under its final name only after it has been read back and
/// verified.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable or the file cannot be written.
pub(crate) async fn create_backup(args: args::Backup) -> Result<(), Failure> {
    let keys = args.include_keys.then(|| append_extension(&args.file, "keys"));
    for path in [Some(&args.file), keys.as_ref()].into_iter().flatten() {
        if path.exists() {
            return Err(Failure::usage(format!(
                "`{}` already exists\n  \
                 hint: a backup never overwrites a file; choose another name",
                path.display()
            )));
        }
    }
    if let Some(folder) = args.file.parent().filter(|it| *it != Path::new("") && !it.is_dir()) {
        return Err(Failure::usage(format!(
            "directory `{}` does not exist\n  hint: create the directory first",
            folder.display()
        )));
    }
    let farm = FarmHandle::farm(&args.coordinated).await?;
    let manifest = farm
        .run_and_stop(async |farm| download_backup(farm, &args.file, keys.as_deref()).await)
        .await?;
    let (cluster, file) = (&manifest.cluster_id, args.file.display());
    if args.json {
        return output::line(json!({
            "file": file.to_string(), "keys": keys.map(|it| it.display().to_string()),
            "cluster": cluster, "index": manifest.index, "taken_ms": manifest.taken_ms,
            "shared_store": manifest.shared_origin,
        }));
    }
    output::prose(format!("backed up cluster {cluster} to `{file}`"))?;
    if let Some(keys) = keys {
        output::prose(format!(
            "wrote the secrets key to `{}`; store it separately from the backup",
            keys.display()
        ))?;
    }
    if !manifest.shared_origin {
        output::prose(
            "the backup does not include blobs or the audit trail; also copy the `cas` and \
             `objects` directories from the coordinator's data directory",
        )?;
    }
    Ok(())
}

/// Calls [`download_and_verify`], and deletes the partial files on failure. The caller has checked
/// that neither file existed before.
async fn download_backup(
    farm: &FarmHandle,
    path: &Path,
    keys: Option<&Path>,
) -> Result<backup::Manifest, Failure> {
    let received = download_and_verify(farm, path, keys).await;
    if received.is_err() {
        for left in [Some(temp_path(path)), keys.map(Path::to_owned)].into_iter().flatten() {
            let _ = std::fs::remove_file(left);
        }
    }
    received
}

async fn download_and_verify(
    farm: &FarmHandle,
    path: &Path,
    keys: Option<&Path>,
) -> Result<backup::Manifest, Failure> {
    // The download restarts from the beginning if the leader changes. Buffering the whole backup is
    // acceptable, because verifying it takes even more memory.
    let parts = farm.coordinators.call_with_channel(FIRST_RESPONSE_TIMEOUT, |channel| async move {
        let mut client = BackupsClient::new(channel).max_decoding_message_size(PART_BYTES_MAX);
        let request = v1::BackupRequest { include_keys: keys.is_some() };
        let (mut stream, mut parts) = (client.backup(request).await?.into_inner(), Vec::new());
        while let Some(part) = stream.message().await? {
            parts.push(part);
        }
        Ok(tonic::Response::new(parts))
    });
    let parts = parts.await.map_err(|status| rpc_failure("take a backup", status))?;
    let tmp = temp_path(path);
    let mut file = create(&tmp).map_err(Failure::from_user_path)?;
    let mut key = Vec::new();
    for part in parts {
        file.write_all(&part.data).with_context(|| format!("cannot write `{}`", tmp.display()))?;
        key.extend_from_slice(&part.seal_key);
    }
    file.sync_all().with_context(|| format!("cannot sync `{}`", tmp.display()))?;
    let checked = tmp.clone();
    let read = tokio::task::spawn_blocking(move || backup::read(&checked)).await;
    let (manifest, _) =
        read.map_err(anyhow::Error::from)?.context("cannot verify the written backup")?;
    if let Some(keys) = keys {
        let mut file = create(keys)?;
        let written = file.write_all(&key).and_then(|()| file.sync_all());
        written.with_context(|| format!("cannot write `{}`", keys.display()))?;
    }
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    std::fs::rename(&tmp, path)
        .and_then(|()| File::open(parent)?.sync_all())
        .with_context(|| format!("cannot write `{}`", path.display()))?;
    Ok(manifest)
}

/// Creates a farm with a single coordinator from a backup.
///
/// # Errors
///
/// [`Failure`] if the backup is invalid or the data directory is already in use.
pub(crate) async fn restore(args: args::Restore) -> Result<Outcome, Failure> {
    // Catch signals, so that the decrypted key is deleted after an interrupt.
    let mut signals = crate::signals::Signals::catch()?.with_hangup()?;
    tokio::select! {
        ended = Box::pin(fetch_and_restore(args)) => ended.map(|()| Outcome::Success),
        () = signals.next() => {
            output::eprint_wrapped("the restore was interrupted, and --data-dir may contain the secrets key; \
                 restore again into an empty directory\n");
            Ok(Outcome::Interrupted)
        }
    }
}

async fn fetch_and_restore(args: args::Restore) -> Result<(), Failure> {
    let mut restore = Restore {
        file: args.backup.clone().unwrap_or_default(),
        data_dir: std::path::absolute(&args.data_dir)?,
        object_store: args.object_store.as_deref().map(ObjectStore::from_text),
        keys: args.keys,
        take_over: args.take_over,
    };
    let (json, mut fetched_name) = (args.json, None);
    // Keep the temporary directory until the restore has read the downloaded files.
    let _fetched = match args.backup_store.as_deref().map(ObjectStore::from_text) {
        Some(store) => {
            let wanted = args.backup.as_deref().map(Path::to_string_lossy);
            // Download into the data directory, so that the backup and its key touch no other disk.
            let dir = private_dir_in(&restore.data_dir)?;
            let private_key_file = args.private_key_file.as_deref();
            let backup::FetchedBackup { name, file, keys, later } =
                backup::fetch(&store, wanted.as_deref(), private_key_file, dir.path())
                    .await
                    .map_err(Failure::from_user_path)?;
            output::message(json, format_args!("fetched backup {name}"))?;
            if let Some(later) = later {
                output::message(
                    json,
                    format_args!(
                        "skipped the newer backup {later} because its timestamp is in the future; \
                         if this machine's clock is wrong, restore again and pass that backup's \
                         name"
                    ),
                )?;
            }
            (restore.file, restore.keys, fetched_name) = (file, keys.or(restore.keys), Some(name));
            Some(dir)
        }
        None => None,
    };
    let without_key = restore.keys.is_none();
    let (manifest, group) = recovery::restore(restore).await.map_err(|error| {
        match (error.downcast_ref::<backup::BackupError>(), fetched_name) {
            // Report the backup's name instead of the path of the temporary file.
            (Some(why @ backup::BackupError::Damaged(_)), Some(name)) => Failure::usage(format!(
                "{name}: {why}\n  \
                 hint: pass an older backup as CLUSTER/TIME; the backups are under `backups/` in \
                 the backup store"
            )),
            _ => Failure::from_user_path(error),
        }
    })?;
    output::message(
        json,
        format_args!(
            "restored cluster {} at log index {}, from a backup taken at {} UTC",
            manifest.cluster_id,
            manifest.index,
            crate::ui::text::date(manifest.taken_ms)
        ),
    )?;
    print_new_cluster(&group, (&manifest.cluster_id, manifest.index), json)?;
    if group.held {
        output::message(
            json,
            "before you resume, repeat any denials, quarantines and grant removals made since the \
             backup",
        )?;
    } else {
        output::message(
            json,
            "jobs start as soon as an agent joins and may deploy, even if this restore is only a \
             drill",
        )?;
    }
    if args.object_store.is_some() && !args.take_over {
        output::message(
            json,
            "`stead cluster resume` will stop the old farm permanently; if this is a drill, pass \
             --keep-old-farm to that command",
        )?;
    }
    if without_key {
        output::message(
            json,
            format_args!(
                "secrets cannot be decrypted without --keys or --private-key-file: jobs that were \
                 submitted with secrets will fail, and project secrets must be set again with \
                 `stead secret set`\nif you have the FILE.keys from `stead backup --include-keys`, \
                 restore again with --keys into an empty directory; then delete `clusters/{}` from \
                 the object store, if you use one, or garbage collection will stay disabled",
                group.cluster_id
            ),
        )?;
    }
    Ok(())
}

/// Unpauses a restored farm so that jobs can start.
///
/// # Errors
///
/// [`Failure`] if the farm is unreachable.
pub(crate) async fn resume(
    farm: &FarmHandle,
    keep_old_farm: bool,
    json: bool,
) -> Result<(), Failure> {
    let request = v1::ResumeRequest { keep_old_farm };
    let resumed = farm.request("resume the farm", &request, FleetClient::resume).await?;
    for cluster in &resumed.stopped_clusters {
        output::message(
            json,
            format_args!("took over from cluster {cluster}, which can no longer run"),
        )?;
    }
    let message = if resumed.was_held {
        "resumed the farm; jobs can start now"
    } else {
        "the farm was not paused"
    };
    output::result(json, json!({ "was_held": resumed.was_held }), message)
}

/// Creates a new single-coordinator cluster from the state of one stopped coordinator.
///
/// # Errors
///
/// [`Failure`] if the coordinator is still running or has no state, or if `--i-accept-data-loss` is
/// missing.
pub(crate) async fn recover(args: args::Recover) -> Result<(), Failure> {
    let dir = std::path::absolute(&args.data_dir)?;
    let at = dir.clone();
    let standpoint =
        blocking(move || recovery::inspect_survivor(&at)).await.map_err(Failure::from_user_path)?;
    let SurvivorInfo { cluster_id, replica_id, term, index, open_runs } = standpoint;
    let runs = count(open_runs as u64, "unfinished run");
    let holds = format!(
        "coordinator {replica_id} of cluster {cluster_id}: term {term}, index {index}, {runs}"
    );
    if args.show {
        let object = json!({
            "cluster": cluster_id, "id": replica_id, "term": term, "index": index, "open_runs": open_runs,
        });
        return output::result(args.json, object, holds);
    }
    output::message(args.json, holds)?;
    if !args.i_accept_data_loss {
        return Err(Failure::usage(
            "recovery permanently discards changes that only the lost coordinators had\n  \
             hint: compare the surviving coordinators with --show, pick the one with the highest \
             term and then the highest index, and pass --i-accept-data-loss",
        ));
    }
    let at = dir.clone();
    let group = blocking(move || recovery::recover(&at)).await?;
    recovery::link_local_predecessor(&dir, &group.cluster_id, &cluster_id).await?;
    print_new_cluster(&group, (&cluster_id, index), args.json)
}

/// Prints the result of a restore or a recovery. `from` is the ID of the original cluster and the
/// last log index that was taken from it.
fn print_new_cluster(group: &NewCluster, from: (&str, u64), json: bool) -> Result<(), Failure> {
    let (cluster, runs) = (&group.cluster_id, count(group.open_runs as u64, "run"));
    let mut message = format!(
        "cluster {cluster} now has a single coordinator\n{runs} will continue; agents and \
         additional coordinators must join again"
    );
    let set_aside = group.set_aside.as_ref().map(|dir| dir.display().to_string());
    message.extend(set_aside.iter().map(|dir| format!("\nthe previous data was moved to `{dir}`")));
    message.extend(group.held.then_some(
        "\nthe farm is paused, because restored jobs may deploy; run `stead cluster resume` to let \
         jobs start",
    ));
    let object = json!({
        "cluster": cluster, "from_cluster": from.0, "index": from.1, "open_runs": group.open_runs,
        "held": group.held, "set_aside": set_aside,
    });
    output::result(json, object, message)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Creates a temporary directory in `data_dir` that only the current user can access.
fn private_dir_in(data_dir: &Path) -> Result<tempfile::TempDir, Failure> {
    make_data_dir(data_dir)?;
    let private = std::fs::Permissions::from_mode(0o700);
    let made =
        tempfile::Builder::new().prefix("restore-").permissions(private).tempdir_in(data_dir);
    Ok(made.with_context(|| format!("cannot write to `{}`", data_dir.display()))?)
}

fn create(path: &Path) -> anyhow::Result<File> {
    let made = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(path);
    made.with_context(|| format!("cannot write `{}`", path.display()))
}

/// The temporary file to which this process writes the backup before renaming it to `path`.
fn temp_path(path: &Path) -> PathBuf {
    append_extension(path, &format!("{}.tmp", std::process::id()))
}

/// Appends an extension to a path, as in `FILE.keys`.
fn append_extension(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}
