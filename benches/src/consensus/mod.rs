//! Benchmarks of Raft: proposal latency, replicated throughput and leader failover.

pub(crate) mod leader_failover;
pub(crate) mod raft_group;
pub(crate) mod raft_proposals;
