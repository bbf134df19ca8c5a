//! Stories of the agent, in one program: those that wait leave the processors to those that compute.
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails its test")]

mod blobs;
mod cached;
mod runner;
mod sandbox;
mod session;
mod steps;
mod supervisor;
