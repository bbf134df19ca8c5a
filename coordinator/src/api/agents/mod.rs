//! The `Agents` gRPC service, through which agents register, hold leases and report results.

mod append_log;
mod artifacts;
mod cache;
mod claims;
mod leader_updates;
mod session;

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_core::{Effect, LEVEL_0_3, Lease, NewAgent, Outcome, Proposal, Rejection, State};
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, truncate_middle};
use steading_model::{
    AgentId, Conclusion, Digest, DigestFunction, FailureClass, Incarnation, Provisioning,
    Resources, RunId, StepCounts, Timestamp, UNTRUSTED_LABEL_PREFIX, plain_label,
};
use steading_proto::v1;
use steading_proto::v1::agents_server::Agents;
use steading_raft::{ProposeError, Replica};
use steading_workflow::job::BASELINE_LABELS;
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use super::errors::{displaced, lease_stale};
use super::{ResponseStream, RpcResult, convert};
use crate::auth;
use crate::insights::Insights;
use crate::logs::live::Logs;
use crate::runs::action_pins::ActionPins;
use crate::runs::intake::documents::{DocumentError, Documents, ProjectDocuments};
use crate::scheduler::claim_waiters::ClaimWaiters;
use crate::scheduler::leases::Leases;
use crate::scheduler::offers::Offers;
use crate::scheduler::progress::Progress;
use crate::scheduler::progress::run_watch::RunWatch;
use crate::scheduler::sessions::Sessions;
use crate::storage::peer_tracker::TreePeers;
use crate::storage::workflow_cache::Caches;
use crate::util::blocking::blocking;
use crate::util::leadership::Leadership;

/// Maximum length of an agent's name, label or property, in bytes.
const TEXT_BYTES_MAX: usize = 1_000;

#[derive(Clone, Debug)]
pub(crate) struct AgentsService {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) documents: Arc<Documents>,
    pub(crate) logs: Arc<Logs>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) claims: Arc<ClaimWaiters>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) watch: Arc<RunWatch>,
    pub(crate) offers: Offers,
    pub(crate) pins: ActionPins,
    pub(crate) insights: Insights,
    pub(crate) caches: Caches,
    pub(crate) shares: Arc<TreePeers>,
    /// Held exclusively while the blobs of a deleted run are erased. Completing a job takes this
    /// lock shared, so that the job's logs cannot be erased before the state refers to them. The
    /// value is the time at which the last erasure ended.
    pub(crate) erasing: Arc<RwLock<Timestamp>>,
    /// Tracks the tasks that serve streaming calls.
    pub(crate) tasks: TaskTracker,
    /// Ends all streaming calls at shutdown.
    pub(crate) stop: CancellationToken,
}

impl Agents for AgentsService {
    type SessionStream = ResponseStream<v1::CoordinatorMessage>;
    type WatchLeaderStream = ResponseStream<v1::Leadership>;
    type AppendLogStream = ResponseStream<v1::LogAck>;

    #[tracing::instrument(name = "agent.register", skip_all, fields(name = request.get_ref().name))]
    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> RpcResult<v1::RegisterResponse> {
        self.leadership.term()?;
        let caller = auth::caller(&request)?;
        let agent = new_agent(request.into_inner())?;
        check_version(&agent)?;
        self.check_registration(&caller, &agent)?;
        let (name, state) = (agent.name.clone(), self.replica.view());
        if let Some(known) = state.agent_by_name(&name) {
            self.sessions.losses.note_start(&state, known.id);
        }
        drop(state);
        let effects = match self.replica.propose(Proposal::RegisterAgent { agent }).await {
            Err(ProposeError::Rejected(Rejection::IncarnationStale)) => {
                return Err(displaced(&name));
            }
            answer => answer?,
        };
        let registered = effects.iter().find_map(|effect| match effect {
            Effect::Registered { agent, incarnation } => Some((*agent, *incarnation)),
            _ => None,
        });
        let (agent, incarnation) =
            registered.ok_or_else(|| Status::internal("agent registration returned no result"))?;
        Ok(Response::new(v1::RegisterResponse {
            agent_id: agent.counter(),
            incarnation: incarnation.counter(),
        }))
    }

