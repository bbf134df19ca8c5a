//! Command-line options and parsers for their values.
//!
//! Some subcommands define their options in their own modules instead.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use examples::examples;

mod agent;
mod agent_management;
mod backup;
mod coordinator;
pub(crate) mod examples;
mod host;
mod identity;
mod isolation;
pub(crate) mod key_value;
pub(crate) mod values;

pub use agent::{Actions, Agent, Containers, Foreign, JobUser};
pub use agent_management::{AgentArgs, AgentCommand, AgentTarget, Agents, Drain};
pub use backup::{Backup, Recover, Restore};
pub use coordinator::{Coordinator, SAME_OPTIONS_NOTE};
pub use host::Host;
pub use identity::{Allow, Deny, Login, Token, TokenCommand, TokenCreate, TokenList, TokenRole};
pub use isolation::JobNetworks;

/// How logs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

// Options shared by `stead run` and `stead submit`.
#[derive(Args, Clone, Debug)]
pub struct Submission {
    /// Workflow to run: a file, a name such as `ci`, or a directory that contains workflows
    ///
    /// By default, the workflow comes from the first of .steading/pipelines, .forgejo/workflows,
    /// .gitea/workflows and .github/workflows that contains one. If that directory has several
    /// workflows, main.yml is used, or else ci.yml.
    #[arg(value_name = "FILE|DIR")]
    pub pipeline: Option<PathBuf>,
    /// Directory that jobs check out [default: the workflow's repository]
    ///
    /// The default is the directory that contains the workflow's .steading, .forgejo, .gitea or
    /// .github directory. For a workflow file elsewhere, it is the Git repository that contains the
    /// file, or else the file's directory.
    #[arg(long, value_name = "DIR")]
    pub source: Option<PathBuf>,
    /// Run only this job and the jobs that it needs (repeatable)
    #[arg(short, long = "job", value_name = "ID")]
    pub jobs: Vec<String>,
    /// Run only the matrix jobs that have this value (repeatable)
    ///
    /// Jobs whose matrix does not have KEY still run. If the matrix value `a` is an object, use the
    /// KEY `a.b` to match its field `b`.
    #[arg(long, value_name = "KEY=VALUE")]
    pub matrix: Vec<String>,
    /// Set a secret; without =VALUE, read it from the environment variable KEY (repeatable)
    #[arg(long = "secret", value_name = "KEY[=VALUE]")]
    pub secrets: Vec<String>,
    /// Set an environment variable, overriding the workflow's top-level `env` (repeatable)
    #[arg(long = "env", value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Set a variable in the `vars` context (repeatable)
    #[arg(long = "var", value_name = "KEY=VALUE")]
    pub vars: Vec<String>,
    /// Set a workflow input, and make `workflow_dispatch` the default event (repeatable)
    #[arg(long = "input", value_name = "KEY=VALUE")]
    pub inputs: Vec<String>,
    /// Branch name or full ref for `github.ref`, such as main or refs/tags/v1
    ///
    /// This option does not check out the ref. Jobs always get the files that are in the source
    /// directory.
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// Commit for `github.sha` [default: HEAD]
    ///
    /// This option does not check out the commit. Jobs always get the files that are in the source
    /// directory.
    #[arg(long, value_name = "SHA")]
    pub sha: Option<String>,
    /// Cache all `run` steps, as if the workflow had `x-steading: {cache: true}`
    ///
    /// Steps that receive a secret, background steps and jobs with an `environment` are not cached.
    /// The `cache` settings of the workflow, its jobs and its steps take precedence.
    #[arg(long)]
    pub cache: bool,
    /// Project that the run belongs to
    #[arg(long, value_name = "NAME", default_value = "default", env = "STEADING_PROJECT")]
    pub project: String,
    /// Stream the full log of every job, as `stead submit --wait` always does
    #[arg(long, short)]
    pub verbose: bool,
    /// Print the run's result as JSON on stdout, and all other output on stderr
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Run {
    #[command(flatten)]
    pub submission: Submission,
    /// Event to simulate [default: push; if the workflow does not run on push, one of the events in
    /// its `on:`]
    ///
    /// If you do not name a workflow, and the default workflow does not run on this event but
    /// exactly one other workflow does, that workflow is used. With --event or --changed, the
    /// workflow runs only if its `on:` filters match.
    #[arg(long, value_name = "NAME")]
    pub event: Option<String>,
    /// Treat this path as changed when evaluating `paths` filters (repeatable)
    ///
    /// The value may contain several paths, one per line, such as the output of `git diff
    /// --name-only`. A directory stands for all the files in it.
    #[arg(long, value_name = "PATH")]
    pub changed: Vec<String>,
    /// JSON file with the event payload (`github.event`)
    #[arg(long, value_name = "FILE")]
    pub event_payload: Option<PathBuf>,
    /// State directory for logs, artifacts and the cache [default: .steading/state in the source
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub host: Host,
    /// Copy the run's artifacts into this directory, even if the run fails
    ///
    /// Each artifact goes into a subdirectory with the artifact's name.
    #[arg(long, value_name = "DIR")]
    pub artifacts: Option<PathBuf>,
    #[command(flatten)]
    pub actions: Actions,
}

#[derive(Args, Debug)]
pub struct Submit {
    #[command(flatten)]
    pub submission: Submission,
    #[command(flatten)]
    pub farm: Farm,
    /// Event name for `github.event_name` [default: push]
    ///
    /// If the workflow runs only on `workflow_dispatch` or `workflow_call`, the default is that
    /// event instead of push. The workflow runs even if its `on:` filters do not match.
    #[arg(long, value_name = "NAME")]
    pub event: Option<String>,
    /// JSON file with the event payload (`github.event`)
    #[arg(long, value_name = "FILE")]
    pub event_payload: Option<PathBuf>,
    /// Limit the run to this trust level, which determines the secrets, agents and caches that it
    /// can use
    ///
    /// By default, the run's event, its ref and your permissions determine the level: trusted,
    /// regular or untrusted. This option can lower the level, but cannot raise it.
    #[arg(long, value_name = "LEVEL")]
    pub trust: Option<Trust>,
    /// Stream logs until the run ends, and exit with the run's result
    #[arg(long)]
    pub wait: bool,
    /// Download the run's artifacts into this directory, even if the run fails
    ///
    /// Each artifact goes into a subdirectory with the artifact's name.
    #[arg(long, value_name = "DIR", requires = "wait")]
    pub artifacts: Option<PathBuf>,
    /// Directory for the upload cache, which avoids uploading the same Git history again [default:
    /// the source directory]
    ///
    /// The cache is stored in DIR/.steading/state and speeds up later submissions of the same
    /// repository. Use this option if each build starts from a fresh checkout.
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Fetch matching reusable workflows on this machine, instead of through an agent (repeatable)
    ///
    /// The syntax is the same as for `stead agent --actions`. Jobs still get their actions from the
    /// sources of the agent that runs them.
    #[arg(long = "actions", value_name = "PATTERN=SOURCE")]
    pub sources: Vec<steading_agent::ActionSource>,
}

/// How far a run is believed at most.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Trust {
    /// A regular run, even if your `vouch` permission would otherwise make the run trusted
    Own,
    /// An untrusted run, like a pull request from a fork: it gets no project secrets, and uses
    /// separate agents and a separate cache
    Foreign,
}

