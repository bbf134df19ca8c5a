//! The command line. What it means is in the verbs' own files.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

mod agent;
mod coordinator;
mod fleet;
mod host;
mod identity;
mod slips;
#[cfg(test)]
mod starts;
mod storage;

pub use agent::{Actions, Agent, Containers, Foreign, JobUser};
pub use coordinator::{ALIKE, Coordinator};
pub use fleet::{AgentNamed, AgentOf, AgentVerb, Agents, Drain};
pub use host::Host;
pub use identity::{Allow, Deny, Login, Token, TokenCreate, TokenList, TokenRole, TokenVerb};
pub use slips::explained;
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

const TO_BEGIN: &str = "To begin with:
  on this machine  stead run, then logs or explain
  on a farm        stead login, submit --wait, runs, status
  to set one up    stead dev to try it; coordinator, token create, agent";

/// Runs pipelines: here, or on a farm.
#[derive(Debug, Parser)]
#[command(name = "stead", version, about, max_term_width = 100, after_help = TO_BEGIN)]
pub struct Cli {
    #[command(subcommand)]
    pub verb: Verb,
}

// Only the verb that is said gets its options built. A doc comment on a struct of options would then
// replace that verb's line in its own help, so those have plain ones.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Verb {
    /// Run a pipeline on this machine, with a whole farm inside this process
    Run(Run),
    /// Check pipelines without running them
    Lint(Lint),
    /// Say what this machine has for jobs, what it lacks, and how to get that
    Doctor(crate::doctor::Doctor),
    /// Evaluate one expression and print its kind and value as JSON
    Expr(Expr),
    /// Serve as a coordinator
    Coordinator(Coordinator),
    /// Serve as an agent of a coordinator, or tell the farm what to do with one
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Agent(AgentOf),
    /// Say whether a farm is well, and if not what to do
    Status(crate::status::Status),
    /// List the agents of a farm
    Agents(Agents),
    /// Say what the jobs of each project cost in a month, and idle machines
    Cost(crate::cost::Cost),
    /// Submit a pipeline to a coordinator
    Submit(Submit),
    /// Follow a run until it ends
    Watch(Watch),
    /// Print the logs of a run
    Logs(Logs),
    /// Print what the steps of a run wrote for people, as Markdown
    Summary(Summary),
    /// List runs, the newest first
    Runs(Runs),
    /// Ask for the end of a run
    Cancel(Cancel),
    /// Say why jobs wait, or how they got where they are
    Explain(Explain),
    /// Let a run that has ended go on from what failed
    Retry(Retry),
    /// Named outputs of runs
    Artifacts(Artifacts),
    /// Projects: what each trusts, and how much of the farm it may have
    Project(crate::projects::Project),
    /// GitHub, Forgejo or Gitea, of whose repositories the farm is the CI server
    Forge(crate::events::Forge),
    /// List what happened in a project's repositories, and what came of it
    Events(crate::events::Events),
    /// Approve a request to deploy; let a stranger's commit run, or have an event that failed tried again
    Approve(crate::events::Approve),
    /// Start a workflow of a project's repository by hand
    Dispatch(crate::events::Dispatch),
    /// Print a link that signs you in on the farm's page
    Web(crate::events::Web),
    /// Find lines in the logs of a project's runs; exits with 1 where there is none
    Search(crate::insights::Search),
    /// List the tests that fail, are flaky or slow, from the JUnit files that jobs left
    Tests(crate::insights::Tests),
    /// Have chat, mail or a pager hear of a project's runs, by signed webhooks
    Notify(crate::events::Notify),
    /// Where jobs deploy to: its rules, what is live there, what waits
    Environment(crate::promotion::Environment),
    /// What was built once, with its provenance
    Release(crate::promotion::Release),
    /// Ask for a release in an environment
    Promote(crate::promotion::Promote),
    /// Have an environment go back at once to what was live before
    Rollback(crate::promotion::Rollback),
    /// Check that a farm made a file or an image, and say of what; exits with 1 where not
    Verify(crate::promotion::Verify),
    /// Those who approve, each under all of their names
    Person(crate::promotion::Person),
    /// Print who asked for, approved, released and deployed what, as lines of JSON
    Audit(crate::promotion::Audit),
    /// Who may read, run or manage which project
    Grant(crate::projects::Grant),
    /// What a project's workflows find in `secrets`
    Secret(crate::projects::Secret),
    /// What a project's workflows find in `vars`
    Variable(crate::projects::Variable),
    /// Serve a farm's cache to this machine's build tools: Bazel, Gradle, ccache, sccache, turbo, nx and more
    Door(crate::door::Door),
    /// What a farm keeps in its cache, what can go, and whom it believes
    Cache(crate::cache::Cache),
    /// Keep a copy of the farm's state in a file
    Backup(Backup),
    /// Make a new farm of one coordinator from a backup
    Restore(Restore),
    /// Go on with one coordinator of a farm whose majority is lost
    Recover(Recover),
    /// Get a certificate by a join token, and write a context file that names it
    Login(Login),
    /// Join tokens, which let agents, clients and coordinators in
    Token(Token),
    /// Be the self-hosted runners of GitHub, Forgejo or Gitea
    Bridge(crate::bridge::Bridge),
    /// Let jobs of other CI systems in by their own identity tokens, without a stored key
    Issuer(crate::oidc::issuer::Issuer),
    /// The keys that sign releases, and the identity tokens of jobs
    Keys(crate::oidc::keys::Keys),
    /// Revoke a member's access: its calls are refused, its connections end
    Deny(Deny),
    /// Take a denial back
    Allow(Allow),
    /// The coordinators of a farm
    Cluster(crate::cluster::Cluster),
    /// Serve as a whole farm of several processes on this machine, to try it out
    Dev(crate::dev::Dev),
    /// Print what completes words in a shell
    Completions(crate::reference::Completions),
    /// Write manual pages
    Man(crate::reference::Man),
}

