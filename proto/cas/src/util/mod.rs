//! General helpers for batching and for parallel work.

pub(crate) mod batches;
pub mod threads;
