//! Buffers the logs of one job attempt on disk until the coordinator has acknowledged them.

mod upload;

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use steading_model::limits::STEP_LOG_BYTES_MAX;
use steading_workflow::job::Annotation;
use tokio::sync::watch;

pub use upload::ship;

/// Appended to a log that reaches the size limit.
const TRUNCATION_NOTICE: &[u8] = b"\n[steading] log truncated: it exceeds the limit of 256 MiB\n";

/// The logs of one job attempt, with one stream per step. Clones share the same logs.
#[derive(Clone, Debug)]
pub struct JobLogs {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    /// A placeholder file that reserves disk space. If a log write fails, the file is deleted to
    /// free that space.
    reserve: PathBuf,
    streams: Mutex<BTreeMap<u32, Stream>>,
    /// Set once all streams are complete.
    closed: AtomicBool,
    /// Incremented on every change to wake the log uploader.
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Stream {
    file: Option<File>,
    /// Length of the log file, in bytes.
    len: u64,
    /// Bytes dropped since the last successful write. `lost` is the total for the stream.
    gap: u64,
    lost: u64,
}

impl JobLogs {
    /// Stores logs in `dir`. The directory is created on the first write.
    pub fn new(dir: PathBuf) -> Self {
        Self::with_reserve(dir, PathBuf::new())
    }

    /// Like `new`, but deletes the file `reserve` to free disk space if a write fails.
    pub fn with_reserve(dir: PathBuf, reserve: PathBuf) -> Self {
        let shared = Shared {
            dir,
            reserve,
            streams: Mutex::default(),
            closed: AtomicBool::new(false),
            changed: watch::Sender::new(0),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Appends bytes to a stream.
    ///
    /// A write error never fails the job. The bytes are dropped, and the next successful write
    /// marks the gap in the log.
    pub fn append(&self, stream: u32, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let mut appended = self.try_append(stream, bytes);
        if appended.is_err() && std::fs::remove_file(&self.shared.reserve).is_ok() {
            appended = self.try_append(stream, bytes);
        }
        if let Err(error) = appended {
            let mut streams = self.shared.streams.lock();
            let state = streams.entry(stream).or_default();
            if state.gap == 0 {
                tracing::warn!(stream, %error, "cannot write job log");
            }
            state.gap += bytes.len() as u64;
            state.lost += bytes.len() as u64;
        }
        self.shared.changed.send_modify(|count| *count += 1);
    }

    /// Marks all streams as complete. Later appends are ignored.
    pub fn close(&self) {
        self.shared.closed.store(true, Ordering::SeqCst);
        self.shared.streams.lock().values_mut().for_each(|stream| stream.file = None);
        self.shared.changed.send_modify(|count| *count += 1);
    }

    /// Returns the length in bytes of each stream that has been appended to.
    pub fn lengths(&self) -> BTreeMap<u32, u64> {
        self.shared.streams.lock().iter().map(|(stream, state)| (*stream, state.len)).collect()
    }

    /// Returns a warning if any output was dropped. The warning is needed because a gap at the very
    /// end of a log gets no marker.
    pub fn loss_warning(&self) -> Option<Annotation> {
        let streams = self.shared.streams.lock();
        let step = *streams.iter().find(|(_, it)| it.lost > 0)?.0;
        let bytes: u64 = streams.values().map(|it| it.lost).sum();
        let message = format!(
            "{bytes} bytes of log output were lost because the agent could not write them; its \
             disk may be full"
        );
        Some(Annotation { level: "warning".to_owned(), message, step, ..Annotation::default() })
    }

    /// Path of the file that stores `stream`.
    pub fn path(&self, stream: u32) -> PathBuf {
        self.shared.dir.join(stream.to_string())
    }

    /// Truncates all log files. The next job that uses this directory reuses the files, which
    /// avoids allocating new inodes.
    pub fn truncate_all(&self) {
        for stream in self.lengths().into_keys() {
            let emptied = OpenOptions::new().write(true).truncate(true).open(self.path(stream));
            if let Err(error) = emptied {
                tracing::debug!(stream, %error, "cannot truncate job log file");
            }
        }
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::SeqCst)
    }

    fn try_append(&self, stream: u32, bytes: &[u8]) -> io::Result<()> {
        let mut streams = self.shared.streams.lock();
        let state = streams.entry(stream).or_default();
        if self.is_closed() || state.len > STEP_LOG_BYTES_MAX {
            return Ok(());
        }
        if state.file.is_none() {
            state.file = Some(create(&self.shared.dir, &self.path(stream))?);
        }
        let with_gap_notice = (state.gap > 0).then(|| {
            let notice = format!(
                "\n[steading] {} bytes of output are missing here: the agent could not write \
                 them\n",
                state.gap
            );
            [notice.as_bytes(), bytes].concat()
        });
        let bytes = with_gap_notice.as_deref().unwrap_or(bytes);
        let remaining = STEP_LOG_BYTES_MAX.saturating_sub(state.len) as usize;
        if bytes.len() <= remaining {
            state.write(bytes)?;
        } else {
            // The notice takes the length past the limit, so later appends are ignored.
            state.write(&[&bytes[..remaining], TRUNCATION_NOTICE].concat())?;
        }
        state.gap = 0;
        Ok(())
    }
}

impl Stream {
    /// Writes all of `bytes`, or rolls the file back on error. Upload offsets are based on `len`,
    /// so the file must not contain a partial write.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        if let Err(error) = file.write_all(bytes) {
            file.set_len(self.len)?;
            file.seek(SeekFrom::Start(self.len))?;
            return Err(error);
        }
        self.len += bytes.len() as u64;
        Ok(())
    }
}

fn create(dir: &Path, path: &Path) -> io::Result<File> {
    // Mode 0700 keeps a job's user from reading the logs of other jobs.
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    OpenOptions::new().create(true).write(true).truncate(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn stream_file_is_created_on_first_write() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::new(dir.path().join("logs"));
        logs.append(0, b"");
        assert!(logs.lengths().is_empty() && !dir.path().join("logs").exists());
        logs.append(3, b"one ");
        logs.append(3, b"two");
        assert_eq!(logs.lengths(), BTreeMap::from([(3, 7)]));
        logs.close();
        logs.append(3, b"late");
        assert_eq!(fs::read(logs.path(3)).unwrap(), b"one two");
    }

    #[test]
    fn log_marks_the_gap_left_by_failed_writes() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("logs");
        fs::write(&folder, "in the way").unwrap();
        let logs = JobLogs::new(folder.clone());
        ["one\n", "two\n"].iter().for_each(|line| logs.append(2, line.as_bytes()));
        fs::remove_file(folder).unwrap();
        ["three\n", "four\n"].iter().for_each(|line| logs.append(2, line.as_bytes()));
        let want = "\n[steading] 8 bytes of output are missing here: the agent could not \
                    write them\nthree\nfour\n";
        assert_eq!(fs::read_to_string(logs.path(2)).unwrap(), want);
        assert!(
            logs.loss_warning().unwrap().message.starts_with("8 bytes of log output were lost")
        );
    }
}
