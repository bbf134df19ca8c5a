//! From a pipeline and the results so far to the jobs to create next.

mod alike;
mod alone;
mod asked;
mod attempt;
mod call;
mod concurrency;
mod containers;
mod dependencies;
mod environment;
mod fate;
mod inputs;
mod labels;
mod ledger;
mod leg;
mod lock;
mod part;
mod planner;
mod progress;
mod refusal;
mod replaced;
mod results;
mod rollouts;
mod walk;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use steading_model::{Conclusion, Digest, Resources, Spot};

use crate::expression::Value;
use crate::job::EndedJob;
use crate::pipeline::{Job, Pipeline};
pub use attempt::{Queued, is_called_by_attempt, needs_new_plan};
pub use dependencies::dependencies;
pub use fate::{Fate, is_meant, is_of, meant, of_any_leg, outermost};
use ledger::Ledger;
pub use part::Part;
use planner::Planner;
use refusal::{outlives_cancel, refusal};
pub use replaced::Replaced;
use results::{JobResult, Results};
pub use walk::Memo;
use walk::{Walk, results_so_far};

/// What was submitted, and all that the planner may know besides results.
#[derive(Clone, Debug)]
pub struct Submission<'a> {
    pub pipeline: &'a Pipeline,
    /// Root `Directory` of the source in the CAS, `HASH/SIZE`.
    pub source: &'a str,
    /// What checkouts make a `.git` of, likewise; empty where there is nothing.
    pub git: &'a str,
    /// The `github` context. An object.
    pub github: &'a serde_json::Value,
    /// The `inputs` context, typed. An object.
    pub inputs: &'a serde_json::Value,
    /// The `vars` context. An object.
    pub vars: &'a serde_json::Value,
    /// The variables of each environment, by its name in lower case.
    pub environment_vars: &'a BTreeMap<String, BTreeMap<String, String>>,
    /// `--env K=V` of the submission: a layer over the pipeline's `env`.
    pub env: &'a [(String, String)],
    /// `None` before it is a run.
    pub run: Option<RunName<'a>>,
    /// How many jobs the run has already.
    pub jobs: usize,
    /// The run is being cancelled: only what says `always()` or `cancelled()` starts.
    pub cancelled: bool,
    pub site: Site<'a>,
    pub part: &'a Part,
}

impl Submission<'_> {
    /// Whether a job may be skipped although its `if` would let it run.
    pub fn leaves_out(&self) -> bool {
        matches!(self.site, Site::Alone(_)) || !self.part.is_whole()
    }
}

/// Which run is planned, as `github` tells expressions that the planner evaluates. Specs do not
/// say it, so that equal jobs of two runs have the same one.
#[derive(Clone, Copy, Debug)]
pub struct RunName<'a> {
    pub id: &'a str,
    /// From 1, one more each time that the run is retried.
    pub attempt: u32,
    /// Who did that last, if not its submitter.
    pub retried_by: Option<&'a str>,
    /// Of a run that was retried, in the order of the keys.
    pub queued: &'a [Queued<'a>],
    /// The fates of all jobs so far, if the submission [leaves some out](Submission::leaves_out).
    /// [`plan_next`] needs only the skipped jobs here.
    pub fates: &'a [Fate<'a>],
    /// The jobs that a retry removed and that have no successor yet, sorted by key.
    pub replaced: &'a [Replaced<'a>],
}

impl<'a> RunName<'a> {
    /// Of a run that has no job of an earlier attempt.
    pub const fn new(id: &'a str, attempt: u32) -> Self {
        Self { id, attempt, retried_by: None, queued: &[], fates: &[], replaced: &[] }
    }
}

/// Where the jobs run.
#[derive(Clone, Copy, Debug, Default)]
pub enum Site<'a> {
    /// The pipeline is only looked at.
    #[default]
    Nowhere,
    /// Beside other runs.
    Farm,
    Alone(&'a Alone),
}

/// A person's machine, where no other run goes on, and no other agent will come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alone {
    /// A job with another environment is left out, and what needs it.
    pub environments: Vec<String>,
    /// So is one that asks for another label.
    pub labels: Vec<String>,
    /// What it has, where that is known. A job that asks for more gets all of it.
    pub resources: Option<Resources>,
}

/// What to create now.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub jobs: Vec<PlannedJob>,
    /// What the specs name: to be stored before them.
    pub parts: BTreeMap<Digest, Arc<[u8]>>,
    /// Every key of the pipeline has its jobs now.
    pub complete: bool,
    /// An expression asked which run it is, and the submission did not say: the plan is none,
    /// and is made again once it does.
    pub asks_for_run: bool,
}

