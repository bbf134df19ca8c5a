//! The data types that proposals carry, such as the definitions of runs, jobs, agents and join
//! tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::labels::ONE_PROJECT_LABEL;
use steading_model::{
    AgentId, Conclusion, Digest, Epoch, FailureClass, Incarnation, JobId, Principal, ProjectName,
    Provisioning, RequestId, Resources, Role, Space, Spot, StepCounts, Trust, Work, plain_label,
};

use crate::deploy::rows::NewDeploy;
use crate::projects::rows::Tenancy;

/// Makes a client's request idempotent. Each combination of project, principal and ID takes effect
/// once. Reusing an ID with a different body is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub project: ProjectName,
    pub principal: Principal,
    pub id: RequestId,
    /// Digest of the request's body.
    pub body: Digest,
}

record! { Request { project, principal, id, body } }

/// The definition of a run at admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRun {
    pub request: Request,
    /// The workflow's display name.
    pub name: String,
    /// The workflow's file name, for display.
    pub file: String,
    /// The digest of the submission: workflow, event, inputs, ref, commit, source snapshot and
    /// encrypted secrets. The planner reads the submission for every plan.
    pub submission: Digest,
    /// The dialect that the run was planned with.
    pub dialect: String,
    /// Runs with a higher priority are scheduled first.
    pub priority: i32,
    /// The concurrency group that the run holds from its start to its end.
    pub concurrency: Option<Concurrency>,
    /// The run's project ID and trust level. `None` for a run that release 0.1.0 admitted.
    /// Such a run uses the shared cache namespace, has the project's name as its cache scope, and
    /// gets no project secrets or variables.
    pub tenancy: Option<Tenancy>,
}

record! { NewRun { request, name, file, submission, dialect, priority, concurrency, tenancy } }

impl NewRun {
    /// The cache namespace that holds the run's blobs.
    pub fn space(&self) -> Space {
        self.tenancy.as_ref().map_or(Space::UNDIVIDED, |tenancy| tenancy.project.into())
    }

    /// The cache scope that the run writes to.
    pub fn scope(&self) -> ProjectName {
        self.tenancy.as_ref().map_or_else(|| self.request.project.clone(), Tenancy::scope)
    }

    /// Whether this run acts as a self-hosted runner for a forge. Such a run executes the forge's
    /// job, and has access to nothing in the project except caches.
    pub fn is_ephemeral_runner(&self) -> bool {
        self.request.principal == Principal::bridge()
    }

    /// The run's project ID and trust level, if the run may create and download releases. Untrusted
    /// runs and ephemeral runners for a forge may not.
    pub fn tenancy_for_releases(&self) -> Option<&Tenancy> {
        self.tenancy.as_ref().filter(|it| it.trust != Trust::Foreign && !self.is_ephemeral_runner())
    }

    /// The run's trust level.
    pub fn trust(&self) -> Trust {
        self.tenancy.as_ref().map_or(Trust::Own, |tenancy| tenancy.trust)
    }
}

/// The concurrency settings of a run or job. One member of a group runs at a time. By default one
/// more member waits, and a newer member replaces the waiting member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Concurrency {
    /// The group's name in lower case, because names are case-insensitive. At most
    /// [`steading_model::limits::GROUP_NAME_BYTES_MAX`].
    pub group: String,
    /// Whether joining the group cancels the member that is running.
    pub cancel_in_progress: bool,
    /// Whether all waiting members stay queued (`queue: max`), instead of only the newest.
    pub queue_all: bool,
}

record! { Concurrency { group, cancel_in_progress, queue_all } }

/// A job as created by the planner. All jobs in its `needs` have already finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewJob {
    /// The key under `jobs:`. All jobs of a matrix share it.
    pub key: String,
    /// The job's index within its matrix, from 0.
    pub leg: u32,
    /// The display name, such as `test (linux, 1.95)`.
    pub name: String,
    /// The digest of the job's specification. Its size is zero for a job that never runs.
    pub spec: Digest,
    /// The labels that the agent must have.
    pub labels: Vec<String>,
    pub resources: Resources,
    /// Whether other jobs list this job in `needs`. If so, the planner runs again when this job
    /// finishes.
    pub needed: bool,
    /// Whether a failure of this job cancels the other jobs of its matrix.
    pub fail_fast: bool,
    /// Maximum number of the matrix's jobs that run at once, or 0 for no limit.
    pub max_parallel: u32,
    /// If true, a failure of this job does not fail the run.
    pub continue_on_error: bool,
    /// The outcome of a job that the planner skipped or found impossible to start. Such a job never
    /// runs.
    pub decided: Option<Outcome>,
    /// `None` means the run's priority.
    pub priority: Option<i32>,
    /// Whether the job may run on spot machines, or `None` for no preference.
    pub spot: Option<Spot>,
    /// The time by which the job should have finished, in milliseconds after it was queued, or 0
    /// for no deadline.
    pub deadline_ms: u64,
    /// How many times the job is retried after a failure that is its own fault.
    pub user_retries: u32,
    /// The concurrency group that the job holds from when it may start until it finishes, across
    /// all attempts.
    pub concurrency: Option<Concurrency>,
    /// The deployment settings of a job with an environment. Not allowed at feature level 1,
    /// because release 0.1.0 would run the job without checking any rules.
    pub deploy: Option<Arc<NewDeploy>>,
    /// Whether the job's `if` is also true in a cancelled run, so that only a forced cancellation
    /// ends the job. Ignored at feature level 1.
    pub outlives_cancel: bool,
    /// Whether the job belongs to a rollback run. Newer members of its concurrency group cannot
    /// displace such a job. Ignored at feature level 1.
    pub is_rollback: bool,
    /// `None` if the job cannot have side effects, or was planned by release 0.2.0.
    pub credentials: Option<Arc<Credentials>>,
}

