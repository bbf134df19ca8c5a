//! Combines the legs of each finished job into one result, and provides the `needs` context and the
//! status functions for dependent jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::{Conclusion, FailureClass};

use super::frontier::Progress;
use crate::{PlannedJob, Verdict};
use steading_workflow::expression::{ExpressionHost, NullHost, Object, Status, Value};
use steading_workflow::job::EndedJob;
use steading_workflow::{Job, Need, Pipeline};

/// Limits both the depth and the number of `needs` per job that are searched to explain why a job
/// was skipped.
const LOOKED_BACK_MAX: usize = 8;

/// The combined result of all legs of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobResult {
    pub(crate) conclusion: Conclusion,
    pub(crate) outputs: BTreeMap<String, String>,
    /// True if one of the job's legs, or a job that it calls, was excluded.
    pub(crate) is_partial: bool,
    /// True if the result is cancelled because a deployment was cancelled for a reason other than a
    /// timeout. The deployment may be this job, one of its matrix jobs, or a job that it calls.
    ///
    /// Dependents then run only if they would also run in a cancelled run. Otherwise
    /// `!cancelled() && !failure()` would bypass the deployment's approval.
    pub(crate) is_withheld: bool,
}

impl JobResult {
    /// Creates a result without outputs.
    pub(crate) const fn bare(conclusion: Conclusion) -> Self {
        Self { conclusion, outputs: BTreeMap::new(), is_partial: false, is_withheld: false }
    }

    /// The result of a job that the planner has decided without running it. Returns `None` if any
    /// leg is going to run.
    pub(crate) fn without_running(legs: &[PlannedJob]) -> Option<Self> {
        let ends = legs.iter().map(|leg| Some((leg.verdict.conclusion()?, leg.continue_on_error)));
        let conclusion = combine_conclusions(ends.collect::<Option<Vec<_>>>()?.into_iter());
        let is_partial = legs.iter().any(|leg| matches!(leg.verdict, Verdict::Exclude(_)));
        Some(Self { is_partial, ..Self::bare(conclusion) })
    }

    /// Whether the job counts as skipped only because of an exclusion.
    fn is_excluded(&self) -> bool {
        self.is_partial && self.conclusion == Conclusion::Skipped
    }

    /// The conclusion that dependents see. With `assume_full_run`, an excluded job counts as
    /// successful.
    fn visible_conclusion(&self, assume_full_run: bool) -> Conclusion {
        if assume_full_run && self.is_excluded() { Conclusion::Success } else { self.conclusion }
    }
}

/// The results of one workflow's finished jobs.
#[derive(Debug)]
pub(crate) struct Results<'a> {
    pipeline: &'a Pipeline,
    /// Holds the results that no later plan can change.
    pub(crate) progress: Arc<Progress<Ended>>,
    /// Results that are valid only for this plan, keyed by the job's position in the workflow.
    unsettled: BTreeMap<usize, Ended>,
}

/// The result of a finished job, with a summary of its dependencies.
#[derive(Clone, Debug)]
pub(crate) struct Ended {
    result: JobResult,
    upstream: Upstream,
}

/// A summary of a job and of all jobs that it needs, directly or indirectly.
#[derive(Clone, Copy, Debug, Default)]
struct Upstream {
    /// True if any of the jobs failed.
    failed: bool,
    /// True if any of the jobs [is withheld](JobResult::is_withheld).
    withheld: bool,
    /// True if any of the jobs neither succeeded nor was excluded.
    imperfect: bool,
    /// The position of the nearest excluded job.
    excluded: Option<usize>,
}

impl Upstream {
    fn and(self, other: Self) -> Self {
        Self {
            failed: self.failed || other.failed,
            withheld: self.withheld || other.withheld,
            imperfect: self.imperfect || other.imperfect,
            excluded: self.excluded.or(other.excluded),
        }
    }

    const fn went_well(self, assume_full_run: bool) -> bool {
        !self.imperfect && (assume_full_run || self.excluded.is_none())
    }
}

impl<'a> Results<'a> {
    pub(crate) const fn new(pipeline: &'a Pipeline, progress: Arc<Progress<Ended>>) -> Self {
        Self { pipeline, progress, unsettled: BTreeMap::new() }
    }

