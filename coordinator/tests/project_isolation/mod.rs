//! Tests that projects cannot access each other's blobs and cached results, over mTLS with real
//! certificates.

mod blob_access;
mod cache_trust;
mod feature_levels;
mod permission_matrix;

use steading_cas::client::actions::{Actions, ActionsError};
use steading_cas::{ActionEntry, Blobs, BlobsError, RemoteBlobs};
use steading_model::{Digest, DigestFunction};
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_proto::v1::projects_client::ProjectsClient;
use steading_proto::{reapi, reapi_digest, v1};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::fake_agent::Agent;
use crate::identity::support::{Farm, soon};

const PIPELINE: &str = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}}";

/// An agent that holds the lease on one job.
struct Worker {
    agent: Agent,
    channel: Channel,
    offer: v1::Offer,
    lease: v1::Lease,
}

impl Farm {
    async fn client(&self, name: &str) -> Channel {
        self.channel(&self.member(v1::Role::Client, name).await)
    }

    async fn grant(&self, client: &str, project: &str, right: v1::Right, vouch: bool) {
        let mut projects = ProjectsClient::new(self.local_channel());
        if project != "*" {
            projects.open_project(v1::OpenProjectRequest { name: project.into() }).await.unwrap();
        }
        let (client, project, right) = (client.into(), project.into(), right.into());
        let request = v1::SetGrantRequest { client, project, right, vouch, ..Default::default() };
        projects.set_grant(request).await.unwrap();
    }

    /// Removes the wildcard grant, so that each client has only the permissions granted to it by
    /// name.
    async fn remove_wildcard_grant(&self) {
        self.grant("*", "*", v1::Right::Unspecified, false).await;
    }

    /// Submits `request` and starts an agent called `name` that accepts the job. The agent is then
    /// cordoned so that it receives no other jobs.
    async fn start_job(&self, by: &Channel, request: v1::SubmitRequest, name: &str) -> Worker {
        let channel = self.channel(&self.member(v1::Role::Agent, name).await);
        let mut agent = Agent::join(channel.clone(), name).await;
        let request = v1::SubmitRequest { request_id: name.into(), ..request };
        PipelinesClient::new(by.clone()).submit(request).await.unwrap();
        let offer = agent.offer().await;
        let lease = agent.accept(&offer).await;
        self.cordon(name).await;
        Worker { agent, channel, offer, lease }
    }

    async fn cordon(&self, agent: &str) {
        let cordon = v1::CordonAgentRequest { name: agent.into(), cordoned: true };
        let mut fleet = v1::fleet_client::FleetClient::new(self.local_channel());
        fleet.cordon_agent(cordon).await.unwrap();
    }
}

impl Worker {
    fn blobs(&self) -> Blobs {
        blobs(&self.channel, &format!("@{}", self.offer.project_number))
    }

    async fn claim(&self, scope: &str, action: Digest) -> Result<String, Code> {
        let (lease, action_digest) = (Some(self.lease), action.to_string());
        let request = v1::ClaimActionRequest { lease, action_digest, scope: scope.into() };
        let mut client = self.agent.client.clone();
        let answer = soon("the decision", client.claim_action(request)).await;
        Ok(format!("{:?}", answer.map_err(|it| it.code())?.into_inner().decision.unwrap()))
    }

    async fn write(&self, scope: &str, action: Digest) -> Result<(), Code> {
        write(&self.channel, scope, action, reapi::ActionResult::default())
            .await
            .map_err(|it| it.code())
    }

    /// Reads an action result through both the single and the batch lookup, and asserts that the
    /// two agree.
    async fn read(&self, scope: &str, action: Digest) -> Option<ActionEntry> {
        let actions = Actions::remote(self.channel.clone());
        let alone = actions.get_action_result(scope, &action).await.unwrap();
        let found = match actions.find_results(scope, vec![digest(b"nobody's"), action]).await {
            // The batch lookup returns `NotFound` if the caller cannot access the scope.
            Err(ActionsError::Remote(status)) if status.code() == Code::NotFound => Vec::new(),
            found => found.unwrap(),
        };
        assert_eq!(found, Vec::from_iter(alone.clone().map(|entry| (action, entry))));
        alone
    }

    async fn save(&self, key: &str, archive: Digest) -> Result<bool, Status> {
        let (key, archive_digest) = (key.into(), archive.to_string());
        let entry =
            v1::CacheEntry { key, version: "v".into(), archive_digest, ..Default::default() };
        let request = v1::SaveCacheRequest { lease: Some(self.lease), entry: Some(entry) };
        Ok(!self.agent.client.clone().save_cache(request).await?.into_inner().taken)
    }
}

const BUILD: &str = "Build(Build)";

/// Builds a submission for a clean checkout of `main` with an empty source tree.
fn request(project: &str) -> v1::SubmitRequest {
    v1::SubmitRequest {
        project: project.into(),
        request_id: "r".into(),
        file: "ci.yml".into(),
        pipeline: PIPELINE.into(),
        source_digest: digest(b"").to_string(),
        event_name: "push".into(),
        r#ref: "refs/heads/main".into(),
        ref_is_known: true,
        sha: "a".repeat(40),
        ..Default::default()
    }
}

fn digest(bytes: &[u8]) -> Digest {
    steading_cas::hash::digest_of(DigestFunction::Blake3, bytes)
}

fn blobs(channel: &Channel, instance: &str) -> Blobs {
    Blobs::Remote(RemoteBlobs::new(channel.clone(), instance.to_owned()))
}

async fn write(
    channel: &Channel,
    scope: &str,
    action: Digest,
    result: reapi::ActionResult,
) -> Result<(), Status> {
    match Actions::remote(channel.clone()).update_action_result(scope, &action, result).await {
        Ok(()) => Ok(()),
        Err(ActionsError::Remote(status)) => Err(*status),
        Err(error) => panic!("{error}"),
    }
}
