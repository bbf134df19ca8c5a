//! Job attempts, their resource requirements and their outcomes.

use std::fmt;
use std::str::FromStr;

use crate::codec::{record, variants};
use crate::ids::JobId;

/// One attempt of a job, which is the unit of work that an agent leases. It is a separate type from
/// the job ID so that it can later cover standalone actions too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Work {
    pub job: JobId,
    /// The attempt number, starting at 1. Every kind of retry increments it.
    pub attempt: u32,
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.job, self.attempt)
    }
}

record! { Work { job, attempt } }

/// The final result of a step, job or run, with the same values as in GitHub Actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Conclusion {
    Success,
    Failure,
    Cancelled,
    Skipped,
}

variants! { Conclusion { 0 = Success, 1 = Failure, 2 = Cancelled, 3 = Skipped } }

impl Conclusion {
    /// The name used in expressions and in `--json` output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failure => "failure",
            Self::Cancelled => "cancelled",
            Self::Skipped => "skipped",
        }
    }
}

impl fmt::Display for Conclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The string is not `success`, `failure`, `cancelled` or `skipped`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown conclusion `{0}`: expected success, failure, cancelled or skipped")]
pub struct ParseConclusionError(String);

impl FromStr for Conclusion {
    type Err = ParseConclusionError;

    fn from_str(text: &str) -> Result<Self, ParseConclusionError> {
        match text {
            "success" => Ok(Self::Success),
            "failure" => Ok(Self::Failure),
            "cancelled" => Ok(Self::Cancelled),
            "skipped" => Ok(Self::Skipped),
            _ => Err(ParseConclusionError(text.to_owned())),
        }
    }
}

/// The reason why an attempt did not succeed. The class determines whether the job is retried, and
/// which retry budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FailureClass {
    /// One of the user's steps failed.
    User,
    /// The job or one of its steps timed out.
    Timeout,
    /// The job was cancelled by a user or because a sibling job failed.
    Cancelled,
    /// The agent died, or was unreachable until its lease expired.
    AgentLost,
    /// The agent's machine was reclaimed after a preemption notice.
    Preempted,
    /// The job's container image could not be pulled.
    ImagePull,
    /// Data that the job needs could not be fetched or uploaded.
    Cache,
    /// The job requires something that the agent does not support.
    Config,
    /// The job exceeded its memory limit.
    Oom,
}

variants! { FailureClass {
    0 = User, 1 = Timeout, 2 = Cancelled, 3 = AgentLost, 4 = Preempted,
    5 = ImagePull, 6 = Cache, 7 = Config, 8 = Oom,
} }

impl FailureClass {
    /// Whether the farm retries the job automatically, without using the job's own `retry` count.
    pub const fn is_infrastructure(self) -> bool {
        match self {
            Self::AgentLost | Self::Preempted | Self::ImagePull | Self::Cache => true,
            Self::User | Self::Timeout | Self::Cancelled | Self::Config | Self::Oom => false,
        }
    }

    /// Whether the failure may be the agent's fault.
    pub fn may_be_agent_fault(self) -> bool {
        self.is_infrastructure() && self != Self::Preempted
    }

    /// A description for users. `Cache` is described as a failed fetch or upload, because the class
    /// also covers a failed download of a third-party action.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Cache => "fetch or upload error",
            other => other.as_str(),
        }
    }

    /// The name used in messages and JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Timeout => "timeout",
            Self::Cancelled => "cancelled",
            Self::AgentLost => "agent_lost",
            Self::Preempted => "preempted",
            Self::ImagePull => "image_pull",
            Self::Cache => "cache",
            Self::Config => "config",
            Self::Oom => "oom",
        }
    }
}

impl fmt::Display for FailureClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Whether a pool's machines are on-demand or preemptible spot machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Provisioning {
    #[default]
    OnDemand,
    Spot,
}

variants! { Provisioning { 0 = OnDemand, 1 = Spot } }

/// A job's preference for spot machines. A job without a preference runs on any machine with
/// capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Spot {
    /// Use a spot machine if one has capacity, and otherwise any machine.
    Prefer,
    /// Use only spot machines.
    Only,
    /// Never use spot machines.
    Never,
}

variants! { Spot { 0 = Prefer, 1 = Only, 2 = Never } }

impl Spot {
    /// The value of `x-steading.spot` in a workflow.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Prefer => "prefer",
            Self::Only => "only",
            Self::Never => "never",
        }
    }

    /// Whether a job with this preference can run on a machine with the given provisioning.
    pub const fn admits(self, provisioning: Provisioning) -> bool {
        match (self, provisioning) {
            (Self::Prefer, _)
            | (Self::Only, Provisioning::Spot)
            | (Self::Never, Provisioning::OnDemand) => true,
            (Self::Only, Provisioning::OnDemand) | (Self::Never, Provisioning::Spot) => false,
        }
    }
}

/// An amount of CPU and memory, used for both a job's request and an agent's capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Resources {
    /// CPU in thousandths of a core.
    pub cpu_milli: u32,
    pub memory_mib: u32,
}

record! { Resources { cpu_milli, memory_mib } }

impl Resources {
    /// Whether `self` fits within `capacity` in every dimension.
    pub const fn fits(self, capacity: Self) -> bool {
        self.cpu_milli <= capacity.cpu_milli && self.memory_mib <= capacity.memory_mib
    }

    /// Adds each dimension, saturating on overflow.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory_mib: self.memory_mib.saturating_add(other.memory_mib),
        }
    }

    /// The maximum of each dimension.
    #[must_use]
    pub fn max_each(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.max(other.cpu_milli),
            memory_mib: self.memory_mib.max(other.memory_mib),
        }
    }

    /// Subtracts each dimension, saturating at zero.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory_mib: self.memory_mib.saturating_sub(other.memory_mib),
        }
    }
}

/// The step counts of an attempt, which let summaries avoid reading the attempt's result blob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepCounts {
    /// Steps that were executed, whether or not they are cacheable.
    pub executed: u32,
    /// Steps whose result came from the cache.
    pub cached: u32,
    /// Steps that were skipped because their `if` was false.
    pub skipped: u32,
    /// Executed steps that have cache settings.
    pub cacheable_executed: u32,
}

record! { StepCounts { executed, cached, skipped, cacheable_executed } }

impl StepCounts {
    /// Adds each count, saturating on overflow.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            executed: self.executed.saturating_add(other.executed),
            cached: self.cached.saturating_add(other.cached),
            skipped: self.skipped.saturating_add(other.skipped),
            cacheable_executed: self.cacheable_executed.saturating_add(other.cacheable_executed),
        }
    }
}
