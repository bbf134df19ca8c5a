//! The artifact API for GitHub's clients.
//!
//! Clients upload and download zip archives. The farm stores each artifact as a directory tree, so
//! third-party actions and the built-in artifact actions see the same artifacts. Each download
//! builds a new zip archive, so the API reports no archive digest. Deleting an artifact replaces it
//! with an empty one, and listings omit empty artifacts.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Request};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use steading_base::blocking;
use steading_cas::Blobs;
use steading_cas::tree::{self, Directory, TreeSummary};
use steading_model::{Digest, DigestFunction};
use steading_proto::v1;
use tonic::Code;

use super::caches::{COORDINATOR_RETRY_PERIOD, FoundEntry, local};
use super::caller::Caller;
use super::http_helpers::{ApiError, on_disk, open_upload, read_body};
use super::{RegisteredJob, RuntimeApi, zip_archive};

/// Prefix of the version string of an artifact upload. It distinguishes artifact uploads from cache
/// uploads, whose versions never have this prefix.
const VERSION_PREFIX: &str = "artifact ";

/// MIME type of a zipped artifact. An upload of any other type is stored as a single file.
const ZIP_MIME_TYPE: &str = "application/zip";

/// Derives an artifact's numeric ID from its name and content, so a replaced artifact gets a new
/// ID.
pub(crate) fn id_of(artifact: &v1::Artifact) -> u32 {
    let hash = blake3::hash(format!("{}\n{}", artifact.name, artifact.root_digest).as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    // Keep the ID nonzero, and positive when read as a signed 32-bit integer.
    (u32::from_le_bytes([a, b, c, d]) >> 1).max(1)
}

/// Builds the artifact record for a directory tree.
pub(crate) fn artifact_of(name: &str, summary: &TreeSummary) -> v1::Artifact {
    let TreeSummary { root, files, bytes, .. } = *summary;
    v1::Artifact { name: name.to_owned(), root_digest: root.to_string(), files, bytes }
}

/// Handles a call to `ArtifactService`, or forwards it if a forge stores the job's artifacts.
pub(super) async fn call(
    caller: Caller,
    Path(method): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let Caller { api: results, job, .. } = &caller;
    let forge = job.forge.lock().clone();
    if let Some(forge) = forge {
        let _turn = job.forward_permits.acquire().await;
        return forge.forward(&method, request).await;
    }
    let body = read_body(request.into_body()).await?;
    let body: Value = serde_json::from_slice(&body).map_err(ApiError::unreadable)?;
    let text = |name: &str| body[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let named = || text("name").ok_or_else(|| ApiError::invalid("missing field `name`"));
    let response = match method.as_str() {
        "CreateArtifact" => {
            let kind = text("mime_type").unwrap_or_else(|| ZIP_MIME_TYPE.to_owned());
            let name = named()?;
            let is_this_artifact =
                |known: &(String, String)| known.0 == name && known.1.starts_with(VERSION_PREFIX);
            if job.uploads.lock().values().any(|upload| is_this_artifact(&upload.name)) {
                return Err(ApiError::already_exists(&format!(
                    "this job is already uploading artifact `{name}`"
                )));
            }
            let number = results.open(job, (name, format!("{VERSION_PREFIX}{kind}"))).await?;
            json!({"ok": true, "signed_upload_url": caller.signed_url(&format!("blobs/{number}"))})
        }
        "FinalizeArtifact" => {
            let (results, of, name) = (results.clone(), Arc::clone(job), named()?);
            let what = format!("keep the artifact {name}");
            let work = async move { results.finalize_artifact(&of, &name).await.map(Some) };
            let kept = job.run_deduplicated(what, work).await?;
            json!({"ok": true, "artifact_id": kept.map(|kept| kept.key)})
        }
        "ListArtifacts" => {
            let (name, id) = (text("name_filter"), text("id_filter"));
            let wanted = |one: &v1::Artifact| {
                name.as_ref().is_none_or(|name| *name == one.name)
                    && id.as_ref().is_none_or(|id| *id == id_of(one).to_string())
            };
            let found = results.artifacts(job).await?.into_iter().filter(wanted);
            let found = found.map(|one| {
                json!({
                    "workflow_run_backend_id": body["workflow_run_backend_id"],
                    "workflow_job_run_backend_id": body["workflow_job_run_backend_id"],
                    "database_id": id_of(&one).to_string(),
                    "name": one.name,
                    "size": one.bytes.to_string(),
                })
            });
            json!({"artifacts": found.collect::<Vec<_>>()})
        }
        "GetSignedArtifactURL" => {
            let (results, of, name) = (results.clone(), Arc::clone(job), named()?);
            let what = format!("pack the artifact {name}");
            let work = async move { results.prepare_artifact_download(&of, &name).await.map(Some) };
            let found = job.run_deduplicated(what, work).await?;
            json!({"signed_url": found.map(|found| caller.signed_url(&found.path))})
        }
        "DeleteArtifact" => {
            let artifact = results.artifact(job, &named()?).await?;
            let nothing = TreeSummary { files: 0, bytes: 0, ..RuntimeApi::empty_tree(job).await? };
            results.record_artifact(job, &artifact.name, &nothing, true).await?;
            json!({"ok": true, "artifact_id": id_of(&artifact).to_string()})
        }
        _ => return Err(ApiError::not_found(&format!("method `{method}` is not supported"))),
    };
    Ok(Json(response).into_response())
}

impl RuntimeApi {
    async fn artifacts(&self, job: &RegisteredJob) -> Result<Vec<v1::Artifact>, ApiError> {
        let request = v1::ListRunArtifactsRequest { lease: Some(job.lease) };
        let list = self.0.agents.call_for(
            COORDINATOR_RETRY_PERIOD,
            &request,
            async |mut client, request| client.list_run_artifacts(request).await,
        );
        let listed = list.await;
        Ok(listed.map_err(|status| ApiError::unavailable(status.message()))?.artifacts)
    }

    async fn artifact(&self, job: &RegisteredJob, name: &str) -> Result<v1::Artifact, ApiError> {
        let found = self.artifacts(job).await?.into_iter().find(|one| one.name == name);
        found
            .ok_or_else(|| ApiError::not_found(&format!("artifact `{name}` not found in this run")))
    }

    /// Stores the newest completed upload with this name as an artifact. The `key` of the result is
    /// the artifact ID.
    async fn finalize_artifact(
        &self,
        job: &Arc<RegisteredJob>,
        name: &str,
    ) -> Result<FoundEntry, ApiError> {
        let number = job.last_upload(|upload| {
            upload.name.0 == name
                && upload.name.1.starts_with(VERSION_PREFIX)
                && upload.size().is_some()
        });
        let Some(number) = number else {
            // No upload is open, so this may be a retry of a request that has already succeeded.
            let is_this_artifact = |_, saved: &(String, String)| {
                saved.0 == name && saved.1.starts_with(VERSION_PREFIX)
            };
            if job.saved(is_this_artifact).is_none() {
                return Err(ApiError::invalid(&format!(
                    "no completed upload found for artifact `{name}`"
                )));
            }
            let id = id_of(&self.artifact(job, name).await?);
            return Ok(FoundEntry { key: id.to_string(), path: String::new() });
        };
        let upload = open_upload(job, number)?;
        // Pin the new blobs. Nothing refers to them yet, so the store could evict them.
        let blobs = job.blobs.pinning();
        let store = local(&blobs)?.clone();
        let content = upload.write_to_store(&store).await.map_err(ApiError::unavailable)?;
        let (called, is_archive) =
            (name.to_owned(), upload.name.1 == format!("{VERSION_PREFIX}{ZIP_MIME_TYPE}"));
        let take = move || match is_archive {
            true => {
                let archive = store.open_blob(DigestFunction::Blake3, &content)?;
                zip_archive::unpack(
                    &store,
                    archive.ok_or_else(|| {
                        anyhow::anyhow!(
                            "the uploaded archive is missing from the agent's blob store"
                        )
                    })?,
                )
            }
            false => zip_archive::single_file_tree(&store, &called, content),
        };
        let summary = blocking(take).await.map_err(ApiError::unavailable)?;
        let summary = summary.map_err(|error| {
            ApiError::invalid(&format!("cannot store artifact `{name}`: {error:#}"))
        })?;
        blobs
            .outlasting_outages()
            .upload_tree(&summary.root)
            .await
            .map_err(ApiError::unavailable)?;
        let kept = self.record_artifact(job, name, &summary, false).await?;
        job.mark_saved(number, &upload);
        Ok(FoundEntry { key: id_of(&kept).to_string(), path: String::new() })
    }

    async fn record_artifact(
        &self,
        job: &RegisteredJob,
        name: &str,
        summary: &TreeSummary,
        overwrite: bool,
    ) -> Result<v1::Artifact, ApiError> {
        let artifact = artifact_of(name, summary);
        let request = v1::RecordArtifactRequest {
            lease: Some(job.lease),
            artifact: Some(artifact.clone()),
            overwrite: Some(overwrite),
        };
        let record = self.0.agents.call_for(
            COORDINATOR_RETRY_PERIOD,
            &request,
            async |mut client, request| client.record_artifact(request).await,
        );
        match record.await {
            Ok(_) => Ok(artifact),
            Err(status) if status.code() == Code::AlreadyExists => Err(ApiError::already_exists(
                &format!("an artifact with the name `{name}` already exists in this run"),
            )),
            Err(status) if status.code() == Code::InvalidArgument => {
                Err(ApiError::invalid(status.message()))
            }
            Err(status) => Err(ApiError::unavailable(status.message())),
        }
    }

    /// Stores an empty tree, which represents a deleted artifact.
    async fn empty_tree(job: &RegisteredJob) -> Result<TreeSummary, ApiError> {
        let store = local(&job.blobs)?.clone();
        let saved = on_disk(move || tree::save(&store, &Directory::default())).await?;
        job.blobs.upload_tree(&saved.root).await.map_err(ApiError::unavailable)?;
        Ok(saved)
    }

    /// Zips an artifact and registers the archive for download.
    async fn prepare_artifact_download(
        &self,
        job: &RegisteredJob,
        name: &str,
    ) -> Result<FoundEntry, ApiError> {
        let artifact = self.artifact(job, name).await?;
        let root: Digest = artifact.root_digest.parse().map_err(ApiError::unavailable)?;
        let blobs = job.blobs.pinning();
        let content = self.zip_tree(&blobs, &root).await.map_err(ApiError::unavailable)?;
        let pin = blobs.ensure_local(&[content]).await.map_err(ApiError::unavailable)?;
        // Clients recognize an archive by its `.zip` suffix.
        let path = format!("blobs/{}.zip", job.register_download(content, pin));
        Ok(FoundEntry { key: artifact.name, path })
    }

    /// Zips the tree `root` into the local store, where `blobs` pins the archive. Returns the
    /// archive's digest.
    pub(crate) async fn zip_tree(&self, blobs: &Blobs, root: &Digest) -> anyhow::Result<Digest> {
        let _tree = blobs.fetch_tree(root).await?;
        let store = blobs
            .local()
            .cloned()
            .ok_or_else(|| anyhow::anyhow!("this agent has no local blob store"))?;
        let (root, scratch) = (*root, self.0.scratch.clone());
        // Build one archive at a time, because each needs as much disk space as its files.
        let _place = self.0.packing.lock().await;
        let pack = move || {
            std::fs::create_dir_all(&scratch)?;
            zip_archive::pack(&store, &root, &scratch)
        };
        blocking(pack).await?
    }
}
