//! Result types for steps and jobs, and the conversion of a process exit into a step result.

use std::collections::BTreeMap;
use std::time::Duration;

use steading_base::now_ms;
use steading_model::limits::STAGES_FROM;
use steading_model::{Conclusion, FailureClass, StepCounts, format_duration_ms};
use steading_proto::v1;
use steading_workflow::expression::Status;
use steading_workflow::job::{JobResult, StepResult};

use super::output::CommandResults;
use crate::process::Exit;
use crate::process::SideEffects;

/// The result of one step.
#[derive(Debug)]
pub(super) struct StepEnd {
    /// The result before applying `continue-on-error`.
    pub(super) outcome: Conclusion,
    /// Outputs in the order they were written. The last value for a name wins.
    pub(super) outputs: Vec<(String, String)>,
    pub(super) exit: Option<Exit>,
    /// See [`StepResult::failed_at`].
    pub(super) failed_at: Option<u64>,
    /// True if the step failed through its own fault, before any stop signal or shutdown notice.
    pub(super) is_own_failure: bool,
    /// One-line explanation for users. May be empty.
    pub(super) message: String,
    /// The step's own process failed with an exit code, and `message` reports only that code.
    pub(super) is_plain_exit: bool,
    pub(super) class: Option<FailureClass>,
    pub(super) cached: bool,
    pub(super) hit: Option<steading_workflow::job::CacheHitInfo>,
    pub(super) action: String,
    pub(super) undeclared: Vec<String>,
    pub(super) command_results: CommandResults,
    pub(super) summary: String,
    /// State that the action saved for its later stages.
    pub(super) state: Vec<(String, String)>,
    /// True if the supervisor was lost, so the job cannot continue.
    pub(super) lost: bool,
}

/// The result of executing a step. `Ok` includes the contents of the step's command files, and
/// `Err` is a failure without any.
pub(super) type Executed = Result<(StepEnd, SideEffects), StepEnd>;

impl StepEnd {
    /// Sets the message to `words` if the step succeeded.
    pub(super) fn with_success_message(mut self, words: Option<String>) -> Self {
        if let Some(words) = words.filter(|_| self.outcome == Conclusion::Success) {
            self.message = words;
        }
        self
    }

    /// Creates a result that has no process exit status.
    pub(super) fn new(outcome: Conclusion, message: impl Into<String>) -> Self {
        Self {
            outcome,
            outputs: Vec::new(),
            exit: None,
            failed_at: None,
            is_own_failure: false,
            message: message.into(),
            is_plain_exit: false,
            class: (outcome == Conclusion::Failure).then_some(FailureClass::User),
            cached: false,
            hit: None,
            action: String::new(),
            undeclared: Vec::new(),
            command_results: CommandResults::default(),
            summary: String::new(),
            state: Vec::new(),
            lost: false,
        }
    }

    pub(super) fn success() -> Self {
        Self::new(Conclusion::Success, "")
    }

    pub(super) fn skipped() -> Self {
        Self::new(Conclusion::Skipped, "")
    }

    /// A failure caused by the step itself.
    pub(super) fn failure(message: impl Into<String>) -> Self {
        Self::new(Conclusion::Failure, message)
    }

    pub(super) fn failed(class: FailureClass, message: impl Into<String>) -> Self {
        Self { class: Some(class), ..Self::failure(message) }
    }

    /// A failure that leaves the job's supervisor unusable.
    pub(super) fn lost(why: impl ToString) -> Self {
        Self { lost: true, ..Self::failed(FailureClass::AgentLost, why.to_string()) }
    }

    /// Prefixes the message with the operation that failed.
    pub(super) fn context(self, operation: &str) -> Self {
        Self { message: format!("{operation}: {}", self.message), is_plain_exit: false, ..self }
    }

    pub(super) fn fail(&mut self, message: String) {
        if self.outcome != Conclusion::Failure {
            self.outcome = Conclusion::Failure;
            self.class = Some(FailureClass::User);
            self.message = message;
        }
    }
}

/// The result of one job attempt on this agent.
#[derive(Debug)]
pub struct JobEnd {
    pub result: JobResult,
    pub conclusion: Conclusion,
    pub class: Option<FailureClass>,
    pub counts: StepCounts,
    /// One-line explanation for users.
    pub message: String,
    /// True if the job's supervisor is no longer usable.
    pub lost: bool,
    /// True if the conclusion was already decided when the agent stopped the job
    /// ([`crate::runner::Signals::stop`]), or if no stop occurred. It is decided once all steps
    /// have run, a step has failed, or the job has timed out.
    pub is_settled: bool,
    /// For a failed job, the environment of its steps, without secrets. PATH contains only the
    /// entries that steps added.
    pub variables: BTreeMap<String, String>,
    /// The job's memory usage, if it failed only because it shared the agent's memory.
    pub evicted_at_mib: Option<u32>,
}

impl JobEnd {
    pub(crate) fn empty() -> Self {
        Self {
            result: JobResult::default(),
            conclusion: Conclusion::Success,
            class: None,
            counts: StepCounts::default(),
            message: String::new(),
            lost: false,
            is_settled: false,
            variables: BTreeMap::new(),
            evicted_at_mib: None,
        }
    }

    pub(crate) fn failed(class: FailureClass, message: String) -> Self {
        Self { class: Some(class), message, conclusion: Conclusion::Failure, ..Self::empty() }
    }

