//! Row types for runs, jobs, agents, claims, artifacts and concurrency groups.
//!
//! The encoding is positional, so new fields may only be appended.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::{
    AgentId, Conclusion, Digest, Epoch, FailureClass, Incarnation, JobId, Principal, ProjectId,
    ProjectName, RequestId, Resources, RunId, Space, StepCounts, Timestamp, Work,
};

use crate::machine::proposal::{Lease, NewAgent, NewJob, NewRun, Outcome};

/// One execution of a workflow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub id: RunId,
    pub definition: Arc<NewRun>,
    /// Whether the submission is complete, with all of the run's initial jobs added. No job starts
    /// before then.
    pub sealed: bool,
    /// Whether every job of the workflow has been planned, so that no further plan is due.
    pub complete: bool,
    /// The revision that the next plan must be based on. Accepted plans and cancellations increment
    /// it, so a plan that was computed before a cancellation is rejected.
    pub revision: u32,
    /// The value of `needed_ended` that the last accepted plan was based on.
    pub needed_planned: u32,
    /// The number of finished jobs that other jobs list in `needs`.
    pub needed_ended: u32,
    pub cancel: Option<Cancel>,
    pub counts: JobCounts,
    /// The step counts, summed over the last attempt of each job.
    pub steps: StepCounts,
    /// The number of artifacts recorded so far.
    pub artifacts: u32,
    /// `None` while the run is in progress.
    pub conclusion: Option<Conclusion>,
    pub created: Timestamp,
    /// Zero while the run is in progress.
    pub finished: Timestamp,
    /// State version of the last change of the run, its jobs or its artifacts.
    pub version: u64,
    /// Whether planning is stuck: all jobs had finished, yet the planner neither added a job nor
    /// marked the run as complete.
    pub stalled: bool,
    /// Whether the run waits for its concurrency group. None of its jobs starts meanwhile.
    pub waits: bool,
    /// Whether the planner must run because the run was retried, even if no further job has
    /// finished.
    pub replan: bool,
    /// The number of times that the run was retried.
    pub retries: u32,
    /// When the run was last retried. Not recorded by release 0.1.0.
    pub retried: Option<Timestamp>,
    /// Whether the run was in progress when the farm was restored, and has not been retried since.
    /// The old cluster may have finished this run and later runs.
    pub predates_restore: bool,
    /// The user who last retried the run, if different from the submitter. Not recorded by
    /// release 0.1.0.
    pub retried_by: Option<Principal>,
}

record! { Run {
    id, definition, sealed, complete, revision, needed_planned, needed_ended, cancel, counts,
    steps, artifacts, conclusion, created, finished, version, stalled, waits, replan,
    retries, retried, predates_restore, retried_by,
} }

impl Run {
    /// Whether the planner must run.
    ///
    /// That is the case after a retry, when jobs with dependents have finished since the last plan,
    /// or when no unfinished job is left to trigger a plan. The last case arises if the first plan
    /// was empty, or if a leader died between the batches of a large plan.
    pub const fn is_plan_due(&self) -> bool {
        let unplanned_end = self.needed_ended > self.needed_planned;
        let nothing_to_wait_for = self.counts.unfinished() == 0 && !self.stalled;
        self.sealed
            && !self.complete
            && self.conclusion.is_none()
            && (self.replan || unplanned_end || nothing_to_wait_for)
    }

    /// Whether the run's jobs may be placed.
    pub const fn is_started(&self) -> bool {
        self.sealed && !self.waits
    }

    pub const fn has_ended(&self) -> bool {
        self.conclusion.is_some()
    }

    /// The number of the run's jobs and artifacts.
    pub(crate) const fn rows(&self) -> usize {
        self.counts.total as usize + self.artifacts as usize
    }
}

/// A request to cancel a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cancel {
    /// The user who cancelled the run, or the run's submitter if `by_farm` is set.
    pub principal: Principal,
    /// At most [`steading_model::limits::CANCEL_REASON_BYTES_MAX`].
    pub reason: String,
    pub at: Timestamp,
    /// Whether the farm cancelled the run itself, for example because a newer run superseded it or
    /// to break a deadlock.
    pub by_farm: bool,
    /// Whether `always()` steps are stopped too. Not recorded by release 0.1.0.
    pub forced: bool,
}

