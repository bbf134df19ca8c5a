//! Options for `stead agents` and for the subcommands of `stead agent`, such as `drain`.

use clap::{Args, Subcommand};

use super::{Agent, Farm};
use crate::args::examples::examples;

// `stead agent` takes either a subcommand or the options for starting an agent.
#[derive(Args, Debug)]
pub struct AgentArgs {
    #[command(subcommand)]
    pub verb: Option<AgentCommand>,
    #[command(flatten)]
    pub serve: Option<Agent>,
}

#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Stop assigning jobs to an agent, and move its unfinished jobs to other agents after a
    /// deadline
    #[command(after_help = examples![
        "# Give running jobs 30 minutes, and wait until the agent is empty",
        "stead agent drain build-1 --deadline 30m --monitor",
        "# Move running jobs to other agents now",
        "stead agent drain build-1 --force",
    ])]
    Drain(Drain),
    /// Stop assigning jobs to an agent, and let its running jobs finish
    #[command(after_help = examples!["stead agent cordon build-1"])]
    Cordon(AgentTarget),
    /// Resume assigning jobs to a cordoned or drained agent
    #[command(after_help = examples!["stead agent uncordon build-1"])]
    Uncordon(AgentTarget),
    /// Remove an agent permanently; its name cannot be used again
    ///
    /// The agent gets no new jobs. Its running jobs are stopped and rescheduled on other agents. If
    /// the agent does not respond, the farm takes its jobs away within 15 seconds.
    ///
    /// Once the agent has no jobs left, the farm stops accepting its certificate. To revoke the
    /// agent's access immediately, run `stead deny agent/NAME`. To take an agent out of service
    /// temporarily, use `stead agent drain` instead.
    #[command(after_help = examples!["stead agent remove build-1"])]
    Remove(AgentTarget),
}

#[derive(Args, Debug)]
pub struct AgentTarget {
    /// Agent name, as listed by `stead agents`
    pub name: String,
    #[command(flatten)]
    pub farm: Farm,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Drain {
    #[command(flatten)]
    pub agent: AgentTarget,
    /// Time to let running jobs finish, such as 90s, 30m or 2h, or `none` for no limit
    ///
    /// At the deadline, remaining jobs are stopped and rescheduled on other agents. Deployment jobs
    /// and jobs that have started a step with side effects fail instead.
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    pub deadline: String,
    /// Stop running jobs immediately instead of waiting for the deadline
    #[arg(long, conflicts_with = "deadline")]
    pub force: bool,
    /// Wait until the agent has no jobs left, and print progress
    ///
    /// Exits with code 3 if the agent is lost or removed while it still has jobs.
    #[arg(long)]
    pub monitor: bool,
}

#[derive(Args, Debug)]
pub struct Agents {
    #[command(flatten)]
    pub farm: Farm,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
}
