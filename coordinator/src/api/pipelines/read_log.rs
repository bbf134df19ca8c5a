//! The `ReadLog` RPC, which streams an attempt's logs while it runs and after it ends.
//!
//! A log starts as local files and ends up as blobs in the store. The reader tracks an offset per
//! stream, so that it can switch between the two at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use steading_base::await_or_pending;
use steading_core::{Job, State};
use steading_model::limits::{JOB_LOG_STREAM, execution_order};
use steading_model::{Conclusion, Digest, DigestFunction, JobId, RunId, Work};
use steading_proto::v1;
use steading_raft::Replica;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use crate::api::ResponseStream;
use crate::api::stream::{self, Sender};
use crate::logs::archive::{self, ArchiveIndex};
use crate::logs::live::{Logs, PAUSED_NOTICE, TRUNCATED_NOTICE};
use crate::runs::intake::documents::{DocumentError, ProjectDocuments};
use crate::util::blocking::blocking;
use crate::util::leadership::Term;
use crate::util::rpc::internal;

/// Maximum log bytes per message.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum log bytes per blocking read.
const READ_BYTES: usize = 128 << 10;
/// Chunks buffered for a slow client, in addition to the batch being sent. Kept small because
/// thousands of clients may be stalled.
const SEND_BUFFER_MAX: usize = 2;

/// Notice for an attempt that has neither a result nor a log.
const NO_LOG_NOTICE: &str = "no log is available: the attempt ended without a result, and either \
     it printed nothing or the coordinator that had the log is unavailable";

/// Notice for a cancelled attempt without a log. Usually the agent had not started the attempt.
const CANCELLED_NOTICE: &str = "no log is available: the attempt was cancelled";

/// Streams one job's log to one client.
#[derive(Debug)]
pub(crate) struct LogReader {
    replica: Replica,
    source: Source,
    changes: watch::Receiver<u64>,
    job: JobId,
    /// The requested attempt. `None` selects the latest attempt and, with `follow`, any later
    /// attempts.
    requested_attempt: Option<u32>,
    /// The attempt being read.
    attempt: Option<u32>,
    /// Bytes sent so far for each stream of the current attempt.
    offsets: BTreeMap<u32, u64>,
    /// The index of the logs saved in the object store for an attempt that ended without a result.
    /// The outer `None` means that the index has not been looked up yet.
    saved_index: Option<Option<ArchiveIndex>>,
    /// Whether the client has received a notice that this attempt's log is missing or incomplete.
    notice_sent: bool,
    /// The streams of the running attempt that were reported as truncated.
    paused: BTreeSet<u32>,
    /// The error from reading the attempt's result, if any.
    result_error: Option<DocumentError>,
    follow: bool,
}

/// The local log files and the blob store of one run.
#[derive(Clone, Debug)]
struct Source {
    documents: ProjectDocuments,
    logs: Arc<Logs>,
    run: RunId,
}

impl LogReader {
    /// # Errors
    ///
    /// `NOT_FOUND` if the run has no such job, or the job has no such attempt.
    pub(crate) fn new(
        replica: Replica,
        documents: ProjectDocuments,
        logs: Arc<Logs>,
        changes: watch::Receiver<u64>,
        request: v1::ReadLogRequest,
    ) -> Result<Self, Status> {
        let (run, job) = (RunId::from_counter(request.run_id), JobId::from_counter(request.job_id));
        let given = |attempt: u32| (attempt > 0).then_some(attempt);
        let requested_attempt = given(request.attempt);
        let first = requested_attempt.or(given(request.offsets_attempt));
        {
            let state = replica.view();
            let row = state.job(job).filter(|row| row.run == run);
            let row =
                row.ok_or_else(|| Status::not_found(format!("`{job}` not found in `{run}`")))?;
            if let Some(attempt) = first.filter(|attempt| *attempt > row.attempts) {
                return Err(Status::not_found(format!("`{job}` has no attempt {attempt}")));
            }
        }
        Ok(Self {
            replica,
            source: Source { documents, logs, run },
            changes,
            job,
            requested_attempt,
            attempt: first,
            offsets: request.offsets.into_iter().collect(),
            saved_index: None,
            notice_sent: false,
            paused: BTreeSet::new(),
            result_error: None,
            follow: request.follow,
        })
    }

    pub(crate) fn stream(
        self,
        tasks: &TaskTracker,
        term: Term,
        stop: CancellationToken,
    ) -> ResponseStream<v1::LogChunk> {
        let send = async |sender| self.send(&sender).await;
        stream::spawn((tasks, stop), SEND_BUFFER_MAX, term.ended(), send)
    }

