//! Builds a replica from its directory: a normal start, salvaging the state of a stopped replica,
//! and creating a new cluster from that state.

pub(crate) mod new_cluster;
pub(crate) mod open;
pub(crate) mod salvage;
