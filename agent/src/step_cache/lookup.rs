//! Finds a stored result that is valid for the job's current state, and applies it.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use steading_base::{format_error_chain, off_thread};
use steading_cas::Store;
use steading_model::{Digest, DigestFunction, RunId};
use steading_proto::reapi;
use steading_workflow::job::CacheHitInfo;
use tokio_util::sync::CancellationToken;

use super::entries::{Entries, Freshness, TRACE_FILE, with_retries};
use super::history::{SECOND_NS, now_ns};
use super::inspector::Inspector;
use super::job_files::State;
use super::restore::restore;
use super::stored_result::{self, StepResult};
use super::trace::Trace;
use super::write_order::WriteOrder;

/// The search for one step's result. The search can be repeated after another job has executed the
/// step.
#[derive(Debug)]
pub(super) struct Lookup {
    inspector: Arc<Inspector>,
    entries: Entries,
    /// The traces that have been evaluated, so that a repeated search reads no file again.
    evaluated: HashMap<Digest, Option<Evaluation>>,
    /// The evaluation of the latest trace.
    pub(super) latest: Option<Evaluation>,
    /// Why a matching result could not be used.
    pub(super) obstacle: Option<String>,
}

/// The current state of a trace's path set.
#[derive(Clone, Debug)]
pub(super) struct Evaluation {
    pub(super) snapshot: blake3::Hash,
    existing_inputs: blake3::Hash,
    write_orders: Arc<[WriteOrder]>,
    /// The first difference from the traced execution.
    pub(super) difference: Option<String>,
}

/// A result that matches the job's state.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) key: Digest,
    pub(super) info: Option<CacheHitInfo>,
    pub(super) result: StepResult,
    /// See [`Snapshot::existing`](super::trace::Snapshot::existing).
    pub(super) existing_inputs: blake3::Hash,
    tree: Digest,
}

impl Lookup {
    pub(super) fn new(inspector: Arc<Inspector>, entries: Entries) -> Self {
        Self { inspector, entries, evaluated: HashMap::new(), latest: None, obstacle: None }
    }

    /// Tries the traces of each scope in turn.
    pub(super) async fn find(&mut self, freshness: Freshness) -> Option<Found> {
        let inspector = Arc::clone(&self.inspector);
        let request = &inspector.request;
        self.latest = None;
        for scope in request.scopes.all().filter(|_| request.scopes.reads()) {
            for trace in self.entries.traces(scope, freshness).await {
                let Some(evaluation) = self.evaluate(trace).await else { continue };
                let snapshot = evaluation.snapshot;
                self.latest.get_or_insert_with(|| evaluation.clone());
                let Some(entry) = self.entries.get(scope, snapshot.as_bytes(), freshness).await
                else {
                    continue;
                };
                let max_age = request.spec.network_max_age_s.map(Duration::from_secs);
                if max_age.is_some_and(|max_age| stored_result::age(&entry.result) > max_age) {
                    self.obstacle = Some("the stored result is older than `max-age`".to_owned());
                    continue;
                }
                let info = (!entry.writer.is_empty()).then(|| CacheHitInfo {
                    writer: entry.writer,
                    written_ms: entry.written_ms,
                    run: entry.run.map(RunId::counter),
                    took_ms: stored_result::took_ms(&entry.result),
                    shared: false,
                });
                if let Some(found) = self.load(&entry.result, &evaluation).await {
                    return Some(Found { info, ..found });
                }
            }
        }
        None
    }

    /// Returns the failure of a simultaneous execution, if that execution had the same inputs.
    pub(super) async fn find_failure(&mut self, detail: &Digest) -> Option<Found> {
        let is_wanted = detail.size > 0 && self.inspector.request.scopes.reads();
        let bytes = self.entries.blob(is_wanted.then_some(detail)?).await?;
        let message = reapi::ActionResult::decode(bytes).ok()?;
        let trace = message.output_files.iter().find(|file| file.path == TRACE_FILE)?;
        let evaluation = self.evaluate(stored_result::digest(&trace.digest)?).await?;
        if message.stderr_raw != evaluation.snapshot.as_bytes() {
            return None;
        }
        self.load(&message, &evaluation).await
    }