record! { Cancel { principal, reason, at, by_farm, forced } }

/// The number of a run's jobs in each status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    pub total: u32,
    pub leased: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub cancelled: u32,
    pub skipped: u32,
    /// The number of failed jobs without `continue-on-error`.
    pub failing: u32,
}

record! { JobCounts { total, leased, succeeded, failed, cancelled, skipped, failing } }

impl JobCounts {
    /// Counts a job that ended.
    pub(crate) const fn end(&mut self, conclusion: Conclusion, continue_on_error: bool) {
        match conclusion {
            Conclusion::Success => self.succeeded += 1,
            Conclusion::Cancelled => self.cancelled += 1,
            Conclusion::Skipped => self.skipped += 1,
            Conclusion::Failure => {
                self.failed += 1;
                self.failing += !continue_on_error as u32;
            }
        }
    }

    /// The number of finished jobs, with any conclusion.
    pub const fn done(&self) -> u32 {
        let ran = self.succeeded.saturating_add(self.failed);
        ran.saturating_add(self.cancelled).saturating_add(self.skipped)
    }

    /// The number of jobs that are queued or leased.
    pub const fn unfinished(&self) -> u32 {
        self.total.saturating_sub(self.done())
    }

    /// The number of unfinished jobs that are not leased.
    pub const fn queued(&self) -> u32 {
        self.unfinished().saturating_sub(self.leased)
    }
}

/// One job of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    pub id: JobId,
    pub run: RunId,
    /// The job as defined by the planner. When the job is stored, `decided` is moved to `status`,
    /// and `deploy` is moved to a separate row.
    pub definition: Arc<NewJob>,
    /// The effective priority, which defaults to the run's. Stored here so that the queue index
    /// needs only the job's row.
    pub priority: i32,
    pub status: JobStatus,
    /// The number of attempts so far, which is also the number of the latest attempt.
    pub attempts: u32,
    /// The number of attempts that were retried after an infrastructure failure. Bounded.
    pub infrastructure_retries: u32,
    /// The agent of the latest attempt.
    pub agent: Option<AgentId>,
    /// When the job was queued. Automatic retries keep this time, so that the job returns to the
    /// front of the queue.
    pub queued: Timestamp,
    /// When the latest attempt was leased, or zero before the first attempt.
    pub started: Timestamp,
    /// Zero until the job has finished.
    pub finished: Timestamp,
    /// State version of the last change.
    pub version: u64,
    /// The number of attempts that were retried after a failure that was the job's own fault.
    pub user_retries: u32,
    /// The number of attempts whose spot machine was preempted.
    pub preemptions: u32,
    /// The pool of the latest preemption. The next attempt avoids this pool if possible.
    pub avoid_pool: Option<String>,
    /// Whether the job waits for its concurrency group or its environment.
    pub waits: bool,
    /// The number of unfinished jobs in the run when this job was added or retried. Each delays
    /// this job in the queue, so that runs take turns. Cleared once the job is leased.
    pub fairness_penalty: u32,
    /// The attempt of the run, from 1, in which the job was added or last retried. Not recorded
    /// by release 0.1.0.
    pub run_attempt: Option<u32>,
    /// Whether the latest attempt has started a step with side effects.
    pub began_side_effects: bool,
    /// The number of attempts that were retried after an eviction for lack of memory.
    pub evictions: u32,
    /// The memory that is reserved for the job because of an eviction, in MiB, or 0.
    pub reserved_mib: u32,
}

record! { Job {
    id, run, definition, priority, status, attempts, infrastructure_retries, agent, queued,
    started, finished, version, user_retries, preemptions, avoid_pool, waits, fairness_penalty, run_attempt;
    began_side_effects, evictions, reserved_mib,
} }

impl Job {
    /// The resources that the job occupies on an agent.
    pub fn resources(&self) -> Resources {
        let requested = self.definition.resources;
        Resources { memory_mib: requested.memory_mib.max(self.reserved_mib), ..requested }
    }

    /// The current lease.
    pub const fn lease(&self) -> Option<Lease> {
        match self.status {
            JobStatus::Leased { epoch, .. } => {
                Some(Lease { work: Work { job: self.id, attempt: self.attempts }, epoch })
            }
            JobStatus::Queued | JobStatus::Done { .. } => None,
        }
    }

