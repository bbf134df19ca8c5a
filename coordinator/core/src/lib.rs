//! The replicated state machine. This crate is synchronous and deterministic, and performs no I/O.
//!
//! [`State::apply`] is the only way to change the state. It returns effects, which the caller
//! carries out. [`placement::place`] chooses agents for jobs from a snapshot of the state. Those
//! choices are submitted as a proposal, which `apply` validates like any other.

/// Whether a test has injected the named bug. Always false in production builds. See [`mutation`].
#[cfg(any(test, feature = "testkit"))]
macro_rules! has_bug {
    ($bug:ident) => {
        crate::mutation::is_on(crate::mutation::Mutation::$bug)
    };
}
#[cfg(not(any(test, feature = "testkit")))]
macro_rules! has_bug {
    ($bug:ident) => {
        false
    };
}

mod agent;
mod artifact;
mod aside;
mod attempt;
mod bridge;
mod claim;
mod deletion;
mod deploys;
mod effect;
mod events;
mod explain;
mod fleet;
mod forges;
mod group;
mod hiring;
mod identity;
mod image;
mod index;
mod invariants;
mod job;
mod lease;
mod level;
mod limits;
mod lock;
mod members;
#[cfg(any(test, feature = "testkit"))]
pub mod mutation;
mod notes;
mod oidc;
mod outstanding;
pub mod placement;
pub mod pools;
mod projects;
mod promotion;
mod proposal;
mod quarantine;
mod reads;
mod refound;
mod replica;
mod retry;
mod rows;
mod run;
mod share;
mod side_effects;
mod signers;
mod state;
mod table;
mod tenancy;
#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
#[cfg(test)]
mod tests;
mod usage;
mod visits;
mod webhooks;
mod writes;

pub use deploys::{
    AuditRecord, Ballot, CommitSource, Deploy, DeployCounters, DeployOrder, DeployRequest,
    DeployTarget, Emergency, Environment, EnvironmentKey, HistoryEntry, NewDeploy, NewRelease,
    Person, Phase, Policy, Refusals, Release, ReleaseKey, RequestStage, Rollout, RolloutStatus,
};
pub use effect::{Effect, Rejection};
pub use explain::{Explainer, Wait};
pub use forges::{
    About, Cause, Check, CheckKey, Delivery, DeliveryKey, DeliveryResult, Event, EventEnd,
    EventKey, ForgeAccount, HeadUpdate, NewEvent, NewRepository, PendingStatus, Progress,
    Repository, Schedule, WebSession, Webhook, Workflow,
};
pub use hiring::{
    Bridge, BridgeLabel, EphemeralRunner, ForgeJob, ForgeRunner, NewBridge, RunnerTitle,
};
pub use identity::{REMOVED, serial_subject, subject};
pub use image::ImageError;
pub use index::Load;
pub use job::is_generic_cancel_message;
pub use level::{
    FEATURE_LEVEL, LEVEL_ELEVENTH, LEVEL_FIFTH, LEVEL_FOURTEENTH, LEVEL_FOURTH, LEVEL_SECOND,
    LEVEL_SIXTH, LEVEL_TENTH, LEVEL_THIRD, LEVEL_THIRTEENTH,
};
pub use members::{Authority, Denial, EnrolledMember, Replica, Token};
pub use promotion::{Unmet, alias_of, matches, topic_of};
pub use proposal::{
    Assignment, Concurrency, Credentials, Lease, NewAgent, NewJob, NewRun, NewToken, Outcome,
    Promotion, Proposal, Request, Resolution, Word,
};
pub use refound::{EPOCHS_GAP, RUNS_GAP};
pub use replica::FOUNDER;
pub use rows::{
    Agent, Artifact, Cancel, Claim, ClaimKey, Deletion, Drain, EndedAttempt, Group, GroupKey, Job,
    JobCounts, JobStatus, Matrix, Member, Run, StaleResults, Waiter,
};
pub use side_effects::Repetition;
pub use signers::{Issuer, PublicKey, Rotation, SigningKey};
pub use state::State;
pub use table::Write;
pub use tenancy::{
    ANY, Grant, GrantKey, Limits, NewValue, PROJECT_DEFAULT, Project, ProjectChange, ProjectKey,
    Quarantine, Rights, Tenancy, Value, ValueKind,
};
pub use usage::{SlotTime, month_of};
pub use visits::SESSION_MS;
