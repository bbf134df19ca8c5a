//! Deletes a run, with every copy of its output that the coordinators and the object store hold.
//!
//! # Design
//!
//! - The unit is the run rather than one log. A step's output also reaches annotations, summaries,
//!   test reports and failure messages, and every API finds those through the run. Once the run is
//!   gone from the state, none of them can be served.
//! - The leader first stores a manifest of the run's output, then proposes the deletion, and then
//!   purges the stores. The purge needs only the manifest, so repeating a failed request completes it.
//! - A blob that a retained run, a release or an entry of `actions/cache` refers to stays. All blobs
//!   stay while another farm uses the object store, because that farm's roots are unknown.
//! - A job may finish with an identical log during the purge. The job is either recorded before the
//!   purge erases anything, or its agent is asked to upload the log again.
//! - Every coordinator removes its own copies when it learns of the deletion, and again after a
//!   restart. A coordinator that was offline therefore catches up.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use steading_base::Backoff;
use steading_cas::{Root, TieredStore};
use steading_core::{Deletion, LEVEL_0_3, Proposal, Run, State};
use steading_model::{Digest, DigestFunction, Right, RunId, Space, Timestamp};
use steading_workflow::job::JobResult;
use tokio::sync::watch;
use tonic::Status;

use crate::auth::Caller;
use crate::auth::access;
use crate::logs::archive;
use crate::logs::live::Logs;
use crate::runs::gc_root_source::{GcRoot, RootScan, RootSource, RootsFuture};
use crate::runs::gc_roots;
use crate::runs::intake::documents::unless_gone;
use crate::runs::run_objects::{self, LOGS, lineage, run_directory};
use crate::storage::garbage_collector::GarbageCollector;
use crate::util::blocking::blocking;
use crate::util::controller::{Controller, Next, Scope, changed};
use crate::util::rpc::{internal, into_error};

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// Most job results that are read concurrently.
const READS_AT_ONCE: usize = 16;

/// The shortest time between two checks for deletions that this coordinator has not handled.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The time to wait before a failed removal of local copies is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Deletes runs. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Deleter {
    pub(crate) collector: GarbageCollector,
    pub(crate) logs: Arc<Logs>,
}

/// The data that a run left in the stores. Digests have the form `HASH/SIZE`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Manifest {
    /// Job results, logs, test reports, and the logs of cached steps.
    blobs: BTreeSet<String>,
    /// The scope and action of each cached step result that the run wrote or replayed.
    actions: BTreeSet<(String, String)>,
}

impl Deleter {
    /// Deletes a finished run, or completes an earlier deletion of it. Requires `manage`.
    pub(crate) async fn delete(&self, caller: &Caller, id: RunId) -> Result<(), Status> {
        let replica = &self.collector.replica;
        let state = access::current_at(replica, LEVEL_0_3, "cannot delete runs").await?;
        if let Some(earlier) = state.deletion(id)
            && access::may_read(&state, caller, earlier.project.as_str())
        {
            access::permit(&state, caller, &earlier.project, Right::Manage)?;
            return self.purge(id, earlier).await;
        }
        let (run, permit) = access::run(&state, caller, id, Right::Manage)?;
        if !run.has_ended() {
            return Err(Status::failed_precondition(format!(
                "`{id}` is still in progress: stop it with `stead cancel {id} --force` first"
            )));
        }
        let (manifest, by) = (self.store_manifest(&state, run).await?, permit.principal()?);
        tracing::info!(%caller, run = %id, "run.delete");
        replica.propose(Proposal::DeleteRun { run: id, manifest, by }).await?;
        let state = replica.view();
        let deletion =
            state.deletion(id).ok_or_else(|| internal("the deletion was not recorded"))?;
        self.purge(id, deletion).await
    }

