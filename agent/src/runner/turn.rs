//! Controls one step: evaluates its `if`, runs it with timeout and cancellation handling, applies
//! `continue-on-error`, and records the outcome for later steps.

use std::time::Duration;

use steading_base::if_any;
use steading_model::limits::head;
use steading_model::{Conclusion, FailureClass};
use steading_pipeline::action::ActionReference;
use steading_pipeline::expression::{Contexts, Status, Value};
use steading_pipeline::job::{StepKind, StepSpec, Text};
use steading_proto::v1;
use tokio_util::sync::CancellationToken;

use super::end::{StepEnd, end_of};
use super::given::{Call, Given};
use super::state::{Condition, JobState, TextError, is_expression};
use super::step::execute;
use super::{Host, Job};
use crate::native;
use crate::process::Exit;
use crate::uses::NotHad;

/// Maximum length of a step's display name, in bytes.
const STEP_NAME_BYTES_MAX: usize = 200;

/// Upper limit for `timeout-minutes`. Larger values are clamped to one year.
const TIMEOUT_MINUTES_MAX: f64 = 525_600.0;

/// The position of a step within its job, including any composite action nesting.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// Index of the step's log stream, and of its entry in the job's list of steps.
    pub(super) index: u32,
    /// Index of the top-level step, followed by the index within each nested composite action.
    pub(super) path: Vec<usize>,
}

impl Place {
    /// Returns the position of a step of the composite action that runs at this position.
    pub(super) fn inner(&self, position: usize) -> Self {
        let path = self.path.iter().copied().chain([position]).collect();
        Self { index: self.index, path }
    }

    fn is_the_jobs(&self) -> bool {
        self.path.len() == 1
    }
}

/// The result of running or skipping one step.
#[derive(Debug)]
pub(super) struct Turn {
    pub(super) name: String,
    pub(super) end: StepEnd,
    /// The result after applying `continue-on-error`.
    pub(super) conclusion: Conclusion,
    /// True if this step changed the status of its job or composite action to failure.
    pub(super) breaks: bool,
    /// True if the step's `if` could not be evaluated.
    pub(super) undecided: bool,
}

impl Turn {
    /// Creates a result whose conclusion equals its outcome and whose `if` was valid.
    pub(super) fn of(name: String, end: StepEnd, breaks: bool) -> Self {
        Self { name, conclusion: end.outcome, end, breaks, undecided: false }
    }
}

/// The result of evaluating a step's `env` and `if`.
pub(super) struct Decided<'s> {
    name: String,
    /// The outer error comes from `env` and the inner error from `if`. `None` means that the step
    /// is skipped.
    decision: Result<Result<Option<Limited<'s>>, String>, String>,
}

/// A step that will run, with the error from evaluating its `timeout-minutes`, if any.
type Limited<'s> = (Given<'s>, Option<String>);

impl Decided<'_> {
    pub(super) const fn runs(&self) -> bool {
        matches!(self.decision, Ok(Ok(Some(_))))
    }
}

