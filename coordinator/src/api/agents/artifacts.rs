//! The RPCs with which agents record and list a run's artifacts.

use steading_base::blocking;
use steading_core::Proposal;
use steading_model::DigestFunction;
use steading_proto::v1;
use tonic::{Request, Response, Status};

use super::AgentsService;
use crate::api::errors::lease_stale;
use crate::api::{RpcResult, convert};
use crate::auth;

impl AgentsService {
    pub(super) async fn handle_record_artifact(
        &self,
        request: Request<v1::RecordArtifactRequest>,
    ) -> RpcResult<v1::RecordArtifactResponse> {
        let (_, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let request = request.into_inner();
        let v1::Artifact { name, root_digest, files, bytes } =
            request.artifact.ok_or_else(|| Status::invalid_argument("`artifact` is missing"))?;
        // Downloads use the artifact's name as a directory name.
        if matches!(&*name, "" | "." | "..") || name.contains('/') {
            return Err(Status::invalid_argument(format!("invalid artifact name `{name}`")));
        }
        let root = convert::parse("root_digest", &root_digest)?;
        let (documents, function) = (self.documents_of(lease)?, DigestFunction::Blake3);
        if !documents.front().publish(function, vec![root]).await?.is_empty() {
            return Err(Status::not_found(format!(
                "the artifact's `root_digest` `{root}` is not in the store: it was never \
                 uploaded, or was evicted because the coordinator's disk or `store_bytes_max` \
                 is too small"
            )));
        }
        if documents.front().durable_store().is_none() {
            // Without an object store, nothing protects the artifact's files from eviction until
            // the artifact is recorded. Check that they are all still present.
            let front = documents.front().clone();
            let all =
                async { anyhow::Ok(blocking(move || front.tree_blobs(function, &root)).await??) };
            let all = all.await.map_err(|error| Status::internal(format!("{error:#}")))?;
            if let lacked @ 1.. = documents.front().publish(function, all).await?.len() {
                return Err(Status::failed_precondition(format!(
                    "the coordinator evicted {lacked} of the artifact's blobs during the upload \
                     because its disk or `store_bytes_max` is too small"
                )));
            }
        }
        let state = self.replica.view();
        let run = state.leased_job(lease).map(|job| job.run);
        let mut existing = run.into_iter().flat_map(|run| state.artifacts_of(run));
        let was_removed = existing.any(|(known, artifact)| *known == *name && artifact.files == 0);
        let overwrite = was_removed || request.overwrite.unwrap_or(true);
        let proposal = Proposal::RecordArtifact { lease, name, root, files, bytes, overwrite };
        self.replica.propose(proposal).await?;
        Ok(Response::new(v1::RecordArtifactResponse {}))
    }

    pub(super) async fn handle_list_artifacts(
        &self,
        request: Request<v1::ListRunArtifactsRequest>,
    ) -> RpcResult<v1::ListArtifactsResponse> {
        self.leadership.term()?;
        let caller = auth::caller(&request)?;
        let lease = convert::lease(request.into_inner().lease)?;
        // The barrier ensures that the list includes every acknowledged upload.
        let state = self.replica.view_after_barrier().await?;
        caller.check_holds_lease(&state, lease)?;
        let job = state.leased_job(lease).ok_or_else(lease_stale)?;
        Ok(Response::new(convert::artifacts(&state, job.run)))
    }
}
