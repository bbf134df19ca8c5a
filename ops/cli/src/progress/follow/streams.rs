//! Streams a run's events and its jobs' logs from a coordinator. Both kinds of stream resume at
//! their last position after a disconnect.

use std::collections::HashMap;

use steading_model::Digest;
use steading_model::limits::JOB_LOG_STREAM;
use steading_proto::v1;
use steading_workflow::job::JobResult;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{
    FIRST_RESPONSE_TIMEOUT, Retries, is_transient, rpc_failure,
};
use crate::ui::exit::Failure;

/// Capacity of the channel to the display loop. A full channel applies backpressure to the streams.
pub const INPUTS_MAX: usize = 256;

/// A message from a streaming task to the display loop.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "few wait, and each is moved once")]
pub enum Input {
    Event(v1::WatchRunEvent),
    /// Log output of a job. Within each log stream, bytes arrive in order and without duplicates.
    Log {
        job: u64,
        chunk: v1::LogChunk,
    },
    /// The attempt's log is complete or can no longer be read.
    LogEnd {
        job: u64,
        attempt: u32,
    },
    /// The run no longer exists on the farm.
    RunLost(Failure),
    /// The farm rejected the request, for example because the caller's access was revoked. The run
    /// may still be in progress.
    Refused(Failure),
    /// The farm has been unreachable for too long. The run may still be in progress.
    Unreachable(Failure),
}

/// Streams the run's events until the run finishes or the receiver is dropped.
pub(crate) async fn events(coordinators: Coordinators, run_id: u64, to: mpsc::Sender<Input>) {
    let mut token = 0;
    let mut backoff = Retries::default();
    loop {
        let request = v1::WatchRunRequest { run_id, token };
        let (connection, mut first_event_at) = (coordinators.connection(), None);
        let passed = async {
            let mut stream = coordinators.pipelines().watch_run(request).await?.into_inner();
            while let Some(event) = stream.message().await? {
                // Only a newer resume token counts as progress. Every new stream starts with an
                // event, even if nothing has changed.
                first_event_at.get_or_insert_with(Instant::now);
                if event.token > token {
                    backoff.reset();
                }
                token = event.token;
                let conclusion = event.run.as_ref().and_then(|run| run.conclusion().to_model());
                if to.send(Input::Event(event)).await.is_err() || conclusion.is_some() {
                    return Ok(());
                }
            }
            // A coordinator that shuts down closes its streams before the run has finished.
            Err(tonic::Status::unavailable("the coordinator closed the event stream"))
        };
        let Err(status) = passed.await else { return };
        if let Some(since) = first_event_at {
            backoff.record_stream_duration(since.elapsed());
        }
        coordinators.report_error(connection, &status);
        if !is_transient(&status)
            || !backoff.wait_after(&status, coordinators.outage_timeout()).await
        {
            // Ignore the error if the receiver has been dropped.
            let _ = to.send(stream_failure(&coordinators, status)).await;
            return;
        }
    }
}

/// Converts the final error of the event stream into a message for the display loop.
fn stream_failure(at: &Coordinators, status: tonic::Status) -> Input {
    if status.code() == tonic::Code::NotFound {
        return Input::RunLost(Failure::Farm(anyhow::anyhow!(
            "the farm has lost the run, or retention has deleted it: {}\n  \
             hint: check that this is the coordinator that accepted the run, and that its data \
             directory has not changed",
            status.message()
        )));
    }
    let what = "follow the run, which may still be in progress";
    match is_transient(&status) {
        true if at.is_local_run() => Input::Unreachable(
            anyhow::anyhow!("cannot follow the run: its `stead run` process has exited").into(),
        ),
        true => Input::Unreachable(rpc_failure(what, status)),
        false => Input::Refused(rpc_failure(what, status)),
    }
}

/// Selects the log to read.
#[derive(Clone, Copy, Debug)]
pub struct LogSelector {
    pub run: u64,
    pub job: u64,
    /// The attempt number, or 0 for the latest attempt.
    pub attempt: u32,
    /// If set, only this log stream is read.
    pub stream: Option<u32>,
    /// Whether to keep reading until the attempt finishes.
    pub follow: bool,
}

/// Returns the size in bytes of each log stream of a finished attempt.
pub fn stream_sizes(result: &JobResult) -> HashMap<u32, u64> {
    let size = |text: &String| text.parse::<Digest>().map_or(0, |digest| digest.size);
    result.logs.iter().map(|(stream, digest)| (*stream, size(digest))).collect()
}

