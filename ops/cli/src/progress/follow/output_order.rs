//! Orders step results and log output for display.
//!
//! Results and logs arrive on separate streams, and either can arrive first. This module buffers
//! both briefly, so that a step's result is printed after its own log and before the next step's
//! log.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use steading_model::limits::{JOB_LOG_STREAM, execution_order};
use steading_proto::v1::LogChunk;

/// Maximum time that a result or a log chunk is buffered. A timeout is needed because nothing marks
/// the end of a step's log if the next step prints nothing.
const BUFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of buffered log chunks. If more arrive, all chunks are released.
const BUFFERED_CHUNKS_MAX: usize = 256;

/// An item that is ready to be printed.
#[derive(Debug, PartialEq)]
pub(super) enum OutputItem {
    /// The result line of a finished step.
    End(String),
    /// A log chunk and the ID of its job.
    Log(u64, LogChunk),
}

#[derive(Debug)]
struct End {
    job: u64,
    step: u32,
    line: String,
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct OutputOrder {
    ends: Vec<End>,
    /// Log chunks of steps whose start has not been reported yet. The results of earlier steps may
    /// still arrive.
    early_chunks: Vec<(u64, LogChunk, Instant)>,
}

impl OutputOrder {
    pub(super) fn push_step_result(&mut self, job: u64, step: u32, line: String) {
        self.ends.push(End { job, step, line, since: Instant::now() });
    }

    pub(super) fn push_log(&mut self, job: u64, chunk: LogChunk) {
        self.early_chunks.push((job, chunk, Instant::now()));
    }

    /// Removes and returns the items that are ready to be printed. `has_begun` takes a job ID and a
    /// step index.
    pub(super) fn take_ready(&mut self, has_begun: impl Fn(u64, u32) -> bool) -> Vec<OutputItem> {
        let is_full = self.early_chunks.len() > BUFFERED_CHUNKS_MAX;
        let mut due = self.logs(|job, step, since| {
            is_full
                || step == JOB_LOG_STREAM
                || has_begun(job, step)
                || since.elapsed() > BUFFER_TIMEOUT
        });
        due.extend(self.take(|end| end.since.elapsed() > BUFFER_TIMEOUT));
        due
    }

    /// Removes and returns all buffered log chunks of a finished job.
    pub(super) fn take_job_logs(&mut self, over: u64) -> Vec<OutputItem> {
        self.logs(|job, _, _| job == over)
    }

    /// Removes and returns all buffered step results of a finished job.
    pub(super) fn take_job_results(&mut self, job: u64) -> Vec<OutputItem> {
        self.take(|end| end.job == job)
    }

    /// Releases the log chunks that match `wanted`, each preceded by the results of its job's
    /// earlier steps. The chunks of one job stay in order.
    fn logs(&mut self, wanted: impl Fn(u64, u32, Instant) -> bool) -> Vec<OutputItem> {
        let (mut due, mut waiting) = (Vec::new(), BTreeSet::new());
        for (job, chunk, since) in std::mem::take(&mut self.early_chunks) {
            let step = chunk.stream;
            if waiting.contains(&job) || !wanted(job, step, since) {
                waiting.insert(job);
                self.early_chunks.push((job, chunk, since));
                continue;
            }
            if step != JOB_LOG_STREAM {
                due.extend(self.take(|end| {
                    end.job == job && execution_order(end.step) < execution_order(step)
                }));
            }
            due.push(OutputItem::Log(job, chunk));
        }
        due
    }

    fn take(&mut self, wanted: impl Fn(&End) -> bool) -> Vec<OutputItem> {
        self.ends.extract_if(.., |end| wanted(end)).map(|end| OutputItem::End(end.line)).collect()
    }
}

#[cfg(test)]
mod tests {
    use steading_model::limits::PRE_STAGES_FROM;

    use super::*;

    fn log(ends: &mut OutputOrder, job: u64, stream: u32) {
        ends.push_log(job, LogChunk { stream, ..Default::default() });
    }

    fn words(due: Vec<OutputItem>) -> String {
        let word = |due| match due {
            OutputItem::End(line) => line,
            OutputItem::Log(job, chunk) => format!("log{job}.{}", chunk.stream),
        };
        due.into_iter().map(word).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn step_result_is_printed_after_its_log() {
        let mut ends = OutputOrder::default();
        for (job, step) in [(1, 0), (2, 0), (1, 1)] {
            ends.push_step_result(job, step, format!("{job}.{step}"));
        }
        ends.push_step_result(3, PRE_STAGES_FROM, "first".to_owned());
        for (job, step) in [(3, PRE_STAGES_FROM), (3, 0), (1, 0), (1, 1)] {
            log(&mut ends, job, step);
        }
        let want = format!("log3.{PRE_STAGES_FROM} first log3.0 log1.0 1.0 log1.1");
        assert_eq!(words(ends.logs(|_, _, _| true)), want);
        assert_eq!(
            [words(ends.take_job_results(1)), words(ends.take_job_results(2))],
            ["1.1", "2.0"]
        );
    }

    #[test]
    fn early_log_is_printed_after_results_of_earlier_steps() {
        let mut ends = OutputOrder::default();
        for (job, step) in [(1, 2), (2, 0), (1, 0)] {
            log(&mut ends, job, step);
        }
        assert_eq!(words(ends.logs(|_, step, _| step == 0)), "log2.0");
        (0..2).for_each(|step| ends.push_step_result(1, step, format!("1.{step}")));
        assert_eq!(words(ends.take_job_logs(1)), "1.0 1.1 log1.2 log1.0");
    }

    #[test]
    fn full_buffer_releases_all_log_chunks() {
        let mut ends = OutputOrder::default();
        (0..=BUFFERED_CHUNKS_MAX).for_each(|_| log(&mut ends, 1, 0));
        assert_eq!(ends.take_ready(|_, _| false).len(), BUFFERED_CHUNKS_MAX + 1);
    }
}
