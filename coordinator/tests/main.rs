//! Integration tests for the coordinator. They share one binary so that they are built once and run
//! in parallel.
#![allow(clippy::unwrap_used, reason = "a story that fails should fail loudly")]

mod fake_agent;
mod identity;
mod in_memory_server;
mod project_isolation;
mod raft_cluster;
mod single_node;
