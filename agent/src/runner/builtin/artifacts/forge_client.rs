//! Stores the artifacts of Forgejo and Gitea jobs on their Git server, the forge. Each job of such
//! a workflow is a separate run on the farm, so only the forge can share artifacts between them.
//!
//! This client speaks version 4 of GitHub's artifact protocol. GitHub's own actions cannot be used,
//! because they refuse to run against any server but GitHub's.

use std::io::{Read as _, Seek as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use steading_base::{Backoff, blocking};
use steading_cas::Blobs;
use steading_cas::tree::TreeSummary;
use steading_model::DigestFunction;
use steading_proto::forge::{ForgeError, Method, RequestBuilder, request, send_json};
use steading_proto::v1;

use crate::actions::runtime_api::{FORGE_TOKEN, artifact_of, zip_archive};
use crate::runner::state::JobState;

const SERVICE: &str = "twirp/github.actions.results.api.v1.ArtifactService";

/// Prefix of the placeholder digest for an artifact that is stored on the forge. The forge's
/// artifact ID follows it.
pub(super) const FORGE_ID_PREFIX: &str = "forge:";

/// Upload block size in bytes, the same as in GitHub's client.
const BLOCK_BYTES: u64 = 8 << 20;
const ARCHIVE_BYTES_MAX: u64 = 10 << 30;

/// Timeout for an API call. `TRANSFER_TIMEOUT` applies to uploading a block or downloading an
/// archive.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Maximum number of attempts for a call while the forge is unavailable, and the delays
/// between them.
const TRIES_MAX: u32 = 7;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));

pub(super) struct ForgeArtifacts {
    server: String,
    token: String,
    run: String,
    scratch: std::path::PathBuf,
}

impl ForgeArtifacts {
    /// Returns a client for the job's forge, or `None` if the job does not come from a forge's CI.
    pub(super) fn of(state: &JobState<'_>) -> Option<Self> {
        Some(Self {
            server: state.spec.kind().bridge()?.server.clone(),
            token: state.secrets.named(FORGE_TOKEN)?,
            run: state.github_member("run_id")?,
            scratch: state.workspace.root().to_owned(),
        })
    }

    pub(super) async fn list(&self) -> Result<Vec<v1::Artifact>, ForgeError> {
        let listed = match self.call("ListArtifacts", json!({})).await {
            // Older forge versions return 404 if the run has no artifacts.
            Err(error) if error.status() == Some(404) => Value::Null,
            listed => listed?,
        };
        let all = listed["artifacts"].as_array().into_iter().flatten();
        let named =
            all.filter_map(|it| Some(forge_artifact(it["name"].as_str()?, &it["databaseId"])));
        // Drop names that are unsafe to use as a directory name.
        Ok(named
            .filter(|it| !it.name.contains('/') && !matches!(&*it.name, "" | "." | ".."))
            .collect())
    }

    /// Uploads an artifact. If `replaces` is true, first deletes an existing artifact with the same
    /// name. An artifact without files is not uploaded, but the deletion still happens.
    pub(super) async fn put(
        &self,
        blobs: &Blobs,
        (name, summary): (&str, &TreeSummary),
        replaces: bool,
    ) -> anyhow::Result<v1::Artifact> {
        if self.list().await?.iter().any(|it| it.name == name) {
            anyhow::ensure!(
                replaces,
                "an artifact with this name already exists in this run; use a unique name or set \
                 `overwrite: true`"
            );
            self.call("DeleteArtifact", json!({"name": name})).await?;
        }
        if summary.files == 0 {
            return Ok(artifact_of(name, summary));
        }
        let store = blobs.local().cloned().context("this agent has no local blob store")?;
        let (root, scratch) = (summary.root, self.scratch.clone());
        let pack = move || {
            let digest = zip_archive::pack(&store, &root, &scratch)?;
            let file = store.open_blob(DigestFunction::Blake3, &digest)?;
            anyhow::Ok((
                file.context("the archive is missing from the agent's blob store")?,
                digest.size,
            ))
        };
        let (mut archive, size) = blocking(pack).await??;
        let made = self.call("CreateArtifact", json!({"name": name, "version": 4})).await?;
        let url = made["signedUploadUrl"].as_str().context("the forge returned no upload URL")?;
        // Use a random block ID prefix, because Forgejo stores the blocks of all of a run's
        // artifacts in one directory.
        let own = steading_base::random();
        let (mut hash, mut list) = (Sha256::new(), String::new());
        for number in 0..size.div_ceil(BLOCK_BYTES) {
            let read = move || {
                let mut block = Vec::new();
                (&mut archive).take(BLOCK_BYTES).read_to_end(&mut block)?;
                hash.update(&block);
                anyhow::Ok((archive, hash, bytes::Bytes::from(block)))
            };
            let block;
            (archive, hash, block) = blocking(read).await??;
            // The ID has 30 digits, so its base64 form has no padding or other characters that need
            // URL escaping.
            let id = BASE64_STANDARD.encode(format!("{own:021}{number:09}"));
            upload(&format!("{url}&comp=block&blockid={id}"), block).await?;
            list += &format!("<Latest>{id}</Latest>");
        }
        upload(&format!("{url}&comp=blocklist"), format!("<BlockList>{list}</BlockList>").into())
            .await?;
        let hash = format!("sha256:{}", hex::encode(hash.finalize()));
        let whole = json!({"name": name, "size": size.to_string(), "hash": hash});
        Ok(forge_artifact(name, &self.call("FinalizeArtifact", whole).await?["artifactId"]))
    }