impl Job<'_> {
    /// Runs or skips one step of the current scope.
    pub(super) async fn turn(
        &mut self,
        place: &Place,
        step: &StepSpec,
        host: &mut Host<'_>,
    ) -> Turn {
        let decided = self.decide(step, false).await;
        self.follow(place, step, decided, host).await
    }

    /// Evaluates the step's `env`, `if` and timeout. If `was_to_run` is true, `if` has already
    /// passed and is evaluated again only if the job has been cancelled.
    pub(super) async fn decide<'s>(&mut self, step: &'s StepSpec, was_to_run: bool) -> Decided<'s> {
        self.notice_cancel();
        let runs = was_to_run && self.state.scope.status != Status::Cancelled;
        self.state
            .evaluate(|state| {
                let given = given(state, step);
                let name = name_of(state, step, given.as_ref().ok());
                let decided = match given {
                    Err(_)
                        if is_skipped_in_any_case(
                            state,
                            step,
                            Condition::Step(step.condition.as_ref()),
                        ) =>
                    {
                        Ok(Ok(None))
                    }
                    Ok(given) if runs => Ok(Ok(Some(given))),
                    given => given.map(|given| decide(state, given)),
                };
                let limited =
                    decided.map(|it| it.map(|given| given.map(|given| limit(state, given))));
                Decided { name, decision: limited }
            })
            .await
    }

    /// Runs, skips or fails the step according to the decision, and records its outcome.
    pub(super) async fn follow(
        &mut self,
        place: &Place,
        step: &StepSpec,
        Decided { name, decision }: Decided<'_>,
        host: &mut Host<'_>,
    ) -> Turn {
        let undecided = matches!(decision, Ok(Err(_)));
        let began = matches!(decision, Ok(Ok(_)));
        let mut end = match decision {
            Ok(Ok(None)) => StepEnd::skipped(),
            Ok(Ok(Some((given, problem)))) => {
                if let Some(problem) = problem {
                    self.warn(place, &format!("ignoring the step's `timeout-minutes`: {problem}"));
                }
                let running = v1::step_progress::Status::Running;
                if place.is_the_jobs() {
                    self.tell(place.index, &name, running, None, self.now_ms());
                } else {
                    self.say(place, &format!("##[group]{name}\n##[endgroup]"));
                }
                Box::pin(self.perform(place, &given, host)).await
            }
            Ok(Err(message)) | Err(message) => self.refused(place, FailureClass::Config, message),
        };
        end.stands = self.stands(&end);
        let mut conclusion = end.outcome;
        // As on GitHub, `continue-on-error` applies only to a step that started.
        if conclusion == Conclusion::Failure && began && step.continue_on_error.is_some() {
            // The `continue-on-error` expression may refer to the step's own outputs.
            self.state.scope.note(&step.id, &end.outputs, None);
            if self.continues(place, step).await {
                conclusion = Conclusion::Success;
            }
        }
        let before = self.state.scope.status;
        self.state.ended(&step.id, &end.outputs, end.outcome, conclusion);
        let breaks = before == Status::Success && self.state.scope.status == Status::Failure;
        Turn { name, end, conclusion, breaks, undecided }
    }

    /// Evaluates the step's `continue-on-error`. An evaluation error produces a warning and counts
    /// as false.
    pub(super) async fn continues(&mut self, place: &Place, step: &StepSpec) -> bool {
        let continues = self.state.evaluate(|state| continues(state, step)).await;
        continues.unwrap_or_else(|error| {
            self.warn(place, &format!("ignoring the step's `continue-on-error`: {error}"));
            false
        })
    }

    async fn perform(&mut self, place: &Place, given: &Given<'_>, host: &mut Host<'_>) -> StepEnd {
        let condition = Condition::Step(given.step.condition.as_ref());
        let reference = match &given.step.kind {
            StepKind::Uses { action, .. } => action.parse(),
            _ => return self.leaf(place, given, None, condition, host).await,
        };
        match reference {
            Ok(ActionReference::Native { action, .. }) if native::metadata(action).is_none() => {
                self.leaf(place, given, None, condition, host).await
            }
            Ok(reference) => {
                let done = Box::pin(self.act(place, given, &reference, host)).await;
                self.or_refused(place, done)
            }
            Err(error) => {
                self.refused(place, FailureClass::Config, format!("{error}: {}", error.hint()))
            }
        }
    }

    /// Executes a single process or built-in action, and handles cancellation and the job's
    /// timeout. If the job is cancelled, the step continues only if `condition` still holds.
    pub(super) async fn leaf(
        &mut self,
        place: &Place,
        given: &Given<'_>,
        call: Option<&Call>,
        condition: Condition<'_>,
        host: &mut Host<'_>,
    ) -> StepEnd {
        if self.ends.as_ref().is_some_and(CancellationToken::is_cancelled) {
            return end_of(Exit { cancelled: true, ..Exit::default() }, None);
        }
        let output = self.output(place.index);
        // Evaluate this in advance, because the running step borrows the state.
        let survives = |state: &JobState<'_>| {
            state.condition(condition, Status::Cancelled, &given.contexts).unwrap_or(false)
        };
        let survives_cancel = self.ends.is_none() && self.state.evaluate(survives).await;
        let cancel = CancellationToken::new();
        let lease = host.supervisor.lease();
        let mut leaving = false;
        let work = execute(&mut self.state, host, given, call, output, &cancel);
        tokio::pin!(work);
        loop {
            let ends = self.ends.as_ref().map(CancellationToken::cancelled);
            tokio::select! {
                end = &mut work => return end,
                () = self.signals.stop.cancelled(), if !leaving => {
                    leaving = true;
                    // Ignore the error. If the supervisor is gone, the step reports that.
                    let _ = lease.hurry().await;
                    cancel.cancel();
                }
                () = if_any(ends), if !cancel.is_cancelled() => cancel.cancel(),
                () = self.signals.cancel.cancelled(), if !self.clock.cancelled => {
                    self.clock.cancel(false);
                    if !survives_cancel {
                        cancel.cancel();
                    }
                }
                () = self.clock.over(), if !cancel.is_cancelled() => {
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
    pub(super) fn notice_cancel(&mut self) {
        if self.signals.cancel.is_cancelled() {
            self.clock.cancel(false);
        }
        if self.clock.is_over() {
            self.clock.cancel(true);
        }
        let is_ended = self.ends.as_ref().is_some_and(CancellationToken::is_cancelled);
        // A composite action that started after the cancellation is doing cleanup, so all of its
        // steps run.
        if is_ended || self.clock.cancelled && !self.state.scope.began_after_cancel() {
            self.state.scope.status = Status::Cancelled;
        }
    }

    /// Logs `message` and returns the failed result of a step that could not start.
    pub(super) fn refused(&self, place: &Place, class: FailureClass, message: String) -> StepEnd {
        let mut output = self.output(place.index);
        output.error(&message);
        let said = output.finish();
        StepEnd { said, ..StepEnd::failed(class, message) }
    }

    /// Converts a setup error into a failed step.
    pub(super) fn or_refused(&self, place: &Place, done: Result<StepEnd, NotHad>) -> StepEnd {
        done.unwrap_or_else(|NotHad { message, class, .. }| self.refused(place, class, message))
    }

    /// Adds a warning to the step's log and to the job's annotations.
    pub(super) fn warn(&mut self, place: &Place, message: &str) {
        let mut output = self.output(place.index);
        output.warning(message);
        self.tell_job(place.index, "", output.finish().annotations);
    }

    /// Writes a runner message to the step's log.
    pub(super) fn say(&self, place: &Place, line: &str) {
        let mut output = self.output(place.index);
        line.lines().for_each(|line| output.line(line));
        output.finish();
    }
}

/// Evaluates the step's `env` and builds its contexts. This comes before `if`, which can read
/// `env`.
pub(super) fn given<'s>(state: &JobState<'_>, step: &'s StepSpec) -> Result<Given<'s>, String> {
    let env = state.step_env(&step.env, &step.id).map_err(|error| error.to_string())?;
    let contexts = state.contexts(&env, &step.id);
    Ok(Given { step, env, contexts, timeout: None })
}

/// Evaluates the step's `if`. Returns `None` if the step is skipped.
fn decide<'s>(state: &JobState<'_>, given: Given<'s>) -> Result<Option<Given<'s>>, String> {
    let condition = Condition::Step(given.step.condition.as_ref());
    let run = state.condition(condition, state.scope.status, &given.contexts);
    Ok(run.map_err(|error| error.to_string())?.then_some(given))
}

/// Whether a step whose `env` failed to evaluate is skipped instead of failed. As on GitHub, this
/// applies only inside a composite action, when the step's condition is false.
pub(super) fn is_skipped_in_any_case(
    state: &JobState<'_>,
    step: &StepSpec,
    condition: Condition<'_>,
) -> bool {
    let env = state.step_env(&Vec::new(), &step.id).unwrap_or_default();
    let runs = state.condition(condition, state.scope.status, &state.contexts(&env, &step.id));
    state.scope.within.is_some() && matches!(runs, Ok(false))
}

/// Evaluates the timeout of a step that will run. As on GitHub, the step still runs if its
/// `timeout-minutes` is invalid, and the error is returned alongside.
fn limit<'s>(state: &JobState<'_>, given: Given<'s>) -> Limited<'s> {
    let timeout = timeout_of(state, given.step.timeout_minutes.as_ref(), &given.contexts);
    let (timeout, problem) = match timeout {
        Ok(timeout) => (timeout, None),
        Err(problem) => (None, Some(problem)),
    };
    (Given { timeout: state.scope.time_left(timeout), ..given }, problem)
}

fn continues(state: &JobState<'_>, step: &StepSpec) -> Result<bool, TextError> {
    let Some(text) = &step.continue_on_error else { return Ok(false) };
    let env = state.step_env(&step.env, &step.id).unwrap_or_default();
    // The Forgejo and Gitea runners also accept a string result.
    let takes_text = !is_expression(&text.value) || state.spec.hired.is_some();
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

pub(super) fn name_of(state: &JobState<'_>, step: &StepSpec, given: Option<&Given<'_>>) -> String {
    let named = step.name.as_ref().and_then(|name| match given {
        Some(given) => state.text(name, &given.contexts).ok(),
        None => Some(name.value.clone()),
    });
    let mut name = named.unwrap_or_else(|| match &step.kind {
        StepKind::Run { script, .. } => {
            let first = script.value.trim().lines().next().unwrap_or_default().to_owned();
            let line = Text { value: first, ..script.clone() };
            let value = given.and_then(|given| state.text(&line, &given.contexts).ok());
            format!("Run {}", value.unwrap_or(line.value))
        }
        StepKind::Uses { action, .. } => format!("Run {action}"),
        StepKind::Wait { .. } | StepKind::Cancel { .. } => step.id.clone(),
    });
    name = state.secrets.mask(&name);
    name.truncate(head(&name, STEP_NAME_BYTES_MAX).len());
    name
}

/// Evaluates a step's `timeout-minutes`.
pub(super) fn timeout_of(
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
