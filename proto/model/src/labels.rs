//! Agent labels that Steading assigns itself and that job placement treats specially.

/// Label of agents that can run third-party actions. Jobs with such actions require this label.
pub const ACTIONS_LABEL: &str = "steading.actions";

/// Label of agents that can run containers. Jobs that use containers require this label.
pub const CONTAINERS_LABEL: &str = "steading.containers";

/// Label of agents that can run third-party actions but lack Node.js for JavaScript actions.
pub const NO_NODE_LABEL: &str = "steading.no-node";

/// Label of agents that lack bash.
pub const NO_BASH_LABEL: &str = "steading.no-bash";

/// Label of agents that serve a single project: the project of the first job that they run. Such an
/// agent runs jobs as its own Unix user, so a job could read data meant for another project's jobs.
pub const ONE_PROJECT_LABEL: &str = "steading.one-project";
