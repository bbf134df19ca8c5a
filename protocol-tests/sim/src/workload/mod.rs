//! The simulated workload: clients, generated workflows, deployment approvals and rolling upgrades.

pub(crate) mod client;
pub(crate) mod deploy_approvals;
pub(crate) mod rolling_upgrade;
pub(crate) mod workflow_generator;
