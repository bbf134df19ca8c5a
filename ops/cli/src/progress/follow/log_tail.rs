//! Fetches the last log lines of a failed step.

use std::time::Duration;

use steading_model::RunId;
use steading_proto::v1;
use steading_workflow::job::{JobResult, StepResult};
use tokio::sync::mpsc;

use super::streams::{self, INPUTS_MAX, LogPosition, LogSelector};
use crate::client::coordinators::Coordinators;
use crate::progress::screen::tail;

/// Number of log lines shown for a failed step.
const TAIL_LINES: usize = 30;

/// Number of bytes read from the end of the log.
const TAIL_BYTES: u64 = 64 << 10;

/// Timeout for reading the log. After a timeout, the step is shown with whatever has been read.
const TAIL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the last lines of the step's log, and whether earlier lines were omitted.
pub(super) async fn last_lines(
    (at, run): (&Coordinators, RunId),
    job: &v1::Job,
    result: &JobResult,
    step: &StepResult,
) -> (String, bool) {
    let mut offsets = streams::stream_sizes(result);
    let end = step.failed_at.or(offsets.get(&step.index).copied());
    let from = end.map_or(0, |end| end.saturating_sub(TAIL_BYTES));
    offsets.insert(step.index, from);
    let of = LogSelector {
        run: run.counter(),
        job: job.job_id,
        attempt: job.attempt,
        stream: Some(step.index),
        follow: false,
    };
    let (chunks, mut received) = mpsc::channel::<v1::LogChunk>(INPUTS_MAX);
    let mut bytes = Vec::new();
    let mut whole = from == 0;
    let collect = async {
        while let Some(chunk) = received.recv().await {
            bytes.extend_from_slice(&if chunk.lost { chunk.into_text() } else { chunk.data });
            // Stop at the point of failure, because an action's later steps may have logged cleanup
            // output.
            if let Some(len) =
                step.failed_at.map(|end| (end - from) as usize).filter(|len| *len <= bytes.len())
            {
                bytes.truncate(len);
                received.close();
                break;
            }
            if bytes.len() as u64 > 2 * TAIL_BYTES {
                bytes.drain(..bytes.len() - TAIL_BYTES as usize);
                whole = false;
            }
        }
    };
    let mut place = LogPosition { attempt: job.attempt, offsets };
    let read = streams::read_log(at.clone(), of, &mut place, chunks);
    let both = async { tokio::join!(read, collect) };
    match tokio::time::timeout(TAIL_TIMEOUT, both).await {
        Ok((Ok(()), ())) => (),
        Ok((Err(status), ())) => {
            tracing::warn!(
                job = job.job_id,
                error = status.message(),
                "cannot read the step's log"
            );
        }
        Err(_) => tracing::warn!(job = job.job_id, "timed out reading the step's log"),
    }
    tail(&bytes, TAIL_LINES, whole)
}
