//! The `FetchWorkflow` RPC: gets a reusable workflow from the action sources of an agent.

use steading_model::ProjectName;
use steading_proto::v1;
use steading_workflow::action::RemoteAction;
use steading_workflow::{LOCK_FILE, is_yaml};
use tonic::Status;

use super::PipelinesService;
use crate::api::convert;
use crate::auth::{Caller, access};
use crate::scheduler::workflow_relay::Relayed;

/// Maximum length of a workflow reference, in bytes.
const REFERENCE_BYTES_MAX: usize = 2_000;

impl PipelinesService {
    pub(super) async fn relay_workflow_fetch(
        &self,
        caller: &Caller,
        request: v1::FetchWorkflowRequest,
    ) -> Result<v1::FetchWorkflowResponse, Status> {
        let v1::FetchWorkflowRequest { project, name, commit } = request;
        let project = project
            .parse::<ProjectName>()
            .map_err(|error| Status::invalid_argument(format!("invalid project name: {error}")))?;
        let permit = access::open(&self.replica, caller, &project).await?;
        check_file(&name, &commit)?;
        let forge_owner_urls = self.replica.view().forge_owner_urls(permit.project().id);
        let request = v1::WorkflowFetch { id: 0, name, commit, forge_owner_urls };
        let fetched = match self.sessions.workflows.fetch(&self.replica, &project, &request).await {
            Relayed::Response(response) => Some(response),
            Relayed::NoAgent => None,
            Relayed::NoResponse => {
                return Err(Status::unavailable(format!(
                    "an agent did not respond to the request for `{}`",
                    request.name
                )));
            }
        };
        Ok(v1::FetchWorkflowResponse { fetched, forge_owner_urls: request.forge_owner_urls })
    }
}

fn check_file(name: &str, commit: &str) -> Result<(), Status> {
    convert::check_len("`name`", name.len(), REFERENCE_BYTES_MAX)?;
    let file = name.parse::<RemoteAction>();
    if !file.is_ok_and(|file| is_yaml(&file.path) || file.path == LOCK_FILE) {
        return Err(Status::invalid_argument(format!("invalid workflow reference `{name}`")));
    }
    if !commit.is_empty() && !steading_model::is_commit(commit) {
        return Err(Status::invalid_argument("`commit` is not a full commit SHA"));
    }
    Ok(())
}
