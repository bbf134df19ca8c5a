//! Reads a supervisor's reports and routes each one to the caller that runs the command. Several
//! commands may run concurrently.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinSet;

use super::ReportReader;
use super::protocol::{CommandId, FrameBuffer, OUTPUT_FRAME_BYTES_MAX, Report};
use crate::process::SupervisorError;

/// Maximum number of reports queued per command. A full queue blocks the reports of all commands.
/// Each report holds at most one frame of output.
const WAITING_MAX: usize = 16;

/// Receives the reports for one command ID. The first receiver also gets the reports about the
/// whole job.
#[derive(Debug)]
pub(super) struct ReportReceiver {
    pub(super) command_id: CommandId,
    queue: Receiver<Report>,
    router: Arc<Router>,
    /// The task that reads the reports. Only the first receiver owns it.
    _reader: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Router {
    /// One channel per running command, and one for reports about the whole job.
    channels: Mutex<BTreeMap<CommandId, Sender<Report>>>,
    /// The next command ID. IDs are never reused, because reports may still arrive for an abandoned
    /// command.
    next: AtomicU32,
    /// The error that ended the report stream.
    end: Mutex<Option<io::Error>>,
}

impl ReportReceiver {
    /// Starts reading `reports`, and returns the receiver for reports about the whole job.
    pub(super) fn new(reports: ReportReader) -> Self {
        let desk = Arc::new(Router::default());
        let (line, heard) = desk.register();
        let mut reader = JoinSet::new();
        reader.spawn(read(reports, Arc::clone(&desk)));
        Self { command_id: line, queue: heard, router: desk, _reader: reader }
    }

    /// Returns a receiver with a new command ID.
    pub(super) fn for_new_command(&self) -> Self {
        let (line, heard) = self.router.register();
        Self {
            command_id: line,
            queue: heard,
            router: Arc::clone(&self.router),
            _reader: JoinSet::new(),
        }
    }

    /// Whether no other command is running.
    pub(super) fn is_alone(&self) -> bool {
        self.router.channels.lock().keys().all(|line| [0, self.command_id].contains(line))
    }

    /// Returns the next report. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Report, SupervisorError> {
        match self.queue.recv().await {
            Some(report) => Ok(report),
            None => {
                let end = self.router.end.lock().take();
                Err(end.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()).into())
            }
        }
    }

    /// Waits until the report stream has ended.
    pub(super) async fn end(&mut self) {
        while self.queue.recv().await.is_some() {}
    }
}

impl Drop for ReportReceiver {
    fn drop(&mut self) {
        self.router.channels.lock().remove(&self.command_id);
    }
}

impl Router {
    /// Waits until the other commands' receivers have consumed their queued reports. Their output
    /// may register a mask that applies to this command's output.
    async fn wait_for_other_commands(&self, line: CommandId) {
        let is_behind = |(of, to): &(&CommandId, &Sender<Report>)| {
            ![0, line].contains(of) && to.capacity() < WAITING_MAX
        };
        let behind =
            Vec::from_iter(self.channels.lock().iter().filter(is_behind).map(|it| it.1.clone()));
        for to in behind {
            let _ = to.reserve_many(WAITING_MAX).await;
        }
    }

    fn register(&self) -> (CommandId, Receiver<Report>) {
        let (sender, heard) = mpsc::channel(WAITING_MAX);
        let line = self.next.fetch_add(1, Ordering::Relaxed);
        self.channels.lock().insert(line, sender);
        (line, heard)
    }
}

async fn read(mut reports: ReportReader, desk: Arc<Router>) {
    let (mut inbox, mut buffer) = (FrameBuffer::default(), vec![0; OUTPUT_FRAME_BYTES_MAX]);
    let end = loop {
        let report = match inbox.next_report() {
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
                    desk.wait_for_other_commands(line).await;
                }
                let to = desk.channels.lock().get(&report.command_id().unwrap_or(0)).cloned();
                if let Some(to) = to {
                    // Drop the report if its receiver is gone.
                    let _ = to.send(report).await;
                }
            }
        }
    };
    *desk.end.lock() = Some(end);
    desk.channels.lock().clear();
}
