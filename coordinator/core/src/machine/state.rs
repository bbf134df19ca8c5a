//! The replicated state: its tables, `apply` and the hash chain.
//!
//! The hash chain is a running hash of all proposals and their writes. Coordinators compare it to
//! detect that their states have diverged. A rejected proposal changes no row, but it is still
//! hashed into the chain. Coordinators must agree on which proposals they rejected as well as on
//! the rows that they wrote.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use imbl::Vector;
use steading_model::codec::{DecodeError, Encode, encode_bytes, record};
use steading_model::{
    AgentId, Digest, Epoch, Incarnation, JobId, ProjectId, ProjectName, RunId, Timestamp,
};

use crate::auth::enrollment_rows::{Authority, Denial, EnrolledMember, Replica, Token};
use crate::auth::oidc_rows::{Issuer, SigningKey};
use crate::deploy::rows::{
    AuditRecord, Deploy, DeployCounters, DeployRequest, DeployTarget, Environment, EnvironmentKey,
    NumberedKey, Person, Refusals, Release, ReleaseKey, TargetKey,
};
use crate::forge::bridge_rows::{Bridge, EphemeralRunner};
use crate::forge::rows::{
    Check, CheckKey, Delivery, DeliveryKey, Event, EventKey, ForgeAccount, Head, PendingStatus,
    Repository, WebSession, Webhook, Workflow,
};
use crate::machine::effect::{Effect, Rejection};
use crate::machine::index::Index;
use crate::machine::proposal::Proposal;
use crate::machine::rows::{
    Agent, AppliedRequest, Artifact, Claim, ClaimKey, Deletion, EndedAttempt, Group, GroupKey, Job,
    Matrix, Member, RequestKey, Run, StaleResults, SupersededJob, SupersededKey, Usage, Waiter,
};
use crate::machine::table::{Row, Table, Write};
use crate::projects::rows::{Grant, GrantKey, Project, Quarantine, Value, ValueKey};

/// Generates [`State`] from a list of tables, together with the methods that process every table.
macro_rules! tables {
    ($($number:literal $name:ident: $key:ty => $row:ty,)*) => {
        /// The replicated state of the farm.
        ///
        /// Cloning is cheap at any size, because clones share their data until one of them is
        /// modified. Readers can use a clone while proposals are applied to the original.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct State {
            pub(crate) meta: Meta,
            $(pub(crate) $name: Table<$row>,)*
            pub(crate) index: Index,
            /// The writes that have not been saved to the on-disk image yet.
            pub(crate) unsaved: Unsaved,
        }

        $(impl Row for $row {
            type Key = $key;
            const TABLE: u8 = $number;
        })*

        impl State {
            fn commit(&mut self, writes: &mut Vec<Write>) {
                $(self.$name.commit(writes);)*
            }

            /// Undoes the writes that remain in the tables' journals, without updating any index.
            fn undo_unindexed(&mut self) {
                $(self.$name.undo();)*
            }

            /// Every row of every table, encoded.
            pub(crate) fn encoded(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
                [$(Box::new(self.$name.encoded()) as Box<dyn Iterator<Item = _> + Send>),*].into_iter().flatten()
            }

            /// Loads one stored row. Returns `None` if no table has this number.
            pub(crate) fn load_row(
                &mut self,
                table: u8,
                key: &[u8],
                row: &[u8],
            ) -> Option<Result<(), DecodeError>> {
                match table {
                    $($number => Some(self.$name.load(key, row)),)*
                    _ => None,
                }
            }
        }
    };
}

