//! Feature levels, which let coordinators of two versions work together during an upgrade.
//!
//! Every coordinator in a cluster supports the cluster's feature level. A new kind of proposal, or
//! a change to the effect of an existing kind, applies only from the level that introduced it.
//!
//! # Design
//!
//! - All changes between two releases share one level. The behavior of a released level never
//!   changes. The seeded scenarios in `tests/fuzz.rs` check this.
//! - Two versions can hash the same row differently, because the newer version may have added
//!   fields. Coordinators normally compare a hash chain of the rows that they write, but they skip
//!   the comparison while any coordinator supports a level above the cluster's level.
//! - The chain restarts once no coordinator supports a higher level. That happens when the level is
//!   raised, and when the last coordinator of a newer version is downgraded or removed.

use crate::proposal::{NewRun, Promotion, Proposal};

/// The level that a new group has.
pub(crate) const LEVEL_FIRST: u32 = 1;

/// From here on counts what is newer than 0.1.0: whose artifacts are, how clients share and runs
/// take turns, what preemptions, timeouts and priorities do, that attempts keep their results,
/// and that the time of slots is counted.
pub const LEVEL_SECOND: u32 = 2;

/// From here on projects are rows, with grants, secrets and limits, and runs are trusted, own or
/// foreign.
pub const LEVEL_THIRD: u32 = 3;

/// From here on there are bridges to the CI of forges.
pub const LEVEL_FOURTH: u32 = 4;

/// From here on events of forges start runs, and there is a page.
pub const LEVEL_FIFTH: u32 = 5;

/// From here on jobs deploy to environments that are rows, and there are releases and an audit trail.
pub const LEVEL_SIXTH: u32 = 6;

/// From here on who falls silent after a notice was preempted, artifacts of lost attempts go, and force ends steps.
/// It also sets this version apart from the builds of the sixth level, which hashed their rows each in its way.
pub(crate) const LEVEL_SEVENTH: u32 = 7;

/// From here on no limit of its project refuses a rollback.
pub(crate) const LEVEL_EIGHTH: u32 = 8;

/// From here on a job knows in which attempt of its run it was queued.
pub(crate) const LEVEL_NINTH: u32 = 9;

/// From here on a submission may ask for a part of its pipeline, of which an earlier leader would plan all. Nothing changes in `apply`.
pub const LEVEL_TENTH: u32 = 10;

/// From here on a retry notes who asked for it, may have another concurrency group, and frees the names of the artifacts of what it repeats.
/// Deploys keep the order of their legs, promotions and groups, a rollback passes what has not begun, and one that is stuck knows what it leaves.
pub const LEVEL_ELEVENTH: u32 = 11;

/// From here on a run that was retried does not deploy over one that was asked for after that retry, and where all stay in line none
/// passes an earlier run that waits at another gate.
pub(crate) const LEVEL_TWELFTH: u32 = 12;

/// From here on the leader may take back that the windows of an environment are open.
pub const LEVEL_THIRTEENTH: u32 = 13;

/// From this level on, the messages that are stored in rows use their current wording. See
/// `notes.rs`.
pub const LEVEL_FOURTEENTH: u32 = 14;

/// The newest level that this version knows. Replicas and coordinators are told it when they
/// are made, so that the tests of upgrades can make some of the next version: what this
/// one is to that, its predecessor was to this.
pub const FEATURE_LEVEL: u32 = LEVEL_FOURTEENTH;

impl Proposal {
    /// The level from which on it may be proposed. Every kind is named: one that is forgotten
    /// would get into a log that other replicas cannot read.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Probe { .. } => FEATURE_LEVEL + 1,
            Self::BeginSideEffects { .. } => LEVEL_FOURTEENTH,
            Self::Promotion { change } if matches!(**change, Promotion::AddProjectKey { .. }) => {
                LEVEL_FOURTEENTH
            }
            Self::RefreshIssuerKeys { .. } => LEVEL_FOURTEENTH,
            Self::DeleteRun { .. } => LEVEL_FOURTEENTH,
            Self::RetryRun { concurrency: Some(_), .. } => LEVEL_ELEVENTH,
            Self::Promotion { .. } | Self::ForceCancel { .. } => LEVEL_SIXTH,
            Self::RecordSlots { .. } => LEVEL_SECOND,
            Self::SetAccount { .. }
            | Self::SetRepository { .. }
            | Self::NoteHeads { .. }
            | Self::AddEvent { .. }
            | Self::ApproveEvent { .. }
            | Self::ImportEvent { .. }
            | Self::EndEvent { .. }
            | Self::SettleReports { .. }
            | Self::Invite { .. }
            | Self::SetWebhook { .. }
            | Self::SettleDeliveries { .. }
            | Self::EndVisit { .. } => LEVEL_FIFTH,
            Self::SetBridge { .. }
            | Self::RemoveBridge { .. }
            | Self::NoteSession { .. }
            | Self::Hire { .. }
            | Self::BeginHire { .. }
            | Self::SettleHires { .. } => LEVEL_FOURTH,
            // A replica that skips the field would lead later, and take a fork's run for any other.
            Self::AdmitRun { run: NewRun { tenancy: Some(_), .. }, .. }
            | Self::FoundAnew { held: true, .. }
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
            | Self::GiveUp { .. }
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
            | Self::FoundAnew { held: false, .. } => LEVEL_FIRST,
        }
    }
}
