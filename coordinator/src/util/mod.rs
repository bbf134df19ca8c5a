//! Small helpers shared by the coordinator's other modules.

pub(crate) mod blocking;
pub(crate) mod controller;
pub(crate) mod disk_monitor;
pub(crate) mod leadership;
pub(crate) mod lru_cache;
pub(crate) mod metric_definitions;
pub(crate) mod rpc;
pub(crate) mod time_zone;
