//! The GC roots of `actions/cache` entries.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use steading_cas::{DurableStore, DurableStoreError, Root};
use steading_core::State;
use steading_model::Space;

use super::key_path::ENTRY_SUFFIX;
use super::scope::space_of;
use super::{CACHES_DIR, StoredEntry, parts};
use crate::runs::gc_root_source::{GcRoot, RootScan, RootSource, RootsFuture};

/// Maximum number of entries that are read concurrently.
const READS_AT_ONCE: usize = 32;

/// The content of all entries, except the entries of removed projects.
#[derive(Debug)]
pub(crate) struct CacheEntryRoots;

impl RootSource for CacheEntryRoots {
    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        Box::pin(async move {
            let mut roots = entry_roots(&scan.objects).await?;
            // Read the projects after the entries, so that the project of every entry is known.
            let live = live_spaces(&*scan.replica.view_after_barrier().await?);
            roots.retain(|it| live.contains(&it.space));
            Ok(roots)
        })
    }
}

/// Returns the cache namespaces whose cache entries are kept. A removed project loses its cache
/// entries, but its runs keep their blobs until retention deletes the runs.
pub(crate) fn live_spaces(state: &State) -> BTreeSet<Space> {
    let projects = state.projects().filter(|it| !it.removed);
    projects.map(|it| it.id.into()).chain([Space::UNDIVIDED]).collect()
}

async fn entry_roots(objects: &DurableStore) -> Result<Vec<GcRoot>, DurableStoreError> {
    let read = |name: String| async move {
        let bytes = objects.get_object(&parts(&format!("{CACHES_DIR}/{name}"))).await?;
        let root = || {
            let kept: StoredEntry = serde_json::from_slice(&bytes?).ok()?;
            let root = if kept.archive.is_empty() { Root::Tree } else { Root::Blob };
            Some(GcRoot::blake3(
                space_of(name.split('/').next()?),
                root(kept.content().parse().ok()?),
            ))
        };
        Ok(Vec::from_iter(root()))
    };
    let listed = objects.list_objects(&[CACHES_DIR]).await?.into_iter().map(|it| it.name);
    let entries: Vec<String> = listed.filter(|name| name.ends_with(ENTRY_SUFFIX)).collect();
    stream::iter(entries).map(read).buffer_unordered(READS_AT_ONCE).try_concat().await
}
