//! The containers that a workflow requests, and their translation into engine options, ports and
//! mounts.

pub(crate) mod mounts;
pub(crate) mod options;
pub(crate) mod ports;
pub(crate) mod request;
