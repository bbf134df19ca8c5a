//! Options of the command line. What they mean is in the verbs' own files.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

mod agent;
mod coordinator;
mod fleet;
mod host;
mod identity;
mod storage;

pub use agent::{Actions, Agent, Containers, Foreign, JobUser};
pub use coordinator::{ALIKE, Coordinator};
pub use fleet::{AgentNamed, AgentOf, AgentVerb, Agents, Drain};
pub use host::Host;
pub use identity::{Allow, Deny, Login, Token, TokenCreate, TokenList, TokenRole, TokenVerb};
pub use storage::{Backup, Recover, Restore};

/// How logs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Lines for people
    #[default]
    Text,
    /// One JSON object a line
    Json,
}

// What is submitted, and as what.
#[derive(Args, Clone, Debug)]
pub struct Submission {
    /// The pipeline's file or its name alone, or a folder that holds one; by default it is looked for
    /// here, in the first of .steading/pipelines, .forgejo/workflows, .gitea/workflows and
    /// .github/workflows that has any
    #[arg(value_name = "FILE|DIR")]
    pub pipeline: Option<PathBuf>,
    /// The tree that jobs check out; by default the folder that holds .steading or
    /// .github, else the repository or the folder that holds the file
    #[arg(long, value_name = "DIR")]
    pub source: Option<PathBuf>,
    /// Run only this job, and those that it needs; may be given several times
    #[arg(short, long = "job", value_name = "ID")]
    pub jobs: Vec<String>,
    /// Run only the legs whose matrix has this value, in jobs that have this key; `a.b` is `b` of
    /// the object `a`
    #[arg(long, value_name = "KEY=VALUE")]
    pub matrix: Vec<String>,
    /// A secret for the jobs; with the name alone its value is taken from the environment
    #[arg(long = "secret", value_name = "KEY[=VALUE]")]
    pub secrets: Vec<String>,
    /// A variable added to the workflow's `env`, and stronger than it
    #[arg(long = "env", value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// An entry of the `vars` context
    #[arg(long = "var", value_name = "KEY=VALUE")]
    pub vars: Vec<String>,
    /// An input of `workflow_dispatch`, which is then the default event
    #[arg(long = "input", value_name = "KEY=VALUE")]
    pub inputs: Vec<String>,
    /// The ref that the run says it is of: refs/heads/main, or the short name of a branch. The files
    /// are those of the source, whatever it has checked out
    #[arg(long = "ref", value_name = "REF")]
    pub git_ref: Option<String>,
    /// The commit that the run says it is of, likewise
    #[arg(long, value_name = "SHA")]
    pub sha: Option<String>,
    /// The project that the run belongs to
    #[arg(long, value_name = "NAME", default_value = "default", env = "STEADING_PROJECT")]
    pub project: String,
    /// Stream the whole log of every job
    #[arg(long, short)]
    pub verbose: bool,
    /// Print the summary as one JSON object on stdout, and all else on stderr
    #[arg(long)]
    pub json: bool,
}

impl Submission {
    /// Whether less than the whole pipeline is asked for.
    pub fn is_part(&self) -> bool {
        !self.jobs.is_empty() || !self.matrix.is_empty()
    }
}

#[derive(Args, Debug)]
pub struct Run {
    #[command(flatten)]
    pub submission: Submission,
    /// The event that the run plays [default: push, or else one of its `on:`]; it chooses among pipelines, and with
    /// this or `--changed` one runs only if its `on:` says so
    #[arg(long, value_name = "NAME")]
    pub event: Option<String>,
    /// A path that changed, or several on a line each, for the filters of `on:`
    #[arg(long, value_name = "PATH")]
    pub changed: Vec<String>,
    /// A file with the event's payload, a JSON object
    #[arg(long, value_name = "FILE")]
    pub event_payload: Option<PathBuf>,
    /// Where the state is kept [default: .steading/state in the source]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub host: Host,
    /// Where the run's artifacts are put, each in a folder of its name, also after a failure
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
    /// The event that the run belongs to [default: push, unless only people or workflows start it]
    #[arg(long, value_name = "NAME")]
    pub event: Option<String>,
    /// A file with the event's payload, a JSON object
    #[arg(long, value_name = "FILE")]
    pub event_payload: Option<PathBuf>,
    /// Believe the run less than its event and your grant would have it
    #[arg(long, value_name = "HOW")]
    pub trust: Option<Trust>,
    /// Stream logs and annotations until the run ends, and exit as it did
    #[arg(long)]
    pub wait: bool,
    /// Where the run's artifacts are put, each in a folder of its name, also after a failure
    #[arg(long, value_name = "DIR", requires = "wait")]
    pub artifacts: Option<PathBuf>,
    /// Where what was sent of this source is remembered, so that the next commit sends only what is new:
    /// in .steading/state of this folder [default: the source]
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
}

/// How far a run is believed at most.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Trust {
    /// As anybody's who may run, though you may vouch
    Own,
    /// As a stranger's: no secret of the project, agents and a cache of its own
    Foreign,
}

// Which farm is spoken to, or else the state of `stead run`.
#[derive(Args, Clone, Debug)]
pub struct Coordinated {
    #[command(flatten)]
    pub farm: Farm,
    /// The state of `stead run`, where no farm is named [default for what asks of runs:
    /// .steading/state, here or in a folder above]
    #[arg(long, value_name = "DIR", global = true, display_order = 100)]
    pub data_dir: Option<PathBuf>,
}