    /// Downloads an artifact into the local store, and returns a record that refers to the stored
    /// tree.
    pub(super) async fn download(&self, blobs: &Blobs, name: &str) -> anyhow::Result<v1::Artifact> {
        let signed = self.call("GetSignedArtifactURL", json!({"name": name})).await?;
        let url = signed["signedUrl"].as_str().context("the forge returned no download URL")?;
        let got = request(Method::GET, url)?.timeout(TRANSFER_TIMEOUT).send().await;
        let mut got = got.and_then(|it| it.error_for_status()).map_err(|it| it.without_url())?;
        let (mut archive, mut size) = (tempfile::tempfile_in(&self.scratch)?, 0);
        while let Some(bytes) = got.chunk().await.map_err(|it| it.without_url())? {
            size += bytes.len() as u64;
            anyhow::ensure!(
                size <= ARCHIVE_BYTES_MAX,
                "the archive exceeds {ARCHIVE_BYTES_MAX} bytes"
            );
            archive = blocking(move || archive.write_all(&bytes).map(|()| archive)).await??;
        }
        archive.rewind()?;
        let store = blobs.local().cloned().context("this agent has no local blob store")?;
        Ok(artifact_of(name, &blocking(move || zip_archive::unpack(&store, archive)).await??))
    }

    async fn call(&self, method: &str, mut body: Value) -> Result<Value, ForgeError> {
        body["workflow_run_backend_id"] = self.run.clone().into();
        let url = format!("{}/{SERVICE}/{method}", self.server);
        // Finalizing needs the longer timeout, because the forge copies the whole artifact.
        let time = if method == "FinalizeArtifact" { TRANSFER_TIMEOUT } else { CALL_TIMEOUT };
        with_retries(
            || Ok(request(Method::POST, &url)?.timeout(time).bearer_auth(&self.token).json(&body)),
            send_json,
        )
        .await
    }
}

fn forge_artifact(name: &str, number: &Value) -> v1::Artifact {
    let root_digest = format!("{FORGE_ID_PREFIX}{}", number.as_str().unwrap_or_default());
    v1::Artifact { name: name.to_owned(), root_digest, ..v1::Artifact::default() }
}

async fn upload(url: &str, bytes: bytes::Bytes) -> Result<(), ForgeError> {
    let put = || Ok(request(Method::PUT, url)?.timeout(TRANSFER_TIMEOUT).body(bytes.clone()));
    with_retries(put, send_json::<Value>).await.map(drop)
}

async fn with_retries<T, F: Future<Output = Result<T, ForgeError>>>(
    make: impl Fn() -> Result<RequestBuilder, ForgeError>,
    call: impl Fn(RequestBuilder) -> F,
) -> Result<T, ForgeError> {
    for tries in 0..TRIES_MAX - 1 {
        match call(make()?).await {
            Err(error) if error.is_transient() => tokio::time::sleep(BACKOFF.delay(tries)).await,
            done => return done,
        }
    }
    call(make()?).await
}
