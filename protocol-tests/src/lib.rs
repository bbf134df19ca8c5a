//! Helpers for the conformance, cluster, crash and simulation tests, which span several crates. No
//! production crate depends on this crate.

pub mod browser;
pub mod cluster;
pub mod farm;
pub mod found;
pub mod gitea;
pub mod jobs;
pub mod machine;
pub mod metadata;
pub mod netns;
pub mod other_version;
pub mod ports;
pub mod replica_kit;
pub mod small_disk;
pub mod stateful_set;
