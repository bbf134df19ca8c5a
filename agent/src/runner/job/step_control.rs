//! Controls one step: evaluates its `if`, runs it with timeout and cancellation handling, applies
//! `continue-on-error`, and records the outcome for later steps.

use std::time::Duration;

use steading_base::await_or_pending;
use steading_model::limits::truncate_utf8;
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_workflow::action::ActionReference;
use steading_workflow::expression::{Contexts, Status, Value};
use steading_workflow::job::{StepKind, StepSpec, Text};
use tokio_util::sync::CancellationToken;

use crate::actions::fetch::PrepareError;
use crate::native_actions;
use crate::process::Exit;
use crate::runner::outcome::{StepEnd, result_of_exit};
use crate::runner::state::{Condition, JobState, TextError, is_expression};
use crate::runner::step::execute;
use crate::runner::step_context::{ActionCall, ResolvedStep};
use crate::runner::{Host, Job};

/// Maximum length of a step's display name, in bytes.
const STEP_NAME_BYTES_MAX: usize = 200;

/// Upper limit for `timeout-minutes`. Larger values are clamped to one year.
const TIMEOUT_MINUTES_MAX: f64 = 525_600.0;

/// The position of a step within its job, including any composite action nesting.
#[derive(Clone, Debug)]
pub(crate) struct StepPosition {
    /// Index of the step's log stream, and of its entry in the job's list of steps.
    pub(crate) index: u32,
    /// Index of the top-level step, followed by the index within each nested composite action.
    pub(crate) path: Vec<usize>,
}

impl StepPosition {
    /// Returns the position of a step of the composite action that runs at this position.
    pub(crate) fn nested(&self, position: usize) -> Self {
        let path = self.path.iter().copied().chain([position]).collect();
        Self { index: self.index, path }
    }

    fn is_top_level(&self) -> bool {
        self.path.len() == 1
    }
}

/// The result of running or skipping one step.
#[derive(Debug)]
pub(crate) struct CompletedStep {
    pub(crate) name: String,
    pub(crate) end: StepEnd,
    /// The result after applying `continue-on-error`.
    pub(crate) conclusion: Conclusion,
    /// True if this step changed the status of its job or composite action to failure.
    pub(crate) fails_scope: bool,
    /// True if the step's `if` could not be evaluated.
    pub(crate) has_invalid_condition: bool,
}

impl CompletedStep {
    /// Creates a result whose conclusion equals its outcome and whose `if` was valid.
    pub(crate) fn of(name: String, end: StepEnd, breaks: bool) -> Self {
        Self {
            name,
            conclusion: end.outcome,
            end,
            fails_scope: breaks,
            has_invalid_condition: false,
        }
    }
}

/// The result of evaluating a step's `env` and `if`.
pub(crate) struct StepDecision<'s> {
    name: String,
    /// The outer error comes from `env` and the inner error from `if`. `None` means that the step
    /// is skipped.
    decision: Result<Result<Option<StepWithTimeout<'s>>, String>, String>,
}

/// A step that will run, with the error from evaluating its `timeout-minutes`, if any.
type StepWithTimeout<'s> = (ResolvedStep<'s>, Option<String>);

impl StepDecision<'_> {
    pub(crate) const fn runs(&self) -> bool {
        matches!(self.decision, Ok(Ok(Some(_))))
    }
}

