//! Partial runs, which select some of a workflow's jobs (`--job`) or matrix combinations
//! (`--matrix`).
//!
//! # Design
//!
//! A typo in the selection must not produce a successful run:
//!
//! - A `--matrix` key or value that no matrix can have is rejected.
//! - A value that only an expression could produce is checked when that matrix is evaluated. If the
//!   matrix does not have the value, the job that defines the matrix fails instead of being
//!   excluded.
//! - When it plans the run's last jobs, the planner checks that the selected jobs have run (see
//!   `Planner::check_requested_jobs_ran`).
//!
//! The selection is a field of the submission, both locally and on a farm.
//!
//! A partial run gets no more trust than a run with uncommitted changes, because the excluded jobs
//! might have failed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ptr::from_ref;

use serde::{Deserialize, Serialize};
use steading_model::limits::truncate_utf8;

use super::Verdict;
use crate::excluded_jobs::NO_LEG;
use steading_workflow::expression::Value;
use steading_workflow::expression::has_expression;
use steading_workflow::matrix::Combination;
use steading_workflow::{Job, Node, Pipeline};

/// The jobs and matrix legs selected for a run. The default selects the whole workflow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSelection {
    /// The IDs of the jobs to run, together with their `needs`. Empty selects all jobs.
    pub jobs: Vec<String>,
    /// The allowed values for each matrix key. A key restricts only those jobs whose matrix has the
    /// key. `a.b` refers to the member `b` of the object `a`.
    pub matrix: BTreeMap<String, Vec<String>>,
}

/// Maximum length in bytes of the list of available matrix values in an error message.
const VALUES_BYTES_MAX: usize = 400;

/// Formats the selection as command-line options. The default selection is an empty string.
impl std::fmt::Display for JobSelection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let jobs = self.jobs.iter().map(|job| format!("--job {job}"));
        let legs = self.matrix.iter().flat_map(|(key, values)| {
            values.iter().map(move |value| format!("--matrix {key}={value}"))
        });
        f.write_str(&Vec::from_iter(jobs.chain(legs)).join(" "))
    }
}

impl JobSelection {
    /// Whether the whole workflow is selected.
    pub fn is_whole(&self) -> bool {
        self.jobs.is_empty() && self.matrix.is_empty()
    }

