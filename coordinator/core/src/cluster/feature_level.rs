//! Feature levels, which let coordinators of two versions work together during an upgrade.
//!
//! Every coordinator in a cluster supports the cluster's feature level. A new kind of proposal, or
//! a change to the effect of an existing kind, applies only from the level that introduced it.
//!
//! # Design
//!
//! - All changes between two releases share one level. The behavior of a released level never
//!   changes. The seeded scenarios in `tests::fuzz` check this.
//! - Two versions can hash the same row differently, because the newer version may have added
//!   fields. Coordinators normally compare a hash chain of the rows that they write, but they skip
//!   the comparison while any coordinator supports a level above the cluster's level.
//! - The chain restarts once no coordinator supports a higher level. That happens when the level is
//!   raised, and when the last coordinator of a newer version is downgraded or removed.

use crate::machine::proposal::{NewRun, Promotion, Proposal};

/// The initial feature level of a new cluster.
pub(crate) const LEVEL_0_1: u32 = 1;

/// The first level after release 0.1.0. Adds artifact ownership, per-client quotas, fair ordering
/// between runs, stored results for earlier attempts, and accounting of agent time. Also changes
/// how preemptions, timeouts and priorities are handled.
pub const LEVEL_SECOND: u32 = 2;

/// Adds projects, with their grants, secrets and limits, and the trust levels of runs.
pub const LEVEL_THIRD: u32 = 3;

/// Adds runner bridges, which provide self-hosted runners to a forge's own CI system.
pub const LEVEL_FOURTH: u32 = 4;

/// Adds runs that are started by forge events, and sessions for the web UI.
pub const LEVEL_FIFTH: u32 = 5;

/// Adds environments, releases and the audit trail.
pub const LEVEL_SIXTH: u32 = 6;

/// Changes three behaviors:
///
/// - An agent that is lost after a preemption notice counts as preempted.
/// - Artifacts of lost attempts are removed.
/// - A forced cancellation stops running steps.
///
/// This level also excludes the level 6 builds, which did not all hash their rows in the same way.
pub(crate) const LEVEL_SEVENTH: u32 = 7;

/// Exempts rollbacks from project limits.
pub(crate) const LEVEL_EIGHTH: u32 = 8;

/// Records the run attempt in which each job was queued.
pub(crate) const LEVEL_NINTH: u32 = 9;

/// Allows partial runs (`--job`, `--matrix`). An older leader would run the whole workflow instead.
/// Does not change `apply`.
pub const LEVEL_TENTH: u32 = 10;

/// Changes retries and the ordering of deployments:
///
/// - A retry records its requester, can change the run's concurrency group, and frees the artifact
///   names of the jobs that it repeats.
/// - Deployments keep the order of their matrix jobs, promotions and concurrency groups.
/// - A rollback overtakes deployments that have not started.
/// - A stuck rollback remembers the release that it was rolling back from.
pub const LEVEL_ELEVENTH: u32 = 11;

/// A retried run does not deploy over a deployment that was requested after the retry. With
/// `queue: max`, a run does not overtake an earlier run that is waiting for another environment.
pub(crate) const LEVEL_TWELFTH: u32 = 12;

/// Lets the leader start a deployment freeze during a period that it had already recorded as free
/// of freezes.
pub const LEVEL_0_2: u32 = 13;

/// Switches the messages that are stored in rows to their current wording. See `StoredMessages`.
pub const LEVEL_0_3: u32 = 14;

/// The newest feature level that this version supports. Replicas and coordinators receive the level
/// as a constructor argument, so that upgrade tests can simulate the next version.
pub const FEATURE_LEVEL: u32 = LEVEL_0_3;

impl Proposal {
    /// The lowest feature level at which this proposal may be submitted.
    ///
    /// The match is deliberately exhaustive. A kind of proposal that got too low a level by default
    /// could enter a log that older replicas cannot read.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Probe { .. } => FEATURE_LEVEL + 1,
            Self::BeginSideEffects { .. } => LEVEL_0_3,
            Self::Promotion { change } if matches!(**change, Promotion::AddProjectKey { .. }) => {
                LEVEL_0_3
            }
            Self::RefreshIssuerKeys { .. } => LEVEL_0_3,
            Self::DeleteRun { .. } => LEVEL_0_3,
            Self::RetryRun { concurrency: Some(_), .. } => LEVEL_ELEVENTH,
            Self::Promotion { .. } | Self::ForceCancel { .. } => LEVEL_SIXTH,
            Self::RecordSlots { .. } => LEVEL_SECOND,
            Self::SetAccount { .. }
            | Self::SetRepository { .. }
            | Self::UpdateHeads { .. }
            | Self::AddEvent { .. }
            | Self::ApproveEvent { .. }
            | Self::ImportEvent { .. }
            | Self::EndEvent { .. }
            | Self::SettleReports { .. }
            | Self::CreateSignInLink { .. }
            | Self::SetWebhook { .. }
            | Self::SettleDeliveries { .. }
            | Self::EndWebSession { .. } => LEVEL_FIFTH,
            Self::SetBridge { .. }
            | Self::RemoveBridge { .. }
            | Self::SetBridgeSession { .. }
            | Self::ProvisionRunners { .. }
            | Self::BeginRunnerJob { .. }
            | Self::SettleRunners { .. } => LEVEL_FOURTH,
            // An older replica would ignore `tenancy`. If it later became leader, it would treat a
            // fork's run like any other run.
            Self::AdmitRun { run: NewRun { tenancy: Some(_), .. }, .. }
            | Self::RestoreCluster { held: true, .. }
            | Self::Resume
            | Self::AddSigningKey { .. }
            | Self::SetIssuer { .. }
            | Self::SetIssuerKeys { .. }
            | Self::OpenProject { .. }
            | Self::ChangeProject { .. }
            | Self::RemoveProject { .. }
            | Self::SetGrant { .. }
            | Self::Quarantine { .. }
            | Self::LiftQuarantine { .. }
            | Self::SetValue { .. } => LEVEL_THIRD,
            Self::AdmitRun { run: NewRun { tenancy: None, .. }, .. }
            | Self::AppendJobs { .. }
            | Self::ExtendRun { .. }
            | Self::CancelRun { .. }
            | Self::RegisterAgent { .. }
            | Self::RetireAgent { .. }
            | Self::Assign { .. }
            | Self::ExpireLeases { .. }
            | Self::ReleaseLease { .. }
            | Self::CompleteAttempt { .. }
            | Self::ClaimAction { .. }
            | Self::ResolveClaim { .. }
            | Self::RecordArtifact { .. }
            | Self::RetireRuns { .. }
            | Self::RetryRun { concurrency: None, .. }
            | Self::FailUnplaceable { .. }
            | Self::RecordStale { .. }
            | Self::SetFeatureLevel { .. }
            | Self::CompareChain { .. }
            | Self::AdmitReplica { .. }
            | Self::UpdateReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::RedeemToken { .. }
            | Self::RenewMember { .. }
            | Self::AddAuthority { .. }
            | Self::Deny { .. }
            | Self::Allow { .. }
            | Self::HandBack { .. }
            | Self::CordonAgent { .. }
            | Self::DrainAgent { .. }
            | Self::RemoveAgent { .. }
            | Self::RestoreCluster { held: false, .. } => LEVEL_0_1,
        }
    }
}
