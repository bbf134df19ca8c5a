//! Tracks the processes that connect to a `stead run` in progress, so that its shutdown can wait
//! for them.
//!
//! Processes are tracked instead of connections, because a command that follows logs sends a new
//! request for each job and a final request for the run's result.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::kill;
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::net::UnixStream;

/// How long the shutdown waits for clients to exit, and the polling interval during that wait.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The process IDs of the clients that were still running when the latest client connected.
#[derive(Clone, Debug, Default)]
pub struct SocketClients(Arc<Mutex<Vec<Pid>>>);

impl SocketClients {
    /// Records the process behind a new connection.
    pub fn record(&self, stream: &UnixStream) {
        // A process in another PID namespace has no valid ID here.
        let pid = stream.peer_cred().ok().and_then(|it| it.pid()).filter(|pid| *pid > 0);
        let (pid, mut all) = (pid.map(Pid::from_raw), self.0.lock());
        all.retain(|other| is_running(*other) && Some(*other) != pid);
        all.extend(pid);
    }

    /// Waits until all clients have exited, or until `EXIT_TIMEOUT` has passed.
    pub async fn wait_for_exit(&self) {
        let wait = async {
            while self.0.lock().iter().copied().any(is_running) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(EXIT_TIMEOUT, wait).await;
    }
}

fn is_running(pid: Pid) -> bool {
    kill(pid, None).is_ok()
}
