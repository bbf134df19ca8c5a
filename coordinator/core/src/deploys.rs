//! Rows of promotion: persons, environments, requests, releases, what is live, and the audit trail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::{Digest, Epoch, JobId, Principal, ProjectId, RunId, Timestamp};

use crate::tenancy::Tenancy;

/// Names an environment, in lower case.
pub type EnvironmentKey = (ProjectId, String);

/// Names a request, or a release, by its number.
pub(crate) type Numbered = (ProjectId, u64);

/// Names what the releases of one name are in an environment: project, environment, name.
pub(crate) type TargetKey = (ProjectId, String, String);

/// The counters of promotion: one row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The last number of each kind.
    pub requests: u64,
    pub releases: u64,
    pub records: u64,
    /// The newest segment of the audit trail, whose name ends in its SHA-256; empty before the first.
    pub segment: String,
    /// Until then persons and approvers count at once: a day after the first person.
    pub first_day: Timestamp,
}

record! { Ledger { requests, releases, records, segment, first_day } }

/// One human being, under all of their names: `cert:NAME`, `forge:LOGIN` and `mail:ADDRESS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Person {
    /// Each with the time from which it may vote.
    pub aliases: BTreeMap<String, Timestamp>,
    /// Each with the time when it was taken away. What was done under them is still this person's.
    pub former: BTreeMap<String, Timestamp>,
}

record! { Person { aliases, former } }

/// What an environment asks of a job that deploys there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Full refs of trusted runs, in which `*` stands for anything.
    pub refs: Vec<String>,
    /// For how many milliseconds the release was live in each of these, and was not returned.
    pub after: BTreeMap<String, u64>,
    /// Keys of jobs that succeeded in the release's run.
    pub jobs: Vec<String>,
    /// So many of these persons.
    pub approvals: u32,
    pub approvers: BTreeSet<String>,
    pub wait_ms: u64,
    /// As people write them. The leader reads them: time zones are not the same on all replicas.
    pub closed: Vec<String>,
    /// The file that `stead promote` runs.
    pub workflow: String,
}

record! { Policy { refs, after, jobs, approvals, approvers, wait_ms, closed, workflow } }

/// Where jobs deploy to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    pub policy: Policy,
    /// The number of the record that says how it came to this policy.
    pub revision: u64,
    /// From when approvers count who came later.
    pub counts_from: BTreeMap<String, Timestamp>,
    /// Until then none of `closed` holds.
    pub open_until: Timestamp,
    /// What waits for approval; without a policy it is the removal.
    pub change: Option<(Ballot, Option<Policy>)>,
    /// Those that nobody has signed off, by the number of their request.
    pub emergencies: BTreeMap<u64, Emergency>,
}

record! { Environment { policy, revision, counts_from, open_until, change, emergencies } }

/// The votes on one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ballot {
    pub number: u64,
    pub opened: Timestamp,
    /// The aliases of those whose request it is; their votes do not count.
    pub parties: BTreeSet<String>,
    /// The persons that these were when it was opened.
    pub persons: BTreeSet<String>,
    /// By person, under which name they voted.
    pub votes: BTreeMap<String, Principal>,
}

record! { Ballot { number, opened, parties, persons, votes } }

/// In place of votes, wait, window and jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Emergency {
    pub by: Principal,
    pub reason: String,
}

record! { Emergency { by, reason } }

/// Of which commit a run is, and whose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    pub git_ref: String,
    pub commit: String,
    /// The first line of its message.
    pub title: String,
    /// Aliases of who submitted, asked or pushed.
    pub parties: BTreeSet<String>,
    /// The alias of who wrote it; empty where that is not known.
    pub author: String,
}

record! { Source { git_ref, commit, title, parties, author } }

/// What `stead promote` or `stead rollback` asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    pub by: Principal,
    pub is_return: bool,
    /// A rollout that is under way returns first.
    pub supersede: bool,
}

record! { Order { by, is_return, supersede } }

/// What a job deploys, as the planner found it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewDeploy {
    pub environment: String,
    /// `NAME` of one of its run, `sha256:…`, or `NAME@sha256:…`; empty where it is approved for its commit.
    pub release: String,
    pub source: Source,
    /// It has a rollout, which another attempt can take up.
    pub rolls_out: bool,
    /// That says `returns: false`.
    pub one_way: bool,
    /// On a person's own machine: an environment without rules is made where there is none.
    pub opens: bool,
    pub order: Option<Order>,
    /// For approvers: its workflow, and what its submitter gave it beside the commit.
    pub given: String,
    /// `deployment: false`: the rules hold for it, but its success makes nothing live.
    pub is_beside: bool,
}

record! { NewDeploy { environment, release, source, rolls_out, one_way, opens, order, given, is_beside } }

/// A job that has an environment. It goes with the job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deploy {
    pub definition: Arc<NewDeploy>,
    /// The number of its last request.
    pub request: u64,
}

record! { Deploy { definition, request } }

/// A job's wish to deploy, until the job ends. Nothing that is voted on can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployRequest {
    pub job: JobId,
    pub environment: String,
    /// Its number; 0 for none.
    pub release: u64,
    pub ballot: Ballot,
    pub emergency: Option<Emergency>,
    pub order: Option<Order>,
    pub stage: RequestStage,
}