// Options that select either a farm or the state directory of `stead run`.
#[derive(Args, Clone, Debug)]
pub struct FarmOrLocalArgs {
    #[command(flatten)]
    pub farm: Farm,
    /// Use the local state that `stead run` stored in this directory, instead of a farm
    ///
    /// If no farm is specified, commands that inspect runs look for .steading/state in the current
    /// directory and its parents.
    #[arg(long, value_name = "DIR", global = true, display_order = 100)]
    pub data_dir: Option<PathBuf>,
}

// Options shared by the subcommands that operate on one project.
#[derive(Args, Debug)]
pub struct ProjectArgs {
    /// Project name
    #[arg(
        long,
        value_name = "NAME",
        default_value = "default",
        env = "STEADING_PROJECT",
        global = true,
        display_order = 100
    )]
    pub project: String,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Print one JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

// Options that select a farm. They take precedence over environment variables.
//
// Shared options set `display_order`, so that help lists them after a subcommand's own options.
#[derive(Args, Clone, Debug, Default)]
pub struct Farm {
    /// Coordinator addresses, separated by commas [env: STEADING_COORDINATOR]
    ///
    /// An address is https://HOST:PORT, unix:/PATH or http://127.0.0.1:PORT. The address of any one
    /// coordinator of the cluster is enough.
    #[arg(long, value_name = "ENDPOINT,...", global = true, display_order = 100)]
    pub coordinator: Option<String>,
    /// Context file with the farm's addresses and your certificate [env: STEADING_CONTEXT]
    #[arg(long, value_name = "FILE", global = true, display_order = 100)]
    pub context: Option<PathBuf>,
}

impl Farm {
    /// Whether `--coordinator` or `--context` was passed.
    pub const fn is_specified(&self) -> bool {
        self.coordinator.is_some() || self.context.is_some()
    }
}

