//! A scope is the state that a list of steps shares. The list belongs to a job or to a composite
//! action.
//!
//! A composite action's steps are an ordinary list in a scope of their own, so the same code runs
//! all steps.

use std::collections::BTreeMap;
use std::time::Duration;

use steading_model::Conclusion;
use steading_workflow::action::RemoteAction;
use steading_workflow::expression::{Contexts, Object, Status, Value};

use super::timeout_clock::Clock;

/// Limit on the nesting depth of composite actions, the same as in GitHub's runner.
pub(crate) const DEPTH_MAX: usize = 10;

/// The state shared by the steps of a job or of one composite action.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    pub(crate) status: Status,
    /// The `steps` context.
    pub(crate) steps: Object,
    /// Variables from the enclosing composite steps. They override the job's environment.
    pub(crate) env: BTreeMap<String, String>,
    /// The default shell and working directory of `run` steps. Empty in a composite action.
    pub(crate) defaults: (String, String),
    /// The enclosing composite action, or `None` for the job's top-level steps.
    pub(crate) composite: Option<CompositeAction>,
}

/// The composite action that a scope belongs to.
#[derive(Clone, Debug)]
pub(crate) struct CompositeAction {
    /// The action's metadata file, for source locations in messages.
    pub(crate) file: String,
    /// ID of the enclosing top-level step.
    pub(crate) step: String,
    pub(crate) inputs: Value,
    /// The action's directory, as seen by steps.
    pub(crate) directory: String,
    /// The repository in which `uses: $/PATH` looks up actions. `None` for a local action, where
    /// `$/` means the same as in top-level steps.
    pub(crate) repository: Option<RemoteAction>,
    /// The job's status when the action started.
    pub(crate) job_status: Status,
    /// The timeout of the enclosing step, if it has one.
    pub(crate) clock: Option<Clock>,
    /// Number of enclosing composite actions, including this one.
    pub(crate) depth: usize,
}

impl Scope {
    /// Creates the top-level scope of a job.
    pub(crate) fn new() -> Self {
        let (status, steps) = (Status::Success, Object::new());
        Self { status, steps, env: BTreeMap::new(), defaults: Default::default(), composite: None }
    }

    /// Adds a step to the `steps` context, with its outcome and conclusion if they are known. As on
    /// GitHub, steps with a generated ID are omitted.
    pub(crate) fn record_step(
        &mut self,
        id: &str,
        outputs: &[(String, String)],
        ended: Option<(Conclusion, Conclusion)>,
    ) {
        if id.starts_with("__") {
            return;
        }
        let mut step = Object::new();
        step.insert("outputs", Value::strings(outputs.iter().map(|(name, value)| (name, value))));
        if let Some((outcome, conclusion)) = ended {
            step.insert("outcome", Value::string(outcome.as_str()));
            step.insert("conclusion", Value::string(conclusion.as_str()));
        }
        self.steps.insert(id, Value::object(step));
    }

    /// Whether this scope is a composite action that started after the job was cancelled.
    pub(crate) fn began_after_cancel(&self) -> bool {
        self.composite.as_ref().is_some_and(|within| within.job_status == Status::Cancelled)
    }

    /// The value of `job.status` for steps in this scope.
    pub(crate) fn job_status(&self) -> Status {
        let within = self.composite.as_ref().filter(|_| self.status != Status::Cancelled);
        within.map_or(self.status, |within| within.job_status)
    }

    /// Returns the smaller of a step's own timeout and the time that remains for the enclosing
    /// step.
    pub(crate) fn time_left(&self, limit: Option<Duration>) -> Option<Duration> {
        let left =
            self.composite.as_ref().and_then(|within| within.clock.as_ref()).map(Clock::remaining);
        [limit, left].into_iter().flatten().min()
    }

    /// Whether the enclosing step's timeout has expired.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.time_left(None).is_some_and(|left| left.is_zero())
    }

    /// Returns the contexts for evaluating a `run` script. In a composite action, GitHub's runner
    /// omits `github.action_repository` and `github.action_ref` here, although the same step's
    /// `env` and `if` can read them.
    pub(crate) fn script_contexts(&self, given: &Contexts) -> Contexts {
        let mut contexts = given.clone();
        if self.composite.is_some()
            && let Some(Value::Object(known)) = given.get("github")
        {
            let mut github = Object::new();
            let gone = ["action_repository", "action_ref"];
            let rest = known.entries().filter(|(name, _)| !gone.contains(name));
            rest.for_each(|(name, value)| github.insert(name, value.clone()));
            contexts.set("github", Value::object(github));
        }
        contexts
    }
}