    pub(crate) fn job(&self, key: &str) -> Option<&'a Job> {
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

    pub(crate) fn is_excluded(&self, key: &str) -> bool {
        self.result(key).is_some_and(JobResult::is_excluded)
    }

    /// Whether any part of the workflow was excluded.
    pub(crate) fn is_partial(&self) -> bool {
        self.all().any(|it| it.is_partial)
    }

    /// Whether any job of the workflow [is withheld](JobResult::is_withheld).
    pub(crate) fn is_withheld(&self) -> bool {
        self.all().any(|it| it.is_withheld)
    }

    /// Whether any direct or transitive dependency of `job` [is withheld](JobResult::is_withheld).
    pub(crate) fn depends_on_withheld(&self, job: &Job) -> bool {
        self.upstream(job).withheld
    }

    /// Returns an excluded job that `job` needs, directly or transitively.
    pub(crate) fn excluded_upstream(&self, job: &Job) -> Option<&'a str> {
        Some(self.pipeline.jobs.get(self.upstream(job).excluded?)?.key.as_str())
    }

    /// Returns a job that the run left out, and whose absence may have changed the outputs of the
    /// job `key`.
    pub(crate) fn excluded_output_source(&self, key: &str) -> Option<&'a str> {
        let (job, result) = (self.job(key)?, self.result(key)?);
        match result.conclusion {
            Conclusion::Skipped => result.is_partial.then_some(job.key.as_str()),
            _ => self.excluded_upstream(job),
        }
    }

    /// Summarises all jobs that `job` needs, directly or indirectly.
    fn upstream(&self, job: &Job) -> Upstream {
        let needs = job.needs.iter().filter_map(|need| self.ended(&need.key));
        needs.map(|it| it.upstream).fold(Upstream::default(), Upstream::and)
    }

    /// Records the result of the job at a position. The results of its needs must be recorded first.
    pub(crate) fn end(&mut self, at: usize, result: JobResult, is_settled: bool) {
        let own = Upstream {
            failed: result.conclusion == Conclusion::Failure,
            withheld: result.is_withheld,
            imperfect: result.visible_conclusion(true) != Conclusion::Success,
            excluded: result.is_excluded().then_some(at),
        };
        let ended = Ended { result, upstream: own.and(self.upstream(&self.pipeline.jobs[at])) };
        if is_settled {
            Arc::make_mut(&mut self.progress).settle(at, ended);
        } else {
            self.unsettled.insert(at, ended);
        }
    }

    /// The conclusion of the whole workflow, once all its jobs have ended.
    pub(crate) fn conclusion(&self) -> Option<Conclusion> {
        let all = self.progress.settled.len() + self.unsettled.len() == self.pipeline.jobs.len();
        all.then(|| summary(self.all().map(|result| (result.conclusion, false))))
    }

    /// The `jobs` context, from which a called workflow computes its outputs.
    pub(crate) fn jobs_context(&self) -> Value {
        self.context(self.progress.positions.keys().map(String::as_str), false)
    }

    /// The `needs` context of a job.
    pub(crate) fn needs_context(&self, needs: &[Need]) -> Value {
        self.context(needs.iter().map(|need| need.key.as_str()), false)
    }

    /// The `needs` context as if every excluded job had succeeded. The outputs of those jobs remain
    /// unknown.
    pub(crate) fn needs_context_for_full_run(&self, needs: &[Need]) -> Value {
        self.context(needs.iter().map(|need| need.key.as_str()), true)
    }

    fn context<'k>(&self, keys: impl Iterator<Item = &'k str>, assume_full_run: bool) -> Value {
        let members = keys.filter_map(|key| {
            let ended = self.result(key)?;
            let result = Value::string(ended.visible_conclusion(assume_full_run).as_str());
            let outputs = Value::strings(&ended.outputs);
            Some((
                key,
                Value::object(Object::from_iter([("result", result), ("outputs", outputs)])),
            ))
        });
        Value::object(members.collect())
    }
}

