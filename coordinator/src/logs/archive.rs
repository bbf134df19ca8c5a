//! Archives the logs of finished attempts and deletes their local files.
//!
//! An attempt's result normally refers to its logs as durable blobs. A lost attempt has no result,
//! so its log exists only as files on the coordinator that was leading. Each coordinator therefore
//! archives the files on its own disk. It stores them as blobs and writes an index object,
//! `logs/CLUSTER.RUN/JOB-ATTEMPT`, whose JSON maps streams to digests. The index is deleted with
//! its run.
//!
//! The name includes the cluster because several clusters may share an object store, and each
//! numbers its runs from 1. A restored cluster records its predecessor in `logs/CLUSTER/earlier`,
//! and reads that cluster's indexes without changing them.
//!
//! # Failure handling
//!
//! - A coordinator that was down, or lost power, archives its files after it restarts. Archiving
//!   twice writes the same object.
//! - A former leader's files are a prefix of the same log, because appends require the lease. The
//!   longer copy of each stream is kept.
//! - Two coordinators may write the index at once, so files are deleted only after a later pass
//!   confirms that the index covers them.
//! - Agents cannot write indexes. Output that a lost agent had not sent is lost.
//!
//! Without an object store, the blobs of finished runs may be evicted. The files of failed attempts
//! are therefore kept while there is space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use steading_base::Backoff;
use steading_cas::{DurableStoreError, Root, TieredStore};
use steading_core::State;
use steading_model::{Conclusion, Digest, DigestFunction, RunId, Work};
use steading_raft::Replica;

use crate::logs::live::Logs;
use crate::runs::gc_root_source::{RootScan, RootSource, RootsFuture};
use crate::runs::intake::documents::Documents;
use crate::runs::run_objects::{LOGS, lineage, run_directory};
use crate::util::blocking::blocking;
use crate::util::controller::{Controller, Next, Scope};

/// Interval between checks for finished attempts.
const PERIOD: Duration = Duration::from_secs(2);

/// Maximum number of attempts handled in one pass.
const PASS_MAX: usize = 256;

/// Number of failures after which a pass leaves its remaining attempts to the next pass.
const FAILURES_MAX: usize = 8;

/// Maximum number of pending attempts held in memory. Any others are found on disk at the next
/// startup.
const PENDING_MAX: usize = 1 << 20;

const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// The index of an attempt's archived log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveIndex {
    /// The blob of each stream, as `HASH/SIZE`.
    streams: BTreeMap<u32, String>,
    /// The streams whose end was dropped for lack of space.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    truncated: BTreeSet<u32>,
}

impl ArchiveIndex {
    pub(crate) fn blobs(&self) -> BTreeMap<u32, Digest> {
        let parse = |(stream, text): (&u32, &String)| Some((*stream, text.parse().ok()?));
        self.streams.iter().filter_map(parse).collect()
    }

    fn of(blobs: &BTreeMap<u32, Digest>) -> Self {
        let streams = blobs.iter().map(|(stream, digest)| (*stream, digest.to_string()));
        Self { streams: streams.collect(), truncated: BTreeSet::new() }
    }
}

/// Whether the end of a log stream was dropped for lack of space. Blocks.
///
/// `blob` is the stream's blob from the attempt's result or from `index`. If there is a blob,
/// `index` gives the answer. Otherwise the local truncation marker does.
pub(crate) fn is_truncated(
    logs: &Logs,
    (run, work, stream): (RunId, Work, u32),
    blob: Option<&Digest>,
    index: Option<&ArchiveIndex>,
) -> bool {
    match blob {
        Some(_) => index.is_some_and(|index| index.truncated.contains(&stream)),
        None => logs.is_truncated(run, work, stream),
    }
}

/// The archived logs of retained runs' lost attempts.
#[derive(Debug)]
pub(crate) struct ArchivedLogRoots;

impl RootSource for ArchivedLogRoots {
    fn roots<'a>(&'static self, scan: &'a RootScan) -> RootsFuture<'a> {
        Box::pin(scan.run_object_roots(LOGS, roots))
    }
}

/// The GC roots for the blobs that a serialized index refers to.
pub(crate) fn roots(index: &[u8]) -> Vec<Root> {
    let index: ArchiveIndex = serde_json::from_slice(index).unwrap_or_default();
    index.blobs().into_values().map(Root::Blob).collect()
}

/// What to do with an attempt's log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disposition {
    /// Keep the files for now: the attempt is running, the state is behind, or the attempt failed
    /// and there is space.
    Wait,
    /// Delete the files, because the job no longer exists.
    Delete,
    /// Delete the files that this result's log blobs cover.
    CoveredBy(Digest),
    Archive,
}

