//! Plans jobs that call reusable workflows.
//!
//! # Design
//!
//! - The calling job is not a job in the replicated state. The planner plans the called workflow's
//!   jobs as part of the caller's run, and recomputes the calling job's result each time it plans
//!   more jobs.
//! - The keys of called jobs start with the key of the calling job: `deploy/build`, or
//!   `deploy:2/build` for the third combination of the calling job's matrix.
//! - A submission includes all workflow files of the run, so a plan needs only the submission and
//!   the results so far.
//! - If `fail-fast` prevents a called job from starting, the job is still created, in the cancelled
//!   state. Omitting the job would not work, because a retry would then run the job's dependents
//!   before the job itself.

mod concurrency_lock;
pub(crate) mod inputs;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use steading_model::Conclusion;

use super::{PlannedJob, RunProgress, Verdict, WorkflowPlan, plan_pipeline};
use crate::job_condition::condition_verdict;
use crate::run_state::job_results::{self, JobResult, Results};
use crate::workflow_planner::{CallScope, Halt, Planner};
use concurrency_lock::LockState;
use inputs::CALL;
use steading_workflow::expression::{Contexts, Object, Value};
use steading_workflow::job::{Callers, SecretScope};
use steading_workflow::matrix::Combination;
use steading_workflow::{Call, CallSecrets, Job, Trigger};
use steading_workflow::{ID_TOKEN, Level};

/// The result of planning one reusable workflow call.
#[derive(Default)]
pub(super) struct CallPlan {
    pub(super) complete: bool,
    pub(super) result: Option<JobResult>,
}

/// Plans the called workflow of a job whose `needs` have finished.
///
/// After a job fails in a matrix with `fail-fast`, the other legs start only the jobs that would
/// survive a cancellation or that handle a failure. Running jobs are left to finish, because the
/// state machine applies `fail-fast` only to the legs of a single key.
pub(super) fn plan_call<'a>(
    planner: &Planner<'a>,
    results: &Results<'a>,
    (job, call): (&'a Job, &'a Call),
    needed: bool,
    so_far: RunProgress<'_>,
    jobs: &mut Vec<PlannedJob>,
) -> CallPlan {
    let needs = results.needs_context(&job.needs);
    let contexts = planner.contexts(&needs);
    let spread = planner.callees((job, call), &contexts, &needs, needed);
    let has_started = |callee: &Planner<'_>| callee.has_started(so_far.created);
    let refused = condition_verdict(planner, results, job, &contexts);
    let halt = match planner.halt() {
        // A call whose `if` is still true, as with `always()`, is meant to run regardless of
        // `fail-fast`.
        Halt::FailFast if refused.is_none() => Halt::No,
        halt => halt,
    };
    // A call that has started continues, even if its `if` has since become false.
    let verdict = match &spread {
        Ok(spread) if spread.callees.iter().any(has_started) => None,
        _ => refused,
    };
    let verdict = verdict.or_else(|| spread.as_ref().ok()?.verdict_if_unselected.clone());
    let mut spread = match (verdict, spread) {
        (None, Ok(spread)) => spread,
        (verdict, spread) => {
            let failure = || Verdict::Fail(spread.err().unwrap_or_default());
            let result = decide(planner, (job, needed), verdict.unwrap_or_else(failure), jobs);
            return CallPlan { complete: true, result };
        }
    };
    let failed = Vec::from_iter(spread.callees.iter().map(|callee| callee.has_failed(so_far)));
    let mut failures = failed.iter().filter(|failed| **failed).count();
    let (mut complete, mut running, mut output_error) = (true, 0, None);
    let mut legs: Vec<Option<JobResult>> = Vec::with_capacity(spread.callees.len());
    let deploys = LazyCell::new(|| call.has_environment());
    let never_begun = |conclusion| JobResult {
        is_withheld: conclusion == Conclusion::Cancelled && *deploys,
        ..JobResult::bare(conclusion)
    };
    // If a matrix deploys in sequence, a cancelled combination stops the later ones, so that
    // production cannot follow a cancelled staging deployment. Combinations that have started still
    // finish.
    let holds_back = |one: &JobResult| {
        one.conclusion == Conclusion::Cancelled
            && spread.fail_fast
            && spread.max_parallel > 0
            && *deploys
    };
    let mut is_held_back = false;
    for (callee, has_failed) in spread.callees.iter_mut().zip(failed) {
        if planner.budget.rejection().is_some() {
            return CallPlan::default();
        }
        let stops = spread.fail_fast && failures > usize::from(has_failed);
        is_held_back |= legs.last().and_then(Option::as_ref).is_some_and(holds_back);
        if (stops || is_held_back) && !has_started(callee) {
            legs.push(Some(never_begun(Conclusion::Cancelled)));
            continue;
        }
        // Apply `max-parallel` even to matrix combinations that have started, because in a retried
        // run they all started in an earlier attempt.
        if spread.max_parallel > 0 && running >= spread.max_parallel {
            complete = false;
            legs.push(None);
            continue;
        }
        // With `max-parallel: 1`, also stop a combination that has started. It cannot have run
        // alongside the cancelled combination, so it started in an earlier attempt.
        let stops = stops || is_held_back && spread.max_parallel == 1;
        let planned = match plan_callee(callee, job, (halt, stops), so_far, jobs) {
            Ok(planned) => planned,
            Err(ended) => {
                complete &= ended.is_some();
                running += u32::from(ended.is_none());
                legs.push(ended.map(never_begun));
                continue;
            }
        };
        complete &= planned.complete;
        let result = planned.results.conclusion().map(|conclusion| {
            let is_in_part = planned.results.is_partial();
            let is_withheld = conclusion == Conclusion::Cancelled
                && (planned.results.is_withheld() || callee.halt() != Halt::No && *deploys);
            match callee.outputs(&planned.results) {
                Ok(outputs) => {
                    JobResult { conclusion, outputs, is_partial: is_in_part, is_withheld }
                }
                Err(_) if is_in_part || !needed || conclusion == Conclusion::Failure => {
                    JobResult { is_partial: is_in_part, is_withheld, ..JobResult::bare(conclusion) }
                }
                Err(_) if conclusion == Conclusion::Cancelled || callee.halt() != Halt::No => {
                    JobResult { is_withheld, ..JobResult::bare(Conclusion::Cancelled) }
                }
                Err(why) => {
                    output_error.get_or_insert(why);
                    JobResult::bare(Conclusion::Failure)
                }
            }
        });
        running += u32::from(result.is_none());
        let fails = result.as_ref().is_some_and(|one| one.conclusion == Conclusion::Failure);
        failures += usize::from(fails && !has_failed);
        legs.push(result);
    }
    let legs: Option<Vec<JobResult>> = legs.into_iter().collect();
    let result = legs.and_then(|legs| match output_error {
        // An output could not be evaluated. Dependents must not run with wrong outputs, and only a
        // job can fail the run, so add a failed job.
        Some(why) => decide(planner, (job, needed), Verdict::Fail(why), jobs),
        None => Some(job_results::combine_call_legs(legs)),
    });
    CallPlan { complete, result }
}

