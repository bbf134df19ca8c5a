//! Defines every possible change to the replicated state.
//!
//! The numbers in the encoding are permanent. The meaning of an existing kind of proposal never
//! changes, so new behavior needs a new kind. See CONTRIBUTING.md.

mod deployments;
mod payloads;

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::variants;
use steading_model::{
    AgentId, Digest, FailureClass, Incarnation, JobId, Principal, ProjectId, ProjectName,
    RequestId, Role, RunId, Timestamp,
};

use crate::auth::oidc_rows::{Issuer, PublicKey, Rotation};
use crate::forge::bridge_rows::{EphemeralRunner, ForgeJob, ForgeRunner, NewBridge, RunnerTitle};
use crate::forge::rows::{
    Check, DeliveryResult, EventEnd, EventKey, ForgeAccount, HeadUpdate, NewEvent, NewRepository,
    WebSession, Webhook,
};
use crate::projects::rows::{NewValue, ProjectChange, ProjectKey, Rights, ValueKind};
pub use deployments::{Promotion, Word};
pub use payloads::{
    Assignment, Concurrency, Credentials, Lease, NewAgent, NewJob, NewRun, NewToken, Outcome,
    Request, Resolution,
};

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Creates a run with its first jobs. `sealed` marks the submission as complete. If it is
    /// false, more jobs follow in [`Proposal::AppendJobs`], and no job starts until then.
    AdmitRun { run: NewRun, jobs: Vec<NewJob>, sealed: bool, complete: bool },
    /// Adds the next batch of jobs to a run that is still being submitted. `offset` must equal the
    /// number of jobs admitted so far, so a duplicate batch is rejected.
    AppendJobs { run: RunId, offset: u32, jobs: Vec<NewJob>, sealed: bool },
    /// Adds the jobs that the planner derived from the results so far.
    ///
    /// `revision` must equal the run's revision, which counts accepted plans and cancellations.
    /// `seen` is the number of jobs with dependents that had finished in the planner's snapshot. If
    /// more have finished since, another plan is due.
    ///
    /// A large plan is split into batches, but a matrix is never split. Every batch except the last
    /// has the previous `seen` value and is not `complete`.
    ExtendRun { run: RunId, revision: u32, seen: u32, jobs: Vec<NewJob>, complete: bool },
    /// Cancels a run. Queued jobs end immediately, and the agents of leased jobs are signalled. The
    /// planner runs again, so that `always()` jobs still run. A run that is still being submitted
    /// ends immediately. A second cancellation ends only the jobs that wait for environment rules.
    CancelRun { run: RunId, request: Request, reason: String },
    /// Cancels a run, including its `always()` jobs, like GitHub's `force-cancel`. Also applies to
    /// a run that was already cancelled.
    ForceCancel { run: RunId, request: Request, reason: String },
    /// Registers a new incarnation of the agent with this name. The agent sends this only after all
    /// processes of its previous incarnation are gone. The previous incarnation's leases end as
    /// `agent_lost`.
    RegisterAgent { agent: NewAgent },
    /// The agent has left deliberately and accepts no more jobs.
    RetireAgent { agent: AgentId, incarnation: Incarnation },
    /// Leases jobs to the agents that the dispatcher chose. Each assignment is checked separately,
    /// and an invalid assignment is dropped with [`crate::Effect::NotAssigned`].
    Assign { assignments: Vec<Assignment> },
    /// Ends leases that have expired according to the leader's timers. Leases that have already
    /// ended are skipped.
    ExpireLeases { leases: Vec<Lease> },
    /// The agent releases a lease whose processes have exited or never started.
    ///
    /// - After an infrastructure failure, the job is retried. The attempt counts toward the retry
    ///   limit only if the job had `started`.
    /// - After any other failure, a job that had started ends. A job that had not started is
    ///   retried, because another agent may be able to run it. That attempt counts toward the retry
    ///   limit.
    ReleaseLease { lease: Lease, class: FailureClass, started: bool },
    /// The lease's attempt is about to start a step with side effects. Idempotent.
    BeginSideEffects { lease: Lease },
    /// Completes an attempt. The attempt's result must already be durable.
    CompleteAttempt { lease: Lease, outcome: Outcome },
    /// Completes an attempt that ran out of memory at `used_mib` only because it shared its agent.
    /// The job is retried with a memory reservation if it may be repeated.
    CompleteEvictedAttempt { lease: Lease, outcome: Outcome, used_mib: u32 },
    /// Requests the right to execute an action that is not in the cache.
    ClaimAction { scope: ProjectName, action: Digest, lease: Lease },
    /// Gives up the lease's exclusive right to execute an action, and reports how the execution
    /// ended.
    ResolveClaim { scope: ProjectName, action: Digest, lease: Lease, resolution: Resolution },
    /// Records an artifact of the run. The artifact belongs to the job that recorded it. Later
    /// attempts of that job can replace it, but other jobs need `overwrite`. At feature level 1,
    /// the last upload of a name wins.
    RecordArtifact {
        lease: Lease,
        name: String,
        root: Digest,
        files: u32,
        bytes: u64,
        overwrite: bool,
    },
    /// Removes finished runs, and runs whose submission was abandoned. Other runs in the list are
    /// skipped. See `State::runs_to_retire`.
    RetireRuns { runs: Vec<RunId> },
    /// Deletes a finished run at a project manager's request. `manifest` is a blob that lists what
    /// the coordinators must remove from their stores.
    DeleteRun { run: RunId, manifest: Digest, by: Principal },
    /// Retries the failed and cancelled jobs of a finished run.
    ///
    /// `again` lists the keys of their dependent jobs, which are planned again. `revision` must
    /// equal the run's revision. If `concurrency` is `Some`, it replaces or removes the run's
    /// concurrency group.
    RetryRun {
        run: RunId,
        request: Request,
        revision: u32,
        again: Vec<String>,
        concurrency: Option<Option<Concurrency>>,
    },
    /// Fails queued jobs that no known agent could ever run. Other jobs in the list are skipped.
    /// See `State::unplaceable`.
    FailUnplaceable { jobs: Vec<JobId> },
    /// Records, for display to users, that a result was rejected because its lease had ended.
    RecordStale { lease: Lease, outcome: Outcome },
    /// Puts `cause` before the message of an attempt that was lost with its agent, for display to
    /// users. Other attempts are left unchanged. Idempotent.
    ExplainLostAttempt { job: JobId, attempt: u32, cause: String },
    /// The agent returns leases whose jobs have not started. The jobs are queued again without
    /// counting the attempt. Leases that the agent does not hold are skipped.
    ///
    /// If `window_ms` is set, the agent shuts down after that time, and gets no more jobs until it
    /// registers again.
    HandBack {
        agent: AgentId,
        incarnation: Incarnation,
        leases: Vec<Lease>,
        window_ms: Option<u64>,
        preempted: bool,
    },
    /// Cordons or uncordons the agent with this name. Uncordoning also ends a drain.
    CordonAgent { name: String, cordoned: bool },
    /// Drains the agent with this name. The agent gets no more jobs and hands back the jobs that it
    /// has not started. Jobs that are still running after `deadline_ms` are stopped and handed
    /// back. Without a deadline, jobs may run to completion. Idempotent per `request`.
    DrainAgent { name: String, request: RequestId, deadline_ms: Option<u64> },
    /// Permanently removes the agent with this name and stops its jobs. Its leases end when the
    /// agent hands them back or when they expire.
    RemoveAgent { name: String },
    /// Adds a coordinator's data directory to the cluster under a new ID. For a known directory,
    /// this acts like [`Proposal::UpdateReplica`].
    AdmitReplica { storage_id: String, endpoint: String, level: u32 },
    /// Updates a coordinator's address and supported feature level. Sent at every start, and also
    /// creates the row of the cluster's founder.
    UpdateReplica { replica: u64, storage_id: String, endpoint: String, level: u32 },
    /// Removes a coordinator from the cluster. The Raft configuration is updated afterwards.
    /// `force` allows a removal that leaves an even number of voters.
    RemoveReplica { replica: u64, force: bool },
    /// Raises the cluster's feature level, which all replicas must support. See the `feature_level`
    /// module.
    SetFeatureLevel { level: u32 },
    /// Carries the leader's running hash of all writes up to log entry `index`, and changes no row.
    /// A replica that computed a different hash has diverged, and stops.
    CompareChain { index: u64, chain: [u8; 32] },
    /// A no-op for upgrade tests. It requires the feature level after the newest one, which no real
    /// version supports.
    Probe { note: String },
    /// Creates a join token. Only the hash of the token's secret is stored.
    CreateToken { token: NewToken },
    /// Revokes a join token.
    RevokeToken { id: String },
    /// Redeems a join token. `secret` is the SHA-256 of the secret that the joiner presented, and
    /// `key` is the SHA-256 of its public key. Idempotent per key.
    RedeemToken { id: String, secret: [u8; 32], key: [u8; 32], name: String },
    /// Records that a member gets a new certificate for its key.
    RenewMember { role: Role, name: String, key: [u8; 32] },
    /// Stores a coordinator's CA certificate and the certificates of its issuers, all DER-encoded.
    AddAuthority { storage_id: String, certificate: Vec<u8>, ancestors: Vec<Vec<u8>> },
    /// Adds `subject` to the deny list. See [`crate::subject`].
    Deny { subject: String, reason: String, by: Principal },
    /// Removes `subject` from the deny list.
    Allow { subject: String },
    /// Turns the state of an old cluster into the state of a new cluster. See the `restore` module.
    /// This is applied once, before the new cluster has a log, and is never proposed through Raft.
    ///
    /// If `held` is true, no job starts before [`Proposal::Resume`]. `age_ms` is the age of the old
    /// state.
    RestoreCluster { cluster_id: String, held: bool, age_ms: u64 },
    /// Resumes a farm that was paused after a restore.
    Resume,
    /// Adds to the time for which each pool's slots were connected, in slot-milliseconds. Not
    /// idempotent: a duplicate is counted twice.
    RecordSlots { slot_ms_by_pool: BTreeMap<String, u64> },
    /// Adds a key that signs job identity tokens, and removes keys whose tokens have all expired.
    AddSigningKey { public: PublicKey, sealed: Vec<u8>, rotation: Rotation },
    /// Sets an external OIDC issuer whose tokens authenticate a client. Removes the issuer if
    /// `issuer` is `None`.
    SetIssuer { name: String, issuer: Option<Issuer> },
    /// Replaces the keys of all issuers that have this URL.
    SetIssuerKeys { url: String, keys: Vec<PublicKey> },
    /// The leader fetched these keys from the issuer. Issuers with pinned keys are not changed.
    RefreshIssuerKeys { url: String, keys: Vec<PublicKey> },
    /// Creates the project if it does not exist.
    OpenProject { name: ProjectName },
    /// Changes a project's settings. New limits apply immediately, and other changes apply to runs
    /// that are admitted later.
    ChangeProject { project: ProjectKey, change: ProjectChange, by: Principal },
    /// Removes a project's grants, secrets and variables, and cancels its runs. The name becomes
    /// free once those runs have been deleted.
    RemoveProject { project: ProjectKey },
    /// Sets the permissions of `client`, or of all clients ([`crate::ANY`]), in one project or in
    /// all projects. Removes the grant if `rights` is `None`.
    SetGrant { client: String, project: Option<ProjectKey>, rights: Option<Rights>, by: Principal },
    /// Sets a secret or variable, or removes it if `value` is `None`.
    SetValue {
        project: ProjectKey,
        kind: ValueKind,
        name: String,
        value: Option<NewValue>,
        by: Principal,
    },
    /// Treats the cache entries that this agent wrote from `since` onwards as misses.
    Quarantine { agent: String, since: Timestamp, by: Principal },
    /// Ends an agent's quarantine, so that its cache entries count as hits again.
    LiftQuarantine { agent: String },
    /// Creates or updates a runner bridge, which provides self-hosted runners to a forge. A field
    /// that is `None` keeps its current value.
    SetBridge { name: String, bridge: Option<NewBridge>, runner: Option<ForgeRunner> },
    /// Stops a bridge from provisioning runners. The bridge's row is deleted with its last runner
    /// and session.
    RemoveBridge { name: String },
    /// Stores the leader's forge session for a label, or removes it if `session` is `None`.
    SetBridgeSession { bridge: String, label: String, session: Option<Vec<u8>> },
    /// Creates `count` ephemeral runners for a forge, each as a run with one job. `hired` must
    /// equal `Bridge::provisioned`. If the runner already has forge credentials (`registration`),
    /// it takes over the leader's forge session for its label.
    ProvisionRunners {
        hire: Arc<EphemeralRunner>,
        hired: u64,
        count: u32,
        run: Arc<NewRun>,
        job: Arc<NewJob>,
    },
    /// Records that a forge job is about to start under this lease. Only the first such proposal
    /// for a runner has an effect.
    BeginRunnerJob { lease: Lease, job: Option<ForgeJob>, title: Option<RunnerTitle> },
    /// Removes the ephemeral runners of these finished runs, after they have been cleaned up on
    /// their forges.
    SettleRunners { runs: Vec<RunId> },
    /// Sets a forge account, or removes it if `account` is `None`.
    SetAccount { name: String, account: Option<ForgeAccount> },
    /// Connects a repository to a project, so that its events start runs. `name` is `OWNER/NAME` in
    /// lower case.
    SetRepository { name: String, repository: NewRepository },
    /// Updates the stored commits of a repository's branches, tags and pull requests without
    /// starting runs. `is_all` is true if this completes the repository's initial scan.
    UpdateHeads { repository: String, moves: Vec<HeadUpdate>, is_all: bool },
    /// Records a repository event. See `events::queue`.
    AddEvent { event: Arc<NewEvent>, request: Option<Request> },
    /// Approves an untrusted commit, or retries a failed event.
    ApproveEvent { event: EventKey, by: Principal },
    /// Creates a run with one job that fetches the event's commit. `after` is the event's previous
    /// such run, if any.
    ImportEvent { event: EventKey, after: Option<RunId>, run: Arc<NewRun>, job: Arc<NewJob> },
    /// Finishes an event after all its runs have been created. `after` is the run that fetched the
    /// event's commit, if any.
    EndEvent { event: EventKey, after: Option<RunId>, end: Arc<EventEnd> },
    /// Removes pending commit statuses whose final state was delivered or given up. Each entry
    /// includes the version that was sent.
    SettleReports { reports: Vec<(Check, u64)> },
    /// Creates a sign-in link for the web UI. `link` is the hash of the link's secret.
    CreateSignInLink { link: String, visit: WebSession },
    /// Ends a web session or uses up a sign-in link. If `session` is set, the link is exchanged for
    /// a session with that hash.
    EndWebSession { hash: String, session: Option<String> },
    /// Sets one of the project's outgoing webhooks, or removes it if `webhook` is `None`.
    SetWebhook { project: ProjectKey, name: String, webhook: Option<Webhook>, by: Principal },
    /// Records the results of a webhook's deliveries. Each delivery is identified by its number and
    /// its run.
    SettleDeliveries {
        webhook: (ProjectId, String),
        settled: Vec<((u64, RunId), Option<DeliveryResult>)>,
    },
    /// A change to environments, approvals, releases or rollouts.
    Promotion { change: Arc<Promotion> },
}