// The table numbers are permanent. So is their order, because the hash chain includes writes in
// this order. Add a new table at the end. A table with an index must also be handled in `undo` and
// `build_index`.
tables! {
    1 runs: RunId => Run,
    2 jobs: JobId => Job,
    3 matrices: (RunId, String) => Matrix,
    4 agents: AgentId => Agent,
    5 claims: ClaimKey => Claim,
    6 waiters: (ClaimKey, u64) => Waiter,
    7 requests: RequestKey => AppliedRequest,
    8 artifacts: (RunId, String) => Artifact,
    9 replicas: u64 => Replica,
    13 groups: GroupKey => Group,
    // Keyed by job and attempt number.
    14 attempts: (JobId, u64) => EndedAttempt,
    15 stale: JobId => StaleResults,
    10 authorities: String => Authority,
    11 tokens: String => Token,
    12 denied: String => Denial,
    20 members: String => EnrolledMember,
    // Keyed by month, project and pool.
    21 usage: (String, String, String) => Usage,
    22 projects: ProjectName => Project,
    23 grants: GrantKey => Grant,
    24 values: ValueKey => Value,
    // Keyed by agent name.
    25 quarantines: String => Quarantine,
    26 keys: String => SigningKey,
    27 issuers: String => Issuer,
    28 bridges: String => Bridge,
    29 ephemeral_runners: RunId => EphemeralRunner,
    30 accounts: String => ForgeAccount,
    31 repositories: String => Repository,
    // `heads` is keyed by repository and ref, and `workflows` by repository and path.
    32 heads: (String, String) => Head,
    33 workflows: (String, String) => Workflow,
    34 events: EventKey => Event,
    35 reports: CheckKey => PendingStatus,
    36 checks: RunId => Check,
    37 web_sessions: String => WebSession,
    38 webhooks: (ProjectId, String) => Webhook,
    39 deliveries: DeliveryKey => Delivery,
    40 ledger: u64 => DeployCounters,
    41 persons: String => Person,
    42 environments: EnvironmentKey => Environment,
    43 deploys: JobId => Deploy,
    44 deploy_requests: NumberedKey => DeployRequest,
    45 releases: NumberedKey => Release,
    46 targets: TargetKey => DeployTarget,
    47 release_keys: u64 => ReleaseKey,
    48 records: u64 => AuditRecord,
    // Keyed by hour and user.
    49 refusals: (u64, String) => Refusals,
    50 superseded: SupersededKey => SupersededJob,
    51 deletions: RunId => Deletion,
}

/// Encoded writes, batched per proposal, oldest first. They are ignored when states are compared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unsaved {
    pub(crate) batches: Vector<Arc<Vec<Write>>>,
    /// The value of `Meta::applied` at the last call of `State::take_writes`.
    pub(crate) since: u64,
}

impl PartialEq for Unsaved {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The counters and the hash chain. Every proposal changes this row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The number of applied proposals, including rejected proposals.
    pub(crate) applied: u64,
    /// The number of accepted proposals.
    pub(crate) version: u64,
    pub(crate) now: Timestamp,
    pub(crate) chain: [u8; 32],
    pub(crate) counters: Counters,
    /// The cluster's feature level. 0 means level 1.
    pub(crate) level: u32,
    /// See [`State::chain_from`].
    pub(crate) chain_from: u64,
    /// See [`State::pending_upgrade`]. Also `None` if release 0.1.0 wrote this row.
    pub(crate) upgraded: Option<Timestamp>,
    /// See [`State::is_paused`].
    pub(crate) paused: bool,
}

record! { Meta { applied, version, now, chain, counters, level, chain_from, upgraded, paused } }

/// The last ID issued of each kind. A rejected proposal consumes no IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) run: RunId,
    pub(crate) job: JobId,
    pub(crate) agent: AgentId,
    pub(crate) epoch: Epoch,
    pub(crate) replica: u64,
    pub(crate) project: u64,
}

record! { Counters { run, job, agent, epoch, replica, project } }

/// The working state for applying one proposal.
#[derive(Debug)]
pub(crate) struct ApplyContext {
    pub(crate) now: Timestamp,
    /// The state version that is stamped on the rows that this proposal writes.
    pub(crate) version: u64,
    pub(crate) effects: Vec<Effect>,
    /// Whether a queued job may have become placeable.
    pub(crate) dispatch: bool,
    /// Concurrency group joins and departures, which are processed at the end of the proposal.
    pub(crate) steps: VecDeque<GroupStep>,
    /// Projects whose deployment requests are reviewed at the end of the proposal.
    pub(crate) review: BTreeSet<ProjectId>,
}

/// A deferred change to the membership of a concurrency group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GroupStep {
    Join(Member),
    Leave(Member),
}

/// The contents of an artifact.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArtifactTree {
    pub(crate) root: Digest,
    pub(crate) files: u32,
    pub(crate) bytes: u64,
}

/// The agent that hands back leases, and the details of its shutdown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandedBack {
    pub(crate) agent: AgentId,
    pub(crate) incarnation: Incarnation,
    pub(crate) window_ms: Option<u64>,
    pub(crate) preempted: bool,
}

