//! The planner, which decides which jobs to create next from a workflow and the results of its jobs
//! so far.
//!
//! A *plan* is the output of one round of planning. A *leg* is one job of a matrix. An *excluded*
//! job is one that the workflow would run, but that this run leaves out, for example because of
//! `--matrix`.

mod dependency_graph;
mod excluded_jobs;
mod job_condition;
mod job_settings;
mod local_run;
mod partial_run;
mod plan_budget;
mod requested_jobs_check;
mod retry;
mod rollouts;
mod run_state;
#[cfg(test)]
mod tests;
mod workflow_call;
mod workflow_planner;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use steading_model::{Conclusion, Digest, Resources, Spot};

pub use dependency_graph::dependencies;
pub use excluded_jobs::{
    JobDisposition, is_job_or_callee, matches_selector, select_jobs, top_level_job_id,
    without_leg_numbers,
};
use job_condition::{condition_verdict, outlives_cancel};
pub use partial_run::JobSelection;
use plan_budget::PlanBudget;
pub use retry::replaced_jobs::ReplacedJob;
pub use retry::run_attempt::{QueuedAttempt, call_depends_on_attempt, needs_new_plan};
use run_state::job_results::{JobResult, Results};
pub use run_state::traversal::PlanMemo;
use run_state::traversal::{Walk, results_so_far};
use steading_workflow::expression::Value;
use steading_workflow::job::EndedJob;
use steading_workflow::{Job, Pipeline};
use workflow_planner::Planner;

/// The submitted workflow and all other inputs to the planner, apart from job results.
#[derive(Clone, Debug)]
pub struct Submission<'a> {
    pub pipeline: &'a Pipeline,
    /// Digest (`HASH/SIZE`) of the source snapshot's root `Directory` in the content-addressed
    /// store.
    pub source: &'a str,
    /// Digest (`HASH/SIZE`) of the data from which checkouts build `.git`. Empty if there is no
    /// such data.
    pub git: &'a str,
    /// The `github` context, as a JSON object.
    pub github: &'a serde_json::Value,
    /// The `inputs` context, as a JSON object with typed values.
    pub inputs: &'a serde_json::Value,
    /// The `vars` context, as a JSON object.
    pub vars: &'a serde_json::Value,
    /// The variables of each environment, keyed by lowercase environment name.
    pub environment_vars: &'a BTreeMap<String, BTreeMap<String, String>>,
    /// Variables from `--env K=V`, which override the workflow's `env`.
    pub env: &'a [(String, String)],
    /// The run being planned, or `None` if the run has not been created yet.
    pub run: Option<RunInfo<'a>>,
    /// The number of jobs that the run already has.
    pub jobs: usize,
    /// True if the run is being cancelled. Only jobs whose `if` allows this, as with `always()` or
    /// `cancelled()`, then start.
    pub cancelled: bool,
    pub site: ExecutionSite<'a>,
    pub selection: &'a JobSelection,
}

impl Submission<'_> {
    /// Whether the run may leave out jobs whose `if` is true. This happens in local runs, and with
    /// `--job` or `--matrix`.
    pub fn may_exclude_jobs(&self) -> bool {
        matches!(self.site, ExecutionSite::LocalMachine(_)) || !self.selection.is_whole()
    }
}

/// The identity and retry state of the run being planned.
///
/// Expressions that the planner evaluates see the identity in the `github` context. Job specs omit
/// it, so that identical jobs of different runs have identical specs.
#[derive(Clone, Copy, Debug)]
pub struct RunInfo<'a> {
    pub id: &'a str,
    /// The run's attempt number, which starts at 1 and increases with each retry.
    pub attempt: u32,
    /// The user who last retried the run, if that is not the submitter.
    pub retried_by: Option<&'a str>,
    /// For a retried run, the attempt in which each job key was queued, sorted by key.
    pub queued: &'a [QueuedAttempt<'a>],
    /// Whether each job so far was skipped or failed, if the submission [may exclude
    /// jobs](Submission::may_exclude_jobs). [`plan_next`] needs only the skipped jobs here.
    pub fates: &'a [JobDisposition<'a>],
    /// The jobs that a retry removed and that have not been planned again yet, sorted by key.
    pub replaced: &'a [ReplacedJob<'a>],
}

