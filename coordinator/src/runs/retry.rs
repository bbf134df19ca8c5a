//! Determines which jobs of a finished run are planned again when the run is retried.
//!
//! A *key* is a job's ID in the workflow, prefixed with its calling jobs if it is in a reusable
//! workflow. All jobs of a matrix share one key.

use std::collections::{BTreeMap, BTreeSet};

use steading_core::{Job, LEVEL_0_3, Run, State};
use steading_model::Conclusion;
use steading_model::limits::NAME_BYTES_MAX;
use steading_planner::{QueuedAttempt, ReplacedJob};

/// Returns the job keys that a retry plans again: all direct and indirect dependents of failed or
/// cancelled jobs, and jobs that were skipped because the run was cancelled.
///
/// `pipeline` lists every job key of the workflow with the keys that it needs.
pub fn keys_to_plan_again<'a>(
    pipeline: &[(&'a str, Vec<&'a str>)],
    state: &'a State,
    run: &Run,
) -> Vec<String> {
    let (mut tried_again, mut again, mut long) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for job in state.jobs_of(run.id) {
        let key = job.definition.key.as_str();
        match job.outcome().map(|outcome| outcome.conclusion) {
            Some(Conclusion::Failure | Conclusion::Cancelled) => {
                tried_again.insert(key);
            }
            // Plan a skipped job again only if the run's latest cancellation skipped it. If the job
            // was skipped earlier, its dependents may already have deployed. A job skipped in an
            // earlier attempt is also kept because it records the matrix of its reusable workflow
            // call.
            Some(Conclusion::Skipped)
                if run.cancel.as_ref().is_some_and(|it| job.queued >= it.at)
                    && is_of_last_attempt(job, run) =>
            {
                again.insert(key);
            }
            Some(Conclusion::Skipped) if key.len() >= NAME_BYTES_MAX => long.push(key),
            Some(Conclusion::Success | Conclusion::Skipped) | None => {}
        }
    }
    // A key that was truncated for its length cannot be looked up in the workflow. Plan such a
    // skipped job again if a failed or cancelled job has the same top-level calling job.
    let callers = BTreeSet::from_iter(tried_again.iter().map(|key| key.split('/').next()));
    again.extend(long.into_iter().filter(|key| callers.contains(&key.split('/').next())));
    again
        .append(&mut transitive_dependents(pipeline, tried_again.union(&again).copied().collect()));
    again.extend(keys_of_locks(state, run));
    again.into_iter().map(str::to_owned).collect()
}

/// The keys that directly or indirectly depend on any key in `open`.
fn transitive_dependents<'a>(
    pipeline: &[(&'a str, Vec<&'a str>)],
    mut open: Vec<&'a str>,
) -> BTreeSet<&'a str> {
    let mut needed_by: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, needs) in pipeline {
        needs.iter().for_each(|need| needed_by.entry(need).or_default().push(key));
    }
    let mut found = BTreeSet::new();
    while let Some(key) = open.pop() {
        let dependents = needed_by.get(key).into_iter().flatten().copied();
        open.extend(dependents.filter(|dependent| found.insert(*dependent)));
    }
    found
}

/// The successful jobs that would run a second time if the keys in `again` were planned again.
/// `again` must be sorted. Deployment jobs come first.
pub(crate) fn repeated<'a>(state: &'a State, run: &Run, again: &[String]) -> Vec<&'a Job> {
    let has_run = |job: &&Job| {
        job.outcome().is_some_and(|it| it.conclusion == Conclusion::Success)
            && job.definition.spec.size > 0
    };
    let is_again = |job: &&Job| again.binary_search(&job.definition.key).is_ok();
    let mut jobs = Vec::from_iter(state.jobs_of(run.id).filter(has_run).filter(is_again));
    jobs.sort_by_key(|job| state.deploy(job.id).is_none());
    jobs
}

/// Finds a deployment job in `repeated` that does not depend on any failed job, so that a user
/// would not expect it to run again. Returns the job and its environment.
pub(crate) fn unexpected_deploy<'a>(
    pipeline: &[(&'a str, Vec<&'a str>)],
    state: &'a State,
    run: &Run,
    repeated: &[&'a Job],
) -> Option<(&'a Job, &'a str)> {
    let is_allowed = |job: &Job| {
        job.definition.continue_on_error
            && job.outcome().is_some_and(|it| it.conclusion == Conclusion::Failure)
    };
    let faults = state.jobs_of(run.id).filter(has_failed).filter(|job| !is_allowed(job));
    let expected =
        transitive_dependents(pipeline, faults.map(|job| &*job.definition.key).collect());
    let mut others = repeated.iter().filter(|job| !expected.contains(&*job.definition.key));
    others.find_map(|job| Some((*job, &*state.deploy(job.id)?.definition.environment)))
}

/// The keys whose jobs all failed or were cancelled. They can be planned again without repeating a
/// successful job.
pub(crate) fn keys_that_failed<'a>(state: &'a State, run: &Run) -> impl Iterator<Item = &'a str> {
    let mut keys = BTreeMap::new();
    for job in state.jobs_of(run.id) {
        *keys.entry(job.definition.key.as_str()).or_insert(true) &= has_failed(&job);
    }
    keys.into_iter().filter_map(|(key, failed)| failed.then_some(key))
}