impl State {
    /// Applies one proposal, with the same result on every replica. A rejected proposal changes
    /// only the count of applied proposals, the time and the hash chain.
    ///
    /// `now` is the leader's timestamp from the log entry. The state's time never goes backwards,
    /// so an earlier timestamp is clamped.
    ///
    /// # Errors
    ///
    /// Returns a [`Rejection`] if the proposal is invalid or was based on an outdated state.
    pub fn apply(&mut self, now: Timestamp, proposal: Proposal) -> Result<Vec<Effect>, Rejection> {
        let bytes = proposal.to_bytes();
        let counters = self.meta.counters;
        let mut ctx = ApplyContext {
            now: now.max(self.meta.now),
            version: self.meta.version + 1,
            effects: Vec::new(),
            dispatch: false,
            steps: VecDeque::new(),
            review: BTreeSet::new(),
        };
        self.audit_proposal(&ctx, &proposal);
        let outcome = self.apply_proposal(&mut ctx, proposal);
        let mut writes = Vec::new();
        if outcome.is_ok() {
            self.settle(&mut ctx);
            self.commit(&mut writes);
            self.meta.version = ctx.version;
        } else if has_bug!(ApplyRejectionPartially) {
            self.commit(&mut writes);
        } else {
            self.undo();
            self.meta.counters = counters;
        }
        self.meta.applied += 1;
        self.meta.now = ctx.now;
        self.meta.chain = self.meta.next_chain(&bytes, outcome.is_ok(), &writes);
        if !writes.is_empty() {
            self.unsaved.batches.push_back(Arc::new(writes));
        }
        outcome.map(|()| ctx.effects)
    }

