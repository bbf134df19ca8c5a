//! Tests of agents: crashes, spot preemption, job retries, resource limits and isolation between
//! jobs.

mod isolation;
mod resource_limits;
mod shared_memory_limit;
mod side_effect_retries;
mod slot_isolation;
pub(crate) mod spot_preemption;
