//! Row types for deployments: persons, environments, requests, releases, rollouts and the audit
//! trail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::{Digest, Epoch, JobId, Principal, ProjectId, RunId, Timestamp};

use crate::projects::rows::Tenancy;

/// Identifies an environment by project and lower-case name.
pub type EnvironmentKey = (ProjectId, String);

/// Identifies a deployment request or a release by project and number.
pub(crate) type NumberedKey = (ProjectId, u64);

/// Identifies a deployment target by project, environment and release name.
pub(crate) type TargetKey = (ProjectId, String, String);

/// The single row that holds the counters for deployments and the audit trail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployCounters {
    /// The last deployment request number issued. `releases` and `records` count the same way.
    pub requests: u64,
    pub releases: u64,
    pub records: u64,
    /// The name of the newest signed segment of the audit trail. The name ends in the segment's
    /// SHA-256. Empty before the first segment.
    pub segment: String,
    /// The end of the setup period, one day after the first [`Person`] was created. Until then, new
    /// approvers and their identities can approve without the usual waiting period.
    pub setup_until: Timestamp,
}

record! { DeployCounters { requests, releases, records, segment, setup_until } }

/// One human and all their aliases: `cert:NAME`, `forge:LOGIN` and `mail:ADDRESS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Person {
    /// Maps each current alias to the time from which it may vote.
    pub aliases: BTreeMap<String, Timestamp>,
    /// Maps each removed alias to the time of its removal. Earlier actions under these aliases are
    /// still attributed to this person.
    pub former: BTreeMap<String, Timestamp>,
}

record! { Person { aliases, former } }

/// The rules that a job must meet to deploy to an environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Patterns for the full refs that may deploy, where `*` matches anything. If there are any,
    /// the run must also be trusted.
    pub refs: Vec<String>,
    /// Maps other environments to how long the release must have been live there without a
    /// rollback, in milliseconds.
    pub after: BTreeMap<String, u64>,
    /// Keys of the jobs that must have succeeded in the release's run.
    pub jobs: Vec<String>,
    /// The number of approvals required from `approvers`.
    pub approvals: u32,
    pub approvers: BTreeSet<String>,
    pub wait_ms: u64,
    /// Deployment freezes, as written by the user. The leader evaluates them outside `apply`,
    /// because replicas may have different time zone data.
    pub freezes: Vec<String>,
    /// The workflow file that `stead promote` runs.
    pub workflow: String,
}

record! { Policy { refs, after, jobs, approvals, approvers, wait_ms, freezes, workflow } }

/// A place that jobs deploy to, such as `production`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    pub policy: Policy,
    /// The number of the audit record that set the current policy.
    pub revision: u64,
    /// For approvers who were added later, the time from which their votes count.
    pub approver_active_from: BTreeMap<String, Timestamp>,
    /// No deployment freeze is in effect before this time.
    pub open_until: Timestamp,
    /// A policy change that awaits approval. A change without a policy removes the environment.
    pub change: Option<(Ballot, Option<Policy>)>,
    /// Emergency deployments that await sign-off, by request number.
    pub emergencies: BTreeMap<u64, Emergency>,
}

record! { Environment { policy, revision, approver_active_from, open_until, change, emergencies } }

/// The votes on one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ballot {
    pub number: u64,
    pub opened: Timestamp,
    /// The identities (see [`Person`]) of everyone involved in the request. Their votes do not
    /// count.
    pub parties: BTreeSet<String>,
    /// The persons that `parties` belonged to when the request was opened.
    pub persons: BTreeSet<String>,
    /// Maps each person who approved to the principal that cast the vote.
    pub votes: BTreeMap<String, Principal>,
}

record! { Ballot { number, opened, parties, persons, votes } }

/// An emergency override, which bypasses approvals, the wait timer, freezes and required jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Emergency {
    pub by: Principal,
    pub reason: String,
}

record! { Emergency { by, reason } }

/// The commit of a run, and the people responsible for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitSource {
    pub git_ref: String,
    pub commit: String,
    /// The first line of the commit message.
    pub title: String,
    /// The identities (see [`Person`]) of the users who submitted, requested or pushed the run.
    pub parties: BTreeSet<String>,
    /// The identity (see [`Person`]) of the commit's author, or empty if unknown.
    pub author: String,
}

