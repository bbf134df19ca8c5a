//! Row types for projects, and the project data that proposals carry.
//!
//! A scope is the part of a project's cache that a run writes to. In the project with ID 7, trusted
//! runs write to the scope `@7`. Any other run's scope is named after the run's trust level and a
//! hash of its ref: `@7/own-HASH` for a regular run, or `@7/foreign-HASH` for an untrusted run. A
//! name without the trust level, such as `@7/REF`, would be unsafe, because the submitter chooses
//! the ref. A fork's branch `topic` must not reach the cache of the project's branch `topic`.
//!
//! Untrusted runs get one scope per pull request number rather than per branch, because many forks
//! use the same branch names.

use steading_model::codec::{record, variants};
use steading_model::limits::QUEUED_JOBS_DEFAULT;
use steading_model::{Principal, ProjectId, ProjectName, Right, Timestamp, Trust};

/// The unit of tenancy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// What its blobs and scopes are named by, for a name can be taken again.
    pub id: ProjectId,
    pub name: ProjectName,
    /// `OWNER/NAME` in lower case. Each belongs to one project.
    pub repositories: Vec<String>,
    /// Full refs, in which `*` stands for anything.
    pub trusted_refs: Vec<String>,
    /// Foreign runs are refused.
    pub forks_off: bool,
    pub limits: Limits,
    pub created: Timestamp,
    /// Somebody set something of it: it does not give way to new ones.
    pub configured: bool,
    /// Nobody has a right in it any more. The row goes with its last run.
    pub removed: bool,
    /// Own runs write nothing that trusted runs read.
    pub own_apart: bool,
}

record! { Project {
    id, name, repositories, trusted_refs, forks_off, limits, created, configured, removed, own_apart,
} }

impl Project {
    /// How proposals name it.
    pub fn key(&self) -> ProjectKey {
        ProjectKey { id: self.id, name: self.name.clone() }
    }
}

/// Names a project, and not the next one of its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProjectKey {
    pub id: ProjectId,
    pub name: ProjectName,
}

record! { ProjectKey { id, name } }

/// How much of the farm a project may have. 0: none was set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Jobs that hold a lease at once. Those of foreign runs count apart, here and below: a stranger
    /// shuts out nobody but strangers.
    pub slots: u32,
    /// Jobs that wait, beyond which no run is admitted.
    pub queued: u32,
    /// Request ids that are remembered, each for a day.
    pub requests: u32,
    /// Runs that are kept after their end.
    pub kept: u32,
}

record! { Limits { slots, queued, requests, kept } }

impl Limits {
    /// The limit of queued jobs that is in force.
    pub const fn queued_max(&self) -> u32 {
        if self.queued == 0 { QUEUED_JOBS_DEFAULT } else { self.queued }
    }
}

/// What is to be otherwise in a project; the rest stays.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectChange {
    pub repositories: Option<Vec<String>>,
    pub trusted_refs: Option<Vec<String>>,
    pub forks_off: Option<bool>,
    pub slots: Option<u32>,
    pub queued: Option<u32>,
    pub requests: Option<u32>,
    pub kept: Option<u32>,
    pub own_apart: Option<bool>,
}

record! { ProjectChange {
    repositories, trusted_refs, forks_off, slots, queued, requests, kept, own_apart,
} }

/// Stands for every name, and for every project.
pub const ANY: &str = "*";

/// The project of a run that names none.
pub const PROJECT_DEFAULT: &str = "default";

/// Names a grant: principal and project, of which each may be [`ANY`].
pub type GrantKey = (String, String);

/// What somebody may do in a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    pub right: Right,
    /// Their word on a run's ref and commit counts.
    pub vouch: bool,
}

record! { Rights { right, vouch } }

/// Rights that somebody gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub rights: Rights,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Grant { rights, by, at } }

/// Which context of a workflow a value is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueKind {
    Secret,
    Variable,
}

variants! { ValueKind { 0 = Secret, 1 = Variable } }

/// Names a secret or variable. The name is in upper case.
pub(crate) type ValueKey = (ProjectId, ValueKind, String);

/// A secret or variable as it is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewValue {
    /// A variable's text; of a secret what the coordinators sealed.
    pub bytes: Vec<u8>,
    /// For trusted runs alone.
    pub trusted_only: bool,
    /// Whether a step that is given this secret is safe to repeat.
    pub repeatable: bool,
}

record! { NewValue { bytes, trusted_only; repeatable } }

/// A secret or variable of a project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub definition: NewValue,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Value { definition, by, at } }

/// What an agent wrote into the cache from a time on is not believed, in any project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    pub since: Timestamp,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Quarantine { since, by, at } }

/// Whose a run is, and how far it is believed. Decided once, when it is admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenancy {
    pub project: ProjectId,
    pub trust: Trust,
    /// Its ref and commit are as somebody says whose word counts.
    pub vouched: bool,
    /// Stands for its ref, or its pull request, in the names of scopes: hexadecimal digits.
    pub branch: String,
}

record! { Tenancy { project, trust, vouched, branch } }

impl Tenancy {
    /// `git_ref`: what runs have in common that share a scope.
    pub fn new(project: ProjectId, trust: Trust, vouched: bool, git_ref: &str) -> Self {
        // Who merely says a ref leaves nothing for the runs of which that is known.
        let branch =
            blake3::hash(format!("{vouched} {git_ref}").as_bytes()).to_hex()[..32].to_owned();
        Self { project, trust, vouched, branch }
    }

    /// What every run of the project reads: `@7`. No name of a project begins like it.
    pub fn trusted_scope(&self) -> ProjectName {
        ProjectName::scope(self.project, None)
    }

    /// What the run writes to: `@7` if it is trusted, else `@7/own-BRANCH` or `@7/foreign-BRANCH`.
    pub fn scope(&self) -> ProjectName {
        let below = (self.trust != Trust::Trusted).then_some((self.trust, self.branch.as_str()));
        ProjectName::scope(self.project, below)
    }
}
