//! Reads and writes the step cache's entries in the action cache.
//!
//! | Entry | Key | Value |
//! | --- | --- | --- |
//! | Index | The weak key | The latest traces, at most one for each path set |
//! | Result | The strong key | A [`StepResult`](super::stored_result::StepResult) |
//! | Last execution | The step's name | A [`LastExecution`] |

use std::io;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use steading_cas::client::actions::{Actions, ActionsError};
use steading_cas::{ActionEntry, Blobs, BlobsError};
use steading_model::Digest;
use steading_proto::reapi;

use super::claims::{Answer, Claims};
use super::stored_result::{self, Saved, output_file};
use super::weak_key::{Parts, WeakKey};
use super::{OUTAGE_WAIT, cannot_store, digest, to_json};
use crate::util::backoff::retry_transient;

/// The name of the output file that holds a trace.
pub(super) const TRACE_FILE: &str = "trace";

/// Maximum number of traces in an index. A miss evaluates all of them.
const TRACES_MAX: usize = 16;

/// The timeout for reading or writing a [`LastExecution`] entry.
const EXPLANATION_WAIT: Duration = Duration::from_secs(3);

/// Access to the action cache entries of one step.
#[derive(Clone, Debug)]
pub(super) struct Entries {
    pub(super) blobs: Blobs,
    pub(super) actions: Actions,
    pub(super) claims: Option<Claims>,
    pub(super) key: WeakKey,
    /// Whether the step may use outside hosts.
    pub(super) has_network: bool,
    /// The scope and the key of the step's last execution.
    pub(super) last_execution: Option<(String, Digest)>,
}

/// How up to date a lookup has to be.
#[derive(Clone, Copy, Debug)]
pub(super) enum Freshness {
    /// A coordinator may answer with an entry that it read a few seconds ago.
    Recent,
    Current,
}

/// A summary of a step's most recent execution, used to explain a miss and to decide whether
/// waiting for a claim is worthwhile. A job on a new branch sees the default branch's summary, even
/// if the job may not use the default branch's results.
#[derive(Debug)]
pub(super) struct LastExecution {
    pub(super) parts: Parts,
    /// `None` if the result was not stored.
    pub(super) trace: Option<Digest>,
}

/// A result and its trace, ready to be published.
#[derive(Debug)]
pub(super) struct Publication {
    pub(super) result: Saved,
    pub(super) snapshot: blake3::Hash,
    pub(super) path_set: blake3::Hash,
    pub(super) trace: Digest,
}

impl Entries {
    /// Returns the key that is derived from the weak key and `detail`. An empty detail gives the
    /// index's key, and the hash of a snapshot gives the strong key.
    pub(super) fn key(&self, detail: &[u8]) -> Digest {
        digest(&self.action(detail))
    }

    /// Returns the digests of the traces in `scope`, the latest first.
    pub(super) async fn traces(&self, scope: &str, freshness: Freshness) -> Vec<Digest> {
        let files = self.index(scope, freshness).await;
        files.iter().filter_map(|file| stored_result::digest(&file.digest)).collect()
    }

    /// Looks up an entry. An error counts as a miss.
    pub(super) async fn get(
        &self,
        scope: &str,
        detail: &[u8],
        freshness: Freshness,
    ) -> Option<ActionEntry> {
        let key = self.key(detail);
        let get = || async {
            match freshness {
                Freshness::Recent => self.actions.get_action_result(scope, &key).await,
                Freshness::Current => {
                    Ok(self.actions.find_results(scope, vec![key]).await?.pop().map(|it| it.1))
                }
            }
        };
        let entry = retry_transient(OUTAGE_WAIT, ActionsError::is_transient, get).await;
        entry.inspect_err(|error| tracing::warn!(%key, %error, "step cache lookup failed")).ok()?
    }

    pub(super) async fn blob(&self, digest: &Digest) -> Option<Bytes> {
        with_retries(|| self.blobs.get(digest)).await.ok()?
    }

    pub(super) async fn upload(&self, result: &Saved, more: &[Digest]) -> io::Result<()> {
        let blobs = [&result.blobs, more].concat();
        let upload = || async {
            tokio::try_join!(self.blobs.upload_tree(&result.tree), self.blobs.upload(&blobs))
        };
        let uploaded = Box::pin(with_retries(upload));
        uploaded.await.map(drop).map_err(|error| cannot_store(&error))
    }