/// Combines the results of a call's legs. Outputs from successful legs take precedence. If any
/// called job was excluded, success becomes skipped, so that dependents do not build on partial
/// results.
pub(crate) fn combine_call_legs(mut legs: Vec<JobResult>) -> JobResult {
    let is_partial = legs.iter().any(|leg| leg.is_partial);
    legs.sort_by_key(|leg| leg.conclusion == Conclusion::Success);
    let conclusion = match summary(legs.iter().map(|leg| (leg.conclusion, false))) {
        Conclusion::Success if is_partial => Conclusion::Skipped,
        other => other,
    };
    JobResult {
        conclusion,
        outputs: last_written(legs.iter().flat_map(|leg| &leg.outputs)),
        is_partial,
        is_withheld: conclusion == Conclusion::Cancelled && legs.iter().any(|leg| leg.is_withheld),
    }
}

/// Combines the results of a job's legs, given in the order in which they finished. For each
/// output, the last non-empty value wins.
pub(crate) fn summarise(job: &Job, legs: &[EndedJob], is_partial: bool) -> JobResult {
    let conclusion =
        combine_conclusions(legs.iter().map(|leg| (leg.conclusion, leg.continue_on_error)));
    let was_cancelled = |leg: &EndedJob| {
        leg.conclusion == Conclusion::Cancelled && leg.class != Some(FailureClass::Timeout)
    };
    JobResult {
        conclusion,
        outputs: last_written(legs.iter().flat_map(|leg| &leg.outputs)),
        is_partial,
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

/// Combines the conclusions of a job's legs. If any leg was excluded, success becomes skipped, so
/// that dependents do not build on partial results.
fn combine_conclusions(legs: impl Iterator<Item = (Conclusion, bool)> + Clone) -> Conclusion {
    let left_out = legs.clone().any(|(conclusion, _)| conclusion == Conclusion::Skipped);
    match summary(legs) {
        Conclusion::Success if left_out => Conclusion::Skipped,
        other => other,
    }
}

/// Returns the worst conclusion, treating a failure with `continue-on-error` as a success. The
/// result is skipped only if all legs were skipped.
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

/// Implements the status functions for a job's `if`, based on its direct and transitive `needs`.
#[derive(Debug)]
pub(crate) struct Ancestors<'r, 'a> {
    results: &'r Results<'a>,
    job: &'r Job,
    cancelled: bool,
    assume_full_run: bool,
}

impl<'r, 'a> Ancestors<'r, 'a> {
    pub(crate) const fn new(results: &'r Results<'a>, job: &'r Job, cancelled: bool) -> Self {
        Self { results, job, cancelled, assume_full_run: false }
    }

    /// Returns a view in which every excluded job counts as successful.
    pub(crate) const fn assume_full_run(&self) -> Self {
        Self { assume_full_run: true, ..*self }
    }

    /// Explains to the user why `success()` is false.
    pub(crate) fn why_no_success(&self) -> String {
        let worst = |job: &Job| {
            let ended = job.needs.iter().filter_map(|need| {
                let how = match self
                    .results
                    .result(&need.key)?
                    .visible_conclusion(self.assume_full_run)
                {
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
                .find(|job| !self.results.upstream(job).went_well(self.assume_full_run))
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

    /// The conclusions of those `named` jobs that this job needs, directly or transitively.
    fn conclusions_of(&self, named: &[String]) -> Vec<Conclusion> {
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        let mut open: Vec<&Need> = self.job.needs.iter().collect();
        while let Some(need) = open.pop() {
            let key = need.key.as_str();
            let Some(result) = self.results.result(key) else { continue };
            if seen.insert(key) {
                open.extend(self.results.job(key).into_iter().flat_map(|job| &job.needs));
                if named.iter().any(|job| job.eq_ignore_ascii_case(key)) {
                    found.push(result.visible_conclusion(self.assume_full_run));
                }
            }
        }
        found
    }
}

impl ExpressionHost for Ancestors<'_, '_> {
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
        NullHost.hash_files(patterns)
    }

    fn success(&self, jobs: &[String]) -> bool {
        !self.cancelled
            && match jobs {
                [] => self.results.upstream(self.job).went_well(self.assume_full_run),
                jobs => {
                    self.conclusions_of(jobs).iter().all(|result| *result == Conclusion::Success)
                }
            }
    }

    fn failure(&self, jobs: &[String]) -> bool {
        match jobs {
            [] => self.results.upstream(self.job).failed,
            jobs => self.conclusions_of(jobs).contains(&Conclusion::Failure),
        }
    }
}
