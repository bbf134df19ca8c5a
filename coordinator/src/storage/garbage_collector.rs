//! Garbage collection of the object store. The leader gathers the GC roots, and `steading_cas`
//! marks and deletes the blobs.
//!
//! Each feature declares its own roots by implementing [`RootSource`].

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_base::Backoff;
use steading_cas::{BlobTotals, DurableStore, GcMode, GcStats, TieredStore};
use steading_core::LEVEL_0_2;
use steading_model::{Digest, DigestFunction, Space, Timestamp};
use steading_proto::v1;
use steading_proto::v1::forget_request::Entries;
use steading_proto::v1::survey_request::Purpose as Wanted;
use steading_raft::Replica;
use tokio::sync::{Mutex, RwLock};
use tonic::{Request, Response, Status};

use crate::cluster::restore_takeover;
use crate::runs::gc_root_source::{RootScan, RootSource, RootsBySpace};
use crate::runs::intake::documents::Documents;
use crate::storage::local_eviction;
use crate::storage::workflow_cache::Caches;
use crate::storage::workflow_cache::gc_roots::live_spaces;
use crate::util::blocking::blocking;
use crate::util::controller::{Controller, Next, Scope};
use crate::util::leadership::Leadership;
use crate::util::rpc::{RpcResult, into_error};

/// Interval between checks for a due collection, and the delay before the first check.
const PERIOD: Duration = Duration::from_secs(3_600);

/// The garbage collector, which also implements the `Cache` gRPC service. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct GarbageCollector {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) documents: Arc<Documents>,
    pub(crate) caches: Caches,
    /// The store for the cluster's named objects, as opposed to blobs.
    pub(crate) objects: DurableStore,
    pub(crate) sources: &'static [&'static dyn RootSource],
    pub(crate) results_kept: Duration,
    /// Locked during any pass that marks reachable blobs.
    pub(crate) busy: Arc<Mutex<()>>,
    /// Held exclusively while the blobs of a deleted run are erased. A job's completion holds it
    /// shared, from the check that the job's logs exist until the state refers to them. The value is
    /// the time at which the last erasure ended.
    pub(crate) erasing: Arc<RwLock<Timestamp>>,
    /// The Raft term and error message of the last collection, if it failed.
    pub(crate) failed: Arc<parking_lot::Mutex<Option<(u64, String)>>>,
}

impl v1::cache_server::Cache for GarbageCollector {
    async fn survey(&self, request: Request<v1::SurveyRequest>) -> RpcResult<v1::SurveyResponse> {
        let purpose = match request.get_ref().purpose() {
            Wanted::Unspecified => GcMode::Count,
            Wanted::Tell => GcMode::DryRun,
            Wanted::Read => GcMode::Verify,
            Wanted::Collect => GcMode::Collect,
        };
        let (tallies, due_in) = Box::pin(self.pass(purpose, false)).await?;
        let state = self.replica.view();
        let names: BTreeMap<Space, &str> =
            state.projects().map(|it| (it.id.into(), it.name.as_str())).collect();
        let amount = |BlobTotals { blobs, bytes }| Some(v1::Amount { blobs, bytes });
        let told = |(space, tally): (Space, GcStats)| v1::ProjectSurvey {
            project: names.get(&space).map_or_else(|| space.to_string(), |name| (*name).to_owned()),
            stored: amount(tally.stored),
            results: tally.results,
            results_old: tally.results_expired,
            unreached: amount(tally.unreachable),
            due: amount(tally.due),
            missing: tally.missing,
            missing_digests: tally.missing_sample.iter().map(Digest::to_string).collect(),
            corrupt: tally.corrupt,
            evicted: tally.evicted,
        };
        let tallies = tallies.into_iter().filter(|(_, tally)| *tally != GcStats::default());
        Ok(Response::new(v1::SurveyResponse {
            projects: tallies.map(told).collect(),
            due_in_ms: due_in.as_millis() as u64,
            results_kept_ms: self.results_kept.as_millis() as u64,
            has_origin: self.documents.front().durable_store().is_some(),
        }))
    }

    async fn forget(&self, request: Request<v1::ForgetRequest>) -> RpcResult<v1::ForgetResponse> {
        let by = crate::auth::principal(&request)?;
        self.leadership.term()?;
        let v1::ForgetRequest { project, entries: meant, delete } = request.into_inner();
        let state = self.replica.view();
        let found = project.parse().ok().and_then(|name| state.project(&name));
        let unknown =
            || Status::not_found("project not found: run `stead project list` to see all projects");
        let space = Space::from(found.ok_or_else(unknown)?.id);
        let entries = match meant.clone() {
            None => {
                return Err(Status::invalid_argument(
                    "the request does not specify which entries to remove",
                ));
            }
            Some(Entries::KeyPrefix(prefix)) => self.caches.forget(space, &prefix, delete).await?,
            Some(Entries::Tool(tool)) => {
                let is_meant =
                    move |scope: &str| scope.split('/').nth(2).unwrap_or_default() == tool;
                self.documents.front().for_space(space).forget(Box::new(is_meant), delete).await?
            }
        };
        if delete {
            tracing::warn!(%by, project, ?meant, entries, "cache entries removed");
        }
        Ok(Response::new(v1::ForgetResponse { entries }))
    }
}

