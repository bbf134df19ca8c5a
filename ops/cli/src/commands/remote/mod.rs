//! Commands that log in to a farm, run workflows on the farm and use its cache.

pub(crate) mod cancel;
pub(crate) mod delete;
pub(crate) mod door;
pub(crate) mod login;
pub(crate) mod retry;
pub(crate) mod submit;
