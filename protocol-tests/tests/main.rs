//! End-to-end scenario tests and repository checks.
//!
//! They are built as one test binary, so that they are linked only once and can all run in
//! parallel.

mod agents;
mod bridges;
mod cache;
mod cluster;
mod durability;
mod events;
mod pools;
mod promotion;
mod released_data;
mod repository;
mod resources;
mod security;
mod simulation;
mod wrong_hits;

/// Path of the `stead` binary that is built from this workspace.
const STEAD: &str = env!("CARGO_BIN_EXE_stead-under-test");
