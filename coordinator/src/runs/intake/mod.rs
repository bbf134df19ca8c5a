//! Turns a submission into a run: validates it, determines its trust level, stores its documents,
//! plans its jobs and admits it.

pub(crate) mod admission;
mod deployment_details;
pub(crate) mod documents;
pub(crate) mod forge_task;
mod github_context;
mod inputs;
pub(crate) mod planner;
pub(crate) mod secrets;
pub(crate) mod submission;
pub(crate) mod trust;