/// One job to create. All its needs have ended.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedJob {
    pub key: String,
    pub leg: u32,
    pub name: String,
    pub labels: Vec<String>,
    pub resources: Resources,
    /// Other jobs need this one.
    pub needed: bool,
    pub fail_fast: bool,
    /// 0 is no bound.
    pub max_parallel: u32,
    pub continue_on_error: bool,
    pub priority: i32,
    pub spot: Option<Spot>,
    /// By when it should have ended, milliseconds from when it could start; 0 is no deadline.
    pub deadline_ms: u64,
    /// How often it is tried again after a failure of its own.
    pub retries: u32,
    /// `None` if the job cannot have side effects.
    pub credentials: Option<crate::credentials::Credentials>,
    pub concurrency: Option<Group>,
    pub deploys: Option<Deploys>,
    /// Its `if` holds in a cancelled run, too.
    pub outlives_cancel: bool,
    pub verdict: Verdict,
}

/// A concurrency group that a run or a job wants to be in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// In lower case: groups whose names differ in case are one.
    pub name: String,
    /// Who goes on is cancelled.
    pub cancel_in_progress: bool,
    /// All who wait stay in line, instead of the newest alone.
    pub queue_all: bool,
}

/// What a job with an environment asks of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deploys {
    /// In lower case.
    pub environment: String,
    /// As `x-steading` names it; empty where it does not.
    pub release: String,
    /// One of its own steps is a rollout; and that says `returns: false`.
    pub rolls_out: bool,
    pub one_way: bool,
    /// `environment.deployment`. If it is false, the job's success makes no release live.
    pub deployment: Option<bool>,
}

/// What to do with a planned job.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// Its spec, as [`crate::StoredSpec`] reads it.
    Run(Vec<u8>),
    /// Its `if` said no, and why.
    Skip(String),
    /// It counts as skipped, though it would run in a whole run on a farm that has all; and why, as [`Fate`] knows it.
    LeaveOut(String),
    /// It would have started, had not another leg of a caller's matrix failed, or its call been cancelled. It counts as cancelled, so a retry plans it.
    Stop(String),
    /// It cannot start, and why.
    Fail(String),
    /// It only takes its concurrency group, for the jobs whose keys begin with its own.
    Lock,
}

/// Plans. `created` holds the keys whose jobs exist already, `ended` of those the
/// ones *all* of whose legs have ended. The same arguments give the same plan everywhere.
///
/// A key that is skipped, or cannot start, has ended at once, so that what needs
/// it is in the same plan.
///
/// # Errors
///
/// The run would have more jobs than any may have, or these be told more than fits into memory.
/// That is known before they are made.
pub fn plan(
    submission: &Submission<'_>,
    ended: &BTreeMap<String, Vec<EndedJob>>,
    created: &BTreeSet<String>,
) -> Result<Plan, String> {
    let all_fates = || submission.run.map(|run| run.fates.to_vec()).unwrap_or_default();
    plan_next(submission, ended, created, &mut Memo::default(), all_fates)
}

/// Plans the same jobs as [`plan`], but skips the work that `memo` has recorded in the run's earlier
/// plans. `all_fates` is called only for the run's last plan.
///
/// # Errors
///
/// As [`plan`].
pub fn plan_next<'f>(
    submission: &Submission<'_>,
    ended: &BTreeMap<String, Vec<EndedJob>>,
    created: &BTreeSet<String>,
    memo: &mut Memo,
    all_fates: impl FnOnce() -> Vec<Fate<'f>>,
) -> Result<Plan, String> {
    let mut jobs = Vec::new();
    let shared = RefCell::new(std::mem::take(memo));
    let so_far = SoFar { ended, created, memo: &shared };
    let ledger = Rc::new(Ledger::new(submission));
    let complete = {
        let mut planner = Planner::new(submission, Rc::clone(&ledger));
        planner.chosen = submission.part.chosen(submission.pipeline)?;
        planner.wanted_legs =
            Rc::new(submission.part.check_matrix(submission.pipeline, planner.chosen.as_ref())?);
        let Planned { complete, results } = plan_pipeline(&planner, so_far, &mut jobs);
        rollouts::defer_to_rollouts(submission, &results, so_far, &mut jobs);
        if complete && submission.leaves_out() && !submission.cancelled && !ledger.asks_for_run() {
            planner.check_has_run(so_far, &all_fates(), &mut jobs)?;
        }
        complete
    };
    if let Some(why) = ledger.refusal() {
        return Err(why.clone());
    }
    *memo = shared.into_inner();
    let asks_for_run = ledger.asks_for_run();
    let parts = Rc::into_inner(ledger).map(Ledger::into_parts).unwrap_or_default();
    let jobs = replaced::with_successors(jobs, submission.run.map_or(&[], |run| run.replaced));
    Ok(Plan { jobs, parts, complete, asks_for_run })
}

/// What the run has come to, by full keys.
#[derive(Clone, Copy, Debug)]
struct SoFar<'a> {
    ended: &'a BTreeMap<String, Vec<EndedJob>>,
    created: &'a BTreeSet<String>,
    memo: &'a RefCell<Memo>,
}

