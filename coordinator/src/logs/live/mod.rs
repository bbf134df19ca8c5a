//! Live logs of attempts: one file per stream, `RUN/JOB/ATTEMPT-STREAM`.
//!
//! An append is acknowledged once it is in the file. Files are synced when the attempt ends, unless
//! its result refers to the log as a blob. Until then the agent has the whole log, and resends it
//! from the end of the file after a crash. The `archive` module removes the files once the log is
//! stored elsewhere.
//!
//! Because the agent has the whole log, appends are acknowledged and dropped when disk space is
//! short. While a file lacks dropped bytes, an empty marker file, `ATTEMPT-STREAM.truncated`,
//! exists beside it, so that no reader mistakes the file for the whole log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use steading_base::{if_exists, read_at};
use steading_model::limits::{
    JOB_LOG_STREAM, STAGES_PER_JOB_MAX, STEP_LOG_BYTES_MAX, STEPS_PER_JOB_MAX,
};
use steading_model::{JobId, RunId, Work};
use tokio::sync::watch;

use crate::util::disk_monitor::Disk;

/// Limit on the total size of the files on a large disk, in bytes.
const BYTES_MAX: u64 = 16 << 30;

/// File extension of the marker beside a truncated stream.
const TRUNCATED: &str = "truncated";

/// Notice for readers of a running attempt whose live log is truncated.
pub(crate) const PAUSED_NOTICE: &str = "the live log is truncated because the coordinator has no \
     space for more; the rest becomes available when the job finishes";

/// Notice for readers of a finished attempt whose log is truncated.
pub(crate) const TRUNCATED_NOTICE: &str =
    "the log is truncated: the rest could not be stored, or the store evicted or lost it";

/// Maximum number of log streams per attempt, one for each step and action stage. The job's own
/// stream is additional.
const STREAMS_MAX: usize = STEPS_PER_JOB_MAX + STAGES_PER_JOB_MAX;

/// An error from reading or writing a live log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    #[error("invalid log stream `{0}`: expected a step number or {JOB_LOG_STREAM}")]
    Stream(u32),
    #[error("cannot access the log file `{path}`")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The live log files on this coordinator.
#[derive(Debug)]
pub(crate) struct Logs {
    dir: PathBuf,
    /// The attempts that are being written or followed. Bounded by the number of live leases and
    /// readers.
    open: Mutex<BTreeMap<Work, Arc<AttemptLog>>>,
    /// The attempts written to since the last call of `take_written`. Bounded by the leases active
    /// in that time.
    written: Mutex<BTreeSet<(RunId, Work)>>,
    /// Total size of all log files, in bytes.
    bytes: AtomicU64,
    bytes_max: u64,
    disk: Disk,
}

/// The log of one attempt while it runs.
#[derive(Debug)]
struct AttemptLog {
    streams: Mutex<BTreeMap<u32, Stream>>,
    /// Counts appends, to wake readers that follow the log.
    appended: watch::Sender<u64>,
}

#[derive(Debug)]
struct Stream {
    path: PathBuf,
    /// Open only between the stream's first and last append.
    file: Option<File>,
    len: u64,
    /// Whether bytes were written since the last sync.
    dirty: bool,
    /// The length of the stream on the agent, as far as its appends have shown.
    offered: u64,
    /// Whether the marker file exists.
    is_truncated: bool,
}

impl Logs {
    /// Opens the logs under `dir`, which is on `disk`.
    pub(crate) fn open(dir: &Path, disk: Disk) -> io::Result<Self> {
        Self::bounded(dir, disk.logs_limit(BYTES_MAX), disk)
    }