    async fn send(mut self, sender: &Sender<v1::LogChunk>) -> Result<(), Status> {
        loop {
            self.changes.mark_unchanged();
            let state = self.replica.view();
            let Some(job) = state.job(self.job) else {
                return Ok(());
            };
            // When following a retried job, wait for the new attempt instead of showing the
            // previous one.
            let has_one = if self.follow { job.has_begun() } else { job.attempts > 0 };
            let Some(attempt) = self.attempt.or(has_one.then_some(job.attempts)) else {
                if !self.follow || job.outcome().is_some() || !self.changed(None).await {
                    return Ok(());
                }
                continue;
            };
            self.attempt = Some(attempt);
            let work = Work { job: self.job, attempt };
            let live = state.lease(work).is_some();
            // Subscribe before reading, so that no later append is missed.
            let appended = (live && self.follow).then(|| self.source.logs.follow(work));
            let blobs = self.log_blobs(&state, work, live).await?;
            let had_some = blobs.values().any(|blob| blob.size > 0);
            // Check for truncation before reading, because archiving deletes the truncation marker
            // files together with the log files.
            let truncated = self.truncated(work, &blobs).await?;
            let before = self.offsets.clone();
            if !self.send_new(sender, work, blobs.clone()).await? {
                return Ok(());
            }
            // The local files may have been removed during the read. Look up the log's current
            // location and read the remainder.
            let now = self.replica.view();
            let has_ended = live && now.lease(work).is_none();
            if has_ended || (!live && self.offsets != before) {
                self.saved_index = None;
                continue;
            }
            let is_lost = self.offsets.is_empty() && !self.notice_sent && truncated.is_empty();
            // Do not report the log as lost if the store is merely unavailable.
            let is_unavailable =
                |error: &mut DocumentError| matches!(error, DocumentError::Store(_));
            if let Some(away) = self.result_error.take_if(is_unavailable).filter(|_| is_lost) {
                return Err(away.into());
            }
            let is_cancelled =
                job.outcome().is_some_and(|it| it.conclusion == Conclusion::Cancelled);
            let why = match self.saved_index {
                _ if had_some => "the log is no longer available: the store evicted or lost it",
                Some(None) if job.attempts == attempt && is_cancelled => CANCELLED_NOTICE,
                Some(None) => NO_LOG_NOTICE,
                _ if self.result_error.is_some() => {
                    "the log is no longer available: the job result that references it is \
                     missing from the store"
                }
                _ => "",
            };
            if is_lost && !why.is_empty() && !self.send_notice(sender, JOB_LOG_STREAM, why).await {
                return Ok(());
            }
            for (stream, why) in self.incomplete(&blobs, truncated, live) {
                if !self.send_notice(sender, stream, why).await {
                    return Ok(());
                }
            }
            if !self.follow {
                return Ok(());
            }
            if !live && self.ends_with(job, attempt) {
                return Ok(());
            }
            if !live && job.attempts > attempt {
                self.attempt = Some(attempt + 1);
                self.offsets.clear();
                (self.saved_index, self.notice_sent) = (None, false);
                self.paused.clear();
                continue;
            }
            if !self.changed(appended).await {
                return Ok(());
            }
        }
    }

    /// Whether the stream should end after `attempt`.
    fn ends_with(&self, job: &Job, attempt: u32) -> bool {
        self.requested_attempt.is_some() || (job.outcome().is_some() && job.attempts == attempt)
    }

    /// Waits for a log append or a change to the run. Returns false if no more changes can arrive.
    async fn changed(&mut self, mut appended: Option<watch::Receiver<u64>>) -> bool {
        tokio::select! {
            // An error means that the attempt's log was closed, which also counts as a change.
            _ = await_or_pending(appended.as_mut().map(watch::Receiver::changed)) => true,
            changed = self.changes.changed() => changed.is_ok(),
        }
    }

    /// Returns the log blob of each stream, for use when the local files are gone or incomplete.
    /// The digests come from the attempt's result. If the state has no result for the attempt, they
    /// come from the index that a coordinator saved.
    async fn log_blobs(
        &mut self,
        state: &State,
        work: Work,
        live: bool,
    ) -> Result<BTreeMap<u32, Digest>, Status> {
        let Some(digest) = state.result_of(work) else {
            if self.saved_index.is_none() && !live {
                let (front, run) = (self.source.documents.front(), self.source.run);
                let cluster = self.replica.cluster_id();
                self.saved_index = Some(archive::index(front, cluster, run, work).await?);
            }
            let index = self.saved_index.iter().flatten().next();
            return Ok(index.map(ArchiveIndex::blobs).unwrap_or_default());
        };
        let documents = self.source.documents.clone();
        // The local files can still be read if the result is lost.
        let facts = blocking(move || documents.result(&digest)).await?;
        let logs = facts.as_ref().map(|facts| facts.logs.clone()).unwrap_or_default();
        self.result_error = facts.err();
        Ok(logs)
    }

    /// The streams whose end was dropped for lack of space.
    async fn truncated(
        &self,
        work: Work,
        blobs: &BTreeMap<u32, Digest>,
    ) -> Result<BTreeSet<u32>, Status> {
        let (Source { logs, run, .. }, blobs) = (self.source.clone(), blobs.clone());
        let index = self.saved_index.clone().flatten();
        blocking(move || {
            let files = logs.streams(run, work).map_err(internal)?;
            let streams = files.into_iter().map(|(stream, _)| stream).chain(blobs.keys().copied());
            let is_truncated = |stream: &u32| {
                let blob = blobs.get(stream);
                archive::is_truncated(&logs, (run, work, *stream), blob, index.as_ref())
            };
            Ok(streams.filter(is_truncated).collect())
        })
        .await?
    }

