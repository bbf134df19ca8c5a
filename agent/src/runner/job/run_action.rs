//! Runs JavaScript, Docker and composite actions, and evaluates their inputs and outputs.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::{Conclusion, FailureClass};
use steading_workflow::CacheMode;
use steading_workflow::action::{Action, ActionImage, ActionReference, RemoteAction, Runs};
use steading_workflow::expression::{Object, Status, Value};
use steading_workflow::job::{StepKind, StepSpec, Text};
use tokio_util::sync::CancellationToken;

use super::prepare_actions::{PreparedAction, Repository};
use super::step_control::{CompletedStep, StepPosition};
use crate::actions::fetch::PrepareError;
use crate::actions::runtime_api::{FORGE_TOKEN, RuntimeApiAccess};
use crate::native_actions;
use crate::runner::outcome::StepEnd;
use crate::runner::output::OUTPUTS_BYTES_MAX;
use crate::runner::state::scope::{CompositeAction, DEPTH_MAX, Scope};
use crate::runner::state::{Condition, JobState, TextError, path_text};
use crate::runner::step::docker_action;
use crate::runner::step::evaluate_with_in_order;
use crate::runner::step_context::{ActionCall, Image, ImageSource, Program, ResolvedStep};
use crate::runner::{Host, Job};

/// Maximum number of composite action steps per job. A step counts each time that it is considered,
/// even if it is skipped.
const NESTED_STEPS_MAX: u32 = 20_000;

/// The evaluated inputs of an action.
#[derive(Debug)]
pub(crate) struct Inputs {
    /// Input values by lowercase name.
    values: BTreeMap<String, String>,
    /// The `inputs` context: the same values, with the case and order in which they were written.
    context: Value,
    warnings: Vec<String>,
}

