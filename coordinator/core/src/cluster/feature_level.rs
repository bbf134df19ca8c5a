//! Feature levels, which let coordinators of two versions work together during an upgrade.
//!
//! Every coordinator in a cluster supports the cluster's feature level. A new kind of proposal, or
//! a change to the effect of an existing kind, applies only from the level that introduced it.
//!
//! # Design
//!
//! - All changes between two releases share one level. The behavior of a released level never
//!   changes. The seeded scenarios in `tests::fuzz` check this.
//! - Unreleased builds between 0.1.0 and 0.2.0 used levels 2 to 12. Their rules are not
//!   implemented, so data at those levels is refused.
//! - Release 0.1.0 takes no checkpoint at shutdown, so the end of its log is replayed after an
//!   upgrade. The checks for [`LEVEL_0_2`] keep the rules under which those entries were applied.
//! - Two versions can hash the same row differently, because the newer version may have added
//!   fields. Coordinators normally compare a hash chain of the rows that they write, but they skip
//!   the comparison while any coordinator supports a level above the cluster's level.
//! - The chain restarts once no coordinator supports a higher level. That happens when the level is
//!   raised, and when the last coordinator of a newer version is downgraded or removed.

use crate::machine::proposal::{NewRun, Promotion, Proposal};

/// The level of release 0.1.0, and of a new cluster until its first leader raises the level.
pub const LEVEL_0_1: u32 = 1;

/// The level of release 0.2.0. Adds projects, runner bridges, forge events, deployments, quotas and
/// the audit trail. Also changes how artifacts, retries, preemptions and priorities are handled.
pub const LEVEL_0_2: u32 = 13;

/// The level of release 0.3.0. Adds run deletion, signing keys per project and the record of a
/// job's side effects. Also rewords the messages that are stored in rows (see `StoredMessages`).
pub const LEVEL_0_3: u32 = 14;

/// The newest feature level that this version supports. Replicas and coordinators receive the level
/// as a constructor argument, so that upgrade tests can simulate the next version.
pub const FEATURE_LEVEL: u32 = LEVEL_0_3;

/// The reason why this version cannot work with data at some feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedLevel {
    #[error(
        "the cluster is at feature level {level}, but this version supports only level {newest}: \
         use the version that wrote the data, or a later one"
    )]
    TooNew { level: u32, newest: u32 },
    #[error(
        "the cluster is at feature level {level}, so an unreleased build wrote its data: open the \
         data with release 0.2.0, run `stead cluster commit-upgrade`, take a backup, and restore \
         that backup with this version"
    )]
    Unreleased { level: u32 },
}

/// Checks that a version whose newest feature level is `newest` implements the rules of `level`.
///
/// # Errors
///
/// [`UnsupportedLevel`].
pub const fn check_level_supported(level: u32, newest: u32) -> Result<(), UnsupportedLevel> {
    if level > newest {
        Err(UnsupportedLevel::TooNew { level, newest })
    } else if level > LEVEL_0_1 && level < LEVEL_0_2 {
        Err(UnsupportedLevel::Unreleased { level })
    } else {
        Ok(())
    }
}

impl Proposal {
    /// The lowest feature level at which this proposal may be submitted.
    ///
    /// The match is deliberately exhaustive. A kind of proposal that got too low a level by default
    /// could enter a log that older replicas cannot read.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Probe { .. } => FEATURE_LEVEL + 1,
            Self::Promotion { change } if matches!(**change, Promotion::AddProjectKey { .. }) => {
                LEVEL_0_3
            }
            Self::BeginSideEffects { .. }
            | Self::CompleteEvictedAttempt { .. }
            | Self::ExplainLostAttempt { .. }
            | Self::RefreshIssuerKeys { .. }
            | Self::DeleteRun { .. } => LEVEL_0_3,
            Self::AdmitRun { run: NewRun { tenancy: Some(_), .. }, .. }
            | Self::RetryRun { concurrency: Some(_), .. }
            | Self::Promotion { .. }
            | Self::ForceCancel { .. }
            | Self::RecordSlots { .. }
            | Self::SetAccount { .. }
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
            | Self::EndWebSession { .. }
            | Self::SetBridge { .. }
            | Self::RemoveBridge { .. }
            | Self::SetBridgeSession { .. }
            | Self::ProvisionRunners { .. }
            | Self::BeginRunnerJob { .. }
            | Self::SettleRunners { .. }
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
            | Self::SetValue { .. } => LEVEL_0_2,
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
            | Self::RestoreCluster { .. } => LEVEL_0_1,
        }
    }
}
