//! Preserves the failures and logs of the jobs that a retry plans again.
//!
//! A retry removes such jobs but keeps their attempts. The next job with the same key and name, the
//! *successor*, inherits the attempts. A matrix or a reusable workflow call that does not start is
//! normally recorded as one placeholder job, which could inherit from only one earlier job. After a
//! retry, the plan therefore has one placeholder for each earlier job.

use std::collections::BTreeSet;

use super::run_attempt::call_depends_on_actor;
use crate::run_state::job_results::Ancestors;
use crate::workflow_planner::Planner;
use crate::{PlannedJob, Verdict, is_job_or_callee};
use steading_workflow::Job;
use steading_workflow::expression::{Contexts, could_be_true};

/// A job that a retry removed, and that has not been planned again yet.
#[derive(Clone, Copy, Debug)]
pub struct ReplacedJob<'a> {
    pub key: &'a str,
    /// The job's name, if the job has attempts that its replacement can inherit.
    pub name: Option<&'a str>,
    /// Whether the job failed or was cancelled.
    pub has_failed: bool,
}

impl Planner<'_> {
    /// The verdict for a job whose `if` is false, if skipping the job would hide its failure.
    ///
    /// An `if` can depend on the user who retries the run. A job that failed stays failed if its
    /// `if` could be true for another user. Otherwise a user who may not run the job could retry
    /// the run, skip the job, and make the run succeed.
    pub(crate) fn kept_failure(
        &self,
        job: &Job,
        contexts: &Contexts,
        ancestors: &Ancestors<'_, '_>,
    ) -> Option<Verdict> {
        let (condition, key) = (job.condition.as_ref()?, self.key(&job.key));
        replaced_by(self.submission.run?.replaced, &key).find(|it| it.has_failed)?;
        if self.boolean("continue-on-error", &job.continue_on_error, contexts) == Ok(Some(true)) {
            return None;
        }
        let mut unknown = vec!["github.triggering_actor"];
        if call_depends_on_actor(self.submission.pipeline, &self.scope.key_prefix) {
            unknown.push("inputs");
        }
        let why = "the job did not succeed in an earlier attempt, and its `if` does not let this \
             user re-run it (`github.triggering_actor`); ask a user whom the `if` allows to retry \
             the run";
        could_be_true(&condition.value, contexts, ancestors, &unknown)
            .then(|| Verdict::Fail(why.to_owned()))
    }
}

/// Expands each placeholder in `jobs` into one job for each earlier job that has attempts.
pub(crate) fn with_successors(
    jobs: Vec<PlannedJob>,
    replaced: &[ReplacedJob<'_>],
) -> Vec<PlannedJob> {
    if replaced.is_empty() {
        return jobs;
    }
    let matrices =
        BTreeSet::from_iter(jobs.iter().filter(|it| it.leg > 0).map(|it| it.key.clone()));
    let mut all = Vec::with_capacity(jobs.len());
    for job in jobs {
        if job.verdict.conclusion().is_none() || matrices.contains(&job.key) {
            all.push(job);
            continue;
        }
        let earlier = replaced_by(replaced, &job.key).filter_map(|it| Some((it.key, it.name?)));
        let earlier = Vec::from_iter(earlier);
        // Keep a job with the calling job's own key, because the dependents of a workflow call wait
        // for that key.
        if !earlier.iter().any(|(key, _)| *key == job.key) {
            all.push(job.clone());
        }
        for legs in earlier.chunk_by(|one, next| one.0 == next.0) {
            all.extend(legs.iter().zip(0..).map(|(&(key, name), leg)| PlannedJob {
                key: key.to_owned(),
                name: name.to_owned(),
                leg,
                ..job.clone()
            }));
        }
    }
    all
}

/// The earlier jobs with this key, and the earlier jobs of the workflow that this key calls.
fn replaced_by<'r, 'a>(
    replaced: &'r [ReplacedJob<'a>],
    key: &'r str,
) -> impl Iterator<Item = &'r ReplacedJob<'a>> {
    let from = &replaced[replaced.partition_point(|it| it.key < key)..];
    from.iter()
        .take_while(move |it| it.key.starts_with(key))
        .filter(move |it| is_job_or_callee(it.key, key))
}
