//! Checks that the jobs that the user requested have run, even though the run excludes some jobs.
//! The check happens once, when the run's last jobs are planned. It uses the reason that is
//! recorded for each skipped job.
//!
//! Every job named by `--job` must run, and so must at least one job for each `--matrix` value.
//! Without those options, it is enough that any job runs. A requested job counts as missed only if
//! it was excluded from the run, and not if its `if` skipped it. `condition_verdict` distinguishes
//! the two cases. A job downstream of a failed job does not count as missed, because the check runs
//! again when the failed job is retried.
//!
//! To report a missed job, the planner adds one extra job that fails. Failing the excluded job
//! instead would start jobs with `if: failure()`, and would blame the excluded job for a dependent
//! that would not have run anyway. A check in the CLI would not work either, because its verdict
//! would not be part of the run.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ptr::from_ref;
use std::rc::Rc;

use super::{PlannedJob, RunProgress, Verdict, plan_pipeline};
use crate::excluded_jobs::{JobDisposition, is_job_or_callee, top_level_job_id};
use crate::job_condition::condition_verdict;
use crate::partial_run::with_called_jobs;
use crate::plan_budget::PlanBudget;
use crate::run_state::job_results::Results;
use crate::workflow_planner::Planner;
use steading_workflow::{Job, Pipeline};

/// Key of the extra job that fails when a requested job was excluded. No job in a workflow can have
/// this key.
const MISSED: &str = "what was asked for";

/// Display name of the job with the key [`MISSED`].
const MISSED_NAME: &str = "Check requested jobs";

/// Maximum length of the dependency chain that is followed to find why a job was excluded.
const FOLLOWED_MAX: usize = 16;

