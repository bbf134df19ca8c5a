//! The planning state shared by all jobs of one workflow: the settings inherited from its callers,
//! and the contexts for evaluating its expressions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;

use steading_model::limits::{NAME_BYTES_MAX, truncate_utf8};
use steading_model::{Resources, Spot};

use super::{ExecutionSite, Group, LocalMachine, PlannedJob, Submission, Verdict};
use crate::partial_run::LegFilter;
use crate::plan_budget::PlanBudget;
use steading_workflow::expression::has_expression;
use steading_workflow::expression::{Contexts, NullHost, Object, Value, interpolate};
use steading_workflow::job::{CacheSpec, Callers, MatrixPosition, SecretScope, Text};
use steading_workflow::{CacheMode, ID_TOKEN, Level, Permissions};
use steading_workflow::{Job, Pipeline};

/// The number of hexadecimal digest digits appended to a job key that had to be truncated.
const KEY_DIGEST_DIGITS: usize = 32;

/// Plans the jobs of one workflow: either the submitted workflow, or a called workflow for one
/// combination of its caller's matrix.
pub(super) struct Planner<'a> {
    pub(super) submission: &'a Submission<'a>,
    pub(super) pipeline: &'a Pipeline,
    pub(super) scope: CallScope,
    /// The positions of the calling jobs in their matrices, outermost first.
    pub(super) matrices: Vec<MatrixPosition>,
    pub(super) github: Value,
    pub(super) inputs: Value,
    pub(super) run_inputs: Value,
    vars: Value,
    pub(super) budget: Rc<PlanBudget<'a>>,
    /// The keys of the selected jobs in this workflow. `None` selects all jobs.
    pub(super) chosen: Option<BTreeSet<&'a str>>,
    pub(super) leg_filter: Rc<LegFilter<'a>>,
}

/// The prefixes and settings that a called workflow inherits from its callers. The submitted
/// workflow uses the default value.
#[derive(Clone, Debug, Default)]
pub(super) struct CallScope {
    /// The prefix of job keys, such as `deploy/`, or `deploy:2/` for the third leg of a matrix.
    pub(super) key_prefix: String,
    /// The prefix of job names, such as `Deploy / `.
    pub(super) name_prefix: String,
    pub(super) callers: Option<Callers>,
    /// True if another job or leg depends on the call's result.
    pub(super) needed: bool,
    /// The reason, if any, why this called workflow starts no more ordinary jobs. `None` uses the
    /// cancellation state of the run.
    pub(super) halt: Option<Halt>,
    /// The call's inputs in earlier attempts of the run, by attempt number.
    pub(super) earlier_inputs: BTreeMap<u32, Value>,
    pub(super) secrets: Vec<Rc<SecretScope>>,
    pub(super) permissions: Option<Permissions>,
    /// True if any caller lacks `id-token: write`, including a caller that sets no permissions.
    pub(super) without_identity: bool,
    pub(super) cache_mode: Option<CacheMode>,
    /// The call's concurrency group, if it can be applied directly to the workflow's only job.
    pub(super) group: Option<Group>,
    /// If `group` cannot be used, the concurrency groups that all jobs of the call hold together:
    /// first the calling job's group, then the called workflow's.
    pub(super) locks: Vec<Group>,
    /// This field and the following ones are defaults for jobs that do not set their own.
    pub(super) resources: Resources,
    pub(super) priority: Option<i32>,
    pub(super) spot: Option<Spot>,
    pub(super) deadline_ms: Option<u64>,
    pub(super) retries: Option<u32>,
    pub(super) repeatable: Option<bool>,
    pub(super) cache: Option<Rc<CacheSpec>>,
}

/// Why a workflow is stopping, if it is. Only jobs whose `if` allows it can then start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Halt {
    No,
    Cancelled,
    /// Another leg of a caller's matrix has failed.
    FailFast,
    /// A newer run or job in the same concurrency group has cancelled this call.
    Superseded,
}