/// Decides what to do with an attempt's log files. With `keeps_failed`, the files of a failed
/// attempt stay even if its log is also stored as blobs.
fn fate(state: &State, run: RunId, work: Work, keeps_failed: bool) -> Disposition {
    let Some(job) = state.job(work.job).filter(|job| job.run == run) else {
        // Either the job was removed by a retry or by retention, or this coordinator has not seen
        // its run yet.
        let newest = state.runs_older_than(RunId::from_counter(u64::MAX)).next();
        return match newest.is_some_and(|newest| newest.id >= run) {
            true => Disposition::Delete,
            false => Disposition::Wait,
        };
    };
    let live = job.lease().is_some_and(|lease| lease.work == work);
    if live || job.attempts < work.attempt {
        return Disposition::Wait;
    }
    // Any attempt other than the job's latest counts as failed.
    let last = job.outcome().filter(|_| job.attempts == work.attempt);
    let failed = last.is_none_or(|outcome| outcome.conclusion != Conclusion::Success);
    match state.result_of(work) {
        Some(_) if keeps_failed && failed => Disposition::Wait,
        Some(result) => Disposition::CoveredBy(result),
        None => Disposition::Archive,
    }
}

/// Archives the logs on this coordinator's disk.
#[derive(Debug)]
pub(crate) struct LogArchiver {
    replica: Replica,
    documents: Arc<Documents>,
    logs: Arc<Logs>,
    /// The attempts that have files on disk. `None` until the disk has been listed.
    pending: Option<BTreeSet<(RunId, Work)>>,
    /// The attempt that was handled last.
    last: Option<(RunId, Work)>,
}

impl LogArchiver {
    pub(crate) fn new(replica: Replica, documents: Arc<Documents>, logs: Arc<Logs>) -> Self {
        Self { replica, documents, logs, pending: None, last: None }
    }
}

impl Controller for LogArchiver {
    const NAME: &'static str = "log-archive";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { replica, documents, logs, pending, last } = self;
        let pending = match pending {
            Some(pending) => pending,
            // Catch up first. After a crash, the state may lack the newest jobs, whose logs would
            // then be deleted.
            None if replica.read_barrier_anywhere().await.is_err() => {
                return Ok(Next::After(PERIOD));
            }
            None => {
                let logs = Arc::clone(logs);
                let found = blocking(move || logs.attempts()).await?.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot list the logs of earlier attempts");
                    BTreeSet::new()
                });
                *pending = Some(found);
                // `stead run` may exit within one period.
                return Ok(Next::After(Duration::ZERO));
            }
        };
        pending.extend(logs.take_written());
        while pending.len() > PENDING_MAX {
            pending.pop_first();
        }
        let failures = passes(replica, documents, logs, pending, last).await;
        ensure!(failures == 0, "cannot archive the logs of some finished attempts yet");
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

/// Repeats passes while they make good progress. Jobs may finish faster than one pass per period
/// can handle, and `stead run` may exit after one period. Returns the number of failures in the
/// last pass.
async fn passes(
    replica: &Replica,
    documents: &Arc<Documents>,
    logs: &Arc<Logs>,
    pending: &mut BTreeSet<(RunId, Work)>,
    last: &mut Option<(RunId, Work)>,
) -> usize {
    loop {
        let before = pending.len();
        let failures = pass(replica, documents, logs, pending, last).await;
        if before - pending.len() <= PASS_MAX / 2 {
            return failures;
        }
    }
}

/// Handles the due attempts after `last`, then wraps around, so that attempts that keep failing
/// cannot block others. Returns the number of failures.
async fn pass(
    replica: &Replica,
    documents: &Arc<Documents>,
    logs: &Arc<Logs>,
    pending: &mut BTreeSet<(RunId, Work)>,
    last: &mut Option<(RunId, Work)>,
) -> usize {
    let state = replica.view();
    let (mut all, mut before): (Vec<_>, Vec<_>) = (Vec::new(), Vec::new());
    for key in pending.iter() {
        let place = if Some(*key) > *last { &mut all } else { &mut before };
        place.push(*key);
    }
    all.append(&mut before);
    let keeps_failed = documents.front().durable_store().is_none() && !logs.is_half_full();
    let fate = |(run, work)| (run, work, fate(&state, run, work, keeps_failed));
    let decided = all.into_iter().map(fate);
    let mut failures = 0;
    for (run, work, fate) in decided.filter(|due| due.2 != Disposition::Wait).take(PASS_MAX) {
        *last = Some((run, work));
        match process_attempt(replica, documents, logs, (run, work), fate).await {
            Ok(true) => {
                pending.remove(&(run, work));
            }
            Ok(false) => (),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(%run, ?work, error, "cannot archive the log of a finished \
                     attempt yet");
                failures += 1;
                if failures == FAILURES_MAX {
                    break;
                }
            }
        }
    }
    failures
}

