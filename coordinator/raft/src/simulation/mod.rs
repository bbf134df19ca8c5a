//! Deterministic test doubles for the replica: a faulty file system, and replicas that run without
//! threads or clocks.

#[cfg(any(test, feature = "testkit"))]
pub mod faulty_file_system;
#[cfg(feature = "testkit")]
pub mod member;
#[cfg(any(test, feature = "testkit"))]
pub(crate) mod memory_store;
#[cfg(any(test, feature = "testkit"))]
mod random;
#[cfg(any(test, feature = "testkit"))]
pub mod step_replica;
