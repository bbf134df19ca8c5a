//! Preserves attempt history when a retry removes jobs and the planner recreates them. Each new
//! job, the *successor*, inherits the attempts of the job that it replaces.
//!
//! 1. A retry removes such a job, and sets its attempts aside under its run, key and name. From
//!    feature level 14, a job that failed without an attempt leaves a row without attempts, so that
//!    the planner knows of the failure.
//! 2. The next job with that run, key and name inherits the attempts and continues their count. If
//!    the key has only one row and the old or new job never starts, the names need not match. The
//!    successor has a new ID, so artifacts, releases, rollouts and late results treat it as a
//!    different job.
//! 3. A row without a successor, such as a combination that the matrix no longer has, is removed
//!    with the run or when a later retry sets aside jobs with the same key.
//!
//! A retry that is cancelled before it has planned the jobs loses nothing, because the next retry
//! finds the rows here.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::{Conclusion, JobId, RunId};

use crate::cluster::feature_level::LEVEL_0_3;
use crate::machine::proposal::NewJob;
use crate::machine::rows::{EndedAttempt, Job, SupersededJob, SupersededKey};
use crate::machine::state::{ApplyContext, State};

impl State {
    /// The attempts of the run's jobs that a retry removed and that have not been recreated yet.
    pub fn attempts_set_aside(&self, run: RunId) -> impl Iterator<Item = &EndedAttempt> {
        self.superseded_jobs(run, None).flat_map(|(_, row)| row.attempts.values())
    }

    /// The key, name and last attempt of each job that a retry removed and that has not been
    /// recreated yet, sorted by key. A job without an attempt failed or was cancelled before it
    /// started.
    pub fn jobs_set_aside(
        &self,
        run: RunId,
    ) -> impl Iterator<Item = (&str, Option<&str>, Option<&EndedAttempt>)> {
        self.superseded_jobs(run, None)
            .map(|(key, row)| (&*key.1, row.name.as_deref(), row.attempts.values().next_back()))
    }

    /// Saves the attempts of these jobs, which a retry is about to remove, so that the recreated
    /// jobs can inherit them.
    pub(crate) fn set_aside(&mut self, ctx: &ApplyContext, run: RunId, jobs: &[JobId]) {
        let is_current = self.is_at(LEVEL_0_3);
        let is_kept = |job: &&Job| job.attempts > 0 || is_current && failed_to_start(job);
        let tried = jobs.iter().filter_map(|id| self.job(*id)).filter(is_kept);
        let tried = Vec::from_iter(tried.map(|job| (job.id, Arc::clone(&job.definition))));
        for (_, definition) in &tried {
            self.remove_superseded(run, Some(&definition.key));
        }
        for (id, definition) in tried {
            self.remember_last_attempt(ctx, id);
            let attempts = self.earlier_attempts(id).map(|(number, row)| (number, row.clone()));
            let attempts: BTreeMap<_, _> = attempts.collect();
            // The name of a job that did not start is normally unreliable. If the job has inherited
            // attempts, it has the earlier job's name, which can be used.
            let inherited = (is_current && !attempts.is_empty()).then_some(&*definition.name);
            let name = name_of(&definition).or(inherited).map(str::to_owned);
            let row = SupersededJob { name, attempts };
            self.superseded.put(&(run, definition.key.clone(), id), row);
        }
    }

    /// Moves the attempts of a job that a retry removed to its replacement `id`. Returns the number
    /// of the last attempt, or 0 if there is none.
    pub(crate) fn inherit_attempts(&mut self, id: JobId, run: RunId, job: &NewJob) -> u32 {
        let (all, name) = (|| self.superseded_jobs(run, Some(&job.key)), name_of(job));
        // Matrix jobs with the same name are planned in the same order as before, so take the first
        // match.
        let with_name = |name| all().find(|(_, row)| row.name.as_deref() == name);
        let named = with_name(Some(&*job.name))
            .filter(|_| self.is_at(LEVEL_0_3))
            .or_else(|| with_name(name));
        let only = || {
            all().next().filter(|(_, row)| {
                all().nth(1).is_none() && job.leg == 0 && (name.is_none() || row.name.is_none())
            })
        };
        let found = named.or_else(only);
        let Some((key, row)) = found.map(|(key, row)| (key.clone(), Arc::clone(row))) else {
            return 0;
        };
        self.superseded.set(&key, None);
        for (number, attempt) in &row.attempts {
            self.attempts.put(&(id, *number), attempt.clone());
        }
        row.attempts.keys().next_back().map_or(0, |last| *last as u32)
    }

    /// Removes the saved attempts of one job key, or of the whole run if `key` is `None`.
    pub(crate) fn remove_superseded(&mut self, run: RunId, key: Option<&str>) {
        self.superseded
            .remove_all(self.superseded_jobs(run, key).map(|(key, _)| key.clone()).collect());
    }

    fn superseded_jobs<'a>(
        &'a self,
        run: RunId,
        key: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a SupersededKey, &'a Arc<SupersededJob>)> {
        let first = (run, key.unwrap_or_default().to_owned(), JobId::from_counter(0));
        let is_of = move |it: &SupersededKey| it.0 == run && key.is_none_or(|key| it.1 == key);
        self.superseded.range(first..).take_while(move |(it, _)| is_of(it))
    }
}

/// The job's name, or `None` if the job was never going to run. The name of such a job may contain
/// unevaluated expressions.
fn name_of(job: &NewJob) -> Option<&str> {
    (job.spec.size > 0).then_some(&job.name)
}

/// Whether the job failed, or was cancelled while it was waiting to start.
fn failed_to_start(job: &Job) -> bool {
    job.outcome().is_some_and(|it| match it.conclusion {
        Conclusion::Failure => true,
        Conclusion::Cancelled => job.definition.spec.size > 0,
        Conclusion::Success | Conclusion::Skipped => false,
    })
}
