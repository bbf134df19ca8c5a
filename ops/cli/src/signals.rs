//! Receives the signals that stop a command.
//!
//! By convention, the first SIGINT or SIGTERM starts a graceful shutdown and the second forces an
//! exit. For a child process of `stead dev`, the parent's exit also counts as a signal.

use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// If this environment variable is set, end of file on stdin counts as a signal. A parent process
/// keeps the child's stdin open for as long as the parent lives.
pub const END_WITH_STDIN_VAR: &str = "STEADING_END_WITH_STDIN";

/// A repeat of the same signal within this time is ignored. Wrappers such as `timeout` forward a
/// signal that the terminal has already sent to both processes.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(250);

/// A stream of shutdown signals. Once this value has been created, the signals no longer terminate
/// the process.
#[derive(Debug)]
pub struct Signals {
    interrupt: DebouncedSignal,
    terminate: DebouncedSignal,
    /// SIGHUP counts only once, because both the shell and the kernel send it when a terminal
    /// closes.
    hangup: Option<Signal>,
    /// Resolves once, when the parent process exits.
    parent: Option<oneshot::Receiver<()>>,
}

impl Signals {
    /// Installs handlers for SIGINT and SIGTERM. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if a handler cannot be installed.
    pub fn catch() -> std::io::Result<Self> {
        let parent = std::env::var_os(END_WITH_STDIN_VAR).map(|_| watch_stdin()).transpose()?;
        Ok(Self {
            interrupt: DebouncedSignal::new(SignalKind::interrupt())?,
            terminate: DebouncedSignal::new(SignalKind::terminate())?,
            hangup: None,
            parent,
        })
    }

    /// Also handles SIGHUP, unless the process ignores that signal, as it does under `nohup`.
    ///
    /// # Errors
    ///
    /// As for [`Signals::catch`].
    pub fn with_hangup(self) -> std::io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        // SIGHUP is signal 1, which is the lowest bit of the mask.
        let is_heeded = ignored.is_some_and(|mask| mask & 1 == 0);
        Ok(Self { hangup: is_heeded.then(|| signal(SignalKind::hangup())).transpose()?, ..self })
    }

    /// Waits for the next signal. This method is cancel safe.
    pub async fn next(&mut self) {
        tokio::select! {
            () = self.interrupt.next() => (),
            () = self.terminate.next() => (),
            Some(()) = async { self.hangup.as_mut()?.recv().await } => self.hangup = None,
            () = parent_ended(&mut self.parent) => (),
        }
    }
}

/// A signal stream and the time at which it last delivered a signal.
#[derive(Debug)]
struct DebouncedSignal(Signal, Option<Instant>);

impl DebouncedSignal {
    fn new(kind: SignalKind) -> std::io::Result<Self> {
        Ok(Self(signal(kind)?, None))
    }

    async fn next(&mut self) {
        while self.0.recv().await.is_some() && !is_new_signal(&mut self.1, Instant::now()) {}
    }
}

fn is_new_signal(last: &mut Option<Instant>, now: Instant) -> bool {
    let is_new_signal = last.is_none_or(|last| now - last > DEBOUNCE_INTERVAL);
    if is_new_signal {
        *last = Some(now);
    }
    is_new_signal
}

/// Waits for end of file on stdin. Uses a dedicated thread, because the read may block until the
/// process exits.
fn watch_stdin() -> std::io::Result<oneshot::Receiver<()>> {
    let (ended, parent) = oneshot::channel();
    std::thread::Builder::new().name("parent".to_owned()).spawn(move || {
        // Treat a read error like end of file.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = ended.send(());
    })?;
    Ok(parent)
}

async fn parent_ended(parent: &mut Option<oneshot::Receiver<()>>) {
    let Some(receiver) = parent else {
        return std::future::pending().await;
    };
    // An error means that the thread has exited, which also counts as the end of stdin.
    let _ = receiver.await;
    *parent = None;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_signal_counts_again_only_after_the_debounce_interval() {
        let (mut last, began) = (None, Instant::now());
        let counted =
            [0, 2, 200, 300].map(|ms| is_new_signal(&mut last, began + Duration::from_millis(ms)));
        assert_eq!(counted, [true, false, false, true]);
    }
}
