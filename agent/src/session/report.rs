//! How an attempt's end is told: its result stored, its lease given back or ended.

use std::time::{Duration, Instant};

use bytes::Bytes;
use steading_cas::{Blobs, BlobsError};
use steading_model::{Conclusion, Digest, FailureClass};
use steading_pipeline::job::JobResult;
use steading_proto::v1;
use tonic::{Code, Status};

use super::Agent;
use super::held::Held;
use crate::backoff::{Backoff, patiently};
use crate::logs::JobLogs;
use crate::runner::JobEnd;

/// How long a lease is tried to be given back, milliseconds, unless the agent ends before;
/// then it runs out by itself.
const RELEASE_WAIT_MS: u64 = 5_000;

/// How long a result is tried to be stored that this machine itself refuses, seconds.
const STORE_S_MAX: u64 = 30;

/// How long a store may be too full for a job's log, seconds: what the coordinator has of it by then
/// is what is known. One that is away is waited for.
const LOG_S_MAX: u64 = 60;

/// How long the result of a job that somebody cancelled is tried to be stored, milliseconds: who
/// cancels wants the end more than what is known of it.
const CANCELLED_MS_MAX: u64 = 10_000;

/// How long a result is told that comes too late, milliseconds: nothing but the record
/// of it depends on that.
const LATE_MS_MAX: u64 = 10_000;

/// Gives the lease back, its processes gone.
pub(super) async fn give_back(agent: &Agent, held: &Held, class: FailureClass) {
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
        Ok(Err(status)) => tracing::debug!(%status, "lease is not taken back"),
        Err(_) => tracing::warn!("coordinator is away: a lease is left to run out"),
    }
    agent.held.remove(&held.lease);
}

/// Reports the end, over and over until it is accepted or refused. Where the lease is
/// refused first, the coordinator shall still hear that there was a result.
pub(super) async fn report(agent: &Agent, held: &Held, blobs: &Blobs, end: JobEnd, logs: &JobLogs) {
    let given_up = async {
        held.signals.cancel.cancelled().await;
        tokio::time::sleep(Duration::from_millis(CANCELLED_MS_MAX)).await;
    };
    let work = async {
        let stored = tokio::select! {
            stored = store_result(blobs, end.result, logs) => stored,
            () = given_up => {
                tracing::warn!(job = held.lease.job_id, "a cancelled job ends without its result");
                Stored::GivenUp
            }
        };
        let (result_digest, conclusion, class) = match stored {
            Stored::As(digest) => (digest.to_string(), end.conclusion, end.class),
            // For the record.
            Stored::TooLate => (String::new(), end.conclusion, end.class),
            // Nobody could know what it came to.
            Stored::GivenUp => {
                (String::new(), Conclusion::Cancelled, Some(FailureClass::Cancelled))
            }
            Stored::NotHere => return Ok(None),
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
            message: end.message,
        };
        agent
            .agents
            .call(&request, async |mut client, request| client.complete_attempt(request).await)
            .await
            .map(Some)
    };
    tokio::pin!(work);
    let reported = tokio::select! {
        biased;
        reported = &mut work => reported,
        () = held.refused.cancelled() => {
            agent.held.remove(&held.lease);
            let late = tokio::time::timeout(Duration::from_millis(LATE_MS_MAX), work);
            late.await.unwrap_or_else(|_| Err(Status::unavailable("the coordinator is away")))
        }
        () = held.left() => return give_back(agent, held, FailureClass::Preempted).await,
    };
    match reported {
        Ok(Some(_)) => (),
        Ok(None) => return give_back(agent, held, FailureClass::Cache).await,
        Err(status) if status.code() == Code::FailedPrecondition => {
            tracing::info!(job = held.lease.job_id, "report is refused: the lease is not held");
        }
        Err(status) if held.refused.is_cancelled() => {
            tracing::info!(%status, job = held.lease.job_id, "a late result is not told");
        }
        Err(status) => tracing::error!(%status, "report of an attempt is not accepted"),
    }
    agent.held.remove(&held.lease);
}

/// What became of a job's result.
enum Stored {
    As(Digest),
    /// The coordinator says that the agent has no lease in the project any more.
    TooLate,
    GivenUp,
    /// This machine itself cannot, its disk is full, say; another one has to do the job.
    NotHere,
}

/// Puts logs and result into the CAS, over and over until that works: what the
/// coordinator does not have of a log yet, it has only so. A log that cannot be read is
/// left out.
async fn store_result(blobs: &Blobs, mut result: JobResult, logs: &JobLogs) -> Stored {
    let mut backoff = Backoff::default();
    let until = Instant::now() + Duration::from_secs(STORE_S_MAX);
    let full_until = Instant::now() + Duration::from_secs(LOG_S_MAX);
    let is_full = |error: &BlobsError| matches!(error, BlobsError::Remote(status) if status.code() == Code::ResourceExhausted);
    let may_pass = |error: &BlobsError| {
        error.is_transient() && !(is_full(error) && Instant::now() >= full_until)
    };
    for stream in logs.lengths().into_keys() {
        let path = logs.path(stream);
        let put = patiently(Duration::MAX, may_pass, || blobs.put_file(&path));
        match put.await {
            Ok(digest) => {
                result.logs.insert(stream, digest.to_string());
            }
            Err(error) => tracing::warn!(%error, stream, "log is not kept in the CAS"),
        }
    }
    let json = serde_json::to_vec(&result).expect("texts and numbers always have a JSON form");
    let json = Bytes::from(json);
    loop {
        match blobs.put(json.clone()).await {
            Ok(digest) => return Stored::As(digest),
            Err(BlobsError::Remote(status)) if status.code() == Code::NotFound => {
                return Stored::TooLate;
            }
            Err(error) if !error.is_transient() && Instant::now() >= until => {
                tracing::error!(%error, "result cannot be stored, the job is given back");
                return Stored::NotHere;
            }
            Err(error) => {
                tracing::warn!(%error, "result cannot be stored, trying again");
                backoff.wait().await;
            }
        }
    }
}
