//! The data model of a parsed and validated workflow.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::{Resources, Spot};

use crate::action_reference::LockedCommits;
use crate::expression::Value;
use crate::expression::template::has_expression;
use crate::job::{ContainerSpec, EnvLayer, StepSpec, Text};
use crate::permissions::{CacheMode, Permissions};

/// A parsed and validated workflow.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pipeline {
    /// Path of the workflow file, for messages.
    pub file: String,
    pub name: Option<String>,
    pub run_name: Option<Text>,
    pub on: Vec<Trigger>,
    pub env: EnvLayer,
    pub defaults: Defaults,
    /// The jobs in file order.
    pub jobs: Vec<Job>,
    /// Scheduling priority. Higher values run first, and the default is 0.
    pub priority: i32,
    pub concurrency: Option<Concurrency>,
    /// The default for jobs that do not set their own `permissions`.
    pub permissions: Option<Permissions>,
    /// The default for jobs that do not set their own `cache-mode`.
    pub cache_mode: Option<CacheMode>,
    /// The step cache default for jobs that do not set their own.
    pub cache: Option<CacheDefault>,
    /// The pinned action commits, if a lock file covers this workflow.
    pub locked: Option<LockedCommits>,
    /// This file's contribution to [`Pipeline::weight`].
    pub expanded_bytes: usize,
}

impl Pipeline {
    /// Approximate size in bytes of the workflow's files with YAML aliases expanded. Each called
    /// workflow counts once, because all calls share it. The size in memory is several times
    /// larger.
    pub fn weight(&self) -> usize {
        let calls = self.all_jobs().into_iter().filter_map(|job| job.call.as_ref());
        let mut seen = BTreeSet::new();
        let calls = calls.filter(|call| seen.insert(Arc::as_ptr(&call.pipeline)));
        self.expanded_bytes + calls.map(|call| call.pipeline.expanded_bytes).sum::<usize>()
    }

    /// The workflow's name, or its file path if it has no name.
    pub fn title(&self) -> &str {
        self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.file)
    }

    /// Looks up a job by its case-insensitive key.
    pub fn job(&self, key: &str) -> Option<&Job> {
        self.jobs.iter().find(|job| job.key.eq_ignore_ascii_case(key))
    }

    /// Resolves a run-wide job key into the calling jobs and the job itself, each paired with its
    /// segment of the key.
    ///
    /// For example, `deploy:2/push` is the job `push` in the workflow that the third matrix
    /// combination of `deploy` calls. If an overlong key was truncated, its last segment does not
    /// resolve.
    pub fn call_chain<'k>(&self, key: &'k str) -> impl Iterator<Item = (&'k str, &Job)> {
        let mut within = Some(self);
        key.split('/').map_while(move |part| {
            let job = within?.job(part.split(':').next()?)?;
            within = job.call.as_ref().map(|call| &*call.pipeline);
            Some((part, job))
        })
    }

    /// Whether the workflow consists of a single job without a call, a strategy or a concurrency
    /// group.
    pub fn is_single_plain_job(&self) -> bool {
        let [one] = self.jobs.as_slice() else { return false };
        one.call.is_none() && one.strategy == Strategy::default() && one.concurrency.is_none()
    }

    /// The jobs of this workflow and of all called workflows. A workflow that is called twice is
    /// listed twice.
    pub fn all_jobs(&self) -> Vec<&Job> {
        let mut all: Vec<&Job> = self.jobs.iter().collect();
        let mut seen = 0;
        while let Some(job) = all.get(seen) {
            seen += 1;
            if let Some(call) = &job.call {
                all.extend(&call.pipeline.jobs);
            }
        }
        all
    }

    /// The inputs declared for `event`, which is `workflow_dispatch` or `workflow_call`.
    pub fn inputs(&self, event: &str) -> &[Input] {
        self.on.iter().find(|trigger| trigger.event == event).map_or(&[], |t| &t.inputs)
    }
}

