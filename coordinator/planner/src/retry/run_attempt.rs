//! Handles `github.run_attempt` and `github.triggering_actor` in a retried run.
//!
//! A reusable workflow call is not stored. Each plan evaluates the call again, and must get the
//! values that its existing jobs were created with. The call's matrix is therefore evaluated as of
//! the attempt of its oldest job. The outputs of each matrix combination are evaluated as of the
//! attempt of its newest job that ran. Newly planned jobs get the inputs of the current attempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::workflow_call::inputs::CALL;
use crate::workflow_planner::Planner;
use steading_workflow::expression::{Contexts, Members, Object, Value};
use steading_workflow::{Call, Job, Node, Pipeline};

/// The members of `github` that a retry can change.
const ATTEMPT_MEMBERS: &[&str] = &["run_attempt", "triggering_actor"];

/// The run attempt in which the jobs of one key were queued.
#[derive(Clone, Copy, Debug)]
pub struct QueuedAttempt<'a> {
    pub key: &'a str,
    /// The earliest run attempt among the jobs with this key, taking each job's most recent
    /// queueing.
    pub attempt: u32,
    /// True if the job is sent to an agent, rather than being decided by the planner.
    pub runs: bool,
}

/// Whether a retry must plan this job again instead of only queueing it. There are two cases:
///
/// - The job is called from a matrix with `max-parallel`, which only the planner enforces.
/// - An expression that the planner evaluates for the job reads the attempt number or the
///   triggering actor.
pub fn needs_new_plan(pipeline: &Pipeline, key: &str) -> bool {
    pipeline.call_chain(key).any(|(_, job)| {
        let Job { condition, runs_on, timeout_minutes, continue_on_error, strategy, .. } = job;
        let own = [&runs_on.group, timeout_minutes, continue_on_error].into_iter().flatten();
        let called = job.call.iter().flat_map(|it| &it.pipeline.concurrency);
        let groups = job.concurrency.iter().chain(called).flat_map(|it| {
            std::iter::once(&it.group).chain(&it.cancel_in_progress).chain(&it.queue)
        });
        own.chain(&runs_on.labels)
            .chain(groups)
            .any(|it| text_reads(&it.value, false, ATTEMPT_MEMBERS))
            || condition.as_ref().is_some_and(|it| text_reads(&it.value, true, ATTEMPT_MEMBERS))
            || strategy.matrix.as_ref().is_some_and(|it| node_reads(it, ATTEMPT_MEMBERS))
            || job.call.as_ref().is_some_and(|it| {
                strategy.max_parallel.is_some() || inputs_read(it, ATTEMPT_MEMBERS)
            })
    })
}

/// Whether the inputs or the matrix of any caller of this job depend on the attempt.
pub fn call_depends_on_attempt(pipeline: &Pipeline, key: &str) -> bool {
    call_depends_on(pipeline, key, ATTEMPT_MEMBERS)
}

/// Whether the inputs or the matrix of any caller of this job depend on the user who retries.
pub(crate) fn call_depends_on_actor(pipeline: &Pipeline, key: &str) -> bool {
    call_depends_on(pipeline, key, &["triggering_actor"])
}

fn call_depends_on(pipeline: &Pipeline, key: &str, names: &[&str]) -> bool {
    pipeline.call_chain(key).any(|(_, job)| {
        let matrix_reads = || job.strategy.matrix.as_ref().is_some_and(|it| node_reads(it, names));
        job.call.as_ref().is_some_and(|it| inputs_read(it, names) || matrix_reads())
    })
}

/// Whether `text` reads one of the given members of the `github` context.
fn text_reads(text: &str, is_condition: bool, names: &[&str]) -> bool {
    let mut members = Members::default();
    members.read(text, is_condition, "github");
    names.iter().any(|name| members.has(name))
}

fn node_reads(node: &Node, names: &[&str]) -> bool {
    match node {
        Node::Literal(..) => false,
        Node::String(text) => text_reads(&text.value, false, names),
        Node::Sequence(items, _) => items.iter().any(|it| node_reads(it, names)),
        Node::Mapping(members, _) => members
            .iter()
            .any(|(key, value)| text_reads(&key.value, false, names) || node_reads(value, names)),
    }
}

fn inputs_read(call: &Call, names: &[&str]) -> bool {
    let defaults = call.pipeline.inputs(CALL).iter().filter_map(|it| it.default.as_ref()?.as_str());
    call.with
        .iter()
        .map(|(_, text)| &*text.value)
        .chain(defaults)
        .any(|it| text_reads(it, false, names))
}

impl<'a> Planner<'a> {
    /// Returns `contexts` as they were in the given attempt. `None` means the current attempt.
    pub(crate) fn contexts_in(&self, attempt: Option<u32>, contexts: &Contexts) -> Contexts {
        let mut contexts = contexts.clone();
        if let (Some(attempt), Value::Object(github)) = (attempt, &self.github) {
            let mut github = Object::clone(github);
            github.insert("run_attempt", Value::string(attempt.to_string()));
            // The triggering actor can be restored only for the first attempt. It is not stored for
            // intermediate attempts.
            if let Some(actor) = github.get("actor").filter(|_| attempt == 1).cloned() {
                github.insert("triggering_actor", actor);
            }
            contexts.set("github", Value::object(github));
            if let Some(inputs) = self.scope.earlier_inputs.get(&attempt) {
                contexts.set("inputs", inputs.clone());
            }
        }
        contexts
    }

    /// Computes the inputs that a workflow call had in each earlier run attempt that still has jobs
    /// with the key prefix `keys`. Empty if the inputs do not depend on the attempt.
    pub(crate) fn earlier_inputs(
        &self,
        call: &Call,
        keys: &str,
        contexts: &Contexts,
    ) -> Result<BTreeMap<u32, Value>, String> {
        let now = self.submission.run.map(|run| run.attempt);
        let attempts = self.queued(keys).map(|it| it.attempt).filter(|it| Some(*it) != now);
        let attempts = BTreeSet::from_iter(attempts);
        if attempts.is_empty()
            || self.scope.earlier_inputs.is_empty() && !inputs_read(call, ATTEMPT_MEMBERS)
        {
            return Ok(BTreeMap::new());
        }
        let inputs = |it| Ok((it, self.call_inputs(call, &self.contexts_in(Some(it), contexts))?));
        attempts.into_iter().map(inputs).collect()
    }

    /// The attempt in which this calling job's matrix was first evaluated.
    pub(crate) fn attempt_of_matrix(&self, job: &Job) -> Option<u32> {
        let first = |end| {
            let keys = format!("{}{}{end}", self.scope.key_prefix, job.key);
            self.queued(&keys).map(|it| it.attempt).min()
        };
        first(':').or_else(|| first('/'))
    }

    /// The latest attempt in which this called workflow ran a job.
    pub(crate) fn attempt_of_outputs(&self) -> Option<u32> {
        self.queued(&self.scope.key_prefix).map(|it| (it.runs, it.attempt)).max().map(|it| it.1)
    }

    fn queued(&self, keys: &str) -> impl Iterator<Item = &'a QueuedAttempt<'a>> {
        let all = self.submission.run.map_or(&[][..], |run| run.queued);
        let from = all.partition_point(|it| it.key < keys);
        all[from..].iter().take_while(move |it| it.key.starts_with(keys))
    }
}
