//! Expands a job whose `needs` have finished into its matrix legs, and builds the spec of each leg.

use super::shared_spec::SharedSpec;
use crate::workflow_planner::{Planner, literal_name};
use crate::{PlannedJob, Verdict};
use steading_workflow::expression::{Contexts, Object, Value};
use steading_workflow::expression::{has_expression, is_insert};
use steading_workflow::job::CAPABILITY_LABELS;
use steading_workflow::job::{
    CONTAINERS_LABEL, DIALECT, JobSpec, MatrixPosition, PARTS_LABEL, Text,
};
use steading_workflow::matrix::{self, Combination};
use steading_workflow::{Defaults, Job, Node, Strategy};

/// Default job timeout, as on GitHub.
const TIMEOUT_MINUTES: f64 = 360.0;

/// Maximum job timeout. 35 days is GitHub's limit for a whole run.
const TIMEOUT_MINUTES_MAX: f64 = 35.0 * 24.0 * 60.0;

/// Maximum length of a name generated from a job's name and its matrix values. This must match
/// GitHub's limit, because other tools wait for jobs by name.
const LEG_NAME_CHARS_MAX: usize = 100;

/// An evaluated `strategy`. Each leg has its `strategy` context and its matrix combination.
pub(crate) struct ExpandedStrategy {
    pub(crate) legs: Vec<(Value, Option<Combination>)>,
    pub(crate) fail_fast: bool,
    /// 0 means no limit.
    pub(crate) max_parallel: u32,
    pub(crate) has_matrix: bool,
    /// The legs' matrix positions, indexed by `strategy.job-index`. Empty if there is only one leg.
    pub(crate) positions: Vec<MatrixPosition>,
}

impl<'a> Planner<'a> {
    /// Plans the legs of a job. A job without a matrix has one leg.
    pub(crate) fn legs(
        &self,
        job: &'a Job,
        contexts: &Contexts,
        needs: &Value,
    ) -> Result<Vec<PlannedJob>, String> {
        let ExpandedStrategy { legs, fail_fast, max_parallel, has_matrix, positions } =
            self.expand_strategy(job, contexts)?;
        let legs = Vec::from_iter(legs.into_iter().enumerate());
        let legs = match self.leg_filter.filter_legs(job, legs, |(_, (_, matrix))| matrix.as_ref())
        {
            Ok(legs) => legs,
            Err(verdict) => return Ok(vec![self.planned_job(job, verdict)]),
        };
        self.budget.check_job_limit(legs.len())?;
        let alike = self.shared_spec(job, needs, legs.len())?;
        let legs = legs.iter().zip(0_u32..);
        legs.map(|((index, (strategy, matrix)), leg)| {
            let mut planned =
                self.leg(job, contexts, &alike, strategy, matrix.as_ref(), positions.get(*index))?;
            self.budget.add_bytes(planned.bytes())?;
            planned.leg = leg;
            planned.fail_fast = fail_fast && has_matrix;
            planned.max_parallel = max_parallel;
            Ok(planned)
        })
        .collect()
    }

    /// Evaluates a job's `strategy` and expands its matrix.
    pub(crate) fn expand_strategy(
        &self,
        job: &Job,
        contexts: &Contexts,
    ) -> Result<ExpandedStrategy, String> {
        let strategy = &job.strategy;
        if let Some(text) = &strategy.computed {
            let wrong = |why: &str| Err(self.error_at(text, format!("`strategy` {why}")));
            let Value::Object(given) = self.value("strategy", text, contexts)? else {
                return wrong("must be a mapping; convert a JSON string with `fromJSON`");
            };
            if given.entries().any(|(key, _)| !Strategy::KEYS.contains(&key)) {
                return wrong(&format!(
                    "has an unknown key; valid keys: `{}`",
                    Strategy::KEYS.join("`, `")
                ));
            }
        }
        let mut combinations = None;
        if let Some(node) = &strategy.matrix {
            let value = self.node(node, contexts)?;
            let is_absent = strategy.computed.is_some() && matches!(value, Value::Null);
            if !is_absent {
                let wrong = |why| self.error_at(position(node), why);
                // If `exclude` removes every combination, GitHub's runner creates one job without a
                // matrix (`WorkflowTemplateEvaluator.cs`).
                combinations = Some(matrix::combinations(&value).map_err(wrong)?)
                    .filter(|all| !all.is_empty());
            }
        }
        let total = combinations.as_ref().map_or(1, Vec::len);
        let fail_fast = self.boolean("fail-fast", &strategy.fail_fast, contexts)?.unwrap_or(true);
        let max_parallel =
            self.number("max-parallel", &strategy.max_parallel, contexts)?.map(whole);
        let has_matrix = combinations.is_some();
        let positions = matrix::positions(combinations.as_deref().unwrap_or_default());
        let matrices: Vec<Option<Combination>> = match combinations {
            Some(combinations) => combinations.into_iter().map(Some).collect(),
            None => vec![None],
        };
        let legs = matrices.into_iter().zip(0_u32..).map(|(matrix, leg)| {
            let mut context = Object::new();
            context.insert("fail-fast", Value::Bool(fail_fast));
            context.insert("job-index", Value::Number(f64::from(leg)));
            #[allow(clippy::cast_precision_loss, reason = "at most `MATRIX_LEGS_MAX`")]
            let total = total as f64;
            context.insert("job-total", Value::Number(total));
            let parallel = max_parallel.filter(|max| *max > 0).map_or(total, f64::from);
            context.insert("max-parallel", Value::Number(parallel));
            (Value::object(context), matrix)
        });
        let max_parallel = max_parallel.unwrap_or(0);
        Ok(ExpandedStrategy {
            legs: legs.collect(),
            fail_fast,
            max_parallel,
            has_matrix,
            positions,
        })
    }