/// Collects garbage once a day.
impl Controller for GarbageCollector {
    const NAME: &'static str = "garbage-collector";
    const SCOPE: Scope = Scope::LeaderMaintenance;
    const FIRST_DELAY: Duration = PERIOD;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let collected = Box::pin(self.pass(GcMode::Collect, true)).await.map_err(into_error);
        collected.context("garbage collection of the object store failed")?;
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

impl GarbageCollector {
    /// Runs one pass. Returns statistics for each cache namespace, and the time until the next pass
    /// may delete blobs. With `if_due`, the pass is skipped unless that time has come.
    async fn pass(
        &self,
        purpose: GcMode,
        if_due: bool,
    ) -> Result<(BTreeMap<Space, GcStats>, Duration), Status> {
        let term = self.leadership.term()?;
        let busy = |_| {
            Status::aborted(
                "another garbage collection or verification of the cache is in progress; try \
                 again later",
            )
        };
        let _alone =
            (purpose != GcMode::Count).then(|| self.busy.try_lock()).transpose().map_err(busy)?;
        let Some(origin) = self.documents.front().durable_store() else {
            return Ok((self.survey_local_store(purpose).await?, Duration::ZERO));
        };
        if purpose == GcMode::Collect {
            self.check_ready()?;
        }
        let work = async {
            if purpose == GcMode::Collect {
                self.check_sole_owner(origin).await?;
            }
            let mut pass = origin.begin_gc_pass(purpose, self.results_kept).await?;
            let due_in = pass.due_in();
            if if_due && !due_in.is_zero() {
                return Ok((BTreeMap::new(), due_in));
            }
            let roots = if purpose == GcMode::Count {
                RootsBySpace::new()
            } else {
                self.roots(None).await?
            };
            pass.keep_only(live_spaces(&self.replica.view()));
            pass.repair_from(self.documents.front().store());
            let tallies = Box::pin(pass.run(&roots)).await?;
            if purpose == GcMode::Collect {
                let bytes = tallies.values().map(|tally| tally.due.bytes).sum();
                metrics::counter!("steading_collected_bytes_total").increment(bytes);
                tracing::info!(bytes, "origin.collected");
                let missing: u64 = tallies.values().map(|tally| tally.missing).sum();
                if missing > 0 {
                    tracing::error!(
                        missing,
                        "blobs are missing from the object store: run `stead cache verify`"
                    );
                }
            }
            Ok((tallies, due_in))
        };
        let done: Result<_, Status> = tokio::select! {
            done = work => done,
            refusal = term.ended() => return Err(refusal),
        };
        if purpose == GcMode::Collect {
            *self.failed.lock() =
                done.as_ref().err().map(|it| (self.term(), it.message().to_owned()));
        }
        done
    }

    /// Returns the error of the last collection. An error from an earlier term is ignored, because
    /// another leader may have collected since then.
    pub(crate) fn error(&self) -> Option<String> {
        let (term, why) = self.failed.lock().clone()?;
        (term == self.term()).then_some(why)
    }

    fn term(&self) -> u64 {
        self.replica.raft_status().borrow().term
    }

    /// Checks that blobs can be erased safely, which requires that this farm knows all GC roots of
    /// the store.
    pub(crate) async fn check_may_erase(&self) -> Result<(), Status> {
        let Some(origin) = self.documents.front().durable_store() else { return Ok(()) };
        self.check_ready()?;
        self.check_sole_owner(origin).await
    }

    /// Fails if the feature level is too low for garbage collection, or if the farm is paused after
    /// a restore. Both conditions are temporary, and `stead status` already reports them.
    fn check_ready(&self) -> Result<(), Status> {
        if self.replica.view().feature_level() < LEVEL_0_2 {
            return Err(Status::failed_precondition(
                "garbage collection is paused until every coordinator of release 0.1.0 is upgraded",
            ));
        }
        if self.replica.view().is_paused() {
            return Err(Status::failed_precondition(
                "garbage collection is paused after a restore, because a later backup may still \
                 reference the blobs: run `stead cluster resume` first",
            ));
        }
        Ok(())
    }

