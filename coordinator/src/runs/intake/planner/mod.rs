//! Plans the next jobs of a run from its submission and the job results so far.
//!
//! Planning expands a workflow's jobs into runnable jobs, as the results that they depend on become
//! available. A *key* is a job's ID in the workflow, which all jobs of a matrix share.
//!
//! The state machine decides when a plan is due, and accepts only a plan for the run's current
//! revision. The planner must answer every due run: if planning fails, it fails the run.

mod history;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use steading_base::blocking;
use steading_core::{Concurrency, NewJob, Proposal, Rejection, Run, State};
use steading_model::limits::{JOBS_PER_PROPOSAL_MAX, NAME_BYTES_MAX, truncate_utf8};
use steading_model::{Conclusion, FailureClass, RequestId, RunId};
use steading_planner::{ExecutionSite, RunInfo};
use steading_raft::{ProposeError, Replica};
use steading_workflow::job::EndedJob;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::runs::intake::documents::{
    DocumentError, Documents, ParsedSubmission, ProjectDocuments,
};
use crate::runs::intake::submission::RUN_ID_PLACEHOLDER;
use crate::util::blocking::at_low_priority;
use crate::util::controller::{Controller, Next, Scope};
use history::{Histories, History};
use rows::{concurrency, fail_if_too_large, new_job, no_spec, outcome, spec_bytes};

/// Maximum number of concurrent plans. Each runs on its own low-priority thread, so a large plan
/// does not block small ones.
const CONCURRENT_PLANS: usize = 16;
/// Delay before retrying when the Raft proposal queue is full.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Delay before retrying a plan while the store is unavailable. After `STORE_OUTAGE_MAX`, the run
/// fails.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);
const STORE_OUTAGE_MAX: Duration = Duration::from_secs(600);
/// The key (workflow job ID) of the synthetic job that reports a planning failure.
const PLAN_FAILURE_KEY: &str = "plan";

/// The result of one plan: the new jobs, and whether the run is now completely planned.
#[derive(Debug)]
pub(crate) struct Planned {
    pub(crate) jobs: Vec<NewJob>,
    pub(crate) complete: bool,
}

/// A run's finished jobs and the keys of all jobs created so far, at one version of the state.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) ended: BTreeMap<String, Vec<EndedJob>>,
    pub(crate) created: BTreeSet<String>,
}

/// Plans the runs that are due, while this coordinator is the leader.
#[derive(Debug)]
pub(crate) struct Planner {
    replica: Replica,
    documents: Arc<Documents>,
    /// The runs that need a plan. Bounded by the number of open runs.
    due: Mutex<BTreeSet<RunId>>,
    wake: Notify,
    histories: Arc<Histories>,
}

/// Runs the plans that [`Planner::due`] has queued, each in its own task.
#[derive(Debug)]
pub(crate) struct PlanQueue {
    planner: Arc<Planner>,
    /// Each task returns its run, and whether planning has settled.
    plans: JoinSet<(RunId, bool)>,
    running: BTreeSet<RunId>,
    /// Runs that are waiting for a retry. Bounded by the number of open runs.
    later: JoinSet<RunId>,
    failing_since: BTreeMap<RunId, Instant>,
    /// The failure of a planning task, which stops the coordinator.
    fatal: Option<anyhow::Error>,
}

impl PlanQueue {
    pub(crate) fn new(planner: Arc<Planner>) -> Self {
        Self {
            planner,
            plans: JoinSet::new(),
            running: BTreeSet::new(),
            later: JoinSet::new(),
            failing_since: BTreeMap::new(),
            fatal: None,
        }
    }
}

impl Controller for PlanQueue {
    const NAME: &'static str = "planner";
    /// Only a leader queues runs. If the queue ended with the term, it could take a run that was
    /// queued for the next term and then drop it.
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        if let Some(error) = self.fatal.take() {
            return Ok(Next::StopCoordinator(error.context("cannot plan a run")));
        }
        // Plan each run only once at a time. A run that becomes due again stays queued.
        while self.plans.len() < CONCURRENT_PLANS
            && let Some(run) = self.planner.take_due(&self.running)
        {
            self.running.insert(run);
            let planner = Arc::clone(&self.planner);
            let may_retry =
                self.failing_since.get(&run).is_none_or(|since| since.elapsed() < STORE_OUTAGE_MAX);
            self.plans
                .spawn(async move { (run, planner.plan_until_settled(run, may_retry).await) });
        }
        Ok(Next::WhenWoken)
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.planner.wake.notified() => (),
            Some(ended) = self.plans.join_next() => match ended {
                Ok((run, true)) => {
                    self.running.remove(&run);
                    self.failing_since.remove(&run);
                }
                Ok((run, false)) => {
                    self.running.remove(&run);
                    self.failing_since.entry(run).or_insert_with(Instant::now);
                    self.later.spawn(async move {
                        tokio::time::sleep(STORE_RETRY_DELAY).await;
                        run
                    });
                }
                Err(error) => self.fatal = Some(error.into()),
            },
            Some(Ok(run)) = self.later.join_next() => self.planner.due(run),
        }
    }
}

