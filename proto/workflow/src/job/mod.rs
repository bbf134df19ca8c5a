//! The job specification, which the planner writes and an agent reads. The agent returns a
//! `JobResult`.
//!
//! The specification and the result are JSON documents in the content-addressable store (CAS) and
//! not protobuf messages, because the planner and the agent share the Rust types. The coordinator
//! normally passes a specification on without reading it. In a run with secrets, the coordinator
//! reads the specification to determine which secrets the agent receives.
//!
//! The format is additive: a reader ignores unknown fields, and every field that a later version
//! adds has a default.

pub mod credentials;
pub mod import_spec;
mod job_result;
mod secret_visibility;
pub(crate) mod stored_spec;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use steading_model::{Conclusion, FailureClass};

use crate::action_reference::ActionReference;
use import_spec::ImportSpec;
pub use job_result::{
    Annotation, CacheHitInfo, JobResult, PROCESS_FAILED, StepResult, TestCase, TestSummary,
    TransferKind, add_annotation, step_failure_message,
};

use crate::permissions::CacheMode;

/// The version of the workflow language that this release implements. A run keeps the dialect that
/// it was planned with.
pub const DIALECT: &str = "2026-12";

/// An unevaluated scalar from the workflow file, with its source position. Its `${{ }}` expressions
/// are evaluated once their contexts are known, which for most of a job is on the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text {
    pub value: String,
    /// 1-based line number, or 0 for a generated value.
    #[serde(default)]
    pub line: u32,
    #[serde(default)]
    pub column: u32,
}

/// The `runs-on` labels that every agent accepts: GitHub's hosted runner labels and a few generic
/// labels.
pub const DEFAULT_LABELS: [&str; 9] = [
    "ubuntu-latest",
    "ubuntu-26.04",
    "ubuntu-24.04",
    "ubuntu-22.04",
    "ubuntu-20.04",
    "ubuntu-slim",
    "self-hosted",
    "host",
    std::env::consts::OS,
];

pub use steading_model::labels::{ACTIONS_LABEL, CONTAINERS_LABEL};

/// Labels that every agent since release 0.2.0 announces. Coordinators refuse an agent that lacks
/// one, which is how they recognize release 0.1.0.
///
/// Coordinators of release 0.2.0 add these labels to the requirements of some jobs, and stored jobs
/// keep them. An agent without the labels would never receive those jobs.
pub const BASELINE_LABELS: [&str; 4] =
    ["steading.background", "steading.natives", PARTS_LABEL, EPHEMERAL_RUNNER_LABEL];

/// Required by every job that provides a self-hosted runner. Labels separate trusted from untrusted
/// work, so a job without any label would also match the agents for untrusted jobs.
pub const EPHEMERAL_RUNNER_LABEL: &str = "steading.hired";

/// Marks a job that has a multi-part spec (see [`crate::StoredSpec`]). The garbage collector looks
/// for parts only in the specs of jobs with this label, so it would delete the parts of an unmarked
/// job. Every agent has the label, so it does not restrict placement.
pub const PARTS_LABEL: &str = "steading.parts";

/// Label of agents that can run import jobs, which fetch an event's commit.
pub const IMPORT_LABEL: &str = "steading.import";

/// Labels that a job may require on top of its `runs-on` labels.
pub const CAPABILITY_LABELS: [&str; 7] = {
    let [background, natives, parts, hired] = BASELINE_LABELS;
    [ACTIONS_LABEL, background, natives, parts, hired, IMPORT_LABEL, CONTAINERS_LABEL]
};

/// Returns the lowercase `runs-on` labels that a host accepts. `architecture` uses Rust's naming,
/// such as `x86_64`. Each item of `more` is `NAME` or `NAME=IMAGE`.
pub fn host_labels<'a>(
    architecture: &'a str,
    more: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let architecture = match architecture {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => other,
    };
    let mut labels = Vec::new();
    for label in DEFAULT_LABELS.into_iter().chain([architecture]).chain(more) {
        let name = label.split_once('=').map_or(label, |(name, _)| name).trim().to_lowercase();
        if !name.is_empty() && !labels.contains(&name) {
            labels.push(name);
        }
    }
    labels
}

/// Short digests that identify the chain of jobs through which a reusable workflow was called.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callers {
    /// Digest of the calling jobs' keys.
    pub jobs: String,
    /// Digest of the calling jobs' keys and matrix values.
    pub legs: String,
}

/// A job's position in one matrix. The `steading/split` action uses it to find the jobs among which
/// it divides a test suite.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatrixPosition {
    /// The job's `strategy.job-index`.
    pub index: usize,
    /// The variables whose value differs between jobs. Variables that `include` adds to existing
    /// combinations do not count.
    pub axes: Vec<MatrixAxis>,
}

