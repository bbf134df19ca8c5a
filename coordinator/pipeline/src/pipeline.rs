//! A pipeline as it was parsed and validated.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::{Resources, Spot};

use crate::expression::Value;
use crate::expression::template::has_expression;
use crate::job::{ContainerSpec, EnvLayer, StepSpec, Text};
use crate::rights::{CacheMode, Permissions};
use crate::uses::Locked;

/// A parsed, validated pipeline.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pipeline {
    /// The file it was read from, for messages.
    pub file: String,
    pub name: Option<String>,
    pub run_name: Option<Text>,
    pub on: Vec<Trigger>,
    pub env: EnvLayer,
    pub defaults: Defaults,
    /// In the order of the file.
    pub jobs: Vec<Job>,
    /// Larger first; 0 unless said.
    pub priority: i32,
    pub concurrency: Option<Concurrency>,
    /// For jobs that name none of their own.
    pub permissions: Option<Permissions>,
    /// Likewise.
    pub cache_mode: Option<CacheMode>,
    /// The commits of its actions, where a lock file lists the pipeline.
    pub locked: Option<Locked>,
    /// Its own part of [`Pipeline::weight`].
    pub unfolded_bytes: usize,
}

impl Pipeline {
    /// About how long its files would be without aliases, bytes. What it calls counts once, as all
    /// calls share it. In memory it takes several times that.
    pub fn weight(&self) -> usize {
        let calls = self.all_jobs().into_iter().filter_map(|job| job.call.as_ref());
        let mut seen = BTreeSet::new();
        let calls = calls.filter(|call| seen.insert(Arc::as_ptr(&call.pipeline)));
        self.unfolded_bytes + calls.map(|call| call.pipeline.unfolded_bytes).sum::<usize>()
    }

    /// What to call it: its name, or the file's.
    pub fn title(&self) -> &str {
        self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.file)
    }

    /// The job of this key; keys differ in more than case.
    pub fn job(&self, key: &str) -> Option<&Job> {
        self.jobs.iter().find(|job| job.key.eq_ignore_ascii_case(key))
    }

    /// The callers of a key of the run and its job, each with its part of the key. `deploy:2/push` is a job `push`
    /// that the third leg of `deploy` calls. The end of a key that was too long names no job.
    pub(crate) fn way<'k>(&self, key: &'k str) -> impl Iterator<Item = (&'k str, &Job)> {
        let mut within = Some(self);
        key.split('/').map_while(move |part| {
            let job = within?.job(part.split(':').next()?)?;
            within = job.call.as_ref().map(|call| &*call.pipeline);
            Some((part, job))
        })
    }

    /// Whether it is one job for one agent, which is in no concurrency group of its own.
    pub(crate) fn is_one_job(&self) -> bool {
        let [one] = self.jobs.as_slice() else { return false };
        one.call.is_none() && one.strategy == Strategy::default() && one.concurrency.is_none()
    }

    /// Its jobs, and those of the pipelines that they call: each pipeline's once for each call.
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

    /// The inputs that `event` takes, `workflow_dispatch` or `workflow_call`.
    pub fn inputs(&self, event: &str) -> &[Input] {
        self.on.iter().find(|trigger| trigger.event == event).map_or(&[], |t| &t.inputs)
    }
}

/// `concurrency:`. The group's expression may also give an object of these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Concurrency {
    pub group: Text,
    pub cancel_in_progress: Option<Text>,
    /// Where it comes to `max`, all who wait stay in line.
    pub queue: Option<Text>,
}

/// One event under `on:`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trigger {
    pub event: String,
    /// `branches`, `paths-ignore`, `types`, `cron` and their kin; `timezone` has one for each `cron`.
    pub filters: Vec<EventFilter>,
    pub inputs: Vec<Input>,
    /// `workflow_call` only: names, and whether they are required.
    pub secrets: Vec<(String, bool)>,
    /// `workflow_call` only: what a caller gets to see of the jobs.
    pub outputs: Vec<(String, Text)>,
}

impl Trigger {
    /// The patterns of its filter of this name.
    pub fn filter(&self, name: &str) -> Option<&[String]> {
        self.filters
            .iter()
            .find(|filter| filter.name == name)
            .map(|filter| filter.patterns.as_slice())
    }
}

