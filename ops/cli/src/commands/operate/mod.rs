//! Commands that monitor and maintain a farm.

pub(crate) mod backup;
pub(crate) mod cache;
pub(crate) mod cluster;
pub(crate) mod cost;
pub(crate) mod status;