    async fn store_manifest(&self, state: &State, run: &Run) -> Result<Digest, Status> {
        let documents = self.collector.documents.of(run.definition.space());
        let (front, mut manifest) = (documents.front(), Manifest::default());

        let results = results_of(state, run.id);
        manifest.blobs.extend(results.iter().map(Digest::to_string));
        let read = |digest: Digest| {
            let documents = documents.clone();
            blocking(move || unless_gone(documents.read("job result", &digest)))
        };
        let mut results = stream::iter(results).map(read).buffer_unordered(READS_AT_ONCE);
        let mut actions: BTreeSet<Digest> = BTreeSet::new();
        while let Some(bytes) = results.try_next().await? {
            let bytes = bytes?.unwrap_or_default();
            let result: JobResult = serde_json::from_slice(&bytes).unwrap_or_default();
            actions.extend(result.steps.iter().filter_map(|it| it.action.parse::<Digest>().ok()));
            manifest.blobs.extend(result.logs.into_values().chain(result.tests.map(|it| it.cases)));
        }

        let mut scopes = BTreeSet::from([run.definition.scope()]);
        scopes.extend(run.definition.tenancy.as_ref().map(|it| it.trusted_scope()));
        for scope in scopes {
            for action in &actions {
                if let Some(entry) = front.get_action(scope.as_str(), FUNCTION, action).await? {
                    let log = entry.result.stdout_digest;
                    manifest.blobs.extend(log.map(|it| format!("{}/{}", it.hash, it.size_bytes)));
                    manifest.actions.insert((scope.to_string(), action.to_string()));
                }
            }
        }

        // The logs of lost attempts.
        let objects = &self.collector.objects;
        for cluster in lineage(objects, self.collector.replica.cluster_id()).await? {
            let folder = run_directory(&cluster, run.id);
            for listed in objects.list_objects(&[LOGS, &folder]).await? {
                let index = objects.get_object(&[LOGS, &folder, &listed.name]).await?;
                for Root::Blob(log) | Root::Tree(log) in archive::roots(&index.unwrap_or_default())
                {
                    manifest.blobs.insert(log.to_string());
                }
            }
        }

        let (front, bytes) = (front.clone(), serde_json::to_vec(&manifest).map_err(internal)?);
        let stored = blocking(move || front.put_many_blocking(FUNCTION, [&bytes[..]])).await??;
        stored.first().copied().ok_or_else(|| internal("the manifest was not stored"))
    }

    /// Removes what the manifest lists from the object store and from this coordinator.
    async fn purge(&self, run: RunId, deletion: &Deletion) -> Result<(), Status> {
        let GarbageCollector { replica, documents, objects, busy, erasing, .. } = &self.collector;
        let front = documents.front().for_space(deletion.space());
        let manifest = Manifest::read(&front, deletion.manifest).await?;
        for (scope, action) in &manifest.actions {
            let action = action.parse::<Digest>().map_err(internal)?;
            front.erase_action(scope, action).await?;
        }
        self.remove_log_files(run).await?;
        run_objects::remove(objects, replica.cluster_id(), run).await?;
        self.collector.check_may_erase().await.map_err(|status| {
            let why = status.message();
            let message = format!(
                "`{run}` is no longer listed, but its logs stay in the object store until you \
                 resolve this problem and delete the run again: {why}"
            );
            Status::new(status.code(), message)
        })?;
        // Exclude garbage collection, which could copy a blob into a new pack file while that blob
        // is being erased.
        let _no_collection = busy.lock().await;
        let (space, version) = (deletion.space(), replica.view().version());
        let mut roots = Box::pin(self.collector.roots(Some(space))).await?;
        // A manifest lists only blobs of one digest function, which other roots cannot reach.
        let roots = roots.remove(&space).unwrap_or_default().into_iter();
        let roots = Vec::from_iter(roots.filter(|it| it.0 == FUNCTION).map(|it| it.1));
        let unreached = Box::pin(front.unreached(manifest.blobs(), roots)).await?;
        // This lock blocks jobs from completing. Reading all GC roots is slow, so that was done
        // above. Under the lock, read only the roots that were added since.
        let mut erased_at = erasing.write().await;
        let roots = self.roots_since(space, version).await?;
        let erased = Box::pin(front.erase(unreached, roots)).await;
        *erased_at = Timestamp::from_ms(steading_base::now_ms());
        Ok(erased?)
    }

