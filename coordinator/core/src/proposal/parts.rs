//! What proposals are made of.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::{record, variants};
use steading_model::labels::ONE_PROJECT_LABEL;
use steading_model::{
    AgentId, Conclusion, Digest, Epoch, FailureClass, Incarnation, JobId, Principal, ProjectName,
    Provisioning, RequestId, Resources, Role, Space, Spot, StepCounts, Trust, Work, plain_label,
};

use crate::deploys::NewDeploy;
use crate::tenancy::Tenancy;

/// Makes a client's mutation idempotent: (project, principal, id) has one effect.
/// Another body under the same id is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub project: ProjectName,
    pub principal: Principal,
    pub id: RequestId,
    /// Digest of the request's body.
    pub body: Digest,
}

record! { Request { project, principal, id, body } }

/// A run as it is admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRun {
    pub request: Request,
    /// The workflow's name, for people.
    pub name: String,
    /// The pipeline's file name, for people.
    pub file: String,
    /// Names the submission: pipeline, event, inputs, ref, sha, source, sealed
    /// secrets. What the planner reads again for every plan.
    pub submission: Digest,
    /// The dialect that the run was planned with.
    pub dialect: String,
    /// Larger first.
    pub priority: i32,
    /// Held from the run's start to its end.
    pub concurrency: Option<Concurrency>,
    /// None where it was admitted before the third feature level: then its blobs lie where everybody's
    /// did, its scope is its project's name, and it gets nothing of the project's.
    pub tenancy: Option<Tenancy>,
}

record! { NewRun { request, name, file, submission, dialect, priority, concurrency, tenancy } }

impl NewRun {
    /// Where its blobs are.
    pub fn space(&self) -> Space {
        self.tenancy.as_ref().map_or(Space::UNDIVIDED, |tenancy| tenancy.project.into())
    }

    /// The scope of the cache that is its own.
    pub fn scope(&self) -> ProjectName {
        self.tenancy.as_ref().map_or_else(|| self.request.project.clone(), Tenancy::scope)
    }

    /// Whether a bridge hired it: what it runs is a forge's, and gets nothing of the project's but caches.
    pub fn is_hired(&self) -> bool {
        self.request.principal == Principal::bridge()
    }

    /// Its tenancy, if it may make and get releases: strangers' runs and hired ones may not.
    pub fn tenancy_for_releases(&self) -> Option<&Tenancy> {
        self.tenancy.as_ref().filter(|it| it.trust != Trust::Foreign && !self.is_hired())
    }

    /// Whose code it executes.
    pub fn trust(&self) -> Trust {
        self.tenancy.as_ref().map_or(Trust::Own, |tenancy| tenancy.trust)
    }
}

/// What a run or a job has in common with others of its project: one of them goes on,
/// one waits, and a newer one takes the place of the one that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Concurrency {
    /// In lower case: groups whose names differ in case are one. At most
    /// [`steading_model::limits::GROUP_NAME_BYTES_MAX`].
    pub group: String,
    /// Who goes on is cancelled.
    pub cancel_in_progress: bool,
    /// All who wait stay in line, instead of the newest alone.
    pub queue_all: bool,
}

record! { Concurrency { group, cancel_in_progress, queue_all } }

/// A job as the planner made it. All its needs have ended: it may start at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewJob {
    /// The key under `jobs:`. The legs of one matrix share it.
    pub key: String,
    /// Position among the legs of the key, from 0.
    pub leg: u32,
    /// For people: `test (linux, 1.95)`.
    pub name: String,
    /// Names the job's spec. Zero-sized digest for a job that never runs.
    pub spec: Digest,
    /// The agent must have all of these.
    pub labels: Vec<String>,
    pub resources: Resources,
    /// Other jobs need this one, so that its end leaves a plan due.
    pub needed: bool,
    /// A failing leg cancels the other legs of the key.
    pub fail_fast: bool,
    /// Most legs of the key that run at once; 0 is no bound.
    pub max_parallel: u32,
    /// A failure of this job does not fail the run.
    pub continue_on_error: bool,
    /// Decided by the planner: skipped, or impossible to start. Such a job never runs.
    pub decided: Option<Outcome>,
    /// The run's where it is not said.
    pub priority: Option<i32>,
    /// No wish where it is not said.
    pub spot: Option<Spot>,
    /// By when it should have ended, milliseconds from when it was queued; 0 is no deadline.
    pub deadline_ms: u64,
    /// How often it is tried again after a failure of its own.
    pub user_retries: u32,
    /// Held from when the job may start to its end, retries and all.
    pub concurrency: Option<Concurrency>,
    /// It has an environment. Not before the sixth feature level: an earlier replica would let it run.
    pub deploy: Option<Arc<NewDeploy>>,
    /// Its `if` holds in a cancelled run, too: only force ends it. Counts from the sixth feature level on.
    pub outlives_cancel: bool,
    /// It is of the run of a rollback, which keeps its place in line. Likewise.
    pub goes_back: bool,
    /// `None` if the job cannot have side effects, or was planned by release 0.2.0.
    pub credentials: Option<Arc<Credentials>>,
}

