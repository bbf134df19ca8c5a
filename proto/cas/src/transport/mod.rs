//! gRPC infrastructure shared by the cache's client and server: message buffers, compression and
//! memory limits.

pub mod compression;
pub mod memory_budget;
pub(crate) mod message_buffers;
pub(crate) mod repeated_fields;