    /// The keys of the selected jobs and their transitive `needs`, or `None` if all jobs are
    /// selected.
    ///
    /// # Errors
    ///
    /// Fails if a selected job does not exist.
    pub fn chosen<'a>(
        &'a self,
        pipeline: &'a Pipeline,
    ) -> Result<Option<BTreeSet<&'a str>>, String> {
        if self.jobs.is_empty() {
            return Ok(None);
        }
        let (mut open, mut chosen) = (Vec::new(), BTreeSet::new());
        open.extend(self.jobs.iter().map(String::as_str));
        let by_key = BTreeMap::from_iter(pipeline.jobs.iter().map(|job| (job.key.as_str(), job)));
        while let Some(key) = open.pop() {
            let Some(&job) = by_key.get(key) else {
                let known: Vec<&str> = pipeline.jobs.iter().map(|job| job.key.as_str()).collect();
                let is_called = |job: &&Job| job.name.as_ref().is_some_and(|it| it.value == key);
                let by_name = pipeline.jobs.iter().find(is_called);
                let hint = by_name
                    .map(|job| format!("use the job's id, `{}`", job.key))
                    .or_else(|| steading_workflow::did_you_mean(key, &known))
                    .map(|it| format!(" ({it})"))
                    .unwrap_or_default();
                return Err(format!(
                    "job `{key}` not found{hint}; the workflow has `{}`",
                    known.join("`, `")
                ));
            };
            if chosen.insert(job.key.as_str()) {
                open.extend(job.needs.iter().map(|need| need.key.as_str()));
            }
        }
        Ok(Some(chosen))
    }

    /// Rejects a `--matrix` key or value that no matrix has or could produce. The check does not
    /// expand any matrix.
    pub(super) fn check_matrix<'a>(
        &'a self,
        pipeline: &Pipeline,
        chosen: Option<&BTreeSet<&str>>,
    ) -> Result<LegFilter<'a>, String> {
        let mut legs = LegFilter { matrix: Vec::from_iter(&self.matrix), ..LegFilter::default() };
        if self.matrix.is_empty() {
            return Ok(legs);
        }
        let own = pipeline.jobs.iter().filter(|job| chosen.is_none_or(|it| it.contains(&*job.key)));
        let named = own.clone().filter(|job| chosen.is_none() || self.jobs.contains(&job.key));
        let named = with_called_jobs(named, |_| true);
        let (jobs, fitting) =
            (with_called_jobs(own.clone(), |_| true), with_called_jobs(own, |it| legs.fits(it)));
        for (key, wanted) in &self.matrix {
            let (all, of_fitting) =
                (LiteralValues::of(&jobs, key), LiteralValues::of(&fitting, key));
            // A key that appears in no literal matrix may be a typo. Reject it, because the literal
            // matrices would then run unfiltered, whatever the computed matrices contain.
            let is_written = |job: &&Job| {
                job.strategy.matrix.is_some() && !LiteralValues::of(&[job], key).is_open
            };
            if all.is_open && !all.is_named && named.iter().any(is_written) {
                return Err(format!(
                    "no matrix in the workflow has a literal key `{key}`; if an expression \
                     produces the key, select only that job with `--job`"
                ));
            }
            for value in wanted {
                let together = || {
                    check_value(&of_fitting.values, key, value).map_err(|_| {
                        format!(
                            "no job with `{key}={value}` also matches the other `--matrix` values"
                        )
                    })
                };
                match check_value(&all.values, key, value) {
                    Err(why) if !all.is_open => return Err(why),
                    Ok(()) if together().is_ok() => (),
                    _ if of_fitting.is_open => legs.computed_only.push((key, value)),
                    _ => together()?,
                }
            }
        }
        Ok(legs)
    }
}

/// Collects the jobs that satisfy `counts`, and recursively the called jobs that satisfy it.
pub(super) fn with_called_jobs<'j>(
    own: impl Iterator<Item = &'j Job>,
    counts: impl Fn(&Job) -> bool,
) -> Vec<&'j Job> {
    let mut jobs = Vec::from_iter(own.filter(|job| counts(job)));
    let (mut files, mut seen) = (BTreeSet::new(), 0);
    while let Some(job) = jobs.get(seen) {
        seen += 1;
        let call = job.call.as_ref().filter(|call| files.insert(from_ref(&*call.pipeline)));
        jobs.extend(call.into_iter().flat_map(|it| &it.pipeline.jobs).filter(|job| counts(job)));
    }
    jobs
}

/// Applies the `--matrix` selection to the legs of a run's jobs.
#[derive(Debug, Default)]
pub(super) struct LegFilter<'a> {
    matrix: Vec<(&'a String, &'a Vec<String>)>,
    /// Selected key-value pairs that only an expression could produce.
    pub(super) computed_only: Vec<(&'a str, &'a str)>,
    /// True during the extra traversal of the workflow that fills `computed`.
    pub(super) is_recording: Cell<bool>,
    /// The selected key-value pairs that each matrix from an expression contained, keyed by the
    /// memory address of its `Job`.
    computed: RefCell<BTreeMap<usize, BTreeSet<(&'a str, &'a str)>>>,
}

