//! Labels that no person writes, and that placement knows by name.

/// A label of agents that run actions of others. Jobs with such actions ask for it: an older
/// agent would refuse their steps.
pub const ACTIONS_LABEL: &str = "steading.actions";

/// A label of agents that run containers, for whom such jobs may.
pub const CONTAINERS_LABEL: &str = "steading.containers";

/// A label of agents that run actions of others, and have no node for those in JavaScript.
pub const NO_NODE_LABEL: &str = "steading.no-node";

/// A label of agents without bash.
pub const NO_BASH_LABEL: &str = "steading.no-bash";

/// A label of agents that serve only the project of their first job. Their jobs run as the agent's
/// own user, and so can read what the jobs of another project would receive.
pub const ONE_PROJECT_LABEL: &str = "steading.one-project";
