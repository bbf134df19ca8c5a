//! The artifact API for GitHub's clients.
//!
//! Clients upload and download zip archives. The farm stores each artifact as a directory tree, so
//! third-party actions and the built-in artifact actions see the same artifacts. Each download
//! builds a new zip archive, so the API reports no archive digest. A deleted artifact stays as an
//! artifact without files, which listings omit.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde_json::{Value, json};
use steading_base::blocking;
use steading_cas::Blobs;
use steading_cas::tree::{self, Folder, TreeSummary};
use steading_model::{Digest, DigestFunction};
use steading_proto::v1;
use tonic::Code;

use super::answer::{Body, Refusal, json as answer, on_disk, open_upload, whole};
use super::caches::{AWAY_MAX, Found, local};
use super::{Job, Results, zipped};

/// Prefix of the version string of an artifact upload. It distinguishes artifact uploads from cache
/// uploads, whose versions never have this prefix.
const KIND: &str = "artifact ";

/// MIME type of a zipped artifact. An upload of any other type is stored as a single file.
const ARCHIVE: &str = "application/zip";

/// Derives an artifact's numeric ID from its name and content, so a replaced artifact gets a new
/// ID.
pub(crate) fn id_of(artifact: &v1::Artifact) -> u32 {
    let hash = blake3::hash(format!("{}\n{}", artifact.name, artifact.root_digest).as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    // Keep the ID nonzero, and positive when read as a signed 32-bit integer.
    (u32::from_le_bytes([a, b, c, d]) >> 1).max(1)
}

/// Builds the artifact record for a directory tree.
pub(crate) fn artifact_of(name: &str, taken: &TreeSummary) -> v1::Artifact {
    let TreeSummary { root, files, bytes, .. } = *taken;
    v1::Artifact { name: name.to_owned(), root_digest: root.to_string(), files, bytes }
}

/// Handles a call to `ArtifactService`. `url` turns a path on this server into a URL signed with
/// the job's secret.
pub(super) async fn to(
    results: &Results,
    job: &Arc<Job>,
    method: &str,
    request: Request<Incoming>,
    url: impl Fn(&str) -> String,
) -> Result<Response<Body>, Refusal> {
    let asked: Value =
        serde_json::from_slice(&whole(request).await?).map_err(Refusal::unreadable)?;
    let text = |name: &str| asked[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let named = || text("name").ok_or_else(|| Refusal::invalid("missing field `name`"));
    let told = match method {
        "CreateArtifact" => {
            let kind = text("mime_type").unwrap_or_else(|| ARCHIVE.to_owned());
            let name = named()?;
            let is_it = |known: &(String, String)| known.0 == name && known.1.starts_with(KIND);
            if job.uploads.lock().values().any(|upload| is_it(&upload.name)) {
                return Err(Refusal::taken(&format!(
                    "this job is already uploading artifact `{name}`"
                )));
            }
            let number = results.open(job, (name, format!("{KIND}{kind}"))).await?;
            json!({"ok": true, "signed_upload_url": url(&format!("blobs/{number}"))})
        }
        "FinalizeArtifact" => {
            let (results, of, name) = (results.clone(), Arc::clone(job), named()?);
            let what = format!("keep the artifact {name}");
            let work = async move { results.keep(&of, &name).await.map(Some) };
            let kept = job.once(what, work).await?;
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
                    "workflow_run_backend_id": asked["workflow_run_backend_id"],
                    "workflow_job_run_backend_id": asked["workflow_job_run_backend_id"],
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
            let work = async move { results.fetch(&of, &name).await.map(Some) };
            let found = job.once(what, work).await?;
            json!({"signed_url": found.map(|found| url(&found.path))})
        }
        "DeleteArtifact" => {
            let artifact = results.artifact(job, &named()?).await?;
            let nothing = TreeSummary { files: 0, bytes: 0, ..Results::nothing(job).await? };
            results.record(job, &artifact.name, &nothing, true).await?;
            json!({"ok": true, "artifact_id": id_of(&artifact).to_string()})
        }
        _ => return Err(Refusal::not_found(&format!("method `{method}` is not supported"))),
    };
    Ok(answer(StatusCode::OK, &told))
}

impl Results {
    async fn artifacts(&self, job: &Job) -> Result<Vec<v1::Artifact>, Refusal> {
        let request = v1::ListRunArtifactsRequest { lease: Some(job.lease) };
        let list = self.0.agents.call_for(AWAY_MAX, &request, async |mut client, request| {
            client.list_run_artifacts(request).await
        });
        let listed = list.await;
        Ok(listed.map_err(|status| Refusal::unavailable(status.message()))?.artifacts)
    }

    async fn artifact(&self, job: &Job, name: &str) -> Result<v1::Artifact, Refusal> {
        let found = self.artifacts(job).await?.into_iter().find(|one| one.name == name);
        found.ok_or_else(|| Refusal::not_found(&format!("artifact `{name}` not found in this run")))
    }

    /// Stores the newest completed upload with this name as an artifact. The `key` of the result is
    /// the artifact ID.
    async fn keep(&self, job: &Arc<Job>, name: &str) -> Result<Found, Refusal> {
        let number = job.last_upload(|upload| {
            upload.name.0 == name && upload.name.1.starts_with(KIND) && upload.size().is_some()
        });
        let Some(number) = number else {
            // No upload is open, so this may be a retry of a request that has already succeeded.
            let is_it = |_, saved: &(String, String)| saved.0 == name && saved.1.starts_with(KIND);
            if job.saved(is_it).is_none() {
                return Err(Refusal::invalid(&format!(
                    "no completed upload found for artifact `{name}`"
                )));
            }
            let id = id_of(&self.artifact(job, name).await?);
            return Ok(Found { key: id.to_string(), path: String::new() });
        };
        let upload = open_upload(job, number)?;
        // Pin the new blobs. Nothing refers to them yet, so the store could evict them.
        let blobs = job.blobs.keeping();
        let store = local(&blobs)?.clone();
        let content = upload.join(&store).await.map_err(Refusal::unavailable)?;
        let (called, is_archive) = (name.to_owned(), upload.name.1 == format!("{KIND}{ARCHIVE}"));
        let take = move || match is_archive {
            true => {
                let archive = store.open_blob(DigestFunction::Blake3, &content)?;
                zipped::unpack(
                    &store,
                    archive.ok_or_else(|| {
                        anyhow::anyhow!(
                            "the uploaded archive is missing from the agent's blob store"
                        )
                    })?,
                )
            }
            false => zipped::one_file(&store, &called, content),
        };
        let taken = blocking(take).await.map_err(Refusal::unavailable)?;
        let taken = taken.map_err(|error| {
            Refusal::invalid(&format!("cannot store artifact `{name}`: {error:#}"))
        })?;
        blobs.insisting().upload_tree(&taken.root).await.map_err(Refusal::unavailable)?;
        let kept = self.record(job, name, &taken, false).await?;
        job.note_saved(number, &upload);
        Ok(Found { key: id_of(&kept).to_string(), path: String::new() })
    }

    async fn record(
        &self,
        job: &Job,
        name: &str,
        taken: &TreeSummary,
        overwrite: bool,
    ) -> Result<v1::Artifact, Refusal> {
        let artifact = artifact_of(name, taken);
        let request = v1::RecordArtifactRequest {
            lease: Some(job.lease),
            artifact: Some(artifact.clone()),
            overwrite: Some(overwrite),
        };
        let record = self.0.agents.call_for(AWAY_MAX, &request, async |mut client, request| {
            client.record_artifact(request).await
        });
        match record.await {
            Ok(_) => Ok(artifact),
            Err(status) if status.code() == Code::AlreadyExists => Err(Refusal::taken(&format!(
                "an artifact with the name `{name}` already exists in this run"
            ))),
            Err(status) if status.code() == Code::InvalidArgument => {
                Err(Refusal::invalid(status.message()))
            }
            Err(status) => Err(Refusal::unavailable(status.message())),
        }
    }

    /// Stores an empty tree, which represents a deleted artifact.
    async fn nothing(job: &Job) -> Result<TreeSummary, Refusal> {
        let store = local(&job.blobs)?.clone();
        let saved = on_disk(move || tree::save(&store, &Folder::default())).await?;
        job.blobs.upload_tree(&saved.root).await.map_err(Refusal::unavailable)?;
        Ok(saved)
    }

    /// Zips an artifact and registers the archive for download.
    async fn fetch(&self, job: &Job, name: &str) -> Result<Found, Refusal> {
        let artifact = self.artifact(job, name).await?;
        let root: Digest = artifact.root_digest.parse().map_err(Refusal::unavailable)?;
        let blobs = job.blobs.keeping();
        let content = self.pack(&blobs, &root).await.map_err(Refusal::unavailable)?;
        let pin = blobs.ensure_local(&[content]).await.map_err(Refusal::unavailable)?;
        // Clients recognize an archive by its `.zip` suffix.
        let path = format!("blobs/{}.zip", job.note_download(content, pin));
        Ok(Found { key: artifact.name, path })
    }

    /// Zips the tree `root` into the local store, where `blobs` pins the archive. Returns the
    /// archive's digest.
    pub(crate) async fn pack(&self, blobs: &Blobs, root: &Digest) -> anyhow::Result<Digest> {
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
            zipped::pack(&store, &root, &scratch)
        };
        blocking(pack).await?
    }
}