#[derive(Args, Debug)]
pub struct Lint {
    /// Workflow files, action.yml files or directories to check [default: all workflows and actions
    /// of this repository]
    #[arg(value_name = "FILE|DIR")]
    pub files: Vec<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: LintFormat,
    /// Shorthand for `--format json`
    #[arg(long, conflicts_with = "format")]
    pub json: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LintFormat {
    /// Human-readable diagnostics
    #[default]
    Text,
    /// A JSON array of diagnostics
    Json,
    /// SARIF 2.1.0, for code scanning tools
    Sarif,
}

#[derive(Args, Debug)]
pub struct Expr {
    /// JSON file that maps context names, such as `github`, to their values
    #[arg(long, value_name = "FILE")]
    pub contexts: Option<PathBuf>,
    /// Expression to evaluate, without the surrounding `${{ }}`
    #[arg(value_name = "EXPRESSION", allow_hyphen_values = true)]
    pub expression: String,
}

#[derive(Args, Debug)]
pub struct Watch {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Stream the full log of every job
    #[arg(long, short)]
    pub verbose: bool,
    /// Print the run's result as JSON on stdout, and all other output on stderr
    #[arg(long)]
    pub json: bool,
    /// Open the run in the farm's web UI instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Logs {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    /// Job name, job key in the workflow, or ID such as job-9 [default: all jobs]
    pub job: Option<String>,
    /// Print only this step's log; the first step is 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_535))]
    pub step: Option<u32>,
    /// Print this attempt of each job [default: the latest attempt]
    #[arg(long, value_name = "N")]
    pub attempt: Option<u32>,
    /// Keep printing output until the jobs finish
    ///
    /// If JOB calls a reusable workflow, the command keeps running until the whole run ends.
    #[arg(long, short)]
    pub follow: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Open the run in the farm's web UI instead
    #[arg(long, conflicts_with_all = ["data_dir", "step", "attempt"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Summary {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    /// Job name, job key in the workflow, or ID such as job-9 [default: all jobs]
    pub job: Option<String>,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Open the run in the farm's web UI instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Runs {
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Maximum number of runs to list, up to 1000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: u32,
    /// List only this project's runs
    ///
    /// Without this option, the command lists the runs of all projects that you can read. On a
    /// farm, setting $STEADING_PROJECT has the same effect as this option.
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    /// Open the list in the farm's web UI instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Cancel {
    /// Run ID, such as run-7 or 7
    pub run: String,
    /// Reason to record with the run
    #[arg(long, default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Also stop or skip jobs and steps with `if: always()`
    ///
    /// In a running deployment job (a job with an `environment`), steps with `if: always()` still
    /// get up to five minutes to finish.
    #[arg(long)]
    pub force: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

#[derive(Args, Debug)]
pub struct Explain {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    /// Job name, job key in the workflow, or ID such as job-9 [default: all jobs]
    pub job: Option<String>,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    /// Open the run in the farm's web UI instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Retry {
    /// Run ID, such as run-7 or 7; required on a farm [default: the latest local run]
    pub run: Option<String>,
    /// Allow the retry to repeat a deployment that already succeeded
    ///
    /// A retry also re-runs dependent jobs, which can include a successful deployment (a job with
    /// an `environment`). Without this option, such a retry is refused, unless the deployment
    /// depends on a job that made the run fail.
    #[arg(long)]
    pub redeploy: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
    #[command(flatten)]
    pub actions: Actions,
}

#[derive(Args, Debug)]
pub struct Artifacts {
    #[command(subcommand)]
    pub verb: ArtifactsCommand,
}

#[derive(Debug, Subcommand)]
pub enum ArtifactsCommand {
    /// List a run's artifacts and their sizes
    #[command(after_help = examples!["stead artifacts list", "stead artifacts list run-7"])]
    List(ArtifactsList),
    /// Download a run's artifacts
    #[command(after_help = examples![
        "# Download all artifacts of the latest run",
        "stead artifacts get --dir artifacts",
        "# Download the artifact `dist` into out/dist",
        "stead artifacts get run-7 dist --dir out",
    ])]
    Get(ArtifactsGet),
}

#[derive(Args, Debug)]
pub struct ArtifactsList {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

#[derive(Args, Debug)]
pub struct ArtifactsGet {
    /// Run ID, such as run-7 or 7 [default: the latest run]
    pub run: Option<String>,
    /// Artifact name [default: all artifacts]
    pub name: Option<String>,
    /// Destination directory; each artifact goes into a subdirectory with its name
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

#[derive(Args, Debug)]
pub struct Completions {
    /// Shell to generate completions for
    pub shell: clap_complete::Shell,
}

#[derive(Args, Debug)]
pub struct Man {
    /// Output directory; the pages are written to DIR/man1, for use with `man -M DIR`
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
}
