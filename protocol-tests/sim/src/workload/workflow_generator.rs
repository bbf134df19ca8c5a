//! Generated workflows and a stand-in for the planner.
//!
//! A workflow is a small job graph derived from a number, so the simulator needs no YAML. The
//! stand-in plans these graphs by the same rules as the real planner.

use std::collections::BTreeSet;

use steading_core::{Concurrency, Job, NewJob, NewRun, Outcome, Request, Run, State};
use steading_model::{
    Conclusion, Digest, FailureClass, Principal, ProjectName, RequestId, Resources, StepCounts,
};
use steading_raft::simulation::faulty_file_system::Dice;

/// Number of distinct concurrency groups.
const GROUPS: u64 = 3;

/// Maximum number of job definitions in a workflow.
const KEYS_MAX: u64 = 5;

/// Digest hash that marks a submission whose workflow calls reusable workflows.
pub(crate) const WITH_CALLS: [u8; 32] = [2; 32];

/// Key prefix for each job index. Jobs with the same non-empty prefix belong to one reusable
/// workflow call.
const CALLS: [&str; KEYS_MAX as usize] = ["", "a/", "a/", "b/", ""];

/// One job definition, corresponding to a key under `jobs:`.
#[derive(Clone, Debug)]
struct JobDefinition {
    name: String,
    needs: Vec<usize>,
    legs: u32,
    labels: Vec<String>,
    fail_fast: bool,
    max_parallel: u32,
    /// Whether the job runs regardless of the results of its dependencies, like `if: always()`.
    always: bool,
    continue_on_error: bool,
    concurrency: Option<Concurrency>,
    /// Set if this job belongs to a reusable workflow call. The value is a placeholder job that
    /// acquires the call's concurrency group. The call's real jobs are planned only after the
    /// placeholder succeeds.
    lock: Option<NewJob>,
}

/// The jobs produced by one planning pass, and whether the run is now fully planned.
#[derive(Debug)]
pub(crate) struct Planned {
    pub(crate) jobs: Vec<NewJob>,
    pub(crate) complete: bool,
}

/// Generates the workflow's job definitions. The digest's `size` field is used as the random seed.
fn keys(submission: &Digest) -> Vec<JobDefinition> {
    let mut dice = Dice::new(submission.size);
    let count = 1 + dice.below(KEYS_MAX);
    let mut keys: Vec<JobDefinition> = (0..count)
        .map(|number| {
            let legs = [1, 1, 1, 2, 4][dice.below(5) as usize];
            let needs = (0..number as usize).filter(|_| dice.chance(2, 5)).collect();
            JobDefinition {
                name: format!("k{number}"),
                needs,
                legs,
                labels: if dice.chance(1, 6) { vec!["large".to_owned()] } else { Vec::new() },
                fail_fast: legs > 1 && dice.chance(1, 2),
                max_parallel: if legs > 1 && dice.chance(1, 3) { 2 } else { 0 },
                always: dice.chance(1, 5),
                continue_on_error: dice.chance(1, 10),
                concurrency: some_group(&mut dice, 10),
                lock: None,
            }
        })
        .collect();
    for (number, call) in CALLS.into_iter().enumerate().take(keys.len()) {
        if submission.hash != WITH_CALLS || call.is_empty() {
            continue;
        }
        // Jobs in a called workflow inherit the caller's dependencies, and may also depend on each
        // other.
        let (first, key) =
            (CALLS.iter().position(|it| *it == call).unwrap_or(number), &keys[number]);
        let inner = key.needs.iter().filter(|need| **need >= first);
        let needs =
            keys[first].needs.iter().filter(|need| **need < first).chain(inner).copied().collect();
        let lock = keys[first].lock.clone().unwrap_or_else(|| NewJob {
            needed: true,
            fail_fast: true,
            concurrency: some_group(&mut dice, 1),
            ..NewJob::standalone(call, Digest { hash: [0; 32], size: 0 })
        });
        keys[number] = JobDefinition {
            name: format!("{call}{}", key.name),
            needs,
            lock: Some(lock),
            ..key.clone()
        };
    }
    keys
}

/// Plans the first jobs of a submission, before the run is admitted.
pub(crate) fn first_plan(submission: &Digest) -> Planned {
    plan(submission, &BTreeSet::new(), &|_| None, &|_| false)
}

/// Plans the next jobs of a run, based on the jobs that have finished.
pub(crate) fn plan_run(state: &State, run: &Run) -> Planned {
    let created: BTreeSet<&str> =
        state.jobs_of(run.id).map(|job| job.definition.key.as_str()).collect();
    let ended = |key: &str| {
        let mut legs = state.jobs_of(run.id).filter(|job| job.definition.key == key).peekable();
        legs.peek()?;
        let outcomes: Option<Vec<&Outcome>> = legs.map(Job::outcome).collect();
        Some(outcomes?.iter().all(|outcome| outcome.conclusion == Conclusion::Success))
    };
    let is_cancelled = |key: &str| {
        let mut lost = state.jobs_of(run.id).filter(|job| state.is_lost_lock(job));
        run.cancel.is_some() || lost.any(|lock| key.starts_with(&lock.definition.key))
    };
    plan(&run.definition.submission, &created, &ended, &is_cancelled)
}