// What is submitted, and as what.
#[derive(Args, Clone, Debug)]
pub struct Submission {
    /// The pipeline's file or its name alone, or a folder that holds one; by default it is looked for
    /// here: .steading/pipelines/*.yml, then .github/workflows/*.yml
    #[arg(value_name = "FILE|DIR")]
    pub pipeline: Option<PathBuf>,
    /// The tree that jobs check out; by default the folder that holds .steading or
    /// .github, else the repository or the folder that holds the file
    #[arg(long, value_name = "DIR")]
    pub source: Option<PathBuf>,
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

#[derive(Args, Debug)]
pub struct Run {
    #[command(flatten)]
    pub submission: Submission,
    /// The event that the run plays [default: push, unless only people or workflows start it]; with this or `--changed`, the pipeline runs
    /// only if its `on:` says so
    #[arg(long, value_name = "NAME")]
    pub event: Option<String>,
    /// A path that changed, for the filters of `on:`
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
    #[arg(long, value_name = "DIR", global = true)]
    pub data_dir: Option<PathBuf>,
}

// Which farm is spoken to. What is said here is stronger than the environment.
#[derive(Args, Clone, Debug, Default)]
pub struct Farm {
    /// https://HOST:PORT, unix:/PATH or http://127.0.0.1:PORT; of several coordinators any,
    /// or all, separated by commas [env: STEADING_COORDINATOR]
    #[arg(long, value_name = "ENDPOINT,...", global = true)]
    pub coordinator: Option<String>,
    /// A file that says where the coordinators are, and which certificate to show to them
    /// [env: STEADING_CONTEXT]
    #[arg(long, value_name = "FILE", global = true)]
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
    /// run-7, or 7
    pub run: String,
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
    /// Go on until the jobs have ended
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
    #[command(flatten)]
    pub coordinated: Coordinated,
    /// Open it on the farm's page instead
    #[arg(long, conflicts_with = "data_dir")]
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
    /// Only those of this project [default: of all that you may read]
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
    /// those of actions and `--artifacts`
    pub run: Option<String>,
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
    /// Fetch a run's artifacts
    Get(ArtifactsGet),
}

#[derive(Args, Debug)]
pub struct ArtifactsGet {
    /// run-7, or 7
    pub run: String,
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

#[cfg(test)]
mod tests;