record! { NewJob {
    key, leg, name, spec, labels, resources, needed, fail_fast, max_parallel,
    continue_on_error, decided, priority, spot, deadline_ms, user_retries, concurrency, deploy,
    outlives_cancel, is_rollback; credentials,
} }

/// An estimate of the credentials that a job's steps receive, which indicates whether the job has
/// side effects. Only the choice of agent uses this estimate, and `apply` does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// True if the job may have side effects regardless of its project's secrets.
    pub always: bool,
    /// The job may also have side effects if its run receives one of these project secrets.
    pub secrets: Vec<String>,
}

record! { Credentials { always, secrets } }

impl NewJob {
    /// Creates a job with default settings, for a run that has only this job.
    pub fn standalone(key: &str, spec: Digest) -> Self {
        Self {
            key: key.to_owned(),
            leg: 0,
            name: key.to_owned(),
            spec,
            labels: Vec::new(),
            resources: Resources::default(),
            needed: false,
            fail_fast: false,
            max_parallel: 0,
            continue_on_error: false,
            decided: None,
            priority: None,
            spot: None,
            deadline_ms: 0,
            user_retries: 0,
            concurrency: None,
            deploy: None,
            outlives_cancel: false,
            is_rollback: false,
            credentials: None,
        }
    }
}

/// The outcome of an attempt or a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub conclusion: Conclusion,
    /// The cause, if the attempt did not succeed.
    pub class: Option<FailureClass>,
    /// The digest of the `JobResult`. The blob must be durable before the outcome is proposed.
    pub result: Option<Digest>,
    pub counts: StepCounts,
    /// A one-line message for users. At most 200 bytes are stored.
    pub message: String,
}

record! { Outcome { conclusion, class, result, counts, message } }

impl Outcome {
    /// Creates an outcome that the farm decided itself, which has no result and no step counts.
    pub fn decided(conclusion: Conclusion, class: Option<FailureClass>, why: &str) -> Self {
        let message = why.to_owned();
        Self { conclusion, class, result: None, counts: StepCounts::default(), message }
    }

    /// Creates a failure that the farm decided itself.
    pub fn failure(class: FailureClass, why: &str) -> Self {
        Self::decided(Conclusion::Failure, Some(class), why)
    }
}

/// The properties that an agent registers with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewAgent {
    pub name: String,
    pub pool: String,
    pub provisioning: Provisioning,
    pub labels: Vec<String>,
    /// The number of jobs that the agent can run at once.
    pub slots: u32,
    pub resources: Resources,
    /// The address at which other agents can read this agent's blob store, or empty if they cannot.
    pub cache_endpoint: String,
    /// Informational properties, such as the version, zone and machine type.
    pub properties: BTreeMap<String, String>,
    /// A random ID that the agent generates for this registration, so that a late duplicate is not
    /// mistaken for a restart. 0 if the agent sent none.
    pub start: u64,
}

record! { NewAgent {
    name, pool, provisioning, labels, slots, resources, cache_endpoint, properties, start,
} }

impl NewAgent {
    /// Whether the agent cannot isolate jobs from each other, and so serves only one project.
    pub fn is_restricted(&self) -> bool {
        self.labels.iter().any(|label| plain_label(label) == ONE_PROJECT_LABEL)
    }
}

/// The dispatcher's choice of an agent for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub job: JobId,
    pub agent: AgentId,
    pub incarnation: Incarnation,
}

record! { Assignment { job, agent, incarnation } }

/// Identifies a lease: an agent's right to run one job attempt. The epoch is a fencing token that
/// is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    pub work: Work,
    pub epoch: Epoch,
}

record! { Lease { work, epoch } }

/// How a claim, the exclusive right to execute a cacheable action, ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The result is in the action cache.
    Published,
    /// The action exited with a non-zero code. The failure is sent to all waiters, but is not
    /// cached.
    Failed { detail: Digest },
    /// The holder gave up without a result, so the next waiter gets the claim.
    Abandoned,
}

variants! { Resolution { 0 = Published, 1 = Failed { detail }, 2 = Abandoned } }

/// The definition of a join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub id: String,
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// The role of a member that joins with this token.
    pub role: Role,
    /// The pool in which an agent must register, or empty for any pool.
    pub pool: String,
    /// The name that the token is bound to, or empty to allow any free name.
    pub name: String,
    pub uses: u32,
    pub ttl_ms: u64,
    pub by: Principal,
}

record! { NewToken { id, secret, role, pool, name, uses, ttl_ms, by } }
