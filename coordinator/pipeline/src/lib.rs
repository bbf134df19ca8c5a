//! The workflow language: parser, expressions and planner. The crate does no I/O, reads no clock,
//! and uses neither randomness nor tokio.
//!
//! - [`parse`] turns a workflow file into a [`Pipeline`], or into [`Diagnostic`]s with source
//!   positions.
//! - [`plan`] decides which jobs to create next, given the results so far.
//! - [`expression`] implements the `${{ }}` language, which the agent also uses.

pub mod credentials;
mod diagnostic;
pub mod event;
pub mod expression;
mod glob;
pub mod import;
pub mod job;
mod matrix;
mod metadata;
mod parse;
mod pipeline;
mod plan;
mod result;
mod rights;
mod secrets;
mod stored;
mod uses;

/// Action references (the value of `uses:`) and action metadata (`action.yml`).
pub mod action {
    pub use crate::metadata::{Action, ActionImage, ActionInput, Runs, Stages};
    pub use crate::parse::{check_action, parse_action};
    pub use crate::uses::{
        ActionReference, GITHUB, NativeAction, ParseActionReferenceError, RemoteAction,
    };
}

pub use diagnostic::Diagnostic;
pub use event::refs_of;
pub use parse::{
    Called, ForgePipeline, LOCK_FILE, NOT_FOR_GITHUB, Parsed, action_of_forge, calls,
    check_overlay, count_workflows, did_you_mean, gather, is_event, of_forge, parse, parse_here,
    parse_with, yaml_texts,
};
pub use pipeline::{
    Call, CallSecrets, Concurrency, Defaults, Environment, EventFilter, Input, InputKind, Job,
    Need, Node, Pipeline, RunsOn, Strategy, Trigger,
};
pub use plan::{
    Alone, Deploys, Fate, Group, Memo, Part, Plan, PlannedJob, Queued, Replaced, RunName, Site,
    Submission, Verdict, dependencies, is_called_by_attempt, is_meant, is_of, meant,
    needs_new_plan, of_any_leg, outermost, plan, plan_next, run_group, run_name,
};
pub use rights::{CacheMode, Level, Permissions};
pub use stored::{StoredSpec, StoredSpecError};
pub use uses::{Locked, is_yaml};
