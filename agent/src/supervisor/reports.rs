//! What a supervisor says, and who waits for it: several processes may run under it at once.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinSet;

use super::Reports;
use super::frames::{FrameBuffer, Line, OUTPUT_FRAME_BYTES_MAX, Report};
use crate::process::SupervisorError;

/// Reports that wait for whoever runs something; beyond them nobody hears more. Each has at most a
/// frame of output.
const WAITING_MAX: usize = 16;

/// Hears what is said of one line; the first of all, too.
#[derive(Debug)]
pub(super) struct Ear {
    pub(super) line: Line,
    heard: Receiver<Report>,
    desk: Arc<Desk>,
    /// Ends with the one who reads for all.
    _reader: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Desk {
    /// One for each process that runs, and one for what is said of all.
    lines: Mutex<BTreeMap<Line, Sender<Report>>>,
    /// No line is used twice: who gave up waiting may still be told something.
    next: AtomicU32,
    /// Why nothing more is heard.
    end: Mutex<Option<io::Error>>,
}

impl Ear {
    /// Reads what a supervisor says from now on. This is the one who hears what is said of all.
    pub(super) fn new(reports: Reports) -> Self {
        let desk = Arc::new(Desk::default());
        let (line, heard) = desk.take();
        let mut reader = JoinSet::new();
        reader.spawn(read(reports, Arc::clone(&desk)));
        Self { line, heard, desk, _reader: reader }
    }

    /// Hears of another line.
    pub(super) fn another(&self) -> Self {
        let (line, heard) = self.desk.take();
        Self { line, heard, desk: Arc::clone(&self.desk), _reader: JoinSet::new() }
    }

    /// Whether nobody else runs something.
    pub(super) fn is_alone(&self) -> bool {
        self.desk.lines.lock().keys().all(|line| [0, self.line].contains(line))
    }

    /// The next report. May be cancelled: nothing is lost.
    pub(super) async fn next(&mut self) -> Result<Report, SupervisorError> {
        match self.heard.recv().await {
            Some(report) => Ok(report),
            None => {
                let end = self.desk.end.lock().take();
                Err(end.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()).into())
            }
        }
    }

    /// Waits until nothing more can come.
    pub(super) async fn end(&mut self) {
        while self.heard.recv().await.is_some() {}
    }
}

impl Drop for Ear {
    fn drop(&mut self) {
        self.desk.lines.lock().remove(&self.line);
    }
}

impl Desk {
    /// Waits until those who run something beside this line have taken all that they were told: it may mask what this one shows.
    async fn others_have_heard(&self, line: Line) {
        let is_behind = |(of, to): &(&Line, &Sender<Report>)| {
            ![0, line].contains(of) && to.capacity() < WAITING_MAX
        };
        let behind =
            Vec::from_iter(self.lines.lock().iter().filter(is_behind).map(|it| it.1.clone()));
        for to in behind {
            let _ = to.reserve_many(WAITING_MAX).await;
        }
    }

    fn take(&self) -> (Line, Receiver<Report>) {
        let (sender, heard) = mpsc::channel(WAITING_MAX);
        let line = self.next.fetch_add(1, Ordering::Relaxed);
        self.lines.lock().insert(line, sender);
        (line, heard)
    }
}

async fn read(mut reports: Reports, desk: Arc<Desk>) {
    let (mut inbox, mut buffer) = (FrameBuffer::default(), vec![0; OUTPUT_FRAME_BYTES_MAX]);
    let end = loop {
        let report = match inbox.report() {
            Ok(Some(report)) => report,
            Ok(None) => match reports.read(&mut buffer).await {
                Ok(0) => break io::ErrorKind::UnexpectedEof.into(),
                Ok(length) => {
                    inbox.extend(&buffer[..length]);
                    continue;
                }
                Err(error) => break error,
            },
            Err(error) => break error,
        };
        match report {
            Report::Frozen => tracing::warn!("lease expired; froze the job's processes"),
            Report::Thawed => tracing::info!("lease renewed; resumed the job's processes"),
            report => {
                if let Report::Flush(line) = report {
                    desk.others_have_heard(line).await;
                }
                let to = desk.lines.lock().get(&report.line().unwrap_or(0)).cloned();
                if let Some(to) = to {
                    // Who does not listen any more wants nothing.
                    let _ = to.send(report).await;
                }
            }
        }
    };
    *desk.end.lock() = Some(end);
    desk.lines.lock().clear();
}