/// The `concurrency:` of a workflow or job. The `group` expression may also evaluate to an object
/// that holds all of these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Concurrency {
    pub group: Text,
    pub cancel_in_progress: Option<Text>,
    /// If this evaluates to `max`, all waiting runs or jobs stay queued instead of only the newest.
    pub queue: Option<Text>,
}

/// One event under `on:`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trigger {
    pub event: String,
    /// Filters such as `branches`, `paths-ignore`, `types` and `cron`. The `timezone` filter has
    /// one entry per `cron` entry.
    pub filters: Vec<EventFilter>,
    pub inputs: Vec<Input>,
    /// For `workflow_call`, each secret's name and whether it is required.
    pub secrets: Vec<(String, bool)>,
    /// For `workflow_call`, the outputs exposed to the caller.
    pub outputs: Vec<(String, Text)>,
}

impl Trigger {
    /// The patterns of the filter called `name`.
    pub fn filter(&self, name: &str) -> Option<&[String]> {
        self.filters
            .iter()
            .find(|filter| filter.name == name)
            .map(|filter| filter.patterns.as_slice())
    }
}

/// One filter of a trigger, with its patterns in file order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub name: String,
    pub patterns: Vec<String>,
}

/// An input declared by `workflow_dispatch` or `workflow_call`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Input {
    pub name: String,
    pub description: String,
    pub kind: InputKind,
    pub required: bool,
    pub default: Option<serde_json::Value>,
    /// The allowed values of a `choice` input.
    pub options: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InputKind {
    #[default]
    String,
    Boolean,
    Number,
    Choice,
    Environment,
}

/// The `defaults.run` of a workflow or job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    pub shell: Option<Text>,
    pub working_directory: Option<Text>,
}

/// One entry under `jobs:`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Job {
    pub key: String,
    pub name: Option<Text>,
    pub needs: Vec<Need>,
    pub condition: Option<Text>,
    pub runs_on: RunsOn,
    pub strategy: Strategy,
    pub env: EnvLayer,
    pub defaults: Defaults,
    pub outputs: Vec<(String, Text)>,
    pub timeout_minutes: Option<Text>,
    pub continue_on_error: Option<Text>,
    pub steps: Vec<StepSpec>,
    pub resources: Resources,
    pub priority: Option<i32>,
    pub concurrency: Option<Concurrency>,
    pub spot: Option<Spot>,
    /// The time within which the job should finish, measured from when it becomes ready to start.
    pub deadline_ms: Option<u64>,
    /// How many times the job is retried after it fails through its own fault.
    pub retries: Option<u32>,
    /// Whether the job is declared safe, or unsafe, to run again after its agent is lost.
    pub repeatable: Option<bool>,
    /// The step cache default for the job's steps, or for the workflow that the job calls.
    pub cache: Option<CacheDefault>,
    /// The IDs of the steps that opt out of the default with `cache: false`.
    pub uncached_steps: BTreeSet<String>,
    /// Set if the job calls a reusable workflow. Such a job has no steps.
    pub call: Option<Call>,
    pub environment: Option<Environment>,
    /// The release that the job deploys to its environment.
    pub release: Option<Text>,
    pub container: Option<Container>,
    /// The service containers by name. An entry with an empty name is an expression that supplies
    /// all services.
    pub services: Vec<(String, Container)>,
    pub permissions: Option<Permissions>,
    pub cache_mode: Option<CacheMode>,
    /// How long the job may keep running after it is cancelled.
    pub cancel_timeout_minutes: Option<Text>,
    pub line: u32,
    pub column: u32,
}

impl Job {
    /// The job's own retry count, or else the default from its workflow or caller. The default is
    /// meant for flaky tests, so it does not apply to a job with an environment.
    pub fn retries_or(&self, inherited: Option<u32>) -> Option<u32> {
        self.retries.or(inherited.filter(|_| self.environment.is_none()))
    }
}