    /// Returns a notice for each stream that is incomplete and has not been reported yet.
    fn incomplete(
        &mut self,
        blobs: &BTreeMap<u32, Digest>,
        truncated: BTreeSet<u32>,
        live: bool,
    ) -> BTreeMap<u32, &'static str> {
        if live {
            let new = truncated.into_iter().filter(|stream| self.paused.insert(*stream));
            return new.map(|stream| (stream, PAUSED_NOTICE)).collect();
        }
        if self.notice_sent {
            return BTreeMap::new();
        }
        let short = blobs.iter().filter_map(|(stream, blob)| {
            let why = match self.offsets.get(stream).copied().unwrap_or(0) {
                sent if sent >= blob.size => return None,
                // Send no notice for the job-level stream, because clients would apply that notice
                // to the streams of all steps.
                0 if *stream == JOB_LOG_STREAM => return None,
                0 => "a step's log is no longer available: the store evicted or lost it",
                _ => TRUNCATED_NOTICE,
            };
            Some((*stream, why))
        });
        short.chain(truncated.into_iter().map(|stream| (stream, TRUNCATED_NOTICE))).collect()
    }

    /// Sends a notice that a step's log is incomplete. A notice for the job-level stream applies to
    /// all streams. Returns false if the client has disconnected.
    async fn send_notice(&mut self, sender: &Sender<v1::LogChunk>, stream: u32, why: &str) -> bool {
        let attempt = self.attempt.unwrap_or_default();
        self.notice_sent |= why != PAUSED_NOTICE;
        let notice = format!("attempt {attempt}: {why}");
        let lost = ![NO_LOG_NOTICE, CANCELLED_NOTICE, PAUSED_NOTICE].contains(&why);
        sender
            .send(Ok(v1::LogChunk { stream, attempt, notice, lost, ..Default::default() }))
            .await
            .is_ok()
    }

    /// Sends all available bytes beyond the current offsets. Returns false if the client has
    /// disconnected.
    async fn send_new(
        &mut self,
        sender: &Sender<v1::LogChunk>,
        work: Work,
        blobs: BTreeMap<u32, Digest>,
    ) -> Result<bool, Status> {
        loop {
            let (source, offsets) = (self.source.clone(), self.offsets.clone());
            let blobs = blobs.clone();
            let chunks = blocking(move || source.read(work, &offsets, &blobs)).await??;
            if chunks.is_empty() {
                return Ok(true);
            }
            for chunk in chunks {
                self.offsets.insert(chunk.stream, chunk.offset + chunk.data.len() as u64);
                if sender.send(Ok(chunk)).await.is_err() {
                    return Ok(false);
                }
            }
        }
    }
}

impl Source {
    /// Reads up to `READ_BYTES` beyond `offsets`, one stream after another. Blocks on I/O.
    fn read(
        &self,
        work: Work,
        offsets: &BTreeMap<u32, u64>,
        blobs: &BTreeMap<u32, Digest>,
    ) -> Result<Vec<v1::LogChunk>, Status> {
        let files: BTreeMap<u32, u64> =
            self.logs.streams(self.run, work).map_err(internal)?.into_iter().collect();
        let mut streams = Vec::from_iter(files.keys().chain(blobs.keys()).copied());
        streams.sort_by_key(|it| execution_order(*it));
        streams.dedup();
        let (mut chunks, mut left) = (Vec::new(), READ_BYTES);
        for stream in streams {
            let mut offset = offsets.get(&stream).copied().unwrap_or(0);
            let len = files.get(&stream).copied().unwrap_or(0);
            while left > 0 {
                let max = CHUNK_BYTES.min(left);
                let mut data = match offset < len {
                    true => {
                        self.logs.read(self.run, work, stream, offset, max).map_err(internal)?
                    }
                    false => Vec::new(),
                };
                // The file may have just been replaced by a blob.
                if let Some(blob) = blobs.get(&stream).filter(|_| data.is_empty()) {
                    data = self.read_blob(blob, offset, max)?;
                }
                if data.is_empty() {
                    break;
                }
                left -= data.len();
                let next = offset + data.len() as u64;
                chunks.push(v1::LogChunk {
                    stream,
                    offset,
                    data: data.into(),
                    attempt: work.attempt,
                    ..Default::default()
                });
                offset = next;
            }
        }
        Ok(chunks)
    }

    /// Reads part of a log blob. Returns no bytes if the blob is missing.
    fn read_blob(&self, blob: &Digest, offset: u64, max: usize) -> Result<Vec<u8>, Status> {
        if offset >= blob.size {
            return Ok(Vec::new());
        }
        let Some(file) = self.documents.front().open_blocking(DigestFunction::Blake3, blob)? else {
            return Ok(Vec::new());
        };
        let mut data = vec![0; max];
        let len = file.read_at(&mut data, offset).map_err(internal)?;
        data.truncate(len);
        data.shrink_to_fit();
        Ok(data)
    }
}
