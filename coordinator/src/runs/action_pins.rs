//! Pins each third-party action to one commit for the duration of a run.
//!
//! The first resolution wins, because the pin is an object that is created only if absent. All jobs
//! and attempts therefore use the same commit, even after a change of leader or a restore.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use steading_cas::{DurableStore, DurableStoreError, Root, TieredStore};
use steading_model::RunId;
use steading_proto::v1;
use tokio::sync::OnceCell;
use tonic::Status;

use crate::runs::gc_root_source::{RootScan, RootSource, RootsFuture};
use crate::runs::run_objects::{PINS, lineage, run_directory};
use crate::util::rpc::internal;

/// The directory, inside the data directory, where a coordinator without an object store keeps
/// named objects.
pub(crate) const OWN_OBJECTS: &str = "objects";

/// Maximum length of an action's name, in bytes.
const ACTION_BYTES_MAX: usize = 1_000;

/// The pinned actions of all runs.
#[derive(Clone, Debug)]
pub(crate) struct ActionPins {
    objects: DurableStore,
    lineage: Arc<OnceCell<Vec<String>>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Pin {
    action: String,
    commit: String,
    tree: String,
}

/// The source trees of the actions that retained runs have pinned.
#[derive(Debug)]
pub(crate) struct PinnedActionRoots;

impl RootSource for PinnedActionRoots {
    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        Box::pin(scan.run_object_roots(PINS, roots))
    }
}

/// The GC root for the source tree that a serialized pin refers to.
fn roots(pin: &[u8]) -> Vec<Root> {
    let pin = serde_json::from_slice::<Pin>(pin).ok();
    pin.and_then(|pin| pin.tree.parse().ok()).map(Root::Tree).into_iter().collect()
}

/// Lists the actions that the run has pinned so far, sorted by name, each with its commit or
/// digest.
pub(crate) async fn of(
    objects: &DurableStore,
    cluster: &str,
    run: RunId,
) -> Result<Vec<(String, String)>, DurableStoreError> {
    let mut all = BTreeMap::new();
    // A restored cluster inherits the pins of the clusters that it was restored from. The oldest
    // cluster is read last, so its pins take precedence.
    for folder in lineage(objects, cluster).await?.iter().map(|it| run_directory(it, run)) {
        for it in objects.list_objects(&[PINS, &folder]).await? {
            let pin = objects
                .get_object(&[PINS, &folder, &it.name])
                .await?
                .and_then(|it| serde_json::from_slice::<Pin>(&it).ok());
            all.extend(pin.map(|it| (it.action, it.commit)));
        }
    }
    Ok(Vec::from_iter(all))
}

impl ActionPins {
    /// Keeps pins in the object store, or in the data directory if there is no object store.
    ///
    /// # Errors
    ///
    /// The local directory cannot be opened.
    pub(crate) fn open(front: &TieredStore, data_dir: &Path) -> Result<Self, DurableStoreError> {
        let objects = match front.durable_store() {
            Some(origin) => origin.clone(),
            None => DurableStore::directory(&data_dir.join(OWN_OBJECTS))?,
        };
        Ok(Self { objects, lineage: Arc::default() })
    }

    /// The store for the cluster's named objects, as opposed to blobs.
    pub(crate) fn objects(&self) -> DurableStore {
        self.objects.clone()
    }

    /// Returns the action's existing pin. If there is none, pins the commit in the request, if any.
    pub(crate) async fn pin(
        &self,
        cluster: &str,
        run: RunId,
        request: v1::PinActionRequest,
    ) -> Result<v1::PinActionResponse, Status> {
        let v1::PinActionRequest { action, commit, tree, .. } = request;
        if action.is_empty() || action.len() > ACTION_BYTES_MAX {
            let message = format!(
                "invalid `action`: expected 1 to {ACTION_BYTES_MAX} bytes, found {}",
                action.len()
            );
            return Err(Status::invalid_argument(message));
        }
        let hash = blake3::hash(action.as_bytes()).to_hex();
        let all = self.lineage.get_or_try_init(|| lineage(&self.objects, cluster)).await?;
        for earlier in all[1..].iter().rev() {
            if let Some(found) =
                self.objects.get_object(&[PINS, &run_directory(earlier, run), &hash]).await?
            {
                return answer(&found);
            }
        }
        let run = run_directory(cluster, run);
        let name: &[&str] = &[PINS, &run, &hash];
        if !commit.is_empty() {
            if !steading_model::is_commit(&commit) {
                return Err(Status::invalid_argument(format!("`{commit}` is not a commit SHA")));
            }
            let pin = Pin { action, commit: commit.clone(), tree: tree.clone() };
            let bytes = serde_json::to_vec(&pin).map_err(internal)?;
            if self.objects.create_object(name, bytes.into()).await? {
                return Ok(v1::PinActionResponse { commit, tree });
            }
        }
        self.objects
            .get_object(name)
            .await?
            .map_or_else(|| Ok(<_>::default()), |found| answer(&found))
    }
}

fn answer(found: &[u8]) -> Result<v1::PinActionResponse, Status> {
    let pin: Pin = serde_json::from_slice(found).map_err(|error| {
        Status::data_loss(format!("cannot parse an action's pinned commit: {error}"))
    })?;
    Ok(v1::PinActionResponse { commit: pin.commit, tree: pin.tree })
}

#[cfg(test)]
mod tests {
    use steading_cas::{ActionCache, Store, StoreOptions};

    use super::*;
    use crate::runs::run_objects;

    #[tokio::test]
    async fn first_pin_wins_until_the_run_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 20, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let actions = ActionCache::open(&store).unwrap();
        let pins = ActionPins::open(&TieredStore::new(store, actions, None), dir.path()).unwrap();
        let run = RunId::from_counter(7);
        let request_for = |commit: &str| v1::PinActionRequest {
            action: "a/b@v1".into(),
            commit: commit.into(),
            tree: format!("tree of {commit}"),
            ..Default::default()
        };
        let (first, moved) = ("1".repeat(40), "2".repeat(40));
        let pinned =
            async |run, commit: &str| pins.pin("c", run, request_for(commit)).await.unwrap().commit;
        assert_eq!(pinned(run, "").await, "", "nobody said it yet");
        assert_eq!(pinned(run, &first).await, first);
        assert_eq!(pinned(run, &moved).await, first, "the tag moved meanwhile");
        assert_eq!(pinned(run, "").await, first);
        assert_eq!(pinned(RunId::from_counter(8), &moved).await, moved, "another run");
        let restored = ActionPins { lineage: Arc::default(), ..pins.clone() };
        run_objects::record_predecessor(&pins.objects(), "d", "c").await.unwrap();
        assert_eq!(restored.pin("d", run, request_for(&moved)).await.unwrap().commit, first);
        assert_eq!(
            of(&pins.objects(), "d", run).await.unwrap(),
            [("a/b@v1".into(), first.clone())]
        );
        run_objects::remove(&pins.objects(), "c", run).await.unwrap();
        assert_eq!(pinned(run, &moved).await, moved);
        pins.pin("c", run, request_for("../../x")).await.unwrap_err();
    }
}
