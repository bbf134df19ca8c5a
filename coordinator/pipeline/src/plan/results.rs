//! How the jobs before a job ended: one result a key, however many legs it had.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::{Conclusion, FailureClass};

use super::progress::Progress;
use super::{PlannedJob, Verdict};
use crate::expression::{Nothing, Object, Status, Value, World};
use crate::job::EndedJob;
use crate::pipeline::{Job, Need, Pipeline};

/// How far back, and among how many needs of each job, the one is looked for that keeps another from running.
const LOOKED_BACK_MAX: usize = 8;

/// The result of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JobResult {
    pub(super) conclusion: Conclusion,
    pub(super) outputs: BTreeMap<String, String>,
    /// A leg of it was left out, or a job that it calls.
    pub(super) is_in_part: bool,
    /// It is cancelled, and so is a leg of it with an environment, or such a job that it calls, and not for its time. What comes
    /// behind it runs only if it would in a cancelled run, too: else `!cancelled() && !failure()` would go on without the approval.
    pub(super) is_withheld: bool,
}

impl JobResult {
    /// Without outputs.
    pub(super) const fn bare(conclusion: Conclusion) -> Self {
        Self { conclusion, outputs: BTreeMap::new(), is_in_part: false, is_withheld: false }
    }

    /// Of legs none of which runs.
    pub(super) fn of_decided(legs: &[PlannedJob]) -> Option<Self> {
        let ends = legs.iter().map(|leg| Some((leg.verdict.conclusion()?, leg.continue_on_error)));
        let conclusion = of_legs(ends.collect::<Option<Vec<_>>>()?.into_iter());
        let is_in_part = legs.iter().any(|leg| matches!(leg.verdict, Verdict::LeaveOut(_)));
        Some(Self { is_in_part, ..Self::bare(conclusion) })
    }

    /// Whether it counts as skipped for that alone.
    fn is_left_out(&self) -> bool {
        self.is_in_part && self.conclusion == Conclusion::Skipped
    }

    /// `as_whole`: what was left out is taken to have gone well.
    fn seen(&self, as_whole: bool) -> Conclusion {
        if as_whole && self.is_left_out() { Conclusion::Success } else { self.conclusion }
    }
}

/// The results of the jobs of one workflow that have ended.
#[derive(Debug)]
pub(super) struct Results<'a> {
    pipeline: &'a Pipeline,
    /// Holds the settled results.
    pub(super) progress: Arc<Progress<Ended>>,
    /// The results that hold only for this plan, by position.
    unsettled: BTreeMap<usize, Ended>,
}

/// A job that has ended.
#[derive(Clone, Debug)]
pub(super) struct Ended {
    result: JobResult,
    upstream: Upstream,
}

/// A summary of a job and of all jobs that it needs, directly or indirectly.
#[derive(Clone, Copy, Debug, Default)]
struct Upstream {
    /// One of the jobs failed.
    failed: bool,
    /// One of the jobs [is withheld](JobResult::is_withheld).
    withheld: bool,
    /// One of the jobs did not succeed, and was not left out.
    imperfect: bool,
    /// The position of the nearest job that was left out.
    left_out: Option<usize>,
}

impl Upstream {
    fn and(self, other: Self) -> Self {
        Self {
            failed: self.failed || other.failed,
            withheld: self.withheld || other.withheld,
            imperfect: self.imperfect || other.imperfect,
            left_out: self.left_out.or(other.left_out),
        }
    }

    const fn went_well(self, as_whole: bool) -> bool {
        !self.imperfect && (as_whole || self.left_out.is_none())
    }
}

impl<'a> Results<'a> {
    pub(super) const fn new(pipeline: &'a Pipeline, progress: Arc<Progress<Ended>>) -> Self {
        Self { pipeline, progress, unsettled: BTreeMap::new() }
    }

