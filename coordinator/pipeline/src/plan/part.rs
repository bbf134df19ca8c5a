//! Runs of a part of a pipeline: some of its jobs, some legs of their matrices.
//!
//! A slip in what is asked for must not leave a run that succeeds. What the files show is refused; what only a computed matrix
//! shows fails its job.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use steading_model::limits::head;

use super::Verdict;
use crate::expression::Value;
use crate::matrix::{Combination, combinations};
use crate::pipeline::{Job, Pipeline};

/// What is wanted of a pipeline; by default all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Only these jobs run, with those that they need. Empty: all.
    pub jobs: Vec<String>,
    /// Only legs run whose matrix has one of these values, where any leg of their job has these keys. `a.b` is
    /// `b` of the object `a`.
    pub matrix: BTreeMap<String, Vec<String>>,
}

/// Why a job is left out of which no leg is wanted.
const NO_LEG: &str = "no leg of its matrix has the values that were asked for";

/// How much is told of the values that a matrix has, bytes.
const VALUES_BYTES_MAX: usize = 400;

/// As the command line has it; nothing of the whole.
impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let jobs = self.jobs.iter().map(|job| format!("--job {job}"));
        let legs = self.matrix.iter().flat_map(|(key, values)| {
            values.iter().map(move |value| format!("--matrix {key}={value}"))
        });
        f.write_str(&Vec::from_iter(jobs.chain(legs)).join(" "))
    }
}

impl Part {
    /// Whether nothing is left out.
    pub fn is_whole(&self) -> bool {
        self.jobs.is_empty() && self.matrix.is_empty()
    }

    /// The keys of the jobs that are wanted, with what they need; none: all are.
    ///
    /// # Errors
    ///
    /// The pipeline has no such job.
    pub fn chosen<'a>(
        &'a self,
        pipeline: &'a Pipeline,
    ) -> Result<Option<BTreeSet<&'a str>>, String> {
        if self.jobs.is_empty() {
            return Ok(None);
        }
        let (mut open, mut chosen) = (Vec::new(), BTreeSet::new());
        open.extend(self.jobs.iter().map(String::as_str));
        while let Some(key) = open.pop() {
            let Some(job) = pipeline.jobs.iter().find(|job| job.key == key) else {
                let known: Vec<&str> = pipeline.jobs.iter().map(|job| job.key.as_str()).collect();
                let is_called = |job: &&Job| job.name.as_ref().is_some_and(|it| it.value == key);
                let by_name = pipeline.jobs.iter().find(is_called);
                let hint = by_name
                    .map(|job| format!("say its id, `{}`", job.key))
                    .or_else(|| crate::did_you_mean(key, &known))
                    .map(|it| format!(": {it}"))
                    .unwrap_or_default();
                return Err(format!(
                    "there is no job `{key}`; it has `{}`{hint}",
                    known.join("`, `")
                ));
            };
            if chosen.insert(job.key.as_str()) {
                open.extend(job.needs.iter().map(|need| need.key.as_str()));
            }
        }
        Ok(Some(chosen))
    }

    /// Those legs of one job that are wanted. Where there is none, [`NO_LEG`] and what they have instead.
    fn of_legs<T>(
        &self,
        mut legs: Vec<T>,
        matrix: impl Fn(&T) -> Option<&Combination>,
    ) -> Result<Vec<T>, String> {
        if self.matrix.is_empty() {
            return Ok(legs);
        }
        let all = Vec::from_iter(legs.iter().filter_map(matrix));
        let mut is_wanted = vec![true; all.len()];
        for (key, wanted) in self.matrix.iter().filter(|(key, _)| has_key(&all, key)) {
            let having = BTreeSet::from_iter(wanted.iter().flat_map(|it| having(&all, key, it)));
            is_wanted.iter_mut().enumerate().for_each(|(leg, it)| *it &= having.contains(&leg));
        }
        if !all.is_empty() && !is_wanted.contains(&true) {
            return Err(format!("{NO_LEG}; it has {}", values(&all, self.matrix.keys())));
        }
        let mut is_wanted = is_wanted.into_iter();
        legs.retain(|_| is_wanted.next().unwrap_or(true));
        Ok(legs)
    }

    /// Refuses a slip that the files show, and answers what they leave open.
    pub(super) fn check_matrix(
        &self,
        pipeline: &Pipeline,
        chosen: Option<&BTreeSet<&str>>,
    ) -> Result<Open, String> {
        if self.matrix.is_empty() {
            return Ok(Open::default());
        }
        let own = Vec::from_iter(
            pipeline.jobs.iter().filter(|job| chosen.is_none_or(|it| it.contains(&*job.key))),
        );
        let needed = BTreeSet::from_iter(own.iter().flat_map(|it| &it.needs).map(|it| &*it.key));
        let (mut written, mut computed) = (Vec::new(), 0);
        let (mut left_out, mut has_some) = (None, false);
        for caller in own {
            let called = caller.call.iter().flat_map(|call| call.pipeline.all_jobs());
            // A call of which a job is left out counts as skipped.
            let called = called.map(|job| (job, needed.contains(&*caller.key)));
            for (job, must_run) in std::iter::once((caller, true)).chain(called) {
                let Some(legs) = written_legs(job) else {
                    computed += 1;
                    continue;
                };
                let all = Vec::from_iter(&legs);
                let is_about_it = self.matrix.keys().any(|key| has_key(&all, key));
                match self
                    .of_legs(all, |leg| Some(leg))
                    .map_err(|why| format!("`{}`: {why}", job.key))
                {
                    Ok(_) => has_some |= is_about_it,
                    Err(why) if must_run && chosen.is_some() => return Err(why),
                    Err(why) => left_out = left_out.or(Some(why)),
                }
                written.extend(legs.into_iter().filter(|_| is_about_it));
            }
        }
        let all = Vec::from_iter(&written);
        let pairs = self.matrix.iter().flat_map(|(key, all)| all.iter().map(move |it| (key, it)));
        let lacking = pairs.filter(|(key, value)| having(&all, key, value).is_empty());
        let lacking = Vec::from_iter(lacking.map(|(key, value)| (key.clone(), value.clone())));
        if computed > 0 {
            let needs_a_leg = chosen.is_some() || !has_some || !lacking.is_empty();
            return Ok(Open {
                needs_a_leg,
                owed: if computed == 1 { lacking } else { Vec::new() },
            });
        }
        check_values(&all, &lacking)?;
        left_out.filter(|_| !has_some).map_or_else(|| Ok(Open::default()), Err)
    }
}