/// Carries out `fate` for one attempt. Returns false if a later pass must check the attempt again.
async fn process_attempt(
    replica: &Replica,
    documents: &Arc<Documents>,
    logs: &Arc<Logs>,
    (run, work): (RunId, Work),
    fate: Disposition,
) -> anyhow::Result<bool> {
    // If the run has been deleted, no blobs are read and the namespace does not matter.
    let space = replica.view().run(run).map(|run| run.definition.space());
    let documents = documents.of(space.unwrap_or_default());
    let front = documents.front();
    let named = match fate {
        Disposition::Wait => return Ok(false),
        Disposition::Delete => None,
        _ if space.is_none() => None,
        // Without an object store, keep the files. Readers look for archived logs only in the
        // object store.
        Disposition::Archive if front.durable_store().is_none() => return Ok(true),
        Disposition::Archive => {
            let index = index(front, replica.cluster_id(), run, work).await?.unwrap_or_default();
            let known = stored(front, index.blobs()).await?;
            let listing = Arc::clone(logs);
            let files = blocking(move || listing.streams(run, work)).await??;
            if !files.iter().all(|(stream, len)| has_all(&known, *stream, *len)) {
                archive_files(
                    front,
                    logs,
                    replica.cluster_id(),
                    (run, work),
                    known,
                    index.truncated,
                )
                .await?;
                return Ok(false);
            }
            Some(known)
        }
        Disposition::CoveredBy(result) => {
            let reading = documents.clone();
            match blocking(move || reading.result(&result)).await? {
                Ok(facts) => Some(stored(front, facts.logs.clone()).await?),
                Err(error) if error.is_transient() => return Err(error.into()),
                // The result is lost, and with it the digests of the log blobs. Keep the files,
                // which are now the only readable copy.
                Err(_) => return Ok(true),
            }
        }
    };
    let removing = Arc::clone(logs);
    let is_elsewhere =
        move |stream, len| named.as_ref().is_none_or(|named| has_all(named, stream, len));
    blocking(move || removing.remove(run, work, is_elsewhere)).await??;
    Ok(true)
}

/// Whether `blobs` has at least `len` bytes of the stream.
fn has_all(blobs: &BTreeMap<u32, Digest>, stream: u32, len: u64) -> bool {
    blobs.get(&stream).is_some_and(|blob| blob.size >= len)
}

/// Returns only the blobs that are durably stored.
async fn stored(
    front: &TieredStore,
    mut blobs: BTreeMap<u32, Digest>,
) -> Result<BTreeMap<u32, Digest>, DurableStoreError> {
    let nowhere = front.publish(FUNCTION, blobs.values().copied().collect()).await?;
    blobs.retain(|_, blob| !nowhere.contains(blob));
    Ok(blobs)
}

/// Stores the files as blobs and writes their index. `known` and `known_truncated` come from the
/// existing index; the longer copy of each stream is kept.
async fn archive_files(
    front: &TieredStore,
    logs: &Arc<Logs>,
    cluster: &str,
    (run, work): (RunId, Work),
    known: BTreeMap<u32, Digest>,
    known_truncated: BTreeSet<u32>,
) -> anyhow::Result<()> {
    let (store, logs) = (front.store().clone(), Arc::clone(logs));
    let put = move || -> anyhow::Result<_> {
        let (mut blobs, mut truncated) = (BTreeMap::new(), BTreeSet::new());
        for (stream, _) in logs.streams(run, work)? {
            blobs.insert(stream, store.put_file(FUNCTION, &logs.file(run, work, stream))?);
            truncated.extend(logs.is_truncated(run, work, stream).then_some(stream));
        }
        Ok((blobs, truncated))
    };
    let (mut blobs, mut truncated) = blocking(put).await??;
    let lost = front.publish(FUNCTION, blobs.values().copied().collect()).await?;
    anyhow::ensure!(
        lost.is_empty(),
        "the log is missing from the store right after it was written"
    );
    for (stream, known) in known {
        if blobs.get(&stream).is_none_or(|ours| ours.size < known.size) {
            blobs.insert(stream, known);
            truncated.remove(&stream);
            truncated.extend(known_truncated.get(&stream));
        }
    }
    Ok(put_index(
        front,
        cluster,
        run,
        work,
        &ArchiveIndex { truncated, ..ArchiveIndex::of(&blobs) },
    )
    .await?)
}