    fn bounded(dir: &Path, bytes_max: u64, disk: Disk) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let logs = Self {
            dir: dir.into(),
            open: Mutex::default(),
            written: Mutex::default(),
            bytes: AtomicU64::new(0),
            bytes_max,
            disk,
        };
        for run in logs.runs()? {
            logs.bytes.fetch_add(logs.bytes_of(run)?, Ordering::Relaxed);
        }
        Ok(logs)
    }

    /// Appends the new part of `data`, which begins at `offset` of the stream, and returns the
    /// offset at which the agent must continue. An offset beyond the end of the file writes nothing.
    ///
    /// Bytes that do not fit are acknowledged and dropped, so that the agent does not resend them
    /// forever. The agent is sent back to the end of the file once there is space for the gap.
    pub(crate) fn append(
        &self,
        run: RunId,
        work: Work,
        stream: u32,
        offset: u64,
        data: &[u8],
        last: bool,
    ) -> Result<u64, LogError> {
        if stream != JOB_LOG_STREAM && stream as usize >= STREAMS_MAX {
            return Err(LogError::Stream(stream));
        }
        let attempt = self.attempt(work);
        let mut streams = attempt.streams.lock();
        let entry = streams.entry(stream).or_insert_with(|| {
            let path = self.file(run, work, stream);
            let len = std::fs::metadata(&path).map_or(0, |meta| meta.len());
            self.written.lock().insert((run, work));
            let is_truncated = path.with_extension(TRUNCATED).exists();
            Stream { path, file: None, len, dirty: false, offered: 0, is_truncated }
        });
        let end = offset.saturating_add(data.len() as u64);
        entry.offered = entry.offered.max(end);
        let (room, gap) = (self.space_for(entry.len), offset.saturating_sub(entry.len));
        if gap > 0 && room >= if entry.is_truncated { gap } else { 1 } {
            return Ok(entry.len);
        }
        let failed = |source| LogError::Io { path: self.file(run, work, stream), source };
        let wrote = if gap > 0 { 0 } else { entry.extend(offset, data, room).map_err(failed)? };
        self.bytes.fetch_add(wrote, Ordering::Relaxed);
        let is_truncated = entry.len < end || entry.is_truncated && entry.len < entry.offered;
        let is_marked_anew = entry.set_truncated(is_truncated).map_err(failed)?;
        if last {
            entry.file = None;
        }
        let taken = entry.len.max(end);
        drop(streams);
        if wrote > 0 || last || is_marked_anew {
            attempt.appended.send_modify(|count| *count += 1);
        }
        Ok(taken)
    }

    /// Reads up to `max` bytes of the stream from `offset`. Returns no bytes at the end of the
    /// stream.
    pub(crate) fn read(
        &self,
        run: RunId,
        work: Work,
        stream: u32,
        offset: u64,
        max: usize,
    ) -> Result<Vec<u8>, LogError> {
        let path = self.file(run, work, stream);
        let read = if_exists(File::open(&path)).and_then(|file| {
            let Some(file) = file else { return Ok(Vec::new()) };
            let mut bytes = vec![0; max];
            let len = read_at(&file, &mut bytes, offset)?;
            bytes.truncate(len);
            // Free the unused capacity, because the buffer may be held for a slow reader.
            bytes.shrink_to_fit();
            Ok(bytes)
        });
        read.map_err(|source| LogError::Io { path, source })
    }

    /// The number and length of each of the attempt's stream files, sorted by number.
    pub(crate) fn streams(&self, run: RunId, work: Work) -> Result<Vec<(u32, u64)>, LogError> {
        let dir = self.job_dir(run, work);
        let prefix = format!("{}-", work.attempt);
        let mut streams = Vec::new();
        let failed = |source| LogError::Io { path: dir.clone(), source };
        for entry in if_exists(std::fs::read_dir(&dir)).map_err(failed)?.into_iter().flatten() {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(&prefix));
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                let len = entry.metadata().map_or(0, |meta| meta.len());
                streams.push((number, len));
            }
        }
        streams.sort_unstable();
        Ok(streams)
    }

    /// Whether the stream's file lacks bytes that were dropped.
    pub(crate) fn is_truncated(&self, run: RunId, work: Work, stream: u32) -> bool {
        self.file(run, work, stream).with_extension(TRUNCATED).exists()
    }

    /// Returns a receiver that changes on every append, until the attempt ends.
    pub(crate) fn follow(&self, work: Work) -> watch::Receiver<u64> {
        self.attempt(work).appended.subscribe()
    }

    /// Closes an attempt that has completed. Syncs each stream that has more bytes than its entry
    /// in `covered`, the lengths of the result's log blobs.
    pub(crate) fn finish(&self, work: Work, covered: &BTreeMap<u32, u64>) -> Result<(), LogError> {
        let Some(attempt) = self.open.lock().remove(&work) else {
            return Ok(());
        };
        for (number, stream) in attempt.streams.lock().iter_mut() {
            if stream.dirty && covered.get(number).is_none_or(|&len| len < stream.len) {
                stream
                    .sync()
                    .map_err(|source| LogError::Io { path: stream.path.clone(), source })?;
            }
        }
        attempt.appended.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Whether the attempt is tracked in memory, because it has been written or followed.
    pub(crate) fn is_open(&self, work: Work) -> bool {
        self.open.lock().contains_key(&work)
    }

    /// Closes an attempt whose lease was lost, and wakes its readers. Nothing is synced, because no
    /// result depends on the files.
    pub(crate) fn close(&self, work: Work) {
        if let Some(attempt) = self.open.lock().remove(&work) {
            attempt.appended.send_modify(|count| *count += 1);
        }
    }

    /// Whether more than half of the space for logs is used, so that files with another copy should
    /// be deleted.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 2
    }

    /// Returns the attempts that were written to since the last call.
    pub(crate) fn take_written(&self) -> BTreeSet<(RunId, Work)> {
        std::mem::take(&mut *self.written.lock())
    }

    /// Lists all attempts that have log files on disk. Tolerates runs being deleted concurrently.
    pub(crate) fn attempts(&self) -> io::Result<BTreeSet<(RunId, Work)>> {
        let mut found = BTreeSet::new();
        for run in self.runs()? {
            for job in entries(&self.run_dir(run))? {
                let number = job.file_name().to_str().and_then(|name| name.parse().ok());
                let Some(number) = number else { continue };
                for file in entries(&job.path())? {
                    let name = file.file_name();
                    let attempt = name.to_str().and_then(|name| name.split_once('-'));
                    let attempt = attempt.and_then(|(attempt, _)| attempt.parse().ok());
                    let job = JobId::from_counter(number);
                    found.extend(attempt.map(|attempt| (run, Work { job, attempt })));
                }
            }
        }
        Ok(found)
    }

    /// Deletes a finished attempt's stream files. Only streams for which
    /// `is_elsewhere(stream, len)` confirms a complete copy are deleted.
    pub(crate) fn remove(
        &self,
        run: RunId,
        work: Work,
        is_elsewhere: impl Fn(u32, u64) -> bool,
    ) -> Result<(), LogError> {
        for (stream, len) in self.streams(run, work)? {
            if is_elsewhere(stream, len) {
                let path = self.file(run, work, stream);
                std::fs::remove_file(&path)
                    .and_then(|()| if_exists(std::fs::remove_file(path.with_extension(TRUNCATED))))
                    .map_err(|source| LogError::Io { path, source })?;
                self.forget_bytes(len);
            }
        }
        // These calls succeed only for empty directories.
        let _ = std::fs::remove_dir(self.job_dir(run, work));
        let _ = std::fs::remove_dir(self.run_dir(run));
        Ok(())
    }

    /// The path of a stream's file.
    pub(crate) fn file(&self, run: RunId, work: Work, stream: u32) -> PathBuf {
        self.job_dir(run, work).join(format!("{}-{stream}", work.attempt))
    }

    /// Deletes the logs of a run that has been deleted.
    pub(crate) fn remove_run(&self, run: RunId) -> io::Result<()> {
        let bytes = self.bytes_of(run)?;
        match std::fs::remove_dir_all(self.run_dir(run)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map(|()| self.forget_bytes(bytes)),
        }
    }

    /// Total size of a run's log files, in bytes.
    fn bytes_of(&self, run: RunId) -> io::Result<u64> {
        let mut bytes = 0;
        for job in entries(&self.run_dir(run))? {
            let files = entries(&job.path())?;
            bytes += files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>();
        }
        Ok(bytes)
    }

    /// How many bytes a stream of `len` bytes may grow now. A stream never grows larger than the
    /// space that it leaves, so a runaway step leaves space for the logs of other jobs.
    fn space_for(&self, len: u64) -> u64 {
        let left = self.bytes_max.saturating_sub(self.bytes.load(Ordering::Relaxed));
        let left = left.min(self.disk.spare_bytes());
        STEP_LOG_BYTES_MAX.saturating_sub(len).min(left.saturating_sub(len) / 2)
    }

    fn forget_bytes(&self, gone: u64) {
        let less = |bytes: u64| Some(bytes.saturating_sub(gone));
        let _ = self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// The runs that have log files on disk.
    pub(crate) fn runs(&self) -> io::Result<Vec<RunId>> {
        let mut runs = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            if let Some(number) = name.to_str().and_then(|name| name.parse().ok()) {
                runs.push(RunId::from_counter(number));
            }
        }
        Ok(runs)
    }

    fn attempt(&self, work: Work) -> Arc<AttemptLog> {
        let mut open = self.open.lock();
        let attempt = open.entry(work).or_insert_with(|| {
            Arc::new(AttemptLog { streams: Mutex::default(), appended: watch::Sender::new(0) })
        });
        Arc::clone(attempt)
    }

    fn run_dir(&self, run: RunId) -> PathBuf {
        self.dir.join(run.counter().to_string())
    }

    fn job_dir(&self, run: RunId, work: Work) -> PathBuf {
        self.run_dir(run).join(work.job.counter().to_string())
    }
}