/// How far a workflow is planned.
struct Planned<'a> {
    /// Whether every job of the workflow has been created or planned.
    complete: bool,
    results: Results<'a>,
}

/// Plans the jobs of one workflow, and the jobs of the workflows that it calls.
fn plan_pipeline<'a>(
    planner: &Planner<'a>,
    so_far: SoFar<'_>,
    jobs: &mut Vec<PlannedJob>,
) -> Planned<'a> {
    let mut walk = Walk::resume(planner, so_far);
    let mut complete = true;
    loop {
        let uncreated = walk.next_uncreated(planner, so_far);
        if uncreated.is_empty() {
            break;
        }
        for at in uncreated {
            if planner.ledger.refusal().is_some() {
                return Planned { complete: false, results: walk.results };
            }
            let (job, needed) = (&planner.pipeline.jobs[at], walk.is_needed(planner, at));
            if let Some(call) = &job.call {
                let before = jobs.len();
                let called =
                    call::plan_call(planner, &walk.results, (job, call), needed, so_far, jobs);
                complete &= called.complete;
                if let Some(result) = called.result {
                    // Jobs of this plan do not exist until the plan is accepted.
                    walk.end(at, result, called.complete && jobs.len() == before);
                }
                continue;
            }
            let mut legs = plan_job(planner, &walk.results, job);
            for leg in &mut legs {
                leg.needed = needed;
            }
            if let Some(result) = JobResult::of_decided(&legs) {
                walk.end(at, result, false);
            }
            planner.ledger.add_jobs(legs.len());
            jobs.extend(legs);
        }
    }
    complete &= walk.finish(planner, so_far);
    let results = walk.results;
    if complete && planner.wanted_legs.is_noting.get() {
        let chosen = planner.pipeline.jobs.iter().filter(|job| planner.is_chosen(job));
        planner.note_computed_legs(&results, chosen);
    }
    Planned { complete, results }
}

/// The concurrency group of the whole run. `github` must tell runs apart wherever the
/// pipeline does, or they would share what each means to have for itself.
///
/// # Errors
///
/// What is wrong with `concurrency`, with its place.
pub fn run_group(submission: &Submission<'_>) -> Result<Option<Group>, String> {
    let Some(wants) = &submission.pipeline.concurrency else { return Ok(None) };
    let planner = Planner::new(submission, Rc::new(Ledger::new(submission)));
    let group = planner.group(wants, &planner.contexts(&Value::Null))?;
    // A part does not do the work of a run that it would end, or take the place of.
    let waiting = |group| Group { cancel_in_progress: false, queue_all: true, ..group };
    Ok(if submission.part.is_whole() { group } else { group.map(waiting) })
}

/// What `run-name` comes to. A run is not refused for that.
pub fn run_name(submission: &Submission<'_>) -> Option<String> {
    let text = submission.pipeline.run_name.as_ref()?;
    let planner = Planner::new(submission, Rc::new(Ledger::new(submission)));
    Some(planner.value("run-name", text, &planner.contexts(&Value::Null)).ok()?.to_text())
}

/// The legs of a job whose needs have ended; at least one.
fn plan_job<'a>(planner: &Planner<'a>, results: &Results<'_>, job: &'a Job) -> Vec<PlannedJob> {
    let needs = results.needs_context(&job.needs);
    let contexts = planner.contexts(&needs);
    if let Some(verdict) = refusal(planner, results, job, &contexts) {
        return vec![planner.decided(job, verdict)];
    }
    let legs = planner.legs(job, &contexts, &needs);
    let mut legs = legs.unwrap_or_else(|why| vec![planner.decided(job, Verdict::Fail(why))]);
    let outlives = outlives_cancel(results, job, &contexts);
    legs.iter_mut().for_each(|leg| leg.outlives_cancel = outlives);
    legs
}

impl PlannedJob {
    /// About what it takes, bytes.
    fn bytes(&self) -> usize {
        let labels = self.labels.iter().map(String::len).sum::<usize>();
        let group = self.concurrency.as_ref().map_or(0, |group| group.name.len());
        let verdict = match &self.verdict {
            Verdict::Run(spec) => spec.len(),
            Verdict::Skip(why)
            | Verdict::LeaveOut(why)
            | Verdict::Stop(why)
            | Verdict::Fail(why) => why.len(),
            Verdict::Lock => 0,
        };
        size_of::<Self>() + self.key.len() + self.name.len() + labels + group + verdict
    }
}

impl Verdict {
    /// How a job ends that never runs.
    const fn conclusion(&self) -> Option<Conclusion> {
        match self {
            Self::Run(_) | Self::Lock => None,
            Self::Skip(_) | Self::LeaveOut(_) => Some(Conclusion::Skipped),
            Self::Stop(_) => Some(Conclusion::Cancelled),
            Self::Fail(_) => Some(Conclusion::Failure),
        }
    }
}

#[cfg(test)]
mod tests;