    /// Applies the result's changes to the job's files. On failure, returns `None` and leaves the
    /// files unchanged.
    pub(super) async fn apply(
        &mut self,
        found: Found,
        cancel: &CancellationToken,
    ) -> Option<Found> {
        let blobs = &self.entries.blobs;
        let fetch = || blobs.fetch_tree(&found.tree);
        let fetched = Box::pin(with_retries(fetch));
        let fetched = cancel.run_until_cancelled(fetched).await?;
        let (inspector, store) = (Arc::clone(&self.inspector), blobs.local()?.clone());
        let applied = match &fetched {
            Ok(_) => {
                off_thread(move || apply(&inspector, &store, &found.result).map(|()| found)).await
            }
            Err(error) => Err(io::Error::other(format_error_chain(error))),
        };
        match applied {
            Ok(found) => {
                fetched.iter().for_each(|tree| blobs.announce(tree));
                Some(found)
            }
            Err(error) => {
                self.obstacle = Some(format!("cannot restore the stored result: {error}"));
                None
            }
        }
    }

    pub(super) async fn evaluate(&mut self, trace: Digest) -> Option<Evaluation> {
        if let Some(known) = self.evaluated.get(&trace) {
            return known.clone();
        }
        let (bytes, inspector) = (self.entries.blob(&trace).await?, Arc::clone(&self.inspector));
        let evaluation = off_thread(move || {
            let trace: Trace = serde_json::from_slice(&bytes).ok()?;
            let snapshot = trace.set.evaluate(&inspector).ok()?;
            inspector.memo.save();
            Some(Evaluation {
                difference: trace.difference(&inspector, &snapshot),
                snapshot: snapshot.hash,
                existing_inputs: snapshot.existing,
                write_orders: snapshot.write_orders.into(),
            })
        });
        self.evaluated.entry(trace).or_insert(evaluation.await).clone()
    }

    /// Reads a result. Returns `None` if earlier steps wrote its inputs in a different order.
    async fn load(&mut self, message: &reapi::ActionResult, now: &Evaluation) -> Option<Found> {
        let load = || StepResult::load(&self.entries.blobs, message);
        let result = Box::pin(with_retries(load));
        let (tree, result) = (stored_result::tree_root(message)?, result.await.ok()??);
        if let Some(conflict) =
            WriteOrder::conflict(&result.manifest.write_orders, &now.write_orders)
        {
            self.obstacle = Some(conflict);
            return None;
        }
        let key = self.entries.key(now.snapshot.as_bytes());
        Some(Found { key, info: None, result, existing_inputs: now.existing_inputs, tree })
    }
}

fn apply(inspector: &Inspector, store: &Store, result: &StepResult) -> io::Result<()> {
    let manifest = &result.manifest;
    for path in &manifest.temporary {
        if inspector.files.state(path)? != State::Absent {
            return Err(io::Error::other(format!("{} was added", inspector.places.display(path))));
        }
    }
    let rewritten = manifest.rewritten.iter().filter_map(|path| inspector.files.state(path).ok());
    if let Some(latest_ns) = rewritten.filter_map(|state| Some(state.stat()?.modified)).max() {
        let wait_ns = (latest_ns + SECOND_NS - now_ns()).clamp(0, SECOND_NS);
        #[expect(clippy::disallowed_methods, reason = "this runs on a blocking thread")]
        std::thread::sleep(Duration::from_nanos(wait_ns as u64));
    }
    restore(&inspector.files, &manifest.changes, |index| {
        let digest = manifest.blobs.get(index).and_then(|text| text.parse().ok());
        let open = |digest| store.open_blob(DigestFunction::Blake3, &digest).transpose();
        let blob = digest.and_then(open).ok_or_else(|| io::Error::other("a blob is missing"))?;
        blob.map_err(io::Error::other)
    })
}