impl<'a> Planner<'a> {
    pub(super) fn new(submission: &'a Submission<'a>, ledger: Rc<PlanBudget<'a>>) -> Self {
        let inputs = Value::from_json(submission.inputs);
        let mut github = Value::from_json(submission.github);
        if let (Value::Object(known), Some(run)) = (&github, submission.run) {
            let mut named = Object::clone(known);
            for name in ["run_id", "run_number"] {
                named.insert(name, Value::string(run.id));
            }
            named.insert("run_attempt", Value::string(run.attempt.to_string()));
            if let Some(by) = run.retried_by {
                named.insert("triggering_actor", Value::string(by));
            }
            github = Value::object(named);
        }
        Self {
            submission,
            pipeline: submission.pipeline,
            scope: CallScope::default(),
            matrices: Vec::new(),
            github,
            inputs: inputs.clone(),
            run_inputs: inputs,
            vars: Value::from_json(submission.vars),
            budget: ledger,
            chosen: None,
            leg_filter: Rc::default(),
        }
    }

    /// Creates the planner for a called workflow.
    pub(super) fn for_called_workflow(
        &self,
        pipeline: &'a Pipeline,
        inputs: Value,
        within: CallScope,
    ) -> Self {
        Self {
            submission: self.submission,
            pipeline,
            scope: within,
            matrices: self.matrices.clone(),
            github: self.github.clone(),
            inputs,
            run_inputs: self.run_inputs.clone(),
            vars: self.vars.clone(),
            budget: Rc::clone(&self.budget),
            chosen: None,
            leg_filter: Rc::clone(&self.leg_filter),
        }
    }

    /// The contexts available to a job before its matrix is expanded.
    pub(super) fn contexts(&self, needs: &Value) -> Contexts {
        let mut contexts = Contexts::with_json_cache(self.budget.json_cache.clone());
        contexts.set("github", self.github.clone());
        contexts.set("inputs", self.inputs.clone());
        contexts.set("vars", self.vars.clone());
        contexts.set("needs", needs.clone());
        contexts
    }

    /// Builds a planned job with the given verdict and the scheduling settings that need no
    /// evaluation.
    pub(super) fn planned_job(&self, job: &Job, verdict: Verdict) -> PlannedJob {
        let within = &self.scope;
        // The most specific setting wins: the job, then its workflow, then the caller.
        let own = Some(self.pipeline.priority).filter(|priority| *priority != 0);
        let priority = job.priority.or(own).or(within.priority);
        PlannedJob {
            key: self.key(&job.key),
            leg: 0,
            name: self.full_name(literal_name(job)),
            labels: Vec::new(),
            resources: self.resources(job),
            needed: false,
            fail_fast: false,
            max_parallel: 0,
            continue_on_error: false,
            priority: priority.unwrap_or(self.submission.pipeline.priority),
            spot: job.spot.or(within.spot),
            deadline_ms: job.deadline_ms.or(within.deadline_ms).unwrap_or(0),
            retries: job.retries_or(within.retries).unwrap_or(0),
            credentials: None,
            concurrency: None,
            deploys: None,
            outlives_cancel: false,
            verdict,
        }
    }

    /// Returns a job's run-wide key. An overlong key is truncated and ends in a digest.
    pub(super) fn key(&self, job: &str) -> String {
        let mut key = format!("{}{job}", self.scope.key_prefix);
        if key.len() > NAME_BYTES_MAX {
            let digest = blake3::hash(key.as_bytes()).to_hex();
            key.truncate(truncate_utf8(&key, NAME_BYTES_MAX - KEY_DIGEST_DIGITS - 1).len());
            key.push('-');
            key.push_str(&digest[..KEY_DIGEST_DIGITS]);
        }
        key
    }

    pub(super) fn full_name(&self, name: &str) -> String {
        format!("{}{name}", self.scope.name_prefix)
    }

    pub(super) const fn is_needed(&self) -> bool {
        self.scope.needed
    }

    /// The CPU and memory that the job requests.
    pub(super) fn resources(&self, job: &Job) -> Resources {
        let own = Some(job.resources).filter(|it| *it != Resources::default());
        let asked = own.unwrap_or(self.scope.resources);
        match self.submission.site {
            // Cap each resource at the machine's capacity, because a local run will never get a
            // larger machine.
            ExecutionSite::LocalMachine(LocalMachine { resources: Some(all), .. }) => {
                asked.minus(asked.minus(*all))
            }
            _ => asked,
        }
    }