/// Streams an attempt's log to the display loop. A read error only causes a warning.
pub(crate) async fn log(coordinators: Coordinators, of: LogSelector, to: mpsc::Sender<Input>) {
    let LogSelector { job, attempt, .. } = of;
    let (chunks, mut received) = mpsc::channel(INPUTS_MAX);
    let mut position = LogPosition::default();
    let read = read_log(coordinators, of, &mut position, chunks);
    // This future owns the receiver, so that the reader stops when this future finishes.
    let pass = async move {
        while let Some(mut chunk) = received.recv().await {
            if !chunk.notice.is_empty() {
                // Skip the notice that the job has no log, because the job's result explains the
                // cause better.
                if chunk.stream == JOB_LOG_STREAM && !chunk.lost {
                    continue;
                }
                chunk.data = chunk.clone().into_text();
            }
            if to.send(Input::Log { job, chunk }).await.is_err() {
                break;
            }
        }
        to
    };
    let (read, to) = tokio::join!(read, pass);
    if let Err(status) = read {
        tracing::warn!(job, attempt, error = status.message(), "cannot read the log");
    }
    // Ignore the error if the receiver has been dropped.
    let _ = to.send(Input::LogEnd { job, attempt }).await;
}

/// Reads the log from `position`, and resumes after disconnects without repeating any bytes.
/// Returns `Ok` early if the receiver is dropped.
///
/// # Errors
///
/// A permanent error, or a transient error that outlasts the timeout, which is
/// [`Coordinators::outage_timeout`] when following.
pub(crate) async fn read_log(
    coordinators: Coordinators,
    of: LogSelector,
    position: &mut LogPosition,
    to: mpsc::Sender<v1::LogChunk>,
) -> Result<(), tonic::Status> {
    let mut backoff = Retries::default();
    loop {
        let request = v1::ReadLogRequest {
            run_id: of.run,
            job_id: of.job,
            attempt: of.attempt,
            offsets: position.offsets.clone(),
            follow: of.follow,
            offsets_attempt: position.attempt,
        };
        let connection = coordinators.connection();
        let passed = async {
            let mut stream = coordinators.pipelines().read_log(request).await?.into_inner();
            while let Some(chunk) = stream.message().await? {
                backoff.reset();
                let is_notice = !chunk.notice.is_empty();
                let is_of_all = is_notice && chunk.stream == JOB_LOG_STREAM;
                if of.stream.is_some_and(|only| only != chunk.stream) && !is_of_all {
                    continue;
                }
                let new = if is_notice { Some(chunk) } else { position.unseen(chunk) };
                let Some(chunk) = new else { continue };
                if to.send(chunk).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let Err(status) = passed.await else { return Ok(()) };
        coordinators.report_error(connection, &status);
        let bound = if of.follow { coordinators.outage_timeout() } else { FIRST_RESPONSE_TIMEOUT };
        if !is_transient(&status) || !backoff.wait_after(&status, bound).await {
            return Err(status);
        }
    }
}

/// The position up to which a log has been read.
#[derive(Clone, Debug, Default)]
pub struct LogPosition {
    /// The attempt that the offsets refer to, or 0 if nothing has been read.
    pub attempt: u32,
    /// The next byte offset of each stream. Offsets restart at 0 for each attempt.
    pub offsets: HashMap<u32, u64>,
}

impl LogPosition {
    /// Returns the part of `chunk` that has not been read before, and advances the stream's offset.
    fn unseen(&mut self, mut chunk: v1::LogChunk) -> Option<v1::LogChunk> {
        if self.attempt != chunk.attempt {
            *self = Self { attempt: chunk.attempt, offsets: HashMap::new() };
        }
        let seen = self.offsets.entry(chunk.stream).or_default();
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        if end <= *seen {
            return None;
        }
        if let Some(known) = seen.checked_sub(chunk.offset) {
            let known = usize::try_from(known).ok()?;
            chunk.data = chunk.data.slice(known..);
            chunk.offset = *seen;
        }
        *seen = end;
        Some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_byte_of_a_log_is_seen_twice() {
        check(&[(1, 1, 0, "abc", "0:abc"), (1, 1, 3, "de", "3:de"), (1, 2, 0, "x", "0:x")]);
        check(&[(1, 1, 0, "abc", "0:abc"), (1, 1, 1, "bcde", "3:de"), (1, 1, 0, "abcde", "-")]);
        check(&[(1, 1, 0, "a", "0:a"), (1, 1, 5, "f", "5:f"), (1, 1, 5, "f", "-")]);
    }

    #[test]
    fn the_next_attempt_of_a_job_is_seen_from_its_beginning() {
        check(&[(1, 1, 0, "abc", "0:abc"), (2, 1, 0, "ab", "0:ab"), (2, 1, 0, "abc", "2:c")]);
    }

    /// Checks a sequence of chunks, given as (attempt, stream, offset, data, expected new part).
    fn check(chunks: &[(u32, u32, u64, &str, &str)]) {
        let mut position = LogPosition::default();
        for (attempt, stream, offset, data, want) in chunks {
            let chunk = v1::LogChunk {
                stream: *stream,
                offset: *offset,
                data: data.as_bytes().to_vec().into(),
                attempt: *attempt,
                ..Default::default()
            };
            let got = position.unseen(chunk).map_or("-".to_owned(), |chunk| {
                format!("{}:{}", chunk.offset, String::from_utf8_lossy(&chunk.data))
            });
            assert_eq!(got, *want);
        }
    }
}