/// Reads the index of an attempt's archived log, or returns `None` if it has none.
///
/// # Errors
///
/// The object store cannot be read.
pub(crate) async fn index(
    front: &TieredStore,
    cluster: &str,
    run: RunId,
    work: Work,
) -> Result<Option<ArchiveIndex>, DurableStoreError> {
    let Some(origin) = front.durable_store() else { return Ok(None) };
    for cluster in lineage(origin, cluster).await? {
        if let Some(found) =
            origin.get_object(&[LOGS, &run_directory(&cluster, run), &of(work)]).await?
        {
            return Ok(serde_json::from_slice(&found).ok());
        }
    }
    Ok(None)
}

async fn put_index(
    front: &TieredStore,
    cluster: &str,
    run: RunId,
    work: Work,
    index: &ArchiveIndex,
) -> Result<(), DurableStoreError> {
    let Some(origin) = front.durable_store() else { return Ok(()) };
    let bytes = serde_json::to_vec(index).unwrap_or_default();
    origin.put_object(&[LOGS, &run_directory(cluster, run), &of(work)], bytes.into()).await
}

fn of(work: Work) -> String {
    format!("{}-{}", work.job.counter(), work.attempt)
}

#[cfg(feature = "testkit")]
#[cfg(test)]
mod tests {
    use std::path::Path;

    use steading_cas::{ActionCache, Store, StoreOptions};
    use steading_core::testkit::{Stage, digest};
    use steading_model::JobId;

    use super::*;
    use crate::runs::intake::secrets::Sealer;
    use crate::util::disk_monitor::Disk;
    use steading_raft::{Options, ReplicaThread, StartedReplica};

    #[test]
    fn failed_attempts_files_are_deleted_when_space_is_short() {
        let mut stage = Stage::default();
        stage.execute(
            "0s  agent A1 slots=9
             0s  admit R1 tried(retry=1) failed good
             0s  assign job-1 agent-1 job-2 agent-1 job-3 agent-1
             1s  complete L1 failure user
             1s  complete L2 failure user
             1s  complete L3 success",
        );
        let named = Disposition::CoveredBy(digest("result"));
        for (job, want) in [(1, Disposition::Wait), (2, Disposition::Wait), (3, named)] {
            let work = Work { job: JobId::from_counter(job), attempt: 1 };
            let fate = |keeps| fate(&stage.state, RunId::from_counter(1), work, keeps);
            assert_eq!([fate(true), fate(false)], [want, named], "job {job}");
        }
    }

    #[tokio::test]
    async fn passes_repeat_until_the_backlog_is_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let (LogArchiver { replica, documents, logs, .. }, thread) = archiver(dir.path()).await;
        // These jobs do not exist in the run, so their logs are deleted.
        for job in 2..3 * PASS_MAX as u64 {
            let work = Work { job: JobId::from_counter(job), attempt: 1 };
            logs.append(RunId::from_counter(1), work, 0, 0, b"said", false).unwrap();
            logs.close(work);
        }

        passes(&replica, &documents, &logs, &mut logs.attempts().unwrap(), &mut None).await;

        assert_eq!(logs.attempts().unwrap().len(), 0);
        replica.stop();
        thread.join().unwrap();
    }

    #[tokio::test]
    async fn logs_found_at_startup_are_handled_without_waiting_for_a_period() {
        let dir = tempfile::tempdir().unwrap();
        let (mut archiver, thread) = archiver(dir.path()).await;
        // This job does not exist in the run, so its log is deleted.
        let work = Work { job: JobId::from_counter(2), attempt: 1 };
        archiver.logs.append(RunId::from_counter(1), work, 0, 0, b"output", false).unwrap();
        archiver.logs.close(work);

        while let Next::After(Duration::ZERO) = archiver.reconcile().await.unwrap() {}

        assert_eq!(archiver.logs.attempts().unwrap().len(), 0);
        archiver.replica.stop();
        thread.join().unwrap();
    }

    /// Creates an archiver for a farm that has one run with one job.
    async fn archiver(dir: &Path) -> (LogArchiver, ReplicaThread) {
        let StartedReplica { replica, thread, .. } =
            Replica::start(Options::embedded(dir.join("replica"))).unwrap();
        replica.read_barrier().await.unwrap();
        replica.propose(Stage::at_level(0).proposal_of("admit R1 a")).await.unwrap();
        let store =
            Store::open(&dir.join("cas"), StoreOptions { bytes_max: 1 << 20, durable: false })
                .unwrap();
        let front = TieredStore::new(store.clone(), ActionCache::open(&store).unwrap(), None);
        let documents =
            Arc::new(Documents::new(front, Sealer::open(&dir.join("key")).unwrap(), None));
        let logs = Arc::new(Logs::open(&dir.join("logs"), Disk::unwatched()).unwrap());
        (LogArchiver::new(replica, documents, logs), thread)
    }
}
