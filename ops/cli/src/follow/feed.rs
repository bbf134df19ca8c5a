//! What comes in from the coordinator while a run is followed: its events, and the
//! logs of its jobs. Both go on where they were after a break.

use std::collections::HashMap;

use steading_model::Digest;
use steading_model::limits::JOB_LOG_STREAM;
use steading_pipeline::job::JobResult;
use steading_proto::v1;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connect::{Backoff, FIRST_ANSWER_MAX, failure, is_transient};
use crate::coordinators::Coordinators;
use crate::exit::Failure;

/// Inputs that wait for the screen. A reader that is ahead of the screen waits.
pub const INPUTS_MAX: usize = 256;

/// One thing that came in.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "few wait, and each is moved once")]
pub enum Input {
    Event(v1::WatchRunEvent),
    /// Log bytes of a job, in order within each stream, none twice.
    Log {
        job: u64,
        chunk: v1::LogChunk,
    },
    /// The attempt's log is complete, or cannot be read any further.
    LogEnd {
        job: u64,
        attempt: u32,
    },
    /// The run cannot be followed any further.
    Broken(Failure),
    /// Likewise by this caller, whose access has ended, say. It may go on.
    Refused(Failure),
    /// Likewise, for the farm stays away. It may go on.
    Away(Failure),
}

/// Follows the run's events until it has a conclusion, or nobody listens.
pub(crate) async fn events(coordinators: Coordinators, run_id: u64, to: mpsc::Sender<Input>) {
    let mut token = 0;
    let mut backoff = Backoff::default();
    loop {
        let request = v1::WatchRunRequest { run_id, token };
        let (connection, mut first_heard) = (coordinators.connection(), None);
        let passed = async {
            let mut stream = coordinators.pipelines().watch_run(request).await?.into_inner();
            while let Some(event) = stream.message().await? {
                // Each stream begins with an event, also where nothing is new.
                first_heard.get_or_insert_with(Instant::now);
                if event.token > token {
                    backoff.reset();
                }
                token = event.token;
                let conclusion = event.run.as_ref().and_then(|run| run.conclusion().to_model());
                if to.send(Input::Event(event)).await.is_err() || conclusion.is_some() {
                    return Ok(());
                }
            }
            // A coordinator that stops ends its streams before their time.
            Err(tonic::Status::unavailable("the coordinator closed the event stream"))
        };
        let Err(status) = passed.await else { return };
        if let Some(since) = first_heard {
            backoff.note_stream(since.elapsed());
        }
        coordinators.refused(connection, &status);
        if !is_transient(&status) || !backoff.wait_after(&status, coordinators.away_max()).await {
            // Nobody listens any more: then nobody needs to know.
            let _ = to.send(broken(&coordinators, status)).await;
            return;
        }
    }
}

/// Why a run that the farm had accepted can no longer be followed.
fn broken(at: &Coordinators, status: tonic::Status) -> Input {
    if status.code() == tonic::Code::NotFound {
        return Input::Broken(Failure::Farm(anyhow::anyhow!(
            "the farm has lost the run, or retention has deleted it: {}\n  \
             hint: check that this is the coordinator that accepted the run, and that its data \
             directory has not changed",
            status.message()
        )));
    }
    let what = "follow the run, which may still be in progress";
    match is_transient(&status) {
        true if at.is_of_local_run() => Input::Away(
            anyhow::anyhow!("cannot follow the run: its `stead run` process has exited").into(),
        ),
        true => Input::Away(failure(what, status)),
        false => Input::Refused(failure(what, status)),
    }
}

/// Which log is read.
#[derive(Clone, Copy, Debug)]
pub struct LogOf {
    pub run: u64,
    pub job: u64,
    /// 0: the last one.
    pub attempt: u32,
    /// Only this stream.
    pub stream: Option<u32>,
    /// Go on until the attempt has ended.
    pub follow: bool,
}

/// Where the streams of a log end that is whole.
pub fn ends(result: &JobResult) -> HashMap<u32, u64> {
    let size = |text: &String| text.parse::<Digest>().map_or(0, |digest| digest.size);
    result.logs.iter().map(|(stream, digest)| (*stream, size(digest))).collect()
}

/// Reads the log of an attempt to its end. A log that cannot be read fails nothing.
pub(crate) async fn log(coordinators: Coordinators, of: LogOf, to: mpsc::Sender<Input>) {
    let LogOf { job, attempt, .. } = of;
    let (chunks, mut received) = mpsc::channel(INPUTS_MAX);
    let mut place = Place::default();
    let read = read_log(coordinators, of, &mut place, chunks);
    // It owns the receiver, whose end is the end of what reads.
    let pass = async move {
        while let Some(mut chunk) = received.recv().await {
            if !chunk.notice.is_empty() {
                // If there is no log at all, the job's conclusion explains more than the notice.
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
    // Nobody listens any more: then nobody needs to know.
    let _ = to.send(Input::LogEnd { job, attempt }).await;
}

/// Reads the log from `place` on, resuming after breaks, none of its bytes twice.
/// Ends early, and well, when nobody receives any more.
///
/// # Errors
///
/// The status of a read that would fail again, or has failed for [`Coordinators::away_max`].
pub(crate) async fn read_log(
    coordinators: Coordinators,
    of: LogOf,
    place: &mut Place,
    to: mpsc::Sender<v1::LogChunk>,
) -> Result<(), tonic::Status> {
    let mut backoff = Backoff::default();
    loop {
        let request = v1::ReadLogRequest {
            run_id: of.run,
            job_id: of.job,
            attempt: of.attempt,
            offsets: place.offsets.clone(),
            follow: of.follow,
            offsets_attempt: place.attempt,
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
                let new = if is_notice { Some(chunk) } else { place.unseen(chunk) };
                let Some(chunk) = new else { continue };
                if to.send(chunk).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let Err(status) = passed.await else { return Ok(()) };
        coordinators.refused(connection, &status);
        let bound = if of.follow { coordinators.away_max() } else { FIRST_ANSWER_MAX };
        if !is_transient(&status) || !backoff.wait_after(&status, bound).await {
            return Err(status);
        }
    }
}

/// How far a log was read.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// 0: nothing was read yet.
    pub attempt: u32,
    /// By stream of this attempt; each attempt's begin anew.
    pub offsets: HashMap<u32, u64>,
}

impl Place {
    /// The part of the chunk that has not been seen yet; moves the stream's offset on.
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

    /// Chunks, each with its attempt, stream and offset, and what is new in it.
    fn check(chunks: &[(u32, u32, u64, &str, &str)]) {
        let mut place = Place::default();
        for (attempt, stream, offset, data, want) in chunks {
            let chunk = v1::LogChunk {
                stream: *stream,
                offset: *offset,
                data: data.as_bytes().to_vec().into(),
                attempt: *attempt,
                ..Default::default()
            };
            let got = place.unseen(chunk).map_or("-".to_owned(), |chunk| {
                format!("{}:{}", chunk.offset, String::from_utf8_lossy(&chunk.data))
            });
            assert_eq!(got, *want);
        }
    }
}