impl Planner {
    pub(crate) fn new(replica: Replica, documents: Arc<Documents>) -> Self {
        Self {
            replica,
            documents,
            due: Mutex::default(),
            wake: Notify::new(),
            histories: Arc::default(),
        }
    }

    /// Queues the run for planning.
    pub(crate) fn due(&self, run: RunId) {
        self.due.lock().insert(run);
        self.wake.notify_one();
    }

    /// Discards all queued work and cached histories when this coordinator stops leading.
    pub(crate) fn forget(&self) {
        self.due.lock().clear();
        self.histories.clear();
    }

    /// Plans the run until no plan is due. Returns false if the store is unavailable. Without
    /// `may_retry`, an unavailable store fails the run instead.
    async fn plan_until_settled(&self, run: RunId, may_retry: bool) -> bool {
        loop {
            let state = self.replica.view();
            let Some(row) = state.run(run).filter(|row| row.is_plan_due()) else {
                return true;
            };
            let (revision, seen, before) = (row.revision, row.needed_ended, row.needed_planned);
            let Some(planned) = self.plan(&state, run, may_retry).await else { return false };
            match self.extend(run, revision, before, seen, planned).await {
                // The plan was accepted or the run has a newer revision. Check again whether a plan
                // is due.
                Ok(()) | Err(ProposeError::Rejected(Rejection::PlanRevision { .. })) => (),
                Err(ProposeError::Rejected(
                    Rejection::RunEnded | Rejection::RunUnknown | Rejection::PlanComplete,
                )) => return true,
                Err(error @ (ProposeError::Rejected(_) | ProposeError::TooLarge(_))) => {
                    tracing::warn!(%run, %error, "a run's plan was rejected");
                    if !self.fail_run(run, before, seen, &error.to_string()).await {
                        return true;
                    }
                }
                Err(ProposeError::Busy) => tokio::time::sleep(BUSY_RETRY_DELAY).await,
                // The plan remains due, so the next leader makes it.
                Err(error) => {
                    tracing::warn!(%run, %error, "cannot propose a run's plan");
                    return true;
                }
            }
        }
    }

    /// Fails a run whose plan was rejected, by adding a job that reports the reason. If that job is
    /// rejected too, fails the run without it. Returns false if neither works.
    async fn fail_run(&self, run: RunId, before: u32, seen: u32, why: &str) -> bool {
        // An empty, incomplete plan makes the run fail when its last job ends.
        let nothing = Planned { jobs: Vec::new(), complete: false };
        let mut refused = Ok(());
        for planned in [failed_plan(why), nothing] {
            let Some(revision) = self.replica.view().run(run).map(|run| run.revision) else {
                return true;
            };
            refused = self.extend(run, revision, before, seen, planned).await;
            if !matches!(refused, Err(ProposeError::Rejected(_))) {
                break;
            }
        }
        if refused == Err(ProposeError::Busy) {
            tokio::time::sleep(BUSY_RETRY_DELAY).await;
            return true;
        }
        if let Err(error) = &refused {
            tracing::error!(%run, %error, "cannot record that planning a run failed");
        }
        refused.is_ok()
    }

    async fn plan(&self, state: &Arc<State>, run: RunId, may_retry: bool) -> Option<Planned> {
        let (documents, state) = (Arc::clone(&self.documents), Arc::clone(state));
        let histories = Arc::clone(&self.histories);
        let planned = blocking(move || {
            let (row, mut history) = (state.run(run)?, histories.take(run));
            let planned =
                plan_run(&documents.of(row.definition.space()), &state, row, &mut history);
            if planned.as_ref().is_ok_and(|it| !it.complete) {
                histories.keep(run, history);
            }
            Some(planned)
        });
        Some(match planned.await {
            Ok(Some(Ok(planned))) => planned,
            Ok(None) => failed_plan("the run no longer exists"),
            Ok(Some(Err(error))) if may_retry && error.is_transient() => {
                tracing::warn!(%run, %error, "cannot plan a run yet, will retry");
                return None;
            }
            Ok(Some(Err(error))) => {
                tracing::error!(%run, %error, "cannot plan a run");
                failed_plan(&error.to_string())
            }
            Err(error) => {
                tracing::error!(%run, %error, "the planner failed");
                failed_plan("internal error in the planner; see the coordinator's log")
            }
        })
    }