    /// The job's outcome, or `None` if the job has not finished.
    pub const fn outcome(&self) -> Option<&Outcome> {
        match &self.status {
            JobStatus::Done { outcome } => Some(outcome),
            JobStatus::Queued | JobStatus::Leased { .. } => None,
        }
    }

    /// Whether the job failed and does not have `continue-on-error`.
    pub fn fails_its_run(&self) -> bool {
        !self.definition.continue_on_error
            && self.outcome().is_some_and(|it| it.conclusion == Conclusion::Failure)
    }

    pub const fn is_queued(&self) -> bool {
        matches!(self.status, JobStatus::Queued)
    }

    /// Whether the job has been leased since it was last queued. After a retry of the run,
    /// `started` still refers to the previous attempt.
    pub fn has_begun(&self) -> bool {
        self.attempts > 0 && self.started >= self.queued
    }
}

/// The stage of a job's lifecycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobStatus {
    /// The job waits to be leased.
    Queued,
    /// The job is leased to an agent. `cancelling` is true once the agent has been signalled to
    /// cancel the job.
    Leased { agent: AgentId, incarnation: Incarnation, epoch: Epoch, cancelling: bool },
    /// The job has finished. Only a retry of the run changes this status.
    Done { outcome: Outcome },
}

variants! { JobStatus {
    0 = Queued,
    1 = Leased { agent, incarnation, epoch, cancelling },
    2 = Done { outcome },
} }

/// The state that the jobs of a matrix share. The row exists only for a matrix with `fail-fast` or
/// `max-parallel`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Matrix {
    /// Whether a job has failed. The matrix's other jobs are then cancelled, including jobs that
    /// are added later.
    pub failed: bool,
    /// The number of the matrix's jobs that are leased.
    pub leased: u32,
}

record! { Matrix { failed, leased } }

/// A registered agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agent {
    pub id: AgentId,
    pub definition: Arc<NewAgent>,
    /// Identifies the agent's current registration, and increases each time the agent registers.
    pub incarnation: Incarnation,
    /// Whether the agent has left deliberately. It gets no more jobs until it registers again.
    pub retired: bool,
    /// When the current incarnation registered.
    pub registered: Timestamp,
    pub version: u64,
    /// Whether the agent is cordoned and so gets no new jobs. Survives restarts of the agent.
    pub cordoned: bool,
    /// The agent's drain request, if any. Survives restarts of the agent.
    pub drain: Option<Drain>,
    /// When the agent's machine will shut down, as announced by the agent. Zero if no shutdown was
    /// announced.
    pub shutdown_at: Timestamp,
    /// Whether the agent was removed permanently.
    pub removed: bool,
    /// The random IDs (`NewAgent::start`) of the agent's recent earlier registrations, oldest
    /// first.
    pub earlier_starts: Vec<u64>,
    /// For an agent that cannot isolate jobs, the project of its first job. The agent serves only
    /// that project. `None` for any other agent, and below feature level 14. See
    /// [`NewAgent::is_restricted`].
    pub project: Option<ProjectName>,
}

record! { Agent {
    id, definition, incarnation, retired, registered, version, cordoned, drain, shutdown_at, removed,
    earlier_starts; project
} }

impl Agent {
    /// Whether the agent may run jobs of this project.
    pub fn serves(&self, project: &ProjectName) -> bool {
        self.project.as_ref().is_none_or(|only| only == project)
    }

    /// Whether the agent may be assigned new jobs.
    pub fn takes_work(&self) -> bool {
        let leaves = self.shutdown_at > Timestamp::default();
        !self.retired && !self.cordoned && self.drain.is_none() && !leaves && !self.removed
    }
}

/// A request to drain an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drain {
    pub request: RequestId,
    pub since: Timestamp,
    /// When the jobs that are still running are stopped. `None` lets them finish.
    pub deadline: Option<Timestamp>,
}

record! { Drain { request, since, deadline } }

/// Identifies a claim by cache scope and action digest.
pub type ClaimKey = (ProjectName, Digest);

