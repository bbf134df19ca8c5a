//! Clients for blobs and action results. Each client works with a local store, a remote server, or
//! both.

pub mod actions;
pub(crate) mod blobs;
pub(crate) mod error;
pub(crate) mod remote;
