//! Keeps the planner's view of a run between plans, so that a plan reads only the jobs that changed.
//!
//! This is a cache in the leader's memory. An empty history reads the whole run and gives the same
//! plan.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use lru::LruCache;
use parking_lot::Mutex;
use steading_core::{Job, Outcome, Run, State};
use steading_model::{Conclusion, FailureClass, JobId, RunId};
use steading_planner::{JobDisposition, Plan, PlanMemo, Submission};
use steading_workflow::job::EndedJob;

use super::Results;
use crate::runs::intake::documents::{DocumentError, ProjectDocuments};

/// The number of runs whose history is kept.
const RUNS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// A history with more bytes of job outputs is not kept.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The histories of the runs that were planned most recently.
#[derive(Debug)]
pub(super) struct Histories(Mutex<LruCache<RunId, History>>);

impl Default for Histories {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(RUNS_MAX)))
    }
}

impl Histories {
    /// Removes and returns the run's history, which may be empty.
    pub(super) fn take(&self, run: RunId) -> History {
        self.0.lock().pop(&run).unwrap_or_default()
    }

    pub(super) fn keep(&self, run: RunId, history: History) {
        if history.output_bytes <= OUTPUT_BYTES_MAX {
            self.0.lock().put(run, history);
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// The jobs of one attempt of a run, as of one version of the state.
#[derive(Debug, Default)]
pub(super) struct History {
    version: u64,
    retries: u32,
    /// The jobs created for each workflow job ID (key). A matrix has several.
    legs: BTreeMap<String, BTreeSet<JobId>>,
    skipped: BTreeSet<JobId>,
    /// The keys of the placeholder jobs that hold the concurrency group of a reusable workflow
    /// call. Such a job can lose the group without any change to its own row.
    locks: BTreeSet<String>,
    output_bytes: usize,
    results: Results,
    memo: PlanMemo,
}

impl History {
    /// Reads the jobs that have changed since the last update. Blocks.
    pub(super) fn update(
        &mut self,
        documents: &ProjectDocuments,
        state: &State,
        run: &Run,
    ) -> Result<(), DocumentError> {
        if self.retries != run.retries {
            *self = Self { retries: run.retries, ..Self::default() };
        }
        let mut changed = self.locks.clone();
        for job in state.jobs_of_changed_since(run.id, self.version) {
            let key = &job.definition.key;
            if self.results.ended.contains_key(key) {
                self.memo = PlanMemo::default();
            }
            self.results.created.insert(key.clone());
            self.legs.entry(key.clone()).or_default().insert(job.id);
            self.skipped.extend(fate(job).skipped.map(|_| job.id));
            self.locks.extend(job.definition.lock_prefix().map(|_| key.clone()));
            changed.insert(key.clone());
        }
        for key in changed {
            self.results.ended.remove(&key);
            let legs = self.legs.get(&key).into_iter().flatten().filter_map(|id| state.job(*id));
            let legs: Option<Vec<_>> = legs.map(|job| Some((job, job.outcome()?))).collect();
            let mut legs = legs.unwrap_or_default();
            legs.retain(|(job, _)| job.definition.needed);
            // The outputs of the matrix job that ended last take precedence.
            legs.sort_by_key(|(job, _)| (job.finished, job.version));
            for (job, outcome) in legs {
                let ended = ended_job(documents, state, job, outcome)?;
                let bytes = ended.outputs.iter().map(|(name, value)| name.len() + value.len());
                self.output_bytes += bytes.sum::<usize>();
                self.results.ended.entry(key.clone()).or_default().push(ended);
            }
        }
        self.version = state.version();
        Ok(())
    }

    /// The outcomes of the run's skipped jobs, in the form that the planner takes.
    pub(super) fn skipped<'a>(&self, state: &'a State) -> Vec<JobDisposition<'a>> {
        self.skipped.iter().filter_map(|id| state.job(*id)).map(fate).collect()
    }

    pub(super) fn plan(
        &mut self,
        submission: &Submission<'_>,
        state: &State,
        run: RunId,
    ) -> Result<Plan, String> {
        let Results { ended, created } = &self.results;
        let all_fates = || state.jobs_of(run).map(fate).collect();
        steading_planner::plan_next(submission, ended, created, &mut self.memo, all_fates)
    }
}

fn fate(job: &Job) -> JobDisposition<'_> {
    let skipped = job.outcome().filter(|it| it.conclusion == Conclusion::Skipped);
    let skipped = skipped.map(|it| &*it.message);
    JobDisposition { key: &job.definition.key, skipped, has_failed: job.fails_its_run() }
}

fn ended_job(
    documents: &ProjectDocuments,
    state: &State,
    job: &Job,
    outcome: &Outcome,
) -> Result<EndedJob, DocumentError> {
    let result = outcome.result.as_ref().map(|digest| documents.result(digest)).transpose();
    let mut conclusion = outcome.conclusion;
    let outputs = match result {
        Ok(result) => result.map_or_else(BTreeMap::new, |result| result.outputs.clone()),
        Err(error @ (DocumentError::Missing { .. } | DocumentError::Unreadable { .. })) => {
            // Dependents must not start with missing outputs, so the job counts as failed.
            tracing::error!(job = %job.id, %error, "the result of a job listed in `needs` was lost");
            conclusion = Conclusion::Failure;
            BTreeMap::new()
        }
        Err(error) => return Err(error),
    };
    Ok(EndedJob {
        leg: job.definition.leg,
        conclusion,
        class: if state.is_lost_lock(job) { Some(FailureClass::Cancelled) } else { outcome.class },
        continue_on_error: job.definition.continue_on_error,
        outputs,
    })
}