/// The exclusive right to execute one cacheable action. Other jobs that need the action wait for
/// the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub holder: Lease,
    /// When `holder` acquired the claim.
    pub since: Timestamp,
    /// The number of waiters.
    pub waiters: u32,
    /// The queue position that the next waiter gets.
    pub next_place: u64,
}

record! { Claim { holder, since, waiters, next_place } }

/// A lease that waits for a claim. Each waiter has its own row, so that adding a waiter does not
/// rewrite a long queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    pub lease: Lease,
}

record! { Waiter { lease } }

/// Identifies a client request. Request IDs are scoped to a project and a principal.
pub(crate) type RequestKey = (ProjectName, Principal, RequestId);

/// A client request that has been applied, and the run that it resulted in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppliedRequest {
    /// Digest of the request's body.
    pub(crate) body: Digest,
    pub(crate) run: RunId,
    pub(crate) at: Timestamp,
}

record! { AppliedRequest { body, run, at } }

/// A named output of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Artifact {
    /// Root `Directory` in the CAS.
    pub root: Digest,
    pub files: u32,
    pub bytes: u64,
    /// The job that recorded it.
    pub job: JobId,
    pub at: Timestamp,
    /// The job attempt that recorded the artifact, or 0 if release 0.1.0 recorded it.
    pub attempt: u32,
    /// Whether the artifact replaced another job's artifact. Not recorded by release 0.1.0.
    pub replaces: bool,
}

record! { Artifact { root, files, bytes, job, at, attempt, replaces } }

/// A run or job in a concurrency group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Member {
    Run { run: RunId },
    Job { job: JobId },
}

variants! { Member { 0 = Run { run }, 1 = Job { job } } }

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Run { run } => run.fmt(f),
            Self::Job { job } => job.fmt(f),
        }
    }
}

/// Identifies a concurrency group. Group names are scoped to the project, or to the cache scope for
/// an untrusted run.
pub type GroupKey = (ProjectName, String);

/// A concurrency group that has at least one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The member that may run.
    pub holder: Member,
    /// The waiting members, in order. There is normally at most one, unless they use `queue: max`.
    pub pending: Vec<Member>,
}

record! { Group { holder, pending } }

/// A finished attempt that was followed by another attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedAttempt {
    pub agent: Option<AgentId>,
    /// `None` if the attempt succeeded, or if the lease was returned before the job started.
    /// `message` distinguishes the two cases.
    pub class: Option<FailureClass>,
    pub message: String,
    pub started: Timestamp,
    pub ended: Timestamp,
    /// The digest of the result that the agent reported, if any. Not recorded by release 0.1.0.
    pub result: Option<Digest>,
}

record! { EndedAttempt { agent, class, message, started, ended, result } }

/// Identifies a superseded job by its run, its key and its former ID.
pub(crate) type SupersededKey = (RunId, String, JobId);

/// The name and attempts of a job that a retry removed, kept until the planner recreates the job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SupersededJob {
    /// `None` if the job had no specification.
    pub(crate) name: Option<String>,
    /// The job's attempts by number, always including the last attempt. Empty if the job failed
    /// before its first attempt.
    pub(crate) attempts: BTreeMap<u64, EndedAttempt>,
}

record! { SupersededJob { name, attempts } }

/// A summary of a job's results that were rejected because their lease had ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleResults {
    pub count: u32,
    /// The attempt of the latest stale result. The following fields describe the same result.
    pub attempt: u32,
    pub epoch: Epoch,
    pub conclusion: Conclusion,
    pub at: Timestamp,
}

record! { StaleResults { count, attempt, epoch, conclusion, at } }

/// The time for which slots were used or available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Milliseconds, summed over slots.
    pub(crate) slot_ms: u64,
}

record! { Usage { slot_ms } }

/// The record of a deleted run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub project: ProjectName,
    /// `None` for a run that predates projects.
    pub project_id: Option<ProjectId>,
    /// A blob that lists what the run left in the stores.
    pub manifest: Digest,
    pub at: Timestamp,
}

record! { Deletion { project, project_id, manifest, at } }

impl Deletion {
    /// The cache namespace that holds the manifest and everything that the manifest lists.
    pub fn space(&self) -> Space {
        self.project_id.map_or(Space::UNDIVIDED, Space::from)
    }
}