impl Job<'_> {
    /// Runs or skips one step of the current scope.
    pub(crate) async fn run_step(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        host: &mut Host<'_>,
    ) -> CompletedStep {
        let decided = self.decide(step, false).await;
        self.apply_decision(place, step, decided, host).await
    }

    /// Evaluates the step's `env`, `if` and timeout. `was_to_run` means that the step's condition
    /// has already passed. The condition is then evaluated again only if the job has been
    /// cancelled.
    pub(crate) async fn decide<'s>(
        &mut self,
        step: &'s StepSpec,
        was_to_run: bool,
    ) -> StepDecision<'s> {
        self.check_cancellation();
        let runs = was_to_run && self.state.scope.status != Status::Cancelled;
        self.state
            .evaluate(|state| {
                let resolved = resolved(state, step);
                let name = display_name(state, step, resolved.as_ref().ok());
                let decided = match resolved {
                    Err(_)
                        if is_skipped_despite_env_error(
                            state,
                            step,
                            Condition::Step(step.condition.as_ref()),
                        ) =>
                    {
                        Ok(Ok(None))
                    }
                    Ok(resolved) if runs => Ok(Ok(Some(resolved))),
                    resolved => resolved.map(|resolved| decide(state, resolved)),
                };
                let limited = decided.map(|it| {
                    it.map(|resolved| resolved.map(|resolved| with_timeout(state, resolved)))
                });
                StepDecision { name, decision: limited }
            })
            .await
    }

    /// Runs, skips or fails the step according to the decision, and records its outcome.
    pub(crate) async fn apply_decision(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        StepDecision { name, decision }: StepDecision<'_>,
        host: &mut Host<'_>,
    ) -> CompletedStep {
        let undecided = matches!(decision, Ok(Err(_)));
        let began = matches!(decision, Ok(Ok(_)));
        let mut end = match decision {
            Ok(Ok(None)) => StepEnd::skipped(),
            Ok(Ok(Some((resolved, problem)))) => {
                if let Some(problem) = problem {
                    self.warn(place, &format!("ignoring the step's `timeout-minutes`: {problem}"));
                }
                let running = v1::step_progress::Status::Running;
                if place.is_top_level() {
                    self.report_progress(place.index, &name, running, None, self.now_ms());
                } else {
                    self.log_to_step(place, &format!("##[group]{name}\n##[endgroup]"));
                }
                Box::pin(self.perform(place, &resolved, host)).await
            }
            Ok(Err(message)) | Err(message) => {
                self.setup_failure(place, FailureClass::Config, message)
            }
        };
        end.is_own_failure = self.is_own_failure(&end);
        let mut conclusion = end.outcome;
        // As on GitHub, `continue-on-error` applies only to a step that started.
        if conclusion == Conclusion::Failure && began && step.continue_on_error.is_some() {
            // The `continue-on-error` expression may refer to the step's own outputs.
            self.state.scope.record_step(&step.id, &end.outputs, None);
            if self.continues_on_error(place, step).await {
                conclusion = Conclusion::Success;
            }
        }
        let before = self.state.scope.status;
        self.state.record_step_result(&step.id, &end.outputs, end.outcome, conclusion);
        let breaks = before == Status::Success && self.state.scope.status == Status::Failure;
        if breaks {
            self.end_if_evicted(&name, &end);
        }
        CompletedStep {
            name,
            end,
            conclusion,
            fails_scope: breaks,
            has_invalid_condition: undecided,
        }
    }

    /// Evaluates the step's `continue-on-error`. An evaluation error produces a warning and counts
    /// as false.
    pub(crate) async fn continues_on_error(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
    ) -> bool {
        let continues = self.state.evaluate(|state| continues(state, step)).await;
        continues.unwrap_or_else(|error| {
            self.warn(place, &format!("ignoring the step's `continue-on-error`: {error}"));
            false
        })
    }

    async fn perform(
        &mut self,
        place: &StepPosition,
        resolved: &ResolvedStep<'_>,
        host: &mut Host<'_>,
    ) -> StepEnd {
        let condition = Condition::Step(resolved.step.condition.as_ref());
        let reference = match &resolved.step.kind {
            StepKind::Uses { action, .. } => action.parse(),
            _ => return self.execute_leaf(place, resolved, None, condition, host).await,
        };
        match reference {
            Ok(ActionReference::Native { action, .. })
                if native_actions::metadata(action).is_none() =>
            {
                self.execute_leaf(place, resolved, None, condition, host).await
            }
            Ok(reference) => {
                let done = Box::pin(self.run_action(place, resolved, &reference, host)).await;
                self.or_setup_failure(place, done)
            }
            Err(error) => self.setup_failure(
                place,
                FailureClass::Config,
                format!("{error}: {}", error.hint()),
            ),
        }
    }

    /// Executes a single process or built-in action, and handles cancellation and the job's
    /// timeout. If the job is cancelled, the step continues only if `condition` still holds.
    pub(crate) async fn execute_leaf(
        &mut self,
        place: &StepPosition,
        resolved: &ResolvedStep<'_>,
        call: Option<&ActionCall>,
        condition: Condition<'_>,
        host: &mut Host<'_>,
    ) -> StepEnd {
        if self.background_cancel.as_ref().is_some_and(CancellationToken::is_cancelled) {
            return result_of_exit(Exit { cancelled: true, ..Exit::default() }, None);
        }
        let output = self.output(place.index);
        // Decide in advance whether the step survives a cancellation, because the running step
        // borrows the state.
        let survives = |state: &JobState<'_>| {
            state.condition(condition, Status::Cancelled, &resolved.contexts).unwrap_or(false)
        };
        let survives_cancel =
            self.background_cancel.is_none() && self.state.evaluate(survives).await;
        let cancel = CancellationToken::new();
        let lease = host.machine.supervisor.lease();
        let mut leaving = false;
        let work = execute(&mut self.state, host, resolved, call, output, &cancel);
        tokio::pin!(work);
        loop {
            let ends = self.background_cancel.as_ref().map(CancellationToken::cancelled);
            tokio::select! {
                end = &mut work => return end,
                () = self.signals.stop.cancelled(), if !leaving => {
                    leaving = true;
                    // Ignore the error. If the supervisor is gone, the step reports that.
                    let _ = lease.cancel_for_shutdown().await;
                    cancel.cancel();
                }
                () = await_or_pending(ends), if !cancel.is_cancelled() => cancel.cancel(),
                () = self.signals.cancel.cancelled(), if !self.clock.cancelled => {
                    self.clock.cancel(false);
                    if !survives_cancel {
                        cancel.cancel();
                    }
                }
                () = self.clock.expired(), if !cancel.is_cancelled() => {
                    // Either the job's timeout or the grace period after a cancellation has
                    // expired.
                    if self.clock.cancelled || !survives_cancel {
                        cancel.cancel();
                    }
                    self.clock.cancel(true);
                }
            }
        }
    }

    /// Checks for a cancellation or job timeout, and updates the status that conditions see.
    pub(crate) fn check_cancellation(&mut self) {
        if self.signals.cancel.is_cancelled() {
            self.clock.cancel(false);
        }
        if self.clock.is_over() {
            self.clock.cancel(true);
        }
        let is_ended = self.background_cancel.as_ref().is_some_and(CancellationToken::is_cancelled);
        // A composite action that started after the cancellation is doing cleanup, so all of its
        // steps run.
        if is_ended || self.clock.cancelled && !self.state.scope.began_after_cancel() {
            self.state.scope.status = Status::Cancelled;
        }
    }

    /// Logs `message` and returns the failed result of a step that could not start.
    pub(crate) fn setup_failure(
        &self,
        place: &StepPosition,
        class: FailureClass,
        message: String,
    ) -> StepEnd {
        let mut output = self.output(place.index);
        output.error(&message);
        let said = output.finish();
        StepEnd { command_results: said, ..StepEnd::failed(class, message) }
    }

    /// Converts a setup error into a failed step.
    pub(crate) fn or_setup_failure(
        &self,
        place: &StepPosition,
        done: Result<StepEnd, PrepareError>,
    ) -> StepEnd {
        done.unwrap_or_else(|PrepareError { message, class, .. }| {
            self.setup_failure(place, class, message)
        })
    }

    /// Adds a warning to the step's log and to the job's annotations.
    pub(crate) fn warn(&mut self, place: &StepPosition, message: &str) {
        let mut output = self.output(place.index);
        output.warning(message);
        self.add_summary_and_annotations(place.index, "", output.finish().annotations);
    }

    /// Writes a runner message to the step's log.
    pub(crate) fn log_to_step(&self, place: &StepPosition, line: &str) {
        let mut output = self.output(place.index);
        line.lines().for_each(|line| output.line(line));
        output.finish();
    }
}

