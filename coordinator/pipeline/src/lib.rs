//! The workflow language: parser, expressions and planner. The crate does no I/O, reads no clock,
//! and uses neither randomness nor tokio.
//!
//! - [`parse`] turns a workflow file into a [`Pipeline`], or into [`Diagnostic`]s with source
//!   positions.
//! - [`plan`] decides which jobs to create next, given the results so far.
//! - [`expression`] implements the `${{ }}` language, which the agent also uses.

mod action_metadata;
mod action_reference;
mod diagnostic;
pub mod event;
pub mod expression;
mod glob;
pub mod job;
mod matrix;
mod parse;
mod permissions;
mod plan;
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
pub use job::stored_spec::{StoredSpec, StoredSpecError};
pub use parse::{
    CalledWorkflows, ForgePipeline, LOCK_FILE, NOT_FOR_GITHUB, Parsed, calls, check_overlay,
    convert_forge_action, convert_forge_job, count_workflows, did_you_mean,
    gather_called_workflows, is_event, parse, parse_local_only, parse_with, yaml_to_json_strings,
};
pub use permissions::{CacheMode, Level, Permissions};
pub use plan::{
    ExecutionSite, Group, JobDisposition, JobSelection, LocalMachine, Plan, PlanMemo,
    PlannedDeployment, PlannedJob, QueuedAttempt, ReplacedJob, RunInfo, Submission, Verdict,
    call_depends_on_attempt, dependencies, is_job_or_callee, matches_selector, needs_new_plan,
    plan, plan_next, run_group, run_name, select_jobs, top_level_job_id, without_leg_numbers,
};
pub use workflow::{
    Call, CallSecrets, Concurrency, Defaults, Environment, EventFilter, Input, InputKind, Job,
    Need, Node, Pipeline, RunsOn, Strategy, Trigger,
};