record! { DeployRequest { job, environment, release, ballot, emergency, order, stage } }

/// How far a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestStage {
    /// Something is not met; its job holds nothing.
    Asks,
    /// It waits for its concurrency group, then for its target.
    Met,
    /// It has both, and its job is in the queue.
    Cleared,
    /// Its job has had a lease: the votes are used up.
    Begun,
}

variants! { RequestStage { 0 = Asks, 1 = Met, 2 = Cleared, 3 = Begun } }

/// A release as its job and the coordinator describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRelease {
    pub name: String,
    /// `sha256:…`: of its one file, of the list of its files, or of its image's manifest.
    pub digest: String,
    /// The image's repository; empty for files.
    pub image: String,
    /// Trees, in its project's space.
    pub files: Option<Digest>,
    pub sboms: Option<Digest>,
    /// Its provenance: the in-toto statement, which is signed when somebody wants it.
    pub statement: Digest,
    pub source: Source,
}

record! { NewRelease { name, digest, image, files, sboms, statement, source } }

/// Something that was built once. It outlives its run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub definition: Arc<NewRelease>,
    pub run: RunId,
    pub job: JobId,
    /// Of its run.
    pub tenancy: Tenancy,
    pub submission: Digest,
    pub at: Timestamp,
    /// Keys of the jobs that had succeeded when its run ended last.
    pub passed: BTreeSet<String>,
    /// Its run made another of this name since, or planned its job anew: the run's jobs do not speak of this one.
    pub replaced: bool,
    /// Who submitted its run.
    pub by: Principal,
}

record! { Release { definition, run, job, tenancy, submission, at, passed, replaced, by } }

/// What is live of one name in one environment, what was, and what is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// Oldest first; the last one is live.
    pub history: Vec<Stay>,
    /// The last one.
    pub rollout: Option<Rollout>,
}

record! { Target { history, rollout } }

/// A release being live, until the next one is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stay {
    pub release: u64,
    pub digest: String,
    /// What `shift` called it.
    pub handle: String,
    pub since: Timestamp,
    pub request: u64,
    /// A trusted run deployed it.
    pub trusted: bool,
    /// What was live before it cannot run any more.
    pub one_way: bool,
    /// Somebody, or a later rollout of it, went back from it.
    pub returned: bool,
    /// The job that deployed it was of the release's own commit.
    pub by_its_own: bool,
    /// When the run that deployed it began, or was retried; not noted before the eleventh feature level.
    pub asked: Option<Timestamp>,
}

record! { Stay { release, digest, handle, since, request, trusted, one_way, returned, by_its_own, asked } }

/// From one release to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    pub job: JobId,
    /// As it will stand in the history.
    pub new: Stay,
    /// Of the last word of it: the lease's epoch, and the count under that lease.
    pub said: (Epoch, u32),
    pub standing: Standing,
    pub at: Timestamp,
    pub is_rollback: bool,
}

record! { Rollout { job, new, said, standing, at, is_rollback } }

/// Where a rollout stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub phase: Phase,
    /// Which of its steps, from 0, and that one's per cent for the new release.
    pub step: u32,
    pub weight: u32,
    /// The digest that a return goes to; empty where nothing served.
    pub old: String,
    pub old_handle: String,
    pub new_handle: String,
    /// Why it does not go on.
    pub why: String,
    /// What a person runs where it is stuck.
    pub by_hand: String,
}

record! { Standing { phase, step, weight, old, old_handle, new_handle, why, by_hand } }

/// Each is recorded before it is done; a return beside that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Nothing was shifted yet.
    Observing,
    Shifting,
    Checking,
    Watching,
    Returning,
    Live,
    Returned,
    /// It ended before the first shift.
    Stopped,
    /// Nobody knows what serves, or it may not go back: a person has to look.
    Stuck,
}

variants! { Phase {
    0 = Observing, 1 = Shifting, 2 = Checking, 3 = Watching, 4 = Returning,
    5 = Live, 6 = Returned, 7 = Stopped, 8 = Stuck,
} }

impl Phase {
    /// Whether no attempt changes it any more.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Live | Self::Returned | Self::Stopped | Self::Stuck)
    }
}

/// A key that signs provenance and the audit trail: ECDSA P-256.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleaseKey {
    /// SubjectPublicKeyInfo, DER.
    pub public: Vec<u8>,
    /// The private half, as the coordinators sealed it; empty once there is a later key.
    pub sealed: Vec<u8>,
    pub from: Timestamp,
    /// Others may have had it since then.
    pub stolen_since: Option<Timestamp>,
    /// The project whose releases the key signs. Absent for the farm's shared key.
    pub project: Option<ProjectId>,
    /// Whether a project's key signs the releases of trusted runs, or its other releases.
    pub trusted: bool,
}

record! { ReleaseKey { public, sealed, from, stolen_since; project, trusted } }

/// One line of the audit trail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub at: Timestamp,
    /// `noun.verb`.
    pub what: String,
    pub by: String,
    /// The project's name and number; none for what is the farm's.
    pub project: Option<(String, ProjectId)>,
    pub fields: BTreeMap<String, String>,
}

record! { Record { at, what, by, project, fields } }

/// How often somebody was refused in one hour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusals {
    pub count: u64,
    /// The last reason.
    pub why: String,
}

record! { Refusals { count, why } }
