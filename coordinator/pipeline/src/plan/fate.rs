//! What has become of a run's jobs. The state knows one way to be skipped: who was left out is told by how the reason begins.

use super::{PlannedJob, Verdict};

/// Of one of which no leg is wanted.
pub(super) const NO_LEG: &str = "no matrix combination has the values given with `--matrix`";
/// The wording of [`NO_LEG`] that release 0.2.0 stored.
const NO_LEG_STORED: &str = "no leg of its matrix has the values that were asked for";
/// Of those that a person's machine leaves out.
pub(super) const DEPLOYS_TO: &str = "it deploys to";
pub(super) const RUNS_ON: &str = "it runs on";
/// Of one that would run if none of these was left out.
pub(super) const DEPENDS_ON: &str = "it depends on";

/// Whether the job of this key is the pipeline's job `id`, or one of those that it calls.
pub fn is_of(key: &str, id: &str) -> bool {
    key.strip_prefix(id).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ':']))
}

/// The id that the job of this key has in the submitted file, or that its first caller has.
pub fn outermost(key: &str) -> &str {
    key.split(['/', ':']).next().unwrap_or(key)
}

/// The key without the numbers of its callers' legs: `call/test` of `call:2/test`.
pub fn of_any_leg(key: &str) -> String {
    Vec::from_iter(key.split('/').map(outermost)).join("/")
}

/// Whether what somebody has said means a job of this key and name: as it is, or through one that calls it.
pub fn is_meant(said: &str, key: &str, name: &str) -> bool {
    let is_called = |rest: &str| key.contains('/') && rest.starts_with(" / ");
    name.strip_prefix(said).is_some_and(|rest| rest.is_empty() || is_called(rest))
        || is_of(key, said)
        || is_of(&of_any_leg(key), said)
}

/// Which of a run's jobs, each a key and a name, somebody means: those of [`is_meant`], or else of that key in another case,
/// or else the legs of a matrix of that name. While the run `goes_on` one such job alone is no matrix: the job of just
/// that name may be to come.
pub fn meant(said: &str, jobs: &[(&str, &str)], goes_on: bool) -> Vec<usize> {
    let is_leg = |key: &str| {
        !goes_on || key.contains(':') || jobs.iter().filter(|it| it.0 == key).nth(1).is_some()
    };
    let by = |way: &dyn Fn(&str, &str) -> bool| {
        let found = Vec::from_iter((0..jobs.len()).filter(|at| way(jobs[*at].0, jobs[*at].1)));
        Some(found).filter(|it| !it.is_empty())
    };
    let is_of_matrix = |name: &str| name.strip_prefix(said).is_some_and(|it| it.starts_with(" ("));
    by(&|key, name| is_meant(said, key, name))
        .or_else(|| by(&|key, _| key.eq_ignore_ascii_case(said)))
        .or_else(|| by(&|key, name| is_of_matrix(name) && is_leg(key)))
        .unwrap_or_default()
}

/// A job of a run, as far as it counts for a plan that leaves some out.
#[derive(Clone, Copy, Debug)]
pub struct Fate<'a> {
    pub key: &'a str,
    /// Why it was skipped; none where it runs, has run, or has failed.
    pub skipped: Option<&'a str>,
    /// And the run with it.
    pub has_failed: bool,
}

impl<'a> Fate<'a> {
    pub(super) fn of(job: &'a PlannedJob) -> Self {
        let skipped = match &job.verdict {
            Verdict::Skip(why) | Verdict::LeaveOut(why) => Some(why.as_str()),
            _ => None,
        };
        let has_failed = matches!(job.verdict, Verdict::Fail(_)) && !job.continue_on_error;
        Self { key: &job.key, skipped, has_failed }
    }

    /// Whether it is skipped, and would run in a whole run on a farm that has all.
    pub(super) fn is_left_out(&self) -> bool {
        self.own_reason().is_some() || self.skipped.is_some_and(|why| why.starts_with(DEPENDS_ON))
    }

    /// The key of the job for which it is left out.
    pub(super) fn depends_on(&self) -> Option<String> {
        let id = self.skipped?.strip_prefix(DEPENDS_ON)?.split('`').nth(1)?;
        Some(format!("{}{id}", &self.key[..self.key.rfind('/').map_or(0, |at| at + 1)]))
    }

    /// Why it is left out, unless for another job.
    pub(super) fn own_reason(&self) -> Option<&'a str> {
        self.skipped.filter(|why| {
            [NO_LEG, NO_LEG_STORED, RUNS_ON, DEPLOYS_TO].iter().any(|it| why.starts_with(it))
        })
    }
}
