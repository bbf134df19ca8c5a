//! Reports short jobs in batches, so that their results share a disk sync and a Raft log entry.
//!
//! A report is delayed only if enough jobs are queued on this agent to keep every slot busy. An
//! agent that accepts no jobs in advance (`--leases-ahead`) reports at once. The last jobs of a run
//! are also reported at once.
//!
//! Batching on the coordinator would not work as well. It would save disk syncs for the Raft log
//! but not for the results, and slots would be idle during the delay.

use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of reports in one batch.
const BATCH_MAX: usize = 16;

/// Reports are delayed only if at least this many jobs are waiting for a slot. That keeps the slots
/// busy until further jobs are offered.
const QUEUED_JOBS_MIN: usize = 8;

/// Maximum delay of a report. The report of a job that ran at least this long is not delayed.
const WAIT_MAX: Duration = Duration::from_millis(25);

/// The number of reports in the current batch, and the token that releases them.
#[derive(Debug, Default)]
pub(crate) struct ReportBatcher(Mutex<(usize, CancellationToken)>);

impl ReportBatcher {
    /// Waits until a finished job should be reported. `took` is the job's duration, and `in_line`
    /// is the number of unstarted jobs.
    pub(crate) async fn wait_for_batch(&self, took: Duration, in_line: usize) {
        let (is_last, go) = {
            let (count, go) = &mut *self.0.lock();
            if go.is_cancelled() {
                (*count, *go) = Default::default();
            }
            *count += 1;
            (*count >= BATCH_MAX || took >= WAIT_MAX || in_line < QUEUED_JOBS_MIN, go.clone())
        };
        if !is_last {
            let _ = tokio::time::timeout(WAIT_MAX, go.cancelled()).await;
        }
        go.cancel();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_is_delayed_briefly_and_only_while_jobs_are_queued() {
        let ends = ReportBatcher::default();
        for (in_line, waited) in [
            (&[QUEUED_JOBS_MIN - 1][..], Duration::ZERO),
            (&[QUEUED_JOBS_MIN; BATCH_MAX], Duration::ZERO),
            (&[QUEUED_JOBS_MIN; BATCH_MAX - 1], WAIT_MAX),
            (&[QUEUED_JOBS_MIN, QUEUED_JOBS_MIN, 0], Duration::ZERO),
            (&[0, QUEUED_JOBS_MIN], WAIT_MAX),
        ] {
            let began = Instant::now();
            join_all(in_line.iter().map(|it| ends.wait_for_batch(Duration::ZERO, *it))).await;
            assert_eq!(began.elapsed(), waited, "{in_line:?}");
        }
        assert!(
            ends.wait_for_batch(WAIT_MAX, QUEUED_JOBS_MIN).now_or_never().is_some(),
            "a long job's"
        );
    }
}
