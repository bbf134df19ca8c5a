//! From what somebody asks for to a run that is admitted and planned.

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