    fn leg(
        &self,
        job: &Job,
        contexts: &Contexts,
        alike: &SharedSpec,
        strategy: &Value,
        matrix: Option<&Combination>,
        position: Option<&MatrixPosition>,
    ) -> Result<PlannedJob, String> {
        let matrix_context = matrix.map_or(Value::Null, Combination::context);
        let mut contexts = contexts.clone();
        contexts.set("strategy", strategy.clone());
        contexts.set("matrix", matrix_context.clone());
        let minutes = self.number("timeout-minutes", &job.timeout_minutes, &contexts)?;
        let minutes = minutes.unwrap_or(TIMEOUT_MINUTES).min(TIMEOUT_MINUTES_MAX);
        if minutes <= 0.0 {
            let at = job.timeout_minutes.clone().unwrap_or_default();
            return Err(self.error_at(
                &at,
                format!("`timeout-minutes` must be greater than 0, found {minutes}"),
            ));
        }
        let continue_on_error =
            self.boolean("continue-on-error", &job.continue_on_error, &contexts)?.unwrap_or(false);
        let cancel_minutes =
            self.number("cancel-timeout-minutes", &job.cancel_timeout_minutes, &contexts)?;
        let name = self.full_name(&self.name(job, &contexts, matrix)?);
        let mut labels = self.labels(job, &contexts)?;
        let concurrency = match &job.concurrency {
            Some(wants) => self.group(wants, &contexts)?,
            None => self.scope.group.clone(),
        };
        if let Some(verdict) = self.exclude_for_labels(&labels)? {
            return Ok(PlannedJob { name, ..self.planned_job(job, verdict) });
        }
        let environment = self.environment(job, &contexts)?;
        if let Some(verdict) =
            environment.as_ref().and_then(|one| self.exclude_for_environment(&one.name))
        {
            return Ok(PlannedJob { name, ..self.planned_job(job, verdict) });
        }
        let deploys =
            environment.as_ref().map(|it| self.deploys(job, it, &contexts)).transpose()?;
        // Containers see the environment's `vars`, because GitHub evaluates containers on the
        // runner, like steps.
        if let Some(vars) = environment.as_ref().and_then(|it| it.merged_vars(self.submission.vars))
        {
            contexts.set("vars", vars);
        }
        let (container, services) = self.containers(job, &contexts)?;
        // A job's `defaults.run` replaces the workflow's entirely, as in `InitializeJob` of
        // GitHub's runner.
        let has_own = job.defaults != Defaults::default();
        let defaults = if has_own { &job.defaults } else { &self.pipeline.defaults };
        let spec = JobSpec {
            dialect: DIALECT.to_owned(),
            file: self.file().to_owned(),
            key: job.key.clone(),
            name: name.clone(),
            callers: self.scope.callers.clone(),
            matrices: self.matrices.iter().chain(position).cloned().collect(),
            source: self.submission.source.to_owned(),
            git: self.submission.git.to_owned(),
            contexts: serde_json::json!({
                "strategy": strategy.to_json(),
                "matrix": matrix_context.to_json(),
            }),
            default_shell: defaults.shell.clone(),
            default_working_directory: defaults.working_directory.clone(),
            timeout_ms: milliseconds(minutes),
            cpu_milli: self.resources(job).cpu_milli,
            memory_mib: self.resources(job).memory_mib,
            may_fail: continue_on_error,
            cancel_timeout_ms: cancel_minutes
                .map(|minutes| milliseconds(minutes.clamp(0.0, TIMEOUT_MINUTES_MAX))),
            environment,
            runs_on: labels
                .iter()
                .filter(|label| !CAPABILITY_LABELS.contains(&label.as_str()))
                .cloned()
                .collect(),
            container,
            services,
            permissions: self.permissions(job).map(|permissions| {
                let levels = permissions.iter();
                levels.map(|(scope, level)| (scope.to_owned(), level.as_str().to_owned())).collect()
            }),
            repeatable: job.repeatable.or(self.scope.repeatable),
            cache_mode: self.cache_mode(job),
            ..JobSpec::default()
        };
        if spec.container.is_some() || !spec.services.is_empty() {
            labels.push(CONTAINERS_LABEL.to_owned());
        }
        let credentials = spec.credentials(&alike.secrets_given, !self.scope.secrets.is_empty());
        let verdict = Verdict::Run(alike.write(spec)?);
        if alike.has_parts() {
            labels.push(PARTS_LABEL.to_owned());
        }
        let decided = PlannedJob {
            name,
            labels,
            continue_on_error,
            credentials,
            concurrency,
            ..self.planned_job(job, verdict)
        };
        Ok(deploys.into_iter().fold(decided, PlannedJob::with_deployment))
    }