/// A matrix variable, and the group of jobs that differ from a given job only in this variable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatrixAxis {
    pub name: String,
    /// The index of the group's first job, which identifies the group.
    pub first: usize,
    /// The size of the group, including the given job.
    pub jobs: usize,
}

/// Everything that an agent needs to run one job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobSpec {
    pub dialect: String,
    /// Path of the workflow file, for messages that refer to source positions.
    pub file: String,
    /// The job's key under `jobs:` in its own file. This is the value of `github.job`.
    pub key: String,
    /// The job's display name.
    pub name: String,
    /// For a job in a reusable workflow, identifies its callers in a way that is stable across
    /// runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Callers>,
    /// The job's place in the matrices of its calling jobs, outermost first, and then in its own.
    /// Matrices with a single combination are omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matrices: Vec<MatrixPosition>,
    /// Digest (`HASH/SIZE`) of the source snapshot's root `Directory` in the CAS.
    pub source: String,
    /// Digest (`HASH/SIZE`) of the data from which a checkout builds `.git`. Empty if there is no
    /// such data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git: String,
    /// A JSON object with the contexts that are known before the job starts: `github`, `needs`,
    /// `strategy`, `matrix`, `inputs` and `vars`.
    pub contexts: serde_json::Value,
    /// The `env` of the workflow, the submission and the job, in that order. Later layers override
    /// earlier layers.
    pub env: Vec<EnvLayer>,
    pub steps: Vec<StepSpec>,
    /// The job's `outputs:`.
    #[serde(default)]
    pub outputs: Vec<(String, Text)>,
    /// `defaults.run.shell` of the job, or else of the workflow.
    #[serde(default)]
    pub default_shell: Option<Text>,
    #[serde(default)]
    pub default_working_directory: Option<Text>,
    pub timeout_ms: u64,
    /// The job's CPU request and limit, in thousandths of a core. `memory_mib` is the same for
    /// memory. 0 means unspecified.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cpu_milli: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory_mib: u32,
    /// The job's `continue-on-error`. If true, dependent jobs run and use this job's results even
    /// if it fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_fail: bool,
    /// How long the job may keep running after it is cancelled. `None` if the workflow does not set
    /// a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel_timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<EnvironmentSpec>,
    /// The lowercase labels from `runs-on`. An agent may map a label to a container image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs_on: Vec<String>,
    /// The container in which the steps run. `None` runs the steps directly on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerSpec>,
    /// The job's service containers, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<(String, ContainerSpec)>,
    /// The token's access level (`read` or `write`) for each scope. Unlisted scopes get no access.
    /// `None` if the workflow does not set `permissions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<BTreeMap<String, String>>,
    /// `x-steading.repeatable`: whether the job is safe to run again after its agent is lost. If
    /// `None`, the job is repeated only if no step with credentials has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeatable: Option<bool>,
    /// The job's access to the `actions/cache` store. `None` uses the default for the run's event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_mode: Option<CacheMode>,
    /// For a job in a reusable workflow, the secrets that each caller passes on, outermost caller
    /// first. The coordinator applies these scopes, so that an agent never receives a secret that
    /// the job may not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretScope>,
    /// Lowercase names of the secrets that the job refers to. The job receives no other secrets.
    /// `None` means all secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads_secrets: Option<BTreeSet<String>>,
    /// The commits pinned by the lock file, keyed by [`crate::action::RemoteAction::locked_name`].
    /// Set if a lock file lists the workflow. Any other action that is referenced by tag or branch
    /// is then refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked: Option<BTreeMap<String, String>>,
    /// Set if the job runs on behalf of a forge's own CI system, through a bridge. To read this
    /// field or `import`, use [`JobSpec::kind`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hired: Option<EphemeralRunnerSpec>,
    /// Set for an import job, which has no steps and only fetches a commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportSpec>,
    /// The owners of the project's connected repositories, each as `FORGE_URL/OWNER`. This is not
    /// stored: the agent takes it from the job's offer.
    #[serde(skip)]
    pub forge_owner_urls: Vec<String>,
}

impl JobSpec {
    /// What an agent does for this job.
    pub const fn kind(&self) -> JobKind<'_> {
        match (&self.import, &self.hired) {
            (Some(import), _) => JobKind::SourceFetch(import),
            (None, Some(bridge)) if bridge.idle_ms.is_some() => JobKind::EphemeralRunner(bridge),
            (None, Some(bridge)) => JobKind::ForgeTask(bridge),
            (None, None) => JobKind::Workflow,
        }
    }
}