variants! { Proposal {
    1 = AdmitRun { run, jobs, sealed, complete },
    2 = AppendJobs { run, offset, jobs, sealed },
    3 = ExtendRun { run, revision, seen, jobs, complete },
    4 = CancelRun { run, request, reason },
    111 = ForceCancel { run, request, reason },
    5 = RegisterAgent { agent },
    6 = RetireAgent { agent, incarnation },
    7 = Assign { assignments },
    8 = ExpireLeases { leases },
    9 = ReleaseLease { lease, class, started },
    120 = BeginSideEffects { lease },
    10 = CompleteAttempt { lease, outcome },
    124 = CompleteEvictedAttempt { lease, outcome, used_mib },
    11 = ClaimAction { scope, action, lease },
    12 = ResolveClaim { scope, action, lease, resolution },
    13 = RecordArtifact { lease, name, root, files, bytes, overwrite },
    14 = RetireRuns { runs },
    121 = DeleteRun { run, manifest, by },
    40 = RetryRun { run, request, revision, again, concurrency },
    41 = FailUnplaceable { jobs },
    42 = RecordStale { lease, outcome },
    123 = ExplainLostAttempt { job, attempt, cause },
    20 = SetFeatureLevel { level },
    21 = CompareChain { index, chain },
    29 = Probe { note },
    24 = AdmitReplica { storage_id, endpoint, level },
    25 = UpdateReplica { replica, storage_id, endpoint, level },
    26 = RemoveReplica { replica, force },
    30 = CreateToken { token },
    31 = RevokeToken { id },
    32 = RedeemToken { id, secret, key, name },
    33 = RenewMember { role, name, key },
    34 = AddAuthority { storage_id, certificate, ancestors },
    36 = Deny { subject, reason, by },
    37 = Allow { subject },
    50 = HandBack { agent, incarnation, leases, window_ms, preempted },
    51 = CordonAgent { name, cordoned },
    52 = DrainAgent { name, request, deadline_ms },
    53 = RemoveAgent { name },
    60 = RestoreCluster { cluster_id, held, age_ms },
    62 = Resume,
    61 = RecordSlots { slot_ms_by_pool },
    77 = AddSigningKey { public, sealed, rotation },
    78 = SetIssuer { name, issuer },
    79 = SetIssuerKeys { url, keys },
    122 = RefreshIssuerKeys { url, keys },
    70 = OpenProject { name },
    71 = ChangeProject { project, change, by },
    72 = RemoveProject { project },
    73 = SetGrant { client, project, rights, by },
    74 = SetValue { project, kind, name, value, by },
    75 = Quarantine { agent, since, by },
    76 = LiftQuarantine { agent },
    80 = SetBridge { name, bridge, runner },
    81 = RemoveBridge { name },
    82 = SetBridgeSession { bridge, label, session },
    83 = ProvisionRunners { hire, hired, count, run, job },
    110 = Promotion { change },
    84 = BeginRunnerJob { lease, job, title },
    85 = SettleRunners { runs },
    90 = SetAccount { name, account },
    91 = SetRepository { name, repository },
    92 = UpdateHeads { repository, moves, is_all },
    93 = AddEvent { event, request },
    94 = ApproveEvent { event, by },
    95 = ImportEvent { event, after, run, job },
    96 = EndEvent { event, after, end },
    97 = SettleReports { reports },
    98 = CreateSignInLink { link, visit },
    99 = EndWebSession { hash, session },
        100 = SetWebhook { project, name, webhook, by },
        101 = SettleDeliveries { webhook, settled },
} }

impl From<Promotion> for Proposal {
    fn from(change: Promotion) -> Self {
        Self::Promotion { change: Arc::new(change) }
    }
}
