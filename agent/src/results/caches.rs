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

use super::answer::{Refusal, on_disk, open_upload};
use super::upload::Upload;
use super::{Job, Results};

/// How long calls are retried while the coordinator is unreachable. This outlasts a leader
/// election. Clients add a few retries of their own, and a cache is not worth a longer wait.
pub(super) const AWAY_MAX: Duration = Duration::from_secs(10);

/// An entry that is available locally, with the URL path to download it from.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) key: String,
    pub(super) path: String,
}

/// Looks up a cache entry by key, restore keys and version. Identical concurrent requests share one
/// lookup.
pub(super) async fn find(
    results: &Results,
    job: &Arc<Job>,
    keys: (String, Vec<String>, String),
) -> Result<Option<Found>, Refusal> {
    let (what, results, of) = (format!("find {keys:?}"), results.clone(), Arc::clone(job));
    job.once(what, async move { results.find(&of, keys).await }).await
}

/// Finalizes a cache upload. Identical concurrent requests share one operation.
pub(super) async fn finish(results: &Results, job: &Arc<Job>, number: u64) -> Result<(), Refusal> {
    let (results, of) = (results.clone(), Arc::clone(job));
    let work = async move { results.finish(&of, number).await.map(|()| None) };
    job.once(format!("finish {number}"), work).await.map(drop)
}

impl Results {
    /// Looks up a cache entry on the coordinator, and fetches its archive into the local store.
    pub(super) async fn find(
        &self,
        job: &Job,
        (key, restore_keys, version): (String, Vec<String>, String),
    ) -> Result<Option<Found>, Refusal> {
        if !job.mode.reads() {
            return Ok(None);
        }
        let lease = Some(job.lease);
        let mut ask =
            v1::FindCacheRequest { lease, version, key, restore_keys, ..Default::default() };
        loop {
            let Some(entry) = self.ask(&ask).await? else { return Ok(None) };
            let Ok(digest) = entry.archive_digest.parse::<Digest>() else { return Ok(None) };
            match job.blobs.ensure_local(&[digest]).await {
                Ok(pin) => {
                    let path = format!("blobs/{}", job.note_download(digest, pin));
                    return Ok(Some(Found { key: entry.key, path }));
                }
                // Report the missing archive. The coordinator then drops the entry, so the loop
                // terminates.
                Err(BlobsError::Missing(_)) => ask.gone_digest = entry.archive_digest,
                Err(error) => return Err(Refusal::unavailable(error)),
            }
        }
    }

    /// Starts a cache upload and returns its ID. Fails if the key already exists.
    pub(super) async fn begin(
        &self,
        job: &Job,
        key: String,
        version: String,
    ) -> Result<u64, Refusal> {
        if !job.mode.writes() {
            return Err(Refusal::denied(&format!("the workflow's `cache-mode` is `{}`", job.mode)));
        }
        let ask = v1::FindCacheRequest {
            lease: Some(job.lease),
            version: version.clone(),
            key: key.clone(),
            taken: true,
            ..Default::default()
        };
        if self.ask(&ask).await?.is_some() {
            return Err(Refusal::taken(&format!("a cache with the key `{key}` already exists")));
        }
        self.open(job, (key, version)).await
    }

    /// Opens an upload and returns its ID.
    pub(super) async fn open(&self, job: &Job, name: (String, String)) -> Result<u64, Refusal> {
        let (scratch, room) = (self.0.scratch.clone(), job.room.clone());
        let upload = on_disk(move || {
            std::fs::create_dir_all(&scratch)?;
            Upload::new(&scratch, room, name)
        });
        Ok(job.note_upload(upload.await?))
    }

    /// Saves a complete upload as a cache entry. If another job saved the same key first, that
    /// entry is kept and this call still succeeds. After a failure, the upload stays open so that
    /// the client can retry.
    pub(super) async fn finish(&self, job: &Job, number: u64) -> Result<(), Refusal> {
        let upload = open_upload(job, number)?;
        // Pin the archive. Nothing refers to it yet, so the store could evict it.
        let blobs = job.blobs.keeping();
        let digest = upload.join(local(&blobs)?).await.map_err(Refusal::unavailable)?;
        blobs.upload(&[digest]).await.map_err(Refusal::unavailable)?;
        let (key, version) = upload.name.clone();
        let entry = v1::CacheEntry {
            key,
            version,
            archive_digest: digest.to_string(),
            bytes: digest.size,
            ..Default::default()
        };
        let request = v1::SaveCacheRequest { lease: Some(job.lease), entry: Some(entry) };
        let save = self.0.agents.call_for(AWAY_MAX, &request, async |mut client, request| {
            client.save_cache(request).await
        });
        in_time(save).await.map_err(refused)?;
        job.note_saved(number, &upload);
        Ok(())
    }

    async fn ask(&self, ask: &v1::FindCacheRequest) -> Result<Option<v1::CacheEntry>, Refusal> {
        let find = self
            .0
            .agents
            .call_for(AWAY_MAX, ask, async |mut client, ask| client.find_cache(ask).await);
        match in_time(find).await {
            Ok(found) => Ok(found.entry),
            // An older coordinator has no cache API. Treat the lookup as a miss.
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(refused(status)),
        }
    }
}

/// Applies a timeout to a cache call. Running without the cache is better than waiting for a hung
/// object store.
async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded("the cache request to the coordinator timed out"));
    tokio::time::timeout(3 * AWAY_MAX, call).await.unwrap_or_else(late)
}

/// Returns the agent's local blob store, which holds archives during transfers.
pub(super) fn local(blobs: &Blobs) -> Result<&Store, Refusal> {
    blobs.local().ok_or_else(|| Refusal::unavailable("this agent has no local blob store"))
}

fn refused(status: Status) -> Refusal {
    match status.code() {
        Code::InvalidArgument => Refusal::invalid(status.message()),
        // An older coordinator cannot store caches, so report an error that the client will not
        // retry.
        Code::Unimplemented => Refusal::denied(status.message()),
        _ => Refusal::unavailable(status.message()),
    }
}