/// One filter of a trigger, patterns in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub name: String,
    pub patterns: Vec<String>,
}

/// A declared input.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Input {
    pub name: String,
    pub description: String,
    pub kind: InputKind,
    pub required: bool,
    pub default: Option<serde_json::Value>,
    /// Of `choice`.
    pub options: Vec<String>,
}

/// Type of an input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InputKind {
    #[default]
    String,
    Boolean,
    Number,
    Choice,
    Environment,
}

/// `defaults.run`.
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
    /// By when the job should have ended, milliseconds from when it could start.
    pub deadline_ms: Option<u64>,
    /// How often the job is tried again after a failure of its own.
    pub retries: Option<u32>,
    /// Whether the job is declared safe, or unsafe, to run again after its agent is lost.
    pub repeatable: Option<bool>,
    /// Of another pipeline's jobs. Then it has no steps of its own.
    pub call: Option<Call>,
    pub environment: Option<Environment>,
    /// What it deploys there.
    pub release: Option<Text>,
    pub container: Option<Container>,
    /// By name. One without a name is an expression that gives them all.
    pub services: Vec<(String, Container)>,
    pub permissions: Option<Permissions>,
    pub cache_mode: Option<CacheMode>,
    /// How long the job may go on once it is cancelled.
    pub cancel_timeout_minutes: Option<Text>,
    pub line: u32,
    pub column: u32,
}

impl Job {
    /// Its own, or else those of its pipeline or caller. These are meant for flaky tests, and repeat no deploy.
    pub(crate) fn retries_or(&self, of_all: Option<u32>) -> Option<u32> {
        self.retries.or(of_all.filter(|_| self.environment.is_none()))
    }
}

/// `uses:` of a job, and what goes along.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Call {
    /// As written.
    pub workflow: Text,
    pub with: Vec<(String, Text)>,
    pub secrets: CallSecrets,
    /// What is called. Several jobs may call the same.
    pub pipeline: Arc<Pipeline>,
}

impl Call {
    /// Whether a job of it has one, however deep.
    pub(crate) fn has_environment(&self) -> bool {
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

/// Which secrets the called pipeline sees, besides `GITHUB_TOKEN`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CallSecrets {
    #[default]
    None,
    /// All that the caller sees.
    Inherit,
    Given(Vec<(String, Text)>),
}

/// `container:`, or one of `services:`. The image's expression may also give an object that has all
/// of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    pub image: Text,
    /// Without the image.
    pub spec: ContainerSpec,
}

/// `environment:`. The name's expression may also give an object of these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    pub name: Text,
    /// Known once the steps have run.
    pub url: Option<Text>,
    /// `false`: its rules count, but nothing is recorded as deployed.
    pub deployment: Option<Text>,
}

/// One entry of `needs:`, with the spelling of the needed job's own key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Need {
    pub key: String,
    pub line: u32,
    pub column: u32,
}

/// `runs-on:`. Each label may be an expression; one that gives an array gives several labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunsOn {
    pub labels: Vec<Text>,
    pub group: Option<Text>,
}

/// `strategy:`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Strategy {
    pub matrix: Option<Node>,
    pub fail_fast: Option<Text>,
    pub max_parallel: Option<Text>,
    /// All of it comes from this one expression, which need not give a matrix.
    pub computed: Option<Text>,
}

impl Strategy {
    pub(crate) const KEYS: [&str; 3] = ["matrix", "fail-fast", "max-parallel"];
}

impl Node {
    /// The value, if it holds no expression.
    pub(crate) fn literal(&self) -> Option<Value> {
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

/// A value of the file that may hold expressions in any place.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    /// Null, a boolean or a number, as YAML reads it.
    Literal(serde_json::Value, Text),
    /// A string, with or without `${{ }}`.
    String(Text),
    Sequence(Vec<Node>, Text),
    /// Keys may hold expressions; `${{ insert }}` stands for the members of its value.
    /// In the order of the file.
    Mapping(Vec<(Text, Node)>, Text),
}
