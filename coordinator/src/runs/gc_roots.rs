//! The GC roots of runs: submissions with their secrets and sources, job specifications, results
//! with their logs, and artifacts.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use steading_cas::Root;
use steading_core::{Run, State};
use steading_model::{Digest, RunId, plain_label};
use steading_workflow::job::PARTS_LABEL;

use crate::runs::gc_root_source::{GcRoot, READS_AT_ONCE, RootScan, RootSource, RootsFuture};
use crate::runs::intake::documents::{DocumentError, Documents, ProjectDocuments, unless_gone};
use crate::util::blocking::blocking;

/// Declares the blobs of all retained runs as GC roots. The blobs of a run in progress are marked
/// as essential.
#[derive(Debug)]
pub(crate) struct RunRoots;

impl RootSource for RunRoots {
    fn essential_roots(
        &self,
        state: &State,
        documents: &Arc<Documents>,
    ) -> Result<Vec<GcRoot>, DocumentError> {
        let mut roots = Vec::new();
        for run in state.open_runs() {
            roots.extend(roots_in_space(documents, state, run)?);
        }
        Ok(roots)
    }

    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        let runs: Vec<RunId> = (scan.state.runs_newest_first())
            .filter(|run| scan.only.is_none_or(|it| it == run.definition.space()))
            .map(|run| run.id)
            .collect();
        let read = move |run: RunId| {
            let (state, documents) = (Arc::clone(&scan.state), Arc::clone(&scan.documents));
            blocking(move || {
                let run = state.run(run).expect("the ID comes from this snapshot");
                roots_in_space(&documents, &state, run)
            })
        };
        Box::pin(async move {
            let mut found = stream::iter(runs).map(read).buffer_unordered(READS_AT_ONCE);
            let mut roots = Vec::new();
            while let Some(of_run) = found.try_next().await? {
                roots.extend(of_run?);
            }
            Ok(roots)
        })
    }
}

/// Returns the GC roots of a run. Blocks.
///
/// A document that is missing or permanently unreadable contributes no roots. The run fails when it
/// needs that document.
///
/// # Errors
///
/// The store failed, so the roots are unknown.
pub(crate) fn run_roots(
    documents: &ProjectDocuments,
    state: &State,
    run: &Run,
) -> Result<Vec<Root>, DocumentError> {
    let submission = run.definition.submission;
    let mut blobs = vec![submission];
    let mut trees: Vec<Digest> = state.artifacts_of(run.id).map(|(_, it)| it.root).collect();
    if let Some(named) = unless_gone(documents.submission_blobs(&submission))? {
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

fn roots_in_space(
    documents: &Arc<Documents>,
    state: &State,
    run: &Run,
) -> Result<Vec<GcRoot>, DocumentError> {
    let space = run.definition.space();
    let roots = run_roots(&documents.of(space), state, run)?;
    Ok(roots.into_iter().map(|root| GcRoot::blake3(space, root)).collect())
}