// Whose secrets, variables or events, and how they are told.
#[derive(Args, Debug)]
pub struct Of {
    /// Of which project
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
    pub coordinated: Coordinated,
    /// One JSON object per line
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
}

// Options that a group of verbs shares have a `display_order`: they would else stand among those of each verb.
// Which farm is spoken to. What is said here is stronger than the environment.
#[derive(Args, Clone, Debug, Default)]
pub struct Farm {
    /// https://HOST:PORT, unix:/PATH or http://127.0.0.1:PORT; of several coordinators any,
    /// or all, separated by commas [env: STEADING_COORDINATOR]
    #[arg(long, value_name = "ENDPOINT,...", global = true, display_order = 100)]
    pub coordinator: Option<String>,
    /// A file that says where the coordinators are, and which certificate to show to them
    /// [env: STEADING_CONTEXT]
    #[arg(long, value_name = "FILE", global = true, display_order = 100)]
    pub context: Option<PathBuf>,
}

impl Farm {
    /// Whether the command line names a farm.
    pub const fn is_named(&self) -> bool {
        self.coordinator.is_some() || self.context.is_some()
    }
}

#[derive(Args, Debug)]
pub struct Lint {
    /// Pipelines, `action.yml` files, and folders that have some; by default all that are found here
    #[arg(value_name = "FILE|DIR")]
    pub files: Vec<PathBuf>,
    /// How it is told: for people, for programs, or for what shows results of scanners
    #[arg(long, value_enum, default_value_t)]
    pub format: LintFormat,
    /// The same as `--format json`
    #[arg(long, conflicts_with = "format")]
    pub json: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LintFormat {
    #[default]
    Text,
    Json,
    Sarif,
}

#[derive(Args, Debug)]
pub struct Expr {
    /// A JSON object: the name of each context, and its value
    #[arg(long, value_name = "FILE")]
    pub contexts: Option<PathBuf>,
    /// Without the surrounding ${{ }}
    #[arg(value_name = "EXPRESSION", allow_hyphen_values = true)]
    pub expression: String,
}

#[derive(Args, Debug)]
pub struct Watch {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Stream the whole log of every job
    #[arg(long, short)]
    pub verbose: bool,
    /// Print the summary as one JSON object on stdout, and all else on stderr
    #[arg(long)]
    pub json: bool,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Logs {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    /// The job's name, its key in the pipeline, or job-9; by default all jobs
    pub job: Option<String>,
    /// Only this step, counted from 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_535))]
    pub step: Option<u32>,
    /// Only this attempt; each job counts its own [default: the last]
    #[arg(long, value_name = "N")]
    pub attempt: Option<u32>,
    /// Go on until the jobs have ended; for one that calls a workflow, until the run has
    #[arg(long, short)]
    pub follow: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with_all = ["data_dir", "step", "attempt"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Summary {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    /// The job's name, its key in the pipeline, or job-9; by default all jobs
    pub job: Option<String>,
    /// One JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Runs {
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// How many at most
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: u32,
    /// Only those of this project [default: on a farm STEADING_PROJECT, else all that you may read]
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// One JSON object per line
    #[arg(long)]
    pub json: bool,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Cancel {
    /// run-7, or 7
    pub run: String,
    /// Why, for those who read it later
    #[arg(long, default_value = "")]
    pub reason: String,
    /// End jobs and steps with `if: always()` too, and let none begin; a deploy keeps its five minutes
    #[arg(long)]
    pub force: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}

#[derive(Args, Debug)]
pub struct Explain {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    /// Key, name or id of a job; all of them unless said
    pub job: Option<String>,
    /// One JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with_all = ["json", "data_dir"])]
    pub web: bool,
}

#[derive(Args, Debug)]
pub struct Retry {
    /// run-7, or 7. Of `stead run` only the last one, which need not be named: it goes on here with the same options, but for
    /// those of actions
    pub run: Option<String>,
    /// Also where that repeats a job with an environment which needs nothing that made the run fail
    #[arg(long)]
    pub redeploy: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
    #[command(flatten)]
    pub actions: Actions,
}

#[derive(Args, Debug)]
pub struct Artifacts {
    #[command(subcommand)]
    pub verb: ArtifactsVerb,
}

#[derive(Debug, Subcommand)]
pub enum ArtifactsVerb {
    /// List a run's artifacts, with their sizes
    List(ArtifactsList),
    /// Fetch a run's artifacts
    Get(ArtifactsGet),
}

#[derive(Args, Debug)]
pub struct ArtifactsList {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    /// One JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}

#[derive(Args, Debug)]
pub struct ArtifactsGet {
    /// run-7, or 7; by default the newest
    pub run: Option<String>,
    /// The artifact's name; by default all of them
    pub name: Option<String>,
    /// Where they are put, each in a folder of its name
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// One JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: Coordinated,
}

#[derive(Args, Debug)]
pub struct Completions {
    /// The shell that reads them
    pub shell: clap_complete::Shell,
}

#[derive(Args, Debug)]
pub struct Man {
    /// The folder to write the pages into, as `man -M` wants it: `DIR/man1/stead.1` and so on
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
}