/// For each job key of a retried run: the run attempt in which its jobs were queued, and whether
/// any of them is sent to an agent. Empty before the first retry.
pub(crate) fn queued<'a>(state: &'a State, run: &Run) -> Vec<QueuedAttempt<'a>> {
    let mut keys = BTreeMap::new();
    for job in state.jobs_of(run.id).take_while(|_| run.retries > 0) {
        // Release 0.1.0 did not record the run attempt, so infer it. The result is exact only if
        // the run has been retried at most once. See [`of_unknown_attempt`].
        let attempt = job.run_attempt.unwrap_or(if is_of_last_attempt(job, run) {
            run.retries + 1
        } else {
            1
        });
        let key = job.definition.key.as_str();
        let all = keys.entry(key).or_insert(QueuedAttempt { key, attempt, runs: false });
        all.attempt = all.attempt.min(attempt);
        all.runs |= job.definition.spec.size > 0;
    }
    keys.into_values().collect()
}

/// The jobs that a retry removed and that have not been planned again yet, sorted by key. Empty
/// below feature level 14, where a new job that does not start cannot inherit the attempts of a
/// removed job with the same name.
pub(crate) fn replaced<'a>(state: &'a State, run: &Run) -> Vec<ReplacedJob<'a>> {
    if state.feature_level() < LEVEL_0_3 {
        return Vec::new();
    }
    let jobs = state.jobs_set_aside(run.id).map(|(key, name, last)| ReplacedJob {
        key,
        name: name.filter(|_| last.is_some()),
        has_failed: last.is_none_or(|it| !it.has_succeeded()),
    });
    jobs.collect()
}

/// The keys of jobs that a retry may keep although it is unknown in which run attempt they were
/// queued. The planner needs that attempt to evaluate `github.run_attempt` in their reusable
/// workflow calls.
pub(crate) fn of_unknown_attempt<'a>(
    state: &'a State,
    run: &'a Run,
) -> impl Iterator<Item = &'a str> {
    let is_unknown = |job: &&Job| {
        job.run_attempt.is_none() && run.retries > 0 || job.definition.key.len() >= NAME_BYTES_MAX
    };
    state
        .jobs_of(run.id)
        .filter(|job| !has_failed(job))
        .filter(is_unknown)
        .map(|it| &*it.definition.key)
}

fn is_of_last_attempt(job: &Job, run: &Run) -> bool {
    run.retried.is_none_or(|retried| job.queued >= retried)
}

/// Returns the keys to plan again for reusable workflow calls that have a concurrency group. Empty
/// if nothing needs a retry. These are:
///
/// - the placeholder jobs (locks) that hold the groups, which a retry must acquire again
/// - the failed jobs inside those calls, which are then planned again with their whole matrix
fn keys_of_locks<'a>(state: &'a State, run: &Run) -> Vec<&'a str> {
    let failed =
        Vec::from_iter(state.jobs_of(run.id).filter(has_failed).map(|it| &*it.definition.key));
    if failed.is_empty() && run.conclusion == Some(Conclusion::Success) {
        return Vec::new();
    }
    let locks =
        state.jobs_of(run.id).map(|it| &it.definition).filter(|it| it.lock_prefix().is_some());
    let locks = BTreeSet::from_iter(locks.map(|it| &*it.key));
    let is_locked = |key: &&str| key.match_indices('/').any(|(at, _)| locks.contains(&key[..=at]));
    failed.into_iter().filter(is_locked).chain(locks.iter().copied()).collect()
}

fn has_failed(job: &&Job) -> bool {
    job.outcome()
        .is_some_and(|it| matches!(it.conclusion, Conclusion::Failure | Conclusion::Cancelled))
}

#[cfg(test)]
mod tests {
    use steading_core::testkit::Stage;
    use steading_core::{LEVEL_0_1, LEVEL_0_2};
    use steading_model::RunId;

    use super::*;

    #[test]
    fn retry_after_cancel_keeps_jobs_skipped_in_an_earlier_attempt() {
        for (level, unknown) in [(LEVEL_0_1, &["c/old"][..]), (LEVEL_0_2, &[])] {
            let mut stage = Stage::at_level(level);
            stage.execute(
                "0s agent A1
                 0s admit R1 c:old(skipped) c:new(on=gpu)
                 1s give-up job-2",
            );
            stage.execute(&format!(
                "2s level {LEVEL_0_3}
                 2s retry run-1 Q1
                 3s cancel run-1 Q2"
            ));
            let state = &stage.state;
            let run = state.run(RunId::from_counter(1)).unwrap();
            assert!(run.cancel.is_some() && keys_to_plan_again(&[], state, run).is_empty());
            let attempts = Vec::from_iter(queued(state, run).iter().map(|it| (it.key, it.attempt)));
            assert_eq!(attempts, [("c/new", 2), ("c/old", 1)]);
            assert_eq!(Vec::from_iter(of_unknown_attempt(state, run)), unknown);
        }
    }

    #[test]
    fn retry_after_cancel_keeps_dependents_of_earlier_skipped_jobs() {
        let mut stage = Stage::default();
        stage.execute(
            "0s agent A1
             0s admit R1 nightly(skipped) deploy smoke
             0s assign job-2 agent-1
             1s complete L1 success
             2s cancel run-1 Q1",
        );
        let pipeline = [("deploy", vec!["nightly"]), ("smoke", vec!["deploy"])];
        let run = stage.state.run(RunId::from_counter(1)).unwrap();
        assert_eq!(keys_to_plan_again(&pipeline, &stage.state, run), [""; 0]);
    }
}
