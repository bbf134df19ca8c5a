//! `stead artifacts`: lists and downloads the artifacts of a run.

use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;
use steading_base::blocking;
use steading_cas::tree::{self, Entry, Materialize};
use steading_cas::{Blobs, Store, StoreOptions};
use steading_model::{Digest, RunId, Space};
use steading_proto::json::json_with;
use steading_proto::v1;

use crate::args;
use crate::client::coordinators::{Coordinators, retry_blob_operation};
use crate::client::errors_and_retries::FIRST_RESPONSE_TIMEOUT;
use crate::commands::inspect::runs::run_or_latest;
use crate::farm_handle::{FarmHandle, parse_run_and_job, run_id};
use crate::progress::follow::list_artifacts;
use crate::signals::Signals;
use crate::submission::synthetic_event::git;
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::text::{bytes, clean, count, quoted, row};
use crate::workflow_files::repository_root;

/// Size limit of the temporary blob store for a download. The store is deleted afterwards, so it is
/// limited only by free disk space.
const STAGING_BYTES_MAX: u64 = u64::MAX;

/// Maximum number of attempts to delete the temporary blob store.
const REMOVE_ATTEMPTS_MAX: usize = 1_000;

/// Lists the artifacts of a run.
///
/// # Errors
///
/// [`Failure`] if the run does not exist or the farm is unreachable.
pub(crate) async fn list(args: args::ArtifactsList) -> Result<(), Failure> {
    let named = args.run.as_deref().map(run_id).transpose()?;
    let list = async |farm: &FarmHandle| {
        let id = run_or_latest(farm, named).await?;
        // Fetch the run first, because this call adds a hint to the error if the run does not
        // exist.
        farm.run(id).await?;
        let mut rows = vec![row(["NAME", "FILES", "SIZE"])];
        let v1::ListArtifactsResponse { artifacts, evicted } =
            list_artifacts(&farm.coordinators, id).await?;
        for name in &evicted {
            output::eprint_wrapped(format!("note: {}\n", evicted_message(name)));
        }
        for it in artifacts {
            if args.json {
                let (at, name) = (&farm.farm_options, quoted(&it.name));
                let next = [format!("stead artifacts get{at} {id} --dir artifacts -- {name}")];
                output::line(json_with(&it, json!({"run": id.to_string(), "next": next})))?;
            }
            rows.push(row([&it.name, &it.files.to_string(), &bytes(it.bytes)]));
        }
        if args.json {
            Ok(())
        } else {
            output::table(&rows, &[], &format!("{id} has no artifacts"))
        }
    };
    FarmHandle::new(&args.coordinated).await?.run_and_stop(list).await
}

/// Downloads the named artifact, or all artifacts of the run.
///
/// # Errors
///
/// [`Failure`] if the run or the artifact does not exist, or if the files cannot be written.
pub(crate) async fn get(mut args: args::ArtifactsGet) -> Result<Outcome, Failure> {
    let named = parse_run_and_job(args.run.as_deref(), &mut args.name)?;
    let farm = FarmHandle::new(&args.coordinated).await?;
    let fetched = async {
        let id = run_or_latest(&farm, named).await?;
        let (run, name) = (farm.run(id).await?, args.name.as_deref());
        fetch(&farm.coordinators, &farm.blobs, &run, name, &args.dir).await.map(|all| (id, all))
    };
    // Catch signals, so that the temporary blob store is deleted after an interrupt.
    let mut signals = Signals::catch()?;
    let fetched = tokio::select! {
        fetched = fetched => Some(fetched),
        () = signals.next() => None,
    };
    let stopped = farm.stop().await;
    let Some((id, all)) = fetched.transpose()? else { return Ok(Outcome::Interrupted) };
    if all.is_empty() {
        output::eprint_wrapped(format!("note: {id} has no artifacts\n"));
    }
    for one in all {
        if args.json { output::line(json!(one)) } else { output::line(one) }?;
    }
    stopped?;
    Ok(Outcome::Success)
}

/// An artifact that was downloaded into a directory.
#[derive(Debug, serde::Serialize)]
pub struct DownloadedArtifact {
    name: String,
    dir: String,
    files: u32,
    bytes: u64,
    /// Number of files in the destination directory that are not part of the artifact.
    other_files: u64,
}

impl std::fmt::Display for DownloadedArtifact {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (files, size) = (count(u64::from(self.files), "file"), bytes(self.bytes));
        write!(to, "artifact {}: {files}, {size} in {}", clean(&self.name), clean(&self.dir))?;
        match self.other_files {
            0 => Ok(()),
            others => write!(to, " (the directory also has {})", count(others, "older file")),
        }
    }
}

