//! End-to-end tests of the `stead` binary. They share one test binary so that they are built once
//! and run in parallel.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod actions;
mod binary_build_flags;
mod checkout;
mod commands;
mod containers;
mod docs;
mod farm;
mod runner;
mod step_cache;
mod support;