impl Job<'_> {
    /// Counts one composite action step against the job's limit, and yields to other tasks.
    pub(crate) async fn count_nested_step(&mut self) -> Result<(), String> {
        self.nested_step_count += 1;
        tokio::task::yield_now().await;
        match self.nested_step_count > NESTED_STEPS_MAX {
            true => Err(format!(
                "the job exceeds the limit of {NESTED_STEPS_MAX} steps, including the steps of \
                 composite actions"
            )),
            false => Ok(()),
        }
    }

    /// Runs the main stage of the action that a step uses.
    pub(crate) async fn run_action(
        &mut self,
        place: &StepPosition,
        resolved: &ResolvedStep<'_>,
        reference: &ActionReference,
        host: &mut Host<'_>,
    ) -> Result<StepEnd, PrepareError> {
        let action = self.find_action(reference, host).await?;
        let inputs = self.inputs(resolved, &action).await?;
        for warning in &inputs.warnings {
            self.warn(place, warning);
        }
        match &action.metadata.runs {
            Runs::Composite { steps } => {
                self.run_composite(place, resolved, (&action, steps, &inputs), host).await
            }
            Runs::Node(stages) | Runs::Docker(_, stages) => {
                if stages.pre.is_some() && !self.actions_with_pre.contains(&action.name) {
                    let name = &action.name;
                    self.warn(
                        place,
                        &format!(
                            "skipping the `pre` step of `{name}`: the action was not available \
                             before the job's first step"
                        ),
                    );
                }
                self.stages.register_post(place, resolved.step, &action, &self.state.scope);
                let condition = Condition::Step(resolved.step.condition.as_ref());
                self.run_stage(place, resolved, (&action, &stages.main, &inputs), condition, host)
                    .await
            }
        }
    }

    pub(crate) async fn inputs(
        &self,
        resolved: &ResolvedStep<'_>,
        action: &PreparedAction,
    ) -> Result<Inputs, PrepareError> {
        self.state
            .evaluate(|state| inputs(state, resolved, action))
            .await
            .map_err(PrepareError::config)
    }

    /// Runs one stage (pre, main or post) of a JavaScript or Docker action.
    pub(crate) async fn run_stage(
        &mut self,
        place: &StepPosition,
        resolved: &ResolvedStep<'_>,
        (action, main, inputs): (&PreparedAction, &str, &Inputs),
        condition: Condition<'_>,
        host: &mut Host<'_>,
    ) -> Result<StepEnd, PrepareError> {
        let services = self.runtime_api_variables(host).await.map_err(PrepareError::config)?;
        let program = match &action.metadata.runs {
            Runs::Docker(image, _) => {
                self.image_program(resolved, (action, image, main), inputs).await?
            }
            _ => self.script_program(action, main, host).await?,
        };
        let variable = |name: &str| format!("INPUT_{}", name.replace(' ', "_").to_uppercase());
        let values = inputs.values.iter().map(|(name, value)| (variable(name), value.clone()));
        let mut env: Vec<(String, String)> = values.collect();
        env.extend(self.stages.state_of(place));
        if action.is_native() && host.executor().is_isolated() {
            // Use the host's `tar`, because the one in a minimal image lacks required options.
            let path = host.machine.environment.get("PATH").map_or("", String::as_str);
            let tar =
                std::env::split_paths(path).map(|dir| dir.join("tar")).find(|it| it.is_file());
            if let Some(tar) = tar
                && let Ok(tar) = host.executor().expose_binary(&tar, "tar").await
            {
                env.push((native_actions::TAR.to_owned(), tar));
            }
        }
        if let Some(Repository { action, .. }) = &action.repository {
            let RemoteAction { owner, repo, reference, .. } = action;
            env.push(("GITHUB_ACTION_REPOSITORY".to_owned(), format!("{owner}/{repo}")));
            env.push(("GITHUB_ACTION_REF".to_owned(), reference.clone()));
        }
        let call = ActionCall { program, env, services };
        let mut end =
            Box::pin(self.execute_leaf(place, resolved, Some(&call), condition, host)).await;
        self.stages.save_state(place, &end.state);
        if let Runs::Node(stages) = &action.metadata.runs
            && end.outcome == Conclusion::Failure
            && !action.is_native()
            && let Some(has) =
                host.library.node_major_version().await.filter(|it| *it < stages.node)
        {
            let (was, wants) = (&end.message, stages.node);
            end.message = format!(
                "{was}; the action requires Node.js {wants} but ran with Node.js {has} (pass \
                 `--node` to use another binary)"
            );
        }
        Ok(end)
    }

    /// Returns the action's script and the interpreter that runs it, as paths valid where the steps
    /// run.
    async fn script_program(
        &self,
        action: &PreparedAction,
        file: &str,
        host: &mut Host<'_>,
    ) -> Result<Program, PrepareError> {
        let file = path_text(&action.directory.join(file));
        if action.is_native() {
            return Ok(Program::Node { node: native_actions::SELF_EXE.to_owned(), file });
        }
        let path = host.machine.environment.get("PATH").map_or("", String::as_str);
        let others = host.machine.user.is_some() && !host.executor().is_isolated();
        let node = host.library.node(path, others).await.map_err(PrepareError::config)?;
        let node = host.executor().expose_binary(node, "node").await?;
        Ok(Program::Node { node, file })
    }

    /// Determines the image, entrypoint and arguments of a Docker action. The action's metadata
    /// takes precedence over the step's inputs.
    async fn image_program(
        &self,
        resolved: &ResolvedStep<'_>,
        (action, image, entrypoint): (&PreparedAction, &ActionImage, &str),
        inputs: &Inputs,
    ) -> Result<Program, PrepareError> {
        let evaluate = |state: &JobState<'_>| {
            let mut contexts = resolved.contexts.clone();
            contexts.set("inputs", inputs.context.clone());
            let text = |text: &Text| state.text(text, &contexts);
            let arguments = image.args.as_ref().map(|all| all.iter().map(text).collect());
            let mut env = BTreeMap::new();
            for (name, value) in &image.env {
                env.extend(state.entries(name, value, &contexts)?);
            }
            Ok((arguments.transpose()?, env))
        };
        let evaluated = self.state.evaluate(evaluate).await;
        let (arguments, env): (Option<Vec<String>>, _) =
            evaluated.map_err(|error: TextError| PrepareError::config(error.to_string()))?;
        let of_step = |name: &str| inputs.values.get(name);
        let source = match image.image.strip_prefix("docker://") {
            Some(name) => ImageSource::Name(name.to_owned()),
            // Treat the value as an image name, such as one built by an earlier step. GitHub's
            // runner builds only files that are named like a Dockerfile.
            None if action.repository.is_none()
                && !image.image.to_lowercase().contains("dockerfile")
                && !image.image.contains("Containerfile") =>
            {
                ImageSource::Name(image.image.clone())
            }
            None => ImageSource::File(action.directory.join(&image.image)),
        };
        Ok(Program::Image(Image {
            source,
            entrypoint: match entrypoint {
                "" => of_step("entrypoint").cloned().unwrap_or_default(),
                entrypoint => entrypoint.to_owned(),
            },
            arguments: arguments.unwrap_or_else(|| {
                docker_action::arguments(of_step("args"), self.state.spec.kind().is_bridged())
            }),
            env,
            port: self.api_access.as_deref().map(RuntimeApiAccess::port),
        }))
    }

    /// Returns the environment variables through which actions reach the Actions runtime API. The
    /// first call registers the job with the API and masks its token.
    pub(crate) async fn runtime_api_variables(
        &mut self,
        host: &mut Host<'_>,
    ) -> Result<Vec<(String, String)>, String> {
        if self.api_access.is_none() {
            let github = |name: &str| self.state.github_member(name);
            let mode = self.state.spec.cache_mode.unwrap_or(CacheMode::Write);
            let admission =
                host.runtime_api.register_job(host.lease, host.blobs.clone(), mode, github).await;
            let admission = admission
                .map_err(|error| format!("cannot start the cache and artifact service: {error}"))?;
            admission.set_layout(self.state.workspace);
            self.state
                .secrets
                .add_generated(&admission.token)
                .map_err(|error| error.to_string())?;
            let opened =
                host.executor_mut().expose_port(admission.port(), self.state.workspace).await;
            opened.map_err(|error| {
                format!(
                    "cannot forward the cache and artifact service's port into the job's \
                     network: {error}"
                )
            })?;
            self.api_access = Some(Arc::new(admission));
        }
        let forge = self.state.spec.kind().bridge().zip(self.state.secrets.named(FORGE_TOKEN));
        let variables = |admission: &RuntimeApiAccess| match forge {
            Some((bridge, token)) => admission.proxy_for_forge(&token, &bridge.server),
            None => admission.variables().into(),
        };
        Ok(self.api_access.as_deref().map(variables).unwrap_or_default())
    }

    /// Enables OIDC token requests if the job may make them. This starts the runtime API before the
    /// first step, because `run` steps can request tokens too.
    pub(crate) async fn enable_oidc(&mut self, host: &mut Host<'_>) -> Result<(), String> {
        if self.state.spec.has_identity() {
            self.runtime_api_variables(host).await?;
            let admission = self.api_access.as_ref();
            let variables = admission.map(|it| it.enable_oidc(&self.state.secrets));
            self.state.oidc_variables =
                variables.transpose().map_err(|it| it.to_string())?.unwrap_or_default();
        }
        Ok(())
    }

    async fn run_composite(
        &mut self,
        place: &StepPosition,
        resolved: &ResolvedStep<'_>,
        (action, steps, inputs): (&PreparedAction, &[StepSpec], &Inputs),
        host: &mut Host<'_>,
    ) -> Result<StepEnd, PrepareError> {
        let scope = self.composite_scope(resolved, action, inputs).map_err(PrepareError::config)?;
        let outer = std::mem::replace(&mut self.state.scope, scope);
        let mut combined = StepEnd::success();
        let mut refused = None;
        for (position, step) in steps.iter().enumerate() {
            if self.is_over() || combined.lost || self.state.scope.has_timed_out() {
                break;
            }
            if let Err(why) = self.count_nested_step().await {
                refused = Some(why);
                break;
            }
            let turn = Box::pin(self.run_step(&place.nested(position), step, host)).await;
            let undecided = turn.has_invalid_condition;
            if turn.fails_scope {
                let now = || self.logs.lengths().get(&place.index).copied();
                combined.failed_at = turn.end.failed_at.or_else(now);
            }
            combined.merge_nested_step(turn);
            if undecided {
                // As on GitHub, an invalid `if` skips the remaining steps, even those with
                // `always()`.
                break;
            }
        }
        if self.background_cancel.as_ref().is_some_and(CancellationToken::is_cancelled) {
            self.check_cancellation();
        }
        let outputs = self.state.evaluate(|state| outputs(state, resolved, &action.metadata)).await;
        let (over, scope) =
            (self.state.scope.has_timed_out(), std::mem::replace(&mut self.state.scope, outer));
        self.stages.set_steps_context(place, &scope.steps);
        combined.outcome = match scope.status {
            _ if over => Conclusion::Failure,
            Status::Success => Conclusion::Success,
            Status::Failure => Conclusion::Failure,
            Status::Cancelled => Conclusion::Cancelled,
        };
        if self.signals.stop.is_cancelled() && !combined.is_own_failure
            || combined.outcome == Conclusion::Cancelled
        {
            (combined.outcome, combined.class, combined.is_own_failure) =
                (Conclusion::Cancelled, None, false);
            combined.message = "cancelled".to_owned();
        } else if over {
            let minutes = crate::runner::outcome::minutes(resolved.timeout);
            (combined.class, combined.failed_at) = (Some(FailureClass::Timeout), None);
            combined.message = format!("timed out after {minutes} minutes");
        }
        match outputs {
            Ok(outputs) => combined.outputs = outputs,
            Err(message) => refused = refused.or(Some(message)),
        }
        if let Some(message) = refused {
            self.warn(place, &message);
            combined.fail(message);
        }
        Ok(combined)
    }

    /// Creates the scope in which a composite action's steps run.
    pub(crate) fn composite_scope(
        &self,
        resolved: &ResolvedStep<'_>,
        action: &PreparedAction,
        inputs: &Inputs,
    ) -> Result<Scope, String> {
        let outer = &self.state.scope;
        let depth = outer.composite.as_ref().map_or(0, |within| within.depth) + 1;
        if depth >= DEPTH_MAX {
            return Err(format!(
                "`{}`: composite action nesting reached the depth limit of {DEPTH_MAX}",
                action.file
            ));
        }
        let mut env = outer.env.clone();
        for (name, text) in &resolved.step.env {
            // Variable names can be expressions too.
            let names = self.state.entries(name, text, &resolved.contexts).unwrap_or_default();
            let own = names.into_iter().filter_map(|(name, _)| resolved.env.get_key_value(&name));
            env.extend(own.map(|(name, value)| (name.clone(), value.clone())));
        }
        let within = CompositeAction {
            file: action.file.clone(),
            step: self.state.step_id(&resolved.step.id).to_owned(),
            inputs: inputs.context.clone(),
            directory: path_text(&action.directory),
            repository: action.repository.as_ref().map(|known| known.action.clone()),
            job_status: outer.job_status(),
            clock: resolved.timeout.map(|timeout| self.clock.child(timeout)),
            depth,
        };
        Ok(Scope { env, composite: Some(within), ..Scope::new() })
    }
}