record! { CommitSource { git_ref, commit, title, parties, author } }

/// A deployment that a user requested with `stead promote` or `stead rollback`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployOrder {
    pub by: Principal,
    pub is_rollback: bool,
    /// Whether to roll back a rollout that is in progress, instead of waiting for it.
    pub supersede: bool,
}

record! { DeployOrder { by, is_rollback, supersede } }

/// A job's deployment settings, as resolved by the planner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewDeploy {
    pub environment: String,
    /// The release to deploy: the `NAME` of a release from the same run, `sha256:…`, or
    /// `NAME@sha256:…`. If empty, approvals apply to the job's commit.
    pub release: String,
    pub source: CommitSource,
    /// Whether the job has a rollout, which a later attempt can resume.
    pub rolls_out: bool,
    /// Whether the rollout has `returns: false`, which disables rollback.
    pub irreversible: bool,
    /// Whether to create the environment, without rules, if it does not exist. Set for runs on a
    /// user's own machine.
    pub creates_environment: bool,
    pub order: Option<DeployOrder>,
    /// A description for approvers: the workflow, and whatever the submitter supplied in addition
    /// to the commit.
    pub description: String,
    /// Whether the job has `deployment: false`. The environment's rules still apply, but the job's
    /// success makes no release live.
    pub is_auxiliary: bool,
}

record! { NewDeploy { environment, release, source, rolls_out, irreversible, creates_environment, order, description, is_auxiliary } }

/// The deployment row of a job that has an environment. Removed together with the job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deploy {
    pub definition: Arc<NewDeploy>,
    /// The number of the job's latest deployment request.
    pub request: u64,
}

record! { Deploy { definition, request } }

/// A job's request to deploy, which exists until the job ends. The details that approvers vote on
/// never change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployRequest {
    pub job: JobId,
    pub environment: String,
    /// The release's number, or 0 if the job deploys no release.
    pub release: u64,
    pub ballot: Ballot,
    pub emergency: Option<Emergency>,
    pub order: Option<DeployOrder>,
    pub stage: RequestStage,
}

record! { DeployRequest { job, environment, release, ballot, emergency, order, stage } }

/// The progress of a deployment request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestStage {
    /// At least one of the environment's rules is not met. The job holds no concurrency group,
    /// deployment lock or agent slot.
    AwaitingRules,
    /// All rules are met. The job waits for its concurrency group, and then for the lock on its
    /// environment and release name.
    RulesMet,
    /// The job holds its concurrency group and its deployment lock, and is queued for an agent.
    Cleared,
    /// The job has been leased, which uses up the approvals.
    Started,
}

variants! { RequestStage { 0 = AwaitingRules, 1 = RulesMet, 2 = Cleared, 3 = Started } }

/// A release, as described by the job that built it and by the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRelease {
    pub name: String,
    /// The `sha256:…` digest of the release's only file, of its file list, or of its image
    /// manifest.
    pub digest: String,
    /// The image's repository; empty for files.
    pub image: String,
    /// Merkle trees of the files and SBOMs, in the project's cache namespace.
    pub files: Option<Digest>,
    pub sboms: Option<Digest>,
    /// The release's provenance: an in-toto statement, which is signed on demand.
    pub statement: Digest,
    pub source: CommitSource,
}

record! { NewRelease { name, digest, image, files, sboms, statement, source } }

/// Files or an image that a run built and that can be promoted. A release outlives its run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub definition: Arc<NewRelease>,
    pub run: RunId,
    pub job: JobId,
    /// The project and trust level of the release's run.
    pub tenancy: Tenancy,
    pub submission: Digest,
    pub at: Timestamp,
    /// Keys of the jobs that had succeeded when the run last ended.
    pub passed: BTreeSet<String>,
    /// Whether the run has since created another release with this name, or a retry has recreated
    /// the job that built this release. The run's job results then do not count for this release.
    pub replaced: bool,
    /// The submitter of the release's run.
    pub by: Principal,
}

record! { Release { definition, run, job, tenancy, submission, at, passed, replaced, by } }

/// The deployment history and latest rollout of one release name in one environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployTarget {
    /// Oldest first. The last entry is live.
    pub history: Vec<HistoryEntry>,
    /// The most recent rollout.
    pub rollout: Option<Rollout>,
}

