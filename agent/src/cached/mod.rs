//! Cached steps: hermetic commands whose results are kept under the digest of
//! all that they depend on.
//!
//! [`run`] is the way in: it makes the key ([`key`]) of what the step sees of the workspace and
//! of the machine ([`platform`]), looks it up, claims what is missing, executes it in the sandbox
//! ([`execute`]), keeps what it gave ([`result`]), and applies a result to the workspace, the
//! same way whether it was found or made.

mod action;
mod ahead;
mod around;
mod behind;
mod beside;
mod claim;
mod decoys;
mod execute;
mod fetched;
mod fetches;
mod hidden;
mod history;
mod home;
pub(crate) mod isolation;
mod job_root;
mod key;
mod lack;
mod last;
mod layer;
mod left;
pub(crate) mod listed;
mod names;
mod order;
mod outside;
mod path;
pub mod platform;
mod result;
mod run;
mod said;
mod scan;
mod scopes;
mod secrets;
mod servers;
mod tee;
mod unfit;
mod variables;
mod why;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use steading_base::FileError;
use steading_cas::client::actions::{Actions, ActionsError};
use steading_cas::tree::{PatternError, TreeError};
use steading_cas::{Blobs, BlobsError};
use steading_model::Digest;
use steading_workflow::job::{CacheHitInfo, CacheSpec};

pub use behind::Behind;
pub use claim::Claims;
pub(crate) use execute::NETWORK_ENV;
pub use history::History;
pub(crate) use history::in_any_run;
pub(crate) use last::Last;
pub(crate) use names::{name_of_job, name_of_step};
use platform::{Platform, PlatformError};
pub(crate) use result::replace_path;
pub use run::run;
pub use scopes::Scopes;
pub(crate) use variables::steers_builds;

use crate::exec::supervisor::Supervisor;
use crate::exec::workspace::{EVENT_FILE, Workspace};
use crate::mask::Secrets;
use crate::process::{Exit, SupervisorError};
use crate::sandbox::Support;

/// Where the script and the command files are, inside.
const STEADING_DIR: &str = "/steading";

/// The event's file there.
fn event_inside() -> String {
    format!("{STEADING_DIR}/{EVENT_FILE}")
}

/// Names of the command files, with the variable that tells where each is.
const COMMAND_FILES: [(&str, &str); 5] = [
    ("GITHUB_OUTPUT", "output"),
    ("GITHUB_ENV", "env"),
    ("GITHUB_PATH", "path"),
    ("GITHUB_STATE", "state"),
    ("GITHUB_STEP_SUMMARY", "summary"),
];

/// Where a command file is as large as this, bytes, no cache takes it. GitHub's bound of all outputs
/// of a job.
const COMMAND_FILE_BYTES_MAX: u64 = 50 << 20;

/// How long a result waits for a coordinator that is away, to be kept or to be fetched.
/// The job cannot end without the coordinator either, and a result that is given up is
/// made a second time.
const AWAY_WAIT: Duration = Duration::from_secs(120);

/// What a cached step is run with: the agent's side.
#[derive(Debug)]
pub struct Context<'a> {
    /// Needs a local store.
    pub blobs: &'a Blobs,
    pub actions: &'a Actions,
    /// None: whoever misses executes.
    pub claims: Option<Claims>,
    pub supervisor: &'a mut Supervisor,
    pub platform: &'a Arc<Platform>,
    /// How to start this program again, without the sub-command.
    pub program: &'a [String],
    /// A folder that nobody else uses; made and removed here.
    pub scratch: &'a Path,
    /// The agent's name, for the result's records.
    pub agent: &'a str,
    /// None: a step ends when its result is kept.
    pub behind: Option<&'a Behind>,
}

