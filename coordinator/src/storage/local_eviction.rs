//! Decides which blobs a coordinator without an object store must not evict.
//!
//! Such a coordinator's local store has the only copy. Eviction keeps the essential roots of every
//! feature, such as the blobs of runs in progress. It also keeps the logs and artifacts of the
//! newest finished runs, up to half of the store, because logs and artifacts cannot be re-created.
//! Projects share that half equally, and a share that a project does not use goes to the others.
//! Other blobs are evicted least recently used first.
//!
//! Blobs are not pinned as they arrive. Instead, the list is computed just before each eviction.
//! Evictions are rare, and a freshly computed list is exact.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashSet};
use std::sync::{Arc, Weak};

use steading_cas::tree::TreeError;
use steading_cas::{Root, Store, TieredStore};
use steading_core::{Run, State};
use steading_model::{Digest, DigestFunction, Space};
use steading_raft::Replica;

use crate::runs::gc_root_source::{RootSource, RootsBySpace};
use crate::runs::gc_roots::run_roots;
use crate::runs::intake::documents::Documents;

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// Limit on the finished runs that an eviction examines, because an upload waits for the eviction.
const ENDED_RUNS_MAX: usize = 1_000;

/// Lists the blobs that the local store must not evict. Blocks.
///
/// Returns `None` if the state may be incomplete or a read fails temporarily. The caller must then
/// evict nothing.
pub(crate) fn protected_local_blobs(
    replica: &Replica,
    documents: &Weak<Documents>,
    sources: &[&dyn RootSource],
    bytes_max: u64,
) -> Option<Vec<(Space, DigestFunction, Digest)>> {
    let documents = documents.upgrade()?;
    if !replica.raft_status().borrow().leads {
        return None;
    }
    let state = replica.view();
    let list = || {
        let mut spaces = RootsBySpace::new();
        for source in sources {
            source
                .essential_roots(&state, &documents)?
                .into_iter()
                .for_each(|it| it.add_to(&mut spaces));
        }
        let mut named = finished_run_blobs(&documents, &state, bytes_max / 2)?;
        for (space, roots) in spaces {
            let blobs = reachable_blobs(&documents.front().for_space(space), roots)?;
            named.extend(blobs.into_iter().map(|(function, digest)| (space, function, digest)));
        }
        anyhow::Ok(named)
    };
    let unknown = |error: &anyhow::Error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "cannot determine which blobs active runs need, so nothing is evicted"
        );
    };
    list().inspect_err(unknown).ok()
}

/// Lists the logs and artifacts of finished runs that fit into `budget_bytes` of disk space.
/// Blocks.
///
/// The next item always goes to the project that has the fewest bytes once it gets its item. A
/// project therefore loses nothing to another project while it stays within an equal share.
fn finished_run_blobs(
    documents: &Arc<Documents>,
    state: &State,
    mut budget_bytes: u64,
) -> anyhow::Result<Vec<(Space, DigestFunction, Digest)>> {
    let projects = ended_runs_by_project(state);
    let mut items = Vec::from_iter(projects.iter().map(|runs| items_of(documents, state, runs)));
    let bytes = |blobs: &[(Space, Digest)]| -> u64 {
        blobs.iter().map(|(_, it)| Store::bytes_for(it.size)).fold(0, u64::saturating_add)
    };
    let (mut named, mut used) = (HashSet::new(), vec![0_u64; projects.len()]);
    let (mut next, mut due) = (BinaryHeap::new(), Vec::from_iter(0..projects.len()));
    loop {
        for project in due.drain(..) {
            if let Some(mut blobs) = items[project].next().transpose()? {
                blobs.retain(|it| !named.contains(it));
                next.push(Reverse((used[project].saturating_add(bytes(&blobs)), project, blobs)));
            }
        }
        let Some(Reverse((_, project, mut blobs))) = next.pop() else { break };
        // Legacy projects share one cache namespace, so another project may already have added
        // these blobs.
        blobs.retain(|it| !named.contains(it));
        if let Some(left) = budget_bytes.checked_sub(bytes(&blobs)) {
            used[project] += budget_bytes - left;
            budget_bytes = left;
            named.extend(blobs);
        }
        due.push(project);
    }
    Ok(named.into_iter().map(|(space, digest)| (space, FUNCTION, digest)).collect())
}

