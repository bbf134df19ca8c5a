//! The `Pipelines` gRPC service, with which clients submit, watch, cancel, retry and delete runs,
//! and read their logs.

mod fetch_workflow;
mod read_log;
mod submit;
mod watch_run;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use steading_core::{Job, Proposal, Rejection, Request as Identified, Run, State};
use steading_model::{Digest, DigestFunction, JobId, Right, RunId, Space, Work};
use steading_proto::v1;
use steading_proto::v1::pipelines_server::Pipelines;
use steading_raft::{ProposeError, Replica};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::explain::{self, WaitExplainer};
use super::{ResponseStream, RpcResult, convert};
use crate::auth::access::{self, RunPermit};
use crate::auth::{self, Caller};
use crate::cluster::forward::HOP;
use crate::forge::events::event_of;
use crate::logs::line_reader::LineReader;
use crate::logs::live::Logs;
use crate::runs::intake::documents::{Documents, ParsedSubmission, SubmissionSummary};
use crate::runs::intake::{planner, trust};
use crate::runs::prices::Prices;
use crate::runs::retry::{self, keys_that_failed, keys_to_plan_again, of_unknown_attempt};
use crate::scheduler::progress::Progress;
use crate::scheduler::progress::mirror::ProgressMirror;
use crate::scheduler::progress::run_watch::RunWatch;
use crate::scheduler::sessions::Sessions;
use crate::storage::run_deletion::Deleter;
use crate::util::blocking::blocking;
use crate::util::disk_monitor::Disk;
use crate::util::leadership::{LEADER_WAIT, Leadership};

/// Runs per page if the request gives no page size.
const PAGE_SIZE_DEFAULT: u32 = 50;
/// Maximum number of runs per page.
const PAGE_SIZE_MAX: u32 = 1_000;
/// Number of submissions read concurrently for one page of runs.
const CONCURRENT_SUBMISSION_READS: usize = 32;
/// Maximum number of job names in a retry response.
const REPEATED_NAMES_MAX: usize = 5;
/// Maximum length of a cancellation reason, in bytes.
const REASON_BYTES_MAX: usize = 1_000;

#[derive(Clone, Debug)]
pub(crate) struct PipelinesService {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) documents: Arc<Documents>,
    pub(crate) logs: Arc<Logs>,
    pub(crate) lines: LineReader,
    pub(crate) deleter: Deleter,
    pub(crate) progress: Arc<Progress>,
    pub(crate) watch: Arc<RunWatch>,
    pub(crate) waits: WaitExplainer,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) mirror: ProgressMirror,
    pub(crate) sources_are_local: bool,
    pub(crate) disk: Disk,
    pub(crate) prices: Arc<Prices>,
    /// Tracks the tasks that serve streaming calls.
    pub(crate) tasks: TaskTracker,
    /// Ends all streaming calls at shutdown.
    pub(crate) stop: CancellationToken,
}

impl Pipelines for PipelinesService {
    type WatchRunStream = ResponseStream<v1::WatchRunEvent>;
    type ReadLogStream = ResponseStream<v1::LogChunk>;

    #[tracing::instrument(name = "run.submit", skip_all, fields(run))]
    async fn submit(&self, request: Request<v1::SubmitRequest>) -> RpcResult<v1::SubmitResponse> {
        let caller = auth::caller(&request)?;
        self.disk.check()?;
        let answer = self.admit(&caller, request.into_inner()).await?;
        tracing::Span::current().record("run", answer.run_id);
        Ok(Response::new(answer))
    }

