//! The workflow language, which coordinators and agents share. The crate does no I/O, reads no
//! clock, and uses neither randomness nor tokio.
//!
//! - [`parse`] turns a workflow file into a [`Pipeline`], or into [`Diagnostic`]s with source
//!   positions.
//! - [`job`] defines the specification that a coordinator sends to an agent, and the job's result.
//! - [`expression`] implements the `${{ }}` language, which the agent also uses.

mod action_metadata;
mod action_reference;
mod cache_default;
mod diagnostic;
pub mod event;
pub mod expression;
mod glob;
pub mod job;
pub mod matrix;
mod parse;
mod permissions;
mod workflow;

/// Action references (the value of `uses:`) and action metadata (`action.yml`).
pub mod action {
    pub use crate::action_metadata::{Action, ActionImage, ActionInput, Runs, Stages};
    pub use crate::action_reference::{
        ActionReference, GITHUB, NativeAction, ParseActionReferenceError, RemoteAction,
    };
    pub use crate::parse::{check_action, parse_action};
}

pub use action_reference::{LockedCommits, is_yaml};
pub use diagnostic::Diagnostic;
pub use event::cache_refs;
pub use job::stored_spec::{SharedValue, StoredSpec, StoredSpecError};
pub use parse::{
    CalledWorkflows, ForgePipeline, LOCK_FILE, NOT_FOR_GITHUB, Parsed, calls, check_overlay,
    convert_forge_action, convert_forge_job, count_workflows, did_you_mean,
    gather_called_workflows, is_event, parse, parse_local_only, parse_with, suggest_label,
    yaml_to_json_strings,
};
pub use permissions::{CacheMode, ID_TOKEN, Level, Permissions};
pub use workflow::CacheDefault;
pub use workflow::{
    Call, CallSecrets, Concurrency, Container, Defaults, Environment, EventFilter, Input,
    InputKind, Job, Need, Node, Pipeline, RunsOn, Strategy, Trigger,
};
