//! End-to-end scenario tests and repository checks.
//!
//! They are built as one test binary, so that they are linked only once and can all run in
//! parallel.

mod backup;
mod bridges;
mod cache;
mod circles;
mod cluster;
mod cost;
mod documents;
mod events;
mod farm;
mod hostile;
mod image_faults;
mod kill9_replica;
mod limits;
mod links;
mod log_reader;
mod lost_agent;
mod memory;
mod oidc;
mod old_disk;
mod one_cache;
mod partitions;
mod pools;
mod power_cuts;
mod projects;
mod promotion;
mod readers;
mod removed;
mod scopes;
mod side_effects;
mod simulation;
mod slots;
mod spot;
mod stateful_set;
mod tidy;
mod traffic;
mod upkeep;
mod versions;
mod wrong_hits;

/// Path of the `stead` binary that is built from this workspace.
const STEAD: &str = env!("CARGO_BIN_EXE_stead-under-test");