    /// Proposes a plan. A large plan is split into chunks, without splitting a matrix. Only the
    /// last chunk records `seen`, which marks the plan as done, so planning is repeated if the
    /// leader crashes between chunks.
    async fn extend(
        &self,
        run: RunId,
        mut revision: u32,
        before: u32,
        seen: u32,
        planned: Planned,
    ) -> Result<(), ProposeError> {
        let mut chunks = chunk_by_key(planned.jobs, JOBS_PER_PROPOSAL_MAX);
        let last = chunks.pop().unwrap_or_default();
        for jobs in chunks {
            self.replica
                .propose(Proposal::ExtendRun { run, revision, seen: before, jobs, complete: false })
                .await?;
            revision += 1;
        }
        let complete = planned.complete;
        self.replica
            .propose(Proposal::ExtendRun { run, revision, seen, jobs: last, complete })
            .await?;
        Ok(())
    }

    fn take_due(&self, running: &BTreeSet<RunId>) -> Option<RunId> {
        let mut due = self.due.lock();
        let run = due.iter().find(|run| !running.contains(run)).copied()?;
        due.take(&run)
    }
}

/// Plans a run's next jobs from this state snapshot. Blocks.
fn plan_run(
    documents: &ProjectDocuments,
    state: &State,
    run: &Run,
    history: &mut History,
) -> Result<Planned, DocumentError> {
    let parsed = documents.submission(&run.definition.submission)?;
    history.update(documents, state, run)?;
    let (id, queued) = (run.id.counter().to_string(), crate::runs::retry::queued(state, run));
    let submission = submission(&parsed, documents.all().site());
    let fates = if submission.may_exclude_jobs() { history.skipped(state) } else { Vec::new() };
    let replaced = crate::runs::retry::replaced(state, run);
    let retried_by = run.retried_by.as_ref().map(|it| state.actor_of(it));
    let submission = steading_planner::Submission {
        run: Some(RunInfo {
            queued: &queued,
            fates: &fates,
            replaced: &replaced,
            retried_by,
            ..RunInfo::new(&id, run.retries + 1)
        }),
        jobs: run.counts.total as usize,
        cancelled: run.cancel.is_some(),
        ..submission
    };
    plan_with(
        documents,
        &submission,
        || history.plan(&submission, state, run.id),
        Deploying::RequestsApproval(&parsed),
        identity,
    )
}

/// Plans a submission's first jobs, before it is admitted as a run. Blocks.
pub(crate) fn first_plan(
    documents: &ProjectDocuments,
    parsed: &ParsedSubmission,
) -> Result<Planned, DocumentError> {
    plan(
        documents,
        &submission(parsed, documents.all().site()),
        &Results::default(),
        Deploying::RequestsApproval(parsed),
        identity,
    )
}

/// How to handle jobs that have an `environment`.
#[derive(Clone, Copy)]
pub(super) enum Deploying<'a> {
    RequestsApproval(&'a ParsedSubmission),
    /// A job that a runner bridge took from a forge's own CI system. The forge enforces its own
    /// environment rules and secrets, and the farm applies none.
    HandledByForge,
}

/// Plans from the given results. `finish` can modify each job specification before it is stored.
pub(super) fn plan(
    documents: &ProjectDocuments,
    submission: &steading_planner::Submission<'_>,
    results: &Results,
    deploys: Deploying<'_>,
    finish: impl Fn(Bytes) -> Bytes,
) -> Result<Planned, DocumentError> {
    let plan = || steading_planner::plan(submission, &results.ended, &results.created);
    plan_with(documents, submission, plan, deploys, finish)
}