/// Downloads the run's artifacts into `dir`, with one subdirectory per artifact.
///
/// # Errors
///
/// [`Failure::Usage`] if the run has no artifact called `name`, or if `dir` cannot be created.
pub(crate) async fn fetch(
    coordinators: &Coordinators,
    blobs: &Blobs,
    run: &v1::Run,
    name: Option<&str>,
    dir: &Path,
) -> Result<Vec<DownloadedArtifact>, Failure> {
    let apart = coordinators.downloads();
    let blobs = &apart.as_ref().unwrap_or(blobs).for_space(Space::from_number(run.project_number));
    let run = RunId::from_counter(run.run_id);
    let v1::ListArtifactsResponse { artifacts: all, evicted } =
        list_artifacts(coordinators, run).await?;
    if let Some(gone) = evicted.iter().find(|it| name.is_none_or(|name| name == *it)) {
        let hint = match name.is_none() && !all.is_empty() {
            true => "download the remaining artifacts by name, or run the workflow again",
            false => "run the workflow again",
        };
        return Err(Failure::Farm(anyhow::anyhow!("{}\n  hint: {hint}", evicted_message(gone))));
    }
    let wanted: Vec<&v1::Artifact> =
        all.iter().filter(|artifact| name.is_none_or(|name| name == artifact.name)).collect();
    if let (Some(name), true) = (name, wanted.is_empty()) {
        let names: Vec<_> = all.iter().map(|artifact| clean(&artifact.name)).collect();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        return Err(Failure::usage(format!(
            "artifact `{name}` not found in {run}; available artifacts: {names}"
        )));
    }
    if !wanted.is_empty() {
        let made = create_download_dir(dir)
            .with_context(|| format!("cannot create the artifact directory `{}`", dir.display()));
        made.map_err(Failure::from_user_path)?;
    }
    if name.is_none() {
        wanted.iter().try_for_each(|it| check_unrequested_name(dir, &it.name))?;
    }
    let mut fetched = Vec::new();
    for artifact in wanted {
        let dest = dir.join(artifact_dir_name(&artifact.name)?);
        let what = format!("cannot download artifact `{}`", clean(&artifact.name));
        let written = download_tree(blobs, artifact, dest.clone(), name.is_some()).await;
        let other_files = written.map_err(|it| download_failure(it, what))?;
        let v1::Artifact { name, files, bytes, .. } = artifact.clone();
        fetched.push(DownloadedArtifact {
            name,
            dir: dest.display().to_string(),
            files,
            bytes,
            other_files,
        });
    }
    Ok(fetched)
}

fn evicted_message(name: &str) -> String {
    format!("artifact `{}` is no longer available: it was evicted to free disk space", clean(name))
}

/// Creates the download directory. A new directory inside a Git checkout gets a `.gitignore`, so
/// that the next run's source snapshot does not include the artifacts.
fn create_download_dir(dir: &Path) -> std::io::Result<()> {
    let dir = &PathBuf::from_iter(dir.components());
    dir.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    if std::fs::create_dir(dir).is_err() {
        return std::fs::create_dir_all(dir);
    }
    if repository_root(&dir.canonicalize()?).is_some() {
        std::fs::write(dir.join(".gitignore"), "*\n")?;
        output::eprint_wrapped(format!(
            "note: created `{}` with a `.gitignore` so that Git ignores it\n",
            dir.display()
        ));
    }
    Ok(())
}

/// Rejects an artifact whose directory would overwrite tracked files or could be read as
/// configuration, such as `.cargo`.
///
/// The check applies to artifacts that the user did not request by name. The job chooses the name,
/// and the job may be untrusted.
fn check_unrequested_name(dir: &Path, name: &str) -> Result<(), Failure> {
    let Ok(dir) = dir.canonicalize() else { return Ok(()) };
    let home = || std::env::home_dir()?.canonicalize().ok();
    let has_settings = dir.join(".git").exists() || home().as_ref() == Some(&dir);
    let tracked = || git(&dir, &["--literal-pathspecs", "ls-files", "--", name]);
    let what = match name.starts_with('.') && has_settings {
        true => "create a hidden directory that programs may read as configuration",
        false if tracked().is_some_and(|it| !it.is_empty()) => "overwrite files that Git tracks",
        false => return Ok(()),
    };
    Err(Failure::usage(format!(
        "downloading artifact `{}` would {what}\n  \
         hint: choose another directory, or pass the artifact's name to `stead artifacts get`",
        clean(name)
    )))
}

/// An existing path prevents a download. A download overwrites only files.
#[derive(Debug, thiserror::Error)]
enum PathConflict {
    #[error("`{}` already exists and cannot be replaced\n  \
         hint: move it, or choose another directory", clean(&.0.to_string_lossy()))]
    Other(PathBuf),
    #[error("the destination `{}` is a Git repository\n  \
         hint: choose another directory, remove this one if an earlier download created it, or \
         pass the artifact's name to `stead artifacts get`", clean(&.0.to_string_lossy()))]
    Checkout(PathBuf),
}

/// Converts an error from [`download_tree`] into a usage error or a farm error.
pub(crate) fn download_failure(error: anyhow::Error, what: String) -> Failure {
    let whose = if error.is::<PathConflict>() { Failure::Usage } else { Failure::Farm };
    whose(error.context(what))
}

