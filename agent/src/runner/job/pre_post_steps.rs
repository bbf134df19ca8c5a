//! Runs the `pre` steps of actions before a job's first step, and their `post` steps after its
//! last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::limits::{PRE_STAGES_FROM, STAGES_FROM};
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_workflow::action::Runs;
use steading_workflow::expression::{Object, Status};
use steading_workflow::job::{Annotation, StepSpec, Text, add_annotation};

use super::prepare_actions::PreparedAction;
use super::step_control::{CompletedStep, StepPosition, display_name, resolved, timeout_of};
use crate::actions::fetch::PrepareError;
use crate::runner::outcome::StepEnd;
use crate::runner::state::scope::Scope;
use crate::runner::state::{Condition, JobState};
use crate::runner::step_context::ResolvedStep;
use crate::runner::{Host, JOB_ANNOTATIONS_MAX, JOB_SUMMARY_BYTES_MAX, Job};

/// Bookkeeping for a job's pre and post steps.
#[derive(Debug, Default)]
pub(crate) struct Stages {
    /// The state that each action has saved for its later stages, keyed by the step's
    /// [`StepPosition::path`].
    state: BTreeMap<Vec<usize>, BTreeMap<String, String>>,
    /// Pending post steps in registration order. They run in reverse order.
    posts: Vec<Post>,
    /// Paths of the steps whose post step is registered. Each is registered only once.
    registered: BTreeSet<Vec<usize>>,
    /// Log stream index of the next pre or post step.
    next: u32,
    /// Logical clock that orders the registrations.
    clock: u64,
    /// In a background step's copy, the value of `clock` when the step started.
    began: Option<u64>,
}

/// A pending post step.
#[derive(Debug)]
struct Post {
    /// Logical time at which the post step was registered, or at which its background step started.
    at: u64,
    path: Vec<usize>,
    step: StepSpec,
    action: Arc<PreparedAction>,
    /// The scope to restore, if the step belongs to a composite action.
    scope: Option<Scope>,
}

impl Stages {
    /// Creates an empty list. `has_container_setup` is true if container setup has used the first
    /// pre-step index.
    pub(crate) fn new(has_container_setup: bool) -> Self {
        Self { next: PRE_STAGES_FROM + u32::from(has_container_setup), ..Self::default() }
    }

    /// Moves the entries of step `index` into a new value, for running that step in the background.
    pub(crate) fn split_off(&mut self, index: u32) -> Self {
        let is_its = |path: &Vec<usize>| path.first() == Some(&(index as usize));
        let state = std::mem::take(&mut self.state).into_iter();
        let (state, others) = state.partition(|(path, _)| is_its(path));
        self.state = others;
        let (noted, others) = std::mem::take(&mut self.registered).into_iter().partition(is_its);
        self.registered = others;
        let posts = self.posts.extract_if(.., |post| is_its(&post.path)).collect();
        self.clock += 1;
        let (next, clock) = (self.next, self.clock);
        Self { state, posts, registered: noted, next, clock, began: Some(clock) }
    }

    /// Merges back the entries of a finished background step.
    pub(crate) fn merge(&mut self, of_step: Self) {
        self.state.extend(of_step.state);
        self.posts.extend(of_step.posts);
        self.posts.sort_by_key(|post| post.at);
        self.registered.extend(of_step.registered);
    }

    /// Registers the post step of an action that has started, if the action has one.
    pub(crate) fn register_post(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        action: &Arc<PreparedAction>,
        scope: &Scope,
    ) {
        if action.metadata.runs.stages().is_none_or(|stages| stages.post.is_none()) {
            return;
        }
        let scope = scope.composite.is_some().then(|| scope.clone());
        if !self.registered.insert(place.path.clone()) {
            // The action's pre step has already registered this post step. Only update the scope,
            // because the post step must see the scope of the main step.
            let noted = self.posts.iter_mut().find(|post| post.path == place.path);
            noted.into_iter().for_each(|post| post.scope = scope.clone());
            return;
        }
        let (path, step, action) = (place.path.clone(), step.clone(), Arc::clone(action));
        self.clock += 1;
        let at = self.began.unwrap_or(self.clock);
        self.posts.push(Post { at, path, step, action, scope });
    }

    /// Updates the post steps of a finished composite action with its final `steps` context.
    pub(crate) fn set_steps_context(&mut self, place: &StepPosition, steps: &Object) {
        let of_it = |post: &&mut Post| {
            post.path.len() == place.path.len() + 1 && post.path.starts_with(&place.path)
        };
        for scope in self.posts.iter_mut().filter(of_it).filter_map(|post| post.scope.as_mut()) {
            scope.steps = steps.clone();
        }
    }