/// Evaluates the step's `env` and builds its contexts. This comes before `if`, which can read
/// `env`.
pub(crate) fn resolved<'s>(
    state: &JobState<'_>,
    step: &'s StepSpec,
) -> Result<ResolvedStep<'s>, String> {
    let env = state.step_env(&step.env, &step.id).map_err(|error| error.to_string())?;
    let contexts = state.contexts(&env, &step.id);
    Ok(ResolvedStep { step, env, contexts, timeout: None })
}

/// Evaluates the step's `if`. Returns `None` if the step is skipped.
fn decide<'s>(
    state: &JobState<'_>,
    resolved: ResolvedStep<'s>,
) -> Result<Option<ResolvedStep<'s>>, String> {
    let condition = Condition::Step(resolved.step.condition.as_ref());
    let run = state.condition(condition, state.scope.status, &resolved.contexts);
    Ok(run.map_err(|error| error.to_string())?.then_some(resolved))
}

/// Whether a step whose `env` failed to evaluate is skipped instead of failed. As on GitHub, this
/// applies only inside a composite action, when the step's condition is false.
pub(crate) fn is_skipped_despite_env_error(
    state: &JobState<'_>,
    step: &StepSpec,
    condition: Condition<'_>,
) -> bool {
    let env = state.step_env(&Vec::new(), &step.id).unwrap_or_default();
    let runs = state.condition(condition, state.scope.status, &state.contexts(&env, &step.id));
    state.scope.composite.is_some() && matches!(runs, Ok(false))
}

