//! The `Insights` gRPC service: timelines, annotations, artifact contents, log search, test history
//! and the job queue.

use std::sync::Arc;

use steading_core::{Explainer, Job, Run, State};
use steading_model::{Right, RunId};
use steading_proto::v1;
use steading_proto::v1::queue::Waiting;
use tonic::{Request, Response, Status};

use super::pipelines::PipelinesService;
use super::{RpcResult, convert};
use crate::auth;
use crate::auth::access::{self, Permit};
use crate::insights::Insights;

/// Maximum number of waiting jobs in a `ListQueue` response.
const WAITING_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(crate) struct InsightsService {
    pub(crate) runs: PipelinesService,
    pub(crate) insights: Insights,
}

impl v1::insights_server::Insights for InsightsService {
    async fn get_timeline(&self, request: Request<v1::GetRunRequest>) -> RpcResult<v1::Timeline> {
        let (state, run) = self.run(&request, request.get_ref().run_id).await?;
        let wire_run = self.runs.with_jobs(&state, &run).await;
        self.answer(move |it| it.timeline(&state, &run, wire_run)).await
    }

    async fn list_annotations(
        &self,
        request: Request<v1::GetAttemptRequest>,
    ) -> RpcResult<v1::Annotations> {
        let (state, run) = self.run(&request, request.get_ref().run_id).await?;
        self.answer(move |it| it.annotations(&state, &run, request.into_inner())).await
    }

    async fn read_artifact(
        &self,
        request: Request<v1::ReadArtifactRequest>,
    ) -> RpcResult<v1::ArtifactPart> {
        let (state, run) = self.run(&request, request.get_ref().run_id).await?;
        self.answer(move |it| it.artifact(&state, &run, request.get_ref())).await
    }

    async fn search_logs(
        &self,
        request: Request<v1::SearchLogsRequest>,
    ) -> RpcResult<v1::SearchLogsResponse> {
        let (state, _) = self.project(&request, &request.get_ref().project).await?;
        self.insights
            .for_search()
            .work(move |it| it.search(&state, request.get_ref()))
            .await
            .map(Response::new)
    }

    async fn list_tests(
        &self,
        request: Request<v1::ListTestsRequest>,
    ) -> RpcResult<v1::TestReport> {
        let v1::ListTestsRequest { project, r#ref: name, run_id } = request.get_ref().clone();
        if run_id > 0 {
            let (state, run) = self.run(&request, run_id).await?;
            return self.answer(move |it| it.tests_of_run(&state, &run)).await;
        }
        let (state, permit) = self.project(&request, &project).await?;
        self.answer(move |it| it.tests_of_ref(&state, permit.project(), &name)).await
    }

    async fn list_cached(
        &self,
        request: Request<v1::ListCachedRequest>,
    ) -> RpcResult<v1::CachedSteps> {
        let (state, _) = self.project(&request, &request.get_ref().project).await?;
        self.answer(move |it| it.cached(&state, &request.get_ref().project)).await
    }

    async fn list_queue(&self, request: Request<v1::ListQueueRequest>) -> RpcResult<v1::Queue> {
        let (caller, state) = (auth::caller(&request)?, self.runs.current().await?);
        let (connected, declined) = (self.runs.waits.connected(&state), self.runs.waits.declined());
        let list = move |_: &Insights| {
            let (mut explainer, mut queue) =
                (Explainer::new(&state, &connected).declined(&declined), v1::Queue::default());
            let may_read = |run: &&Run| {
                access::may_read(&state, &caller, run.definition.request.project.as_str())
            };
            let waiting = |run: &Run, job: &Job, why: String| Waiting {
                project: run.definition.request.project.to_string(),
                run_id: run.id.counter(),
                job_id: job.id.counter(),
                name: job.definition.name.clone(),
                queued_ms: job.queued.as_ms(),
                why,
            };
            for run in state.open_runs().filter(may_read) {
                queue.total += run.counts.queued();
                for job in state
                    .jobs_of(run.id)
                    .filter(|it| it.is_queued())
                    .take(WAITING_MAX - queue.jobs.len())
                {
                    queue.jobs.push(waiting(
                        run,
                        job,
                        explainer.explain(job).map(|it| it.to_string()).unwrap_or_default(),
                    ));
                }
            }
            for (run, job) in state
                .jobs_waiting_for_claims()
                .filter_map(|job| Some((state.run(job.run).filter(may_read)?, job)))
            {
                queue.total += 1;
                let why = "a step is waiting for the result of an identical step in another job";
                queue.jobs.extend(
                    (queue.jobs.len() < WAITING_MAX).then(|| waiting(run, job, why.to_owned())),
                );
            }
            Ok(queue)
        };
        self.answer(list).await
    }
}

impl InsightsService {
    async fn answer<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Insights) -> Result<T, Status> + Send + 'static,
    ) -> RpcResult<T> {
        self.insights.work(work).await.map(Response::new)
    }

    async fn run<T: Sync>(
        &self,
        request: &Request<T>,
        run: u64,
    ) -> Result<(Arc<State>, Run), Status> {
        let (caller, state) = (auth::caller(request)?, self.runs.current().await?);
        let run = access::run(&state, &caller, RunId::from_counter(run), Right::Read)?.0.clone();
        Ok((state, run))
    }

    async fn project<T: Sync>(
        &self,
        request: &Request<T>,
        name: &str,
    ) -> Result<(Arc<State>, Permit), Status> {
        let (caller, state) = (auth::caller(request)?, self.runs.current().await?);
        let name = convert::parse("project", name)?;
        let permit = access::permit(&state, &caller, &name, Right::Read)?;
        Ok((state, permit))
    }
}