    pub(super) fn job(&self, key: &str) -> Option<&'a Job> {
        self.pipeline.jobs.get(*self.progress.positions.get(key)?)
    }

    fn ended(&self, key: &str) -> Option<&Ended> {
        let at = self.progress.positions.get(key)?;
        self.progress.settled.get(at).or_else(|| self.unsettled.get(at))
    }

    fn result(&self, key: &str) -> Option<&JobResult> {
        Some(&self.ended(key)?.result)
    }

    fn all(&self) -> impl Iterator<Item = &JobResult> {
        self.progress.settled.values().chain(self.unsettled.values()).map(|it| &it.result)
    }

    pub(super) fn is_left_out(&self, key: &str) -> bool {
        self.result(key).is_some_and(JobResult::is_left_out)
    }

    /// Whether any part of the workflow was left out.
    pub(super) fn is_in_part(&self) -> bool {
        self.all().any(|it| it.is_in_part)
    }

    /// Whether any job of the workflow [is withheld](JobResult::is_withheld).
    pub(super) fn is_withheld(&self) -> bool {
        self.all().any(|it| it.is_withheld)
    }

    /// Whether the job needs such a one, directly or not.
    pub(super) fn is_behind_withheld(&self, job: &Job) -> bool {
        self.upstream(job).withheld
    }

    /// A job that was left out and that `job` needs, directly or indirectly.
    pub(super) fn left_out_before(&self, job: &Job) -> Option<&'a str> {
        Some(self.pipeline.jobs.get(self.upstream(job).left_out?)?.key.as_str())
    }

    /// A job that was left out, and whose absence may have changed the outputs of `key`.
    pub(super) fn unwritten_for(&self, key: &str) -> Option<&'a str> {
        let (job, result) = (self.job(key)?, self.result(key)?);
        match result.conclusion {
            Conclusion::Skipped => result.is_in_part.then_some(job.key.as_str()),
            _ => self.left_out_before(job),
        }
    }

    /// Summarises all jobs that `job` needs, directly or indirectly.
    fn upstream(&self, job: &Job) -> Upstream {
        let needs = job.needs.iter().filter_map(|need| self.ended(&need.key));
        needs.map(|it| it.upstream).fold(Upstream::default(), Upstream::and)
    }

    /// Records the result of the job at a position. The results of its needs must be recorded first.
    pub(super) fn end(&mut self, at: usize, result: JobResult, is_settled: bool) {
        let own = Upstream {
            failed: result.conclusion == Conclusion::Failure,
            withheld: result.is_withheld,
            imperfect: result.seen(true) != Conclusion::Success,
            left_out: result.is_left_out().then_some(at),
        };
        let ended = Ended { result, upstream: own.and(self.upstream(&self.pipeline.jobs[at])) };
        if is_settled {
            Arc::make_mut(&mut self.progress).settle(at, ended);
        } else {
            self.unsettled.insert(at, ended);
        }
    }

    /// The conclusion of the whole workflow, once all its jobs have ended.
    pub(super) fn conclusion(&self) -> Option<Conclusion> {
        let all = self.progress.settled.len() + self.unsettled.len() == self.pipeline.jobs.len();
        all.then(|| summary(self.all().map(|result| (result.conclusion, false))))
    }

    /// The `jobs` context, from which a called workflow computes its outputs.
    pub(super) fn jobs_context(&self) -> Value {
        self.context(self.progress.positions.keys().map(String::as_str), false)
    }

    /// The `needs` context of a job.
    pub(super) fn needs_context(&self, needs: &[Need]) -> Value {
        self.context(needs.iter().map(|need| need.key.as_str()), false)
    }

    /// The same, had all gone well that was left out. What that would have written, nobody knows.
    pub(super) fn needs_as_whole(&self, needs: &[Need]) -> Value {
        self.context(needs.iter().map(|need| need.key.as_str()), true)
    }

    fn context<'k>(&self, keys: impl Iterator<Item = &'k str>, as_whole: bool) -> Value {
        let members = keys.filter_map(|key| {
            let ended = self.result(key)?;
            let result = Value::string(ended.seen(as_whole).as_str());
            let outputs = Value::strings(&ended.outputs);
            Some((
                key,
                Value::object(Object::from_iter([("result", result), ("outputs", outputs)])),
            ))
        });
        Value::object(members.collect())
    }
}

/// One result of the legs of a call, which are pipelines. The outputs of those that succeeded win. Where a job of
/// them was left out, nothing may be made of the others alone.
pub(super) fn of_calls(mut legs: Vec<JobResult>) -> JobResult {
    let is_in_part = legs.iter().any(|leg| leg.is_in_part);
    legs.sort_by_key(|leg| leg.conclusion == Conclusion::Success);
    let conclusion = match summary(legs.iter().map(|leg| (leg.conclusion, false))) {
        Conclusion::Success if is_in_part => Conclusion::Skipped,
        other => other,
    };
    JobResult {
        conclusion,
        outputs: last_written(legs.iter().flat_map(|leg| &leg.outputs)),
        is_in_part,
        is_withheld: conclusion == Conclusion::Cancelled && legs.iter().any(|leg| leg.is_withheld),
    }
}

/// One result of several legs, in the order in which they ended. Of an output that several wrote,
/// the last one's wins that wrote anything.
pub(super) fn summarise(job: &Job, legs: &[EndedJob], is_in_part: bool) -> JobResult {
    let conclusion = of_legs(legs.iter().map(|leg| (leg.conclusion, leg.continue_on_error)));
    let was_cancelled = |leg: &EndedJob| {
        leg.conclusion == Conclusion::Cancelled && leg.class != Some(FailureClass::Timeout)
    };
    JobResult {
        conclusion,
        outputs: last_written(legs.iter().flat_map(|leg| &leg.outputs)),
        is_in_part,
        is_withheld: job.environment.is_some()
            && conclusion == Conclusion::Cancelled
            && legs.iter().any(was_cancelled),
    }
}

