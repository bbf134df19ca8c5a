//! Helpers for the conformance, cluster, crash and simulation tests, which span several crates. No
//! production crate depends on this crate.

pub mod browser;
pub mod gitea_server;
pub mod helm_chart;
pub mod isolated_machine;
pub mod job_isolation;
pub mod job_workloads;
pub mod kubernetes_stateful_set;
pub mod leak_search;
pub mod mock_gce_metadata;
pub mod network_namespaces;
pub mod port_allocation;
pub mod replica_helpers;
pub mod simulated_pod;
pub mod small_disk;
pub mod test_cluster;
pub mod test_farm;
pub mod version_compatibility;
