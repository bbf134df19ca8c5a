//! Tests of agents, leases, cache claims, job placement and pool scaling.

mod agent_draining;
mod agent_registration;
mod cache_claims;
mod leases;
mod placement;
mod pool_scaling;
mod reservation_lifetime;
mod reservations;
mod wait_reasons;
