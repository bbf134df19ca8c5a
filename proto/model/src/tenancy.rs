//! Types for isolating projects and runs: permissions, trust levels and cache namespaces.

use std::fmt;

use crate::codec::variants;
use crate::ids::ProjectId;

/// Prefix added to every label of an untrusted run's jobs, and to the labels of agents that accept
/// such jobs.
pub const UNTRUSTED_LABEL_PREFIX: &str = "foreign/";

/// Strips the untrusted prefix, giving the label as it is written in workflows.
pub fn plain_label(label: &str) -> &str {
    label.strip_prefix(UNTRUSTED_LABEL_PREFIX).unwrap_or(label)
}

/// Whether a pool's agents accept only untrusted jobs. Such pools are named `foreign` or
/// `NAME-foreign`.
pub fn is_untrusted_pool(pool: &str) -> bool {
    pool.rsplit('-').next() == Some("foreign")
}

/// The trust levels of the jobs that an agent accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedJobs {
    /// Jobs of trusted and regular runs.
    Ordinary,
    /// Jobs of untrusted runs.
    Untrusted,
    Both,
}

impl AcceptedJobs {
    /// The labels that an agent advertises, given its unprefixed labels.
    pub fn labels(self, plain: Vec<String>) -> Vec<String> {
        let foreign = plain.iter().map(|label| format!("{UNTRUSTED_LABEL_PREFIX}{label}"));
        match self {
            Self::Ordinary => plain,
            Self::Untrusted => foreign.collect(),
            Self::Both => plain.iter().cloned().chain(foreign).collect(),
        }
    }
}

/// A permission in a project. Each permission includes the preceding ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// View runs, logs, artifacts and blobs.
    Read,
    /// Submit, cancel and retry runs.
    Run,
    /// Change the project's grants, secrets, variables and trusted refs.
    Manage,
}

variants! { Right { 0 = Read, 1 = Run, 2 = Manage } }

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Run => "run",
            Self::Manage => "manage",
        })
    }
}

/// The trust level of the code that a run executes. The submitter's options can lower the level but
/// never raise it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// Untrusted: a pull request from a fork or from Dependabot.
    Foreign,
    /// Regular: code from anyone with the `run` permission in the project.
    Own,
    /// Trusted: code from one of the project's trusted refs. Either a forge or a client with the
    /// `vouch` permission has confirmed that the code is on that ref.
    Trusted,
}

variants! { Trust { 0 = Foreign, 1 = Own, 2 = Trusted } }

impl fmt::Display for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Foreign => "foreign",
            Self::Own => "own",
            Self::Trusted => "trusted",
        })
    }
}

/// A project's cache namespace for blobs and action results. A digest gives no access to data in
/// another namespace.
///
/// The text form is `@7`, where 7 is the project's number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Space(u64);

impl Space {
    /// The namespace `@0`. It holds the data of release 0.1.0, which had no projects, and a
    /// client's own local data.
    pub const UNDIVIDED: Self = Self(0);

    /// Converts the number used in protocol messages, where 0 means no project.
    pub const fn from_number(number: u64) -> Self {
        Self(number)
    }

    pub const fn number(self) -> u64 {
        self.0
    }

    /// The project that owns this namespace, or `None` for `UNDIVIDED`.
    pub const fn project(self) -> Option<ProjectId> {
        if self.0 == 0 { None } else { Some(ProjectId::from_counter(self.0)) }
    }

    /// Parses the canonical text form, such as `@7`.
    pub fn parse(text: &str) -> Option<Self> {
        let space = Self(text.strip_prefix('@')?.parse().ok()?);
        (space.to_string() == text).then_some(space)
    }
}

impl From<ProjectId> for Space {
    fn from(project: ProjectId) -> Self {
        Self(project.counter())
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}
