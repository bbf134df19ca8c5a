//! Parsers for the sections of a workflow file, such as `on`, `jobs` and `steps`.

pub(crate) mod cache_settings;
pub(crate) mod concurrency;
mod container;
pub(crate) mod job;
pub(crate) mod permissions;
pub(crate) mod steading_settings;
pub(crate) mod step;
pub(crate) mod trigger;
pub(crate) mod workflow_call;