impl<'a> RunInfo<'a> {
    /// Describes a run that has no jobs from an earlier attempt.
    pub const fn new(id: &'a str, attempt: u32) -> Self {
        Self { id, attempt, retried_by: None, queued: &[], fates: &[], replaced: &[] }
    }
}

/// Where the planned jobs will run.
#[derive(Clone, Copy, Debug, Default)]
pub enum ExecutionSite<'a> {
    /// The workflow is only being checked and will not run.
    #[default]
    CheckOnly,
    /// The jobs run on a farm that is shared with other runs.
    Farm,
    LocalMachine(&'a LocalMachine),
}

/// A developer's machine during `stead run`. It has no other runs, and no other agent will ever
/// join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalMachine {
    /// The environments that the user allowed. A job with any other environment is excluded, along
    /// with its dependents.
    pub environments: Vec<String>,
    /// The machine's labels. A job that requires any other label is excluded, along with its
    /// dependents.
    pub labels: Vec<String>,
    /// The machine's capacity, if known. Larger requests are capped to this capacity.
    pub resources: Option<Resources>,
}

/// The jobs to create in one planning round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub jobs: Vec<PlannedJob>,
    /// Shared blobs that the job specs refer to. They must be stored before the specs.
    pub parts: BTreeMap<Digest, Arc<[u8]>>,
    /// True if every job of the workflow has now been planned.
    pub complete: bool,
    /// True if an expression read the run's ID, number or attempt before the run was created. The
    /// plan is then invalid, and must be computed again with `Submission::run` set.
    pub needs_run_identity: bool,
}

/// A job to create. All of its `needs` have finished.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedJob {
    pub key: String,
    pub leg: u32,
    pub name: String,
    pub labels: Vec<String>,
    pub resources: Resources,
    /// True if other jobs depend on this job.
    pub needed: bool,
    pub fail_fast: bool,
    /// Maximum number of matrix legs that run at once. 0 means no limit.
    pub max_parallel: u32,
    pub continue_on_error: bool,
    pub priority: i32,
    pub spot: Option<Spot>,
    /// The time within which the job should finish, measured from when it becomes ready to start. 0
    /// means no deadline.
    pub deadline_ms: u64,
    /// How many times the job is retried after it fails through its own fault.
    pub retries: u32,
    /// `None` if the job cannot have side effects.
    pub credentials: Option<steading_workflow::job::credentials::Credentials>,
    pub concurrency: Option<Group>,
    pub deploys: Option<PlannedDeployment>,
    /// True if the job's `if` is also true in a cancelled run.
    pub outlives_cancel: bool,
    pub verdict: Verdict,
}

/// The concurrency group that a run or job joins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The group's name in lowercase, because names are case-insensitive.
    pub name: String,
    /// If true, the group's running member is cancelled.
    pub cancel_in_progress: bool,
    /// If true, all waiting members stay queued instead of only the newest.
    pub queue_all: bool,
}

/// The deployment that a job with an environment requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedDeployment {
    /// The environment's name in lowercase.
    pub environment: String,
    /// The value of `x-steading.release`, or an empty string.
    pub release: String,
    /// True if the job has a `steading/rollout` step. `one_way` is true if that step disables
    /// rollback with `returns: false`.
    pub rolls_out: bool,
    pub one_way: bool,
    /// The value of `environment.deployment`. If false, the job's success does not make a release
    /// live.
    pub deployment: Option<bool>,
}

/// What to do with a planned job.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// Run the job. Holds its spec in the format of [`steading_workflow::StoredSpec`].
    Run(Vec<u8>),
    /// Skip the job because its `if` is false. Holds the reason.
    Skip(String),
    /// Record the job as skipped, although it would run in a full run on a fully equipped farm.
    /// Holds the reason, in a form that [`JobDisposition`] recognizes.
    Exclude(String),
    /// The job would have started, but the reusable workflow call that contains it was cancelled,
    /// or another job in the caller's matrix failed. The job is recorded as cancelled, so that a
    /// retry plans it again.
    Stop(String),
    /// Fail the job without starting it. Holds the reason.
    Fail(String),
    /// A placeholder job that never runs. It holds a concurrency group for a called workflow, whose
    /// job keys start with the placeholder's key.
    Lock,
}

