//! Reports the end of a job attempt: stores its result, and completes or releases its lease.
//!
//! # Design
//!
//! - As long as the coordinators cannot accept a result, the agent keeps retrying, because
//!   returning the job for another attempt could repeat its deployments. The retries have a time
//!   limit if the job was cancelled or the agent is shutting down. If the coordinator's store is
//!   full, the upload of a log is retried for only a minute, because the log may never fit.
//! - Results and logs are uploaded without a local copy, so a job can finish on a full disk.
//! - Short logs are uploaded concurrently with the result, as separate blobs. They are not combined
//!   into a pack (one object in the object store that holds several small blobs). One pack per job
//!   would slow the start of a coordinator, which reads the index of every pack, and packs are
//!   never merged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use steading_base::off_thread;
use steading_cas::hash::digest_of;
use steading_cas::{Blobs, BlobsError, hash_reader};
use steading_model::{Conclusion, Digest, DigestFunction, FailureClass};
use steading_proto::v1;
use steading_workflow::job::JobResult;
use tonic::{Code, Status};

use crate::logs::JobLogs;
use crate::runner::JobEnd;
use crate::session::Agent;
use crate::session::leases::HeldLease;
use crate::util::backoff::{BACKOFF, retry_transient};

/// Timeout for releasing a lease, in milliseconds. After the timeout, the lease is left to expire.
const RELEASE_WAIT_MS: u64 = 5_000;

/// How long to retry storing a result after a non-transient error, in seconds.
const STORE_S_MAX: u64 = 30;

/// How long to retry uploading a log to a full store, in seconds. After that, only the copy that
/// was streamed to the coordinator remains. An unreachable store is retried indefinitely.
const LOG_S_MAX: u64 = 60;

/// Maximum total size of the logs that are uploaded together with the result, in bytes. Batching
/// helps because each upload waits for the object store.
const SHORT_LOGS_BYTES_MAX: u64 = 1 << 20;

/// How long to try storing the result of a cancelled job, in milliseconds. A prompt cancellation
/// matters more than a complete result.
const CANCELLED_MS_MAX: u64 = 10_000;

/// How long to try reporting a result after the lease was revoked, in milliseconds. Such a result
/// is only recorded.
const LATE_MS_MAX: u64 = 10_000;

/// How long to keep trying to report a result during a shutdown, in milliseconds. The job is then
/// returned, which must also fit into the shutdown window.
const SHUTDOWN_MS_MAX: u64 = 1_500;

/// Additional time to report a result when an agent's drain deadline has passed, in milliseconds.
/// The machine is not shutting down, so the agent can wait for a leader election.
const DRAINED_MS_MAX: u64 = 60_000;

/// Returns the job to the coordinator by releasing its lease. The job's processes must already be
/// gone.
pub(crate) async fn release_lease(agent: &Agent, held: &HeldLease, class: FailureClass) {
    let request = v1::ReleaseLeaseRequest {
        lease: Some(held.lease),
        failure_class: v1::FailureClass::from(class).into(),
        started: held.was_started(),
    };
    let release = agent
        .agents
        .call(&request, async |mut client, request| client.release_lease(request).await);
    match tokio::time::timeout(Duration::from_millis(RELEASE_WAIT_MS), release).await {
        Ok(Ok(_)) => (),
        Ok(Err(status)) => tracing::debug!(%status, "cannot release the lease"),
        Err(_) => tracing::warn!("the coordinator is unreachable; the lease will expire"),
    }
    agent.held.remove(&held.lease);
}