    fn apply_proposal(
        &mut self,
        ctx: &mut ApplyContext,
        proposal: Proposal,
    ) -> Result<(), Rejection> {
        // Release 0.2.0 applies a forced cancellation at any level, and released behavior is fixed.
        if !matches!(proposal, Proposal::ForceCancel { .. }) {
            self.check_level(proposal.feature_level())?;
        }
        match proposal {
            Proposal::AdmitRun { run, jobs, sealed, complete } => {
                self.admit_run(ctx, run, jobs, sealed, complete)
            }
            Proposal::AppendJobs { run, offset, jobs, sealed } => {
                self.append_jobs(ctx, run, offset, jobs, sealed)
            }
            Proposal::ExtendRun { run, revision, seen, jobs, complete } => {
                self.extend_run(ctx, run, revision, seen, jobs, complete)
            }
            Proposal::CancelRun { run, request, reason } => {
                self.cancel_run(ctx, run, &request, &reason, false)
            }
            Proposal::ForceCancel { run, request, reason } => {
                self.cancel_run(ctx, run, &request, &reason, true)
            }
            Proposal::RegisterAgent { agent } => self.register_agent(ctx, agent),
            Proposal::RetireAgent { agent, incarnation } => {
                self.retire_agent(ctx, agent, incarnation)
            }
            Proposal::Assign { assignments } => self.assign(ctx, &assignments),
            Proposal::ExpireLeases { leases } => self.expire_leases(ctx, &leases),
            Proposal::ExplainLostAttempt { job, attempt, cause } => {
                self.explain_lost_attempt(ctx, job, attempt, &cause)
            }
            Proposal::BeginSideEffects { lease } => self.begin_side_effects(ctx, lease),
            Proposal::ReleaseLease { lease, class, started } => {
                self.release_lease(ctx, lease, class, started)
            }
            Proposal::CompleteAttempt { lease, outcome } => {
                self.complete_attempt(ctx, lease, outcome)
            }
            Proposal::CompleteEvictedAttempt { lease, outcome, used_mib } => {
                self.complete_evicted_attempt(ctx, lease, outcome, used_mib)
            }
            Proposal::ClaimAction { scope, action, lease } => {
                self.claim_action(ctx, (scope, action), lease)
            }
            Proposal::ResolveClaim { scope, action, lease, resolution } => {
                self.resolve_claim(ctx, &(scope, action), lease, resolution)
            }
            Proposal::RecordArtifact { lease, name, root, files, bytes, overwrite } => {
                let tree = ArtifactTree { root, files, bytes };
                self.record_artifact(ctx, lease, name, tree, overwrite)
            }
            Proposal::RetireRuns { runs } => self.retire_runs(ctx, &runs),
            Proposal::DeleteRun { run, manifest, by } => self.delete_run(ctx, run, manifest, &by),
            Proposal::RetryRun { run, request, revision, again, concurrency } => {
                self.retry_run(ctx, run, &request, revision, &again, concurrency)
            }
            Proposal::FailUnplaceable { jobs } => self.fail_unplaceable(ctx, &jobs),
            Proposal::RecordStale { lease, outcome } => self.record_stale(ctx, lease, &outcome),
            Proposal::HandBack { agent, incarnation, leases, window_ms, preempted } => {
                let back = HandedBack { agent, incarnation, window_ms, preempted };
                self.hand_back(ctx, back, &leases)
            }
            Proposal::CordonAgent { name, cordoned } => self.cordon_agent(ctx, &name, cordoned),
            Proposal::DrainAgent { name, request, deadline_ms } => {
                self.drain_agent(ctx, &name, request, deadline_ms)
            }
            Proposal::RemoveAgent { name } => self.remove_agent(ctx, &name),
            Proposal::AdmitReplica { storage_id, endpoint, level } => {
                self.admit_replica(ctx, storage_id, endpoint, level)
            }
            Proposal::UpdateReplica { replica, storage_id, endpoint, level } => {
                self.update_replica(ctx, replica, storage_id, endpoint, level)
            }
            Proposal::RemoveReplica { replica, force } => self.remove_replica(ctx, replica, force),
            Proposal::CreateToken { token } => self.create_token(ctx, token),
            Proposal::RevokeToken { id } => self.revoke_token(&id),
            Proposal::RedeemToken { id, secret, key, name } => {
                self.redeem_token(ctx, &id, secret, key, name)
            }
            Proposal::RenewMember { role, name, key } => self.renew_member(ctx, role, &name, key),
            Proposal::AddAuthority { storage_id, certificate, ancestors } => {
                self.add_authority(ctx, storage_id, certificate, ancestors)
            }
            Proposal::Deny { subject, reason, by } => self.deny(ctx, subject, &reason, by),
            Proposal::Allow { subject } => self.allow(&subject),
            Proposal::SetFeatureLevel { level } => self.set_feature_level(ctx, level),
            Proposal::RecordSlots { slot_ms_by_pool } => self.record_slots(ctx, slot_ms_by_pool),
            Proposal::CompareChain { .. } | Proposal::Probe { .. } => Ok(()),
            Proposal::RestoreCluster { cluster_id, held, age_ms } => {
                self.restore_cluster(ctx, &cluster_id, held, age_ms)
            }
            Proposal::Resume => self.resume(ctx),
            Proposal::Quarantine { agent, since, by } => {
                self.quarantine_agent(ctx, &agent, since, by)
            }
            Proposal::LiftQuarantine { agent } => self.lift_quarantine(&agent),
            Proposal::AddSigningKey { public, sealed, rotation } => {
                self.add_signing_key(ctx, (public, sealed), rotation)
            }
            Proposal::SetIssuer { name, issuer } => self.set_issuer(name, issuer),
            Proposal::SetIssuerKeys { url, keys } => self.set_issuer_keys(ctx, &url, &keys),
            Proposal::RefreshIssuerKeys { url, keys } => self.refresh_issuer_keys(ctx, &url, &keys),
            Proposal::OpenProject { name } => self.open_project(ctx, name),
            Proposal::ChangeProject { project, change, by } => {
                self.change_project(ctx, &project, change, &by)
            }
            Proposal::RemoveProject { project } => self.remove_project(ctx, &project),
            Proposal::SetGrant { client, project, rights, by } => {
                self.set_grant(ctx, (client, project.as_ref()), rights, by)
            }
            Proposal::SetValue { project, kind, name, value, by } => {
                self.set_value(ctx, &project, (kind, name), value, by)
            }
            Proposal::SetBridge { name, bridge, runner } => {
                self.set_bridge(ctx, &name, bridge, runner)
            }
            Proposal::RemoveBridge { name } => self.remove_bridge(&name),
            Proposal::SetBridgeSession { bridge, label, session } => {
                self.set_bridge_session(&bridge, label, session)
            }
            Proposal::ProvisionRunners { hire, hired, count, run, job } => {
                self.provision_runners(ctx, (&hire, hired, count), &run, &job)
            }
            Proposal::BeginRunnerJob { lease, job, title } => {
                self.begin_runner_job(ctx, lease, job, title)
            }
            Proposal::SettleRunners { runs } => self.settle_runners(&runs),
            Proposal::SetAccount { name, account } => self.set_account(name, account),
            Proposal::SetRepository { name, repository } => self.set_repository(name, repository),
            Proposal::UpdateHeads { repository, moves, is_all } => {
                self.update_heads(ctx, &repository, &moves, is_all)
            }
            Proposal::AddEvent { event, request } => self.add_event(ctx, event, request.as_ref()),
            Proposal::ApproveEvent { event, by } => self.approve_event(ctx, event, &by),
            Proposal::ImportEvent { event, after, run, job } => {
                self.import_event(ctx, (event, after), &run, &job)
            }
            Proposal::EndEvent { event, after, end } => self.end_event(ctx, (event, after), &end),
            Proposal::SettleReports { reports } => self.settle_reports(&reports),
            Proposal::SetWebhook { project, name, webhook, by } => {
                self.set_webhook((&project, name), webhook, &by)
            }
            Proposal::SettleDeliveries { webhook, settled } => {
                self.settle_deliveries(&webhook, settled)
            }
            Proposal::Promotion { change } => {
                self.apply_promotion(ctx, Arc::unwrap_or_clone(change))
            }
            Proposal::CreateSignInLink { link, visit } => {
                self.create_sign_in_link(ctx, &link, visit)
            }
            Proposal::EndWebSession { hash, session } => {
                self.end_web_session(ctx, &hash, session.as_ref())
            }
        }
    }

