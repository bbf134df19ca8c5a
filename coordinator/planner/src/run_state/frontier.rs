//! Remembers, between the plans of a run, which jobs need no more attention.
//!
//! A run is planned again whenever a needed job ends. Without this record, each plan would look at
//! every job, and a chain of jobs would take quadratic time. A job is *settled* once its result can
//! no longer change, and a plan visits only the *frontier*: the unsettled jobs whose needs are all
//! settled. Jobs are identified by their position in the workflow file.

use std::collections::{BTreeMap, BTreeSet};

use steading_workflow::Job;

/// The progress of one workflow. `R` is the result of a settled job.
#[derive(Clone, Debug)]
pub(crate) struct Progress<R> {
    pub(crate) positions: BTreeMap<String, usize>,
    /// For each job, the jobs that list it in `needs`. Includes only the jobs that are selected for
    /// this run.
    pub(crate) dependents: Vec<Vec<usize>>,
    /// For each job, the number of its needs that are not settled.
    pub(crate) unsettled_needs: Vec<usize>,
    pub(crate) frontier: BTreeSet<usize>,
    /// The number of selected jobs that are ready to be planned or still wait for their `needs`.
    pub(crate) open: usize,
    pub(crate) settled: BTreeMap<usize, R>,
}

impl<R> Progress<R> {
    pub(crate) fn new(jobs: &[Job], is_chosen: impl Fn(&Job) -> bool) -> Self {
        let mut it = Self {
            positions: jobs.iter().map(|job| job.key.clone()).zip(0..).collect(),
            dependents: vec![Vec::new(); jobs.len()],
            unsettled_needs: vec![0; jobs.len()],
            frontier: BTreeSet::new(),
            open: 0,
            settled: BTreeMap::new(),
        };
        for (at, job) in jobs.iter().enumerate().filter(|(_, job)| is_chosen(job)) {
            let needs = job.needs.iter().filter_map(|need| it.positions.get(&need.key).copied());
            let needs = BTreeSet::from_iter(needs);
            it.unsettled_needs[at] = needs.len();
            it.frontier.extend(needs.is_empty().then_some(at));
            needs.into_iter().for_each(|need| it.dependents[need].push(at));
            it.open += 1;
        }
        it
    }

    /// Records a job's final result, and marks as ready each dependent whose `needs` all have final
    /// results.
    pub(crate) fn settle(&mut self, at: usize, ended: R) {
        self.close(at);
        self.settled.insert(at, ended);
        for &dependent in &self.dependents[at] {
            self.unsettled_needs[dependent] -= 1;
            if self.unsettled_needs[dependent] == 0 {
                self.frontier.insert(dependent);
            }
        }
    }

    /// Removes a job from the set of jobs that are ready to be planned, if present.
    pub(crate) fn close(&mut self, at: usize) {
        self.open -= usize::from(self.frontier.remove(&at));
    }
}