record! { NewJob {
    key, leg, name, spec, labels, resources, needed, fail_fast, max_parallel,
    continue_on_error, decided, priority, spot, deadline_ms, user_retries, concurrency, deploy,
    outlives_cancel, goes_back; credentials,
} }

/// The credentials that a job's steps may be given. Placement uses this estimate, and `apply` does
/// not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The job may have side effects whichever secrets its project has.
    pub always: bool,
    /// Otherwise it may have side effects if its run receives one of these project secrets.
    pub secrets: Vec<String>,
}

record! { Credentials { always, secrets } }

impl NewJob {
    /// The only one of its run, which says nothing else.
    pub fn alone(key: &str, spec: Digest) -> Self {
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
            goes_back: false,
            credentials: None,
        }
    }
}

/// How an attempt ended, as its agent says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub conclusion: Conclusion,
    /// Why it did not succeed.
    pub class: Option<FailureClass>,
    /// Names the `JobResult`; durable before this is proposed.
    pub result: Option<Digest>,
    pub counts: StepCounts,
    /// One line for people, at most 200 bytes are kept.
    pub message: String,
}

record! { Outcome { conclusion, class, result, counts, message } }

impl Outcome {
    /// As the farm decides it: without a result, and without steps.
    pub fn decided(conclusion: Conclusion, class: Option<FailureClass>, why: &str) -> Self {
        let message = why.to_owned();
        Self { conclusion, class, result: None, counts: StepCounts::default(), message }
    }

    /// The same for a failure.
    pub fn failure(class: FailureClass, why: &str) -> Self {
        Self::decided(Conclusion::Failure, Some(class), why)
    }
}

/// An agent as it registers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewAgent {
    pub name: String,
    pub pool: String,
    pub provisioning: Provisioning,
    pub labels: Vec<String>,
    /// Jobs that it runs at once.
    pub slots: u32,
    pub resources: Resources,
    /// Where other agents read its store; empty where they cannot.
    pub cache_endpoint: String,
    /// What else it says of itself (version, zone, machine type).
    pub properties: BTreeMap<String, String>,
    /// Drawn by the agent for this registration, so that one that was sent twice and comes
    /// late is not taken for another start. 0: not said.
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

/// One decision of the dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub job: JobId,
    pub agent: AgentId,
    pub incarnation: Incarnation,
}

record! { Assignment { job, agent, incarnation } }

/// Names a lease: the work and the epoch under which it was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    pub work: Work,
    pub epoch: Epoch,
}

record! { Lease { work, epoch } }

/// How a claim ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The result is in the action cache.
    Published,
    /// The action ended with an exit code other than zero. Told to all who wait, stored for none.
    Failed { detail: Digest },
    /// The claimant gives up without a result: the next who waits takes over.
    Abandoned,
}

variants! { Resolution { 0 = Published, 1 = Failed { detail }, 2 = Abandoned } }

/// A join token as it is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub id: String,
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// What who redeems it becomes.
    pub role: Role,
    /// Where an agent must register; empty: anywhere.
    pub pool: String,
    /// The name that it is bound to; empty: any that is free.
    pub name: String,
    pub uses: u32,
    pub ttl_ms: u64,
    pub by: Principal,
}

record! { NewToken { id, secret, role, pool, name, uses, ttl_ms, by } }
