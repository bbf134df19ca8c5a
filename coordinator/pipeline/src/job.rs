//! The job specification, which the planner writes and an agent reads. The agent returns a result
//! (see `result.rs`).
//!
//! The specification and the result are JSON documents in the content-addressable store (CAS) and
//! not protobuf messages, because the planner and the agent share the Rust types. The coordinator
//! normally passes a specification on without reading it. In a run with secrets, the coordinator
//! reads the specification to determine which secrets the agent receives.
//!
//! The format is additive: a reader ignores unknown fields, and every field that a later version
//! adds has a default.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use steading_model::{Conclusion, FailureClass};

use crate::import::ImportSpec;
pub use crate::result::{
    Annotation, Hit, JobResult, Moves, PROCESS_FAILED, StepResult, TestCase, Tested,
    add_annotation, failed_by,
};
use crate::uses::ActionReference;

use crate::rights::CacheMode;

/// The language as this version understands it. A run keeps the dialect that it
/// was planned with.
pub const DIALECT: &str = "2026-12";

/// A scalar of the pipeline as it was written, and where. What holds `${{ }}` is
/// evaluated where its contexts are known: most of a job only on the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text {
    pub value: String,
    /// From 1; 0 where it was not written but computed.
    #[serde(default)]
    pub line: u32,
    #[serde(default)]
    pub column: u32,
}

/// What `runs-on` may ask for on any host: GitHub's names for its own, and those that
/// every agent here has.
pub const USUAL_LABELS: [&str; 9] = [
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

/// A label of agents that are all of [`NativeAction`] themselves, and not only what release 0.1 was.
pub const NATIVES_LABEL: &str = "steading.natives";

/// A label of agents that read specs of several parts, see [`crate::StoredSpec`]. Jobs that have
/// one ask for it: an older agent would miss a part without noticing.
pub const PARTS_LABEL: &str = "steading.parts";

/// A label of agents that run steps in the background.
pub const BACKGROUND_LABEL: &str = "steading.background";

/// A label of agents that are runners of forges, which bridges ask for.
pub const HIRED_LABEL: &str = "steading.hired";

/// A label of agents that fetch the commits of events.
pub const IMPORT_LABEL: &str = "steading.import";

/// Labels that jobs get besides those of `runs-on`.
pub const OWN_LABELS: [&str; 7] = [
    ACTIONS_LABEL,
    BACKGROUND_LABEL,
    NATIVES_LABEL,
    PARTS_LABEL,
    HIRED_LABEL,
    IMPORT_LABEL,
    CONTAINERS_LABEL,
];

/// What `runs-on` may ask for on a host, in lower case as jobs have it. `architecture`: as Rust calls it;
/// `more`: `NAME` or `NAME=IMAGE`.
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
    for label in USUAL_LABELS.into_iter().chain([architecture]).chain(more) {
        let name = label.split_once('=').map_or(label, |(name, _)| name).trim().to_lowercase();
        if !name.is_empty() && !labels.contains(&name) {
            labels.push(name);
        }
    }
    labels
}

/// Short digests of the jobs through which one is called.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callers {
    /// Of their keys.
    pub jobs: String,
    /// Of these and the values of their matrices.
    pub legs: String,
}

/// A job's place in one matrix. `steading/split` uses it to find the jobs that share a suite.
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

/// One job for one agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobSpec {
    pub dialect: String,
    /// The pipeline's file, for messages about positions in it.
    pub file: String,
    /// The key under `jobs:`, in the file that has it: what `github.job` says.
    pub key: String,
    /// For people.
    pub name: String,
    /// Of a called pipeline: what tells its callers from others, also in the next run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Callers>,
    /// The job's place in the matrices of its calling jobs, outermost first, and then in its own.
    /// Matrices with a single combination are omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matrices: Vec<MatrixPosition>,
    /// Root `Directory` of the source in the CAS, `HASH/SIZE`.
    pub source: String,
    /// What a checkout makes a `.git` of, likewise; empty where there is nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git: String,
    /// Contexts that are known before the job starts: `github`, `needs`, `strategy`,
    /// `matrix`, `inputs`, `vars`. An object.
    pub contexts: serde_json::Value,
    /// The workflow's `env`, then the submission's, then the job's: later wins. In order.
    pub env: Vec<EnvLayer>,
    pub steps: Vec<StepSpec>,
    /// The job's `outputs:`.
    #[serde(default)]
    pub outputs: Vec<(String, Text)>,
    /// `defaults.run` of job over workflow.
    #[serde(default)]
    pub default_shell: Option<Text>,
    #[serde(default)]
    pub default_working_directory: Option<Text>,
    /// Milliseconds.
    pub timeout_ms: u64,
    /// What it asks for of the machine, and may not use more of: thousandths of a core, MiB.
    /// 0: it does not say.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cpu_milli: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory_mib: u32,
    /// `continue-on-error`: those that need it go on with what it leaves, though it fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_fail: bool,
    /// How long it may go on once it is cancelled, milliseconds. `None`: it does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel_timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<EnvironmentSpec>,
    /// The labels that `runs-on` asks for, in lower case: an agent may have an image for one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs_on: Vec<String>,
    /// Where its steps run; `None`: on the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerSpec>,
    /// What runs beside it, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<(String, ContainerSpec)>,
    /// What its token may do, `read` or `write` by scope; nothing in the others.
    /// `None`: the pipeline does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<BTreeMap<String, String>>,
    /// `x-steading.repeatable`: whether the job is safe to run again after its agent is lost. `None`
    /// leaves the decision to the credentials that its steps are given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeatable: Option<bool>,
    /// What it may do with the cache of actions. `None`: what its event may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_mode: Option<CacheMode>,
    /// Of a called pipeline: what each caller lets it see of its secrets, the outermost first.
    /// Coordinators apply it, so that an agent gets no secret that the job may not see.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretScope>,
    /// The secrets that the job names, in lower case; it gets no others. `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads_secrets: Option<BTreeSet<String>>,
    /// The commits that a lock file has, by [`crate::action::RemoteAction::locked_name`]. Where
    /// there is one that lists the workflow, no other action runs by a tag or branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked: Option<BTreeMap<String, String>>,
    /// It is a job of a forge's CI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hired: Option<HiredSpec>,
    /// It has no steps, and fetches this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportSpec>,
}

