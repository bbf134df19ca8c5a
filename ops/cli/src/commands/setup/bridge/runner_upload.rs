//! Uploads a forge's official runner to the farm.
//!
//! The runner is stored unpacked, as a CAS tree, so that agents can link its files instead of
//! unpacking an archive for each job.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use steading_base::blocking;
use steading_cas::tree::{Patterns, snapshot_dir};
use steading_cas::{Blobs, Store, StoreOptions};
use steading_model::{Digest, Forge};
use steading_proto::v1;

use crate::client::coordinators::{Coordinators, retry_blob_operation};
use crate::client::errors_and_retries::FIRST_RESPONSE_TIMEOUT;
use crate::ui::exit::Failure;

/// Selects all files except the credentials, logs and job workspaces that a previously used runner
/// has written to its directory.
const RUNNER_FILE_PATTERNS: [&str; 6] =
    ["**", "!.runner*", "!.credentials*", "!.env", "!_work", "!_diag"];

pub(super) async fn upload(
    farm: &Coordinators,
    project: &str,
    forge: Forge,
    file: &Path,
) -> Result<v1::ForgeRunner, Failure> {
    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    let (from, to) = (file.to_owned(), scratch.path().to_owned());
    let taken =
        blocking(move || snapshot_runner(forge, &from, &to)).await.map_err(anyhow::Error::from)?;
    let (local, root) = taken
        .with_context(|| format!("cannot use `{}` as a runner", file.display()))
        .map_err(Failure::Usage)?;
    let space = crate::commands::setup::projects::open(farm, project).await?.space();
    let blobs = Blobs::Tiered { local, remote: farm.uploads(space.to_string()).resuming() };
    retry_blob_operation(FIRST_RESPONSE_TIMEOUT, || blobs.upload_tree(&root))
        .await
        .context("cannot upload the runner to the farm")?;
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let version = name.trim_start_matches("actions-runner-").trim_end_matches(".tar.gz").to_owned();
    Ok(v1::ForgeRunner { root_digest: root.to_string(), version, since_ms: 0 })
}

/// Unpacks or copies the runner into a new blob store under `scratch`, and returns the store and
/// the tree's digest. Performs blocking I/O.
fn snapshot_runner(forge: Forge, file: &Path, scratch: &Path) -> anyhow::Result<(Store, Digest)> {
    let files = scratch.join("files");
    fs::create_dir(&files)?;
    let folder = if fs::metadata(file)?.is_dir() { file } else { &files };
    if forge != Forge::GitHub {
        let mut start = [0; 2];
        fs::File::open(file)?.read_exact(&mut start)?;
        ensure!(
            [*b"\x7fE", *b"#!"].contains(&start),
            "the file is not an executable; expected the unpacked {forge} runner binary"
        );
        fs::copy(file, files.join("runner"))?;
        fs::set_permissions(files.join("runner"), fs::Permissions::from_mode(0o755))?;
    } else if folder == files {
        let tar = Command::new("tar")
            .arg("-xf")
            .arg(std::path::absolute(file)?)
            .current_dir(&files)
            .output();
        let tar = tar.context("cannot run `tar`")?;
        ensure!(
            tar.status.success(),
            "cannot unpack the archive: {}",
            String::from_utf8_lossy(&tar.stderr).trim()
        );
    }
    ensure!(
        forge != Forge::GitHub || folder.join("bin/Runner.Listener").is_file(),
        "`bin/Runner.Listener` is missing; expected GitHub's `actions-runner-linux-*.tar.gz`"
    );
    let store =
        Store::open(&scratch.join("cas"), StoreOptions { bytes_max: u64::MAX, durable: false })?;
    let root = snapshot_dir(&store, folder, &Patterns::parse(&RUNNER_FILE_PATTERNS)?, None)?.root;
    Ok((store, root))
}