/// Calls `plan`, stores the job specifications and converts the planned jobs to rows. Blocks.
fn plan_with(
    documents: &ProjectDocuments,
    submission: &steading_planner::Submission<'_>,
    plan: impl FnOnce() -> Result<steading_planner::Plan, String> + Send,
    deploys: Deploying<'_>,
    finish: impl Fn(Bytes) -> Bytes,
) -> Result<Planned, DocumentError> {
    // `stead run` plans at normal priority, because there are no other users' requests to protect.
    let is_alone = matches!(submission.site, ExecutionSite::LocalMachine(_));
    let plan = if is_alone { plan() } else { at_low_priority(plan) };
    let mut plan = plan.map_err(DocumentError::Plan)?;
    if plan.needs_run_identity {
        // The workflow uses the run's ID, which exists only after admission. Defer the first plan
        // until then.
        return Ok(Planned { jobs: Vec::new(), complete: false });
    }
    // Store the parts before the specifications that refer to them.
    documents.put_many(plan.parts.values().map(|part| &**part))?;
    let specs: Vec<_> = plan.jobs.iter_mut().map(|job| spec_bytes(job).map(&finish)).collect();
    let digests = documents.put_many(specs.iter().flatten().map(Bytes::as_ref))?;
    let mut digests = digests.into_iter();
    let mut jobs = Vec::with_capacity(plan.jobs.len());
    let is_alone = matches!(submission.site, ExecutionSite::LocalMachine(_));
    for (mut job, spec) in plan.jobs.into_iter().zip(specs) {
        let digest = spec.as_ref().and_then(|_| digests.next());
        if let (Some(digest), Some(bytes)) = (digest, spec) {
            documents.cache_spec(digest, bytes);
        }
        if let (Some(credentials), Deploying::RequestsApproval(parsed)) =
            (&mut job.credentials, deploys)
        {
            // A job that uses credentials may have side effects. The scheduler can check only the
            // project's secrets, so if the submission brings its own, assume that every job uses
            // credentials.
            credentials.always |= !parsed.submission.secrets.is_empty();
        }
        let deploy = match (job.deploys.take(), deploys) {
            (Some(it), Deploying::RequestsApproval(parsed)) => {
                Some(parsed.submission.deploy(it, is_alone))
            }
            _ => None,
        };
        let goes_back = matches!(deploys, Deploying::RequestsApproval(it) if it.submission.order.as_ref().is_some_and(|it| it.rollback));
        jobs.push(NewJob {
            deploy,
            is_rollback: goes_back,
            ..fail_if_too_large(new_job(job, digest))
        });
    }
    Ok(Planned { jobs, complete: plan.complete })
}

/// Evaluates the run's concurrency group for one attempt.
///
/// The request ID stands in for the run ID, which does not exist yet at admission. Expressions only
/// use it to distinguish runs.
pub(crate) fn run_concurrency(
    parsed: &ParsedSubmission,
    request: &RequestId,
    (attempt, retried_by): (u32, Option<&str>),
) -> Result<Option<Concurrency>, String> {
    let submission = steading_planner::Submission {
        run: Some(RunInfo { retried_by, ..RunInfo::new(request.as_str(), attempt) }),
        ..submission(parsed, ExecutionSite::CheckOnly)
    };
    Ok(steading_planner::run_group(&submission)?.map(concurrency))
}

/// Evaluates `run-name` as a single line, with [`RUN_ID_PLACEHOLDER`] for the run's ID. Empty if
/// the workflow has no `run-name`.
pub(crate) fn run_name(parsed: &ParsedSubmission) -> String {
    let run = Some(RunInfo::new(RUN_ID_PLACEHOLDER, 1));
    let submission =
        steading_planner::Submission { run, ..submission(parsed, ExecutionSite::CheckOnly) };
    let name = steading_planner::run_name(&submission).unwrap_or_default();
    truncate_utf8(&Vec::from_iter(name.split_whitespace()).join(" "), NAME_BYTES_MAX).to_owned()
}

/// The planner's input for a submission that has not been admitted yet.
pub(super) fn submission<'a>(
    parsed: &'a ParsedSubmission,
    site: ExecutionSite<'a>,
) -> steading_planner::Submission<'a> {
    steading_planner::Submission {
        pipeline: &parsed.pipeline,
        source: &parsed.submission.source,
        git: &parsed.submission.git,
        github: &parsed.github,
        inputs: &parsed.inputs,
        vars: &parsed.vars,
        environment_vars: &parsed.submission.environment_vars,
        env: &parsed.env,
        run: None,
        jobs: 0,
        cancelled: false,
        site,
        selection: &parsed.submission.part,
    }
}

/// A final plan with one failed job that reports why planning failed.
fn failed_plan(why: &str) -> Planned {
    let why = format!("cannot plan the remaining jobs: {why}");
    let job = NewJob {
        // An index beyond any matrix, so that it cannot collide with a workflow's own job named
        // `plan`.
        leg: steading_model::limits::MATRIX_LEGS_MAX as u32,
        decided: Some(outcome(Conclusion::Failure, Some(FailureClass::Config), why)),
        ..NewJob::standalone(PLAN_FAILURE_KEY, no_spec())
    };
    Planned { jobs: vec![job], complete: true }
}

/// Splits jobs into chunks of at most `max`, keeping the jobs of one matrix (the same key)
/// together.
pub(crate) fn chunk_by_key(jobs: Vec<NewJob>, max: usize) -> Vec<Vec<NewJob>> {
    let mut chunks: Vec<Vec<NewJob>> = Vec::new();
    let mut rest = jobs.into_iter().peekable();
    while let Some(first) = rest.next() {
        let mut key = vec![first];
        while let Some(leg) = rest.next_if(|next| next.key == key[0].key) {
            key.push(leg);
        }
        match chunks.last_mut() {
            Some(chunk) if chunk.len() + key.len() <= max => chunk.extend(key),
            _ => chunks.push(key),
        }
    }
    chunks
}
