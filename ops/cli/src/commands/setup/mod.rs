//! Commands that set up projects, forges, repositories and bridges.

pub(crate) mod bridge;
pub(crate) mod events;
pub(crate) mod projects;