/// Evaluates the timeout of a step that will run. As on GitHub, the step still runs if its
/// `timeout-minutes` is invalid, and the error is returned alongside.
fn with_timeout<'s>(state: &JobState<'_>, resolved: ResolvedStep<'s>) -> StepWithTimeout<'s> {
    let timeout = timeout_of(state, resolved.step.timeout_minutes.as_ref(), &resolved.contexts);
    let (timeout, problem) = match timeout {
        Ok(timeout) => (timeout, None),
        Err(problem) => (None, Some(problem)),
    };
    (ResolvedStep { timeout: state.scope.time_left(timeout), ..resolved }, problem)
}

fn continues(state: &JobState<'_>, step: &StepSpec) -> Result<bool, TextError> {
    let Some(text) = &step.continue_on_error else { return Ok(false) };
    let env = state.step_env(&step.env, &step.id).unwrap_or_default();
    // The Forgejo and Gitea runners also accept a string result.
    let takes_text = !is_expression(&text.value) || state.spec.kind().is_bridged();
    match state.value(text, &state.contexts(&env, &step.id))? {
        Value::Bool(continues) => Ok(continues),
        other if other.to_text().trim().eq_ignore_ascii_case("true") && !takes_text => {
            let why = "expected a boolean, found the string `true`, which GitHub also rejects; \
                convert it with `fromJSON(…)`";
            Err(state.error(text, why))
        }
        other => Ok(other.to_text().trim().eq_ignore_ascii_case("true")),
    }
}

pub(crate) fn display_name(
    state: &JobState<'_>,
    step: &StepSpec,
    resolved: Option<&ResolvedStep<'_>>,
) -> String {
    let named = step.name.as_ref().and_then(|name| match resolved {
        Some(resolved) => state.text(name, &resolved.contexts).ok(),
        None => Some(name.value.clone()),
    });
    let mut name = named.unwrap_or_else(|| match &step.kind {
        StepKind::Run { script, .. } => {
            let first = script.value.trim().lines().next().unwrap_or_default().to_owned();
            let line = Text { value: first, ..script.clone() };
            let value = resolved.and_then(|resolved| state.text(&line, &resolved.contexts).ok());
            format!("Run {}", value.unwrap_or(line.value))
        }
        StepKind::Uses { action, .. } => format!("Run {action}"),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => step.id.clone(),
    });
    name = state.secrets.mask(&name);
    name.truncate(truncate_utf8(&name, STEP_NAME_BYTES_MAX).len());
    name
}

/// Evaluates a step's `timeout-minutes`.
pub(crate) fn timeout_of(
    state: &JobState<'_>,
    text: Option<&Text>,
    contexts: &Contexts,
) -> Result<Option<Duration>, String> {
    let Some(text) = text else {
        return Ok(None);
    };
    let value = state.value(text, contexts).map_err(|error| error.to_string())?;
    let minutes = match &value {
        Value::Number(number) => Some(*number),
        other => other.to_text().trim().parse::<f64>().ok(),
    };
    match minutes {
        Some(minutes) if minutes > 0.0 => {
            Ok(Some(Duration::from_secs_f64(minutes.min(TIMEOUT_MINUTES_MAX) * 60.0)))
        }
        // On GitHub, 0 means no timeout.
        Some(0.0) => Ok(None),
        _ => Err(state
            .error(
                text,
                &format!("expected a positive number of minutes, found `{}`", value.to_text()),
            )
            .to_string()),
    }
}