/// The newest finished runs of each project, newest first. Projects share [`ENDED_RUNS_MAX`] equally.
fn ended_runs_by_project(state: &State) -> Vec<Vec<&Run>> {
    let open = BTreeSet::from_iter(state.open_runs().map(|it| it.id));
    let mut projects: BTreeMap<_, Vec<&Run>> = BTreeMap::new();
    for run in state.runs_newest_first().filter(|it| !open.contains(&it.id)) {
        projects.entry(&run.definition.request.project).or_default().push(run);
    }
    let mut projects = Vec::from_iter(projects.into_values());
    projects.sort_by_key(Vec::len);
    let (mut left, count) = (ENDED_RUNS_MAX, projects.len());
    for (done, runs) in projects.iter_mut().enumerate() {
        runs.truncate(left.div_ceil(count - done));
        left -= runs.len();
    }
    projects
}

/// The stored blobs of a project's runs, in the order in which they are protected: one item for
/// the logs and results of each run, then one item for each artifact. Iterating blocks.
fn items_of<'a>(
    documents: &'a Arc<Documents>,
    state: &'a State,
    runs: &'a [&'a Run],
) -> impl Iterator<Item = anyhow::Result<Vec<(Space, Digest)>>> + 'a {
    let logs = runs.iter().map(move |run| {
        let mut roots = run_roots(&documents.of(run.definition.space()).untracked(), state, run)?;
        roots.retain(|root| matches!(root, Root::Blob(_)));
        anyhow::Ok((run.definition.space(), roots))
    });
    let artifacts = runs.iter().flat_map(move |run| {
        let space = run.definition.space();
        state.artifacts_of(run.id).map(move |(_, it)| Ok((space, vec![Root::Tree(it.root)])))
    });
    logs.chain(artifacts).map(move |item| {
        let (space, roots) = item?;
        let front = documents.front().for_space(space).untracked();
        let roots = roots.into_iter().map(|root| (FUNCTION, root)).collect();
        let blobs = reachable_blobs(&front, roots)?.into_iter().map(|(_, digest)| digest);
        let stored = blobs.filter(|it| !front.store().is_absent(FUNCTION, it));
        Ok(stored.map(|it| (space, it)).collect())
    })
}

/// The names of the run's artifacts that have lost a blob to eviction. Only a store without an
/// object store evicts artifacts, and only after their run has finished. Blocks.
pub(crate) fn evicted_artifacts(front: &TieredStore, state: &State, run: &Run) -> Vec<String> {
    if front.durable_store().is_some() || state.open_runs().any(|open| open.id == run.id) {
        return Vec::new();
    }
    let front = front.for_space(run.definition.space()).untracked();
    // If the disk fails, the download reports the error.
    let is_evicted = |root: &Digest| {
        let blobs = front.tree_blobs(FUNCTION, root);
        blobs.is_ok_and(|blobs| !front.store().missing(FUNCTION, &blobs).is_empty())
    };
    let artifacts =
        state.artifacts_of(run.id).filter(|(_, it)| it.files > 0 && is_evicted(&it.root));
    artifacts.map(|(name, _)| name.to_owned()).collect()
}

/// Returns all blobs that are reachable from `roots`. Blocks.
pub(crate) fn reachable_blobs(
    front: &TieredStore,
    roots: BTreeSet<(DigestFunction, Root)>,
) -> Result<HashSet<(DigestFunction, Digest)>, TreeError> {
    let mut blobs = HashSet::new();
    for (function, root) in roots {
        match root {
            Root::Blob(blob) => blobs.extend([(function, blob)]),
            Root::Tree(root) => blobs.extend(
                front.tree_blobs(function, &root)?.into_iter().map(|blob| (function, blob)),
            ),
        }
    }
    Ok(blobs)
}
