//! Tests of the resources that a farm consumes: memory, file descriptors, network traffic and
//! money.

mod connection_limits;
mod cost_caps;
mod memory_budget;
mod network_traffic;