/// Plans the jobs that are ready and not yet in `created`.
///
/// `ended` returns whether all matrix jobs of a key succeeded, or `None` if any is unfinished.
fn plan(
    submission: &Digest,
    created: &BTreeSet<&str>,
    ended: &dyn Fn(&str) -> Option<bool>,
    is_cancelled: &dyn Fn(&str) -> bool,
) -> Planned {
    let keys = keys(submission);
    let mut jobs: Vec<NewJob> = Vec::new();
    let mut complete = true;
    for (number, key) in keys.iter().enumerate() {
        if created.contains(key.name.as_str()) {
            continue;
        }
        let needs: Option<Vec<bool>> = key.needs.iter().map(|it| ended(&keys[*it].name)).collect();
        let Some(needs) = needs else {
            complete = false;
            continue;
        };
        let mut cancelled = is_cancelled(&key.name);
        let mut runs = key.always || (!cancelled && needs.iter().all(|succeeded| *succeeded));
        let outlives_cancel = key.always && submission.hash == WITH_CALLS;
        match key.lock.as_ref().filter(|_| runs).map(|lock| (lock, ended(&lock.key))) {
            Some((lock, None)) => {
                if !created.contains(&*lock.key) && jobs.iter().all(|job| job.key != lock.key) {
                    jobs.push(NewJob { outlives_cancel, ..lock.clone() });
                }
                complete = false;
                continue;
            }
            Some((_, Some(false))) => (runs, cancelled) = (false, true),
            Some((_, Some(true))) | None => (),
        }
        let needed = keys.iter().any(|other| other.needs.contains(&number));
        let decided = (!runs).then(|| Outcome {
            conclusion: if cancelled { Conclusion::Cancelled } else { Conclusion::Skipped },
            class: cancelled.then_some(FailureClass::Cancelled),
            result: None,
            counts: StepCounts::default(),
            message: String::new(),
        });
        let new = |leg| NewJob { outlives_cancel, ..new_job(key, leg, needed, decided.clone()) };
        jobs.extend((0..key.legs).map(new));
    }
    Planned { jobs, complete }
}

fn new_job(key: &JobDefinition, leg: u32, needed: bool, decided: Option<Outcome>) -> NewJob {
    // A job that will never run needs no specification.
    let spec_bytes = if decided.is_some() { 0 } else { 1 + u64::from(leg) };
    NewJob {
        key: key.name.clone(),
        leg,
        name: String::new(),
        spec: Digest { hash: [0; 32], size: spec_bytes },
        labels: key.labels.clone(),
        resources: Resources { cpu_milli: 100, memory_mib: 10 },
        needed,
        fail_fast: key.fail_fast,
        max_parallel: key.max_parallel,
        continue_on_error: key.continue_on_error,
        decided,
        priority: None,
        spot: None,
        deadline_ms: 0,
        user_retries: 0,
        deploy: None,
        outlives_cancel: false,
        is_rollback: false,
        credentials: None,
        concurrency: key.concurrency.clone(),
    }
}

/// Returns a random concurrency group with probability `1 / one_of`. Jobs and runs share the
/// groups, so that their waits can form cycles.
fn some_group(dice: &mut Dice, one_of: u64) -> Option<Concurrency> {
    dice.chance(1, one_of).then(|| Concurrency {
        group: format!("g{}", dice.below(GROUPS)),
        cancel_in_progress: dice.chance(1, 3),
        queue_all: dice.chance(1, 3),
    })
}

/// Returns the job keys that must be planned again when `run` is retried.
pub(crate) fn keys_to_plan_again(state: &State, run: &Run) -> Vec<String> {
    let keys = keys(&run.definition.submission);
    let name = |number: &usize| keys[*number].name.as_str();
    let needs = keys.iter().map(|key| (key.name.as_str(), key.needs.iter().map(name).collect()));
    steading_coordinator::keys_to_plan_again(&needs.collect::<Vec<_>>(), state, run)
}

/// Builds a run of the workflow generated from `number`, with request ID `id`.
pub(crate) fn new_run(number: u64, id: &str, priority: i32) -> NewRun {
    let submission = Digest { hash: [1; 32], size: number };
    NewRun {
        request: request(id, submission),
        name: String::new(),
        file: String::new(),
        submission,
        dialect: String::new(),
        priority,
        concurrency: some_group(&mut Dice::new(number ^ 1), 4),
        tenancy: None,
    }
}

/// Builds a request with the given ID for the simulator's project and user.
pub(crate) fn request(id: &str, body: Digest) -> Request {
    Request { project: project(), principal: principal(), id: request_id(id), body }
}

/// Returns the project that the simulator submits its runs to. It must be `default`, because a new
/// farm rejects runs for any other project until an admin grants access to that project.
pub(crate) fn project() -> ProjectName {
    steading_core::PROJECT_DEFAULT.parse().expect("the default project has a valid name")
}

fn principal() -> Principal {
    "u".parse().expect("a letter is a name")
}

fn request_id(id: &str) -> RequestId {
    id.parse().expect("letters and digits are a name")
}
