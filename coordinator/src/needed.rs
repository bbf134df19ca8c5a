//! Lists the blobs that runs need: submissions with their secrets and sources, job specifications,
//! results with their logs, and artifacts.
//!
//! In an object store, the garbage collector keeps the blobs of all retained runs.
//!
//! Without an object store, the coordinator's local store has the only copy. Eviction then keeps
//! the blobs of runs in progress. It also keeps the logs and artifacts of the newest finished runs,
//! up to half of the store, because logs and artifacts cannot be re-created. Other blobs are
//! evicted least recently used first.
//!
//! Blobs are not pinned as they arrive. Instead, the list is computed just before each eviction.
//! Evictions are rare, and a freshly computed list is exact.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Weak};

use steading_cas::tree::TreeError;
use steading_cas::{Front, Root, Store};
use steading_core::{Progress, Run, State};
use steading_model::{Digest, DigestFunction, Space, plain_label};
use steading_pipeline::job::PARTS_LABEL;

use crate::intake::documents::{DocumentError, Documents, ProjectDocuments, unless_gone};
use crate::replica::Replica;

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// Ended runs that an eviction looks into: a put waits for it.
const ENDED_RUNS_MAX: usize = 1_000;

/// Lists them; none while the state may not be all there, or something cannot be read that
/// may be read later: nobody can tell now, and nothing goes. Blocks.
pub(crate) fn in_own_store(
    replica: &Replica,
    documents: &Weak<Documents>,
    bytes_max: u64,
) -> Option<Vec<(Space, DigestFunction, Digest)>> {
    let documents = documents.upgrade()?;
    if !replica.standing().borrow().leads {
        return None;
    }
    let state = replica.view();
    let list = || {
        let mut spaces: BTreeMap<Space, BTreeSet<Root>> = BTreeMap::new();
        for (space, root) in by_forges(&state).chain(by_releases(&documents, &state)?) {
            spaces.entry(space).or_default().insert(root);
        }
        for run in state.open_runs() {
            let space = run.definition.space();
            spaces.entry(space).or_default().extend(by_run(&documents.of(space), &state, run)?);
        }
        let mut named = by_ended_runs(&documents, &state, bytes_max / 2)?;
        for (space, roots) in spaces {
            let blobs = below(&documents.front().of(space), roots)?;
            named.extend(blobs.into_iter().map(|digest| (space, FUNCTION, digest)));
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

/// All but the sources of the newest ones that fit into `room`, bytes of the disk: the logs of all before any artifact. Blocks.
fn by_ended_runs(
    documents: &Arc<Documents>,
    state: &State,
    mut room: u64,
) -> anyhow::Result<Vec<(Space, DigestFunction, Digest)>> {
    let (open, mut named) =
        (BTreeSet::from_iter(state.open_runs().map(|it| it.id)), HashSet::new());
    let ended =
        || state.runs_newest_first().filter(|it| !open.contains(&it.id)).take(ENDED_RUNS_MAX);
    let told = ended().map(|run| {
        let mut roots = by_run(&documents.of(run.definition.space()).lent(), state, run)?;
        roots.retain(|root| matches!(root, Root::Blob(_)));
        anyhow::Ok((run.definition.space(), roots))
    });
    let artifacts = ended().flat_map(|run| {
        state
            .artifacts_of(run.id)
            .map(|(_, it)| Ok((run.definition.space(), vec![Root::Tree(it.root)])))
    });
    for next in told.chain(artifacts) {
        let (space, roots) = next?;
        let front = documents.front().of(space).lent();
        let mut blobs = below(&front, BTreeSet::from_iter(roots))?;
        blobs.retain(|it| {
            !named.contains(&(space, FUNCTION, *it)) && !front.store().is_absent(FUNCTION, it)
        });
        let take = |left: u64, it: &Digest| left.checked_sub(Store::bytes_for(it.size));
        if let Some(left) = blobs.iter().try_fold(room, take) {
            named.extend(blobs.into_iter().map(|it| (space, FUNCTION, it)));
            room = left;
        }
    }
    Ok(named.into_iter().collect())
}

/// Their files and provenance, and the sources on which they are promoted. Blocks.
pub(crate) fn by_releases(
    documents: &Arc<Documents>,
    state: &State,
) -> Result<Vec<(Space, Root)>, DocumentError> {
    let (mut roots, mut seen) = (Vec::new(), BTreeSet::new());
    for release in state.all_releases() {
        let (space, it) = (Space::from(release.tenancy.project), &release.definition);
        let mut trees = Vec::from_iter(it.files.into_iter().chain(it.sboms));
        if seen.insert((space, release.submission))
            && let Some(named) =
                unless_gone(documents.of(space).named_by_submission(&release.submission))?
        {
            trees.extend([named.source].into_iter().chain(named.git));
        }
        let blobs = [it.statement, release.submission].map(Root::Blob);
        roots.extend(trees.into_iter().map(Root::Tree).chain(blobs).map(|root| (space, root)));
    }
    Ok(roots)
}

/// The runners of forges, and the payloads of events that can still start something.
pub(crate) fn by_forges(state: &State) -> impl Iterator<Item = (Space, Root)> {
    let runners = state.bridges().filter_map(|(_, bridge)| {
        Some((bridge.definition.project.id.into(), Root::Tree(bridge.runner.as_ref()?.root)))
    });
    let projects =
        BTreeSet::from_iter(state.repositories().map(|(_, it)| it.definition.project.id));
    let events = projects
        .into_iter()
        .flat_map(|project| state.events_of(project).map(move |(_, it)| (project, it)));
    let events = events.filter(|(_, it)| it.progress != Progress::Done);
    runners.chain(events.map(|(project, it)| (project.into(), Root::Blob(it.definition.payload))))
}

/// What is gone or unreadable for ever names nothing: the run fails where it needs it. Blocks.
///
/// # Errors
///
/// The store failed, so that what it names is not known.
pub(crate) fn by_run(
    documents: &ProjectDocuments,
    state: &State,
    run: &Run,
) -> Result<Vec<Root>, DocumentError> {
    let submission = run.definition.submission;
    let mut blobs = vec![submission];
    let mut trees: Vec<Digest> = state.artifacts_of(run.id).map(|(_, it)| it.root).collect();
    if let Some(named) = unless_gone(documents.named_by_submission(&submission))? {
        trees.extend([named.source].into_iter().chain(named.git));
        blobs.extend(named.secrets);
    }
    let mut results = Vec::from_iter(state.attempts_set_aside(run.id).filter_map(|it| it.result));
    for job in state.jobs_of(run.id) {
        blobs.push(job.definition.spec);
        if job.definition.labels.iter().any(|label| plain_label(label) == PARTS_LABEL) {
            let parts = unless_gone(documents.parts_of_spec(&job.definition.spec))?;
            blobs.extend(parts.into_iter().flatten());
        }
        let last = job.outcome().and_then(|outcome| outcome.result);
        let earlier = state.earlier_attempts(job.id).filter_map(|(_, row)| row.result);
        results.extend(earlier.chain(last));
    }
    for result in results {
        blobs.push(result);
        if let Some(facts) = unless_gone(documents.result(&result))? {
            blobs.extend(facts.logs.values().chain(&facts.tests));
        }
    }
    Ok(blobs.into_iter().map(Root::Blob).chain(trees.into_iter().map(Root::Tree)).collect())
}

/// All blobs that these reach in the store. Blocks.
pub(crate) fn below(front: &Front, roots: BTreeSet<Root>) -> Result<HashSet<Digest>, TreeError> {
    let mut blobs = HashSet::new();
    for root in roots {
        match root {
            Root::Blob(blob) => blobs.extend([blob]),
            Root::Tree(root) => blobs.extend(front.tree_blobs(FUNCTION, &root)?),
        }
    }
    Ok(blobs)
}