impl StepEnd {
    /// Merges the result of one step into the result of its composite action.
    pub(crate) fn merge_nested_step(&mut self, turn: CompletedStep) {
        let CompletedStep { name, end, fails_scope: breaks, .. } = turn;
        if breaks {
            self.message = format!("`{name}`: {}", end.message);
            (self.class, self.exit, self.is_own_failure) =
                (end.class, end.exit, end.is_own_failure);
        }
        self.lost |= end.lost;
        self.append_summary_and_annotations(&end.summary, end.command_results.annotations);
    }
}

fn inputs(
    state: &JobState<'_>,
    resolved: &ResolvedStep<'_>,
    action: &PreparedAction,
) -> Result<Inputs, String> {
    let StepKind::Uses { with, .. } = &resolved.step.kind else {
        return Err("the step does not use an action".to_owned());
    };
    // In input expressions, `action_repository` and `action_ref` refer to the called action, not to
    // the caller.
    let mut contexts = resolved.contexts.clone();
    if let (Some(Value::Object(known)), Some(own)) =
        (resolved.contexts.get("github"), &action.repository)
    {
        let (mut github, RemoteAction { owner, repo, reference, .. }) =
            (Object::clone(known), &own.action);
        github.insert("action_repository", Value::string(format!("{owner}/{repo}")));
        github.insert("action_ref", Value::string(reference.as_str()));
        contexts.set("github", Value::object(github));
    }
    let mut written = evaluate_with_in_order(state, &contexts, with)?;
    let small = written.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
    let mut values = BTreeMap::from_iter(small);
    let declared = &action.metadata.inputs;
    let mut warnings = Vec::new();
    // A Docker action accepts `args` and `entrypoint` without declaring them.
    let is_image = matches!(action.metadata.runs, Runs::Docker(..));
    let is_declared = |name: &str| {
        is_image && ["args", "entrypoint"].contains(&name)
            || declared.iter().any(|input| input.name.eq_ignore_ascii_case(name))
    };
    let unknown: Vec<&str> =
        values.keys().map(String::as_str).filter(|name| !is_declared(name)).collect();
    if !unknown.is_empty() {
        let known: Vec<&str> = declared.iter().map(|input| input.name.as_str()).collect();
        let (unknown, known) = (unknown.join("', '"), known.join("', '"));
        let known = match known.is_empty() {
            true => "which has no inputs".to_owned(),
            false => format!("valid inputs are ['{known}']"),
        };
        warnings.push(format!("Unexpected input(s) '{unknown}' for `{}`, {known}", action.file));
    }
    for input in declared {
        let name = input.name.to_ascii_lowercase();
        if values.contains_key(&name) {
            if let Some(why) = &input.deprecation {
                warnings.push(format!(
                    "Input '{}' has been deprecated with message: {why}",
                    input.name
                ));
            }
            continue;
        }
        let value = match &input.default {
            Some(default) => state.text(default, &contexts).map_err(|error| error.to_string())?,
            None => String::new(),
        };
        written.push((input.name.clone(), value.clone()));
        values.insert(name, value);
    }
    Ok(Inputs { values, context: Value::strings(written), warnings })
}

fn outputs(
    state: &JobState<'_>,
    resolved: &ResolvedStep<'_>,
    action: &Action,
) -> Result<Vec<(String, String)>, String> {
    let contexts = state.contexts(&resolved.env, "");
    let mut bytes = 0;
    let output = |(name, text): &(String, Text)| {
        let value = state.text(text, &contexts).map_err(|error| error.to_string())?;
        bytes += value.len();
        if bytes > OUTPUTS_BYTES_MAX {
            return Err(format!(
                "the action's outputs exceed the limit of {OUTPUTS_BYTES_MAX} bytes at output \
                 `{name}`"
            ));
        }
        Ok((name.clone(), value))
    };
    action.outputs.iter().map(output).collect()
}
