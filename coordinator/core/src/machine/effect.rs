//! The results of applying a proposal: effects on success, or a rejection.
//!
//! An effect is a follow-up action for the coordinator, such as offering a job to an agent. They
//! are idempotent and delivered at least once, and `State::outstanding` derives them again for a
//! new leader. Some effects also carry the response that the proposer is waiting for.

use steading_model::{AgentId, Digest, Incarnation, JobId, ProjectName, Role, RunId};

use crate::machine::proposal::{Lease, Resolution};

/// An action for the coordinator to carry out, or a response for the proposer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The response to `AdmitRun`. `repeated` is true for a duplicate request, which changed
    /// nothing.
    Admitted {
        run: RunId,
        repeated: bool,
    },
    /// The response to `RegisterAgent`.
    Registered {
        agent: AgentId,
        incarnation: Incarnation,
    },
    /// The response to `RedeemToken`: the identity of the new member.
    Redeemed {
        role: Role,
        name: String,
    },
    /// The response to `AddEvent`: the event's number within its project. `repeated` is true for a
    /// duplicate request.
    Noted {
        event: u64,
        repeated: bool,
    },
    /// Run the dispatcher, because a queued job may have become placeable.
    Dispatch,
    /// Offer this lease to its agent.
    Offer {
        agent: AgentId,
        incarnation: Incarnation,
        lease: Lease,
    },
    /// An assignment was no longer valid and was dropped. `why` is only logged.
    NotAssigned {
        job: JobId,
        agent: AgentId,
        why: Rejection,
    },
    /// Notify the agent that its lease has ended and that it must kill the job's processes.
    Revoke {
        agent: AgentId,
        incarnation: Incarnation,
        lease: Lease,
    },
    /// Request that the agent cancel the job gracefully. The agent still reports the job's result.
    Cancel {
        agent: AgentId,
        incarnation: Incarnation,
        lease: Lease,
    },
    /// Send the agent its current drain status.
    Empty {
        agent: AgentId,
        incarnation: Incarnation,
    },
    /// Run the planner to find the run's next jobs, and propose them in `ExtendRun` with this
    /// revision.
    PlanRun {
        run: RunId,
        revision: u32,
    },
    /// A row of the run changed, so wake the run's watchers.
    RunChanged {
        run: RunId,
    },
    RunFinished {
        run: RunId,
    },
    /// This lease's job has the exclusive right to execute the cacheable action, and should do so.
    /// Sent in response to `ClaimAction`, or later when the previous holder abandons its claim.
    ClaimGranted {
        scope: ProjectName,
        action: Digest,
        lease: Lease,
    },
    /// A response to `ClaimAction`: another lease is executing the action. `ClaimGranted` or
    /// `ClaimResolved` follows.
    ClaimWaits {
        scope: ProjectName,
        action: Digest,
        lease: Lease,
        holder: Lease,
    },
    /// Notify the `waiters` for a cacheable action that its execution has ended, and with what
    /// result.
    ClaimResolved {
        scope: ProjectName,
        action: Digest,
        waiters: Vec<Lease>,
        resolution: Resolution,
    },
}

