//! INT and TERM: the first asks for an orderly end, the second for an immediate one. The
//! end of a process that started this one as a part of its own asks for an end as well.

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// Set for a part of another process: that one lives as long as this one's stdin is open.
pub const END_WITH_STDIN: &str = "STEADING_END_WITH_STDIN";

/// Signals that ask this process to end. From its making on they end nothing by themselves.
#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// Heard once: of a terminal that is closed both the shell and the kernel tell.
    hangup: Option<Signal>,
    /// Resolves, once, with the end of the process that this one is a part of.
    parent: Option<oneshot::Receiver<()>>,
}

impl Signals {
    /// Starts to catch INT and TERM. Must be called inside the runtime.
    ///
    /// # Errors
    ///
    /// What the system says where it refuses a handler.
    pub fn catch() -> std::io::Result<Self> {
        let parent = std::env::var_os(END_WITH_STDIN).map(|_| watch_stdin()).transpose()?;
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: None,
            parent,
        })
    }

    /// Catches HUP as well, unless it is ignored, as under `nohup`.
    ///
    /// # Errors
    ///
    /// As [`Signals::catch`].
    pub fn with_hangup(self) -> std::io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        // HUP is the first of all signals.
        let is_heeded = ignored.is_some_and(|mask| mask & 1 == 0);
        Ok(Self { hangup: is_heeded.then(|| signal(SignalKind::hangup())).transpose()?, ..self })
    }

    /// Resolves with the next signal. Dropping the future loses none.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => (),
            _ = self.terminate.recv() => (),
            Some(()) = async { self.hangup.as_mut()?.recv().await } => self.hangup = None,
            () = parent_ended(&mut self.parent) => (),
        }
    }
}

/// A thread of its own: it waits as long as the process lives.
fn watch_stdin() -> std::io::Result<oneshot::Receiver<()>> {
    let (ended, parent) = oneshot::channel();
    std::thread::Builder::new().name("parent".to_owned()).spawn(move || {
        // An error is an end as well.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = ended.send(());
    })?;
    Ok(parent)
}

async fn parent_ended(parent: &mut Option<oneshot::Receiver<()>>) {
    let Some(receiver) = parent else {
        return std::future::pending().await;
    };
    // An error: the thread is gone, and stdin with it.
    let _ = receiver.await;
    *parent = None;
}
