//! The Steading agent. It holds a session with the leading coordinator, accepts leases on jobs,
//! runs their steps under a supervisor process, and reports the results.

mod actions;
mod cache_proxy;
mod checkout_depth;
mod cluster;
mod config;
mod containers;
pub mod exec;
mod github_runner_hooks;
mod hidden_subcommands;
pub mod logs;
mod mask;
mod native_actions;
mod network;
pub mod preemption;
pub mod process;
pub mod runner;
mod session;
pub mod step_cache;
mod telemetry;
mod util;

pub use actions::fetch::{
    ActionLibrary, ActionSettings, ActionSource, Commits, DefaultSources, fetch_workflow, find_node,
};
pub use actions::runtime_api::RuntimeApi;
pub use cache_proxy::JobCacheProxy;
pub use checkout_depth::required_history;
pub use cluster::client::CoordinatorClient;
pub use cluster::connect::{Dial, connect, dial};
pub use cluster::identity::{AgentRejected, identity, renew_identity_forever};
pub use cluster::peers::PeerSettings;
pub use cluster::{AnyCoordinator, Cluster};
pub use config::{
    BlobsSetting, Config, ContainersSetting, IsolationSetting, LEAVE_WINDOW_MS_DEFAULT, RunAs,
};
pub use containers::JobContainers;
pub use exec::workspace::{StepPaths, Workspace};
pub use hidden_subcommands::hidden_main;
pub use native_actions::deploy::registry::attach;
pub use network::{JobNetwork, NetworkSetting};
pub use session::{
    IsolationReport, check_unused, enter_script_path, probe_isolation, run, run_until,
};
pub use steading_observe::support as observation_support;
pub use telemetry::{Health, describe};
pub use util::traversable_dirs::{closed_to_others, command_to_open};
