//! The RPCs with which agents find and save `actions/cache` entries, and discover other agents
//! (peers) from which to download a directory tree.

use std::sync::Arc;

use steading_base::now_ms;
use steading_core::{Lease, State};
use steading_model::Trust;
use steading_proto::tls::Peer;
use steading_proto::v1;
use tonic::{Request, Response, Status};

use super::AgentsService;
use crate::api::RpcResult;
use crate::api::errors::lease_stale;
use crate::auth::access::cache::check_quarantine;
use crate::storage::peer_tracker::Requester;
use crate::storage::workflow_cache::Scope;
use crate::util::blocking::blocking;
use crate::util::rpc::invalid;

impl AgentsService {
    pub(super) async fn handle_find_cache(
        &self,
        request: Request<v1::FindCacheRequest>,
    ) -> RpcResult<v1::FindCacheResponse> {
        let scope = self.cache_scope(self.check_lease(&request, request.get_ref().lease)?).await?;
        let entry = self.caches.find(&scope, request.into_inner()).await?;
        Ok(Response::new(v1::FindCacheResponse { entry }))
    }

    pub(super) async fn handle_save_cache(
        &self,
        request: Request<v1::SaveCacheRequest>,
    ) -> RpcResult<v1::SaveCacheResponse> {
        let scope = self.cache_scope(self.check_lease(&request, request.get_ref().lease)?).await?;
        check_quarantine(&self.replica.view(), &scope.agent)?;
        let entry = request.into_inner().entry.ok_or_else(|| invalid("`entry` is missing"))?;
        let created = self.caches.save(&scope, entry).await?;
        Ok(Response::new(v1::SaveCacheResponse { taken: !created }))
    }

    pub(super) fn handle_share_tree(
        &self,
        request: &Request<v1::ShareTreeRequest>,
    ) -> Result<Vec<v1::Holder>, Status> {
        let (state, lease) = self.check_lease(request, request.get_ref().lease)?;
        let job = state.leased_job(lease).ok_or_else(lease_stale)?;
        let found = state.run(job.run).zip(job.agent.and_then(|agent| state.agent(agent)));
        let (run, agent) = found.ok_or_else(lease_stale)?;
        // Untrusted runs may not download from other agents. An agent's local store holds more of a
        // project's data than the farm's cache does, including the inputs of its steps.
        if run.definition.trust() == Trust::Foreign || run.definition.tenancy.is_none() {
            return Ok(Vec::new());
        }
        let address = request.extensions().get::<Peer>().map(|peer| peer.address.ip());
        let asker = Requester { agent, address, space: run.definition.space() };
        self.shares.share(
            (&state, &self.sessions.taking_work()),
            asker,
            request.get_ref(),
            now_ms(),
        )
    }

    /// Determines which cache entries the leased job may access. The scope comes from the job's
    /// run, never from the request.
    async fn cache_scope(&self, (state, lease): (Arc<State>, Lease)) -> Result<Scope, Status> {
        let job = state.leased_job(lease).ok_or_else(lease_stale)?;
        let run = state
            .run(job.run)
            .ok_or_else(|| Status::not_found("the job's run no longer exists"))?;
        let agent = job.agent.and_then(|agent| state.agent(agent)).ok_or_else(lease_stale)?;
        let (project, tenancy) = (&run.definition.request.project, run.definition.tenancy.as_ref());
        let scope = if let Some(hire) = state.ephemeral_runner(run.id) {
            let unknown = || {
                Status::permission_denied(
                    "cannot use the cache: the forge has not identified this job",
                )
            };
            let (bridge, job) =
                state.bridge(&hire.bridge).zip(hire.job.as_ref()).ok_or_else(unknown)?;
            Scope::of_forge(
                self.replica.cluster_id(),
                bridge.definition.project.id,
                &bridge.definition.url,
                job,
            )
        } else {
            let documents = self.documents.of(run.definition.space());
            let digest = run.definition.submission;
            let submission = blocking(move || documents.submission(&digest)).await??;
            Scope::new(self.replica.cluster_id(), project, tenancy, &submission.github)
        };
        let doubted = state.quarantines().map(|(agent, it)| (agent.to_owned(), it.since.as_ms()));
        let (agent, run) = (agent.definition.name.clone(), run.id.counter());
        Ok(Scope { agent, run, quarantined: doubted.collect(), ..scope })
    }
}
