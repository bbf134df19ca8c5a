//! Classifies the outcomes of a run's jobs, and matches job keys and names against user input.
//!
//! The replicated state has only one skipped status. Excluded jobs are recognized by the prefix of
//! their stored reason.

use super::{PlannedJob, Verdict};

/// Prefix of the skip reason for a job that has no matrix combination matching `--matrix`.
pub(super) const NO_LEG: &str = "no matrix combination has the values given with `--matrix`";
/// The wording of [`NO_LEG`] that release 0.2.0 stored.
const NO_LEG_STORED: &str = "no leg of its matrix has the values that were asked for";
/// Prefix of the skip reason for a job that a local run excludes because of its environment.
/// `RUNS_ON` is the prefix for missing labels.
pub(super) const DEPLOYS_TO: &str = "it deploys to";
pub(super) const RUNS_ON: &str = "it runs on";
/// Prefix of the skip reason for a job that is excluded only because it depends on an excluded job.
pub(super) const DEPENDS_ON: &str = "it depends on";

/// Whether `key` is the job `id` or a job that `id` calls.
pub fn is_job_or_callee(key: &str, id: &str) -> bool {
    key.strip_prefix(id).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ':']))
}

/// The top-level job ID in a key: the job's own ID, or the ID of its outermost caller.
pub fn top_level_job_id(key: &str) -> &str {
    key.split(['/', ':']).next().unwrap_or(key)
}

/// Removes the matrix indexes of calling jobs from a key, so that `call:2/test` becomes
/// `call/test`.
pub fn without_leg_numbers(key: &str) -> String {
    Vec::from_iter(key.split('/').map(top_level_job_id)).join("/")
}

/// Whether the user's `selector` matches the key or name of a job, or of one of its callers.
pub fn matches_selector(selector: &str, key: &str, name: &str) -> bool {
    let is_called = |rest: &str| key.contains('/') && rest.starts_with(" / ");
    name.strip_prefix(selector).is_some_and(|rest| rest.is_empty() || is_called(rest))
        || is_job_or_callee(key, selector)
        || is_job_or_callee(&without_leg_numbers(key), selector)
}

/// Returns the indexes of the `(key, name)` pairs that the user's `selector` refers to. The first
/// of these rules that finds a job wins:
///
/// - Jobs that satisfy [`matches_selector`].
/// - Jobs whose key equals the selector, ignoring case.
/// - All jobs of a matrix with that name.
///
/// If the run is `in_progress`, the last rule ignores a lone job named `SELECTOR (…)`, because a
/// job named exactly `SELECTOR` may still be created.
pub fn select_jobs(selector: &str, jobs: &[(&str, &str)], in_progress: bool) -> Vec<usize> {
    let is_leg = |key: &str| {
        !in_progress || key.contains(':') || jobs.iter().filter(|it| it.0 == key).nth(1).is_some()
    };
    let by = |way: &dyn Fn(&str, &str) -> bool| {
        let found = Vec::from_iter((0..jobs.len()).filter(|at| way(jobs[*at].0, jobs[*at].1)));
        Some(found).filter(|it| !it.is_empty())
    };
    let is_of_matrix =
        |name: &str| name.strip_prefix(selector).is_some_and(|it| it.starts_with(" ("));
    by(&|key, name| matches_selector(selector, key, name))
        .or_else(|| by(&|key, _| key.eq_ignore_ascii_case(selector)))
        .or_else(|| by(&|key, name| is_of_matrix(name) && is_leg(key)))
        .unwrap_or_default()
}

/// The outcome of a job, as far as it matters for a plan that excludes jobs.
#[derive(Clone, Copy, Debug)]
pub struct JobDisposition<'a> {
    pub key: &'a str,
    /// The reason why the job was skipped, or `None` if it was not skipped.
    pub skipped: Option<&'a str>,
    /// True if the job failed in a way that fails the run.
    pub has_failed: bool,
}

impl<'a> JobDisposition<'a> {
    pub(super) fn of(job: &'a PlannedJob) -> Self {
        let skipped = match &job.verdict {
            Verdict::Skip(why) | Verdict::Exclude(why) => Some(why.as_str()),
            _ => None,
        };
        let has_failed = matches!(job.verdict, Verdict::Fail(_)) && !job.continue_on_error;
        Self { key: &job.key, skipped, has_failed }
    }

    /// Whether the job was skipped although it would run in a full run on a fully equipped farm.
    pub(super) fn is_excluded(&self) -> bool {
        self.own_reason().is_some() || self.skipped.is_some_and(|why| why.starts_with(DEPENDS_ON))
    }

    /// The key of the excluded dependency that caused this job to be excluded.
    pub(super) fn depends_on(&self) -> Option<String> {
        let id = self.skipped?.strip_prefix(DEPENDS_ON)?.split('`').nth(1)?;
        Some(format!("{}{id}", &self.key[..self.key.rfind('/').map_or(0, |at| at + 1)]))
    }

    /// The reason for the exclusion, unless the job was excluded because of a dependency.
    pub(super) fn own_reason(&self) -> Option<&'a str> {
        self.skipped.filter(|why| {
            [NO_LEG, NO_LEG_STORED, RUNS_ON, DEPLOYS_TO].iter().any(|it| why.starts_with(it))
        })
    }
}
