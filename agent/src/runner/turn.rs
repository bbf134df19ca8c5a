//! One step's turn: its `if`, its work, and what the steps after it see of it.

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

/// Longest name of a step that is shown, bytes.
const STEP_NAME_BYTES_MAX: usize = 200;

/// Longest `timeout-minutes` that is counted, minutes: a year is for ever.
const TIMEOUT_MINUTES_MAX: f64 = 525_600.0;

/// Where something runs.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// Its log stream, and its position in what the job shows.
    pub(super) index: u32,
    /// Positions of the job's step, of the step in its action, and so on.
    pub(super) path: Vec<usize>,
}

impl Place {
    /// A step of an action that runs here.
    pub(super) fn inner(&self, position: usize) -> Self {
        let path = self.path.iter().copied().chain([position]).collect();
        Self { index: self.index, path }
    }

    fn is_the_jobs(&self) -> bool {
        self.path.len() == 1
    }
}

/// How a step's turn went.
#[derive(Debug)]
pub(super) struct Turn {
    pub(super) name: String,
    pub(super) end: StepEnd,
    /// After `continue-on-error`.
    pub(super) conclusion: Conclusion,
    /// It made its list of steps fail.
    pub(super) breaks: bool,
    /// Its `if` has no value.
    pub(super) undecided: bool,
}

impl Turn {
    /// Of what nobody forgives, and whose `if` was not in doubt.
    pub(super) fn of(name: String, end: StepEnd, breaks: bool) -> Self {
        Self { name, conclusion: end.outcome, end, breaks, undecided: false }
    }
}

/// What a step's `env` and `if` have come to.
pub(super) struct Decided<'s> {
    name: String,
    /// The outer error is that of the `env`; none: it is skipped.
    decision: Result<Result<Option<Limited<'s>>, String>, String>,
}

/// What a step that runs is given, and why it has no time limit although it names one.
type Limited<'s> = (Given<'s>, Option<String>);

impl Decided<'_> {
    pub(super) const fn runs(&self) -> bool {
        matches!(self.decision, Ok(Ok(Some(_))))
    }
}

impl Job<'_> {
    /// Runs one step of the present scope, or skips it.
    pub(super) async fn turn(
        &mut self,
        place: &Place,
        step: &StepSpec,
        host: &mut Host<'_>,
    ) -> Turn {
        let decided = self.decide(step, false).await;
        self.follow(place, step, decided, host).await
    }

    /// Asks whether the step runs, and with what. `was_to_run`: its `if` has said so, which stands but for a cancel.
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

    /// Does as it was decided.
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
        // As on GitHub, only a step that began is forgiven.
        if conclusion == Conclusion::Failure && began && step.continue_on_error.is_some() {
            // It may ask for its own outputs.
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

    /// Whether the step's failure is to be ignored; not where that cannot be told.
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

    /// Executes what is one process, or one built-in action. After a cancel it goes on where
    /// `condition` says so.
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
        // Asked before it runs: while it does, its state is in use.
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
                    // If it is gone, the work says so.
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
                    // The job's own time, or the window after a cancel.
                    if self.clock.cancelled || !survives_cancel {
                        cancel.cancel();
                    }
                    self.clock.cancel(true);
                }
            }
        }
    }

    /// From now on, conditions see that the job is cancelled.
    pub(super) fn notice_cancel(&mut self) {
        if self.signals.cancel.is_cancelled() {
            self.clock.cancel(false);
        }
        if self.clock.is_over() {
            self.clock.cancel(true);
        }
        let is_ended = self.ends.as_ref().is_some_and(CancellationToken::is_cancelled);
        // An action that was begun for a cancelled job, to clean up, does all its steps.
        if is_ended || self.clock.cancelled && !self.state.scope.began_after_cancel() {
            self.state.scope.status = Status::Cancelled;
        }
    }

    /// The end of what could not begin.
    pub(super) fn refused(&self, place: &Place, class: FailureClass, message: String) -> StepEnd {
        let mut output = self.output(place.index);
        output.error(&message);
        let said = output.finish();
        StepEnd { said, ..StepEnd::failed(class, message) }
    }

    /// The end of what may not have begun.
    pub(super) fn or_refused(&self, place: &Place, done: Result<StepEnd, NotHad>) -> StepEnd {
        done.unwrap_or_else(|NotHad { message, class, .. }| self.refused(place, class, message))
    }

    /// Warns of something that nothing fails by.
    pub(super) fn warn(&mut self, place: &Place, message: &str) {
        let mut output = self.output(place.index);
        output.warning(message);
        self.tell_job(place.index, "", output.finish().annotations);
    }

    /// Writes a line of the runner's own.
    pub(super) fn say(&self, place: &Place, line: &str) {
        let mut output = self.output(place.index);
        line.lines().for_each(|line| output.line(line));
        output.finish();
    }
}

/// Evaluates what the step is given, before its `if`, which sees its `env`.
pub(super) fn given<'s>(state: &JobState<'_>, step: &'s StepSpec) -> Result<Given<'s>, String> {
    let env = state.step_env(&step.env, &step.id).map_err(|error| error.to_string())?;
    let contexts = state.contexts(&env, &step.id);
    Ok(Given { step, env, contexts, timeout: None })
}

/// Asks the step's `if`. None: it does not run.
fn decide<'s>(state: &JobState<'_>, given: Given<'s>) -> Result<Option<Given<'s>>, String> {
    let condition = Condition::Step(given.step.condition.as_ref());
    let run = state.condition(condition, state.scope.status, &given.contexts);
    Ok(run.map_err(|error| error.to_string())?.then_some(given))
}

/// Of a step whose `env` has no value. As on GitHub that fails an action only if the step is to run, and a job always.
pub(super) fn is_skipped_in_any_case(
    state: &JobState<'_>,
    step: &StepSpec,
    condition: Condition<'_>,
) -> bool {
    let env = state.step_env(&Vec::new(), &step.id).unwrap_or_default();
    let runs = state.condition(condition, state.scope.status, &state.contexts(&env, &step.id));
    state.scope.within.is_some() && matches!(runs, Ok(false))
}

/// Adds the time limit of a step that runs, and says why that has no value. As on GitHub the step runs
/// then all the same.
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
    // The runners of Forgejo and Gitea take a text, too.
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

/// A step's own `timeout-minutes`.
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
        // GitHub takes 0 as none.
        Some(0.0) => Ok(None),
        _ => Err(state
            .error(
                text,
                &format!("expected a positive number of minutes, found `{}`", value.to_text()),
            )
            .to_string()),
    }
}