impl Planner<'_> {
    /// Records the values of matrices that come from expressions. Matrices from earlier plans are
    /// evaluated again, because stored jobs do not record their matrix values.
    pub(super) fn note_computed_legs<'j>(
        &self,
        results: &Results<'_>,
        jobs: impl Iterator<Item = &'j Job>,
    ) {
        for job in jobs.filter(|job| self.leg_filter.is_computed(job)) {
            let contexts = self.contexts(&results.needs_context(&job.needs));
            if condition_verdict(self, results, job, &contexts).is_none()
                && let Ok(spread) = self.expand_strategy(job, &contexts)
            {
                self.leg_filter.note(job, &Vec::from_iter(spread.legs.iter().flat_map(|it| &it.1)));
            }
        }
    }

    /// Appends a failing job to `last` if the run would end without running a requested job.
    ///
    /// # Errors
    ///
    /// Returns the reason as an error instead if the run has not been created yet and would run
    /// nothing.
    pub(super) fn check_requested_jobs_ran(
        &self,
        so_far: RunProgress<'_>,
        earlier: &[JobDisposition<'_>],
        last: &mut Vec<PlannedJob>,
    ) -> Result<(), String> {
        let legs = &self.leg_filter;
        if with_called_jobs(self.pipeline.jobs.iter(), |_| true)
            .iter()
            .any(|it| legs.is_computed(it))
        {
            // Traverse the workflow again to evaluate the matrices of earlier plans. This is done
            // only for the run's last plan, because it would be too slow for every plan.
            let mut again =
                Planner::new(self.submission, Rc::new(PlanBudget::new(self.submission)));
            (again.chosen, again.leg_filter) = (self.chosen.clone(), Rc::clone(legs));
            legs.is_recording.set(true);
            plan_pipeline(
                &again,
                RunProgress { memo: &RefCell::default(), ..so_far },
                &mut Vec::new(),
            );
        }
        let all =
            Vec::from_iter(earlier.iter().copied().chain(last.iter().map(JobDisposition::of)));
        let Some((why, job)) = self.missed(&all).zip(self.pipeline.jobs.first()) else {
            return Ok(());
        };
        if self.submission.run.is_none() && all.iter().all(|it| it.skipped.is_some()) {
            return Err(why);
        }
        if all.iter().all(|it| it.key != MISSED) {
            let (key, name) = (MISSED.to_owned(), MISSED_NAME.to_owned());
            last.push(PlannedJob { key, name, ..self.planned_job(job, Verdict::Fail(why)) });
        }
        Ok(())
    }

    fn missed(&self, all: &[JobDisposition<'_>]) -> Option<String> {
        let (part, jobs) = (self.submission.selection, &self.pipeline.jobs);
        if part.is_whole() {
            let cause = self.exclusion_cause(all, all.iter().collect(), jobs.iter())?;
            return Some(format!("no job can run here: {cause}"));
        }
        let by_id = part.jobs.iter().find_map(|key| {
            let own = all.iter().filter(|it| top_level_job_id(it.key) == key).collect();
            let cause =
                self.exclusion_cause(all, own, jobs.iter().filter(|job| job.key == *key))?;
            let is_itself = cause.starts_with(&format!("`{key}` "));
            Some(if is_itself { cause } else { format!("`{key}` cannot run: {cause}") })
        });
        let mut values =
            part.matrix.iter().flat_map(|(key, all)| all.iter().map(move |it| (key, it)));
        by_id.or_else(|| values.find_map(|(key, value)| self.missed_value(all, key, value)))
    }

    fn missed_value(&self, all: &[JobDisposition<'_>], key: &str, value: &str) -> Option<String> {
        let having = with_called_jobs(self.pipeline.jobs.iter(), |_| true);
        let having = having.into_iter().filter(|job| self.leg_filter.may_have(job, key, value));
        let having = BTreeSet::from_iter(having.map(from_ref));
        let has = |job: &Job| having.contains(&from_ref(job));
        let own = Vec::from_iter(all.iter().filter(|it| it.is_of(self.pipeline, has)));
        let is_owner =
            |job: &&Job| with_called_jobs([*job].into_iter(), |_| true).into_iter().any(has);
        let owners = || self.pipeline.jobs.iter().filter(is_owner);
        let is_unseen = self.leg_filter.computed_only.contains(&(key, value))
            && own.iter().all(|it| it.skipped.is_some());
        match self.exclusion_cause(all, own, owners()) {
            Some(cause) => Some(format!("no matrix job with `{key}={value}` can run: {cause}")),
            // No matrix that could confirm the value was evaluated, so the value may be a typo.
            None if is_unseen && all.iter().all(|it| !it.has_failed) => {
                Some(format!("every job whose matrix might have `{key}={value}` was skipped"))
            }
            None => None,
        }
    }

    /// Explains why none of the jobs in `own` can run, if the cause is an excluded job. `owners`
    /// are the top-level jobs that are, or call, the jobs in `own`.
    fn exclusion_cause<'j>(
        &'j self,
        all: &[JobDisposition<'_>],
        mut own: Vec<&JobDisposition<'_>>,
        owners: impl Iterator<Item = &'j Job>,
    ) -> Option<String> {
        if own.iter().any(|it| it.skipped.is_none()) {
            return None;
        }
        own.retain(|it| it.is_excluded());
        let missed = BTreeSet::from_iter(own.iter().map(|it| top_level_job_id(it.key)));
        let before =
            self.upstream_dispositions(all, owners.filter(|job| missed.contains(&*job.key)))?;
        let told = |it: &JobDisposition<'_>| {
            Some(format!("`{}` is excluded ({})", it.key, it.own_reason()?))
        };
        // First follow the dependencies that the skip reasons name, because other excluded jobs may
        // be unrelated.
        let next = |it: &&JobDisposition<'_>| {
            let need = it.depends_on()?;
            before.iter().copied().find(|it| it.is_excluded() && is_job_or_callee(it.key, &need))
        };
        let way = std::iter::successors(own.first().copied(), next).take(FOLLOWED_MAX);
        way.chain(own.iter().chain(&before).copied()).find_map(told)
    }

    /// The outcomes of the given top-level jobs and of all their transitive `needs`. Returns `None`
    /// if any of them failed.
    fn upstream_dispositions<'j, 'f>(
        &'j self,
        all: &'f [JobDisposition<'f>],
        jobs: impl Iterator<Item = &'j Job>,
    ) -> Option<Vec<&'f JobDisposition<'f>>> {
        let by_key = BTreeMap::from_iter(self.pipeline.jobs.iter().map(|job| (&job.key, job)));
        let (mut open, mut keys) = (Vec::from_iter(jobs), BTreeSet::new());
        while let Some(job) = open.pop() {
            if keys.insert(job.key.as_str()) {
                open.extend(job.needs.iter().filter_map(|need| by_key.get(&need.key)));
            }
        }
        let fates = all.iter().filter(|it| keys.contains(top_level_job_id(it.key)));
        fates.map(|it| (!it.has_failed).then_some(it)).collect()
    }
}

impl JobDisposition<'_> {
    /// Whether this job or one of its callers satisfies `is_such`. A key that was truncated to a
    /// digest cannot be resolved, and is assumed to match.
    fn is_of(&self, mut pipeline: &Pipeline, is_such: impl Fn(&Job) -> bool) -> bool {
        for id in self.key.split_terminator('/').filter_map(|it| it.split(':').next()) {
            match pipeline.jobs.iter().find(|job| job.key == id) {
                Some(job) if is_such(job) => return true,
                Some(Job { call: Some(call), .. }) => pipeline = &call.pipeline,
                _ => return self.key.len() >= steading_model::limits::NAME_BYTES_MAX,
            }
        }
        // A skipped call represents all jobs of the called workflow.
        self.skipped.is_some()
            && with_called_jobs(pipeline.jobs.iter(), |_| true).into_iter().any(is_such)
    }
}