/// Computes the next jobs of a run. The result is deterministic.
///
/// `created` holds the keys whose jobs already exist. `ended` holds the subset for which *all*
/// legs have finished. A job that is skipped or cannot start finishes immediately, so its
/// dependents are included in the same plan.
///
/// # Errors
///
/// Fails if the run would exceed the limit on jobs or on the total size of their specs. This is
/// detected before the excess jobs are built.
pub fn plan(
    submission: &Submission<'_>,
    ended: &BTreeMap<String, Vec<EndedJob>>,
    created: &BTreeSet<String>,
) -> Result<Plan, String> {
    let all_fates = || submission.run.map(|run| run.fates.to_vec()).unwrap_or_default();
    plan_next(submission, ended, created, &mut PlanMemo::default(), all_fates)
}

/// Plans the same jobs as [`plan`], but skips the work that `memo` has recorded in the run's
/// earlier plans. `all_fates` returns the outcomes of all jobs so far, and is called only for the
/// run's last plan.
///
/// # Errors
///
/// Same as [`plan`].
pub fn plan_next<'f>(
    submission: &Submission<'_>,
    ended: &BTreeMap<String, Vec<EndedJob>>,
    created: &BTreeSet<String>,
    memo: &mut PlanMemo,
    all_fates: impl FnOnce() -> Vec<JobDisposition<'f>>,
) -> Result<Plan, String> {
    let mut jobs = Vec::new();
    let shared = RefCell::new(std::mem::take(memo));
    let run_progress = RunProgress { ended, created, memo: &shared };
    let ledger = Rc::new(PlanBudget::new(submission));
    let complete = {
        let mut planner = Planner::new(submission, Rc::clone(&ledger));
        planner.chosen = submission.selection.chosen(submission.pipeline)?;
        planner.leg_filter = Rc::new(
            submission.selection.check_matrix(submission.pipeline, planner.chosen.as_ref())?,
        );
        let WorkflowPlan { complete, results } = plan_pipeline(&planner, run_progress, &mut jobs);
        rollouts::defer_to_rollouts(submission, &results, run_progress, &mut jobs);
        if complete
            && submission.may_exclude_jobs()
            && !submission.cancelled
            && !ledger.needs_run_identity()
        {
            planner.check_requested_jobs_ran(run_progress, &all_fates(), &mut jobs)?;
        }
        complete
    };
    if let Some(why) = ledger.rejection() {
        return Err(why.clone());
    }
    *memo = shared.into_inner();
    let asks_for_run = ledger.needs_run_identity();
    let parts = Rc::into_inner(ledger).map(PlanBudget::into_parts).unwrap_or_default();
    let jobs =
        retry::replaced_jobs::with_successors(jobs, submission.run.map_or(&[], |run| run.replaced));
    Ok(Plan { jobs, parts, complete, needs_run_identity: asks_for_run })
}

/// The jobs that the run has created and finished so far, by run-wide key.
#[derive(Clone, Copy, Debug)]
struct RunProgress<'a> {
    ended: &'a BTreeMap<String, Vec<EndedJob>>,
    created: &'a BTreeSet<String>,
    memo: &'a RefCell<PlanMemo>,
}

/// The result of planning one workflow.
struct WorkflowPlan<'a> {
    /// Whether every job of the workflow has been created or planned.
    complete: bool,
    results: Results<'a>,
}

