//! What a job knows while its steps run: contexts, environment, how it goes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use steading_base::{Panicked, blocking};
use steading_model::Conclusion;
use steading_pipeline::action::RemoteAction;
use steading_pipeline::expression::{self, Contexts, Object, Status, Value, World};
use steading_pipeline::job::{Annotation, EnvLayer, JobSpec, Text};
use tokio_util::task::TaskTracker;

use super::effects::{Effects, FILES};
use super::hash_files::{hash_files, unreadable};
use super::scope::Scope;
use crate::cached::History;
use crate::mask::Secrets;
use crate::workspace::{EVENT_FILE, Workspace};

/// Members of the `github` context that become GITHUB_ variables.
const GITHUB_VARIABLES: [&str; 31] = [
    "action",
    "action_path",
    "action_ref",
    "action_repository",
    "actor",
    "actor_id",
    "api_url",
    "base_ref",
    "event_name",
    "event_path",
    "graphql_url",
    "head_ref",
    "job",
    "ref",
    "ref_name",
    "ref_protected",
    "ref_type",
    "repository",
    "repository_id",
    "repository_owner",
    "repository_owner_id",
    "retention_days",
    "run_attempt",
    "run_id",
    "run_number",
    "server_url",
    "sha",
    "triggering_actor",
    "workflow",
    "workflow_ref",
    "workflow_sha",
];

/// What decides whether something runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition<'t> {
    /// `if`: `success()` unless it asks for the status itself.
    Step(Option<&'t Text>),
    /// `pre-if` and `post-if` of an action: whatever happened, unless it asks.
    Stage(Option<&'t Text>),
}

/// Why a text of the pipeline has no value. The step fails with it.
#[derive(Debug, thiserror::Error)]
#[error("{file}:{line}:{column}: {message}")]
pub(super) struct TextError {
    file: String,
    line: u32,
    column: u32,
    message: String,
}

/// The knowledge of one job.
#[derive(Debug)]
pub(super) struct JobState<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) workspace: &'a Workspace,
    pub(super) secrets: Secrets,
    /// Of the steps that are run now.
    pub(super) scope: Scope,
    /// Of the workflow, the job and GITHUB_ENV.
    pub(super) env: BTreeMap<String, String>,
    /// How steps ask for identity tokens. Apart from `env`, which cached steps get.
    pub(super) identity: Vec<(String, String)>,
    /// What GITHUB_PATH put in front, first comes first.
    pub(super) path: Vec<String>,
    /// Which steps wrote into the workspace, and when they began.
    pub(super) history: History,
    /// Where in the workspace the run's source was checked out last.
    pub(super) source_at: PathBuf,
    /// The artifacts that its steps have downloaded.
    pub(super) downloaded: Vec<steading_model::Digest>,
    pub(super) contexts: Contexts,
    pub(super) github: Object,
    /// What the `job` context says besides its status: the job's containers.
    pub(super) around: Object,
    pub(super) hashes: Mutex<Hashes>,
    /// Where built-in actions work. What a thread began, it brings to its end.
    pub(super) threads: TaskTracker,
    /// The agent leaves, or has lost the lease: what is ended then is not undone.
    pub(super) stop: tokio_util::sync::CancellationToken,
    /// What steps left that the job is yet to be told; none: it is the job's own.
    pub(super) told: Option<Vec<Effects>>,
}

/// What `hashFiles` gave while one thing is evaluated. Large trees take their time, so that is
/// found out between two evaluations, where a thread may block.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    known: BTreeMap<Vec<String>, Result<String, String>>,
    wanted: Option<Vec<String>>,
}

/// How the expression functions of a step see the world.
struct StepWorld<'a> {
    status: Status,
    began_after_cancel: bool,
    hashes: &'a Mutex<Hashes>,
}

impl World for StepWorld<'_> {
    fn status(&self) -> Status {
        self.status
    }

    fn cancelled(&self) -> bool {
        self.began_after_cancel || self.status == Status::Cancelled
    }

    fn hash_files(&self, patterns: &[String]) -> Result<String, String> {
        let mut hashes = self.hashes.lock();
        if let Some(hash) = hashes.known.get(patterns) {
            return hash.clone();
        }
        hashes.wanted = Some(patterns.to_vec());
        Err("hashFiles: the files have not been hashed yet".to_owned())
    }
}

