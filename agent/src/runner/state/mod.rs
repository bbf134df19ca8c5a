//! The mutable state of a running job (contexts, environment and status), and expression evaluation
//! against that state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use steading_base::{Panicked, blocking};
use steading_model::Conclusion;
use steading_workflow::action::RemoteAction;
use steading_workflow::expression::{self, Contexts, ExpressionHost, Object, Status, Value};
use steading_workflow::job::{Annotation, EnvLayer, JobSpec, Text};
use tokio_util::task::TaskTracker;

use super::command_files::{COMMAND_FILES, Effects};
use crate::exec::workspace::{EVENT_FILE, Workspace};
use crate::mask::Secrets;
use crate::step_cache::History;
use hash_files::{hash_files, unreadable};
use scope::Scope;

/// Members of the `github` context that are exported as `GITHUB_*` variables.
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

/// The condition that decides whether a step or stage runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition<'t> {
    /// A step's `if`. It implies `success()` unless it calls a status function.
    Step(Option<&'t Text>),
    /// An action's `pre-if` or `post-if`. It holds for any job status unless it calls a status
    /// function.
    Stage(Option<&'t Text>),
}

/// An expression in the workflow could not be evaluated. The error fails the step.
#[derive(Debug, thiserror::Error)]
#[error("{file}:{line}:{column}: {message}")]
pub(super) struct TextError {
    file: String,
    line: u32,
    column: u32,
    message: String,
}

/// The state that a job's steps read and modify.
#[derive(Debug)]
pub(super) struct JobState<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) workspace: &'a Workspace,
    pub(super) secrets: Secrets,
    /// The scope of the steps that are currently running.
    pub(super) scope: Scope,
    /// Variables from the workflow's and job's `env`, and from `GITHUB_ENV`.
    pub(super) env: BTreeMap<String, String>,
    /// Variables for requesting OIDC tokens. They are kept out of `env`, which cached steps
    /// receive.
    pub(super) oidc_variables: Vec<(String, String)>,
    /// Directories added through `GITHUB_PATH`, in search order.
    pub(super) path: Vec<String>,
    /// Which steps wrote to the workspace, and when they started.
    pub(super) history: History,
    /// Directory of the most recent checkout of the run's source snapshot, relative to the
    /// workspace.
    pub(super) source_dir: PathBuf,
    /// Root digests of the artifacts that the job has downloaded.
    pub(super) downloaded: Vec<steading_model::Digest>,
    pub(super) contexts: Contexts,
    pub(super) github: Object,
    /// The `job` context without `status`: the job's containers and workflow identity.
    pub(super) job_context: Object,
    pub(super) hashes: Mutex<Hashes>,
    /// Tracks the blocking tasks of built-in actions. These tasks cannot be aborted, so a cancelled
    /// step waits for them.
    pub(super) threads: TaskTracker,
    /// Cancelled when the agent shuts down or loses the lease. Work that is interrupted by this
    /// signal is not rolled back.
    pub(super) stop: tokio_util::sync::CancellationToken,
    /// In a background step's copy, the effects to apply to the job later. `None` in the job's own
    /// state.
    pub(super) deferred_effects: Option<Vec<Effects>>,
}

/// The `hashFiles` results for one evaluation. Hashing a large tree is slow, so it runs on a
/// blocking thread, after which the expression is evaluated again.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    known: BTreeMap<Vec<String>, Result<String, String>>,
    wanted: Option<Vec<String>>,
}

/// Provides the status functions and `hashFiles` to a step's expressions.
struct StepWorld<'a> {
    status: Status,
    began_after_cancel: bool,
    hashes: &'a Mutex<Hashes>,
}