/// What a cached step is: the job's side.
#[derive(Debug, Clone)]
pub struct Request {
    /// Names the step among all of the project's, from run to run: `JOB`, a line feed, and for people `STEP`.
    pub name: String,
    pub spec: CacheSpec,
    pub script: String,
    /// Arguments with `{0}` for the script's path.
    pub shell: Vec<String>,
    /// Of workflow, job and step, and what earlier steps put into GITHUB_ENV.
    pub env: BTreeMap<String, String>,
    /// Other ones, which speak of the run and the machine: the step gets those that it asks for.
    pub of_the_runner: Vec<(String, String)>,
    /// Those of `env` that tell one run from another: the step gets the ones that it names.
    pub of_the_run: BTreeSet<String>,
    /// What earlier steps put into GITHUB_PATH, last added first.
    pub path_prefix: Vec<String>,
    /// Within the workspace; empty for the workspace itself.
    pub working_directory: String,
    pub workspace: Workspace,
    /// Of the job, with this step in it.
    pub history: History,
    /// All of the job's, also what it masked itself: nothing that holds one is kept.
    pub secrets: Secrets,
    pub scopes: Scopes,
    pub timeout: Option<Duration>,
}

/// How a cached step ended. Its outputs are in the workspace.
#[derive(Debug, Clone)]
pub struct Ran {
    /// The result was found, not made here.
    pub cached: bool,
    /// Who wrote it then, where that is known.
    pub hit: Option<CacheHitInfo>,
    pub exit: Exit,
    /// Why the step failed though its command did not: a missing output, a write outside
    /// of the outputs under `strict`, a secret in an output.
    pub failure: Option<String>,
    pub effects: SideEffects,
    /// After a failure: files of the workspace that its output names but `inputs` do not.
    pub undeclared: Vec<String>,
    /// What it wrote or removed outside of its outputs; undone.
    pub dropped: Vec<String>,
    /// How far it saw nothing but its inputs.
    pub isolation: Support,
    /// Of the REAPI `Action`.
    pub action: Digest,
    /// Why it was executed again, where an earlier execution is known: `executed again, because …`.
    pub again: Option<String>,
    /// What people should know, a line each: why the result is not kept, say.
    pub notes: Vec<String>,
    /// Likewise, where it may have come to something else than without a cache.
    pub warnings: Vec<String>,
}

impl Ran {
    /// The step succeeded.
    pub fn succeeded(&self) -> bool {
        self.exit.succeeded() && self.failure.is_none()
    }
}

/// What a step told its job, as files in the form that GitHub gives them. Paths in the
/// workspace are this job's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SideEffects {
    pub output: Vec<u8>,
    pub env: Vec<u8>,
    pub path: Vec<u8>,
    pub state: Vec<u8>,
    pub summary: Vec<u8>,
}

/// Why a cached step could not be run. A cache that fails is no reason: then the step
/// is executed and its result not kept.
#[derive(Debug, thiserror::Error)]
pub enum CachedError {
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Platform(#[from] PlatformError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error(transparent)]
    Blobs(#[from] BlobsError),
    #[error(transparent)]
    Actions(#[from] ActionsError),
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
    /// The step can run like one that is not cached.
    #[error("the step's {0} contains a secret, which must not be stored in the cache")]
    Masked(String),
    /// Likewise: why it does not fit a cache.
    #[error("{0}")]
    Unfit(String),
    /// Likewise, as long as this machine lacks something.
    #[error("{0}")]
    Unseen(String),
    /// It ran, and must not do so again.
    #[error(
        "cannot collect the step's outputs: {0}; the step was not re-run without the cache because \
         it may have used the network"
    )]
    Spent(String),
    #[error("`cache.secrets` lists `{0}`, but this job has no such secret")]
    NoSuchSecret(String),
    #[error("invalid working directory `{0}`: a cached step must run inside the workspace")]
    WorkingDirectory(String),
    #[error("cannot create the sandbox: {0}")]
    Sandbox(String),
    #[error(transparent)]
    Io(#[from] FileError),
}

impl CachedError {
    /// Whether the step can run like one that is not cached, as if nothing had happened.
    pub fn is_harmless(&self) -> bool {
        match self {
            Self::Masked(_) | Self::Unfit(_) | Self::Unseen(_) => true,
            // Something of this machine cannot be looked at, whatever the pipeline says.
            Self::Platform(error) => !error.is_of_the_pipeline(),
            _ => false,
        }
    }

    /// Whether trying again may help: the coordinator is away.
    fn is_transient(&self) -> bool {
        match self {
            Self::Blobs(error) => error.is_short_lived(),
            Self::Actions(error) => error.is_transient(),
            _ => false,
        }
    }
}