impl<'a> JobState<'a> {
    /// The state before the first step, without the job's `env`.
    pub(super) fn new(
        spec: &'a JobSpec,
        workspace: &'a Workspace,
        secrets: Secrets,
        secret_values: &BTreeMap<String, String>,
        runner: &BTreeMap<String, String>,
    ) -> Self {
        let mut contexts = Contexts::from_json(&spec.contexts);
        contexts.set("secrets", Value::strings(secret_values));
        contexts.set("runner", Value::strings(runner));
        for name in ["needs", "strategy", "matrix", "inputs", "vars"] {
            if contexts.get(name).is_none() {
                contexts.set(name, Value::object(Object::new()));
            }
        }
        if let Some(vars) =
            spec.environment.as_ref().and_then(|it| it.vars_over(&spec.contexts["vars"]))
        {
            contexts.set("vars", vars);
        }
        let mut github = match contexts.get("github") {
            Some(Value::Object(given)) => Object::clone(given),
            _ => Object::new(),
        };
        github.insert("workspace", Value::string(path_text(&workspace.seen().workspace)));
        github.insert("event_path", Value::string(path_text(&workspace.shared_file(EVENT_FILE))));
        github.insert("job", Value::string(spec.key.as_str()));
        // Never a person's own login, which may do more.
        let token =
            secret_values.iter().find(|(name, _)| name.eq_ignore_ascii_case("GITHUB_TOKEN"));
        let token = token.map_or("", |(_, value)| value.as_str());
        github.insert("token", Value::string(token));
        // A step sets these in its copy, which then need not grow.
        for of_a_step in ["action"].into_iter().chain(FILES.map(|(_, member, _)| member)) {
            github.insert(of_a_step, Value::Null);
        }
        Self {
            spec,
            workspace,
            secrets,
            scope: Scope::new(),
            env: BTreeMap::new(),
            path: Vec::new(),
            history: History::default(),
            source_at: PathBuf::new(),
            downloaded: Vec::new(),
            contexts,
            github,
            around: Object::new(),
            hashes: Mutex::default(),
            threads: TaskTracker::new(),
            stop: Default::default(),
            identity: Vec::new(),
            told: None,
        }
    }