/// What jobs whose matrices are computed have to show.
#[derive(Debug, Default)]
pub(super) struct Open {
    /// It may be a slip that one has no wanted leg.
    needs_a_leg: bool,
    /// Keys and values that no file has, where there is only one such job.
    owed: Vec<(String, String)>,
}

impl Open {
    /// Those of a job's legs that are wanted, or else what becomes of the job.
    pub(super) fn wanted<T>(
        &self,
        (part, job): (&Part, &Job),
        legs: Vec<T>,
        matrix: impl Fn(&T) -> Option<&Combination>,
    ) -> Result<Vec<T>, Verdict> {
        let is_open = self.needs_a_leg && written_legs(job).is_none();
        if is_open {
            let all = Vec::from_iter(legs.iter().filter_map(&matrix));
            check_values(&all, &self.owed).map_err(Verdict::Fail)?;
        }
        part.of_legs(legs, matrix).map_err(if is_open { Verdict::Fail } else { Verdict::LeaveOut })
    }
}

/// Refuses the first of these keys and values that no leg has.
fn check_values(legs: &[&Combination], pairs: &[(String, String)]) -> Result<(), String> {
    match pairs.iter().find(|(key, value)| having(legs, key, value).is_empty()) {
        None => Ok(()),
        Some((key, _)) if !has_key(legs, key) => {
            Err(format!("no job of this run has a matrix with `{key}`"))
        }
        Some((key, value)) => {
            Err(format!("no leg has `{key}={value}`; there is {}", values(legs, [key].into_iter())))
        }
    }
}

/// The legs of the job's matrix. None: what an expression gives nobody knows yet.
fn written_legs(job: &Job) -> Option<Vec<Combination>> {
    match &job.strategy.matrix {
        Some(matrix) => combinations(&matrix.literal()?).ok(),
        None => Some(Vec::new()),
    }
}

fn has_key(legs: &[&Combination], key: &str) -> bool {
    legs.iter().any(|leg| value_of(leg, key).is_some())
}

/// The positions of the legs with this value. `1.10` in the file is 1.1, and is meant unless another leg has that text.
fn having(legs: &[&Combination], key: &str, wanted: &str) -> Vec<usize> {
    let those = |is_it: &dyn Fn(Value) -> bool| {
        Vec::from_iter((0..legs.len()).filter(|leg| value_of(legs[*leg], key).is_some_and(is_it)))
    };
    match those(&|value| text(&value) == wanted) {
        none if none.is_empty() => {
            those(&|value| matches!(value, Value::Number(it) if wanted.parse() == Ok(it)))
        }
        some => some,
    }
}

/// What the legs have at these keys, for a message.
fn values<'k>(legs: &[&Combination], keys: impl Iterator<Item = &'k String> + Clone) -> String {
    let told = |leg: &&Combination| {
        let pair = |key: &String| match value_of(leg, key)? {
            object @ Value::Object(_) => Some(format!("{key}.NAME=VALUE` of `{}", text(&object))),
            value => Some(format!("{key}={}", text(&value))),
        };
        let pairs = Vec::from_iter(keys.clone().filter_map(pair));
        (!pairs.is_empty()).then(|| format!("`{}`", pairs.join(" ")))
    };
    let there = Vec::from_iter(BTreeSet::from_iter(legs.iter().filter_map(told))).join(", ");
    head(&there, VALUES_BYTES_MAX).to_owned()
}

fn text(value: &Value) -> String {
    match value {
        Value::Array(_) | Value::Object(_) => value.to_json().to_string(),
        value => value.to_text(),
    }
}

fn value_of(leg: &Combination, key: &str) -> Option<Value> {
    let get = |value: Value, key: &str| match value {
        Value::Object(object) => object.get(key).cloned(),
        _ => None,
    };
    get(leg.context(), key).or_else(|| key.split('.').try_fold(leg.context(), get))
}