    /// Computes a leg's display name. A literal name gets the matrix values appended, whereas a
    /// name with expressions is used as evaluated.
    pub(crate) fn name(
        &self,
        job: &Job,
        contexts: &Contexts,
        matrix: Option<&Combination>,
    ) -> Result<String, String> {
        if let Some(text) = job.name.as_ref().filter(|text| has_expression(&text.value)) {
            let name = self.value("name", text, contexts)?.to_text();
            if !name.trim().is_empty() {
                return Ok(name);
            }
        }
        let name = literal_name(job);
        let suffix = matrix.map(Combination::suffix).filter(|suffix| !suffix.is_empty());
        let mut name =
            suffix.map_or_else(|| name.to_owned(), |suffix| format!("{name} ({suffix})"));
        if let Some((end, _)) = name.char_indices().nth(LEG_NAME_CHARS_MAX) {
            let cut = name[..end].char_indices().rev().nth(2).map_or(0, |(at, _)| at);
            name.truncate(cut);
            name.push_str("...");
        }
        Ok(name)
    }

    /// Evaluates part of a matrix.
    fn node(&self, node: &Node, contexts: &Contexts) -> Result<Value, String> {
        match node {
            Node::Literal(value, _) => Ok(Value::from_json(value)),
            Node::String(text) => self.value("matrix", text, contexts),
            Node::Sequence(items, _) => {
                let mut values = Vec::with_capacity(items.len());
                for item in items {
                    match (item, self.node(item, contexts)?) {
                        // An expression that evaluates to an array is flattened into the list.
                        (Node::String(_), Value::Array(inner)) => {
                            values.extend_from_slice(inner.items());
                        }
                        (_, value) => values.push(value),
                    }
                }
                Ok(Value::array(values))
            }
            Node::Mapping(members, _) => {
                let mut object = Object::new();
                for (key, value) in members {
                    let value = self.node(value, contexts)?;
                    match &value {
                        _ if !is_insert(&key.value) => {
                            let key = self.value("matrix", key, contexts)?.to_text();
                            object.insert(&key, value);
                        }
                        Value::Object(inner) => {
                            inner
                                .entries()
                                .for_each(|(key, value)| object.insert(key, value.clone()));
                        }
                        _ => {
                            return Err(self
                                .error_at(key, "the value of `${{ insert }}` must be an object"));
                        }
                    }
                }
                Ok(Value::object(object))
            }
        }
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "bounded")]
fn milliseconds(minutes: f64) -> u64 {
    (minutes * 60_000.0) as u64
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "clamped")]
fn whole(number: f64) -> u32 {
    number.clamp(0.0, f64::from(u32::MAX)) as u32
}

fn position(node: &Node) -> &Text {
    match node {
        Node::Literal(_, text)
        | Node::String(text)
        | Node::Sequence(_, text)
        | Node::Mapping(_, text) => text,
    }
}