impl Stream {
    /// Writes up to `room` bytes of the part of `data` that lies beyond the end of the file.
    /// Returns the number of bytes written.
    fn extend(&mut self, offset: u64, data: &[u8], room: u64) -> io::Result<u64> {
        let known = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let new = data.get(known..).unwrap_or_default();
        let new = &new[..new.len().min(usize::try_from(room).unwrap_or(usize::MAX))];
        if new.is_empty() {
            return Ok(0);
        }
        if self.file.is_none() {
            self.file = Some(open_for_append(&self.path)?);
        }
        if let Some(file) = &self.file {
            file.write_all_at(new, self.len)?;
        }
        self.len += new.len() as u64;
        self.dirty = true;
        Ok(new.len() as u64)
    }

    /// Creates or removes the marker file. Returns whether that changed anything.
    fn set_truncated(&mut self, is_truncated: bool) -> io::Result<bool> {
        if self.is_truncated == is_truncated {
            return Ok(false);
        }
        let marker = self.path.with_extension(TRUNCATED);
        if is_truncated {
            // The stream must be listed even if all of its bytes were dropped.
            open_for_append(&self.path)?;
            File::create(marker)?;
        } else {
            if_exists(std::fs::remove_file(marker))?;
        }
        self.is_truncated = is_truncated;
        Ok(true)
    }

    fn sync(&mut self) -> io::Result<()> {
        match &self.file {
            Some(file) => file.sync_data()?,
            None => File::open(&self.path)?.sync_data()?,
        }
        self.dirty = false;
        Ok(())
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    let open = || OpenOptions::new().write(true).create(true).truncate(false).open(path);
    match open() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if let Some(dir) = path.parent() {
                std::fs::create_dir_all(dir)?;
            }
            open()
        }
        other => other,
    }
}

/// Lists a directory. Returns nothing if `dir` is missing or is not a directory.
fn entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    match std::fs::read_dir(dir) {
        Ok(found) => found.collect(),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