/// The kinds of job. The stored [`JobSpec`] encodes the kind in optional fields, which
/// [`JobSpec::kind`] interprets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind<'a> {
    /// Runs the steps of a workflow that this farm planned.
    Workflow,
    /// Fetches an event's commit into the CAS, and has no steps.
    SourceFetch(&'a ImportSpec),
    /// Starts a forge's official runner, which takes one job from the forge.
    EphemeralRunner(&'a EphemeralRunnerSpec),
    /// Runs the steps of a Forgejo or Gitea task, and reports them to the forge.
    ForgeTask(&'a EphemeralRunnerSpec),
}

impl<'a> JobKind<'a> {
    /// The bridge's settings, if the job belongs to a forge's own CI system.
    pub const fn bridge(self) -> Option<&'a EphemeralRunnerSpec> {
        match self {
            Self::EphemeralRunner(bridge) | Self::ForgeTask(bridge) => Some(bridge),
            Self::Workflow | Self::SourceFetch(_) => None,
        }
    }

    /// Whether the job belongs to a forge's own CI system.
    pub const fn is_bridged(self) -> bool {
        self.bridge().is_some()
    }
}

/// Settings for a job that acts as an ephemeral self-hosted runner for a forge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EphemeralRunnerSpec {
    /// The kind of forge, in the format that [`steading_model::Forge`] parses.
    pub forge: String,
    /// The forge's base URL, without an organization.
    pub server: String,
    pub label: String,
    /// True if the job may be restarted on another agent. Its processes are therefore paused if its
    /// lease expires, so that two copies never run at once.
    pub spot: bool,
    /// If set, the job's source snapshot holds the forge's own runner binary, which waits this many
    /// milliseconds for work. If `None`, the agent runs the forge's steps itself and the repository
    /// is fetched from the forge.
    pub idle_ms: Option<u64>,
}

/// The environment that a job deploys to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvironmentSpec {
    pub name: String,
    /// The environment's `url`, which is evaluated after the steps have run.
    #[serde(default)]
    pub url: Option<Text>,
    /// The environment's variables, which override the project's variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vars: BTreeMap<String, String>,
}

impl EnvironmentSpec {
    /// Builds the job's `vars` context by applying the environment's variables on top of the run's.
    /// Returns `None` if the environment has no variables.
    pub fn merged_vars(&self, run: &serde_json::Value) -> Option<crate::expression::Value> {
        (!self.vars.is_empty()).then(|| {
            let mut all = run.as_object().cloned().unwrap_or_default();
            all.retain(|name, _| !self.vars.contains_key(&name.to_ascii_uppercase()));
            all.extend(self.vars.iter().map(|(name, it)| (name.clone(), it.as_str().into())));
            crate::expression::Value::from_json(&all.into())
        })
    }
}

/// A job container or a service container. All fields except `image` are evaluated by the agent
/// that starts the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: String,
    #[serde(default)]
    pub env: EnvLayer,
    /// Username and password for the image's registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<(Text, Text)>,
    /// Extra arguments for `docker create`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<Text>,
    /// Port mappings in the format of `docker create --publish`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Text>,
    /// Volume mounts in the format of `docker create --volume`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Text>,
    /// For a service, overrides the image's entrypoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Text>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Text>,
}

/// The secrets that a caller passes to a reusable workflow. `GITHUB_TOKEN` is always available in
/// addition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SecretScope {
    /// Path of the calling workflow, for error messages.
    pub file: String,
    /// The caller's `inputs`, `needs`, `strategy` and `matrix` contexts, which differ from the
    /// called job's contexts.
    pub contexts: serde_json::Value,
    pub secrets: Vec<(String, Text)>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The variables of one `env:` block. Their values may refer to variables from earlier layers.
pub type EnvLayer = Vec<(String, Text)>;

/// One step of a job or composite action.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepSpec {
    /// The step's `id`, or a generated ID such as `__run`, `__run_2` or `__actions_checkout`.
    pub id: String,
    #[serde(default)]
    pub name: Option<Text>,
    /// The step's `if`, without the implicit `success()`. See [`crate::expression::condition`].
    #[serde(default, rename = "if")]
    pub condition: Option<Text>,
    #[serde(flatten)]
    pub kind: StepKind,
    #[serde(default)]
    pub env: EnvLayer,
    #[serde(default)]
    pub continue_on_error: Option<Text>,
    #[serde(default)]
    pub timeout_minutes: Option<Text>,
    #[serde(default)]
    pub cache: Option<CacheSpec>,
    /// True if later steps start without waiting for this step to finish.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// 1-based line of the step in the workflow file.
    #[serde(default)]
    pub line: u32,
}

impl StepSpec {
    /// Creates a step with default values for all other fields.
    pub fn new(kind: StepKind) -> Self {
        Self {
            id: String::new(),
            name: None,
            condition: None,
            kind,
            env: EnvLayer::new(),
            continue_on_error: None,
            timeout_minutes: None,
            cache: None,
            background: false,
            line: 0,
        }
    }

    /// Whether the step runs in the background, or waits for or cancels background steps.
    pub fn is_concurrent(&self) -> bool {
        self.background || matches!(self.kind, StepKind::Wait { .. } | StepKind::Cancel { .. })
    }

