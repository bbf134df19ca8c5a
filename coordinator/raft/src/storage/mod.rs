//! A replica's durable data: the write-ahead log, snapshots, the state image and the replica's
//! identity.

pub(crate) mod checkpointer;
pub mod file_system;
pub(crate) mod identity;
pub(crate) mod peer_records;
pub(crate) mod raft_log;
pub(crate) mod sled_store;
pub(crate) mod snapshot;
pub(crate) mod state_image;
pub mod write_ahead_log;