    /// Returns the action's saved state as `STATE_*` environment variables.
    pub(crate) fn state_of(&self, place: &StepPosition) -> Vec<(String, String)> {
        let kept = self.state.get(&place.path).into_iter().flatten();
        kept.map(|(name, value)| (format!("STATE_{name}"), value.clone())).collect()
    }

    pub(crate) fn save_state(&mut self, place: &StepPosition, state: &[(String, String)]) {
        if !state.is_empty() {
            self.state.entry(place.path.clone()).or_default().extend(state.iter().cloned());
        }
    }

    fn next_position(&mut self, path: Vec<usize>) -> StepPosition {
        let index = self.next;
        self.next += 1;
        StepPosition { index, path }
    }

    /// Removes and returns the post steps of the top-level step that registered most recently.
    fn pop_last_step(&mut self) -> Vec<Post> {
        let first = |post: &Post| post.path.first().copied();
        let mut steps: Vec<Option<usize>> = Vec::new();
        for post in &self.posts {
            if !steps.contains(&first(post)) {
                steps.push(first(post));
            }
        }
        let Some(last) = steps.pop() else { return Vec::new() };
        let mut posts: Vec<Post> = self.posts.extract_if(.., |post| first(post) == last).collect();
        // Within a composite action, use step order, even if a pre step registered its post step
        // earlier.
        posts.sort_by(|one, other| one.path.cmp(&other.path));
        posts
    }
}

