//! What enters the replicated core: the closed list of everything that can
//! change it. Numbers in the encodings are for ever; what a kind means is never
//! changed, a new kind is added instead (see CONTRIBUTING, "add a proposal").

mod parts;
mod promotion;

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::variants;
use steading_model::{
    AgentId, Digest, FailureClass, Incarnation, JobId, Principal, ProjectId, ProjectName,
    RequestId, Role, RunId, Timestamp,
};

use crate::forges::{
    Account, Check, EventEnd, EventKey, Fate, Move, NewEvent, NewRepository, Visit, Webhook,
};
use crate::hiring::{ForgeJob, ForgeRunner, Hire, NewBridge, Title};
use crate::signers::{Issuer, PublicKey, Rotation};
use crate::tenancy::{NewValue, ProjectChange, ProjectKey, Rights, ValueKind};
pub use parts::{
    Assignment, Concurrency, Credentials, Lease, NewAgent, NewJob, NewRun, NewToken, Outcome,
    Request, Resolution,
};
pub use promotion::{Promotion, Word};

/// Everything that can happen to the farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Accepts a run with its first jobs. `sealed: false`: more follow by [`Proposal::AppendJobs`],
    /// and nothing of the run starts before it is sealed.
    AdmitRun { run: NewRun, jobs: Vec<NewJob>, sealed: bool, complete: bool },
    /// The next chunk of a run that is not sealed. `offset` is the number of jobs
    /// admitted so far; any other is refused, so that a doubled chunk changes nothing.
    AppendJobs { run: RunId, offset: u32, jobs: Vec<NewJob>, sealed: bool },
    /// What the planner made of the results so far. `revision` must be the run's
    /// (it counts accepted plans, and cancels); `seen` is how many needed jobs had ended
    /// in the version that was planned on, so that later endings leave another plan due.
    /// A large plan comes in chunks of whole keys, all but the last with `seen` as it was
    /// before and not `complete`.
    ExtendRun { run: RunId, revision: u32, seen: u32, jobs: Vec<NewJob>, complete: bool },
    /// Somebody wants the run to end. Queued jobs end at once, leased ones are asked to;
    /// the planner is asked again, so that what runs `always()` still does. A run that is
    /// not sealed ends with it. Another cancel of the run changes nothing.
    CancelRun { run: RunId, request: Request, reason: String },
    /// The same, also of a run that was cancelled before, and what runs `always()` ends too or is
    /// never planned: GitHub's `force-cancel`.
    ForceCancel { run: RunId, request: Request, reason: String },
    /// A start of the agent of this name, made when nothing of an earlier start is left.
    /// Ends the earlier incarnation's leases as `agent_lost`.
    RegisterAgent { agent: NewAgent },
    /// The agent left on purpose: it takes no more work.
    RetireAgent { agent: AgentId, incarnation: Incarnation },
    /// The dispatcher's decisions, each re-checked on its own: what no longer holds
    /// is dropped with [`crate::Effect::NotAssigned`], the rest is granted.
    Assign { assignments: Vec<Assignment> },
    /// Leases whose time is over in the leader's memory. Those whose epoch is no
    /// longer current are passed over.
    ExpireLeases { leases: Vec<Lease> },
    /// The agent gives a lease back, its processes gone (or never started). Of the farm's
    /// own classes: tried again, counted only if it was started. Of the others: not
    /// started, tried again and counted, for another agent may be able to; started, the
    /// end of the job.
    ReleaseLease { lease: Lease, class: FailureClass, started: bool },
    /// The lease's attempt is about to start a step with side effects. Idempotent.
    BeginSideEffects { lease: Lease },
    /// The end of an attempt, once its result is durable.
    CompleteAttempt { lease: Lease, outcome: Outcome },
    /// Wants to execute an action that the cache does not have.
    ClaimAction { scope: ProjectName, action: Digest, lease: Lease },
    /// The claimant is done with the action.
    ResolveClaim { scope: ProjectName, action: Digest, lease: Lease, resolution: Resolution },
    /// A named output of the run. It belongs to the job that recorded it: its later attempts
    /// replace it, others are refused unless they `overwrite`. Before the second feature
    /// level the last upload of a name wins.
    RecordArtifact {
        lease: Lease,
        name: String,
        root: Digest,
        files: u32,
        bytes: u64,
        overwrite: bool,
    },
    /// Forgets finished runs, and ones whose submitter never sealed them. Others named
    /// here are passed over. See `State::runs_to_retire`.
    RetireRuns { runs: Vec<RunId> },
    /// Deletes a finished run at a project manager's request. `manifest` is a blob that lists what
    /// the coordinators must remove from their stores.
    DeleteRun { run: RunId, manifest: Digest, by: Principal },
    /// Lets a run that has ended go on from what failed or was cancelled. `again`: keys
    /// that depended on these, which are planned anew. `revision` must be the run's.
    /// `concurrency`: the run's group from now on, or its lack, where that is another than it was.
    RetryRun {
        run: RunId,
        request: Request,
        revision: u32,
        again: Vec<String>,
        concurrency: Option<Option<Concurrency>>,
    },
    /// Ends queued jobs that no agent that is known could ever run. Others named here are
    /// passed over. See `State::unplaceable`.
    GiveUp { jobs: Vec<JobId> },
    /// A result was refused because the lease was over: remembered for people.
    RecordStale { lease: Lease, outcome: Outcome },
    /// The agent gives back, in one step, leases of which nothing was started: they are
    /// queued again and not counted. Those that it does not hold are passed over. With a
    /// window it leaves when that is over, and takes no more work until it registers again.
    HandBack {
        agent: AgentId,
        incarnation: Incarnation,
        leases: Vec<Lease>,
        window_ms: Option<u64>,
        preempted: bool,
    },
    /// Somebody wants the agent of this name to get no more work, or to get some again:
    /// then it is not drained any longer either.
    CordonAgent { name: String, cordoned: bool },
    /// Somebody wants the agent of this name empty: it gets no more work, what it has not
    /// started is given back, and what runs after `deadline_ms` is stopped and given back.
    /// Without a deadline it may take as long as it takes. A repetition of the same
    /// request changes nothing.
    DrainAgent { name: String, request: RequestId, deadline_ms: Option<u64> },
    /// The agent of this name is never to come back. What it runs is stopped; its leases
    /// end when it gives them back, or are not prolonged any more.
    RemoveAgent { name: String },
    /// Makes a directory a member of the group, under a new id. Repeated for one that is
    /// known, it changes no more than [`Proposal::UpdateReplica`] does.
    AdmitReplica { storage_id: String, endpoint: String, level: u32 },
    /// What a member says of itself, at every start. Also how the founder becomes known.
    UpdateReplica { replica: u64, storage_id: String, endpoint: String, level: u32 },
    /// Somebody wants the member out of the group: raft's configuration follows.
    /// `force`: also where that makes the number of voters even.
    RemoveReplica { replica: u64, force: bool },
    /// All replicas know this level: its kinds of proposals may be used. See `level`.
    SetFeatureLevel { level: u32 },
    /// The leader's hash chain after the entry `index` of the log. It changes nothing; a
    /// replica that has another one stops.
    CompareChain { index: u64, chain: [u8; 32] },
    /// Changes nothing. Of the level after the newest, which no version knows: for tests of upgrades.
    Probe { note: String },
    /// A join token. Its secret stays with who asked for it.
    CreateToken { token: NewToken },
    /// Nobody joins with it any more.
    RevokeToken { id: String },
    /// Somebody with a key wants to join. `secret`: SHA-256 of what the joiner said;
    /// `key`: of its public key. Repeated for the same key, it is answered again.
    RedeemToken { id: String, secret: [u8; 32], key: [u8; 32], name: String },
    /// A member gets a new certificate for its key.
    RenewMember { role: Role, name: String, key: [u8; 32] },
    /// The CA of a coordinator, DER, and those above it.
    AddAuthority { storage_id: String, certificate: Vec<u8>, ancestors: Vec<Vec<u8>> },
    /// Nobody believes `subject` any more: see [`crate::subject`].
    Deny { subject: String, reason: String, by: Principal },
    /// Takes a denial back.
    Allow { subject: String },
    /// A new group goes on from the state of another one: see `refound`. Applied once,
    /// before the group has a log; never proposed. `held`: no job begins before [`Proposal::Resume`].
    /// `age_ms`: of the state.
    FoundAnew { cluster_id: String, held: bool, age_ms: u64 },
    /// Jobs may begin in a farm that was restored.
    Resume,
    /// For so many milliseconds more, summed over slots, were agents of these pools connected. Counted
    /// each time that it is applied.
    RecordSlots { slot_ms_by_pool: BTreeMap<String, u64> },
    /// A key that signs the identity tokens of jobs. Those whose tokens are all over go.
    AddSigningKey { public: PublicKey, sealed: Vec<u8>, rotation: Rotation },
    /// Replaces which tokens of another system stand for a client; no `issuer` removes that.
    SetIssuer { name: String, issuer: Option<Issuer> },
    /// Replaces the keys of all issuers that have this URL.
    SetIssuerKeys { url: String, keys: Vec<PublicKey> },
    /// The leader fetched these keys from the issuer. Issuers with pinned keys are not changed.
    RefreshIssuerKeys { url: String, keys: Vec<PublicKey> },
    /// Makes the project of this name, where there is none.
    OpenProject { name: ProjectName },
    /// Counts for runs that are admitted from now on; limits count at once.
    ChangeProject { project: ProjectKey, change: ProjectChange, by: Principal },
    /// Its rights and values go, its runs are cancelled and retired; then the name is free.
    RemoveProject { project: ProjectKey },
    /// Replaces what `client`, or everybody ([`crate::ANY`]), may do in the project, or in all of
    /// them; no `rights` take the grant away.
    SetGrant { client: String, project: Option<ProjectKey>, rights: Option<Rights>, by: Principal },
    /// Replaces a secret or variable; no `value` removes it.
    SetValue {
        project: ProjectKey,
        kind: ValueKind,
        name: String,
        value: Option<NewValue>,
        by: Principal,
    },
    /// What the agent of this name wrote into the cache since then is no hit.
    Quarantine { agent: String, since: Timestamp, by: Principal },
    /// It is again.
    LiftQuarantine { agent: String },
    /// Makes or changes a bridge; what is not said stays.
    SetBridge { name: String, bridge: Option<NewBridge>, runner: Option<ForgeRunner> },
    /// It hires no more, and goes with its last hire and session.
    RemoveBridge { name: String },
    /// Replaces what the forge knows the leader by for this label; no `session` forgets it.
    NoteSession { bridge: String, label: String, session: Option<Vec<u8>> },
    /// Admits `count` such runs of this one job. `hired` must be the bridge's. A hire that has a
    /// registration has taken the label's session.
    Hire { hire: Arc<Hire>, hired: u64, count: u32, run: Arc<NewRun>, job: Arc<NewJob> },
    /// The forge's job is about to begin under this lease. Another one changes nothing.
    BeginHire { lease: Lease, job: Option<ForgeJob>, title: Option<Title> },
    /// Nothing of these runs, which have ended, is left at their forge.
    SettleHires { runs: Vec<RunId> },
    /// Replaces who the farm is at a forge; no `account` removes it.
    SetAccount { name: String, account: Option<Account> },
    /// The events of this repository, `OWNER/NAME` in lower case, start runs of its project.
    SetRepository { name: String, repository: NewRepository },
    /// Heads that moved and start nothing. `is_all`: with these all of the repository's are known.
    NoteHeads { repository: String, moves: Vec<Move>, is_all: bool },
    /// Something happened in a repository: see `events::queue`.
    AddEvent { event: Arc<NewEvent>, request: Option<Request> },
    /// A stranger's commit may run; or an event that failed is to be tried again.
    ApproveEvent { event: EventKey, by: Principal },
    /// Admits the run of this one job, which fetches the event's commit. `after`: its import before.
    ImportEvent { event: EventKey, after: Option<RunId>, run: Arc<NewRun>, job: Arc<NewJob> },
    /// All runs of the event were admitted. `after`: its import.
    EndEvent { event: EventKey, after: Option<RunId>, end: Arc<EventEnd> },
    /// The forge has taken the last word of these reports, each of this version, or never will.
    SettleReports { reports: Vec<(Check, u64)> },
    /// A link to the page, by the hash of its secret.
    Invite { link: String, visit: Visit },
    /// Ends a session or a link; a link may become this `session`.
    EndVisit { hash: String, session: Option<String> },
    /// Replaces who hears of the project's runs under this name; no `webhook` removes it.
    SetWebhook { project: ProjectKey, name: String, webhook: Option<Webhook>, by: Principal },
    /// What became of a webhook's deliveries, each by its number and run.
    SettleDeliveries { webhook: (ProjectId, String), settled: Vec<((u64, RunId), Option<Fate>)> },
    /// Of environments, releases and rollouts.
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
    11 = ClaimAction { scope, action, lease },
    12 = ResolveClaim { scope, action, lease, resolution },
    13 = RecordArtifact { lease, name, root, files, bytes, overwrite },
    14 = RetireRuns { runs },
    121 = DeleteRun { run, manifest, by },
    40 = RetryRun { run, request, revision, again, concurrency },
    41 = GiveUp { jobs },
    42 = RecordStale { lease, outcome },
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
    60 = FoundAnew { cluster_id, held, age_ms },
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
    82 = NoteSession { bridge, label, session },
    83 = Hire { hire, hired, count, run, job },
    110 = Promotion { change },
    84 = BeginHire { lease, job, title },
    85 = SettleHires { runs },
    90 = SetAccount { name, account },
    91 = SetRepository { name, repository },
    92 = NoteHeads { repository, moves, is_all },
    93 = AddEvent { event, request },
    94 = ApproveEvent { event, by },
    95 = ImportEvent { event, after, run, job },
    96 = EndEvent { event, after, end },
    97 = SettleReports { reports },
    98 = Invite { link, visit },
    99 = EndVisit { hash, session },
        100 = SetWebhook { project, name, webhook, by },
        101 = SettleDeliveries { webhook, settled },
} }

impl From<Promotion> for Proposal {
    fn from(change: Promotion) -> Self {
        Self::Promotion { change: Arc::new(change) }
    }
}