    /// The GC roots of the runs in the cache namespace `space` that changed after this `version` of
    /// the state.
    async fn roots_since(&self, space: Space, version: u64) -> Result<Vec<Root>, Status> {
        let state = self.collector.replica.view_after_barrier().await?;
        let documents = self.collector.documents.of(space);
        let read = move || {
            let changed = |run: &&Run| run.version > version && run.definition.space() == space;
            let runs = state.runs_newest_first().filter(changed);
            runs.map(|run| gc_roots::run_roots(&documents, &state, run))
                .collect::<Result<Vec<_>, _>>()
        };
        Ok(blocking(read).await??.concat())
    }

    async fn remove_copies_of(&self, run: RunId, deletion: &Deletion) -> Result<(), Status> {
        self.remove_log_files(run).await?;
        let front = self.collector.documents.front().for_space(deletion.space());
        // Erase local blobs only if they are cached copies from an object store. Otherwise they are
        // the only copy, and other runs may share them.
        if front.durable_store().is_some() {
            let manifest = Manifest::read(&front, deletion.manifest).await?;
            front.erase_local(manifest.blobs()).await;
        }
        Ok(())
    }

    async fn remove_log_files(&self, run: RunId) -> Result<(), Status> {
        let logs = Arc::clone(&self.logs);
        blocking(move || logs.remove_run(run)).await?.map_err(internal)
    }
}

/// Removes this coordinator's copies of deleted runs.
#[derive(Debug)]
pub(crate) struct DeletedRunCleanup {
    deleter: Deleter,
    changes: watch::Receiver<u64>,
    /// The deletions that this process has handled.
    done: BTreeSet<RunId>,
    has_failed: bool,
}

impl DeletedRunCleanup {
    pub(crate) fn new(deleter: Deleter) -> Self {
        let changes = deleter.collector.replica.changes();
        Self { deleter, changes, done: BTreeSet::new(), has_failed: false }
    }
}

impl Controller for DeletedRunCleanup {
    const NAME: &'static str = "deleted-runs";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        self.changes.mark_unchanged();
        let due: Vec<(RunId, Deletion)> = {
            let state = self.deleter.collector.replica.view();
            self.done.retain(|run| state.deletion(*run).is_some());
            let due = state.deletions().filter(|(run, _)| !self.done.contains(run));
            due.map(|(run, deletion)| (run, deletion.clone())).collect()
        };
        let mut result = Ok(Next::WhenWoken);
        for (run, deletion) in due {
            match self.deleter.remove_copies_of(run, &deletion).await {
                Ok(()) => _ = self.done.insert(run),
                Err(status) => {
                    let what = format!("cannot remove the local copies of deleted `{run}` yet");
                    result = Err(into_error(status)).context(what);
                }
            }
        }
        self.has_failed = result.is_err();
        result
    }

    async fn woken(&mut self) {
        tokio::time::sleep(if self.has_failed { RETRY_INTERVAL } else { CHECK_INTERVAL }).await;
        changed(&mut self.changes).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(RETRY_INTERVAL, RETRY_INTERVAL)
    }
}

/// The manifests of deleted runs, which a coordinator needs to remove its own copies.
#[derive(Debug)]
pub(crate) struct DeletionRoots;

impl RootSource for DeletionRoots {
    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        let deletions = scan.state.deletions();
        let roots = deletions.map(|(_, it)| GcRoot::blake3(it.space(), Root::Blob(it.manifest)));
        Box::pin(std::future::ready(Ok(roots.collect())))
    }
}

impl Manifest {
    /// Reads a manifest. A manifest that the store has lost lists nothing.
    async fn read(front: &TieredStore, digest: Digest) -> Result<Self, Status> {
        let front = front.clone();
        match blocking(move || front.get_blocking(FUNCTION, &digest)).await?? {
            Some(bytes) => serde_json::from_slice(&bytes).map_err(internal),
            None => Ok(Self::default()),
        }
    }

    fn blobs(&self) -> HashSet<Digest> {
        self.blobs.iter().filter_map(|it| it.parse().ok()).collect()
    }
}

/// The job results of all attempts of a run.
fn results_of(state: &State, run: RunId) -> Vec<Digest> {
    let mut results = Vec::from_iter(state.attempts_set_aside(run).filter_map(|it| it.result));
    for job in state.jobs_of(run) {
        results.extend(state.earlier_attempts(job.id).filter_map(|(_, it)| it.result));
        results.extend(job.outcome().and_then(|it| it.result));
    }
    results
}
