//! The agent's integration tests. They share one binary, so that tests that mostly wait run
//! alongside tests that use the CPU.
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails its test")]

mod fake_cas;
mod runner;
mod session;
mod step_builders;
mod step_cache;
mod supervisor;