/// Stores and reports the job's result, retrying until the coordinator accepts or rejects it. If
/// the lease is revoked meanwhile, the result is still reported for the record.
pub(crate) async fn report(
    agent: &Agent,
    held: &HeldLease,
    blobs: &Blobs,
    end: JobEnd,
    logs: &JobLogs,
) {
    let end = &end;
    let store_and_report = |can_upload_again: bool| async move {
        let given_up = async {
            held.signals.cancel.cancelled().await;
            tokio::time::sleep(Duration::from_millis(CANCELLED_MS_MAX)).await;
        };
        let stored = tokio::select! {
            stored = store_result(blobs, end.result.clone(), logs) => stored,
            () = given_up => {
                tracing::warn!(
                    job = held.lease.job_id,
                    "timed out storing the result of a cancelled job; finishing without it"
                );
                StoreOutcome::GivenUp
            }
        };
        let (result_digest, conclusion, class) = match stored {
            StoreOutcome::Saved(digest) => (digest.to_string(), end.conclusion, end.class),
            // Report the conclusion without a result, for the record.
            StoreOutcome::TooLate => (String::new(), end.conclusion, end.class),
            // Without a stored result, the job can only be reported as cancelled.
            StoreOutcome::GivenUp => {
                (String::new(), Conclusion::Cancelled, Some(FailureClass::Cancelled))
            }
            StoreOutcome::LocalFailure => return Ok(None),
        };
        let request = v1::CompleteAttemptRequest {
            lease: Some(held.lease),
            conclusion: v1::Conclusion::from(conclusion).into(),
            failure_class: class
                .map_or(v1::FailureClass::Unspecified, v1::FailureClass::from)
                .into(),
            result_digest,
            steps_executed: end.counts.executed,
            steps_cached: end.counts.cached,
            steps_skipped: end.counts.skipped,
            cacheable_executed: end.counts.cacheable_executed,
            message: end.message.clone(),
            can_upload_again,
            evicted_at_mib: end.evicted_at_mib,
        };
        agent
            .agents
            .call(&request, async |mut client, request| client.complete_attempt(request).await)
            .await
            .map(Some)
    };
    let work = async {
        match store_and_report(true).await {
            // Upload again, because a log blob has disappeared since its upload. That happens if
            // another run with an identical log is deleted.
            Err(status) if status.code() == Code::DataLoss => store_and_report(false).await,
            reported => reported,
        }
    };
    let out_of_time = async {
        held.wait_for_stop().await;
        if agent.is_only_drained() {
            let notice = held.signals.shutdown_notice.cancelled();
            let _ = tokio::time::timeout(Duration::from_millis(DRAINED_MS_MAX), notice).await;
        }
        tokio::time::sleep(Duration::from_millis(SHUTDOWN_MS_MAX)).await;
    };
    tokio::pin!(work);
    let reported = tokio::select! {
        biased;
        reported = &mut work => reported,
        () = held.revoked.cancelled() => {
            agent.held.remove(&held.lease);
            let late = tokio::time::timeout(Duration::from_millis(LATE_MS_MAX), work);
            late.await.unwrap_or_else(|_| Err(Status::unavailable("the coordinator is unreachable")))
        }
        () = out_of_time => return release_lease(agent, held, FailureClass::Preempted).await,
    };
    match reported {
        Ok(Some(answer)) => agent.held.cancel(&answer.cancelling),
        Ok(None) => return release_lease(agent, held, FailureClass::Cache).await,
        Err(status) if status.code() == Code::FailedPrecondition => {
            tracing::info!(
                job = held.lease.job_id,
                "the job's result was rejected: the agent no longer holds the lease"
            );
        }
        Err(status) if held.revoked.is_cancelled() => {
            tracing::info!(
                %status,
                job = held.lease.job_id,
                "cannot report the job's result after losing the lease"
            );
        }
        Err(status) => tracing::error!(%status, "cannot report the job's result"),
    }
    agent.held.remove(&held.lease);
}

/// The outcome of storing a job's result.
enum StoreOutcome {
    Saved(Digest),
    /// The coordinator rejected the upload, because the agent no longer holds a lease in the
    /// project.
    TooLate,
    GivenUp,
    /// This machine cannot store the result, for example because its disk is full. Another agent
    /// must run the job.
    LocalFailure,
}

/// Uploads the logs and the result to the CAS, with retries. This upload is the only way for the
/// coordinator to get log data that was not streamed. Unreadable logs are omitted.
async fn store_result(blobs: &Blobs, mut result: JobResult, logs: &JobLogs) -> StoreOutcome {
    let mut backoff = BACKOFF;
    let until = Instant::now() + Duration::from_secs(STORE_S_MAX);
    let full_until = Instant::now() + Duration::from_secs(LOG_S_MAX);
    let (short, long) = by_length(logs.lengths());
    result.logs = put_logs(blobs, logs, &long, full_until).await;
    if !short.is_empty() {
        if let Some(digest) = put_batch(blobs, result.clone(), logs, &short).await {
            return StoreOutcome::Saved(digest);
        }
        // The batch failed. Upload the logs individually to find out which ones must be omitted.
        result.logs.extend(put_logs(blobs, logs, &short, full_until).await);
    }
    let json = document(&result);
    loop {
        match blobs.put(json.clone()).await {
            Ok(digest) => return StoreOutcome::Saved(digest),
            Err(BlobsError::Remote(status)) if status.code() == Code::NotFound => {
                return StoreOutcome::TooLate;
            }
            Err(error) if !error.is_transient() && Instant::now() >= until => {
                tracing::error!(
                    %error,
                    "cannot store the job's result; returning the job to the coordinator"
                );
                return StoreOutcome::LocalFailure;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot store the job's result; retrying");
                backoff.wait().await;
            }
        }
    }
}

