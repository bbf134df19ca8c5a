//! Integration tests for the coordinator. They share one binary so that they are built once and run
//! in parallel.
#![allow(clippy::unwrap_used, reason = "a story that fails should fail loudly")]

mod agent;
mod farm;
mod group;
mod identity;
mod memory;
mod tenants;
