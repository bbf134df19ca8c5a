//! Processes that ask a `stead run` while it goes on. One that follows its logs comes back for each
//! job, and once more for the run's end.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::kill;
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::net::UnixStream;

/// How long they are served when the run is over, and how often it is looked whether they have gone.
const STAY_MAX: Duration = Duration::from_secs(2);
const STAY_POLL: Duration = Duration::from_millis(10);

/// Those that lived when the last one came.
#[derive(Clone, Debug, Default)]
pub struct Visitors(Arc<Mutex<Vec<Pid>>>);

impl Visitors {
    /// Somebody has connected.
    pub fn note(&self, stream: &UnixStream) {
        // One of another namespace has no number here.
        let pid = stream.peer_cred().ok().and_then(|it| it.pid()).filter(|pid| *pid > 0);
        let (pid, mut all) = (pid.map(Pid::from_raw), self.0.lock());
        all.retain(|other| lives(*other) && Some(*other) != pid);
        all.extend(pid);
    }

    /// Resolves when all have ended, or have had their time.
    pub async fn gone(&self) {
        let wait = async {
            while self.0.lock().iter().copied().any(lives) {
                tokio::time::sleep(STAY_POLL).await;
            }
        };
        let _ = tokio::time::timeout(STAY_MAX, wait).await;
    }
}

fn lives(pid: Pid) -> bool {
    kill(pid, None).is_ok()
}
