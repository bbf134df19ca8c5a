//! The command line: all verbs, each with its line of help.

mod help;
mod slips;
#[cfg(test)]
mod starts;

use clap::{Command, CommandFactory as _, Parser, Subcommand};

pub(crate) use help::examples;
pub use slips::explained;

use crate::args;

const AFTER_HELP: &str = concat!(
    examples![
        "stead run              # run the workflow of this repository here",
        "stead logs             # print the logs of the last run",
        "stead dev              # start a trial farm on this machine",
        "stead submit --wait    # run the workflow on a farm",
    ],
    "\n\nRun `stead COMMAND --help` for a command's options and examples.",
);

/// The whole command line, with the commands grouped by task in its help.
pub fn command() -> Command {
    help::grouped(Cli::command())
}

/// Run GitHub Actions workflows on this machine or on a build farm
#[derive(Debug, Parser)]
#[command(name = "stead", version, about, max_term_width = 100, after_help = AFTER_HELP)]
pub struct Cli {
    #[command(subcommand)]
    pub verb: Verb,
}

// Only the verb that is said gets its options built. A doc comment on a struct of options would then
// replace that verb's line in its own help, so those have plain ones.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Verb {
    /// Run a workflow on this machine
    Run(args::Run),
    /// Check workflows and actions for errors
    Lint(args::Lint),
    /// Check which job features this machine supports
    Doctor(crate::doctor::Doctor),
    /// Evaluate a workflow expression
    Expr(args::Expr),
    /// Start a coordinator
    Coordinator(args::Coordinator),
    /// Start an agent, or drain, cordon or remove one
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Agent(args::AgentOf),
    /// Check a farm's health
    Status(crate::status::Status),
    /// List a farm's agents and pools
    Agents(args::Agents),
    /// Show the monthly cost of each project
    Cost(crate::cost::Cost),
    /// Run a workflow from this directory on a farm
    Submit(args::Submit),
    /// Follow a run until it ends
    Watch(args::Watch),
    /// Print the logs of a run
    Logs(args::Logs),
    /// Print a run's job summaries as Markdown
    Summary(args::Summary),
    /// List runs, newest first
    Runs(args::Runs),
    /// Cancel a run
    Cancel(args::Cancel),
    /// Explain why jobs are waiting, failed or missed the cache
    Explain(args::Explain),
    /// Re-run the failed and cancelled jobs of a run
    Retry(args::Retry),
    /// List or download a run's artifacts
    Artifacts(args::Artifacts),
    /// Manage projects, their repositories and their limits
    Project(crate::projects::Project),
    /// Connect a GitHub, Gitea or Forgejo server
    Forge(crate::events::Forge),
    /// List repository events and the runs that they started
    Events(crate::events::Events),
    /// Approve a deployment, or a pull request from a fork
    Approve(crate::approve::Approve),
    /// Start a workflow of a connected repository manually
    Dispatch(crate::events::Dispatch),
    /// Print a sign-in link for the web UI
    Web(crate::web::Web),
    /// Search job logs
    Search(crate::insights::Search),
    /// List failing, flaky and slow tests
    Tests(crate::insights::Tests),
    /// Send notifications to chat, mail or pager webhooks
    Notify(crate::events::Notify),
    /// Manage deployment environments and their rules
    Environment(crate::promotion::Environment),
    /// List and inspect releases and their provenance
    Release(crate::promotion::Release),
    /// Deploy a release to an environment
    Promote(crate::promotion::Promote),
    /// Roll an environment back to an earlier release
    Rollback(crate::promotion::Rollback),
    /// Verify the provenance of a file or an image
    Verify(crate::promotion::Verify),
    /// Manage deployment approvers
    Person(crate::promotion::Person),
    /// Print the audit trail as JSON lines
    Audit(crate::promotion::Audit),
    /// Manage permissions on projects
    Grant(crate::projects::Grant),
    /// Manage a project's secrets
    Secret(crate::projects::Secret),
    /// Manage a project's variables
    Variable(crate::projects::Variable),
    /// Serve the farm's cache to local build tools (cache proxy)
    Door(crate::door::Door),
    /// Inspect, verify and clean up the farm's cache
    Cache(crate::cache::Cache),
    /// Back up the farm's state to a file
    Backup(args::Backup),
    /// Create a new farm from a backup
    Restore(args::Restore),
    /// Recover from one coordinator after losing the majority
    Recover(args::Recover),
    /// Log in to a farm with a join token
    Login(args::Login),
    /// Manage join tokens for users, agents and coordinators
    Token(args::Token),
    /// Provide self-hosted runners to GitHub, Gitea or Forgejo
    Bridge(crate::bridge::Bridge),
    /// Let other CI systems authenticate with OIDC tokens
    Issuer(crate::oidc::issuer::Issuer),
    /// Manage the keys that sign releases and OIDC tokens
    Keys(crate::oidc::keys::Keys),
    /// Revoke the access of a user, agent or coordinator
    Deny(args::Deny),
    /// Restore access that `stead deny` revoked
    Allow(args::Allow),
    /// Show or change the cluster of coordinators
    Cluster(crate::cluster::Cluster),
    /// Start a trial farm on this machine
    Dev(crate::dev::Dev),
    /// Generate shell completions
    Completions(args::Completions),
    /// Generate man pages
    Man(args::Man),
}

#[cfg(test)]
mod tests;
