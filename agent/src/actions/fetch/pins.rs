//! Pins the commit of each action and the digest of each image for a whole run. The first job to
//! resolve a name records the result with the coordinator, and all other jobs use that result.

use std::time::Duration;

use steading_model::Digest;
use steading_proto::v1;
use tonic::Status;

use super::PrepareError;
use crate::cluster::client::CoordinatorClient;

/// How long in seconds a call is retried while the coordinator is unreachable. After that, the job
/// is retried on another agent.
const RETRY_PERIOD_S: u64 = 60;

/// Placeholder tree digest for a pin that has no files in the blob store.
const NO_TREE: Digest = Digest { hash: [0; 32], size: 0 };

/// One commit of an action's repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Commit {
    pub(super) id: String,
    /// Root digest of the commit's files.
    pub(super) tree: Digest,
}

/// Client for the values that the coordinator pins for a run.
#[derive(Clone, Debug)]
pub(crate) struct RunPins {
    pub(crate) agents: CoordinatorClient,
    pub(crate) lease: v1::Lease,
}

impl RunPins {
    /// Returns the commit that is pinned for `action` in this run, if any.
    pub(super) async fn get(&self, action: &str) -> Result<Option<Commit>, Status> {
        self.call(v1::PinActionRequest { action: action.to_owned(), ..Default::default() }).await
    }

    /// Proposes `found` for `action`, and returns the pinned commit. The two differ if another job
    /// pinned a commit first.
    pub(super) async fn propose(&self, action: &str, found: Commit) -> Result<Commit, Status> {
        let request = v1::PinActionRequest {
            action: action.to_owned(),
            commit: found.id.clone(),
            tree: found.tree.to_string(),
            ..Default::default()
        };
        Ok(self.call(request).await?.unwrap_or(found))
    }

    /// Returns the directory tree that this run has pinned under `name`. If no tree is pinned yet,
    /// pins `found`.
    pub(crate) async fn tree(
        &self,
        name: &str,
        found: Option<Digest>,
    ) -> Result<Option<Digest>, Status> {
        let (commit, tree) = found.map(|it| (it.hash_hex(), it.to_string())).unwrap_or_default();
        let request = v1::PinActionRequest { action: name.to_owned(), commit, tree, lease: None };
        Ok(self.call(request).await?.map(|pinned| pinned.tree))
    }

    /// Returns the first value that any job of the run recorded under `name`. Records `value` if
    /// there is none yet.
    pub(crate) async fn first(
        &self,
        name: &str,
        value: Option<blake3::Hash>,
    ) -> Result<Option<blake3::Hash>, Status> {
        let pinned = match value {
            Some(value) => {
                Some(self.propose(name, Commit { id: value.to_string(), tree: NO_TREE }).await?)
            }
            None => self.get(name).await?,
        };
        let value = pinned.map(|pinned| pinned.id.parse()).transpose();
        value.map_err(|error| Status::internal(format!("invalid pinned value: {error}")))
    }

    /// Returns the digest (`sha256:…`) that is pinned for an image in this run. Pins `found` if
    /// there is none yet.
    pub(crate) async fn image(
        &self,
        name: &str,
        found: Option<&str>,
    ) -> Result<Option<String>, PrepareError> {
        let image = format!("docker://{name}");
        let pinned = match found.and_then(|digest| digest.strip_prefix("sha256:")) {
            Some(id) => {
                // Images have no CAS tree, so use a placeholder digest.
                let found = Commit { id: id.to_owned(), tree: NO_TREE };
                self.propose(&image, found).await.map(Some)
            }
            None => self.get(&image).await,
        };
        let pinned = pinned.map_err(|status| {
            PrepareError::transient(format!(
                "cannot get this run's pinned digest of image `{name}` from the coordinator: {}",
                status.message()
            ))
        })?;
        Ok(pinned.map(|pinned| format!("sha256:{}", pinned.id)))
    }

    async fn call(&self, request: v1::PinActionRequest) -> Result<Option<Commit>, Status> {
        let request = v1::PinActionRequest { lease: Some(self.lease), ..request };
        let wait = Duration::from_secs(RETRY_PERIOD_S);
        let pinned = self
            .agents
            .call_for(wait, &request, async |mut client, request| client.pin_action(request).await)
            .await?;
        if pinned.commit.is_empty() {
            return Ok(None);
        }
        let tree = pinned.tree.parse();
        let tree =
            tree.map_err(|error| Status::internal(format!("invalid pinned tree digest: {error}")))?;
        Ok(Some(Commit { id: pinned.commit, tree }))
    }
}