impl ExpressionHost for StepWorld<'_> {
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
    /// Creates the state before the first step. The job's `env` is not evaluated yet.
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
            spec.environment.as_ref().and_then(|it| it.merged_vars(&spec.contexts["vars"]))
        {
            contexts.set("vars", vars);
        }
        let mut github = match contexts.get("github") {
            Some(Value::Object(given)) => Object::clone(given),
            _ => Object::new(),
        };
        github.insert("workspace", Value::string(path_text(&workspace.step_paths().workspace)));
        github.insert("event_path", Value::string(path_text(&workspace.shared_file(EVENT_FILE))));
        github.insert("job", Value::string(spec.key.as_str()));
        // Use only the job's secret, never the user's own login, which may have more permissions.
        let token =
            secret_values.iter().find(|(name, _)| name.eq_ignore_ascii_case("GITHUB_TOKEN"));
        let token = token.map_or("", |(_, value)| value.as_str());
        github.insert("token", Value::string(token));
        // Insert placeholders, so that each step's copy of the context does not have to grow.
        for of_a_step in ["action"].into_iter().chain(COMMAND_FILES.map(|(_, member, _)| member)) {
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
            source_dir: PathBuf::new(),
            downloaded: Vec::new(),
            contexts,
            github,
            job_context: Object::new(),
            hashes: Mutex::default(),
            threads: TaskTracker::new(),
            stop: Default::default(),
            oidc_variables: Vec::new(),
            deferred_effects: None,
        }
    }

    /// Runs blocking work for a built-in action on a worker thread that `threads` tracks.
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

    /// Runs `evaluate`, and runs it again each time that it needs a new `hashFiles` result. Every
    /// evaluation that may call `hashFiles` must go through this method.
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
                hash_files(&opened, &workspace.step_paths().workspace, &wanted)
            })
            .await;
            let hash = hash.unwrap_or_else(|error| Err(error.to_string()));
            self.hashes.lock().known.insert(patterns, hash);
        }
    }

    /// Evaluates the workflow's and the job's `env`, in that order.
    pub(super) fn job_env(&self) -> Result<BTreeMap<String, String>, TextError> {
        let mut layers = self.spec.env.iter();
        layers.try_fold(BTreeMap::new(), |env, layer| self.with_layer(env, layer, ""))
    }

    /// Evaluates a step's environment: the job's variables, then the variables of enclosing
    /// composite steps, then the step's own `layer`.
    pub(super) fn step_env(
        &self,
        layer: &EnvLayer,
        id: &str,
    ) -> Result<BTreeMap<String, String>, TextError> {
        let mut env = self.env.clone();
        env.extend(self.scope.env.clone());
        self.with_layer(env, layer, id)
    }

    /// Evaluates the job's `env`, and then its `defaults.run`.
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
        // Values can refer to earlier layers, but not to other values in the same layer.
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

    /// Evaluates one entry of `env` or `with`. An entry named `${{ insert }}` expands to several
    /// entries.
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

    /// Builds the expression contexts for step `id` with the environment `env`.
    pub(super) fn contexts(&self, env: &BTreeMap<String, String>, id: &str) -> Contexts {
        let mut contexts = self.contexts.clone();
        let mut variables = Object::case_sensitive();
        for (name, value) in env {
            variables.insert(name, Value::string(value.as_str()));
        }
        contexts.set("env", Value::object(variables));
        let mut github = self.github.clone();
        github.insert("action", Value::string(self.step_id(id)));
        if let Some(within) = &self.scope.composite {
            github.insert("action_path", Value::string(within.directory.as_str()));
            if let Some(RemoteAction { owner, repo, reference, .. }) = &within.repository {
                github.insert("action_repository", Value::string(format!("{owner}/{repo}")));
                github.insert("action_ref", Value::string(reference.as_str()));
            }
            github.insert("action_status", Value::string(status_word(self.scope.status)));
            contexts.set("inputs", within.inputs.clone());
        }
        for (_, member, file) in COMMAND_FILES {
            github.insert(member, Value::string(self.step_file(file)));
        }
        contexts.set("github", Value::object(github));
        contexts.set("steps", Value::object(self.scope.steps.clone()));
        let mut around = self.job_context.clone();
        around.insert("status", Value::string(status_word(self.scope.job_status())));
        contexts.set("job", Value::object(around));
        contexts
    }

    /// Returns the ID of the enclosing top-level step, or `id` outside a composite action.
    pub(super) fn step_id<'i>(&'i self, id: &'i str) -> &'i str {
        self.scope.composite.as_ref().map_or(id, |within| &within.step)
    }

    /// Evaluates the expressions in `text` to a string. A mapping or list is an error.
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

    /// Evaluates the expressions in `text` to a value of any type.
    pub(super) fn value(&self, text: &Text, contexts: &Contexts) -> Result<Value, TextError> {
        expression::interpolate(&text.value, contexts, &self.world(self.scope.status))
            .map_err(|error| self.error(text, &error.to_string()))
    }

    /// Evaluates `condition` as if the job had the given `status`.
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

    /// Creates an error that points to the source location of `text`.
    pub(super) fn error(&self, text: &Text, message: &str) -> TextError {
        TextError {
            file: self.scope.composite.as_ref().map_or(&self.spec.file, |w| &w.file).clone(),
            line: text.line,
            column: text.column,
            message: message.to_owned(),
        }
    }

    /// Returns the `GITHUB_*` environment variables for step `id`.
    pub(super) fn github_variables(&self, id: &str) -> Vec<(String, String)> {
        let mut variables = Vec::with_capacity(GITHUB_VARIABLES.len() + COMMAND_FILES.len() + 4);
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
        for (variable, _, file) in COMMAND_FILES {
            variables.push((variable.to_owned(), self.step_file(file)));
        }
        variables.push((
            "GITHUB_WORKSPACE".to_owned(),
            path_text(&self.workspace.step_paths().workspace),
        ));
        if let Some(within) = &self.scope.composite {
            variables.push(("GITHUB_ACTION_PATH".to_owned(), within.directory.clone()));
        }
        variables.push(("GITHUB_ACTIONS".to_owned(), "true".to_owned()));
        // Forgejo also exports every variable with its own prefix. Gitea does so for only some of
        // them.
        if let Some(forge) = self.spec.kind().bridge().map(|it| it.forge.to_uppercase()) {
            let is_file = |name: &str| COMMAND_FILES.iter().any(|file| file.0 == name);
            let has = |name: &str| forge == "FORGEJO" || is_file(name) || name == "GITHUB_RUN_ID";
            let aliases = variables.iter().filter(|(name, _)| has(name));
            let aliases =
                aliases.map(|(name, it)| (name.replacen("GITHUB", &forge, 1), it.clone()));
            variables.extend(aliases.collect::<Vec<_>>());
        }
        variables
    }

    /// Path of one of the next step's command files, as seen by the step.
    pub(super) fn step_file(&self, name: &str) -> String {
        path_text(&self.workspace.shared_file(&self.workspace.step_file(name)))
    }

    /// Rewrites an absolute file path in an annotation to be relative to the repository's checkout.
    pub(super) fn relativize_annotation(&self, Annotation { file, .. }: &mut Annotation) {
        let workspace = &self.workspace.step_paths().workspace;
        let tops = [&workspace.join(&self.source_dir), workspace];
        let within = tops.iter().find_map(|top| Path::new(file.as_ref()?).strip_prefix(top).ok());
        *file = within.map(|it| it.display().to_string()).or(file.take());
    }

    /// Returns a member of the `github` context if it is a non-empty string.
    pub(super) fn github_member(&self, name: &str) -> Option<String> {
        match self.github.get(name) {
            Some(Value::String(text)) if !text.is_empty() => Some(text.to_string()),
            _ => None,
        }
    }

    /// Applies a step's environment and PATH changes for later steps.
    pub(super) fn apply(&mut self, effects: &Effects) {
        self.env.extend(effects.env.iter().cloned());
        effects.prepend_to(&mut self.path);
        self.deferred_effects.iter_mut().for_each(|told| told.push(effects.clone()));
    }

    /// Records a step's result in the `steps` context and updates the status.
    pub(super) fn record_step_result(
        &mut self,
        id: &str,
        outputs: &[(String, String)],
        outcome: Conclusion,
        conclusion: Conclusion,
    ) {
        self.scope.record_step(id, outputs, Some((outcome, conclusion)));
        self.update_status(conclusion);
    }

    /// Updates the status without adding to the `steps` context, as for pre and post steps.
    pub(super) fn update_status(&mut self, conclusion: Conclusion) {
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

pub(crate) mod container_settings;
mod hash_files;
pub(crate) mod run_specific_values;
pub(crate) mod scope;
#[cfg(test)]
mod tests;
pub(crate) mod timeout_clock;
pub(crate) mod workflow_identity;