    /// Processes the consequences of an accepted proposal until none remain. They affect
    /// concurrency groups (including those that called workflows hold), deployment requests and
    /// finished runs.
    fn settle(&mut self, ctx: &mut ApplyContext) {
        loop {
            self.settle_groups(ctx);
            if let Some(project) = ctx.review.pop_first() {
                self.review_requests(ctx, project);
                continue;
            }
            let written: Vec<RunId> = self.runs.written().copied().collect();
            for run in written {
                self.release_finished_locks(ctx, run);
                self.finish_run_if_done(ctx, run);
                self.park_or_resume(ctx, run);
            }
            if ctx.steps.is_empty() && ctx.review.is_empty() {
                break;
            }
        }
        for run in self.runs.written() {
            self.emit_run_effects(ctx, *run);
        }
        if ctx.dispatch && self.index.queue_len > 0 {
            ctx.effects.push(Effect::Dispatch);
        }
    }

    /// Undoes the proposal's writes, including their index updates.
    fn undo(&mut self) {
        // Undo jobs before runs, because a job's queue entry depends on its run.
        for (id, row) in self.jobs.take_journal() {
            let new = self.jobs.restore(&id, row.clone());
            let run = row.as_ref().or(new.as_ref()).and_then(|job| self.runs.get(&job.run));
            self.index.job(new.as_deref(), row.as_deref(), run.map(Arc::as_ref));
        }
        for (id, row) in self.runs.take_journal() {
            let new = self.runs.restore(&id, row.clone());
            self.reindex_run(id, new.as_deref(), row.as_deref());
        }
        for (id, row) in self.agents.take_journal() {
            let new = self.agents.restore(&id, row.clone());
            self.index.agent(new.as_deref(), row.as_deref());
        }
        for (key, row) in self.claims.take_journal() {
            let new = self.claims.restore(&key, row.clone());
            self.index.claim(&key, new.as_deref(), row.as_deref());
        }
        for (key, row) in self.waiters.take_journal() {
            let new = self.waiters.restore(&key, row.clone());
            self.index.waiter(&key, new.as_deref(), row.as_deref());
        }
        for (key, row) in self.requests.take_journal() {
            let new = self.requests.restore(&key, row.clone());
            self.index.request(&key, new.as_deref(), row.as_deref());
        }
        for (name, row) in self.projects.take_journal() {
            self.projects.restore(&name, row.clone());
            self.index.project(&name, row.as_deref());
        }
        for (key, row) in self.events.take_journal() {
            self.events.restore(&key, row.clone());
            self.index.event(key, row.as_deref());
        }
        self.undo_unindexed();
    }
}

impl Meta {
    /// Extends the hash chain with one proposal. Replicas that applied the same proposals get the
    /// same hash, unless one of them has diverged.
    fn next_chain(&self, proposal: &[u8], accepted: bool, writes: &[Write]) -> [u8; 32] {
        let mut bytes = Vec::with_capacity(256 + 2 * proposal.len());
        bytes.extend_from_slice(&self.chain);
        (self.applied, self.now).encode(&mut bytes);
        accepted.encode(&mut bytes);
        encode_bytes(&mut bytes, proposal);
        self.counters.encode(&mut bytes);
        for (key, row) in writes {
            encode_bytes(&mut bytes, key);
            row.is_some().encode(&mut bytes);
            encode_bytes(&mut bytes, row.as_deref().unwrap_or_default());
        }
        *blake3::hash(&bytes).as_bytes()
    }
}
