//! The options for following a run, and the result of following it.

use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;

use super::run_state::RunState;
use crate::progress::run_summary::RunDetails;
use crate::ui::exit::Outcome;

/// Options for following a run.
#[derive(Debug)]
pub struct FollowOptions {
    /// Whether to stream the full logs.
    pub verbose: bool,
    /// Whether SIGINT and SIGTERM cancel the run. Otherwise they only stop following the run.
    pub cancel_on_signal: bool,
    /// Arguments that select this run in suggested commands, such as ` --data-dir state run-7`.
    pub run_args: String,
    /// Whether `--json` was passed. The JSON summary includes the artifact list, so that request
    /// gets a longer timeout.
    pub json: bool,
}

/// The last known state of a run after following has stopped.
#[derive(Debug)]
pub struct FollowResult {
    pub view: RunState,
    /// True if this process received a signal.
    pub interrupted: bool,
    /// True if following stopped before the run finished: after a second signal, a cancellation
    /// timeout or a farm outage. Jobs may still be running.
    pub abandoned: bool,
    pub options: FollowOptions,
    pub details: RunDetails,
}

impl FollowResult {
    /// The outcome that determines the exit code.
    pub fn outcome(&self) -> Outcome {
        if self.interrupted {
            return Outcome::Interrupted;
        }
        match self.view.run().conclusion().to_model() {
            Some(Conclusion::Success) => Outcome::Success,
            None => Outcome::FarmFailed,
            _ if self.is_infrastructure_failure() => Outcome::FarmFailed,
            _ => Outcome::RunFailed,
        }
    }

    /// Whether every job that failed the run had an infrastructure failure.
    fn is_infrastructure_failure(&self) -> bool {
        let failed = self
            .view
            .jobs()
            .filter(|job| job.conclusion() == v1::Conclusion::Failure && !job.continue_on_error);
        let mut classes = failed.map(|job| job.failure_class().to_model()).peekable();
        classes.peek().is_some()
            && classes.all(|class| class.is_some_and(FailureClass::is_infrastructure))
    }
}
