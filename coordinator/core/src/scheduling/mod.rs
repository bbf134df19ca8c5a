//! Agents and the work assigned to them: registration, draining, leases, cache claims, and the
//! reasons why a job waits.
//!
//! The policy that chooses agents runs outside `apply`, in the `placement` module.

mod agent_draining;
mod agent_registration;
pub(crate) mod cache_claims;
mod leases;
mod offered_labels;
mod quarantine;
pub(crate) mod wait_explainer;
