//! Tests of approvals, rollouts, rollbacks and the order of deployments.

pub(crate) mod approvals;
mod ordering;
mod ordering_properties;
mod rollback_targets;
mod rollouts;
