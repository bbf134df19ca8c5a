//! Runs of a part of a pipeline: some of its jobs, some legs of their matrices.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use steading_model::limits::head;

use crate::expression::Value;
use crate::matrix::{Combination, combinations};
use crate::pipeline::{Job, Pipeline};

/// What is wanted of a pipeline; by default all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Only these jobs run, with those that they need. Empty: all.
    pub jobs: Vec<String>,
    /// Only legs run whose matrix has one of these values, where it has these keys. `a.b` is
    /// `b` of the object `a`.
    pub matrix: BTreeMap<String, Vec<String>>,
}

/// Why a job is left out of which no leg is wanted.
pub const NO_LEG: &str = "no leg of its matrix has the values that were asked for";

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

    /// Whether the leg is one of those that are wanted.
    pub(super) fn wants(&self, leg: Option<&Combination>) -> bool {
        let Some(leg) = leg else { return true };
        let is_it = |value: &Value, wanted: &String| match value {
            // `1.10` in the file is 1.1.
            Value::Number(number) if wanted.parse() == Ok(*number) => true,
            value => value.to_text() == *wanted,
        };
        self.matrix.iter().all(|(key, wanted)| {
            value_of(leg, key).is_none_or(|value| wanted.iter().any(|wanted| is_it(&value, wanted)))
        })
    }

    /// Where none of a job's legs is wanted: [`NO_LEG`], and what they have instead.
    pub(super) fn wants_none<'l>(
        &self,
        legs: impl Iterator<Item = Option<&'l Combination>> + Clone,
    ) -> Option<String> {
        if self.matrix.is_empty() || legs.clone().any(|leg| self.wants(leg)) {
            return None;
        }
        let told = |leg| {
            let pair = |key: &String| match value_of(leg, key)? {
                object @ Value::Object(_) => {
                    Some(format!("{key}.NAME=VALUE` of `{}", object.to_json()))
                }
                value => Some(format!("{key}={}", value.to_text())),
            };
            format!("`{}`", Vec::from_iter(self.matrix.keys().filter_map(pair)).join(" "))
        };
        let there = Vec::from_iter(BTreeSet::from_iter(legs.flatten().map(told))).join(", ");
        Some(format!("{NO_LEG}; it has {}", head(&there, VALUES_BYTES_MAX)))
    }
}

fn value_of(leg: &Combination, key: &str) -> Option<Value> {
    let get = |value: Value, key: &str| match value {
        Value::Object(object) => object.get(key).cloned(),
        _ => None,
    };
    get(leg.context(), key).or_else(|| key.split('.').try_fold(leg.context(), get))
}

/// The legs of the job's matrix. None: what an expression gives, or a called pipeline has, nobody
/// knows yet.
fn known_legs(job: &Job) -> Option<Vec<Combination>> {
    match &job.strategy.matrix {
        _ if job.call.is_some() => None,
        Some(matrix) => combinations(&matrix.literal()?).ok(),
        None => Some(Vec::new()),
    }
}

impl Part {
    /// Refuses values that leave out a job that was chosen, or else every job that they are about.
    pub(super) fn check_matrix(
        &self,
        pipeline: &Pipeline,
        chosen: Option<&BTreeSet<&str>>,
    ) -> Result<(), String> {
        if self.matrix.is_empty() {
            return Ok(());
        }
        let mut jobs = Vec::from_iter(pipeline.jobs.iter().map(|job| (&*job.key, known_legs(job))));
        let may_have = |legs: &Option<Vec<Combination>>, key: &str| {
            legs.as_ref().is_none_or(|legs| legs.iter().any(|leg| value_of(leg, key).is_some()))
        };
        // What is not known of a job that does not run excuses no slip.
        jobs.retain(|(job, legs)| legs.is_some() || chosen.is_none_or(|it| it.contains(job)));
        for key in self.matrix.keys() {
            if !jobs.iter().any(|(_, legs)| may_have(legs, key)) {
                return Err(format!("no job has a matrix with `{key}`"));
            }
        }
        jobs.retain(|(job, legs)| {
            chosen.is_none_or(|chosen| chosen.contains(job))
                && self.matrix.keys().any(|key| may_have(legs, key))
        });
        let left_out = Vec::from_iter(jobs.iter().filter_map(|(job, legs)| {
            let why = self.wants_none(legs.as_ref()?.iter().map(Some))?;
            Some(format!("`{job}`: {why}"))
        }));
        match left_out.first() {
            Some(why) if chosen.is_some() || left_out.len() == jobs.len() => Err(why.clone()),
            _ => Ok(()),
        }
    }

    /// The keys of the jobs that are wanted, with what they need; none: all are.
    pub(super) fn chosen<'a>(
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
                let hint = crate::did_you_mean(key, &known)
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
}