    /// Work of a built-in action that blocks.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panicked> {
        let counted = self.threads.token();
        blocking(move || {
            let _counted = counted;
            work()
        })
        .await
    }

    /// Evaluates something: as often as it asks for the hashes of more files. Whatever may call
    /// `hashFiles` has to go this way.
    pub(super) async fn evaluate<T>(&self, evaluate: impl Fn(&Self) -> T) -> T {
        *self.hashes.lock() = Hashes::default();
        loop {
            let value = evaluate(self);
            let Some(patterns) = self.hashes.lock().wanted.take() else {
                return value;
            };
            drop(value);
            let (workspace, wanted) = (self.workspace.clone(), patterns.clone());
            let hash = blocking(move || {
                let opened = workspace.open().map_err(|error| unreadable(&error))?;
                hash_files(&opened, &workspace.seen().workspace, &wanted)
            })
            .await;
            let hash = hash.unwrap_or_else(|error| Err(error.to_string()));
            self.hashes.lock().known.insert(patterns, hash);
        }
    }

    /// Evaluates the job's own `env`, one layer after the other.
    pub(super) fn job_env(&self) -> Result<BTreeMap<String, String>, TextError> {
        let mut layers = self.spec.env.iter();
        layers.try_fold(BTreeMap::new(), |env, layer| self.with_layer(env, layer, ""))
    }

    /// The environment of a step: the job's, that of the steps that lead to it, and its own.
    pub(super) fn step_env(
        &self,
        layer: &EnvLayer,
        id: &str,
    ) -> Result<BTreeMap<String, String>, TextError> {
        let mut env = self.env.clone();
        env.extend(self.scope.env.clone());
        self.with_layer(env, layer, id)
    }

    /// Evaluates what all of the job's steps begin with: its `env`, then `defaults.run`.
    pub(super) async fn begin(&mut self) -> Result<(), TextError> {
        self.env = self.evaluate(Self::job_env).await?;
        let default = |text: &Option<Text>| match text {
            Some(text) => self.text(text, &self.contexts(&self.env, "")),
            None => Ok(String::new()),
        };
        let spec = self.spec;
        self.scope.defaults =
            (default(&spec.default_shell)?, default(&spec.default_working_directory)?);
        Ok(())
    }

    fn with_layer(
        &self,
        mut env: BTreeMap<String, String>,
        layer: &EnvLayer,
        id: &str,
    ) -> Result<BTreeMap<String, String>, TextError> {
        if layer.is_empty() {
            return Ok(env);
        }
        // Within a layer, values see the layers before it and not each other.
        let contexts = layer
            .iter()
            .any(|(name, text)| is_expression(name) || is_expression(&text.value))
            .then(|| self.contexts(&env, id));
        for (name, text) in layer {
            match &contexts {
                Some(contexts) => env.extend(self.entries(name, text, contexts)?),
                None => drop(env.insert(name.clone(), text.value.clone())),
            }
        }
        Ok(env)
    }

    /// An entry of an `env` or `with`: several, where its name is `${{ insert }}`.
    pub(super) fn entries(
        &self,
        name: &str,
        text: &Text,
        contexts: &Contexts,
    ) -> Result<Vec<(String, String)>, TextError> {
        if !is_expression(name) {
            return Ok(vec![(name.to_owned(), self.text(text, contexts)?)]);
        }
        expression::entries(name, &text.value, contexts, &self.world(self.scope.status))
            .map_err(|error| self.error(text, &error.to_string()))
    }

    /// All contexts, as the step `id` sees them with this environment.
    pub(super) fn contexts(&self, env: &BTreeMap<String, String>, id: &str) -> Contexts {
        let mut contexts = self.contexts.clone();
        let mut variables = Object::case_sensitive();
        for (name, value) in env {
            variables.insert(name, Value::string(value.as_str()));
        }
        contexts.set("env", Value::object(variables));
        let mut github = self.github.clone();
        github.insert("action", Value::string(self.step_id(id)));
        if let Some(within) = &self.scope.within {
            github.insert("action_path", Value::string(within.folder.as_str()));
            if let Some(RemoteAction { owner, repo, reference, .. }) = &within.repository {
                github.insert("action_repository", Value::string(format!("{owner}/{repo}")));
                github.insert("action_ref", Value::string(reference.as_str()));
            }
            github.insert("action_status", Value::string(status_word(self.scope.status)));
            contexts.set("inputs", within.inputs.clone());
        }
        for (_, member, file) in FILES {
            github.insert(member, Value::string(self.step_file(file)));
        }
        contexts.set("github", Value::object(github));
        contexts.set("steps", Value::object(self.scope.steps.clone()));
        let mut around = self.around.clone();
        around.insert("status", Value::string(status_word(self.scope.job())));
        contexts.set("job", Value::object(around));
        contexts
    }

    /// Id of the job's own step that `id` is, or belongs to.
    pub(super) fn step_id<'i>(&'i self, id: &'i str) -> &'i str {
        self.scope.within.as_ref().map_or(id, |within| &within.step)
    }

    /// The value of a text as a string.
    pub(super) fn text(&self, text: &Text, contexts: &Contexts) -> Result<String, TextError> {
        if !is_expression(&text.value) {
            return Ok(text.value.clone());
        }
        match self.value(text, contexts)? {
            Value::Object(_) => {
                Err(self.error(text, "expected a string, found a mapping; use `toJSON(…)`"))
            }
            Value::Array(_) => {
                Err(self
                    .error(text, "expected a string, found a list; use `join(…)` or `toJSON(…)`"))
            }
            value => Ok(value.to_text()),
        }
    }

    /// The value of a text.
    pub(super) fn value(&self, text: &Text, contexts: &Contexts) -> Result<Value, TextError> {
        expression::interpolate(&text.value, contexts, &self.world(self.scope.status))
            .map_err(|error| self.error(text, &error.to_string()))
    }

    /// Whether the condition lets something run, were the job in `status`.
    pub(super) fn condition(
        &self,
        condition: Condition<'_>,
        status: Status,
        contexts: &Contexts,
    ) -> Result<bool, TextError> {
        let (text, holds) = match condition {
            Condition::Step(None) => return Ok(status == Status::Success),
            Condition::Stage(None) => return Ok(true),
            Condition::Step(Some(text)) if text.value.trim().is_empty() => {
                return Ok(status == Status::Success);
            }
            Condition::Step(Some(text)) => {
                (text, expression::condition(&text.value, contexts, &self.world(status)))
            }
            Condition::Stage(Some(text)) => {
                (text, expression::stage_condition(&text.value, contexts, &self.world(status)))
            }
        };
        holds.map_err(|error| self.error(text, &error.to_string()))
    }

    /// An error at the place of a text.
    pub(super) fn error(&self, text: &Text, message: &str) -> TextError {
        TextError {
            file: self.scope.within.as_ref().map_or(&self.spec.file, |w| &w.file).clone(),
            line: text.line,
            column: text.column,
            message: message.to_owned(),
        }
    }

    /// What GITHUB_ variables a step gets.
    pub(super) fn github_variables(&self, id: &str) -> Vec<(String, String)> {
        let mut variables = Vec::with_capacity(GITHUB_VARIABLES.len() + FILES.len() + 4);
        for name in GITHUB_VARIABLES {
            let value = match self.github.get(name) {
                _ if name == "action" => self.step_id(id).to_owned(),
                None if name.starts_with("action_re") => String::new(),
                Some(Value::Null) | None => continue,
                Some(value) => value.to_text(),
            };
            let mut variable = ["GITHUB_", name].concat();
            variable.make_ascii_uppercase();
            variables.push((variable, value));
        }
        for (variable, _, file) in FILES {
            variables.push((variable.to_owned(), self.step_file(file)));
        }
        variables
            .push(("GITHUB_WORKSPACE".to_owned(), path_text(&self.workspace.seen().workspace)));
        if let Some(within) = &self.scope.within {
            variables.push(("GITHUB_ACTION_PATH".to_owned(), within.folder.clone()));
        }
        variables.push(("GITHUB_ACTIONS".to_owned(), "true".to_owned()));
        // Forgejo has each under its own name too, and Gitea some.
        if let Some(forge) = self.spec.hired.as_ref().map(|it| it.forge.to_uppercase()) {
            let is_file = |name: &str| FILES.iter().any(|file| file.0 == name);
            let has = |name: &str| forge == "FORGEJO" || is_file(name) || name == "GITHUB_RUN_ID";
            let twins = variables.iter().filter(|(name, _)| has(name));
            let twins = twins.map(|(name, it)| (name.replacen("GITHUB", &forge, 1), it.clone()));
            variables.extend(twins.collect::<Vec<_>>());
        }
        variables
    }

    /// How the next step calls one of its command files.
    fn step_file(&self, name: &str) -> String {
        path_text(&self.workspace.shared_file(&self.workspace.step_file(name)))
    }

    /// A file that is named absolutely gets the name that the run's source has for it.
    pub(super) fn name_from_source(&self, Annotation { file, .. }: &mut Annotation) {
        let workspace = &self.workspace.seen().workspace;
        let tops = [&workspace.join(&self.source_at), workspace];
        let within = tops.iter().find_map(|top| Path::new(file.as_ref()?).strip_prefix(top).ok());
        *file = within.map(|it| it.display().to_string()).or(file.take());
    }

    /// A member of the `github` context that is a text, and not empty.
    pub(super) fn github_member(&self, name: &str) -> Option<String> {
        match self.github.get(name) {
            Some(Value::String(text)) if !text.is_empty() => Some(text.to_string()),
            _ => None,
        }
    }

    /// Takes over what a step left for those after it.
    pub(super) fn apply(&mut self, effects: &Effects) {
        self.env.extend(effects.env.iter().cloned());
        effects.prepend_to(&mut self.path);
        self.told.iter_mut().for_each(|told| told.push(effects.clone()));
    }

    /// Records how a step ended.
    pub(super) fn ended(
        &mut self,
        id: &str,
        outputs: &[(String, String)],
        outcome: Conclusion,
        conclusion: Conclusion,
    ) {
        self.scope.note(id, outputs, Some((outcome, conclusion)));
        self.concluded(conclusion);
    }

    /// The same for what is no step that others could name.
    pub(super) fn concluded(&mut self, conclusion: Conclusion) {
        if conclusion == Conclusion::Failure && self.scope.status == Status::Success {
            self.scope.status = Status::Failure;
        } else if conclusion == Conclusion::Cancelled && self.scope.began_after_cancel() {
            self.scope.status = Status::Cancelled;
        }
    }

    fn world(&self, status: Status) -> StepWorld<'_> {
        let began_after_cancel = self.scope.began_after_cancel();
        StepWorld { status, began_after_cancel, hashes: &self.hashes }
    }
}

fn status_word(status: Status) -> &'static str {
    match status {
        Status::Success => "success",
        Status::Failure => "failure",
        Status::Cancelled => "cancelled",
    }
}

pub(super) fn is_expression(text: &str) -> bool {
    text.contains("${{")
}

pub(super) fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests;
