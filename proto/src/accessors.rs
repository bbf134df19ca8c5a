//! Values that are derived from the fields of a message, for both text and JSON output.

use steading_model::{Principal, Space};

use crate::v1;

impl v1::Run {
    /// The time from which the run's duration is measured: its creation, or its latest retry.
    pub fn began_ms(&self) -> u64 {
        self.created_ms.max(self.retried_ms)
    }

    /// `running`, `cancelling`, or the run's conclusion.
    pub fn state_name(&self) -> &'static str {
        match self.conclusion().to_model() {
            Some(conclusion) => conclusion.as_str(),
            None if self.cancelling => "cancelling",
            None => "running",
        }
    }

    /// The run's trust level. `None` for a run of 0.1.0.
    pub fn trust_name(&self) -> Option<String> {
        self.trust().to_model().map(|trust| trust.to_string())
    }

    /// The URL of the forge's job, if the run served that job as a self-hosted runner.
    pub fn link(&self) -> Option<&str> {
        (self.principal == Principal::bridge().as_str()).then_some(&self.file)
    }
}

impl v1::Job {
    /// Whether the job failed. A timeout counts as a failure, although its conclusion is
    /// `cancelled`, as on GitHub.
    pub fn has_failed(&self) -> bool {
        let has_timed_out = self.failure_class() == v1::FailureClass::Timeout;
        self.conclusion() == v1::Conclusion::Failure
            || self.conclusion() == v1::Conclusion::Cancelled && has_timed_out
    }

    /// Whether the job failed with `continue-on-error`, so that the failure does not fail the run.
    pub fn is_allowed_failure(&self) -> bool {
        self.continue_on_error && self.conclusion() == v1::Conclusion::Failure
    }

    /// The job's failure class in lowercase, such as `user` or `timeout`.
    pub fn failure_class_name(&self) -> &'static str {
        self.failure_class().to_model().map_or("unspecified", |class| class.as_str())
    }
}

impl v1::AgentInfo {
    /// The agent's state in lowercase, such as `ready`.
    pub fn state_name(&self) -> &'static str {
        use v1::agent_info::State;
        match self.state() {
            State::Unspecified => "unknown",
            State::Ready => "ready",
            State::Cordoned => "cordoned",
            State::Draining => "draining",
            State::Drained => "drained",
            State::Leaving => "leaving",
            State::Gone => "gone",
            State::Removed => "removed",
        }
    }

    /// `spot` or `on-demand`.
    pub fn provisioning_name(&self) -> &'static str {
        if self.spot { "spot" } else { "on-demand" }
    }
}

impl v1::Project {
    /// The cache namespace of the project's blobs.
    pub fn space(&self) -> Space {
        Space::from_number(self.number)
    }

    /// The value of the `--forks` setting.
    pub fn forks_name(&self) -> &'static str {
        if self.forks_off { "off" } else { "ask" }
    }

    /// The value of the `--own-results` setting.
    pub fn own_results_name(&self) -> &'static str {
        if self.own_apart { "apart" } else { "shared" }
    }
}