impl Job<'_> {
    /// Runs the pre steps of all actions.
    pub(crate) async fn run_pre(&mut self, host: &mut Host<'_>) {
        let spec = self.state.spec;
        let own = crate::runner::state::workflow_identity::repository(spec);
        for (position, step) in spec.steps.iter().enumerate() {
            let action = self.fetched_action(step, own.as_ref());
            let Some(action) = action.filter(|action| self.actions_with_pre.contains(&action.name))
            else {
                continue;
            };
            if self.is_over() {
                return;
            }
            let place = self.stages.next_position(vec![position]);
            let began = self.begin_stage("Pre", &place, step).await;
            let end = Box::pin(self.pre(&place, step, &action, host)).await;
            let end = self
                .apply_continue_on_error(&place, step, self.or_setup_failure(&place, end))
                .await;
            self.end_stage(&place, step, began, end);
        }
    }

    /// Runs the post steps of all actions, in reverse order.
    pub(crate) async fn run_post(&mut self, host: &mut Host<'_>) {
        self.stages.next = STAGES_FROM;
        loop {
            let posts = self.stages.pop_last_step();
            let Some(position) = posts.first().and_then(|post| post.path.first()).copied() else {
                return;
            };
            if self.is_over() {
                return;
            }
            let step = &self.state.spec.steps[position];
            let place = self.stages.next_position(vec![position]);
            let began = self.begin_stage("Post", &place, step).await;
            let mut combined = StepEnd::skipped();
            for post in posts.into_iter().rev() {
                if self.is_over() || combined.lost {
                    break;
                }
                let place = StepPosition { index: place.index, path: post.path.clone() };
                let end = Box::pin(self.post(&place, post, host)).await;
                combined.merge_stage(end);
            }
            let combined = self.apply_continue_on_error(&place, step, combined).await;
            self.end_stage(&place, step, began, combined);
        }
    }

    /// Turns a failure into a success if the step has `continue-on-error`.
    async fn apply_continue_on_error(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        mut end: StepEnd,
    ) -> StepEnd {
        if end.outcome == Conclusion::Failure && self.continues_on_error(place, step).await {
            end.outcome = Conclusion::Success;
        }
        end
    }

    async fn pre(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        action: &Arc<PreparedAction>,
        host: &mut Host<'_>,
    ) -> Result<StepEnd, PrepareError> {
        let steps = match &action.metadata.runs {
            Runs::Node(stages) | Runs::Docker(_, stages) => {
                let Some(pre) = &stages.pre else { return Ok(StepEnd::skipped()) };
                let file = (pre.as_str(), stages.pre_if.as_ref());
                return Box::pin(self.stage(place, step, action, file, host)).await;
            }
            Runs::Composite { steps } => steps,
        };
        let given = self.state.evaluate(|state| resolved(state, step)).await;
        let given = given.map_err(PrepareError::config)?;
        let inputs = self.inputs(&given, action).await?;
        let scope = self.composite_scope(&given, action, &inputs).map_err(PrepareError::config)?;
        let scope = Scope { status: self.state.scope.status, ..scope };
        let outer = std::mem::replace(&mut self.state.scope, scope);
        let repository = action.repository.as_ref().map(|known| known.action.clone());
        let mut combined = StepEnd::skipped();
        for (position, step) in steps.iter().enumerate() {
            let Some(inner) = self.fetched_action(step, repository.as_ref()) else { continue };
            if !self.actions_with_pre.contains(&inner.name) || self.is_over() || combined.lost {
                continue;
            }
            if let Err(why) = self.count_nested_step().await {
                combined.merge_stage(self.setup_failure(place, FailureClass::Config, why));
                break;
            }
            let place = place.nested(position);
            let done = Box::pin(self.pre(&place, step, &inner, host)).await;
            combined.merge_stage(self.or_setup_failure(&place, done));
        }
        self.state.scope = outer;
        Ok(combined)
    }

    async fn post(&mut self, place: &StepPosition, post: Post, host: &mut Host<'_>) -> StepEnd {
        let Post { step, action, scope, .. } = post;
        let Some(stages) = action.metadata.runs.stages() else {
            return StepEnd::skipped();
        };
        let file = (stages.post.as_deref().unwrap_or_default(), stages.post_if.as_ref());
        let outer = self.state.scope.clone();
        if let Some(mut scope) = scope {
            // Post conditions see the job's status, and the composite step's timeout does not
            // apply.
            scope
                .composite
                .iter_mut()
                .for_each(|it| (it.job_status, it.clock) = (outer.status, None));
            self.state.scope = Scope { status: outer.status, ..scope };
        }
        let end = Box::pin(self.stage(place, &step, &action, file, host)).await;
        self.state.scope = outer;
        self.or_setup_failure(place, end)
    }

    /// Runs an action's pre or post stage if its condition holds.
    async fn stage(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        action: &Arc<PreparedAction>,
        (file, condition): (&str, Option<&Text>),
        host: &mut Host<'_>,
    ) -> Result<StepEnd, PrepareError> {
        self.check_cancellation();
        let condition = Condition::Stage(condition);
        let decide = |state: &JobState<'_>| {
            let given = match resolved(state, step) {
                Err(_)
                    if super::step_control::is_skipped_despite_env_error(
                        state, step, condition,
                    ) =>
                {
                    return Ok(None);
                }
                given => given?,
            };
            let run = state.condition(condition, state.scope.status, &given.contexts);
            let run = run.map_err(|error| error.to_string())?;
            let timeout = timeout_of(state, step.timeout_minutes.as_ref(), &given.contexts)?;
            let timeout = state.scope.time_left(timeout);
            Ok::<_, String>(run.then_some(ResolvedStep { timeout, ..given }))
        };
        let Some(given) = self.state.evaluate(decide).await.map_err(PrepareError::config)? else {
            return Ok(StepEnd::skipped());
        };
        let inputs = self.inputs(&given, action).await?;
        self.stages.register_post(place, step, action, &self.state.scope);
        let end = self.run_stage(place, &given, (action, file, &inputs), condition, host).await;
        Ok(self.apply_continue_on_error(place, step, self.or_setup_failure(place, end)).await)
    }

    async fn begin_stage(
        &self,
        stage: &str,
        place: &StepPosition,
        step: &StepSpec,
    ) -> (String, u64) {
        let name = self.state.evaluate(|state| {
            let given = resolved(state, step).ok();
            display_name(state, step, given.as_ref())
        });
        let (name, started_ms) = (format!("{stage} {}", name.await), self.now_ms());
        self.report_progress(
            place.index,
            &name,
            v1::step_progress::Status::Running,
            None,
            started_ms,
        );
        (name, started_ms)
    }

    fn end_stage(
        &mut self,
        place: &StepPosition,
        step: &StepSpec,
        (name, started_ms): (String, u64),
        end: StepEnd,
    ) {
        let before = self.state.scope.status;
        self.state.update_status(end.outcome);
        let breaks = before == Status::Success && self.state.scope.status == Status::Failure;
        self.record_step(place.index, &step.id, CompletedStep::of(name, end, breaks), started_ms);
    }
}

impl StepEnd {
    /// Merges the result of a nested action's pre or post step into this combined result. A failure
    /// is never overwritten.
    fn merge_stage(&mut self, end: Self) {
        let worse = match end.outcome {
            Conclusion::Failure | Conclusion::Cancelled => self.outcome != Conclusion::Failure,
            _ => self.outcome == Conclusion::Skipped,
        };
        if worse {
            (self.outcome, self.class, self.exit) = (end.outcome, end.class, end.exit);
            self.message = end.message;
        }
        self.lost |= end.lost;
        self.append_summary_and_annotations(&end.summary, end.command_results.annotations);
    }

    /// Appends a nested step's summary and annotations, within the per-job limits.
    pub(crate) fn append_summary_and_annotations(
        &mut self,
        summary: &str,
        annotations: Vec<Annotation>,
    ) {
        if self.summary.len() + summary.len() < JOB_SUMMARY_BYTES_MAX {
            crate::runner::reports::step_summary::add(&mut self.summary, summary);
        }
        for it in annotations {
            add_annotation(&mut self.command_results.annotations, it, JOB_ANNOTATIONS_MAX, |it| {
                &it.level
            });
        }
    }
}