    /// The agent label that this step requires, or `None` if every agent can run the step.
    pub fn required_label(&self) -> Option<&'static str> {
        let StepKind::Uses { action, .. } = &self.kind else { return None };
        match action.parse() {
            Ok(ActionReference::Native { .. }) => None,
            Ok(ActionReference::Docker { .. }) => Some(CONTAINERS_LABEL),
            _ => Some(ACTIONS_LABEL),
        }
    }
}

/// The action that a step performs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    Run {
        script: Text,
        #[serde(default)]
        shell: Option<Text>,
        #[serde(default)]
        working_directory: Option<Text>,
    },
    Uses {
        action: String,
        #[serde(default)]
        with: Vec<(String, Text)>,
    },
    /// Waits for the listed background steps, or for all background steps if `steps` is `None`.
    Wait {
        #[serde(default)]
        steps: Option<Vec<String>>,
    },
    /// Cancels a background step.
    Cancel { step: String },
}

/// A step's cache settings, from `x-steading: {cache: …}`. `cache: true` sets only `whole`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheSpec {
    /// True if the step has no `inputs`. The step then sees the whole workspace, and all of its
    /// changes are outputs.
    pub whole: bool,
    /// Glob patterns for the workspace files that the step sees, in addition to the files under
    /// `outputs`. A leading `!` excludes files.
    pub inputs: Vec<String>,
    /// Glob patterns for the workspace changes that are kept, in the same syntax as `inputs`. A
    /// leading `?` marks an optional output.
    pub outputs: Vec<String>,
    /// Variables that are part of the cache key even if they differ per commit, ref or run.
    pub env: Vec<String>,
    /// Has no effect. Earlier releases hashed these paths.
    pub tools: Vec<String>,
    /// Secrets that the job receives for this step, even if no expression refers to them.
    pub secrets: Vec<String>,
    /// Set by `network: true`. A result is stored even if the step contacted outside hosts, and is
    /// valid for this many seconds.
    pub network_max_age_s: Option<u64>,
    /// If true, changing the workspace outside `outputs` fails the step.
    pub strict: bool,
    /// Has no effect. Earlier releases ran cached steps in a sandbox.
    pub isolation_optional: bool,
    /// Paths and variables that are left out of the cache key. A hit does not restore an ignored
    /// path. Each entry is a glob that is matched against both paths and variable names. A path
    /// can be absolute, relative to the workspace, or start with `~/`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignore: Vec<String>,
    /// Set by `network: false`, which blocks outside hosts. Without a `network` setting, the step
    /// can use the network, but its result is not stored if the step contacts an outside host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub blocks_network: bool,
}

impl CacheSpec {
    /// The settings of `cache: true`.
    pub fn whole_workspace() -> Self {
        Self { whole: true, ..Self::default() }
    }

    /// The total size in bytes of the entries that each step inherits if this is a cache default.
    pub fn inherited_bytes(&self) -> usize {
        self.ignore.iter().chain(&self.env).map(String::len).sum()
    }
}

/// The planner's view of a finished job, or of one finished leg of a matrix job.
#[derive(Clone, Debug, PartialEq)]
pub struct EndedJob {
    pub leg: u32,
    pub conclusion: Conclusion,
    /// The cause of the failure. It is also set on a successful placeholder job that held a called
    /// workflow's concurrency group, if that workflow has since been cancelled.
    pub class: Option<FailureClass>,
    pub continue_on_error: bool,
    pub outputs: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_settings_without_newer_fields_keep_their_stored_form() {
        let stored = concat!(
            r#"{"whole":true,"inputs":[],"outputs":[],"env":[],"tools":[],"secrets":[],"#,
            r#""network_max_age_s":null,"strict":false,"isolation_optional":false}"#
        );
        let spec: CacheSpec = serde_json::from_str(stored).unwrap();
        assert_eq!(spec, CacheSpec::whole_workspace());
        assert_eq!(serde_json::to_string(&spec).unwrap(), stored);
    }

    #[test]
    fn kind_is_derived_from_the_stored_fields() {
        let task = EphemeralRunnerSpec::default();
        let runner = EphemeralRunnerSpec { idle_ms: Some(0), ..task.clone() };
        let import = ImportSpec::default();
        for (hired, fetches, want) in [
            (None, None, JobKind::Workflow),
            (None, Some(&import), JobKind::SourceFetch(&import)),
            (Some(&runner), None, JobKind::EphemeralRunner(&runner)),
            (Some(&task), None, JobKind::ForgeTask(&task)),
        ] {
            let spec =
                JobSpec { hired: hired.cloned(), import: fetches.cloned(), ..JobSpec::default() };
            assert_eq!((spec.kind(), want.bridge()), (want, hired));
        }
    }
}
