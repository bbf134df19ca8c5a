//! Visits the jobs of one workflow in the order of `needs`, resuming where the last plan stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::frontier::Progress;
use super::job_results::{Ended, JobResult, Results, summarise};
use crate::RunProgress;
use crate::workflow_planner::{Halt, Planner};
use steading_workflow::Job;

/// Caches the planning progress of a run's workflow and of the workflows that it calls.
///
/// Discarding the cache is always safe. It must be discarded if a finished job changes, as in a
/// retry.
#[derive(Debug, Default)]
pub struct PlanMemo {
    /// The progress of each workflow, keyed by the prefix of its job keys. An entry becomes invalid
    /// when the workflow's `Halt` state changes, for example on cancellation, because that affects
    /// the results of workflow calls.
    workflows: BTreeMap<String, (Halt, Arc<Progress<Ended>>)>,
}

/// The results of one workflow's finished jobs, except for jobs that call reusable workflows.
pub(crate) fn results_so_far<'a>(planner: &Planner<'a>, so_far: RunProgress<'_>) -> Results<'a> {
    let mut results = Results::new(planner.pipeline, start(planner));
    for (at, job) in planner.pipeline.jobs.iter().enumerate() {
        if let Some(result) = result_of(planner, so_far, job) {
            results.end(at, result, false);
        }
    }
    results
}

impl Planner<'_> {
    /// Whether the job is among the jobs that the user selected to run.
    pub(crate) fn is_chosen(&self, job: &Job) -> bool {
        self.chosen.as_ref().is_none_or(|chosen| chosen.contains(job.key.as_str()))
    }
}

/// One plan's traversal of a workflow. The traversal resumes where the last plan stopped, and
/// follows each `needs` edge once.
pub(crate) struct Walk<'a> {
    pub(crate) results: Results<'a>,
    /// The unvisited jobs whose needs have all ended.
    ready: BTreeSet<usize>,
    /// For each job, the number of its `needs` that have ended in this plan, but whose results a
    /// later plan may still change.
    unsettled_ends: BTreeMap<usize, usize>,
    unvisited: usize,
}

impl<'a> Walk<'a> {
    pub(crate) fn resume(planner: &Planner<'a>, so_far: RunProgress<'_>) -> Self {
        let known = so_far.memo.borrow_mut().workflows.remove(&planner.scope.key_prefix);
        let known = known.filter(|(halt, _)| *halt == planner.halt());
        let progress = known.map_or_else(|| start(planner), |(_, progress)| progress);
        Self {
            ready: progress.frontier.clone(),
            unvisited: progress.open,
            unsettled_ends: BTreeMap::new(),
            results: Results::new(planner.pipeline, progress),
        }
    }

    /// Caches the progress for the next plan. Returns whether the traversal has reached every
    /// selected job.
    pub(crate) fn finish(&self, planner: &Planner<'_>, so_far: RunProgress<'_>) -> bool {
        let progress = (planner.halt(), Arc::clone(&self.results.progress));
        so_far.memo.borrow_mut().workflows.insert(planner.scope.key_prefix.clone(), progress);
        self.unvisited == 0
    }

    /// Visits all jobs that are ready or become ready. Returns the jobs that do not exist yet.
    pub(crate) fn next_uncreated(
        &mut self,
        planner: &Planner<'_>,
        so_far: RunProgress<'_>,
    ) -> BTreeSet<usize> {
        let mut uncreated = BTreeSet::new();
        while let Some(at) = self.ready.pop_first() {
            self.unvisited -= 1;
            let job = &planner.pipeline.jobs[at];
            if !so_far.created.contains(&planner.key(&job.key)) {
                uncreated.insert(at);
            } else if let Some(result) = result_of(planner, so_far, job) {
                self.end(at, result, true);
            } else if !self.is_needed(planner, at) {
                Arc::make_mut(&mut self.results.progress).close(at);
            }
        }
        uncreated
    }

    /// Records a job's result. `is_final` is true if no later plan can produce a different result.
    pub(crate) fn end(&mut self, at: usize, result: JobResult, is_final: bool) {
        let is_settled = is_final && self.results.progress.unsettled_needs[at] == 0;
        self.results.end(at, result, is_settled);
        let progress = &self.results.progress;
        for &dependent in &progress.dependents[at] {
            let ends = self.unsettled_ends.entry(dependent).or_default();
            *ends += usize::from(!is_settled);
            if *ends == progress.unsettled_needs[dependent] {
                self.ready.insert(dependent);
            }
        }
    }

    pub(crate) fn is_needed(&self, planner: &Planner<'_>, at: usize) -> bool {
        planner.is_needed() || !self.results.progress.dependents[at].is_empty()
    }
}

fn start(planner: &Planner<'_>) -> Arc<Progress<Ended>> {
    Arc::new(Progress::new(&planner.pipeline.jobs, |job| planner.is_chosen(job)))
}

fn result_of(planner: &Planner<'_>, so_far: RunProgress<'_>, job: &Job) -> Option<JobResult> {
    let key = planner.key(&job.key);
    Some(summarise(job, so_far.ended.get(&key)?, planner.budget.was_excluded(&key)))
}