/// Plans the jobs of one workflow, and the jobs of the workflows that it calls.
fn plan_pipeline<'a>(
    planner: &Planner<'a>,
    run_progress: RunProgress<'_>,
    jobs: &mut Vec<PlannedJob>,
) -> WorkflowPlan<'a> {
    let mut walk = Walk::resume(planner, run_progress);
    let mut complete = true;
    loop {
        let uncreated = walk.next_uncreated(planner, run_progress);
        if uncreated.is_empty() {
            break;
        }
        for at in uncreated {
            if planner.budget.rejection().is_some() {
                return WorkflowPlan { complete: false, results: walk.results };
            }
            let (job, needed) = (&planner.pipeline.jobs[at], walk.is_needed(planner, at));
            if let Some(call) = &job.call {
                let before = jobs.len();
                let called = workflow_call::plan_call(
                    planner,
                    &walk.results,
                    (job, call),
                    needed,
                    run_progress,
                    jobs,
                );
                complete &= called.complete;
                if let Some(result) = called.result {
                    // The call's result is final only if this plan added no jobs to it, because the
                    // plan may still be rejected.
                    walk.end(at, result, called.complete && jobs.len() == before);
                }
                continue;
            }
            let mut legs = plan_job(planner, &walk.results, job);
            for leg in &mut legs {
                leg.needed = needed;
            }
            if let Some(result) = JobResult::without_running(&legs) {
                walk.end(at, result, false);
            }
            planner.budget.add_jobs(legs.len());
            jobs.extend(legs);
        }
    }
    complete &= walk.finish(planner, run_progress);
    let results = walk.results;
    if complete && planner.leg_filter.is_recording.get() {
        let chosen = planner.pipeline.jobs.iter().filter(|job| planner.is_chosen(job));
        planner.note_computed_legs(&results, chosen);
    }
    WorkflowPlan { complete, results }
}

/// Evaluates the concurrency group of the whole run.
///
/// The `github` context must identify the run if the group's expression depends on that identity.
/// Otherwise separate runs would end up in the same group.
///
/// # Errors
///
/// Returns a message with the position of the invalid `concurrency`.
pub fn run_group(submission: &Submission<'_>) -> Result<Option<Group>, String> {
    let Some(wants) = &submission.pipeline.concurrency else { return Ok(None) };
    let planner = Planner::new(submission, Rc::new(PlanBudget::new(submission)));
    let group = planner.group(wants, &planner.contexts(&Value::Null))?;
    // A run of only some jobs does not do the work of a full run, so it must not cancel or replace
    // another run.
    let waiting = |group| Group { cancel_in_progress: false, queue_all: true, ..group };
    Ok(if submission.selection.is_whole() { group } else { group.map(waiting) })
}

/// Evaluates `run-name`. Errors yield `None`, because a bad name must not reject the run.
pub fn run_name(submission: &Submission<'_>) -> Option<String> {
    let text = submission.pipeline.run_name.as_ref()?;
    let planner = Planner::new(submission, Rc::new(PlanBudget::new(submission)));
    Some(planner.value("run-name", text, &planner.contexts(&Value::Null)).ok()?.to_text())
}

/// Plans the legs of a job whose `needs` have finished. Returns at least one leg.
fn plan_job<'a>(planner: &Planner<'a>, results: &Results<'_>, job: &'a Job) -> Vec<PlannedJob> {
    let needs = results.needs_context(&job.needs);
    let contexts = planner.contexts(&needs);
    if let Some(verdict) = condition_verdict(planner, results, job, &contexts) {
        return vec![planner.planned_job(job, verdict)];
    }
    let legs = planner.legs(job, &contexts, &needs);
    let mut legs = legs.unwrap_or_else(|why| vec![planner.planned_job(job, Verdict::Fail(why))]);
    let outlives = outlives_cancel(results, job, &contexts);
    legs.iter_mut().for_each(|leg| leg.outlives_cancel = outlives);
    legs
}

impl PlannedJob {
    /// Approximate memory use in bytes.
    fn bytes(&self) -> usize {
        let labels = self.labels.iter().map(String::len).sum::<usize>();
        let group = self.concurrency.as_ref().map_or(0, |group| group.name.len());
        let verdict = match &self.verdict {
            Verdict::Run(spec) => spec.len(),
            Verdict::Skip(why)
            | Verdict::Exclude(why)
            | Verdict::Stop(why)
            | Verdict::Fail(why) => why.len(),
            Verdict::Lock => 0,
        };
        size_of::<Self>() + self.key.len() + self.name.len() + labels + group + verdict
    }
}

impl Verdict {
    /// The conclusion of a job that ends without running, or `None` if the job is scheduled.
    const fn conclusion(&self) -> Option<Conclusion> {
        match self {
            Self::Run(_) | Self::Lock => None,
            Self::Skip(_) | Self::Exclude(_) => Some(Conclusion::Skipped),
            Self::Stop(_) => Some(Conclusion::Cancelled),
            Self::Fail(_) => Some(Conclusion::Failure),
        }
    }
}
