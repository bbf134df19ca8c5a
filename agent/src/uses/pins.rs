//! Which commit an action is in a run, and which image a tag: what its first job found, for all the
//! others too.

use std::time::Duration;

use steading_model::Digest;
use steading_proto::v1;
use tonic::{Code, Status};

use super::NotHad;
use crate::agents::Agents;

/// How long a coordinator may be away on end before the job is given to another agent,
/// seconds.
const AWAY_S_MAX: u64 = 60;

/// The tree of a pin that has no files in the blob store.
const NO_TREE: Digest = Digest { hash: [0; 32], size: 0 };

/// One commit of an action's repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Commit {
    pub(super) id: String,
    /// Its files.
    pub(super) tree: Digest,
}

/// The run's memory of actions.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    pub(crate) agents: Agents,
    pub(crate) lease: v1::Lease,
}

impl Pins {
    /// What stands for the action in this run.
    pub(super) async fn ask(&self, action: &str) -> Result<Option<Commit>, Status> {
        self.call(v1::PinActionRequest { action: action.to_owned(), ..Default::default() }).await
    }

    /// Says what was found, and returns what stands: another job may have been first.
    pub(super) async fn say(&self, action: &str, found: Commit) -> Result<Commit, Status> {
        let request = v1::PinActionRequest {
            action: action.to_owned(),
            commit: found.id.clone(),
            tree: found.tree.to_string(),
            ..Default::default()
        };
        Ok(self.call(request).await?.unwrap_or(found))
    }

    /// The tree that stands under this name in the run: what was `found`, unless another job was first.
    pub(crate) async fn tree(
        &self,
        name: &str,
        found: Option<Digest>,
    ) -> Result<Option<Digest>, Status> {
        let (commit, tree) = found.map(|it| (it.hash_hex(), it.to_string())).unwrap_or_default();
        let request = v1::PinActionRequest { action: name.to_owned(), commit, tree, lease: None };
        Ok(self.call(request).await?.map(|stands| stands.tree))
    }

    /// The first value that any job of the run recorded under this name. Records `value` if there is
    /// none yet.
    pub(crate) async fn first(
        &self,
        name: &str,
        value: Option<blake3::Hash>,
    ) -> Result<Option<blake3::Hash>, Status> {
        let stands = match value {
            Some(value) => {
                Some(self.say(name, Commit { id: value.to_string(), tree: NO_TREE }).await?)
            }
            None => self.ask(name).await?,
        };
        let value = stands.map(|stands| stands.id.parse()).transpose();
        value.map_err(|error| Status::internal(format!("invalid pinned value: {error}")))
    }

    /// The digest, `sha256:…`, that an image has in this run: what was `found`, unless another job
    /// was first.
    pub(crate) async fn image(
        &self,
        name: &str,
        found: Option<&str>,
    ) -> Result<Option<String>, NotHad> {
        let image = format!("docker://{name}");
        let stands = match found.and_then(|digest| digest.strip_prefix("sha256:")) {
            Some(id) => {
                // Its files are the engine's.
                let found = Commit { id: id.to_owned(), tree: NO_TREE };
                self.say(&image, found).await.map(Some)
            }
            None => self.ask(&image).await,
        };
        let stands = stands.map_err(|status| {
            NotHad::passing(format!(
                "cannot get this run's pinned digest of image `{name}` from the coordinator: {}",
                status.message()
            ))
        })?;
        Ok(stands.map(|stands| format!("sha256:{}", stands.id)))
    }

    async fn call(&self, request: v1::PinActionRequest) -> Result<Option<Commit>, Status> {
        let request = v1::PinActionRequest { lease: Some(self.lease), ..request };
        let wait = Duration::from_secs(AWAY_S_MAX);
        let call = self
            .agents
            .call_for(wait, &request, async |mut client, request| client.pin_action(request).await);
        let stands = match call.await {
            Ok(stands) => stands,
            // An older coordinator: each job finds out by itself.
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) => return Err(status),
        };
        if stands.commit.is_empty() {
            return Ok(None);
        }
        let tree = stands.tree.parse();
        let tree =
            tree.map_err(|error| Status::internal(format!("invalid pinned tree digest: {error}")))?;
        Ok(Some(Commit { id: stands.commit, tree }))
    }
}