record! { DeployTarget { history, rollout } }

/// An entry in a deployment history: a release that is live until the next entry starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryEntry {
    pub release: u64,
    pub digest: String,
    /// The identifier that the rollout's `shift` command returned for the release.
    pub handle: String,
    pub since: Timestamp,
    pub request: u64,
    /// Whether a trusted run deployed the release.
    pub trusted: bool,
    /// Whether the deployment is irreversible: earlier releases can no longer run.
    pub irreversible: bool,
    /// Whether the release was rolled back, by a user or by a later rollout of the same release.
    pub rolled_back: bool,
    /// Whether the deploying job ran at the release's own commit.
    pub deployed_from_own_commit: bool,
    /// When the deploying run was created or last retried. `None` if an unreleased build wrote
    /// the entry.
    pub requested_at: Option<Timestamp>,
}

record! { HistoryEntry { release, digest, handle, since, request, trusted, irreversible, rolled_back, deployed_from_own_commit, requested_at } }

/// A staged shift of traffic from one release to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    pub job: JobId,
    /// The history entry to add when the new release goes live.
    pub new: HistoryEntry,
    /// The sequence number of the latest progress report: the lease's epoch, and the report's
    /// number under that lease.
    pub last_report: (Epoch, u32),
    pub status: RolloutStatus,
    pub at: Timestamp,
    pub is_rollback: bool,
}

record! { Rollout { job, new, last_report, status, at, is_rollback } }

/// The progress of a rollout, as reported by its agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutStatus {
    pub phase: Phase,
    /// The current step, from 0. `weight` is the new release's percentage of traffic in that step.
    pub step: u32,
    pub weight: u32,
    /// The digest to roll back to, or empty if nothing was serving.
    pub old: String,
    pub old_handle: String,
    pub new_handle: String,
    /// Why the rollout is not continuing.
    pub why: String,
    /// The command that an operator should run if the rollout is stuck.
    pub manual_command: String,
}

record! { RolloutStatus { phase, step, weight, old, old_handle, new_handle, why, manual_command } }

/// The phase of a rollout. The agent records each phase before it acts on that phase. The exception
/// is a rollback, which starts without waiting for the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No traffic has been shifted yet.
    Observing,
    Shifting,
    Checking,
    Watching,
    Returning,
    Live,
    Returned,
    /// The rollout ended before it shifted any traffic.
    Stopped,
    /// The serving release is unknown, or a rollback is not allowed. An operator must resolve the
    /// rollout.
    Stuck,
}

variants! { Phase {
    0 = Observing, 1 = Shifting, 2 = Checking, 3 = Watching, 4 = Returning,
    5 = Live, 6 = Returned, 7 = Stopped, 8 = Stuck,
} }

impl Phase {
    /// Whether the phase is final, so that no later attempt changes it.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Live | Self::Returned | Self::Stopped | Self::Stuck)
    }
}

/// A key that signs provenance and the audit trail: ECDSA P-256.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleaseKey {
    /// The public key, as a DER-encoded SubjectPublicKeyInfo.
    pub public: Vec<u8>,
    /// The private key, encrypted by the coordinators. Empty once a newer key has replaced this
    /// key.
    pub sealed: Vec<u8>,
    pub from: Timestamp,
    /// The time from which the key may have been compromised.
    pub stolen_since: Option<Timestamp>,
    /// The project whose releases the key signs. Absent for the farm's shared key.
    pub project: Option<ProjectId>,
    /// For a project's key: true if it signs the releases of trusted runs, and false if it signs
    /// the project's other releases.
    pub trusted: bool,
}

record! { ReleaseKey { public, sealed, from, stolen_since; project, trusted } }

/// One entry of the audit trail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecord {
    pub at: Timestamp,
    /// The action, in the form `noun.verb`.
    pub action: String,
    pub by: String,
    /// The project's name and ID, or `None` for a farm-wide action.
    pub project: Option<(String, ProjectId)>,
    pub fields: BTreeMap<String, String>,
}

record! { AuditRecord { at, action, by, project, fields } }

/// The number of requests by one user that were refused during one hour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusals {
    pub count: u64,
    /// The reason for the latest refusal.
    pub why: String,
}

record! { Refusals { count, why } }