/// Plans the called workflow for one matrix combination, provided that the call holds its
/// concurrency groups. Otherwise returns `Err(None)` if the call is waiting, or
/// `Err(Some(conclusion))` if it ended without acquiring them.
fn plan_callee<'a>(
    callee: &mut Planner<'a>,
    caller: &Job,
    (halt, stops): (Halt, bool),
    so_far: RunProgress<'_>,
    jobs: &mut Vec<PlannedJob>,
) -> Result<WorkflowPlan<'a>, Option<Conclusion>> {
    let (standing, is_lost) = callee.lock_state(caller, so_far);
    callee.scope.halt = Some(match halt {
        Halt::No | Halt::FailFast if is_lost => Halt::Superseded,
        Halt::No if stops => Halt::FailFast,
        halt => halt,
    });
    let wanted = match standing {
        LockState::Held => None,
        LockState::Required(lock) => Some(*lock),
        LockState::Waiting => return Err(None),
        LockState::Refused(conclusion) => return Err(Some(conclusion)),
    };
    let before = jobs.len();
    let planned = plan_pipeline(callee, so_far, jobs);
    // Join the concurrency group only if the called workflow has a job to run. Otherwise it would
    // needlessly block or cancel other members of the group.
    match wanted.filter(|_| jobs[before..].iter().any(|it| it.verdict.conclusion().is_none())) {
        Some(lock) => {
            let outlives_cancel = jobs[before..].iter().any(|it| it.outlives_cancel);
            jobs.splice(before.., [PlannedJob { outlives_cancel, ..lock }]);
            Err(None)
        }
        None => Ok(planned),
    }
}

/// Records the result of a workflow call as one placeholder job with the calling job's key. That
/// job never runs.
fn decide(
    planner: &Planner<'_>,
    (job, needed): (&Job, bool),
    verdict: Verdict,
    jobs: &mut Vec<PlannedJob>,
) -> Option<JobResult> {
    planner.budget.add_jobs(1);
    jobs.push(PlannedJob { needed, ..planner.planned_job(job, verdict) });
    JobResult::without_running(&jobs[jobs.len() - 1..])
}