    async fn session(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> RpcResult<Self::SessionStream> {
        let term = self.leadership.term()?;
        let caller = auth::caller(&request)?;
        Ok(Response::new(self.spawn_session(caller, request.into_inner(), term)))
    }

    #[tracing::instrument(name = "attempt.complete", skip_all, fields(work))]
    async fn complete_attempt(
        &self,
        request: Request<v1::CompleteAttemptRequest>,
    ) -> RpcResult<v1::CompleteAttemptResponse> {
        self.leadership.term()?;
        let caller = auth::caller(&request)?;
        let request = request.into_inner();
        let lease = convert::lease(request.lease)?;
        caller.check_held_lease(&self.replica.view(), lease)?;
        tracing::Span::current().record("work", tracing::field::display(lease.work));
        let (can_upload_again, evicted_at_mib) = (request.can_upload_again, request.evicted_at_mib);
        let outcome = outcome(request)?;
        let erased_at = self.erasing.read().await;
        let started = self.replica.view().leased_job(lease).map(|job| job.started);
        let overlaps_erasure = started.is_some_and(|started| started <= *erased_at);
        let require_logs = can_upload_again && overlaps_erasure;
        let covered = self.durable_logs(lease, &outcome, require_logs).await?;
        let run = self.replica.view().leased_job(lease).map(|job| job.run);
        self.sessions.losses.note(&self.replica.view(), lease, outcome.class);
        if let Some(job) = self.replica.view().leased_job(lease) {
            self.sessions.short_jobs.note_end(&job.definition.key);
        }
        let holder =
            self.replica.view().holder(lease).filter(|_| outcome.conclusion != Conclusion::Success);
        let synced = self.finish_logs(lease, covered);
        let proposal = match evicted_at_mib {
            Some(used_mib) if self.replica.view().feature_level() >= LEVEL_0_3 => {
                Proposal::CompleteEvictedAttempt { lease, outcome: outcome.clone(), used_mib }
            }
            _ => Proposal::CompleteAttempt { lease, outcome: outcome.clone() },
        };
        let (synced, proposed) = tokio::join!(synced, self.replica.propose(proposal));
        match proposed {
            Ok(_) => self.lease_ended(run, lease),
            Err(ProposeError::Rejected(Rejection::LeaseStale))
                if self.replica.view().was_reported(lease.work, &outcome) => {}
            Err(error @ ProposeError::Rejected(Rejection::LeaseStale)) => {
                let late = Proposal::RecordStale { lease, outcome };
                if let Err(error) = self.replica.propose(late).await {
                    tracing::debug!(%error, "cannot record a late result");
                }
                return Err(error.into());
            }
            Err(error) => return Err(error.into()),
        }
        synced?;
        let state = self.replica.view();
        let held = holder.into_iter().flat_map(|(agent, _)| state.leases_of(agent));
        let cancelling = held.filter_map(|job| job.lease()).filter(|it| state.is_cancelling(*it));
        Ok(Response::new(v1::CompleteAttemptResponse {
            cancelling: cancelling.map(convert::wire_lease).collect(),
        }))
    }

    #[tracing::instrument(name = "lease.release", skip_all, fields(work))]
    async fn release_lease(
        &self,
        request: Request<v1::ReleaseLeaseRequest>,
    ) -> RpcResult<v1::ReleaseLeaseResponse> {
        let (_, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let request = request.into_inner();
        tracing::Span::current().record("work", tracing::field::display(lease.work));
        let class = request.failure_class().to_model().unwrap_or(FailureClass::Preempted);
        let started = request.started;
        let run = self.replica.view().leased_job(lease).map(|job| job.run);
        self.sessions.losses.note(&self.replica.view(), lease, Some(class));
        if let Some((agent, _)) =
            self.replica.view().holder(lease).filter(|_| class.may_be_agent_fault() && !started)
        {
            self.sessions.back_off(agent);
        }
        self.replica.propose(Proposal::ReleaseLease { lease, class, started }).await?;
        self.lease_ended(run, lease);
        self.finish_logs(lease, BTreeMap::new()).await?;
        Ok(Response::new(v1::ReleaseLeaseResponse {}))
    }

    #[tracing::instrument(name = "lease.begin_side_effects", skip_all)]
    async fn begin_side_effects(
        &self,
        request: Request<v1::BeginSideEffectsRequest>,
    ) -> RpcResult<v1::BeginSideEffectsResponse> {
        let (_, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let effects = self.replica.propose(Proposal::BeginSideEffects { lease }).await?;
        if effects.iter().any(|it| matches!(it, Effect::Revoke { .. })) {
            return Err(lease_stale());
        }
        Ok(Response::new(v1::BeginSideEffectsResponse {}))
    }

    async fn watch_leader(
        &self,
        _: Request<v1::WatchLeaderRequest>,
    ) -> RpcResult<Self::WatchLeaderStream> {
        let (replica, leadership) = (self.replica.clone(), self.leadership.clone());
        let updates =
            leader_updates::watch_leader(replica, leadership, &self.tasks, self.stop.clone());
        Ok(Response::new(updates))
    }

    #[tracing::instrument(name = "agent.hand_back", skip_all, fields(agent_id = request.get_ref().agent_id))]
    async fn hand_back(
        &self,
        request: Request<v1::HandBackRequest>,
    ) -> RpcResult<v1::HandBackResponse> {
        self.leadership.term()?;
        let caller = auth::caller(&request)?;
        let request = request.into_inner();
        caller.check_acts_as_id(&self.replica.view(), AgentId::from_counter(request.agent_id))?;
        let leases: Vec<Lease> = request.unstarted.iter().map(convert::lease_of).collect();
        let proposal = Proposal::HandBack {
            agent: AgentId::from_counter(request.agent_id),
            incarnation: Incarnation::from_counter(request.incarnation),
            leases: leases.clone(),
            window_ms: request.window_ms,
            preempted: request.preempted,
        };
        self.replica.propose(proposal).await?;
        let state = self.replica.view();
        for lease in leases.into_iter().filter(|lease| state.leased_job(*lease).is_none()) {
            let run = state.job(lease.work.job).map(|job| job.run);
            self.lease_ended(run, lease);
        }
        Ok(Response::new(v1::HandBackResponse {}))
    }

    async fn claim_action(
        &self,
        request: Request<v1::ClaimActionRequest>,
    ) -> RpcResult<v1::ClaimActionResponse> {
        self.handle_claim_action(request).await
    }

    async fn resolve_claim(
        &self,
        request: Request<v1::ResolveClaimRequest>,
    ) -> RpcResult<v1::ResolveClaimResponse> {
        self.handle_resolve_claim(request).await
    }

    async fn record_artifact(
        &self,
        request: Request<v1::RecordArtifactRequest>,
    ) -> RpcResult<v1::RecordArtifactResponse> {
        self.handle_record_artifact(request).await
    }

    async fn list_run_artifacts(
        &self,
        request: Request<v1::ListRunArtifactsRequest>,
    ) -> RpcResult<v1::ListArtifactsResponse> {
        self.handle_list_artifacts(request).await
    }

    async fn find_tests(
        &self,
        request: Request<v1::ListRunArtifactsRequest>,
    ) -> RpcResult<v1::FindTestsResponse> {
        let (state, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let job = state.leased_job(lease).ok_or_else(lease_stale)?.clone();
        let digests = self.insights.work(move |it| it.recorded_tests(&state, &job)).await?;
        Ok(Response::new(v1::FindTestsResponse { digests }))
    }

    async fn pin_action(
        &self,
        request: Request<v1::PinActionRequest>,
    ) -> RpcResult<v1::PinActionResponse> {
        let (state, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let request = request.into_inner();
        let run = state.leased_job(lease).ok_or_else(lease_stale)?.run;
        Ok(Response::new(self.pins.pin(self.replica.cluster_id(), run, request).await?))
    }

    async fn find_cache(
        &self,
        request: Request<v1::FindCacheRequest>,
    ) -> RpcResult<v1::FindCacheResponse> {
        self.handle_find_cache(request).await
    }

    async fn save_cache(
        &self,
        request: Request<v1::SaveCacheRequest>,
    ) -> RpcResult<v1::SaveCacheResponse> {
        self.handle_save_cache(request).await
    }

    async fn share_tree(
        &self,
        request: Request<v1::ShareTreeRequest>,
    ) -> RpcResult<v1::ShareTreeResponse> {
        Ok(Response::new(v1::ShareTreeResponse { holders: self.handle_share_tree(&request)? }))
    }

    async fn append_log(
        &self,
        request: Request<Streaming<v1::LogAppend>>,
    ) -> RpcResult<Self::AppendLogStream> {
        let term = self.leadership.term()?;
        let caller = auth::caller(&request)?;
        Ok(Response::new(self.append(caller, request.into_inner(), term)))
    }
}

impl AgentsService {
    /// Checks that this coordinator is the leader and that the caller holds `lease`. Returns the
    /// lease with the state snapshot used for the check.
    fn check_lease<T>(
        &self,
        request: &Request<T>,
        lease: Option<v1::Lease>,
    ) -> Result<(Arc<State>, Lease), Status> {
        self.leadership.term()?;
        let (caller, lease) = (auth::caller(request)?, convert::lease(lease)?);
        let state = self.replica.view();
        caller.check_holds_lease(&state, lease)?;
        Ok((state, lease))
    }

    /// Checks that an agent registers under the name in its certificate, and in the pool that its
    /// join token was issued for.
    fn check_registration(&self, caller: &auth::Caller, agent: &NewAgent) -> Result<(), Status> {
        caller.check_acts_as(&agent.name)?;
        let state = self.replica.view();
        let pool = state.member(caller.role, &caller.id).map_or("", |member| member.pool.as_str());
        // An untrusted job may have stolen its agent's key. An agent in a pool for untrusted jobs
        // may therefore register only with labels for untrusted jobs, or the thief could obtain
        // other jobs.
        let is_ordinary = |label: &String| !label.starts_with(UNTRUSTED_LABEL_PREFIX);
        if steading_model::is_untrusted_pool(pool) && agent.labels.iter().any(is_ordinary) {
            return Err(Status::permission_denied(format!(
                "agent `{}` joined pool `{pool}`, which is reserved for untrusted jobs: start \
                 the agent with `--foreign`",
                agent.name
            )));
        }
        if pool.is_empty() || pool == agent.pool {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "agent `{}` joined pool `{pool}`, not `{}`: start the agent with `--pool {pool}`, \
             or delete `identity` in its data directory and join again with a token for the new \
             pool (`stead token create --role agent --name {0}`)",
            agent.name, agent.pool
        )))
    }

    /// Makes the result and its logs durable, and returns the length of each stored log stream.
    /// The live copies of those streams are no longer needed.
    ///
    /// With `require_logs`, every log is looked up in the store again, and a missing log is an error.
    async fn durable_logs(
        &self,
        lease: Lease,
        outcome: &Outcome,
        require_logs: bool,
    ) -> Result<BTreeMap<u32, u64>, Status> {
        let Some(digest) = outcome.result else {
            return Ok(BTreeMap::new());
        };
        let documents = self.documents_of(lease)?;
        let covered = blocking(move || {
            let result = documents.result(&digest)?;
            let mut named: Vec<Digest> = result.logs.values().copied().collect();
            if require_logs {
                documents.front().invalidate_presence(&named);
            }
            named.push(digest);
            let nowhere = documents.front().publish_blocking(DigestFunction::Blake3, &named)?;
            if nowhere.contains(&digest) {
                return Err(DocumentError::Missing { what: "job result", digest });
            }
            let stored = result.logs.iter().filter(|(_, blob)| !nowhere.contains(blob));
            let stored = stored.map(|(stream, blob)| (*stream, blob.size));
            Ok::<_, DocumentError>((BTreeMap::from_iter(stored), !nowhere.is_empty()))
        });
        let (covered, lacks_log) = covered.await??;
        if lacks_log && require_logs {
            return Err(Status::data_loss("a log of the job is no longer stored; upload it again"));
        }
        Ok(covered)
    }

    async fn finish_logs(&self, lease: Lease, covered: BTreeMap<u32, u64>) -> Result<(), Status> {
        if !self.logs.is_open(lease.work) {
            return Ok(());
        }
        let logs = Arc::clone(&self.logs);
        let finished = blocking(move || logs.finish(lease.work, &covered)).await?;
        finished.map_err(|error| {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "cannot sync a job log to disk"
            );
            Status::unavailable(error.to_string())
        })
    }

    fn lease_ended(&self, run: Option<RunId>, lease: Lease) {
        self.leases.ended(lease);
        self.claims.lease_ended(lease);
        // Log appends that arrive from here on are refused.
        self.logs.close(lease.work);
        if let Some(run) = run {
            self.progress.ended(run, lease);
        }
    }

    /// Returns the store for the submissions, job specifications and results of the lease's
    /// project. Works even after the lease has ended.
    pub(super) fn documents_of(&self, lease: Lease) -> Result<ProjectDocuments, Status> {
        let state = self.replica.view();
        let run = state.run_of(lease.work.job);
        Ok(self.documents.of(run.ok_or_else(lease_stale)?.definition.space()))
    }
}

fn outcome(request: v1::CompleteAttemptRequest) -> Result<Outcome, Status> {
    let conclusion = request
        .conclusion()
        .to_model()
        .ok_or_else(|| Status::invalid_argument("`conclusion` is missing"))?;
    let class = request.failure_class().to_model();
    let result = match request.result_digest.as_str() {
        "" => None,
        digest => Some(convert::parse("result_digest", digest)?),
    };
    let counts = StepCounts {
        executed: request.steps_executed,
        cached: request.steps_cached,
        skipped: request.steps_skipped,
        cacheable_executed: request.cacheable_executed,
    };
    // After the final attempt, the state machine appends this suffix and truncates the message.
    // Leave space for the suffix so that the end of the message survives.
    let message = match class.is_some_and(|it| it.is_infrastructure()) {
        true => truncate_middle(
            &request.message,
            OUTCOME_MESSAGE_BYTES_MAX - " (gave up after attempt 99)".len(),
        ),
        false => request.message,
    };
    Ok(Outcome { conclusion, class, result, counts, message })
}

/// Refuses an agent that is too old for this coordinator, which shows in a missing baseline label.
fn check_version(agent: &NewAgent) -> Result<(), Status> {
    let has = |label: &&str| agent.labels.iter().any(|it| plain_label(it) == *label);
    if BASELINE_LABELS.iter().all(has) {
        return Ok(());
    }
    tracing::warn!(agent = agent.name, "refused an agent that is too old");
    Err(Status::failed_precondition(format!(
        "agent `{}` is too old for this farm: upgrade it to release 0.2.0 or later",
        agent.name
    )))
}

fn new_agent(request: v1::RegisterRequest) -> Result<NewAgent, Status> {
    let properties: BTreeMap<String, String> = request.properties.into_iter().collect();
    let texts = [&request.name, &request.pool].into_iter().chain(&request.labels);
    let texts = texts.chain(properties.iter().flat_map(|(name, value)| [name, value]));
    for text in texts {
        convert::check_len("a name, label or property", text.len(), TEXT_BYTES_MAX)?;
    }
    if request.name.is_empty() {
        return Err(Status::invalid_argument("`name` is empty"));
    }
    if request.slots == 0 {
        return Err(Status::invalid_argument("`slots` must be at least 1"));
    }
    Ok(NewAgent {
        name: request.name,
        pool: request.pool,
        provisioning: if request.spot { Provisioning::Spot } else { Provisioning::OnDemand },
        labels: request.labels,
        slots: request.slots,
        resources: Resources { cpu_milli: request.cpu_milli, memory_mib: request.memory_mib },
        cache_endpoint: String::new(),
        properties,
        start: request.start,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_failure_message_keeps_its_end_after_final_attempt() {
        let request = v1::CompleteAttemptRequest {
            conclusion: v1::Conclusion::Failure.into(),
            failure_class: v1::FailureClass::Cache.into(),
            message: format!("{}: the disk is full", "far ".repeat(60)),
            ..Default::default()
        };
        let stored = outcome(request).unwrap().message + " (gave up after attempt 12)";
        assert!(
            stored.len() <= OUTCOME_MESSAGE_BYTES_MAX && stored.contains("disk is full"),
            "{stored}"
        );
    }
}
