//! What somebody may do in a project, and how far a run of it is believed.

use std::fmt;

use crate::codec::variants;
use crate::ids::ProjectId;

/// Before each label of a foreign run's job, and of an agent that takes such jobs.
pub const FOREIGN_PREFIX: &str = "foreign/";

/// The label as workflows and people write it.
pub fn plain_label(label: &str) -> &str {
    label.strip_prefix(FOREIGN_PREFIX).unwrap_or(label)
}

/// Whether agents that joined for this pool take nothing but strangers' jobs: `foreign`, `NAME-foreign`.
pub fn is_foreign_pool(pool: &str) -> bool {
    pool.rsplit('-').next() == Some("foreign")
}

/// Whose jobs an agent takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    /// Those of trusted and own runs.
    Ordinary,
    /// Those of foreign runs.
    Foreign,
    Both,
}

impl Takes {
    /// What it announces of the labels that it has.
    pub fn labels(self, plain: Vec<String>) -> Vec<String> {
        let foreign = plain.iter().map(|label| format!("{FOREIGN_PREFIX}{label}"));
        match self {
            Self::Ordinary => plain,
            Self::Foreign => foreign.collect(),
            Self::Both => plain.iter().cloned().chain(foreign).collect(),
        }
    }
}

/// What a grant allows. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// To see runs, logs, artifacts and blobs.
    Read,
    /// To submit, cancel and retry runs.
    Run,
    /// To change the project's grants, secrets, variables and trusted refs.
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

/// Whose code a run executes. A caller's words can lower it, never raise it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// A stranger's: a pull request of a fork, or of Dependabot.
    Foreign,
    /// That of anybody who may run something in the project.
    Own,
    /// That of a trusted ref, as somebody says whose word counts.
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

/// Whose blobs and results of actions: a project's. A digest opens nothing in another space.
///
/// Written `@7`, by the project's number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Space(u64);

impl Space {
    /// `@0`: where everybody's lay before the farm had projects, and where a client keeps its own.
    pub const UNDIVIDED: Self = Self(0);

    /// As messages have it: 0 where there is no project.
    pub const fn from_number(number: u64) -> Self {
        Self(number)
    }

    pub const fn number(self) -> u64 {
        self.0
    }

    /// None for the undivided one.
    pub const fn project(self) -> Option<ProjectId> {
        if self.0 == 0 { None } else { Some(ProjectId::from_counter(self.0)) }
    }

    /// Reads the one spelling that it is written in.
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
