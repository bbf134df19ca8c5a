//! Commands that start a coordinator, an agent or a whole trial farm.

pub(crate) mod agent;
pub(crate) mod coordinator;
pub(crate) mod dev;
mod metrics_server;