    /// Stores a result, and then puts its trace at the front of the index.
    pub(super) async fn publish(&self, scope: &str, publication: Publication) -> io::Result<()> {
        let Publication { result, snapshot, path_set, trace } = publication;
        let actions = [snapshot.as_bytes(), &[][..]].map(|detail| self.action(detail));
        let put = || self.blobs.put_many(actions.to_vec());
        let put = with_retries(put);
        let (put, uploaded) = tokio::join!(put, self.upload(&result, std::slice::from_ref(&trace)));
        put.map_err(|error| cannot_store(&error)).and(uploaded)?;
        Box::pin(self.write(scope, snapshot.as_bytes(), async { result.message })).await?;
        let index = async {
            let name = path_set.to_hex();
            let earlier = self.index(scope, Freshness::Current).await.into_iter();
            let files = [output_file(&name, &trace)].into_iter();
            let files = files.chain(earlier.filter(|file| file.path != *name)).take(TRACES_MAX);
            reapi::ActionResult { output_files: files.collect(), ..<_>::default() }
        };
        Box::pin(self.write(scope, b"", index)).await
    }

    pub(super) async fn last_execution(&self) -> Option<LastExecution> {
        let (scope, key) = self.last_execution.as_ref()?;
        let entry = self.actions.get_action_result(scope, key);
        let result = tokio::time::timeout(EXPLANATION_WAIT, entry).await.ok()?.ok()??.result;
        let trace = result.output_files.first().and_then(|it| stored_result::digest(&it.digest));
        Some(LastExecution { parts: serde_json::from_slice(&result.stdout_raw).ok()?, trace })
    }

    pub(super) async fn set_last_execution(&self, trace: Option<Digest>) {
        let Some((scope, key)) = &self.last_execution else { return };
        let entry = reapi::ActionResult {
            stdout_raw: to_json(&self.key.parts),
            output_files: trace.iter().map(|trace| output_file(TRACE_FILE, trace)).collect(),
            ..<_>::default()
        };
        let update = self.actions.update_action_result(scope, key, entry);
        let _ = tokio::time::timeout(EXPLANATION_WAIT, Box::pin(update)).await;
    }

    async fn index(&self, scope: &str, freshness: Freshness) -> Vec<reapi::OutputFile> {
        let entry = Box::pin(self.get(scope, b"", freshness)).await;
        entry.map(|entry| entry.result.output_files).unwrap_or_default()
    }

    /// Writes an entry under a lock. `value` is evaluated while the lock is held, so that
    /// read-modify-write updates of the index do not race with other jobs.
    async fn write(
        &self,
        scope: &str,
        detail: &[u8],
        value: impl Future<Output = reapi::ActionResult>,
    ) -> io::Result<()> {
        static LOCAL_WRITER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let key = self.key(detail);
        let update = async {
            let value = value.await;
            let update = || self.actions.update_action_result(scope, &key, value.clone());
            let updated = retry_transient(OUTAGE_WAIT, ActionsError::is_transient, update).await;
            updated.map_err(|error| cannot_store(&error))
        };
        let (Actions::Remote(_), Some(claims)) = (&self.actions, &self.claims) else {
            let _writer = LOCAL_WRITER.lock().await;
            return update.await;
        };
        let Answer::Granted(claim) = claims.claim(scope, key).await else {
            return Err(io::Error::other(
                "the coordinator did not grant permission to store the result",
            ));
        };
        let updated = update.await;
        // The claim serves only as a write lock here. Abandoning it grants it to the next writer.
        claim.abandoned().await;
        updated
    }

    /// Returns the serialized REAPI `Action` whose digest is the entry's key. The coordinators read
    /// the action's platform properties to decide whether a regular run may write the entry to the
    /// trusted scope.
    fn action(&self, detail: &[u8]) -> Bytes {
        let network = if self.has_network { "host" } else { "none" };
        let properties = [("isolation", "enforced"), ("network", network)].map(|(name, value)| {
            reapi::platform::Property { name: name.to_owned(), value: value.to_owned() }
        });
        let action = reapi::Action {
            salt: blake3::keyed_hash(self.key.hash.as_bytes(), detail).as_bytes().to_vec(),
            platform: Some(reapi::Platform { properties: properties.into() }),
            ..<_>::default()
        };
        action.encode_to_vec().into()
    }
}

/// Repeats a request for blobs while the coordinators are unreachable, for up to [`OUTAGE_WAIT`].
pub(super) async fn with_retries<T, F: Future<Output = Result<T, BlobsError>>>(
    request: impl FnMut() -> F,
) -> Result<T, BlobsError> {
    retry_transient(OUTAGE_WAIT, BlobsError::is_short_lived, request).await
}