/// Downloads the artifact into `dest`, and returns the number of unrelated files in `dest`.
///
/// Fails if the download would write into a Git repository at or below `dest`, unless the user
/// requested the artifact by name (`is_named`).
pub(crate) async fn download_tree(
    blobs: &Blobs,
    artifact: &v1::Artifact,
    dest: PathBuf,
    is_named: bool,
) -> anyhow::Result<u64> {
    let root: Digest = artifact.root_digest.parse()?;
    let (store, _passing) = match blobs {
        Blobs::Local(store) => (store.clone(), None),
        Blobs::Tiered { local, .. } => {
            retry_blob_operation(FIRST_RESPONSE_TIMEOUT, || blobs.fetch_tree(&root)).await?;
            (local.clone(), None)
        }
        Blobs::Remote(remote) => {
            let folder = StagingDir(tempfile::tempdir_in(staging_location(artifact.bytes, &dest))?);
            let options = StoreOptions { bytes_max: STAGING_BYTES_MAX, durable: false };
            // Put the store in a subdirectory. A store re-creates its own directory when that is
            // missing, so a late write could otherwise bring back the deleted temporary directory.
            let local = Store::open(&folder.0.path().join("cas"), options)?;
            let tiered = Blobs::Tiered { local: local.clone(), remote: remote.resuming() };
            retry_blob_operation(FIRST_RESPONSE_TIMEOUT, || tiered.fetch_tree(&root)).await?;
            (local, Some(folder))
        }
    };
    let write = move || {
        let checkout = |path: PathBuf| {
            (!is_named && path.join(".git").exists()).then_some(PathConflict::Checkout(path))
        };
        let file = dest.is_file().then(|| PathConflict::Other(dest.clone()));
        let (mut own, mut in_the_way) = (0, file.or_else(|| checkout(dest.clone())));
        tree::load(&store, &root)?.visit(&mut |path, entry| {
            let path = dest.join(path);
            let found = if matches!(entry, Entry::Directory(_)) {
                checkout(path)
            } else {
                own += 1;
                path.symlink_metadata()
                    .is_ok_and(|it| it.is_dir())
                    .then_some(PathConflict::Other(path))
            };
            in_the_way = in_the_way.take().or(found);
        });
        in_the_way.map_or(Ok(()), Err)?;
        tree::materialize(&store, &root, &dest, &Materialize::WRITABLE)?;
        Ok(count_files(&dest)?.saturating_sub(own))
    };
    blocking(write).await?
}

/// A temporary directory whose deletion is retried, because the threads of an aborted transfer may
/// still be writing to it.
struct StagingDir(tempfile::TempDir);

impl Drop for StagingDir {
    fn drop(&mut self) {
        let _ = (0..REMOVE_ATTEMPTS_MAX).any(|_| std::fs::remove_dir_all(self.0.path()).is_ok());
    }
}

/// Chooses where to stage a download of size `bytes`. Uses the parent of `dest` if the system's
/// temporary directory is short of space.
fn staging_location(bytes: u64, dest: &Path) -> PathBuf {
    let free = |dir: &Path| {
        let disk = nix::sys::statvfs::statvfs(dir);
        disk.map_or(0, |disk| disk.blocks_available().saturating_mul(disk.fragment_size()))
    };
    let usual = std::env::temp_dir();
    let beside = dest.parent().filter(|it| free(&usual) / 2 <= bytes && free(it) > free(&usual));
    beside.map_or(usual, Path::to_owned)
}

fn count_files(dir: &Path) -> std::io::Result<u64> {
    let mut all = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        all += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(all)
}

/// Validates an artifact's name for use as a directory name.
///
/// A job chooses the name. The name must not escape the download directory, and must not be `.git`,
/// which would let the job install Git hooks.
pub fn artifact_dir_name(name: &str) -> Result<&Path, Failure> {
    let path = Path::new(name);
    let mut parts = path.components();
    match (parts.next(), parts.next()) {
        (Some(Component::Normal(_)), None)
            if !name.contains('/') && !name.eq_ignore_ascii_case(".git") =>
        {
            Ok(path)
        }
        _ => Err(Failure::Farm(anyhow::anyhow!(
            "cannot download artifact `{}`: its name is not allowed as a directory name",
            clean(name)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_artifact_name_are_not_printed() {
        let (name, dir) = ("a\x07".to_owned(), "out/a\x07".to_owned());
        let fetched = DownloadedArtifact { name, dir, files: 1, bytes: 2, other_files: 0 };
        assert_eq!(fetched.to_string(), "artifact a : 1 file, 2 B in out/a ");
    }

    #[test]
    fn artifact_name_cannot_escape_download_directory() {
        for name in ["dist", "a b", "..x"] {
            assert!(artifact_dir_name(name).is_ok(), "{name}");
        }
        for name in ["", ".", "..", "/etc", "a/b", "../x", "a/", ".git", ".Git"] {
            assert!(artifact_dir_name(name).is_err(), "{name}");
        }
    }
}