    /// The permissions of the job's token, or `None` if neither the job, its workflow nor a caller
    /// sets any.
    pub(super) fn permissions(&self, job: &Job) -> Option<Permissions> {
        let own = job.permissions.as_ref().or(self.pipeline.permissions.as_ref());
        let mut permissions = own.or(self.scope.permissions.as_ref())?.clone();
        if self.scope.without_identity {
            permissions.set(ID_TOKEN, Level::None);
        }
        Some(permissions)
    }

    /// The job's cache mode. A called workflow never gets more access than its caller.
    pub(super) fn cache_mode(&self, job: &Job) -> Option<CacheMode> {
        match (job.cache_mode.or(self.pipeline.cache_mode), self.scope.cache_mode) {
            (Some(own), Some(given)) => Some(own.intersect(given)),
            (own, given) => own.or(given),
        }
    }

    pub(super) fn halt(&self) -> Halt {
        let of_run = if self.submission.cancelled { Halt::Cancelled } else { Halt::No };
        self.scope.halt.unwrap_or(of_run)
    }

    /// Whether the key prefix is short enough to survive when job keys are truncated.
    pub(super) fn keeps_key_prefix(&self) -> bool {
        self.scope.key_prefix.len() + KEY_DIGEST_DIGITS < NAME_BYTES_MAX
    }

    pub(super) fn file(&self) -> &str {
        &self.pipeline.file
    }

    /// Formats an error message with the prefix `FILE:LINE:COLUMN`, like a parser diagnostic.
    pub(super) fn error_at(&self, at: &Text, why: impl Display) -> String {
        match at.line {
            0 => format!("{}: {why}", self.file()),
            line => format!("{}:{line}:{}: {why}", self.file(), at.column),
        }
    }

    pub(super) fn value(
        &self,
        what: &str,
        text: &Text,
        contexts: &Contexts,
    ) -> Result<Value, String> {
        self.budget.note_expression(&text.value, false);
        interpolate(&text.value, contexts, &NullHost)
            .map_err(|error| self.error_at(text, format!("`{what}`: {error}")))
    }

    /// Evaluates an optional boolean setting. Returns `None` if the setting is absent or evaluates
    /// to an empty string.
    pub(super) fn boolean(
        &self,
        what: &str,
        text: &Option<Text>,
        contexts: &Contexts,
    ) -> Result<Option<bool>, String> {
        let Some(text) = text else { return Ok(None) };
        let value = self.value(what, text, contexts)?;
        match value.to_text().as_str() {
            "" => Ok(None),
            "true" => Ok(Some(true)),
            "false" => Ok(Some(false)),
            other => {
                Err(self
                    .error_at(text, format!("`{what}` must be `true` or `false`, found `{other}`")))
            }
        }
    }

    /// Evaluates an optional numeric setting. Returns `None` if the setting is absent or evaluates
    /// to an empty string.
    pub(super) fn number(
        &self,
        what: &str,
        text: &Option<Text>,
        contexts: &Contexts,
    ) -> Result<Option<f64>, String> {
        let Some(text) = text else { return Ok(None) };
        let value = self.value(what, text, contexts)?.to_text();
        if value.trim().is_empty() {
            return Ok(None);
        }
        let number = Value::string(value.as_str()).to_number();
        if number.is_nan() {
            return Err(self.error_at(text, format!("`{what}` must be a number, found `{value}`")));
        }
        Ok(Some(number))
    }
}

pub(super) fn literal_name(job: &Job) -> &str {
    let literal = job.name.as_ref().map(|name| name.value.as_str());
    literal.filter(|name| !name.is_empty() && !has_expression(name)).unwrap_or(&job.key)
}

/// Escapes a string so that interpolating it yields the original string.
pub(super) fn escape_expressions(value: &str) -> String {
    if has_expression(value) {
        format!("${{{{ '{}' }}}}", value.replace('\'', "''"))
    } else {
        value.to_owned()
    }
}
