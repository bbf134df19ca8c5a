//! Ensures that only a workflow's rollout job makes a release live.
//!
//! Other jobs, such as a migration or a cleanup, often name the rollout's environment and release.
//! Their success must not make the release live, even if the rollout is skipped, so the planner
//! gives them `deployment: false` by default.
//!
//! Such a job is usually planned before the rollout. The planner therefore evaluates the
//! environment and release of every rollout in the workflow ahead of time, with the results so far
//! and without regard to any `if`. A rollout whose environment is not known yet is ignored, because
//! it may be waiting for the release to go live in the other job's environment.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::{PlannedJob, RunProgress, Submission, results_so_far};
use crate::job_settings::environment::rollout_steps;
use crate::plan_budget::PlanBudget;
use crate::run_state::job_results::Results;
use crate::workflow_planner::{CallScope, Planner};
use steading_workflow::Job;
use steading_workflow::expression::Value;
use steading_workflow::matrix::Combination;

/// The releases that a workflow's rollouts deploy, by environment. An empty string stands for a
/// release that is not known yet.
type Rollouts = BTreeMap<String, BTreeSet<String>>;

/// Sets `deployment: false` on the jobs that share a release and an environment with a rollout,
/// unless they set `deployment` themselves. `results` holds the job results of the top-level
/// workflow.
pub(super) fn defer_to_rollouts(
    submission: &Submission<'_>,
    results: &Results<'_>,
    so_far: RunProgress<'_>,
    jobs: &mut [PlannedJob],
) {
    let deploys = jobs.iter_mut().filter_map(|job| job.deploys.as_mut());
    let undecided = Vec::from_iter(
        deploys.filter(|it| !it.rolls_out && !it.release.is_empty() && it.deployment.is_none()),
    );
    if undecided.is_empty() {
        return;
    }
    // Evaluating the rollouts ahead of time uses a separate size budget, so that it cannot make the
    // plan exceed a limit.
    let planner = Planner::new(submission, Rc::new(PlanBudget::new(submission)));
    let mut rollouts = Rollouts::new();
    find(&planner, results, so_far, &mut rollouts);
    for it in undecided {
        let mut releases = rollouts.get(&it.environment).into_iter().flatten();
        if releases.any(|release| may_be_same(release, &it.release)) {
            it.deployment = Some(false);
        }
    }
}

/// Adds the rollouts of one workflow and of the workflows that it calls.
fn find(
    planner: &Planner<'_>,
    results: &Results<'_>,
    so_far: RunProgress<'_>,
    found: &mut Rollouts,
) {
    for job in planner.pipeline.jobs.iter().filter(|job| has_rollout(job)) {
        planner.budget.add_jobs(1);
        if planner.budget.rejection().is_some() {
            return;
        }
        let needs = results.needs_context(&job.needs);
        let mut contexts = planner.contexts(&needs);
        if let Some(call) = &job.call {
            let without_inputs =
                || planner.for_called_workflow(&call.pipeline, Value::Null, CallScope::default());
            let callees = planner.callees((job, call), &contexts, &needs, false);
            for callee in callees.map_or_else(|_| vec![without_inputs()], |it| it.callees) {
                find(&callee, &results_so_far(&callee, so_far), so_far, found);
            }
            continue;
        }
        let spread = planner.expand_strategy(job, &contexts);
        for (strategy, matrix) in spread.map_or_else(|_| vec![(Value::Null, None)], |it| it.legs) {
            contexts.set("strategy", strategy);
            contexts.set("matrix", matrix.as_ref().map_or(Value::Null, Combination::context));
            if let Ok(Some(environment)) = planner.environment(job, &contexts) {
                let release = planner.release(job, &contexts).unwrap_or_default();
                found.entry(environment.name.to_lowercase()).or_default().insert(release);
            }
        }
    }
}

fn has_rollout(job: &Job) -> bool {
    let called = job.call.iter().flat_map(|call| call.pipeline.all_jobs());
    called.chain([job]).any(|job| rollout_steps(job).next().is_some())
}

/// Whether two references (`NAME`, `DIGEST` or `NAME@DIGEST`) can mean the same release. A digest
/// may be abbreviated.
fn may_be_same(one: &str, other: &str) -> bool {
    fn parts(release: &str) -> (&str, &str) {
        let (name, digest) = release.split_once("sha256:").unwrap_or((release, ""));
        (name.trim_end_matches('@'), digest)
    }
    match (parts(one), parts(other)) {
        ((one, ""), (other, _)) | ((one, _), (other, "")) => {
            one.is_empty() || other.is_empty() || one == other
        }
        ((_, one), (_, other)) => one.starts_with(other) || other.starts_with(one),
    }
}