    /// Fails if another farm uses the object store, because that farm's GC roots are unknown here.
    async fn check_sole_owner(&self, origin: &DurableStore) -> Result<(), Status> {
        let own = self.replica.cluster_id();
        for name in origin.list_objects(&["clusters"]).await?.into_iter().map(|it| it.name) {
            if (name == own) == restore_takeover::successor(origin, &name).await?.is_some() {
                return Err(Status::failed_precondition(format!(
                    "the object store is shared with farm `{name}`, or a restored farm has \
                     replaced this farm. If farm `{name}` is permanently gone, write `{own}` to \
                     the object `taken-over/{name}` in the object store"
                )));
            }
        }
        Ok(())
    }

    /// The GC roots, including everything that was acknowledged before the call. If `only` names a
    /// cache namespace, the roots of other namespaces are incomplete.
    pub(crate) async fn roots(&self, only: Option<Space>) -> Result<RootsBySpace, Status> {
        let scan = RootScan {
            state: self.replica.view_after_barrier().await?,
            replica: self.replica.clone(),
            documents: Arc::clone(&self.documents),
            objects: self.objects.clone(),
            only,
        };
        let mut roots = RootsBySpace::new();
        for &source in self.sources {
            source.roots(&scan).await?.into_iter().for_each(|it| it.add_to(&mut roots));
        }
        Ok(roots)
    }

    async fn survey_local_store(
        &self,
        purpose: GcMode,
    ) -> Result<BTreeMap<Space, GcStats>, Status> {
        if purpose == GcMode::Collect {
            return Err(Status::failed_precondition(
                "this farm has no object store to collect: the coordinator evicts blobs \
                 automatically when it exceeds `store_bytes_max`",
            ));
        }
        let roots =
            if purpose == GcMode::Count { RootsBySpace::new() } else { self.roots(None).await? };
        let front = self.documents.front().clone();
        let (replica, documents) = (self.replica.clone(), Arc::downgrade(&self.documents));
        let sources = self.sources;
        let kept = move || local_eviction::protected_local_blobs(&replica, &documents, sources, 0);
        blocking(move || survey_store(&front, purpose, roots, kept)).await?
    }
}

/// Counts or verifies the blobs in the local store of a farm without an object store. Blocks.
///
/// `kept` returns the blobs that are protected from eviction. If it returns `None`, every absent
/// blob counts as missing rather than evicted.
fn survey_store(
    front: &TieredStore,
    purpose: GcMode,
    roots: RootsBySpace,
    kept: impl FnOnce() -> Option<Vec<(Space, DigestFunction, Digest)>>,
) -> Result<BTreeMap<Space, GcStats>, Status> {
    let mut tallies: BTreeMap<Space, GcStats> = BTreeMap::new();
    for (space, function, digest) in front.store().list().into_iter().filter(|it| it.2.size > 0) {
        let tally = tallies.entry(space).or_default();
        tally.stored.add(&digest);
        let is_bad = purpose == GcMode::Verify
            && !front.store().for_space(space).verify(function, &digest)?;
        tally.corrupt += u64::from(is_bad);
    }
    let kept = LazyCell::new(|| kept().map(HashSet::<_>::from_iter));
    for (space, roots) in roots {
        let front = front.for_space(space).untracked();
        let blobs = local_eviction::reachable_blobs(&front, roots)?;
        let tally = tallies.entry(space).or_default();
        for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
            let blobs = Vec::from_iter(blobs.iter().filter(|it| it.0 == function).map(|it| it.1));
            for digest in front.store().missing(function, &blobs) {
                match kept.as_ref().is_none_or(|kept| kept.contains(&(space, function, digest))) {
                    true => tally.record_missing(digest),
                    false => tally.evicted += 1,
                }
            }
        }
    }
    Ok(tallies)
}

#[cfg(test)]
mod tests {
    use steading_cas::{ActionCache, Root, Store, StoreOptions};

    use super::*;
    use crate::runs::gc_root_source::GcRoot;

    #[test]
    fn root_is_looked_up_in_its_own_digest_function() {
        let dir = tempfile::tempdir().unwrap();
        let store =
            Store::open(dir.path(), StoreOptions { bytes_max: 1 << 30, durable: false }).unwrap();
        let layer = store.put(DigestFunction::Sha256, b"layer").unwrap();
        let front = TieredStore::new(store.clone(), ActionCache::open(&store).unwrap(), None);
        for (function, missing) in [(DigestFunction::Sha256, 0), (DigestFunction::Blake3, 1)] {
            let mut roots = RootsBySpace::new();
            GcRoot { space: Space::UNDIVIDED, function, root: Root::Blob(layer) }
                .add_to(&mut roots);
            let stats = survey_store(&front, GcMode::DryRun, roots, || None).unwrap();
            assert_eq!(stats[&Space::UNDIVIDED].missing, missing, "{function:?}");
        }
    }
}