fn last_written<'o>(
    written: impl Iterator<Item = (&'o String, &'o String)>,
) -> BTreeMap<String, String> {
    let mut outputs = BTreeMap::new();
    for (name, value) in written {
        if !value.is_empty() || !outputs.contains_key(name) {
            outputs.insert(name.clone(), value.clone());
        }
    }
    outputs
}

/// The same of one job's legs: where one was left out, nothing may be made of the others alone.
fn of_legs(legs: impl Iterator<Item = (Conclusion, bool)> + Clone) -> Conclusion {
    let left_out = legs.clone().any(|(conclusion, _)| conclusion == Conclusion::Skipped);
    match summary(legs) {
        Conclusion::Success if left_out => Conclusion::Skipped,
        other => other,
    }
}

/// A failure that may be counts as a success. Then the worst of the legs; skipped only
/// if all are.
fn summary(legs: impl Iterator<Item = (Conclusion, bool)>) -> Conclusion {
    let conclusions: BTreeSet<Conclusion> = legs
        .map(|(conclusion, continue_on_error)| match conclusion {
            Conclusion::Failure if continue_on_error => Conclusion::Success,
            other => other,
        })
        .collect();
    let worst_first =
        [Conclusion::Failure, Conclusion::Cancelled, Conclusion::Success, Conclusion::Skipped];
    worst_first.into_iter().find(|one| conclusions.contains(one)).unwrap_or(Conclusion::Skipped)
}

/// What a job's `if` sees: all that it needs, directly or not.
#[derive(Debug)]
pub(super) struct Ancestors<'r, 'a> {
    results: &'r Results<'a>,
    job: &'r Job,
    cancelled: bool,
    as_whole: bool,
}

impl<'r, 'a> Ancestors<'r, 'a> {
    pub(super) const fn new(results: &'r Results<'a>, job: &'r Job, cancelled: bool) -> Self {
        Self { results, job, cancelled, as_whole: false }
    }

    /// The same, had all gone well that was left out.
    pub(super) const fn as_whole(&self) -> Self {
        Self { as_whole: true, ..*self }
    }

    /// Why `success()` is false, for people.
    pub(super) fn why_no_success(&self) -> String {
        let worst = |job: &Job| {
            let ended = job.needs.iter().filter_map(|need| {
                let how = match self.results.result(&need.key)?.seen(self.as_whole) {
                    Conclusion::Success => return None,
                    Conclusion::Failure => (0, "failed"),
                    Conclusion::Cancelled => (1, "was cancelled"),
                    Conclusion::Skipped => (2, "was skipped"),
                };
                Some((how, need.key.clone()))
            });
            ended.min()
        };
        let before = |job: &&Job| {
            let needed = job.needs.iter().filter_map(|need| self.results.job(&need.key));
            needed
                .take(LOOKED_BACK_MAX)
                .find(|job| !self.results.upstream(job).went_well(self.as_whole))
        };
        let mut way =
            std::iter::successors(Some(self.job), before).take(LOOKED_BACK_MAX).enumerate();
        match way.find_map(|(far, job)| Some((far, worst(job)?))) {
            _ if self.cancelled => "the run was cancelled".to_owned(),
            Some((0, ((_, how), key))) => format!("it needs `{key}`, which {how}"),
            Some((_, ((_, how), key))) => {
                format!("it indirectly needs `{key}`, which {how}")
            }
            None => "a job that it indirectly needs did not succeed".to_owned(),
        }
    }

    /// The results of those of these jobs that are before this one.
    fn of(&self, named: &[String]) -> Vec<Conclusion> {
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        let mut open: Vec<&Need> = self.job.needs.iter().collect();
        while let Some(need) = open.pop() {
            let key = need.key.as_str();
            let Some(result) = self.results.result(key) else { continue };
            if seen.insert(key) {
                open.extend(self.results.job(key).into_iter().flat_map(|job| &job.needs));
                if named.iter().any(|job| job.eq_ignore_ascii_case(key)) {
                    found.push(result.seen(self.as_whole));
                }
            }
        }
        found
    }
}

impl World for Ancestors<'_, '_> {
    fn status(&self) -> Status {
        if self.cancelled {
            Status::Cancelled
        } else if self.failure(&[]) {
            Status::Failure
        } else {
            Status::Success
        }
    }

    fn hash_files(&self, patterns: &[String]) -> Result<String, String> {
        Nothing.hash_files(patterns)
    }

    fn success(&self, jobs: &[String]) -> bool {
        !self.cancelled
            && match jobs {
                [] => self.results.upstream(self.job).went_well(self.as_whole),
                jobs => self.of(jobs).iter().all(|result| *result == Conclusion::Success),
            }
    }

    fn failure(&self, jobs: &[String]) -> bool {
        match jobs {
            [] => self.results.upstream(self.job).failed,
            jobs => self.of(jobs).contains(&Conclusion::Failure),
        }
    }
}