impl LegFilter<'_> {
    /// Whether an expression in the job's matrix could produce a selected value.
    pub(super) fn is_computed(&self, job: &Job) -> bool {
        self.matrix.iter().any(|(key, _)| LiteralValues::of(&[job], key).is_open)
    }

    /// Records which selected values a computed matrix contained.
    pub(super) fn note(&self, job: &Job, legs: &[&Combination]) {
        let mut computed = self.computed.borrow_mut();
        let has = computed.entry(from_ref(job).addr()).or_default();
        for &(key, wanted) in &self.matrix {
            let values = Vec::from_iter(legs.iter().filter_map(|leg| value_of(leg, key)));
            let found = wanted.iter().filter(|it| !having(&values, it).is_empty());
            has.extend(found.map(|value| (&**key, &**value)));
        }
    }

    /// Whether the job has a leg with this value, either literally or from an expression. An
    /// expression that was never evaluated is assumed to match.
    pub(super) fn may_have(&self, job: &Job, key: &str, value: &str) -> bool {
        let own = LiteralValues::of(&[job], key);
        match self.computed.borrow().get(&from_ref(job).addr()) {
            Some(has) => has.contains(&(key, value)) || !having(&own.values, value).is_empty(),
            None => own.may_have(value),
        }
    }

    /// Filters a job's legs by the selection. If no leg remains, returns the verdict for the job.
    pub(super) fn filter_legs<T>(
        &self,
        job: &Job,
        mut legs: Vec<T>,
        matrix: impl Fn(&T) -> Option<&Combination>,
    ) -> Result<Vec<T>, Verdict> {
        let mut is_wanted = vec![true; legs.len()];
        // For the error message: the available values of the first `--matrix` key that matches no
        // combination.
        let mut instead = None;
        for (key, wanted) in &self.matrix {
            let column = legs
                .iter()
                .enumerate()
                .filter_map(|(at, leg)| Some((at, value_of(matrix(leg)?, key)?)));
            let (places, values): (Vec<usize>, Vec<Value>) = column.unzip();
            for (_, value) in self.computed_only.iter().filter(|it| it.0 == *key) {
                if LiteralValues::of(&[job], key).is_open {
                    check_value(&values, key, value).map_err(Verdict::Fail)?;
                }
            }
            if values.is_empty() {
                continue;
            }
            let having = wanted.iter().flat_map(|it| having(&values, it));
            let having = BTreeSet::from_iter(having.map(|at| places[at]));
            is_wanted.iter_mut().enumerate().for_each(|(leg, it)| *it &= having.contains(&leg));
            instead =
                instead.or_else(|| having.is_empty().then(|| describe_available(key, &values)));
        }
        let mut is_wanted = is_wanted.into_iter();
        legs.retain(|_| is_wanted.next().unwrap_or(true));
        match instead {
            _ if !legs.is_empty() => Ok(legs),
            None => Err(Verdict::Fail(
                "no matrix combination matches all `--matrix` values at once".to_owned(),
            )),
            // A `--matrix` value that appears in no literal matrix may be a typo. Fail this job
            // instead of excluding it. Its dependents would be excluded too, so their matrices
            // would never be checked for the value.
            Some(there) if !self.computed_only.is_empty() => Err(Verdict::Fail(format!(
                "no matrix combination matches `--matrix`; available: {there}"
            ))),
            Some(there) => Err(Verdict::Exclude(format!("{NO_LEG}; available: {there}"))),
        }
    }

    /// Whether the job could have a selected leg, judging by the workflow file alone.
    fn fits(&self, job: &Job) -> bool {
        self.matrix.iter().all(|(key, wanted)| {
            let own = LiteralValues::of(&[job], key);
            own.values.is_empty() || wanted.iter().any(|value| own.may_have(value))
        })
    }
}

/// The literal values of `key` in the job's matrix.
pub(super) fn literal_values(job: &Job, key: &str) -> Vec<String> {
    Vec::from_iter(LiteralValues::of(&[job], key).values.iter().map(text))
}

/// The static information that workflow files give about one matrix key.
#[derive(Debug, Default)]
struct LiteralValues {
    values: Vec<Value>,
    /// True if an expression could produce further values.
    is_open: bool,
    /// True if the key appears literally, whatever its values are.
    is_named: bool,
}

impl LiteralValues {
    fn of(jobs: &[&Job], key: &str) -> Self {
        let mut all = Self::default();
        jobs.iter().for_each(|job| all.add_matrix(job, key));
        all
    }

    fn may_have(&self, value: &str) -> bool {
        self.is_open || !having(&self.values, value).is_empty()
    }

