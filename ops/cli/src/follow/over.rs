//! What following a run has come to.

use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;

use super::view::View;
use crate::exit::Ended;
use crate::summary::Left;

/// How a run is followed.
#[derive(Debug)]
pub struct Options {
    /// Stream whole logs.
    pub verbose: bool,
    /// What INT and TERM do: cancel the run, or only stop following it.
    pub cancel_on_signal: bool,
    /// What commands about the run end with, as ` --data-dir state run-7`.
    pub asked: String,
    /// A program waits for the end, and is told what the run left.
    pub json: bool,
}

/// A run that has been followed as far as it goes.
#[derive(Debug)]
pub struct Over {
    pub view: View,
    /// This process was asked to stop.
    pub interrupted: bool,
    /// Asked twice, or the run did not end in time, or the farm stayed away: not everything is known to be gone.
    pub abandoned: bool,
    pub options: Options,
    pub left: Left,
}

impl Over {
    /// What the exit code says.
    pub fn ended(&self) -> Ended {
        if self.interrupted {
            return Ended::Interrupted;
        }
        match self.view.run().conclusion().to_model() {
            Some(Conclusion::Success) => Ended::Success,
            None => Ended::FarmFailed,
            _ if self.is_the_farms_fault() => Ended::FarmFailed,
            _ => Ended::RunFailed,
        }
    }

    /// Whether each job that failed the run was lost, or lacked what the farm should have had.
    fn is_the_farms_fault(&self) -> bool {
        let failed = self
            .view
            .jobs()
            .filter(|job| job.conclusion() == v1::Conclusion::Failure && !job.continue_on_error);
        let mut classes = failed.map(|job| job.failure_class().to_model()).peekable();
        classes.peek().is_some()
            && classes.all(|class| class.is_some_and(FailureClass::is_infrastructure))
    }
}
