//! Row types for projects, and the project data that proposals carry.
//!
//! A scope is the part of a project's cache that a run writes to. In the project with ID 7, trusted
//! runs write to the scope `@7`. A run is otherwise untrusted (such as a fork's pull request) or
//! regular. Its scope is then named after the run's trust level and a hash of its ref:
//! `@7/own-HASH` for a regular run, or `@7/foreign-HASH` for an untrusted run. A name without the
//! trust level, such as `@7/REF`, would be unsafe, because the submitter chooses the ref. A fork's
//! branch `topic` must not reach the cache of the project's branch `topic`.
//!
//! Untrusted runs get one scope per pull request number rather than per branch, because many forks
//! use the same branch names.

use steading_model::codec::{record, variants};
use steading_model::limits::QUEUED_JOBS_DEFAULT;
use steading_model::{Principal, ProjectId, ProjectName, Right, Timestamp, Trust};

/// A team's area of the farm, with its own runs, cache, secrets and limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// Identifies the project's blobs and cache scopes. Unlike the name, the ID is never reused.
    pub id: ProjectId,
    pub name: ProjectName,
    /// The project's repositories, as `OWNER/NAME` in lower case. A repository belongs to only one
    /// project.
    pub repositories: Vec<String>,
    /// Patterns for the full refs that are trusted, where `*` matches anything.
    pub trusted_refs: Vec<String>,
    /// Whether untrusted runs are rejected.
    pub forks_off: bool,
    pub limits: Limits,
    pub created: Timestamp,
    /// Whether a user has changed any setting. A configured project is never evicted to make space
    /// for a new project.
    pub configured: bool,
    /// Whether the project is being removed. Its grants are gone, and its row is deleted with its
    /// last run.
    pub removed: bool,
    /// If true, trusted runs never read cache entries from regular runs (runs that are neither
    /// trusted nor from a fork).
    pub isolates_regular_runs: bool,
}

record! { Project {
    id, name, repositories, trusted_refs, forks_off, limits, created, configured, removed, isolates_regular_runs,
} }

impl Project {
    /// The key by which proposals refer to the project.
    pub fn key(&self) -> ProjectKey {
        ProjectKey { id: self.id, name: self.name.clone() }
    }
}

/// Identifies a project. The ID distinguishes it from a later project with the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProjectKey {
    pub id: ProjectId,
    pub name: ProjectName,
}

record! { ProjectKey { id, name } }

/// A project's resource limits. A value of 0 means that the limit is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of leased jobs. Here and in `queued`, jobs of untrusted runs are counted
    /// separately, so that they can crowd out only other untrusted jobs.
    pub slots: u32,
    /// No new run is admitted while this many jobs are queued.
    pub queued: u32,
    /// Maximum number of remembered request IDs. Each ID is remembered for a day.
    pub requests: u32,
    /// Maximum number of finished runs to retain.
    pub kept: u32,
}

record! { Limits { slots, queued, requests, kept } }

impl Limits {
    /// The effective limit on queued jobs.
    pub const fn queued_max(&self) -> u32 {
        if self.queued == 0 { QUEUED_JOBS_DEFAULT } else { self.queued }
    }
}

/// Changes to a project's settings. A field that is `None` keeps its current value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectChange {
    pub repositories: Option<Vec<String>>,
    pub trusted_refs: Option<Vec<String>>,
    pub forks_off: Option<bool>,
    pub slots: Option<u32>,
    pub queued: Option<u32>,
    pub requests: Option<u32>,
    pub kept: Option<u32>,
    pub isolates_regular_runs: Option<bool>,
}

record! { ProjectChange {
    repositories, trusted_refs, forks_off, slots, queued, requests, kept, isolates_regular_runs,
} }

/// The wildcard for all clients or all projects in a grant.
pub const ANY: &str = "*";

/// The project of a run that does not specify a project.
pub const PROJECT_DEFAULT: &str = "default";

/// Identifies a grant by principal and project. Either may be [`ANY`].
pub type GrantKey = (String, String);

/// A client's permissions in a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    pub right: Right,
    /// Whether the client may submit verified runs, whose ref and commit the farm relies on.
    pub vouch: bool,
}

record! { Rights { right, vouch } }

/// Permissions, with a record of who granted them and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub rights: Rights,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Grant { rights, by, at } }

/// Whether a value belongs to a workflow's `secrets` or `vars` context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueKind {
    Secret,
    Variable,
}

variants! { ValueKind { 0 = Secret, 1 = Variable } }

/// Identifies a secret or variable. The name is in upper case.
pub(crate) type ValueKey = (ProjectId, ValueKind, String);

/// The content and options of a secret or variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewValue {
    /// A variable's text, or a secret as encrypted by the coordinators.
    pub bytes: Vec<u8>,
    /// Whether only trusted runs receive the value.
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

/// Marks the cache entries that an agent wrote from `since` onwards as invalid, in all projects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    pub since: Timestamp,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Quarantine { since, by, at } }

/// A run's project and trust level. Decided once, at admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenancy {
    pub project: ProjectId,
    pub trust: Trust,
    /// Whether the run is verified: a forge or a client with the `vouch` permission supplied its
    /// ref and commit.
    pub vouched: bool,
    /// A hexadecimal hash of the run's ref or pull request, for use in scope names.
    pub branch: String,
}

record! { Tenancy { project, trust, vouched, branch } }

impl Tenancy {
    /// Runs with the same `git_ref`, trust level and verification status share a cache scope.
    pub fn new(project: ProjectId, trust: Trust, vouched: bool, git_ref: &str) -> Self {
        // Hash `vouched` too, so that an unverified run cannot write cache entries that verified
        // runs of the same ref read.
        let branch =
            blake3::hash(format!("{vouched} {git_ref}").as_bytes()).to_hex()[..32].to_owned();
        Self { project, trust, vouched, branch }
    }

    /// The cache scope that every run of the project reads, such as `@7`. No project name starts
    /// with `@`.
    pub fn trusted_scope(&self) -> ProjectName {
        ProjectName::scope(self.project, None)
    }

    /// The cache scope that the run writes to: `@7` for a trusted run, and otherwise
    /// `@7/own-BRANCH` or `@7/foreign-BRANCH`.
    pub fn scope(&self) -> ProjectName {
        let below = (self.trust != Trust::Trusted).then_some((self.trust, self.branch.as_str()));
        ProjectName::scope(self.project, below)
    }
}