/// For whom a job works that a bridge hired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiredSpec {
    /// As [`steading_model::Forge`] reads it.
    pub forge: String,
    /// The forge's address, without an organisation.
    pub server: String,
    pub label: String,
    /// It may begin again elsewhere, and so freezes without its lease.
    pub spot: bool,
    /// The job's source is the forge's own runner, which waits for so many milliseconds for something to
    /// do. None: the job's steps are the forge's, and its source is there.
    pub idle_ms: Option<u64>,
}

/// The environment that a job deploys to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvironmentSpec {
    pub name: String,
    /// Evaluated after the steps.
    #[serde(default)]
    pub url: Option<Text>,
    /// Its variables, which are stronger than the project's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vars: BTreeMap<String, String>,
}

impl EnvironmentSpec {
    /// The `vars` context of its job, made of the run's. None where that stays as it is.
    pub fn vars_over(&self, run: &serde_json::Value) -> Option<crate::expression::Value> {
        (!self.vars.is_empty()).then(|| {
            let mut all = run.as_object().cloned().unwrap_or_default();
            all.retain(|name, _| !self.vars.contains_key(&name.to_ascii_uppercase()));
            all.extend(self.vars.iter().map(|(name, it)| (name.clone(), it.as_str().into())));
            crate::expression::Value::from_json(&all.into())
        })
    }
}

/// A container that a job's steps run in, or that serves them. All but the image is evaluated
/// where it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: String,
    #[serde(default)]
    pub env: EnvLayer,
    /// Name and password for the image's registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<(Text, Text)>,
    /// Words of `docker create`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<Text>,
    /// As `docker create --publish` has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Text>,
    /// As `docker create --volume` has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Text>,
    /// Of a service: in the place of what its image starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Text>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Text>,
}

/// What a called pipeline sees of its caller's secrets, besides `GITHUB_TOKEN`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SecretScope {
    /// The caller's file, for messages.
    pub file: String,
    /// The caller's contexts where they are not the job's: `inputs`, `needs`, `strategy`, `matrix`.
    pub contexts: serde_json::Value,
    pub secrets: Vec<(String, Text)>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Variables of one `env:`. A layer's values may use the layers before it.
pub type EnvLayer = Vec<(String, Text)>;

/// One step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepSpec {
    /// As written, or made up (`__run`, `__actions_checkout`, `__run_2`).
    pub id: String,
    #[serde(default)]
    pub name: Option<Text>,
    /// Without the implied `success()`; see [`crate::expression::condition`].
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
    /// Those after it do not wait for its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// Of the step, from 1.
    #[serde(default)]
    pub line: u32,
}

impl StepSpec {
    /// One that says nothing else.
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

    /// Whether it is one that runs beside others, or waits for such.
    pub fn is_concurrent(&self) -> bool {
        self.background || matches!(self.kind, StepKind::Wait { .. } | StepKind::Cancel { .. })
    }

    /// The label of agents that can run the step, if not all can.
    pub fn label(&self) -> Option<&'static str> {
        let StepKind::Uses { action, .. } = &self.kind else { return None };
        match action.parse() {
            Ok(ActionReference::Native { action, .. }) => {
                (!action.is_in_all()).then_some(NATIVES_LABEL)
            }
            Ok(ActionReference::Docker { .. }) => Some(CONTAINERS_LABEL),
            _ => Some(ACTIONS_LABEL),
        }
    }
}

/// What a step does.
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
    /// Waits for these steps in the background; none said: for all.
    Wait {
        #[serde(default)]
        steps: Option<Vec<String>>,
    },
    /// Ends one.
    Cancel { step: String },
}

/// `x-steading: {cache: …}` of a step. `cache: true` is `whole`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheSpec {
    /// Input is the whole workspace but `.git`, output the whole workspace afterwards.
    pub whole: bool,
    /// Glob patterns relative to the workspace, `!` excludes.
    pub inputs: Vec<String>,
    /// Likewise; `?` before a pattern: may be missing.
    pub outputs: Vec<String>,
    /// GITHUB_ and RUNNER_ variables that the step reads; they join the key.
    pub env: Vec<String>,
    /// Absolute paths outside the workspace whose content joins the key.
    pub tools: Vec<String>,
    /// Secrets that the step uses.
    pub secrets: Vec<String>,
    /// The step uses the network; its result is believed for so many seconds.
    pub network_max_age_s: Option<u64>,
    /// A write outside the outputs fails the step.
    pub strict: bool,
    /// The result is kept on this machine also where the step cannot be isolated.
    pub isolation_optional: bool,
}

/// One leg of a job key that has ended, as the planner sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct EndedJob {
    pub leg: u32,
    pub conclusion: Conclusion,
    /// Beside success: a lock that was lost since.
    pub class: Option<FailureClass>,
    pub continue_on_error: bool,
    pub outputs: BTreeMap<String, String>,
}