    fn add_matrix(&mut self, job: &Job, key: &str) {
        for (name, node) in
            job.strategy.matrix.iter().flat_map(|it| self.members(it)).collect::<Vec<_>>()
        {
            match name {
                "exclude" => (),
                "include" => {
                    for entry in self.items(node) {
                        for (name, node) in self.members(entry) {
                            self.add_values(name, std::slice::from_ref(node), key);
                        }
                    }
                }
                name if path_after(key, name).is_some() => {
                    let items = self.items(node);
                    self.add_values(name, items, key);
                }
                _ => (),
            }
        }
    }

    fn add_values(&mut self, name: &str, nodes: &[Node], key: &str) {
        let Some(rest) = path_after(key, name) else { return };
        self.is_named = true;
        for node in nodes {
            match node.literal() {
                Some(value) => self.values.extend(member_at_path(&value, rest)),
                None => self.is_open = true,
            }
        }
    }

    fn members<'n>(&mut self, node: &'n Node) -> Vec<(&'n str, &'n Node)> {
        let Node::Mapping(members, _) = node else {
            self.is_open = true;
            return Vec::new();
        };
        self.is_open |= members.iter().any(|(name, _)| has_expression(&name.value));
        members.iter().map(|(name, node)| (name.value.as_str(), node)).collect()
    }

    fn items<'n>(&mut self, node: &'n Node) -> &'n [Node] {
        self.is_open |= matches!(node, Node::String(_));
        if let Node::Sequence(items, _) = node { items } else { &[] }
    }
}

fn check_value(values: &[Value], key: &str, wanted: &str) -> Result<(), String> {
    match values {
        [] => Err(format!("no matrix has the key `{key}`")),
        _ if having(values, wanted).is_empty() => Err(format!(
            "no matrix job has `{key}={wanted}`; available: {}",
            describe_available(key, values)
        )),
        _ => Ok(()),
    }
}

/// Returns the indexes of the values that match `wanted`. YAML reads `1.10` as the number 1.1, so a
/// numeric comparison is used if no value matches as text.
fn having(values: &[Value], wanted: &str) -> Vec<usize> {
    let those = |is_it: &dyn Fn(&Value) -> bool| {
        Vec::from_iter((0..values.len()).filter(|at| is_it(&values[*at])))
    };
    match those(&|value| text(value) == wanted) {
        none if none.is_empty() => {
            those(&|value| matches!(value, Value::Number(it) if wanted.parse() == Ok(*it)))
        }
        some => some,
    }
}

/// Formats the available values of `key` for an error message.
fn describe_available(key: &str, values: &[Value]) -> String {
    let pair = |value: &Value| match value {
        Value::Object(_) => format!("`{key}.NAME=VALUE` for any field of `{}`", text(value)),
        _ => format!("`{key}={}`", text(value)),
    };
    let there = Vec::from_iter(BTreeSet::from_iter(values.iter().map(pair))).join(", ");
    truncate_utf8(&there, VALUES_BYTES_MAX).to_owned()
}

fn text(value: &Value) -> String {
    match value {
        Value::Array(_) | Value::Object(_) => value.to_json().to_string(),
        value => value.to_text(),
    }
}

fn value_of(leg: &Combination, key: &str) -> Option<Value> {
    let (name, rest) = key.split_once('.').unwrap_or((key, ""));
    leg.get(key).cloned().or_else(|| member_at_path(leg.get(name)?, rest))
}

/// Returns the member path in `key` after the matrix variable `name`, or `None` if `key` refers to
/// another variable.
fn path_after<'k>(key: &'k str, name: &str) -> Option<&'k str> {
    let (first, rest) = key.split_once('.').unwrap_or((key, ""));
    if key.eq_ignore_ascii_case(name) {
        Some("")
    } else {
        first.eq_ignore_ascii_case(name).then_some(rest)
    }
}

/// Follows a dotted path such as `b.c` into `value`. An empty path returns `value` itself.
fn member_at_path(value: &Value, path: &str) -> Option<Value> {
    let member = |value: Value, name| match value {
        Value::Object(object) => object.get(name).cloned(),
        _ => None,
    };
    path.split_terminator('.').try_fold(value.clone(), member)
}