/// Splits the log streams into the shortest ones, which fit into the batch with the result, and the
/// rest.
fn by_length(lengths: BTreeMap<u32, u64>) -> (Vec<u32>, Vec<u32>) {
    let mut streams = Vec::from_iter(lengths.keys().copied());
    streams.sort_by_key(|stream| lengths[stream]);
    let mut bytes = 0;
    streams.into_iter().partition(|stream| {
        bytes += lengths[stream];
        bytes <= SHORT_LOGS_BYTES_MAX
    })
}

/// Uploads `streams` together with the result that refers to them. Returns the result's digest, or
/// `None` on any failure.
async fn put_batch(
    blobs: &Blobs,
    mut result: JobResult,
    logs: &JobLogs,
    streams: &[u32],
) -> Option<Digest> {
    let (logs, streams) = (logs.clone(), streams.to_vec());
    let gather = move || {
        let (lengths, mut all) = (logs.lengths(), BTreeMap::new());
        for stream in streams {
            let mut file = File::open(logs.path(stream)).ok()?;
            let mut log = vec![0; lengths[&stream] as usize];
            file.read_exact(&mut log).ok()?;
            let digest = digest_of(DigestFunction::Blake3, &log);
            result.logs.insert(stream, digest.to_string());
            all.insert(digest, Bytes::from(log));
        }
        Some(Vec::from_iter(all.into_values().chain([document(&result)])))
    };
    blobs.put_loose(off_thread(gather).await?).await.ok()?.pop()
}

/// Uploads these log streams and returns their digests. The digest of a failed upload is returned
/// too, so that readers can tell that the copy streamed to the coordinator is incomplete.
async fn put_logs(
    blobs: &Blobs,
    logs: &JobLogs,
    streams: &[u32],
    full_until: Instant,
) -> BTreeMap<u32, String> {
    let mut digests = BTreeMap::new();
    let is_full = |error: &BlobsError| matches!(error, BlobsError::Remote(status) if status.code() == Code::ResourceExhausted);
    let may_pass = |error: &BlobsError| {
        error.is_transient() && !(is_full(error) && Instant::now() >= full_until)
    };
    for &stream in streams {
        let path = logs.path(stream);
        let put = retry_transient(Duration::MAX, may_pass, || blobs.put_file(&path));
        let digest = match put.await {
            Ok(digest) => Some(digest),
            Err(error) => {
                tracing::warn!(%error, stream, "cannot store the log in the blob store");
                let path = path.clone();
                off_thread(move || hash_reader(DigestFunction::Blake3, &mut File::open(path)?))
                    .await
                    .ok()
            }
        };
        digests.extend(digest.map(|digest| (stream, digest.to_string())));
    }
    digests
}

fn document(result: &JobResult) -> Bytes {
    serde_json::to_vec(result).expect("texts and numbers always have a JSON form").into()
}

#[cfg(test)]
mod tests {
    use steading_cas::{Store, StoreOptions};

    use super::*;

    #[test]
    fn shortest_logs_are_batched_with_the_result_up_to_the_limit() {
        let half = SHORT_LOGS_BYTES_MAX / 2;
        let lengths = BTreeMap::from([(0, half * 3), (1, half), (2, 7), (3, half)]);
        assert_eq!(by_length(lengths), (vec![2, 1], vec![3, 0]));
    }

    #[tokio::test]
    async fn result_references_every_readable_log_of_any_length() {
        let long = "x".repeat(SHORT_LOGS_BYTES_MAX as usize + 1);
        for gone in [None, Some(1), Some(3)] {
            let dir = tempfile::tempdir().unwrap();
            let options = StoreOptions { bytes_max: 1 << 30, durable: true };
            let blobs = Blobs::Local(Store::open(&dir.path().join("cas"), options).unwrap());
            let logs = JobLogs::new(dir.path().join("logs"));
            let mut said = BTreeMap::from([(0, "same"), (1, &*long), (2, "same"), (3, "other")]);
            said.iter().for_each(|(stream, text)| logs.append(*stream, text.as_bytes()));
            logs.close();
            if let Some(gone) = gone {
                std::fs::remove_file(logs.path(gone)).unwrap();
                said.remove(&gone);
            }
            let StoreOutcome::Saved(digest) =
                store_result(&blobs, JobResult::default(), &logs).await
            else {
                panic!("the result is not stored");
            };
            let get = async |digest: Digest| blobs.get(&digest).await.unwrap().unwrap();
            let result: JobResult = serde_json::from_slice(&get(digest).await).unwrap();
            assert!(result.logs.keys().eq(said.keys()), "{gone:?}: {:?}", result.logs);
            for (stream, digest) in result.logs {
                assert!(get(digest.parse().unwrap()).await == said[&stream], "{stream}");
            }
        }
    }
}
