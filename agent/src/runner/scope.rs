//! A scope is the state that a list of steps shares. The list belongs to a job or to a composite
//! action.
//!
//! A composite action's steps are an ordinary list in a scope of their own, so `turn.rs` runs all
//! steps in the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use steading_model::Conclusion;
use steading_pipeline::action::RemoteAction;
use steading_pipeline::expression::{Contexts, Object, Status, Value};

use super::clock::Clock;

/// How many actions may lead to a step: as many as for GitHub's runner.
pub(super) const DEPTH_MAX: usize = 10;

/// What the steps of a list have in common.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) status: Status,
    /// The `steps` context.
    pub(super) steps: Object,
    /// Of the steps that lead here; over the job's own environment.
    pub(super) env: BTreeMap<String, String>,
    /// The shell and the folder of scripts that name none; empty in an action.
    pub(super) defaults: (String, String),
    /// None: they are the job's own.
    pub(super) within: Option<Within>,
}

/// Where the steps of an action stand.
#[derive(Clone, Debug)]
pub(super) struct Within {
    /// The action's file, for messages about positions in it.
    pub(super) file: String,
    /// Id of the job's own step that this belongs to.
    pub(super) step: String,
    pub(super) inputs: Value,
    /// The action's folder, as steps call it.
    pub(super) folder: String,
    /// What `$/` stands for; none in an action of the workspace, where it is as in the job's own steps.
    pub(super) repository: Option<RemoteAction>,
    /// How the job went when the steps began.
    pub(super) job: Status,
    /// The time of a step that leads here.
    pub(super) clock: Option<Clock>,
    /// How many actions lead here.
    pub(super) depth: usize,
}

impl Scope {
    /// Of a job that begins.
    pub(super) fn new() -> Self {
        let (status, steps) = (Status::Success, Object::new());
        Self { status, steps, env: BTreeMap::new(), defaults: Default::default(), within: None }
    }

    /// Puts a step into `steps`, with its outcome and conclusion once these are known. As on GitHub,
    /// only one that somebody named.
    pub(super) fn note(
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

    /// Whether these are the steps of an action that began when its job was cancelled already.
    pub(super) fn began_after_cancel(&self) -> bool {
        self.within.as_ref().is_some_and(|within| within.job == Status::Cancelled)
    }

    /// How the job goes, as these steps know it.
    pub(super) fn job(&self) -> Status {
        let within = self.within.as_ref().filter(|_| self.status != Status::Cancelled);
        within.map_or(self.status, |within| within.job)
    }

    /// How long a step may take that has this limit of its own.
    pub(super) fn time_left(&self, limit: Option<Duration>) -> Option<Duration> {
        let left = self.within.as_ref().and_then(|within| within.clock.as_ref()).map(Clock::left);
        [limit, left].into_iter().flatten().min()
    }

    /// Whether the time of a step that leads here is over.
    pub(super) fn is_over(&self) -> bool {
        self.time_left(None).is_some_and(|left| left.is_zero())
    }

    /// What the text of a `run` sees. Of a step of an action, GitHub's runner has forgotten by then
    /// whose action it is, though `env` and `if` of the same step know.
    pub(super) fn of_a_script(&self, given: &Contexts) -> Contexts {
        let mut contexts = given.clone();
        if self.within.is_some()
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