    async fn fetch_workflow(
        &self,
        request: Request<v1::FetchWorkflowRequest>,
    ) -> RpcResult<v1::FetchWorkflowResponse> {
        let caller = auth::caller(&request)?;
        self.relay_workflow_fetch(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn get_run(&self, request: Request<v1::GetRunRequest>) -> RpcResult<v1::Run> {
        let caller = auth::caller(&request)?;
        let id = RunId::from_counter(request.into_inner().run_id);
        let state = self.current().await?;
        let (row, _) = access::run(&state, &caller, id, Right::Read)?;
        Ok(Response::new(self.with_jobs(&state, row).await))
    }

    async fn list_runs(
        &self,
        request: Request<v1::ListRunsRequest>,
    ) -> RpcResult<v1::ListRunsResponse> {
        let caller = auth::caller(&request)?;
        let request = request.into_inner();
        let state = self.current().await?;
        let (rows, next_page_token) = page(&state, &caller, &request)?;
        let submissions: Vec<_> = rows.iter().map(|row| (row.id, submission(row))).collect();
        let facts = submissions.into_iter().map(|(run, digest)| self.facts(run, digest));
        let facts: Vec<_> =
            stream::iter(facts).buffered(CONCURRENT_SUBMISSION_READS).collect().await;
        let runs =
            rows.into_iter().zip(facts).map(|(row, facts)| convert::run(&state, row, &facts));
        let runs = runs.collect();
        Ok(Response::new(v1::ListRunsResponse { runs, next_page_token }))
    }

    async fn watch_run(
        &self,
        request: Request<v1::WatchRunRequest>,
    ) -> RpcResult<Self::WatchRunStream> {
        let caller = auth::caller(&request)?;
        // The caller is a follower that needs progress and wait reasons, which only the leader has.
        if request.metadata().contains_key(HOP) {
            self.leadership.term()?;
        }
        let request = request.into_inner();
        let run = RunId::from_counter(request.run_id);
        let changes = self.watch.subscribe(run);
        let state = self.state_for_watch(&caller, run, request.token).await?;
        let (row, permit) = access::run(&state, &caller, run, Right::Read)?;
        let facts = self.facts(run, submission(row)).await;
        let watcher = watch_run::Watcher {
            replica: self.replica.clone(),
            progress: Arc::clone(&self.progress),
            changes,
            run,
            token: request.token,
            last_sent: None,
            progress_seen: 0,
            mirrored: self.mirror.of(run),
            mirrored_seen: 0,
            facts,
            waits: self.waits.clone(),
            waiting: BTreeMap::new(),
            waits_due: watch_run::first_wait_update(),
        };
        let alone = self.leadership.clone().wait_until_leaderless();
        let events = watcher.stream(&self.tasks, alone, self.stop.clone());
        Ok(Response::new(Box::pin(permit.guard_stream(self.replica.clone(), events))))
    }

    #[tracing::instrument(name = "run.cancel", skip_all, fields(run = request.get_ref().run_id))]
    async fn cancel_run(
        &self,
        request: Request<v1::CancelRunRequest>,
    ) -> RpcResult<v1::CancelRunResponse> {
        let caller = auth::caller(&request)?;
        let v1::CancelRunRequest { run_id, request_id, reason, force } = request.into_inner();
        convert::check_len("`reason`", reason.len(), REASON_BYTES_MAX)?;
        let run = RunId::from_counter(run_id);
        let state = self.current().await?;
        let (row, permit) = access::run(&state, &caller, run, Right::Run)?;
        // If the request has no ID, one is derived from the run's retry count. The run can
        // therefore be cancelled again after each retry.
        let verb = if force { "force-cancel" } else { "cancel" };
        let request = idempotent_request(verb, &request_id, row, &permit)?;
        let proposal = match force {
            true => Proposal::ForceCancel { run, request, reason },
            false => Proposal::CancelRun { run, request, reason },
        };
        self.replica.propose(proposal).await?;
        Ok(Response::new(v1::CancelRunResponse {}))
    }

    async fn delete_run(
        &self,
        request: Request<v1::DeleteRunRequest>,
    ) -> RpcResult<v1::DeleteRunResponse> {
        let caller = auth::caller(&request)?;
        let run = RunId::from_counter(request.get_ref().run_id);
        Box::pin(self.deleter.delete(&caller, run)).await?;
        Ok(Response::new(v1::DeleteRunResponse {}))
    }

    async fn explain_job(
        &self,
        request: Request<v1::ExplainJobRequest>,
    ) -> RpcResult<v1::ExplainJobResponse> {
        let caller = auth::caller(&request)?;
        let v1::ExplainJobRequest { run_id, job } = request.into_inner();
        let run = RunId::from_counter(run_id);
        let state = self.current().await?;
        let submission = submission(access::run(&state, &caller, run, Right::Read)?.0);
        let parsed = self.parsed(submission).await;
        if let Err(error) = &parsed {
            tracing::warn!(%run, %error, "cannot read a submission");
        }
        let jobs = explain::explain(&state, &self.waits, run, parsed.as_deref().ok(), &job);
        if jobs.is_empty() && !job.is_empty() {
            return Err(Status::not_found(format!("`{run}` has no job `{job}`")));
        }
        Ok(Response::new(v1::ExplainJobResponse { jobs }))
    }

    #[tracing::instrument(name = "run.retry", skip_all, fields(run = request.get_ref().run_id))]
    async fn retry_run(
        &self,
        request: Request<v1::RetryRunRequest>,
    ) -> RpcResult<v1::RetryRunResponse> {
        let caller = auth::caller(&request)?;
        let v1::RetryRunRequest { run_id, request_id, redeploy } = request.into_inner();
        let run = RunId::from_counter(run_id);
        let state = self.current().await?;
        let (row, permit) = access::run(&state, &caller, run, Right::Run)?;
        if let Some((event, true)) = event_of(&row.definition) {
            let why = format!(
                "cannot retry a source fetch job directly: run `stead approve {event} --project \
                 {}` to retry its event",
                permit.name()
            );
            return Err(Status::failed_precondition(why));
        }
        // If the request has no ID, one is derived from the run's retry count. The run can
        // therefore be retried again each time it ends.
        let request = idempotent_request("retry", &request_id, row, &permit)?;
        let parsed = self.parsed(submission(row)).await?;
        let is_vouched = row.definition.tenancy.as_ref().is_some_and(|it| it.vouched);
        let vouched_in = state.project(permit.name()).filter(|_| is_vouched);
        if let Some(why) =
            vouched_in.and_then(|it| trust::revocation_reason(&state, it, &parsed.submission))
        {
            let why = format!("cannot retry this verified run because {why}: submit a new run");
            return Err(Status::failed_precondition(why));
        }
        let keys = state.jobs_of(run).map(|job| job.definition.key.as_str());
        let needs = steading_planner::dependencies(&parsed.pipeline, keys);
        let needs: Vec<(&str, Vec<&str>)> = needs
            .iter()
            .map(|(key, needs)| (key.as_str(), needs.iter().map(String::as_str).collect()))
            .collect();
        let mut again = keys_to_plan_again(&needs, &state, row);
        let failed = keys_that_failed(&state, row)
            .filter(|key| steading_planner::needs_new_plan(&parsed.pipeline, key));
        again.extend(failed.map(str::to_owned));
        again.sort();
        again.dedup();
        let is_unsure = |key: &&str| {
            again.binary_search_by(|it| it.as_str().cmp(key)).is_err()
                && steading_planner::call_depends_on_attempt(&parsed.pipeline, key)
        };
        if let Some(key) = of_unknown_attempt(&state, row).find(is_unsure) {
            return Err(Status::failed_precondition(format!(
                "cannot retry: the reusable workflow call `{key}` uses `run_attempt`, but its \
                 original value was not recorded (the job ids are too long, or the run was \
                 submitted to release 0.1.0); start a new run"
            )));
        }
        // If the run is in progress, this request may be a duplicate of the one that restarted it.
        // Leave that check to the state machine.
        let repeated = retry::repeated(&state, row, if row.has_ended() { &again } else { &[] });
        if !redeploy
            && let Some((job, to)) = retry::unexpected_deploy(&needs, &state, row, &repeated)
        {
            return Err(Status::failed_precondition(format!(
                "a retry would re-run `{}`, which already deployed to environment `{to}` and \
                 does not depend on a failed job; nothing was changed\n  hint: run `stead retry \
                 {run} --redeploy` to deploy again",
                job.definition.name
            )));
        }
        let names = repeated.iter().take(REPEATED_NAMES_MAX).map(|it| it.definition.name.clone());
        let answer = v1::RetryRunResponse {
            repeated: u32::try_from(repeated.len()).unwrap_or(u32::MAX),
            repeated_names: names.collect(),
        };
        let first = &row.definition.request;
        let by = Some(&request.principal).filter(|it| **it != first.principal);
        let next = (row.retries + 2, by.map(|it| state.actor_of(it)));
        let concurrency = planner::run_concurrency(&parsed, &first.id, next);
        let concurrency = Some(concurrency.map_err(Status::failed_precondition)?)
            .filter(|it| *it != row.definition.concurrency);
        let revision = row.revision;
        match self
            .replica
            .propose(Proposal::RetryRun { run, request, revision, again, concurrency })
            .await
        {
            Err(ProposeError::Rejected(Rejection::RunInProgress)) => {
                let why = format!(
                    "the run is still in progress: wait for it to finish or cancel it; run \
                     `stead explain {run}` to see what it is waiting for"
                );
                return Err(Status::failed_precondition(why));
            }
            retried => retried?,
        };
        Ok(Response::new(answer))
    }

    async fn read_log(
        &self,
        request: Request<v1::ReadLogRequest>,
    ) -> RpcResult<Self::ReadLogStream> {
        let caller = auth::caller(&request)?;
        let request = request.into_inner();
        // Agents send their logs to the leader, so only the leader can serve them.
        let term = self.leadership.term()?;
        let run = RunId::from_counter(request.run_id);
        let state = self.current().await?;
        let (row, permit) = access::run(&state, &caller, run, Right::Read)?;
        let reader = read_log::LogReader::new(
            self.replica.clone(),
            self.documents.of(row.definition.space()),
            Arc::clone(&self.logs),
            self.watch.subscribe(run),
            request,
        )?;
        let chunks = reader.stream(&self.tasks, term, self.stop.clone());
        Ok(Response::new(Box::pin(permit.guard_stream(self.replica.clone(), chunks))))
    }

    async fn get_attempt(&self, request: Request<v1::GetAttemptRequest>) -> RpcResult<v1::Attempt> {
        let (caller, state) = (auth::caller(&request)?, self.current().await?);
        let (row, job, work) = attempt(&state, &caller, request.get_ref())?;
        let mut job = [convert::job(&state, job, &self.progress)];
        self.waits.fill(&state, &mut job);
        let streams = self.lines.streams(&state, row.id, work).await?;
        Ok(Response::new(v1::Attempt {
            run: Some(convert::run(&state, row, &*self.facts(row.id, submission(row)).await)),
            job: job.into_iter().next(),
            attempt: work.attempt,
            succeeded: state
                .earlier_attempts(work.job)
                .any(|(number, it)| number == u64::from(work.attempt) && it.has_succeeded()),
            result: self.lines.result(&state, row.id, work).await?,
            streams: streams.into_iter().map(|(stream, it)| (stream, it.len)).collect(),
        }))
    }

    async fn read_lines(&self, request: Request<v1::ReadLinesRequest>) -> RpcResult<v1::Lines> {
        let (caller, state, wanted) =
            (auth::caller(&request)?, self.current().await?, request.into_inner());
        let (row, _, work) = attempt(&state, &caller, &wanted.attempt.unwrap_or_default())?;
        self.lines.read(&state, (row.id, work), wanted).await.map(Response::new)
    }

    async fn list_artifacts(
        &self,
        request: Request<v1::ListArtifactsRequest>,
    ) -> RpcResult<v1::ListArtifactsResponse> {
        let caller = auth::caller(&request)?;
        let run = RunId::from_counter(request.into_inner().run_id);
        let state = self.current().await?;
        let row = access::run(&state, &caller, run, Right::Read)?.0.clone();
        let mut listed = convert::artifacts(&state, run);
        if !listed.artifacts.is_empty() {
            let front = self.documents.front().clone();
            let evicted =
                move || crate::storage::local_eviction::evicted_artifacts(&front, &state, &row);
            listed.evicted = blocking(evicted).await?;
            listed.artifacts.retain(|it| !listed.evicted.contains(&it.name));
        }
        Ok(Response::new(listed))
    }
}

impl PipelinesService {
    pub(super) async fn with_jobs(&self, state: &State, row: &Run) -> v1::Run {
        let mut run = convert::run(state, row, &*self.facts(row.id, submission(row)).await);
        run.jobs =
            state.jobs_of(row.id).map(|job| convert::job(state, job, &self.progress)).collect();
        self.waits.fill(state, &mut run.jobs);
        run
    }

    async fn parsed(
        &self,
        (space, submission): (Space, Digest),
    ) -> Result<Arc<ParsedSubmission>, Status> {
        let documents = self.documents.of(space);
        Ok(blocking(move || documents.submission(&submission)).await??)
    }

    /// Returns a state that includes every change acknowledged before the call.
    pub(super) async fn current(&self) -> Result<Arc<State>, Status> {
        match self.replica.read_barrier().await {
            Ok(()) => Ok(self.replica.view()),
            Err(ProposeError::NotLeader) => Err(self.leadership.not_leader_error()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the state from which to start a watch. A follower waits up to `LEADER_WAIT` until it
    /// has the run and has caught up with the client's `token`.
    async fn state_for_watch(
        &self,
        caller: &Caller,
        run: RunId,
        token: u64,
    ) -> Result<Arc<State>, Status> {
        if self.leadership.term().is_ok() {
            return self.current().await;
        }
        let mut changes = self.replica.changes();
        let known = async {
            loop {
                let state = self.replica.view();
                if state.version() >= token && access::run(&state, caller, run, Right::Read).is_ok()
                {
                    return state;
                }
                if changes.changed().await.is_err() {
                    return state;
                }
            }
        };
        // Redirect to the leader on timeout, because only the leader can confirm that a run does
        // not exist.
        tokio::time::timeout(LEADER_WAIT, known)
            .await
            .map_err(|_| self.leadership.not_leader_error())
    }

    /// Loads the run's display details from its submission. If the submission is lost, returns
    /// empty details so that the run can still be viewed.
    async fn facts(&self, run: RunId, (space, digest): (Space, Digest)) -> Arc<SubmissionSummary> {
        let documents = self.documents.of(space);
        if let Some(facts) = documents.cached_facts(&digest) {
            return facts;
        }
        match blocking(move || documents.facts(&digest)).await {
            Ok(Ok(facts)) => facts,
            Ok(Err(error)) => {
                tracing::warn!(%run, %error, "cannot read a submission");
                Arc::default()
            }
            Err(_) => Arc::default(),
        }
    }
}

fn attempt<'a>(
    state: &'a State,
    caller: &Caller,
    wanted: &v1::GetAttemptRequest,
) -> Result<(&'a Run, &'a Job, Work), Status> {
    let (run, id) = (RunId::from_counter(wanted.run_id), JobId::from_counter(wanted.job_id));
    let (row, _) = access::run(state, caller, run, Right::Read)?;
    let job = state.job(id).filter(|job| job.run == run);
    let job = job.ok_or_else(|| {
        Status::not_found(format!("`{id}` not found in `{run}`; a retry gives some jobs new ids"))
    })?;
    match wanted.attempt {
        0 => Ok((row, job, Work { job: id, attempt: job.attempts })),
        attempt if attempt <= job.attempts => Ok((row, job, Work { job: id, attempt })),
        attempt => Err(Status::not_found(format!("`{id}` has no attempt {attempt}"))),
    }
}

fn submission(run: &Run) -> (Space, Digest) {
    (run.definition.space(), run.definition.submission)
}

/// Builds the idempotency record for the operation `verb`, such as `cancel`, on the run. If `id` is
/// empty, the request ID is derived from `verb`, the run's ID and its retry count.
fn idempotent_request(
    verb: &str,
    id: &str,
    run: &Run,
    permit: &RunPermit,
) -> Result<Identified, Status> {
    let unnamed = format!("{verb}-{}-{}", run.id.counter(), run.retries);
    let id = convert::parse("request_id", if id.is_empty() { &unnamed } else { id })?;
    let body = format!("{verb} {}", run.id);
    let body = steading_cas::hash::digest_of(DigestFunction::Blake3, body.as_bytes());
    Ok(Identified { project: permit.name().clone(), principal: permit.principal()?, id, body })
}

/// Returns one page of runs, newest first, and the token for the next page.
fn page<'a>(
    state: &'a State,
    caller: &Caller,
    request: &v1::ListRunsRequest,
) -> Result<(Vec<&'a Run>, String), Status> {
    let before = match request.page_token.as_str() {
        "" => u64::MAX,
        token => token.parse().map_err(|_| Status::invalid_argument("invalid `page_token`"))?,
    };
    let size = convert::page_size(request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX);
    let one = request.project.as_str();
    if !one.is_empty() && !access::may_read(state, caller, one) {
        return Ok((Vec::new(), String::new()));
    }
    let mut readable = BTreeMap::new();
    let wanted = |run: &&'a Run| {
        let project = run.definition.request.project.as_str();
        let may_read = || access::may_read(state, caller, project);
        project == one || (one.is_empty() && *readable.entry(project).or_insert_with(may_read))
    };
    let older = state.runs_older_than(RunId::from_counter(before));
    let mut rows: Vec<&Run> = older
        .filter(|run| !(request.open && run.has_ended()))
        .filter(wanted)
        .take(size + 1)
        .collect();
    let more = rows.len() > size;
    rows.truncate(size);
    let next = rows.last().filter(|_| more).map(|last| last.id.counter().to_string());
    Ok((rows, next.unwrap_or_default()))
}
