//! Cache operations that both versions of GitHub's cache protocol share.
//!
//! If another job saves the same key during an upload, the upload still reports success. A later
//! restore finds an entry either way, and some clients would fail the build on an error.

use std::sync::Arc;
use std::time::Duration;

use steading_cas::{Blobs, BlobsError, Store};
use steading_model::Digest;
use steading_proto::v1;
use tonic::{Code, Status};

use super::http_helpers::{ApiError, on_disk, open_upload};
use super::upload::Upload;
use super::{RegisteredJob, RuntimeApi};

/// How long calls are retried while the coordinator is unreachable. This outlasts a leader
/// election. Clients add a few retries of their own, and a cache is not worth a longer wait.
pub(super) const COORDINATOR_RETRY_PERIOD: Duration = Duration::from_secs(10);

/// An entry that is available locally, with the URL path to download it from.
#[derive(Clone, Debug)]
pub(super) struct FoundEntry {
    pub(super) key: String,
    pub(super) path: String,
}

/// Looks up a cache entry by key, restore keys and version. Identical concurrent requests share one
/// lookup.
pub(super) async fn find(
    results: &RuntimeApi,
    job: &Arc<RegisteredJob>,
    keys: (String, Vec<String>, String),
) -> Result<Option<FoundEntry>, ApiError> {
    let (what, results, of) = (format!("find {keys:?}"), results.clone(), Arc::clone(job));
    job.run_deduplicated(what, async move { results.find(&of, keys).await }).await
}

/// Finalizes a cache upload. Identical concurrent requests share one operation.
pub(super) async fn finish(
    results: &RuntimeApi,
    job: &Arc<RegisteredJob>,
    number: u64,
) -> Result<(), ApiError> {
    let (results, of) = (results.clone(), Arc::clone(job));
    let work = async move { results.finish(&of, number).await.map(|()| None) };
    job.run_deduplicated(format!("finish {number}"), work).await.map(drop)
}

impl RuntimeApi {
    /// Looks up a cache entry on the coordinator, and fetches its archive into the local store.
    pub(super) async fn find(
        &self,
        job: &RegisteredJob,
        (key, restore_keys, version): (String, Vec<String>, String),
    ) -> Result<Option<FoundEntry>, ApiError> {
        if !job.mode.reads() {
            return Ok(None);
        }
        let lease = Some(job.lease);
        let mut ask =
            v1::FindCacheRequest { lease, version, key, restore_keys, ..Default::default() };
        loop {
            let Some(entry) = self.query_coordinator(&ask).await? else { return Ok(None) };
            let Ok(digest) = entry.archive_digest.parse::<Digest>() else { return Ok(None) };
            match job.blobs.ensure_local(&[digest]).await {
                Ok(pin) => {
                    let path = format!("blobs/{}", job.register_download(digest, pin));
                    return Ok(Some(FoundEntry { key: entry.key, path }));
                }
                // Report the missing archive in the next lookup. The coordinator then deletes that
                // cache entry, so the loop terminates.
                Err(BlobsError::Missing(_)) => ask.gone_digest = entry.archive_digest,
                Err(error) => return Err(ApiError::unavailable(error)),
            }
        }
    }

    /// Starts a cache upload and returns its ID. Fails if the key already exists.
    pub(super) async fn begin(
        &self,
        job: &RegisteredJob,
        key: String,
        version: String,
    ) -> Result<u64, ApiError> {
        if !job.mode.writes() {
            return Err(ApiError::denied(&format!(
                "the workflow's `cache-mode` is `{}`",
                job.mode
            )));
        }
        let ask = v1::FindCacheRequest {
            lease: Some(job.lease),
            version: version.clone(),
            key: key.clone(),
            taken: true,
            ..Default::default()
        };
        if self.query_coordinator(&ask).await?.is_some() {
            return Err(ApiError::already_exists(&format!(
                "a cache with the key `{key}` already exists"
            )));
        }
        self.open(job, (key, version)).await
    }

    /// Opens an upload and returns its ID.
    pub(super) async fn open(
        &self,
        job: &RegisteredJob,
        name: (String, String),
    ) -> Result<u64, ApiError> {
        let (scratch, room) = (self.0.scratch.clone(), job.upload_quota.clone());
        let upload = on_disk(move || {
            std::fs::create_dir_all(&scratch)?;
            Upload::new(&scratch, room, name)
        });
        Ok(job.register_upload(upload.await?))
    }

    /// Saves a complete upload as a cache entry. If another job saved the same key first, that
    /// entry is kept and this call still succeeds. After a failure, the upload stays open so that
    /// the client can retry.
    pub(super) async fn finish(&self, job: &RegisteredJob, number: u64) -> Result<(), ApiError> {
        let upload = open_upload(job, number)?;
        // Pin the archive. Nothing refers to it yet, so the store could evict it.
        let blobs = job.blobs.pinning();
        let digest = upload.write_to_store(local(&blobs)?).await.map_err(ApiError::unavailable)?;
        blobs.upload(&[digest]).await.map_err(ApiError::unavailable)?;
        let (key, version) = upload.name.clone();
        let entry = v1::CacheEntry {
            key,
            version,
            archive_digest: digest.to_string(),
            bytes: digest.size,
            ..Default::default()
        };
        let request = v1::SaveCacheRequest { lease: Some(job.lease), entry: Some(entry) };
        let save = self.0.agents.call_for(
            COORDINATOR_RETRY_PERIOD,
            &request,
            async |mut client, request| client.save_cache(request).await,
        );
        with_timeout(save).await.map_err(to_api_error)?;
        job.mark_saved(number, &upload);
        Ok(())
    }

    async fn query_coordinator(
        &self,
        ask: &v1::FindCacheRequest,
    ) -> Result<Option<v1::CacheEntry>, ApiError> {
        let find =
            self.0.agents.call_for(COORDINATOR_RETRY_PERIOD, ask, async |mut client, ask| {
                client.find_cache(ask).await
            });
        Ok(with_timeout(find).await.map_err(to_api_error)?.entry)
    }
}

/// Applies a timeout to a cache call. Running without the cache is better than waiting for a hung
/// object store.
async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded("the cache request to the coordinator timed out"));
    tokio::time::timeout(3 * COORDINATOR_RETRY_PERIOD, call).await.unwrap_or_else(late)
}

/// Returns the agent's local blob store, which holds archives during transfers.
pub(super) fn local(blobs: &Blobs) -> Result<&Store, ApiError> {
    blobs.local().ok_or_else(|| ApiError::unavailable("this agent has no local blob store"))
}

fn to_api_error(status: Status) -> ApiError {
    match status.code() {
        Code::InvalidArgument => ApiError::invalid(status.message()),
        _ => ApiError::unavailable(status.message()),
    }
}
