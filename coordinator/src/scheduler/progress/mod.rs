//! Holds the step progress that agents report for running attempts. Progress is only for display,
//! so it stays in the leader's memory and never enters the Raft log.

pub(crate) mod mirror;
pub(crate) mod run_watch;

use std::collections::BTreeMap;

use parking_lot::Mutex;
use steading_core::Lease;
use steading_model::RunId;
use steading_model::limits::{STAGES_PER_JOB_MAX, STEPS_PER_JOB_MAX, execution_order};
use steading_proto::v1::StepProgress;

/// Maximum number of progress entries per attempt, one for each step and action stage.
pub(crate) const STEPS_MAX: usize = STEPS_PER_JOB_MAX + STAGES_PER_JOB_MAX;

/// The step progress of all running attempts. Bounded by the number of live leases.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    runs: BTreeMap<RunId, BTreeMap<Lease, Entry>>,
    /// Incremented on every update.
    sequence: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// Sorted by their position in the job.
    steps: Vec<StepProgress>,
    /// The sequence number of this attempt's last update.
    sequence: u64,
}

impl Progress {
    /// Merges an agent's progress report.
    pub(crate) fn update(&self, run: RunId, lease: Lease, steps: Vec<StepProgress>) {
        let mut inner = self.inner.lock();
        inner.sequence += 1;
        let sequence = inner.sequence;
        let entry = inner.runs.entry(run).or_default().entry(lease).or_default();
        entry.sequence = sequence;
        for step in steps.into_iter().take(STEPS_MAX) {
            match entry.steps.binary_search_by_key(&execution_order(step.index), |known| {
                execution_order(known.index)
            }) {
                Ok(at) => entry.steps[at] = step,
                Err(at) if entry.steps.len() < STEPS_MAX => entry.steps.insert(at, step),
                Err(_) => (),
            }
        }
    }

    /// The latest progress of each of the attempt's steps.
    pub(crate) fn of(&self, run: RunId, lease: Lease) -> Vec<StepProgress> {
        let inner = self.inner.lock();
        let entry = inner.runs.get(&run).and_then(|leases| leases.get(&lease));
        entry.map_or_else(Vec::new, |entry| entry.steps.clone())
    }

    /// Returns the run's leases that were updated after `sequence`, and the sequence number for the
    /// next call.
    pub(crate) fn changed_since(&self, run: RunId, sequence: u64) -> (Vec<Lease>, u64) {
        let inner = self.inner.lock();
        let leases = inner.runs.get(&run).into_iter().flatten();
        let changed = leases.filter(|(_, entry)| entry.sequence > sequence);
        (changed.map(|(lease, _)| *lease).collect(), inner.sequence)
    }

    /// Discards the progress of a lease that has ended.
    pub(crate) fn ended(&self, run: RunId, lease: Lease) {
        let mut inner = self.inner.lock();
        if let Some(leases) = inner.runs.get_mut(&run) {
            leases.remove(&lease);
            if leases.is_empty() {
                inner.runs.remove(&run);
            }
        }
    }

    /// Discards all progress when this coordinator stops leading.
    pub(crate) fn clear(&self) {
        self.inner.lock().runs.clear();
    }

    /// Discards the progress of all leases of a finished run.
    pub(crate) fn run_ended(&self, run: RunId) {
        self.inner.lock().runs.remove(&run);
    }
}

#[cfg(test)]
mod tests {
    use steading_model::{Epoch, JobId, Work};

    use super::*;

    #[test]
    fn progress_is_merged_by_step_and_reported_once_per_reader() {
        let progress = Progress::default();
        let run = RunId::from_counter(1);
        let work = Work { job: JobId::from_counter(1), attempt: 1 };
        let lease = Lease { work, epoch: Epoch::from_counter(1) };
        let step = |index, cached| StepProgress { index, cached, ..Default::default() };
        progress.update(run, lease, vec![step(1, false)]);
        progress.update(run, lease, vec![step(0, false), step(1, true)]);
        assert_eq!(progress.of(run, lease), [step(0, false), step(1, true)]);

        let (changed, seen) = progress.changed_since(run, 0);
        assert_eq!(changed, [lease]);
        assert_eq!(progress.changed_since(run, seen).0, []);
        progress.ended(run, lease);
        assert_eq!(progress.of(run, lease), []);
        assert!(progress.inner.lock().runs.is_empty());
    }
}