/// A job's call to a reusable workflow: `uses`, `with` and `secrets`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Call {
    /// The value of `uses`, exactly as written.
    pub workflow: Text,
    pub with: Vec<(String, Text)>,
    pub secrets: CallSecrets,
    /// The called workflow, which is shared by all jobs that call it.
    pub pipeline: Arc<Pipeline>,
}

impl Call {
    /// Whether `uses` names a repository, instead of a path in the caller's own repository.
    pub fn is_remote(&self) -> bool {
        !["./", "$/"].iter().any(|prefix| self.workflow.value.starts_with(prefix))
    }

    /// Whether any job in the called workflow has an environment, at any depth.
    pub fn has_environment(&self) -> bool {
        let (mut open, mut seen) = (vec![&self.pipeline], BTreeSet::new());
        while let Some(pipeline) = open.pop() {
            if pipeline.jobs.iter().any(|job| job.environment.is_some()) {
                return true;
            }
            let called = pipeline.jobs.iter().filter_map(|job| Some(&job.call.as_ref()?.pipeline));
            open.extend(called.filter(|it| seen.insert(Arc::as_ptr(it))));
        }
        false
    }
}

/// The secrets that a called workflow receives in addition to `GITHUB_TOKEN`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CallSecrets {
    #[default]
    None,
    /// All of the caller's secrets.
    Inherit,
    Given(Vec<(String, Text)>),
}

/// A job's `container:` or one of its `services:`. The `image` expression may also evaluate to an
/// object that holds all settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    pub image: Text,
    /// All settings except the image.
    pub spec: ContainerSpec,
}

/// A job's `environment:`. The `name` expression may also evaluate to an object that holds all of
/// these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    pub name: Text,
    /// The deployment's URL, which is evaluated after the steps have run.
    pub url: Option<Text>,
    /// If this evaluates to `false`, the environment's rules apply but no deployment is recorded.
    pub deployment: Option<Text>,
}

/// One entry of `needs:`. `key` is normalized to the spelling of the needed job's key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Need {
    pub key: String,
    pub line: u32,
    pub column: u32,
}

/// A job's `runs-on:`. Each label may be an expression, and an expression that evaluates to an
/// array supplies several labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunsOn {
    pub labels: Vec<Text>,
    pub group: Option<Text>,
}

/// A job's `strategy:`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Strategy {
    pub matrix: Option<Node>,
    pub fail_fast: Option<Text>,
    pub max_parallel: Option<Text>,
    /// Set if a single expression supplies the whole strategy. The result need not contain a
    /// matrix.
    pub computed: Option<Text>,
}

impl Strategy {
    pub const KEYS: [&str; 3] = ["matrix", "fail-fast", "max-parallel"];
}

impl Node {
    /// Returns the node's value, or `None` if the node contains an expression.
    pub fn literal(&self) -> Option<Value> {
        match self {
            Self::Literal(value, _) => Some(Value::from_json(value)),
            Self::String(text) if has_expression(&text.value) => None,
            Self::String(text) => Some(Value::string(text.value.as_str())),
            Self::Sequence(items, _) => {
                items.iter().map(Self::literal).collect::<Option<_>>().map(Value::array)
            }
            Self::Mapping(members, _) => {
                let members = members.iter().map(|(key, value)| {
                    Some((Some(&key.value).filter(|key| !has_expression(key))?, value.literal()?))
                });
                members.collect::<Option<_>>().map(Value::object)
            }
        }
    }
}

/// A YAML value that may contain expressions at any depth.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    /// A null, boolean or number.
    Literal(serde_json::Value, Text),
    /// A string, with or without `${{ }}`.
    String(Text),
    Sequence(Vec<Node>, Text),
    /// A mapping in file order. Keys may contain expressions, and `${{ insert }}` expands to the
    /// members of its value.
    Mapping(Vec<(Text, Node)>, Text),
}

/// The `cache` setting of a job or a workflow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheDefault {
    /// `cache: false`, which discards the default of the enclosing workflow or calling job.
    Off,
    /// `cache: true`, or a mapping with `ignore`, `env` and `network`.
    On(Box<crate::job::CacheSpec>),
}
