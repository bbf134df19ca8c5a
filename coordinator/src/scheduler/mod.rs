//! Assigns queued jobs to agents and tracks their sessions, leases and progress. Most of this state
//! lives in the leader's memory, and a new leader rebuilds it from the replicated state.

mod agent_losses;
pub(crate) mod agent_retirement;
pub(crate) mod claim_waiters;
pub(crate) mod dispatcher;
pub(crate) mod effects;
pub(crate) mod leases;
pub(crate) mod offers;
pub(crate) mod pools;
pub(crate) mod progress;
pub(crate) mod sessions;
mod short_jobs;
pub(crate) mod unplaceable_jobs;
pub(crate) mod wait_reasons;
pub(crate) mod workflow_relay;
