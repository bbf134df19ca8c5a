//! Turns a submission into a run: validates it, determines its trust level, stores its documents,
//! plans its jobs and admits it.

pub(crate) mod admission;
mod deploys;
pub(crate) mod documents;
mod github;
mod inputs;
pub(crate) mod planner;
pub(crate) mod secrets;
pub(crate) mod submission;
pub(crate) mod task;
pub(crate) mod trust;