/// One planner for the called workflow per leg of the calling job's matrix.
pub(super) struct Callees<'a> {
    pub(super) callees: Vec<Planner<'a>>,
    /// The verdict for the calling job if `--matrix` selects none of its legs.
    verdict_if_unselected: Option<Verdict>,
    fail_fast: bool,
    max_parallel: u32,
}

impl<'a> Planner<'a> {
    pub(super) fn callees(
        &self,
        (job, call): (&'a Job, &'a Call),
        contexts: &Contexts,
        needs: &Value,
        needed: bool,
    ) -> Result<Callees<'a>, String> {
        let spread =
            self.expand_strategy(job, &self.contexts_in(self.attempt_of_matrix(job), contexts))?;
        // Replan when a called job finishes if matrix combinations wait for each other, or if a
        // failure in one combination can stop later jobs of another.
        let has_later =
            call.pipeline.jobs.iter().any(|it| !it.needs.is_empty() || it.call.is_some());
        let may_wait = job.concurrency.is_some() || call.pipeline.concurrency.is_some();
        let may_stop = spread.fail_fast && spread.legs.len() > 1 && (has_later || may_wait);
        let needed = needed || spread.max_parallel > 0 || may_stop;
        let legs = Vec::from_iter(spread.legs.iter().zip(0_u32..));
        let legs = self.leg_filter.filter_legs(job, legs, |((_, matrix), _)| matrix.as_ref());
        let none_is_wanted = legs.as_ref().err().cloned();
        let without_identity =
            self.permissions(job).is_none_or(|it| it.level(ID_TOKEN) != Level::Write);
        // An OIDC token attests that a workflow from another repository ran as written. The
        // caller's `ignore` or `network` setting could cause that workflow's steps to be skipped,
        // so a remote workflow that may request a token does not inherit the cache default.
        let cache = self.pipeline.cache_default(job, self.scope.cache.as_deref());
        let cache = cache.filter(|_| without_identity || !call.is_remote()).map(Rc::new);
        let callees = legs.into_iter().flatten().map(|((strategy, matrix), leg)| {
            let matrix_context = matrix.as_ref().map_or(Value::Null, Combination::context);
            let mut contexts = contexts.clone();
            contexts.set("strategy", strategy.clone());
            contexts.set("matrix", matrix_context.clone());
            let of_caller = [("needs", needs), ("strategy", strategy), ("matrix", &matrix_context)];
            let keys = match spread.has_matrix {
                true => format!("{}{}:{leg}/", self.scope.key_prefix, job.key),
                false => format!("{}{}/", self.scope.key_prefix, job.key),
            };
            let Callers { jobs, legs } = self.scope.callers.clone().unwrap_or_default();
            let short = |text: String| blake3::hash(text.as_bytes()).to_hex()[..16].to_owned();
            let (jobs, legs) = (
                short(jobs + &job.key),
                short(format!("{legs}{} {}", job.key, matrix_context.to_json())),
            );
            let mut within = CallScope {
                callers: Some(Callers { jobs, legs }),
                earlier_inputs: self.earlier_inputs(call, &keys, &contexts)?,
                key_prefix: keys,
                name_prefix: self.full_name(&self.name(job, &contexts, matrix.as_ref())?) + " / ",
                needed,
                halt: None,
                secrets: self.scope.secrets.clone(),
                permissions: self.permissions(job),
                without_identity,
                cache_mode: self.cache_mode(job),
                group: None,
                locks: Vec::new(),
                resources: self.resources(job),
                priority: job.priority.or(self.scope.priority),
                spot: job.spot.or(self.scope.spot),
                deadline_ms: job.deadline_ms.or(self.scope.deadline_ms),
                retries: job.retries.or(self.scope.retries),
                repeatable: job.repeatable.or(self.scope.repeatable),
                cache: cache.clone(),
            };
            // Count the job name prefix toward the plan's size, because it may be long and each
            // matrix combination has its own.
            self.budget.add_bytes(within.name_prefix.len())?;
            if let Some(scope) = self.secret_scope(call, &of_caller) {
                self.budget.add_bytes(scope.contexts.to_string().len())?;
                within.secrets.push(Rc::new(scope));
            }
            let mut callee = self.for_called_workflow(
                &call.pipeline,
                self.call_inputs(call, &contexts)?,
                within,
            );
            callee.matrices.extend(spread.positions.get(leg as usize).cloned());
            let callers = job.concurrency.as_ref().map(|it| self.group(it, &contexts));
            let own = call.pipeline.concurrency.as_ref();
            let own = own.map(|it| callee.group(it, &callee.contexts(&Value::Null)));
            let groups = [callers, own].into_iter().flatten().filter_map(Result::transpose);
            let mut groups = groups.collect::<Result<Vec<_>, _>>()?;
            if groups.len() == 1 && call.pipeline.is_single_plain_job() {
                callee.scope.group = groups.pop();
            } else if !groups.is_empty() && !callee.keeps_key_prefix() {
                let why = "the ids of the calling jobs are too long to be used with `concurrency`; \
                     shorten them";
                return Err(self.error_at(&call.workflow, why));
            }
            callee.scope.locks = groups;
            Ok(callee)
        });
        let callees = callees.collect::<Result<_, String>>()?;
        Ok(Callees {
            callees,
            verdict_if_unselected: none_is_wanted,
            fail_fast: spread.fail_fast,
            max_parallel: spread.max_parallel,
        })
    }

    /// The secrets that this workflow passes to the called workflow. `None` means that all secrets
    /// are inherited.
    fn secret_scope(&self, call: &Call, of_caller: &[(&str, &Value)]) -> Option<SecretScope> {
        let secrets = match &call.secrets {
            CallSecrets::Inherit => return None,
            CallSecrets::None => Vec::new(),
            CallSecrets::Given(secrets) => secrets.clone(),
        };
        // Include only the contexts that the `secrets` expressions mention, because job outputs may
        // be large.
        let mentions = |name: &str| {
            let mut texts = secrets.iter().map(|(_, text)| text.value.to_ascii_lowercase());
            texts.any(|text| text.contains(name))
        };
        let contexts = of_caller.iter().copied().chain([("inputs", &self.inputs)]);
        let contexts = contexts.filter(|(name, _)| mentions(name));
        let contexts: serde_json::Map<String, serde_json::Value> =
            contexts.map(|(name, value)| (name.to_owned(), value.to_json())).collect();
        Some(SecretScope { file: self.file().to_owned(), contexts: contexts.into(), secrets })
    }

    /// Whether any job of this called workflow has failed without `continue-on-error`.
    fn has_failed(&self, so_far: RunProgress<'_>) -> bool {
        let keys = &self.scope.key_prefix;
        let own = so_far.ended.range(keys.clone()..).take_while(|it| it.0.starts_with(keys));
        own.flat_map(|it| it.1)
            .any(|it| it.conclusion == Conclusion::Failure && !it.continue_on_error)
    }

    /// Whether any job of this called workflow has been created.
    fn has_started(&self, created: &BTreeSet<String>) -> bool {
        let keys = &self.scope.key_prefix;
        if self.keeps_key_prefix() {
            let first = created.range(keys.clone()..).next();
            return first.is_some_and(|key| key.starts_with(keys));
        }
        // Job keys this long are truncated and end in a hash, so a search by prefix cannot work.
        // Instead look up the jobs without `needs`, which are created first.
        let first = self.pipeline.jobs.iter().filter(|job| job.needs.is_empty());
        first.into_iter().any(|job| {
            let Some(call) = &job.call else { return created.contains(&self.key(&job.key)) };
            let needs = Value::object(Object::new());
            let callees = self.callees((job, call), &self.contexts(&needs), &needs, false);
            created.contains(&self.key(&job.key))
                || callees
                    .is_ok_and(|these| these.callees.iter().any(|one| one.has_started(created)))
        })
    }

    /// Evaluates the outputs that the called workflow returns to its caller.
    fn outputs(&self, results: &Results<'_>) -> Result<BTreeMap<String, String>, String> {
        let trigger = self.pipeline.on.iter().find(|trigger| trigger.event == CALL);
        let outputs = trigger.map_or(&[][..], |Trigger { outputs, .. }| outputs);
        let mut contexts =
            self.contexts_in(self.attempt_of_outputs(), &self.contexts(&Value::Null));
        contexts.set("jobs", results.jobs_context());
        let outputs = outputs.iter().map(|(name, text)| {
            let value = self.value("value", text, &contexts)?;
            if !value.is_primitive() {
                let why =
                    format!("output `{name}` must be a string; convert the value with `toJSON`");
                return Err(self.error_at(text, why));
            }
            Ok((name.clone(), value.to_text()))
        });
        outputs.collect()
    }
}