/// Why a proposal was rejected. The `Display` text is shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("run not found")]
    RunUnknown,
    #[error("the run has already finished")]
    RunEnded,
    #[error("the run's submission is already complete")]
    RunSealed,
    #[error("the run is still being submitted")]
    RunNotSealed,
    #[error("the batch of jobs starts at job {given}, but the run has {admitted} jobs")]
    ChunkOffset { given: u32, admitted: u32 },
    #[error("the plan is for revision {given} of the run, which is now at revision {current}")]
    PlanRevision { given: u32, current: u32 },
    #[error("every job of the run is already planned")]
    PlanComplete,
    #[error("this request id was already used for a different request")]
    RequestBodyDiffers,
    #[error(
        "too many {what}: the farm holds {there} of at most {max}, of which {yours} are yours, and one client cannot hold more than remain free; {remedy}"
    )]
    NoRoom { what: &'static str, yours: u64, there: u64, max: u64, remedy: &'static str },
    #[error("too many {what} (the limit is {max}); remove some or wait until some finish")]
    Full { what: &'static str, max: u64 },
    #[error("too many {what} (the limit is {max}); remove some first")]
    FullUntilRemoval { what: &'static str, max: u64 },
    #[error("the run already has a job with the key `{0}`")]
    JobKeyRepeated(String),
    #[error("the {what} is {given}, but the limit is {max}")]
    Limit { what: &'static str, given: u64, max: u64 },
    #[error("the job is not queued")]
    JobNotQueued,
    #[error("the job's matrix has reached its `max-parallel` limit")]
    MaxParallel,
    #[error("the run is still in progress")]
    RunInProgress,
    #[error("the run has no failed or cancelled jobs to retry")]
    NothingToRetry,
    #[error("job not found")]
    JobUnknown,
    #[error("the result is not stale")]
    NotStale,
    #[error("another run or job holds the concurrency group")]
    GroupTaken,
    #[error("agent not found")]
    AgentUnknown,
    #[error("the agent has left the farm and accepts no more jobs")]
    AgentRetired,
    #[error("the agent is cordoned, draining or shutting down and accepts no jobs")]
    AgentCordoned,
    #[error("an agent with this name was removed and cannot rejoin; use another name")]
    AgentRemoved,
    #[error("the agent has restarted since it sent this request")]
    IncarnationStale,
    #[error("the agent is still running a job")]
    AgentBusy,
    #[error("the agent has no free capacity")]
    AgentFull,
    #[error("the agent serves only another project")]
    AgentOfOtherProject,
    #[error("the agent does not have label `{0}`")]
    LabelMissing(String),
    #[error("the job's `spot` setting excludes this agent")]
    SpotPolicy,
    #[error("the agent no longer holds the job's lease")]
    LeaseStale,
    #[error(
        "job `{job}` already uploaded an artifact named `{name}`; choose another name, or set `overwrite: true` to replace it"
    )]
    ArtifactTaken { name: String, job: String },
    #[error("this job does not hold the claim on the cached step")]
    ClaimNotHeld,
    #[error("too many jobs are waiting for this cached step")]
    ClaimFull,
    #[error("coordinator not found")]
    ReplicaUnknown,
    #[error("this coordinator was removed from the cluster; start it with an empty data directory")]
    ReplicaRemoved,
    #[error("the data directory belongs to a different coordinator")]
    ReplicaDiffers,
    #[error("feature level {level} is not available; the cluster is at level {current}")]
    FeatureLevel { level: u32, current: u32 },
    #[error("this is the cluster's last coordinator")]
    ReplicaLast,
    #[error("join token not found")]
    TokenUnknown,
    #[error("another join token has this id")]
    TokenDiffers,
    #[error("the join token has expired")]
    TokenExpired,
    #[error("the join token has no uses left")]
    TokenUsedUp,
    #[error("the join token was created for a different name")]
    TokenName,
    #[error("a name may contain only letters, digits, `-`, `_` and `.`")]
    MemberName,
    #[error("this name is already in use with a different key")]
    MemberDiffers,
    #[error("access was revoked with `stead deny`")]
    Denied,
    #[error("this identity is not on the deny list")]
    NotDenied,
    #[error(
        "this name has grants, so logging in under it requires its previous key or a join token created with `--name`"
    )]
    NameGranted,
    #[error("project not found")]
    ProjectUnknown,
    #[error("the project is being removed; its name becomes available when its runs have finished")]
    ProjectRemoved,
    #[error(
        "a project name may contain only lower-case letters, digits, `.`, `_` and `-`, and at most 64 characters"
    )]
    ProjectName,
    #[error(
        "repository `{repository}` belongs to project `{project}`; remove it from that project first"
    )]
    RepositoryTaken { repository: String, project: ProjectName },
    #[error("the project has too many {what} ({has}, and the limit is {max}); {remedy}")]
    ProjectFull { what: &'static str, has: u32, max: u32, remedy: &'static str },
    #[error("the project has reached its slot limit")]
    ProjectSlots,
    #[error(
        "workflows from forks are disabled for this project; enable them with `stead project set NAME --forks ask`"
    )]
    ForksOff,
    #[error("`vouch` can be granted only to a single name, together with `run` or `manage`")]
    Vouch,
    #[error("you no longer have permission to do this")]
    RightLost,
    #[error("the run's submitter no longer has the `vouch` permission; submit the run again")]
    VouchLost,
    #[error("the farm is paused after a restore, until an admin runs `stead cluster resume`")]
    Held,
    #[error("bridge not found")]
    BridgeUnknown,
    #[error(
        "a bridge with this name exists with a different forge, address, project or `--foreign` setting; choose another `--name`, or remove that bridge first"
    )]
    BridgeDiffers,
    #[error(
        "bridge `{bridge}` already serves label `{label}` at this address; choose other `--labels`"
    )]
    LabelTaken { label: String, bridge: String },
    #[error("the bridge has provisioned other runners since this request was made")]
    ProvisionedCountStale,
    #[error("this run was a self-hosted runner job for a forge; re-run it on the forge")]
    RunIsEphemeralRunner,
    #[error(
        "forge not found; list forges with `stead forge list`, or add one with `stead forge add`"
    )]
    ForgeUnknown,
    #[error("repository `{0}` still uses this forge; remove the repository from its project first")]
    ForgeInUse(String),
    #[error(
        "the repository is not connected; connect it with `stead project add NAME --repository FORGE:OWNER/NAME`"
    )]
    RepositoryUnknown,
    #[error("event not found; see `stead events`, or write `request-N` for a deployment request")]
    EventUnknown,
    #[error("the event is finished and is not waiting for approval")]
    EventEnded,
    #[error("this change was already recorded")]
    AlreadyRecorded,
    #[error("this sign-in link was already used or has expired; run `stead web` for a new one")]
    LinkUsed,
    /// A deployment rule refused the proposal.
    #[error("{0}")]
    Refused(String),
}