    /// An infrastructure failure that leaves the supervisor unusable.
    pub(crate) fn lost(message: String) -> Self {
        Self { lost: true, ..Self::failed(FailureClass::AgentLost, message) }
    }

    /// Builds the result entry for a step that was still running when the job ended with this
    /// result.
    pub(crate) fn interrupted_step_result(&self, running: &v1::StepProgress) -> StepResult {
        StepResult {
            name: running.name.clone(),
            outcome: self.conclusion.as_str().to_owned(),
            conclusion: self.conclusion.as_str().to_owned(),
            index: running.index,
            message: self.message.clone(),
            started_ms: running.started_ms,
            finished_ms: now_ms(),
            ..StepResult::default()
        }
    }

    /// Whether all `steps` top-level steps finished without being interrupted. An interrupted job
    /// has no valid result.
    pub(crate) fn ran_to_completion(&self, steps: usize) -> bool {
        let own = || self.result.steps.iter().filter(|step| step.index < STAGES_FROM);
        // A background step that a later step cancelled has a successful conclusion, and does not
        // count as interrupted.
        let is_cut = |step: &StepResult| {
            [&step.outcome, &step.conclusion].iter().all(|it| *it == Conclusion::Cancelled.as_str())
        };
        self.conclusion != Conclusion::Cancelled && own().count() == steps && !own().any(is_cut)
    }
}

/// Maps the final status of a job's steps to its conclusion and failure class.
pub(super) fn conclusion_of(status: Status) -> (Conclusion, Option<FailureClass>) {
    match status {
        Status::Success => (Conclusion::Success, None),
        Status::Failure => (Conclusion::Failure, Some(FailureClass::User)),
        Status::Cancelled => (Conclusion::Cancelled, Some(FailureClass::Cancelled)),
    }
}

/// Converts a timeout to minutes for display. It is rounded to three decimals, because a nested
/// step gets the remainder of its parent's timeout.
pub(super) fn minutes(timeout: Option<Duration>) -> f64 {
    timeout.map_or(0.0, |timeout| (timeout.as_secs_f64() / 0.06).round() / 1_000.0)
}

/// The outcome message of a job that exceeded its `timeout-minutes`.
pub(super) fn job_timed_out(timeout_ms: u64) -> String {
    let duration = format_duration_ms(timeout_ms);
    let minutes = timeout_ms as f64 / 60_000.0;
    format!("job timed out after {duration} (`timeout-minutes: {minutes}`)")
}

/// Converts a process exit into a step result.
pub(super) fn result_of_exit(exit: Exit, timeout: Option<Duration>) -> StepEnd {
    let mut end = if exit.succeeded() {
        StepEnd::success()
    } else if exit.timed_out {
        let minutes = minutes(timeout);
        StepEnd::failed(FailureClass::Timeout, format!("timed out after {minutes} minutes"))
    } else if exit.cancelled {
        StepEnd::new(Conclusion::Cancelled, "cancelled")
    } else if exit.fenced {
        StepEnd::lost("killed because the job's lease expired and was not renewed in time")
    } else if let Some(kill) = exit.out_of_memory {
        StepEnd::failed(FailureClass::Oom, kill.to_string())
    } else {
        match (exit.code, exit.signal) {
            (Some(code), _) => {
                StepEnd { is_plain_exit: true, ..StepEnd::failure(format!("exit code {code}")) }
            }
            (None, Some(signal)) => StepEnd::failure(format!("killed by {}", signal_name(signal))),
            (None, None) => StepEnd::failure("the process ended without an exit code"),
        }
    };
    end.exit = Some(exit);
    end
}

fn signal_name(number: i32) -> String {
    match nix::sys::signal::Signal::try_from(number) {
        Ok(signal) => format!("{signal} (signal {number})"),
        Err(_) => format!("signal {number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_timeout_message_names_the_duration_and_the_setting() {
        assert_eq!(job_timed_out(3_000), "job timed out after 3.0s (`timeout-minutes: 0.05`)");
        assert_eq!(job_timed_out(1_800_000), "job timed out after 30m00s (`timeout-minutes: 30`)");
    }

    #[test]
    fn exit_code_of_a_helper_process_is_not_a_plain_exit() {
        let end = result_of_exit(Exit { code: Some(2), ..Exit::default() }, None);
        assert_eq!((&*end.message, end.is_plain_exit), ("exit code 2", true));
        let end = end.context("git fetch");
        assert_eq!((&*end.message, end.is_plain_exit), ("git fetch: exit code 2", false));
    }

    #[test]
    fn a_job_whose_last_step_was_stopped_has_no_result() {
        // Each case lists the recorded outcomes of a job with three steps.
        for (outcomes, whole) in [
            (&["success", "skipped", "success"][..], true),
            (&["success", "success", "cancelled"], false),
            (&["success", "success"], false),
            (&[], false),
        ] {
            let mut end = JobEnd::empty();
            for (index, outcome) in outcomes.iter().enumerate() {
                let step = serde_json::json!({
                    "id": "", "name": "", "outcome": outcome, "conclusion": outcome, "index": index,
                });
                end.result.steps.push(serde_json::from_value(step).unwrap());
            }
            assert_eq!(end.ran_to_completion(3), whole, "{outcomes:?}");
        }
    }
}
